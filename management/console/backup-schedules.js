// Schedules of backups.

import { href } from "./address.js";
import { call, list, path } from "./api.js";
import { backUp, repositories } from "./backups.js";
import { ask, field, input, readSettings, settingField } from "./dialogs.js";
import { badge, button, h, joined, muted, paragraph, present, prose, section, span } from "./dom.js";
import { interval, orNone, parseCount, parseInterval, parseRate, rate, time } from "./format.js";
import { selectorField, selectorLink } from "./labels.js";
import { link } from "./links.js";
import { listing } from "./listing.js";
import { mayAdminister } from "./roles.js";

/** @typedef {import("./api.js").BackupSchedule} Schedule @typedef {import("./api.js").Caller} Caller */
/** @typedef {"volume" | "pool" | "selector"} Noun */

/** The worst first. */
const STATES = ["failed", "damaged", "overdue", "pending", "ok"];

/** Returns what has a schedule that is not inherited. @param {Schedule} schedule @returns {[Noun, string]} */
function ownerOf({ pool, selectors, volume }) {
  if (selectors[0]) return ["selector", selectors[0]];
  return pool === null ? ["volume", volume ?? ""] : ["pool", pool];
}

/** @param {import("./api.js").Retention} rules */
function retention({ keep, keep_within_seconds, keep_daily, keep_weekly, keep_monthly }) {
  const parts = [
    keep && `${keep} newest`, keep_within_seconds && `all of ${interval(keep_within_seconds)}`,
    keep_daily && `${keep_daily} daily`, keep_weekly && `${keep_weekly} weekly`, keep_monthly && `${keep_monthly} monthly`,
  ];
  return parts.filter(Boolean).join(", ");
}

/** @param {Noun} noun @param {string} name empty for a new selector @param {string[]} known this agent's repositories @param {Schedule} [old] */
function set(noun, name, known, old) {
  const rules = old?.schedule.retention;
  /** @param {number | undefined} seconds */
  const period = (seconds) => (seconds ? interval(seconds) : "");
  /** @param {keyof import("./api.js").Retention} name @param {string} label */
  const number = (name, label) => ({ name, label, value: String(rules?.[name] || ""), parse: orNone(parseCount) });
  const times = [
    { name: "every_seconds", label: "Every", value: period(old?.schedule.every_seconds) || "1d", help: "Such as 1h or 1d.", parse: parseInterval },
    { name: "verify_every_seconds", label: "Verify every", value: old ? period(old.schedule.verify_every_seconds) : "30d", help: "Empty for never.", parse: orNone(parseInterval) },
    { name: "at", label: "At", value: old?.schedule.at ?? "", help: "Such as 02:30 Europe/Berlin. Empty for midnight UTC.", parse: (/** @type {string} */ text) => text || null },
    { name: "max_bytes_per_second", label: "Bandwidth limit", value: rate(old?.schedule.max_bytes_per_second), help: "Such as 50MiB/s. Empty for none.", parse: orNone(parseRate) },
  ];
  const kept = [
    number("keep", "Keep the newest"),
    { name: "keep_within_seconds", label: "Keep all within", value: period(rules?.keep_within_seconds), help: "Such as 2d.", parse: orNone(parseInterval) },
    number("keep_daily", "Keep daily"), number("keep_weekly", "Keep weekly"), number("keep_monthly", "Keep monthly"),
  ];
  const repository = input("repository", { required: true, value: old?.repository ?? known[0], readonly: Boolean(old) });
  const target = noun === "selector" ? "/backup-schedules" : path`/${`${noun}s`}/${name}/backup-schedules`;
  ask(name ? `Schedule backups of ${noun} ${name}` : "Schedule backups by labels", [
    !name && selectorField(),
    field("Repository", repository, `This agent has ${known.join(", ") || "none"}. A schedule to the same repository is replaced.`),
    h("div", { class: "pair" }, ...times.map(settingField)),
    paragraph("Give a number of backups in at least one rule. Scheduled backups that no rule keeps are deleted for good."),
    h("div", { class: "pair" }, ...kept.map(settingField)),
  ], "Save", (value) => call("POST", target, {
    selector: noun === "selector" ? name || value("selector").replaceAll(" ", "") : null,
    repository: value("repository"),
    ...readSettings(times, value),
    retention: readSettings(kept, value),
  }));
}

/** @param {Schedule} schedule */
function remove(schedule) {
  const [noun, name] = ownerOf(schedule);
  const { repository } = schedule;
  const target = noun === "selector" ? path`/backup-schedules?selector=${name}&repository=${repository}` : path`/${`${noun}s`}/${name}/backup-schedules/${repository}`;
  ask(`Stop the backups of ${noun} ${name} to ${repository}`, [paragraph("The backups that it has made stay.")], "Remove", () => call("DELETE", target));
}

/** @param {Caller} caller @param {string[]} known this agent's repositories @param {Schedule} schedule */
function repositoryCell(caller, known, { repository, volume }) {
  if (!mayAdminister(caller) || !known.includes(repository)) return repository;
  return h("a", { href: href("backups", repository, { volume: volume ?? "" }) }, repository);
}

/** @param {Schedule} schedule */
function stateCell({ state, problem }) {
  return span(state && badge(state === "ok" ? "ok" : state === "pending" ? "note" : "warning", state), ...prose(problem ? ` ${problem}` : ""));
}

/**
 * The schedules of one volume, of one pool and its volumes, or without a noun all.
 * @param {Caller} caller @param {"volume" | "pool"} [noun] @param {string} [name]
 * @param {string[]} [allows] what the kind of a volume allows
 */
export async function backupSchedulesOf(caller, noun, name = "", allows = ["schedule"]) {
  /** @type {[Schedule[], string[]]} */
  const [all, known] = await Promise.all([list("/backup-schedules"), repositories()]);
  const schedules = all.filter((schedule) => !noun || schedule[noun] === name);
  const mayChange = mayAdminister(caller);
  /** @param {Schedule} schedule */
  const sources = ({ pool, selectors }) => present([pool !== null && span("pool ", link("pool", pool)), ...selectors.map(selectorLink)]);
  /** @param {Schedule} schedule */
  const actions = (schedule) => {
    if (schedule.volume !== null && sources(schedule).length > 0) return span(muted("as "), joined(sources(schedule), " and "));
    return mayChange && joined([button("Change", () => set(...ownerOf(schedule), known, schedule)), button("Remove", () => remove(schedule), "danger")], " ");
  };
  /** @param {Schedule} schedule */
  const subject = (schedule) => (schedule.volume === null ? sources(schedule)[0] : link("volume", schedule.volume));
  /** @type {(import("./listing.js").Column<Schedule> | false)[]} */
  const columns = [
    noun !== "volume" && ["*For", subject, (schedule) => schedule.volume],
    ["Repository", (schedule) => repositoryCell(caller, known, schedule), (schedule) => schedule.repository],
    ["Every", ({ schedule }) => interval(schedule.every_seconds) + (schedule.at ? ` at ${schedule.at}` : ""), ({ schedule }) => schedule.every_seconds],
    ["Keeps", ({ schedule }) => retention(schedule.retention)],
    ["Newest", ({ status }) => time(status?.last_at), ({ status }) => status?.last_at ?? null],
    ["Verified", ({ status }) => time(status?.verified_at), ({ status }) => status?.verified_at ?? null],
    ["*State", stateCell, ({ state }) => STATES.indexOf(state ?? "")],
    ["#", actions],
  ];
  return () => section("Backup schedules", [
    mayChange && noun === "volume" && known.length > 0 && h("a", { href: href("backups", "", { volume: name }) }, "Show backups"),
    mayChange && allows.includes("export") && known.length > 0 && button("Back up now", () => backUp(known, name)),
    mayChange && noun && allows.includes("schedule") && button("Schedule backups", () => set(noun, name, known)),
    mayChange && !noun && button("Back up by labels", () => set("selector", "", known)),
  ], ...listing(schedules, {
    noun: "backup schedules",
    columns: present(columns),
    key: (schedule) => `${schedule.volume} ${schedule.pool} ${schedule.selectors} ${schedule.repository}`,
    words: (schedule) => [schedule.volume, schedule.pool, ...schedule.selectors, schedule.repository, schedule.state],
    empty: noun ? `No schedule backs this ${noun} up.` : "There are none. Add one on the page of a pool or a volume.",
    sort: "State",
    isPart: true,
  }));
}
