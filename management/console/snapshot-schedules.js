// Schedules of snapshots.

import { call, list, path } from "./api.js";
import { ask, field, input } from "./dialogs.js";
import { button, joined, muted, paragraph, present, section, span } from "./dom.js";
import { count, interval, parseCount, parseInterval, time } from "./format.js";
import { selectorField, selectorLink } from "./labels.js";
import { link } from "./links.js";
import { listing } from "./listing.js";
import { allowed, mayAdminister, mayChangeVolumes } from "./roles.js";

/** @typedef {import("./api.js").SnapshotSchedule} Schedule @typedef {import("./api.js").SelectorSchedule} SelectorSchedule */

/** @param {{every_seconds: number, keep: number}} [old] a schedule is named by its interval, so only its number can change */
function fields(old) {
  return [
    field("Every", input("every", { required: true, value: old && interval(old.every_seconds), readonly: Boolean(old) }), "Such as 1h or 1d. This replaces a schedule with the same interval."),
    field("Keep", input("keep", { required: true, value: old && String(old.keep) }), "The schedule deletes its older snapshots for good."),
  ];
}

/** @param {(name: string) => string} value */
function read(value) {
  return { every_seconds: parseInterval(value("every")), keep: parseCount(value("keep")) };
}

/** @param {string} volume @param {Schedule} [old] */
function set(volume, old) {
  ask(`Schedule snapshots of ${volume}`, fields(old), "Save", (value) => call("POST", path`/volumes/${volume}/schedules`, read(value)));
}

/** @param {SelectorSchedule} [old] */
function setForSelector(old) {
  ask(`Schedule snapshots by ${old?.selector ?? "labels"}`, [!old && selectorField(), ...fields(old)], "Save",
    (value) => call("POST", "/selector-schedules", { selector: old?.selector ?? value("selector").replaceAll(" ", ""), ...read(value) }));
}

/** @param {SelectorSchedule} schedule */
function removeForSelector({ selector, every_seconds }) {
  ask(`Stop the snapshots by ${selector} every ${interval(every_seconds)}`, [paragraph("The snapshots that it has taken stay.")], "Remove",
    () => call("DELETE", path`/selector-schedules?selector=${selector}&every_seconds=${String(every_seconds)}`));
}

/** @param {import("./api.js").Caller} caller */
export async function selectorSchedules(caller) {
  /** @type {SelectorSchedule[]} */
  const schedules = await list("/selector-schedules");
  const mayChange = mayAdminister(caller);
  return () => section("Snapshots by labels", [mayChange && button("Add a selector", () => setForSelector())], ...listing(schedules, {
    noun: "selectors",
    columns: [
      ["*Selector", (schedule) => selectorLink(schedule.selector), (schedule) => schedule.selector],
      ["Every", (schedule) => interval(schedule.every_seconds), (schedule) => schedule.every_seconds],
      ["#Keep", (schedule) => count(schedule.keep), (schedule) => schedule.keep],
      ["#Volumes", (schedule) => count(schedule.volumes), (schedule) => schedule.volumes],
      ["#", (schedule) => mayChange && joined([button("Change", () => setForSelector(schedule)), button("Remove", () => removeForSelector(schedule), "danger")], " ")],
    ],
    key: (schedule) => `${schedule.selector} ${schedule.every_seconds}`,
    words: (schedule) => [schedule.selector],
    empty: "No schedule of snapshots selects volumes by their labels.",
    sort: "Selector",
    isPart: true,
  }));
}

/** @param {Schedule} schedule */
function remove({ volume, every_seconds }) {
  ask(`Stop the snapshots of ${volume} every ${interval(every_seconds)}`, [paragraph("The snapshots that it has taken stay.")], "Remove",
    () => call("DELETE", path`/volumes/${volume}/schedules/${String(every_seconds)}`));
}

/** @param {import("./api.js").Caller} caller @param {import("./api.js").Volume} [only] without it, those of all volumes */
export async function snapshotSchedules(caller, only) {
  const volume = only?.name;
  /** @type {Schedule[]} */
  const schedules = await list(volume ? path`/volumes/${volume}/schedules` : "/schedules");
  const mayChange = mayChangeVolumes(caller);
  /** @type {(import("./listing.js").Column<Schedule> | false)[]} */
  const columns = [
    !volume && ["*Volume", (schedule) => link("volume", schedule.volume), (schedule) => schedule.volume],
    ["Every", (schedule) => interval(schedule.every_seconds), (schedule) => schedule.every_seconds],
    ["#Keep", (schedule) => count(schedule.keep), (schedule) => schedule.keep],
    ["Newest", (schedule) => time(schedule.last_at), (schedule) => schedule.last_at],
    ["#", (schedule) => schedule.selector ? span(muted("by "), selectorLink(schedule.selector)) : mayChange && joined([button("Change", () => set(schedule.volume, schedule)), button("Remove", () => remove(schedule), "danger")], " ")],
  ];
  return () => section("Snapshot schedules", [volume && allowed(caller, only)("schedule") && button("Schedule snapshots", () => set(volume))], ...listing(schedules, {
    noun: "snapshot schedules",
    columns: present(columns),
    key: (schedule) => `${schedule.volume} ${schedule.every_seconds}`,
    words: (schedule) => [schedule.volume, interval(schedule.every_seconds)],
    empty: volume ? "No schedule takes snapshots of this volume." : "There are none. Add one on the page of a volume.",
    sort: volume ? "Every" : "Volume",
    isPart: true,
  }));
}
