// The backups in the repositories of the agent that serves this page.

import { href, hrefWith, parameter } from "./address.js";
import { ApiError, list, path } from "./api.js";
import { ask, checkbox, confirmLoss, field, input, select } from "./dialogs.js";
import { badge, button, card, h, heading, joined, paragraph, prose } from "./dom.js";
import { NAME_HELP, poolField } from "./fields.js";
import { bytes, time } from "./format.js";
import { link } from "./links.js";
import { chip, listingCard } from "./listing.js";
import { backupTasks, start, tasksCard } from "./tasks.js";

/** @typedef {import("./api.js").Backup} Backup */

/** A list reads every manifest of the repository, which may be in S3. So it is not repeated at each update. */
const LIST_MS = 60_000;

/** @type {{version: string, at: number, backups: Promise<Backup[] | ApiError>} | undefined} */
let listed;

/** @returns {Promise<string[]>} */
export async function repositories() {
  /** @type {{name: string}[]} */
  const all = await list("/repositories");
  return all.map(({ name }) => name);
}

/** Returns the backups, or why they cannot be read. @param {string} repository @param {import("./api.js").Task[]} tasks */
function read(repository, tasks) {
  const version = JSON.stringify([repository, tasks.map(({ id, state }) => [id, state])]);
  if (listed?.version !== version || performance.now() - listed.at > LIST_MS) {
    const backups = list(path`/repositories/${repository}/backups`).catch((/** @type {ApiError} */ error) => error);
    listed = { version, at: performance.now(), backups };
  }
  return listed.backups;
}

window.addEventListener("weft-navigated", () => (listed = undefined));

/** @param {string[]} known repositories @param {string} volume */
export function backUp(known, volume) {
  ask(`Back ${volume} up`, [
    field("Repository", select("repository", known.map((name) => [name, name]))),
    field("Name", input("name", { placeholder: "The time" }), NAME_HELP),
    checkbox("new_repository", "Create the repository if it does not exist"),
  ], "Back up", (value) => start(`Backup of ${volume}`, path`/repositories/${value("repository")}/backups`, {
    source: volume, name: value("name") || null, new_repository: Boolean(value("new_repository")),
  }));
}

/** @param {Backup} backup */
function reference({ volume, name }) {
  return `${volume}@${name}`;
}

/** @param {string} repository @param {Backup} backup @param {import("./api.js").Status} status */
function actions(repository, backup, status) {
  const target = path`/repositories/${repository}`;
  const title = reference(backup);
  const choice = { backup: title, origin: backup.origin };
  const name = () => field("Name of the new volume", input("name"), `No existing volume is changed. ${NAME_HELP}`);
  const restore = () => ask(`Restore ${title}`, [name(), poolField(status)], "Restore",
    (value) => start(`Restore of ${title}`, `${target}/restore`, { ...choice, name: value("name"), pool: value("pool") }));
  const inPlace = paragraph(`Volume ${backup.volume} must be detached. It keeps its settings, and its present contents stay as a snapshot.`);
  const restoreInPlace = () => confirmLoss(`Restore ${title} in place`, [inPlace], backup.volume, "Restore in place",
    () => start(`Restore of ${title}`, `${target}/restore`, { ...choice, name: backup.volume, into: true }));
  const verify = () => ask(`Verify ${title}`, [paragraph("This reads all its data from the repository.")], "Verify",
    () => start(`Verification of ${title}`, `${target}/verify`, choice));
  const remove = () => confirmLoss(`Delete backup ${title}`, [paragraph("This cannot be undone. The other backups stay complete.")], backup.name, "Delete",
    () => start(`Deletion of ${title}`, `${target}/prune`, choice));
  const isFinished = backup.state !== "incomplete";
  return joined([isFinished && button("Restore", restore), isFinished && button("Restore in place", restoreInPlace), isFinished && button("Verify", verify), button("Delete", remove, "danger")], " ");
}

/** @type {import("./main.js").Page} */
export async function backupsPage({ status, name }) {
  const [known, tasks] = await Promise.all([repositories(), backupTasks()]);
  const repository = name || known[0];
  if (!repository) return () => [heading(["Backups"]), card("No repository", paragraph(...prose("Add one under `[[api.repository]]` in the configuration of this agent.")))];
  const backups = await read(repository, tasks);
  return () => {
    const volume = parameter("volume");
    const choices = h("div", { class: "chips" }, ...known.map((other) => chip(other, other, href("backups", other, { volume }), other === repository)));
    const head = [heading(["Backups"], choices), tasksCard(tasks)];
    if (backups instanceof ApiError) return [...head, card(`Repository ${repository}`, paragraph(...prose(backups.message)))];
    return [...head, listingCard(backups.filter((backup) => !volume || backup.volume === volume), {
      noun: "backups",
      columns: [
        ["*Volume", (backup) => link("volume", backup.volume), (backup) => backup.volume],
        ["*Name", (backup) => backup.name, (backup) => backup.name],
        ["State", ({ state }) => badge(state === "complete" ? "ok" : state === "damaged" ? "error" : "note", state), (backup) => backup.state],
        ["Taken", (backup) => time(backup.created_at), (backup) => backup.created_at],
        ["#Size", (backup) => bytes(backup.size_bytes), (backup) => backup.size_bytes],
        ["#Added", (backup) => bytes(backup.added_bytes), (backup) => backup.added_bytes],
        ["Origin", (backup) => backup.origin, (backup) => backup.origin],
        ["#", (backup) => actions(repository, backup, status)],
      ],
      key: (backup) => `${reference(backup)} ${backup.state}`,
      words: (backup) => [reference(backup), backup.state, backup.origin, time(backup.created_at)],
      empty: `Repository ${repository} has no backups${volume && " of this volume"}.`,
      sort: "-Taken",
      filters: volume && chip("volume", `volume ${volume} ×`, hrefWith({ volume: "", page: "" }), true),
    })];
  };
}
