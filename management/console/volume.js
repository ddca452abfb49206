// One volume.

import { href } from "./address.js";
import { actionOf } from "./advice.js";
import { call, list, path } from "./api.js";
import { backupSchedulesOf } from "./backup-schedules.js";
import { ask, checkbox, confirmLoss, edit, field, input } from "./dialogs.js";
import { badge, button, card, facts, h, heading, joined, muted, paragraph, section, span } from "./dom.js";
import { eventsOf } from "./events.js";
import { CODECS, NAME_HELP } from "./fields.js";
import { bytes, count, interval, latency, orNone, parseCount, parseRate, parseSize, plural } from "./format.js";
import { hostsCard } from "./hosts.js";
import { labelsCard } from "./labels.js";
import { link } from "./links.js";
import { ownerButtons, protectionButtons } from "./placement.js";
import { allowed, mayAdminister } from "./roles.js";
import { usersOf } from "./shares.js";
import { snapshotSchedules } from "./snapshot-schedules.js";
import { callOn, readAgain, snapshotsCard } from "./snapshots.js";
import { stateBadge } from "./volumes.js";

/** @typedef {import("./api.js").Volume} Volume @typedef {import("./api.js").Snapshot} Snapshot */

/** @param {Volume} volume */
function grow(volume) {
  const { name, size_bytes } = volume;
  const size = field("New size", input("size"), `It has ${bytes(size_bytes)}, and cannot shrink.`);
  ask(`Grow ${name}`, [size], "Grow", (value) => callOn(volume, "PATCH", "", { size_bytes: parseSize(value("size")) }));
}

/** @param {Volume} volume @param {Snapshot[]} snapshots @param {import("./api.js").Pool} pool */
function remove(volume, snapshots, pool) {
  const target = path`/volumes/${volume.name}`;
  const fate = pool.trash_seconds ? `It stays in the trash for ${interval(pool.trash_seconds)}.` : `Pool ${pool.name} has no trash, so this cannot be undone.`;
  const lost = pool.trash_seconds ? 0 : snapshots.filter((snapshot) => !snapshot.internal).length;
  const otherSite = volume.replication !== null && paragraph(
    `It is in replication ${volume.replication}. The other site keeps its replica, which gets no further writes. `,
    "Unless that replication follows a selector, its cycles fail until you take the volume out there.",
  );
  const body = [paragraph(fate), otherSite, lost > 0 && checkbox("snapshots", `Also delete its ${plural(lost, "snapshot")}`)];
  confirmLoss(`Delete ${volume.name} and its data`, body, volume.name, "Delete", async (value) => {
    /** @type {[Volume, Snapshot[], import("./api.js").Pool]} */
    const [now, snapshotsNow, poolNow] = await Promise.all([readAgain(volume), list(`${target}/snapshots`), call("GET", path`/pools/${pool.name}`)]);
    if (poolNow.trash_seconds < pool.trash_seconds) throw new Error(`The trash of pool ${pool.name} was changed meanwhile. Nothing was deleted.`);
    // `force` would also cut hosts off.
    const hosts = [...(now.share ? [] : [now]), ...snapshotsNow].flatMap(({ allowed_hosts }) => allowed_hosts);
    if (hosts.length > 0) throw new Error(`It is in use. Detach ${[...new Set(hosts)].join(", ")} first.`);
    if (lost > 0 && !value("snapshots")) throw new Error("It can only be deleted together with its snapshots.");
    /** @type {import("./api.js").Share | false} */
    const share = now.share && await call("GET", path`/shares/${now.name}`);
    if (share && usersOf(share).length > 0) throw new Error(`It is in use. Unmount it on ${usersOf(share).join(", ")} first.`);
    await call("DELETE", `${target}?force=${lost > 0}`);
    location.hash = href("volumes");
  });
}

/** @param {Volume} volume */
function rename(volume) {
  const name = field("New name", input("name", { required: true, value: volume.name }), `Hosts keep their connections. ${NAME_HELP}`);
  ask(`Rename ${volume.name}`, [name], "Rename", async (value) => {
    await callOn(volume, "PATCH", "", { name: value("name") });
    location.hash = href("volumes", value("name"));
  });
}

/** @param {Volume} volume */
function changeStorage(volume) {
  const { name, guarantee, compression, room } = volume;
  edit(`Storage of ${name}`, "Another codec applies to later writes.", [
    { name: "guarantee", label: "Space", value: guarantee ? "on" : "", choices: [["", "Thin"], ["on", "Guaranteed"]], parse: Boolean },
    { name: "compression", label: "Compression", value: compression, choices: CODECS },
    { name: "room", label: "Preferred room", value: room ?? "", help: "The rack of its owner. Empty for any.", parse: (text) => text || null },
  ], (changed) => callOn(volume, "PATCH", "", { ...changed, no_room: "room" in changed && changed.room === null }));
}

/** @param {Volume} volume */
function changeLimits(volume) {
  const { name, qos } = volume;
  edit(`Limits of ${name}`, "They hold for all its hosts together. A command over a limit waits, and never fails.", [
    { name: "max_iops", label: "IOPS", value: qos.max_iops ? String(qos.max_iops) : "", help: "At least 10. Empty for no limit.", parse: orNone(parseCount) },
    { name: "max_bytes_per_second", label: "Bandwidth", value: qos.max_bytes_per_second ? `${bytes(qos.max_bytes_per_second)}/s` : "", help: "Such as 200MiB/s. Empty for no limit.", parse: orNone(parseRate) },
    { name: "burst_ms", label: "Burst in milliseconds", value: String(qos.burst_ms), help: "For how long unused allowance is saved.", parse: parseCount },
    { name: "weight", label: "Weight", value: String(qos.weight), help: "Its share beside other busy volumes of the same owner.", parse: parseCount },
  ], (changed) => callOn(volume, "PATCH", "", changed));
}

/** @param {Volume} volume @param {boolean} mayChange */
function limitsCard(volume, mayChange) {
  const { qos } = volume;
  return section("Limits", [mayChange && button("Change limits", () => changeLimits(volume))], facts([
    ["IOPS", qos.max_iops ? count(qos.max_iops) : "no limit"],
    ["Bandwidth", qos.max_bytes_per_second ? `${bytes(qos.max_bytes_per_second)}/s` : "no limit"],
    ["Burst", `${count(qos.burst_ms)} ms`],
    ["Weight", count(qos.weight)],
  ]));
}

/** @param {Volume} volume @param {boolean} mayChange */
function storageCard(volume, mayChange) {
  const [base, snapshot] = volume.clone_of?.split("@") ?? [];
  return section("Storage", [mayChange && button("Change storage", () => changeStorage(volume))], facts([
    ["Size", `${bytes(volume.size_bytes)}, of which ${bytes(volume.stored_bytes)} are stored`],
    ["Pool", span(link("pool", volume.pool), `, ${volume.ec}`)],
    ["Space", volume.guarantee ? "guaranteed" : "thin"],
    ["Fast pool", volume.fast_pool && link("pool", volume.fast_pool)],
    ["Moving from pool", volume.moving_from && link("pool", volume.moving_from)],
    ["Preferred room", volume.room],
    ["Services", [volume.encrypted && (volume.protection?.encrypted === false ? "new writes encrypted" : "encrypted"), volume.compression !== "off" && `compressed with ${volume.compression}`].filter(Boolean).join(", ")],
    ["Replication", volume.replication && span(h("a", { href: href("replications", "", { q: volume.replication }) }, volume.replication), !volume.allows.includes("write") && ", a replica that only the other site changes")],
    ["Clone of", base && span(link("volume", base), `@${snapshot}`)],
  ]));
}

/** @param {import("./api.js").Strength} strength */
function losses({ racks, servers, drives }) {
  const counts = [racks > 0 && plural(racks, "rack"), servers > 0 && plural(servers, "server"), drives > 0 && plural(drives, "drive")];
  return counts.filter(Boolean).join(" or ") || "nothing";
}

/** Says what may fail on top of what is missing now. @param {Volume} volume */
function tolerance({ may_fail }) {
  if (!may_fail) return "unknown";
  const intact = losses(may_fail.intact);
  const served = losses(may_fail.served);
  return served === intact ? intact : `${intact} with the data intact, and ${served} with the volume served`;
}

/** @param {import("./api.js").Gap} gap */
function gapFinding(gap) {
  const { cause, state, at_risk, remaining_bytes, message } = gap;
  const isBlocked = ["no_room", "stalled"].includes(state);
  const tone = state !== "declined" && (at_risk || isBlocked) ? "warning" : "note";
  const left = remaining_bytes > 0 && ` (up to ${bytes(remaining_bytes)} to copy)`;
  return h("div", { class: "finding gap", "data-key": cause }, badge(tone, state.replaceAll("_", " ")), span(message, left), h("span", { class: "muted" }, ...actionOf(gap)));
}

/**
 * Shows the leader's verdict on all data of the volume, including data in bases and stores.
 * @param {Volume} volume @param {import("./dom.js").Child[]} actions
 */
function protectionCard(volume, actions) {
  const { protection, encrypted } = volume;
  if (!protection) return card("Protection", muted("Unknown: the cluster's leader gives no verdict on this volume."));
  return section("Protection", actions, facts([
    ["May still fail", tolerance(volume)],
    ["Its settings allow for", losses(protection.promised)],
    ["Encrypted", protection.encrypted ? "all data" : encrypted ? badge("warning", "not all data") : "no"],
    ["Data in pools", joined(protection.pools.map((pool) => link("pool", pool)))],
    ["Damage", protection.damaged ? badge("error", "some blocks cannot be read") : "none found"],
  ]), ...protection.gaps.map(gapFinding));
}

/** @param {Volume} volume @param {import("./dom.js").Child[]} actions */
function accessCard({ owner, pinned_to, io, subnqn }, actions) {
  /** @param {number} commands @param {number} rate @param {number} micros */
  const load = (commands, rate, micros) => (commands ? `${count(commands)}/s · ${bytes(rate)}/s · ${latency(micros)}` : "none");
  return section("Access", actions, facts([
    ["Owner", owner ? link("node", owner) : "–"],
    ["Pinned to", pinned_to],
    ["Reads", io && load(io.reads_per_second, io.read_bytes_per_second, io.read_latency_micros)],
    ["Writes", io && load(io.writes_per_second, io.write_bytes_per_second, io.write_latency_micros)],
    ["NQN", h("code", {}, subnqn)],
  ]));
}

/** @type {import("./main.js").Page} */
export async function volumePage({ caller, status, name }) {
  const target = path`/volumes/${name}`;
  /** @type {Volume} */
  const volume = await call("GET", target);
  /** @type {[Snapshot[], import("./api.js").Pool, () => HTMLElement, () => HTMLElement, () => HTMLElement | null]} */
  const [snapshots, pool, schedules, backups, events] = await Promise.all([
    list(`${target}/snapshots`),
    call("GET", path`/pools/${volume.pool}`),
    snapshotSchedules(caller, volume),
    backupSchedulesOf(caller, "volume", name, volume.allows),
    eventsOf(caller, "volume", name),
  ]);
  const may = allowed(caller, volume);
  const mayPlace = mayAdminister(caller);
  return () => [
    heading([name, " ", stateBadge(volume)],
      may("write") && button("Grow", () => grow(volume)),
      may("move") && button("Rename", () => rename(volume)),
      may("write") && button("Delete", () => remove(volume, snapshots, pool), "danger")),
    h("div", { class: "columns" }, storageCard(volume, may("change")), accessCard(volume, mayPlace ? ownerButtons(volume) : []), limitsCard(volume, may("change"))),
    protectionCard(volume, mayPlace ? protectionButtons(volume, status) : []),
    labelsCard(volume, may("change")),
    volume.share ? card("Share", paragraph("Machines mount this volume over NFS. ", h("a", { href: href("shares", name) }, "Open the share"))) : hostsCard(volume, may("attach")),
    snapshotsCard(volume, snapshots, caller),
    schedules(),
    backups(),
    events(),
  ];
}
