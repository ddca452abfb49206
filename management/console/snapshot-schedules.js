// Schedules of snapshots.

import { call, list, path } from "./api.js";
import { ask, field, input } from "./dialogs.js";
import { button, joined, paragraph, present, section } from "./dom.js";
import { count, interval, parseCount, parseInterval, time } from "./format.js";
import { link } from "./links.js";
import { listing } from "./listing.js";
import { mayChangeVolumes } from "./roles.js";

/** @typedef {import("./api.js").SnapshotSchedule} Schedule */

/** @param {string} volume @param {Schedule} [old] a schedule is named by its interval, so only its number can change */
function set(volume, old) {
  ask(`Schedule snapshots of ${volume}`, [
    field("Every", input("every", { required: true, value: old && interval(old.every_seconds), readonly: Boolean(old) }), "Such as 1h or 1d. This replaces a schedule with the same interval."),
    field("Keep", input("keep", { required: true, value: old && String(old.keep) }), "The schedule deletes its older snapshots for good."),
  ], "Save", (value) => call("POST", path`/volumes/${volume}/schedules`, { every_seconds: parseInterval(value("every")), keep: parseCount(value("keep")) }));
}

/** @param {Schedule} schedule */
function remove({ volume, every_seconds }) {
  ask(`Stop the snapshots of ${volume} every ${interval(every_seconds)}`, [paragraph("The snapshots that it has taken stay.")], "Remove",
    () => call("DELETE", path`/volumes/${volume}/schedules/${String(every_seconds)}`));
}

/** @param {import("./api.js").Caller} caller @param {string} [volume] without it, those of all volumes */
export async function snapshotSchedules(caller, volume) {
  /** @type {Schedule[]} */
  const schedules = await list(volume ? path`/volumes/${volume}/schedules` : "/schedules");
  const mayChange = mayChangeVolumes(caller);
  /** @type {(import("./listing.js").Column<Schedule> | false)[]} */
  const columns = [
    !volume && ["*Volume", (schedule) => link("volume", schedule.volume), (schedule) => schedule.volume],
    ["Every", (schedule) => interval(schedule.every_seconds), (schedule) => schedule.every_seconds],
    ["#Keep", (schedule) => count(schedule.keep), (schedule) => schedule.keep],
    ["Newest", (schedule) => time(schedule.last_at), (schedule) => schedule.last_at],
    ["#", (schedule) => mayChange && joined([button("Change", () => set(schedule.volume, schedule)), button("Remove", () => remove(schedule), "danger")], " ")],
  ];
  return () => section("Snapshot schedules", [mayChange && volume && button("Schedule snapshots", () => set(volume))], ...listing(schedules, {
    noun: "snapshot schedules",
    columns: present(columns),
    key: (schedule) => `${schedule.volume} ${schedule.every_seconds}`,
    words: (schedule) => [schedule.volume, interval(schedule.every_seconds)],
    empty: volume ? "No schedule takes snapshots of this volume." : "There are none. Add one on the page of a volume.",
    sort: volume ? "Every" : "Volume",
    isPart: true,
  }));
}
