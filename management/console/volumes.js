// The list of volumes.

import { href, hrefWith, parameter } from "./address.js";
import { createNew, list } from "./api.js";
import { ask, field, input, select } from "./dialogs.js";
import { badge, button, h, heading, muted } from "./dom.js";
import { CODECS, NAME_HELP, poolField } from "./fields.js";
import { bytes, count, parseSize } from "./format.js";
import { LABELS_HELP, isSelected, labelsOf, parseLabels } from "./labels.js";
import { link } from "./links.js";
import { chip, listingCard } from "./listing.js";
import { mayChangeVolumes } from "./roles.js";

/** @typedef {import("./api.js").Volume} Volume @typedef {import("./api.js").Status} Status */

/** The tone of each state, the worst first. A state of a later release comes before all. */
const STATES = new Map([
  ["lost", "error"], ["unavailable", "error"], ["waiting for drives", "error"], ["waiting for base", "error"], ["locked", "error"],
  ["waiting for filter", "error"], ["critical", "error"], ["degraded", "warning"], ["unowned", "note"], ["recovering", "note"],
  ["unfinished", "note"], ["replica", "note"], ["closed", "note"], ["deleting", "note"], ["healthy", "ok"],
]);

/** @param {Volume} volume */
function stateOf({ state, health }) {
  return state === "serving" || health === "lost" ? (health ?? "unknown") : state.replaceAll("_", " ");
}

/** @param {string} state */
function urgency(state) {
  return [...STATES.keys()].indexOf(state);
}

/** @param {Volume} volume */
export function stateBadge(volume) {
  return badge(STATES.get(stateOf(volume)) ?? "error", stateOf(volume));
}

/** @param {Status} status */
function create(status) {
  ask("Create a volume", [
    field("Name", input("name"), NAME_HELP),
    field("Size", input("size", { required: true, placeholder: "100GiB" }), "Only what is written takes space, unless the space is guaranteed."),
    field("Space", select("guarantee", [["", "Thin"], ["on", "Guaranteed"]]), "Writes to a guaranteed volume succeed even if other volumes fill the pool."),
    poolField(status),
    field("Erasure code", input("ec", { placeholder: "As the pool" }), "Data and parity shards, such as 2+1 or 4+2."),
    field("Compression", select("compression", [["", "As the pool"], ...CODECS])),
    field("Encryption", select("encrypt", [["", "Off"], ["on", "On"]])),
    field("Labels", input("labels", {}), LABELS_HELP),
  ], "Create", async (value) => {
    await createNew("volume", "/volumes", {
      name: value("name"),
      size_bytes: parseSize(value("size")),
      pool: value("pool"),
      ec: value("ec").replaceAll(" ", "") || null,
      compression: value("compression") || null,
      encrypt: value("encrypt") === "on",
      guarantee: value("guarantee") === "on" || null,
      labels: parseLabels(value("labels")),
    });
    location.hash = href("volumes", value("name"));
  });
}

/** @param {Volume} volume */
function iops({ io }) {
  return io && io.reads_per_second + io.writes_per_second;
}

/** @type {import("./listing.js").Column<Volume>[]} */
const COLUMNS = [
  ["*Name", (volume) => link("volume", volume.name), (volume) => volume.name],
  ["State", stateBadge, (volume) => urgency(stateOf(volume))],
  ["#Size", (volume) => bytes(volume.size_bytes), (volume) => volume.size_bytes],
  ["#Stored", (volume) => bytes(volume.stored_bytes), (volume) => volume.stored_bytes],
  ["Pool", (volume) => link("pool", volume.pool), (volume) => volume.pool],
  ["Code", (volume) => volume.ec, (volume) => volume.ec],
  ["Owner", (volume) => (volume.owner ? link("node", volume.owner) : "–"), (volume) => volume.owner],
  ["#IOPS", (volume) => (volume.io ? count(iops(volume) ?? 0) : "–"), iops],
  ["#Hosts", (volume) => count(volume.allowed_hosts.length), (volume) => volume.allowed_hosts.length],
  ["#Snapshots", (volume) => count(volume.snapshots), (volume) => volume.snapshots],
];

/** A chip for each state that some of `volumes` have, and one to remove each other filter. @param {Volume[]} volumes */
function filters(volumes) {
  const chosen = parameter("state");
  const states = volumes.map(stateOf);
  const byState = [...new Set(chosen ? [chosen, ...states] : states)].sort((a, b) => urgency(a) - urgency(b)).map((state) => {
    const text = `${state} ${count(states.filter((other) => other === state).length)}`;
    return chip(state, text, hrefWith({ state, page: "" }), state === chosen, STATES.get(state));
  });
  const others = ["pool", "owner", "check", "selector"].filter(parameter).map((name) => chip(name, `${name} ${parameter(name)} ×`, hrefWith({ [name]: "", page: "" }), true));
  return h("div", { class: "chips" }, ...others, chip("all", `all ${count(volumes.length)}`, hrefWith({ state: "", page: "" }), !chosen), ...byState);
}

/** @type {import("./main.js").Page} */
export async function volumesPage({ caller, status }) {
  /** @type {Volume[]} */
  const all = await list("/volumes");
  return () => {
    /** @param {string} name @returns {(value: string | null) => boolean} */
    const filter = (name) => {
      const wanted = parameter(name);
      return (value) => !wanted || value === wanted;
    };
    const code = parameter("check");
    const checks = status.checks.filter((check) => check.code === code);
    const named = new Set(checks.flatMap((check) => check.subjects));
    const total = checks.reduce((sum, check) => sum + check.count, 0);
    const hasPool = filter("pool");
    const hasOwner = filter("owner");
    const hasState = filter("state");
    const selector = parameter("selector");
    const selected = all.filter((volume) => !selector || isSelected(selector, volume));
    const chosen = selected.filter((volume) => hasPool(volume.pool) && hasOwner(volume.owner) && (!code || named.has(volume.name)));
    return [
      heading(["Volumes"], mayChangeVolumes(caller) && button("Create volume", () => create(status), "primary")),
      checks.some((check) => check.count > check.subjects.length) && muted(`The check names ${count(named.size)} of its ${count(total)} volumes.`),
      listingCard(chosen.filter((volume) => hasState(stateOf(volume))), {
        noun: "volumes",
        columns: COLUMNS,
        key: (volume) => volume.name,
        words: (volume) => [volume.name, stateOf(volume), volume.pool, volume.owner, ...volume.allowed_hosts, ...labelsOf(volume)],
        empty: all.length > 0 ? "No volumes match this filter." : "There are no volumes yet.",
        sort: "State",
        filters: filters(chosen),
      }),
    ];
  };
}
