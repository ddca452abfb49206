// The list of pools, and one pool with its settings.

import { href } from "./address.js";
import { call, createNew, list, path } from "./api.js";
import { backupSchedulesOf } from "./backup-schedules.js";
import { ask, confirmLoss, edit, field, input, readSettings, select, settingField } from "./dialogs.js";
import { bar, button, card, facts, h, heading, muted, paragraph, prose } from "./dom.js";
import { eventsOf } from "./events.js";
import { CLASSES, CODECS, NAME_HELP } from "./fields.js";
import { bytes, count, interval, orNone, parseCount, parseInterval, parseList, parseSize, plural } from "./format.js";
import { link, volumesLink } from "./links.js";
import { listingCard } from "./listing.js";
import { mayAdminister } from "./roles.js";

/** @typedef {import("./api.js").Pool} Pool @typedef {import("./api.js").Capacity} Capacity */

/** @param {Capacity} pool */
function fill(pool) {
  const used = 1 - pool.free_for_hosts_bytes / pool.usable_bytes;
  return bar(used, `Fill of pool ${pool.name}`, used > 0.9 ? "error" : used > 0.8 ? "warning" : "");
}

/** @param {Capacity} [pool] */
function growth(pool) {
  const perDay = pool?.growth_bytes_per_day ?? null;
  return perDay === null ? "–" : `${perDay < 0 ? "−" : "+"}${bytes(Math.abs(perDay))}`;
}

/** @param {Capacity} [pool] */
function fullIn(pool) {
  const seconds = pool?.full_in_seconds ?? null;
  if (seconds === null) return "–";
  return seconds < 86_400 ? "under a day" : plural(Math.floor(seconds / 86_400), "day");
}

/** @param {Capacity} pool */
export function capacity(pool) {
  return h("div", { class: "stack", "data-key": pool.name ?? "" },
    h("div", { class: "row" }, link("pool", pool.name ?? ""), muted(pool.ec)),
    h("div", { class: "figure" }, `${bytes(pool.free_for_hosts_bytes)} free`),
    fill(pool),
    muted(`${bytes(pool.stored_bytes)} stored of ${bytes(pool.usable_bytes)}`),
    pool.growth_bytes_per_day !== null && muted(`Growth: ${growth(pool)} a day${pool.full_in_seconds === null ? "" : `. Full in ${fullIn(pool)}`}`),
    pool.guaranteed_bytes > 0 && muted(`${bytes(pool.guaranteed_bytes)} set aside for guaranteed volumes`),
    muted(`With a ${pool.domain === "rack" ? "rack" : "server"} down: ${bytes(pool.outage_bytes)}. Rebuild room: ${bytes(pool.rebuild_room_bytes)}`),
    pool.tiers && muted(describeTiers(pool.tiers)),
    pool.dedup && muted(`De-duplication saves ${bytes(pool.dedup.saved_bytes)}: ${bytes(pool.dedup.shared_bytes)} of shared blocks take ${bytes(pool.dedup.store_bytes)}`));
}

/** @param {import("./api.js").Tiers} tiers */
function describeTiers(tiers) {
  /** @param {number} written */
  const ratio = (written) => (written / tiers.host_written_bytes).toFixed(2);
  const cost = `. Drive bytes for a host's byte: ${ratio(tiers.fast_written_bytes)} fast, ${ratio(tiers.capacity_written_bytes)} capacity`;
  return `Fast pool ${tiers.fast_pool} is ${tiers.fast_percent} % full${tiers.host_written_bytes > 0 ? cost : ""}`;
}

/** @param {Pick<Pool, "ec" | "domain" | "shards_per_domain">} pool @returns {import("./dialogs.js").Setting[]} */
function placement(pool) {
  return [
    { name: "ec", label: "Erasure code of new volumes", value: pool.ec, help: "Data and parity shards, such as 2+1 or 4+2.", parse: (text) => text.replaceAll(" ", "") },
    { name: "domain", label: "Failure domain", value: pool.domain, choices: [["drive", "Drive"], ["node", "Node"], ["rack", "Rack"]] },
    { name: "shards_per_domain", label: "Most shards of a stripe in one domain", value: String(pool.shards_per_domain), parse: parseCount },
  ];
}

/** @param {Pick<Pool, "classes" | "fast_pool">} pool @returns {import("./dialogs.js").Setting[]} */
function tiers({ classes, fast_pool }) {
  return [
    { name: "classes", label: "Drive classes", value: classes.join(", "), help: `Some of ${CLASSES.join(", ")}.`, parse: parseList },
    { name: "fast_pool", label: "Fast pool", value: fast_pool ?? "", help: "A pool of faster drives that takes the small writes. Empty for none.", parse: (text) => text || null },
    {
      name: "allow_weaker_fast_pool",
      label: "A fast pool that survives fewer failures",
      value: "",
      choices: [["", "Refuse it"], ["on", "Accept it, and the lower protection"]],
      parse: Boolean,
    },
  ];
}

function create() {
  const media = tiers({ classes: [], fast_pool: null });
  const settings = placement({ ec: "4+2", domain: "node", shards_per_domain: 1 });
  const rooms = field("Rooms", select("stretched", [["", "One"], ["on", "Stretched over two"]]), "A stretched pool survives either room, and chooses the three settings below itself.");
  ask("Create a pool", [field("Name", input("name"), NAME_HELP), rooms, ...[...settings, ...media].map(settingField)], "Create", async (value) => {
    await createNew("pool", "/pools", {
      name: value("name"),
      ...(value("stretched") ? { stretched: true } : readSettings(settings, value)),
      ...readSettings(media.filter(({ name }) => value(name)), value),
    });
    location.hash = href("pools", value("name"));
  });
}

/** @param {Pool} pool */
function change(pool) {
  edit(`Change pool ${pool.name}`, "After a change of the failure domain or its shards, stored data moves until it keeps the new rule.", [
    { name: "quota_bytes", label: "Quota", value: pool.quota_bytes ? bytes(pool.quota_bytes) : "", help: "Such as 10TiB. Empty for none.", parse: orNone(parseSize) },
    { name: "trash_seconds", label: "Keep deleted volumes for", value: pool.trash_seconds ? interval(pool.trash_seconds) : "", help: "Such as 7d. Empty for no trash.", parse: orNone(parseInterval) },
    { name: "compression", label: "Compression of new volumes", value: pool.compression, choices: CODECS },
    { name: "dedup", label: "De-duplication", value: pool.dedup ? "on" : "off", choices: [["off", "Off"], ["on", "On, except for encrypted volumes"]], parse: (text) => text === "on" },
    ...placement(pool),
    { name: "min_parity", label: "Least parity during an outage", value: String(pool.min_parity), help: "1 to 4 shards. Below that, volumes wait.", parse: parseCount },
    { name: "rebuild_room", label: "Room for the rebuild of", value: pool.rebuild_room, choices: [["domain", "A failure domain"], ["drive", "A drive"], ["none", "Nothing"]] },
    ...tiers(pool),
  ], (changed) => call("PATCH", path`/pools/${pool.name}`, { ...changed, no_fast_pool: "fast_pool" in changed && changed.fast_pool === null }));
}

/** @param {Pool} pool */
function remove({ name }) {
  confirmLoss(`Delete pool ${name}`, [paragraph("Its settings and backup schedules are lost. A pool with volumes cannot be deleted.")], "", "Delete", async () => {
    await call("DELETE", path`/pools/${name}`);
    location.hash = href("pools");
  });
}

/** @type {import("./main.js").Page} */
export async function poolsPage({ caller, status }) {
  /** @type {Pool[]} */
  const pools = await list("/pools");
  /** @param {Pool} pool */
  const space = (pool) => status.pools.find(({ name }) => name === pool.name);
  return () => [
    heading(["Pools"], mayAdminister(caller) && button("Create pool", create, "primary")),
    listingCard(pools, {
      noun: "pools",
      columns: [
        ["*Name", (pool) => link("pool", pool.name), (pool) => pool.name],
        ["Code", (pool) => pool.ec, (pool) => pool.ec],
        ["Domain", (pool) => pool.domain, (pool) => pool.domain],
        ["#Volumes", (pool) => volumesLink({ pool: pool.name }, count(pool.volumes)), (pool) => pool.volumes],
        ["#Stored", (pool) => bytes(space(pool)?.stored_bytes), (pool) => space(pool)?.stored_bytes ?? null],
        ["#Free", (pool) => bytes(space(pool)?.free_for_hosts_bytes), (pool) => space(pool)?.free_for_hosts_bytes ?? null],
        ["#Growth a day", (pool) => growth(space(pool)), (pool) => space(pool)?.growth_bytes_per_day ?? null],
        ["#Full in", (pool) => fullIn(space(pool)), (pool) => space(pool)?.full_in_seconds ?? null],
        ["#Quota", (pool) => bytes(pool.quota_bytes || null), (pool) => pool.quota_bytes],
        ["#Trash", (pool) => (pool.trash_seconds ? interval(pool.trash_seconds) : "–"), (pool) => pool.trash_seconds],
      ],
      key: (pool) => pool.name,
      words: (pool) => [pool.name, pool.ec, pool.domain],
      empty: "There are no pools.",
      sort: "Name",
    }),
  ];
}

/** @type {import("./main.js").Page} */
export async function poolPage({ caller, status, name }) {
  /** @type {[Pool, () => HTMLElement, () => HTMLElement | null]} */
  const [pool, schedules, events] = await Promise.all([call("GET", path`/pools/${name}`), backupSchedulesOf(caller, "pool", name), eventsOf(caller, "pool", name)]);
  const space = status.pools.find((other) => other.name === pool.name);
  const actions = () => (mayAdminister(caller) ? [button("Change", () => change(pool)), button("Delete", () => remove(pool), "danger")] : []);
  return () => [
    heading([`Pool ${pool.name}`], ...actions()),
    h("div", { class: "columns" },
      card("Capacity", space && capacity(space), space?.too_few_domains && h("p", { class: "problem" }, ...prose(space.too_few_domains))),
      card("Settings", facts([
        ["Volumes", volumesLink({ pool: pool.name }, plural(pool.volumes, "volume"))],
        ["Erasure code", `${pool.ec}${pool.automatic_ec ? ", following the number of servers" : ""}`],
        ["Placement", `at most ${plural(pool.shards_per_domain, "shard")} of a stripe in each ${pool.domain}`],
        ["Stretched over", pool.rooms.join(" and ")],
        ["Least parity during an outage", plural(pool.min_parity, "shard")],
        ["Drive classes", pool.classes.join(", ")],
        ["Fast pool", pool.fast_pool && link("pool", pool.fast_pool)],
        ["Compression", pool.compression],
        ["De-duplication", pool.dedup ? "on" : "off"],
        ["Quota", pool.quota_bytes ? bytes(pool.quota_bytes) : "none"],
        ["Trash", pool.trash_seconds ? h("a", { href: href("trash", "", { q: pool.name }) }, interval(pool.trash_seconds)) : "none"],
        ["Rebuild room", pool.rebuild_room],
      ]))),
    schedules(),
    events(),
  ];
}
