// The snapshots of a volume.

import { call, createNew, path } from "./api.js";
import { ask, confirmLoss, field, input, select, tell } from "./dialogs.js";
import { button, joined, paragraph, section } from "./dom.js";
import { NAME_HELP } from "./fields.js";
import { bytes, time } from "./format.js";
import { shortLink } from "./links.js";
import { listing } from "./listing.js";
import { allowed, mayAdminister, mayChangeVolumes } from "./roles.js";

/** @typedef {import("./api.js").Volume} Volume @typedef {import("./api.js").Snapshot} Snapshot */

/** Returns the volume as it is now. Another one may have got its name while a dialogue was open. @param {Volume} volume */
export async function readAgain({ name, uuid }) {
  /** @type {Volume} */
  const now = await call("GET", path`/volumes/${name}`);
  if (now.uuid !== uuid) throw new Error(`Another volume is now called ${name}. Nothing was changed.`);
  return now;
}

/** Like `call`, at `rest` below the path of a volume that still has its name. @param {Volume} volume @param {string} method @param {string} rest @param {object} [body] */
export async function callOn(volume, method, rest, body) {
  await readAgain(volume);
  return call(method, path`/volumes/${volume.name}` + rest, body);
}

/** @param {Volume} volume */
function take(volume) {
  const { name } = volume;
  ask(`Take a snapshot of ${name}`, [field("Name", input("name"), NAME_HELP)], "Take snapshot",
    (value) => readAgain(volume).then(() => createNew("snapshot", path`/volumes/${name}/snapshots`, { name: value("name") })));
}

/** @param {Volume} volume @param {Snapshot} snapshot */
function clone(volume, snapshot) {
  const reference = `${volume.name}@${snapshot.name}`;
  ask(`Clone ${reference}`, [field("Name of the new volume", input("name"), NAME_HELP)], "Clone",
    (value) => readAgain(volume).then(() => createNew("volume", "/volumes", { name: value("name"), clone_of: reference })));
}

/** @param {Volume} volume @param {Snapshot} snapshot */
function revert(volume, snapshot) {
  const body = [
    paragraph(`It gets its contents of ${time(snapshot.created_at)}. What was written since its newest snapshot is lost. All snapshots stay.`),
    volume.allowed_hosts.length > 0 && paragraph("Its hosts must be detached first."),
  ];
  confirmLoss(`Revert ${volume.name} to ${snapshot.name}`, body, volume.name, "Revert", async () => {
    await callOn(volume, "POST", path`/snapshots/${snapshot.name}/revert`);
    tell(`Volume ${volume.name} is reverted`, paragraph(`It has the contents of ${snapshot.name}.`));
  });
}

/** @param {Volume} volume @param {Snapshot} snapshot */
function remove(volume, snapshot) {
  confirmLoss(`Delete ${volume.name}@${snapshot.name}`, [paragraph("This cannot be undone.")], "", "Delete", async () => {
    await callOn(volume, "DELETE", path`/snapshots/${snapshot.name}`);
  });
}

/** @param {Volume} volume @param {Snapshot} snapshot */
function hold(volume, snapshot) {
  ask(`Hold ${volume.name}@${snapshot.name}`, [field("Name of the hold", input("name"), "Nothing deletes the snapshot until the hold is released.")], "Hold",
    (value) => callOn(volume, "POST", path`/snapshots/${snapshot.name}/holds`, { name: value("name") }));
}

/** @param {Volume} volume @param {Snapshot} snapshot */
function release(volume, snapshot) {
  ask(`Release ${volume.name}@${snapshot.name}`, [field("Hold", select("hold", snapshot.holds.map((name) => [name, name])))], "Release",
    (value) => callOn(volume, "DELETE", path`/snapshots/${snapshot.name}/holds/${value("hold")}`));
}

/** @param {Volume} volume @param {Snapshot[]} snapshots @param {import("./api.js").Caller} caller */
export function snapshotsCard(volume, snapshots, caller) {
  const may = allowed(caller, volume);
  const mayHold = mayAdminister(caller) && may("change");
  /** @param {Snapshot} snapshot */
  const actions = (snapshot) => joined([
    mayChangeVolumes(caller) && button("Clone", () => clone(volume, snapshot)),
    mayHold && !snapshot.internal && button("Hold", () => hold(volume, snapshot)),
    mayHold && snapshot.holds.length > 0 && button("Release", () => release(volume, snapshot)),
    may("use") && button("Revert", () => revert(volume, snapshot), "danger"),
    // A replica needs its recovery point.
    may(snapshot.internal ? "write" : "change") && button("Delete", () => remove(volume, snapshot), "danger"),
  ], " ");
  return section("Snapshots", [may("use") && button("Take snapshot", () => take(volume))], ...listing(snapshots, {
    noun: "snapshots",
    columns: [
      ["*Name", (snapshot) => snapshot.name, (snapshot) => snapshot.name],
      ["Taken", (snapshot) => time(snapshot.created_at), (snapshot) => snapshot.created_at],
      ["#Exclusive", (snapshot) => bytes(snapshot.exclusive_bytes), (snapshot) => snapshot.exclusive_bytes],
      ["*Clones", (snapshot) => joined(snapshot.clones.map((name) => shortLink("volume", name)))],
      ["*Holds", (snapshot) => snapshot.holds.join(", ")],
      ["#", actions],
    ],
    key: (snapshot) => snapshot.name,
    words: (snapshot) => [snapshot.name, time(snapshot.created_at), ...snapshot.clones, ...snapshot.holds],
    empty: "There are no snapshots.",
    sort: "-Taken",
    isPart: true,
  }));
}
