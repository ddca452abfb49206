// One volume, with its limits and its hosts.

import { href } from "./address.js";
import { actionOf } from "./advice.js";
import { call, list, path } from "./api.js";
import { backupSchedulesOf } from "./backup-schedules.js";
import { ask, checkbox, confirmLoss, edit, field, input, tell } from "./dialogs.js";
import { badge, button, card, facts, h, heading, joined, muted, paragraph, section, span } from "./dom.js";
import { eventsOf } from "./events.js";
import { bytes, count, interval, latency, orNone, parseCount, parseRate, parseSize, plural } from "./format.js";
import { labelsCard } from "./labels.js";
import { link } from "./links.js";
import { listing } from "./listing.js";
import { mayChangeVolumes } from "./roles.js";
import { snapshotSchedules } from "./snapshot-schedules.js";
import { readAgain, snapshotsCard } from "./snapshots.js";
import { stateBadge } from "./volumes.js";

/** @typedef {import("./api.js").Volume} Volume @typedef {import("./api.js").Snapshot} Snapshot */

/** @param {Volume} volume */
function grow({ name, size_bytes }) {
  const size = field("New size", input("size"), `It has ${bytes(size_bytes)}, and cannot shrink.`);
  ask(`Grow ${name}`, [size], "Grow", (value) => call("PATCH", path`/volumes/${name}`, { size_bytes: parseSize(value("size")) }));
}

/** @param {Volume} volume @param {Snapshot[]} snapshots @param {import("./api.js").Pool} pool */
function remove(volume, snapshots, pool) {
  const target = path`/volumes/${volume.name}`;
  const fate = pool.trash_seconds ? `It stays in the trash for ${interval(pool.trash_seconds)}.` : `Pool ${pool.name} has no trash, so this cannot be undone.`;
  const lost = pool.trash_seconds ? 0 : snapshots.filter((snapshot) => !snapshot.internal).length;
  const body = [paragraph(fate), lost > 0 && checkbox("snapshots", `Also delete its ${plural(lost, "snapshot")}`)];
  confirmLoss(`Delete ${volume.name} and its data`, body, volume.name, "Delete", async (value) => {
    /** @type {[Volume, Snapshot[], import("./api.js").Pool]} */
    const [now, snapshotsNow, poolNow] = await Promise.all([readAgain(volume), list(`${target}/snapshots`), call("GET", path`/pools/${pool.name}`)]);
    if (poolNow.trash_seconds < pool.trash_seconds) throw new Error(`The trash of pool ${pool.name} was changed meanwhile. Nothing was deleted.`);
    // `force` would also cut hosts off.
    const hosts = [now, ...snapshotsNow].flatMap(({ allowed_hosts }) => allowed_hosts);
    if (hosts.length > 0) throw new Error(`It is in use. Detach ${[...new Set(hosts)].join(", ")} first.`);
    if (lost > 0 && !value("snapshots")) throw new Error("It can only be deleted together with its snapshots.");
    await call("DELETE", `${target}?force=${lost > 0}`);
    location.hash = href("volumes");
  });
}

/** @param {Volume} volume */
function changeLimits({ name, qos }) {
  edit(`Limits of ${name}`, "They hold for all its hosts together. A command over a limit waits, and never fails.", [
    { name: "max_iops", label: "IOPS", value: qos.max_iops ? String(qos.max_iops) : "", help: "At least 10. Empty for no limit.", parse: orNone(parseCount) },
    { name: "max_bytes_per_second", label: "Bandwidth", value: qos.max_bytes_per_second ? `${bytes(qos.max_bytes_per_second)}/s` : "", help: "Such as 200MiB/s. Empty for no limit.", parse: orNone(parseRate) },
    { name: "burst_ms", label: "Burst in milliseconds", value: String(qos.burst_ms), help: "For how long unused allowance is saved.", parse: parseCount },
    { name: "weight", label: "Weight", value: String(qos.weight), help: "Its share beside other busy volumes of the same owner.", parse: parseCount },
  ], (changed) => call("PATCH", path`/volumes/${name}`, changed));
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

/** @param {Volume} volume */
function attach({ name }) {
  const fields = [
    field("Host NQN", input("host"), "On Linux it is in /etc/nvme/hostnqn."),
    field("Host addresses", input("from", { required: false }), "Only for a kernel without NVMe authentication, such as Debian 12's. Otherwise the host gets a secret."),
    checkbox("shared", "Share the volume with its other hosts. That destroys a file system that is not made for sharing."),
  ];
  ask(`Attach ${name} to a host`, fields, "Attach", async (value) => {
    const from = value("from").split(/[\s,]+/).filter(Boolean);
    /** @type {{commands: string[]}} */
    const { commands } = await call("POST", path`/volumes/${name}/hosts`, { host: value("host"), from, shared: Boolean(value("shared")) });
    tell(`Volume ${name} is attached`, paragraph("Run these commands on the host, as root:"), h("pre", {}, commands.join("\n")));
  });
}

/** @param {Volume} volume @param {string} host */
function detach({ name }, host) {
  const warning = paragraph(`Its connections are closed, and its I/O fails. Unmount the volume on ${host} first.`);
  confirmLoss(`Detach ${name}`, [warning], "", "Detach", () => call("DELETE", path`/volumes/${name}/hosts/${host}`));
}

/** @param {Volume} volume @param {boolean} mayChange */
function hostsCard(volume, mayChange) {
  /** @param {string} host */
  const paths = (host) => volume.connected_hosts.find((connected) => connected.host === host)?.nodes.length ?? 0;
  return section("Hosts", [mayChange && button("Attach", () => attach(volume))], ...listing(volume.allowed_hosts, {
    noun: "hosts",
    columns: [
      ["*NQN", (host) => h("code", {}, host), (host) => host],
      ["Connection", (host) => (paths(host) ? badge("ok", plural(paths(host), "path")) : badge("note", "not connected")), paths],
      ["#", (host) => mayChange && button("Detach", () => detach(volume, host), "danger")],
    ],
    key: (host) => host,
    words: (host) => [host],
    empty: "No host may use this volume.",
    sort: "NQN",
    isPart: true,
  }));
}

/** @param {Volume} volume */
function storageCard(volume) {
  const { may_fail } = volume;
  const [base, snapshot] = volume.clone_of?.split("@") ?? [];
  return card("Storage", facts([
    ["Size", `${bytes(volume.size_bytes)}, of which ${bytes(volume.stored_bytes)} are stored`],
    ["Pool", span(link("pool", volume.pool), `, ${volume.ec}`)],
    ["Space", volume.guarantee ? "guaranteed" : "thin"],
    ["Fast pool", volume.fast_pool && link("pool", volume.fast_pool)],
    ["Moving from pool", volume.moving_from && link("pool", volume.moving_from)],
    ["Failures to spare", String(volume.failures_to_spare ?? "–")],
    ["Preferred room", volume.room],
    ["Racks that may fail", may_fail && may_fail.intact.racks > 0 && `${may_fail.intact.racks} with the data intact, ${may_fail.served.racks} with it served`],
    ["Servers that may fail", may_fail && `${may_fail.intact.servers} with the data intact, ${may_fail.served.servers} with it served`],
    ["Drives that may fail", may_fail && `${may_fail.intact.drives} with the data intact, ${may_fail.served.drives} with it served`],
    ["Services", [volume.encrypted && (volume.protection?.encrypted === false ? "new writes encrypted" : "encrypted"), volume.compression !== "off" && `compressed with ${volume.compression}`].filter(Boolean).join(", ")],
    ["Clone of", base && span(link("volume", base), `@${snapshot}`)],
  ]));
}

/** @param {import("./api.js").Strength} strength */
function losses({ racks, servers, drives }) {
  return [racks > 0 && plural(racks, "rack"), plural(servers, "server"), plural(drives, "drive")].filter(Boolean).join(" or ");
}

/** @param {import("./api.js").Gap} gap */
function gapFinding(gap) {
  const { cause, state, at_risk, remaining_bytes, message } = gap;
  const isBlocked = ["no_room", "stalled"].includes(state);
  const tone = state !== "declined" && (at_risk || isBlocked) ? "warning" : "note";
  const left = remaining_bytes > 0 && ` (up to ${bytes(remaining_bytes)} to copy)`;
  return h("div", { class: "finding gap", "data-key": cause }, badge(tone, state.replaceAll("_", " ")), span(message, left), h("span", { class: "muted" }, ...actionOf(gap)));
}

/** Shows the leader's verdict on all data of the volume, including data in bases and stores. @param {Volume} volume */
function protectionCard({ protection, encrypted }) {
  if (!protection) return card("Protection", muted("Unknown: the cluster's leader gives no verdict on this volume."));
  const { promised, achieved } = protection;
  return card("Protection", facts([
    ["Promised", `survives the loss of ${losses(promised)}`],
    ["Achieved", `survives the loss of ${losses(achieved)}`],
    ["Encrypted", protection.encrypted ? "all data" : encrypted ? badge("warning", "not all data") : "no"],
    ["Data in pools", joined(protection.pools.map((pool) => link("pool", pool)))],
    ["Damage", protection.damaged ? badge("error", "some blocks cannot be read") : "none found"],
  ]), ...protection.gaps.map(gapFinding));
}

/** @param {Volume} volume */
function accessCard({ owner, io, subnqn }) {
  /** @param {number} commands @param {number} rate @param {number} micros */
  const load = (commands, rate, micros) => (commands ? `${count(commands)}/s · ${bytes(rate)}/s · ${latency(micros)}` : "none");
  return card("Access", facts([
    ["Owner", owner ? link("node", owner) : "–"],
    ["Reads", io && load(io.reads_per_second, io.read_bytes_per_second, io.read_latency_micros)],
    ["Writes", io && load(io.writes_per_second, io.write_bytes_per_second, io.write_latency_micros)],
    ["NQN", h("code", {}, subnqn)],
  ]));
}

/** @type {import("./main.js").Page} */
export async function volumePage({ caller, name }) {
  const target = path`/volumes/${name}`;
  /** @type {Volume} */
  const volume = await call("GET", target);
  /** @type {[Snapshot[], import("./api.js").Pool, () => HTMLElement, () => HTMLElement, () => HTMLElement | null]} */
  const [snapshots, pool, schedules, backups, events] = await Promise.all([
    list(`${target}/snapshots`),
    call("GET", path`/pools/${volume.pool}`),
    snapshotSchedules(caller, name),
    backupSchedulesOf(caller, "volume", name),
    eventsOf(caller, "volume", name),
  ]);
  const mayChange = mayChangeVolumes(caller);
  return () => [
    heading([name, " ", stateBadge(volume)], mayChange && button("Grow", () => grow(volume)), mayChange && button("Delete", () => remove(volume, snapshots, pool), "danger")),
    h("div", { class: "columns" }, storageCard(volume), accessCard(volume), limitsCard(volume, mayChange)),
    protectionCard(volume),
    labelsCard(volume, mayChange),
    hostsCard(volume, mayChange),
    snapshotsCard(volume, snapshots, mayChange),
    schedules(),
    backups(),
    events(),
  ];
}
