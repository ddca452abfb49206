// The list of volumes, and one volume with its hosts and snapshots.

import { call, list, path } from "./api.js";
import { ask, field, input, select, tell } from "./dialogs.js";
import { badge, button, card, facts, h, muted, table } from "./dom.js";
import { bytes, count, duration, latency, parseSize, plural, time } from "./format.js";
import { events } from "./overview.js";

/** @typedef {import("./api.js").Volume} Volume @typedef {import("./api.js").Caller} Caller */

const NAME_HELP = "Letters, digits, “-”, “_” and “.”.";

/** Rows beyond these would make each update slow. */
const ROWS_MAX = 500;

/** @param {string} name */
function link(name) {
  return h("a", { href: path`#/volumes/${name}` }, name);
}

/** @param {Volume} volume */
function state(volume) {
  if (volume.state !== "serving") return badge(["unowned", "recovering", "deleting", "unfinished"].includes(volume.state) ? "note" : "error", volume.state.replaceAll("_", " "));
  return badge(volume.health === "healthy" ? "ok" : volume.health === "degraded" ? "warning" : "error", volume.health ?? "unknown");
}

/** @param {import("./api.js").Status} status */
function create(status) {
  ask("Create a volume", [
    field("Name", input("name"), NAME_HELP),
    field("Size", input("size", { required: true, placeholder: "100GiB" }), "Volumes are thin: only what is written takes space."),
    field("Pool", select("pool", status.pools.map((pool) => [pool.name ?? "", `${pool.name} (${pool.ec}, ${bytes(pool.free_for_hosts_bytes)} free)`]))),
    field("Erasure code", input("ec", { placeholder: "As the pool" }), "Data and parity shards, such as 2+1 or 4+2."),
    field("Compression", select("compression", [["", "As the pool"], ["off", "Off"], ["lz4", "LZ4"], ["zstd", "Zstandard"]])),
    field("Encryption", select("encrypt", [["", "Off"], ["on", "On"]])),
  ], "Create", async (value) => {
    const [name, ec, compression] = [value("name"), value("ec").replaceAll(" ", "") || null, value("compression") || null];
    await call("POST", "/volumes", { name, size_bytes: parseSize(value("size")), pool: value("pool"), ec, compression, encrypt: value("encrypt") === "on" });
    location.hash = path`#/volumes/${name}`;
  });
}

/** @param {Caller} caller @param {import("./api.js").Status} status @param {string} filter @returns {Promise<HTMLElement[]>} */
export async function volumes(caller, status, filter) {
  /** @type {Volume[]} */
  const all = await list("/volumes");
  const found = all.filter((volume) => volume.name.toLowerCase().includes(filter.trim().toLowerCase()));
  const rows = found.slice(0, ROWS_MAX).map((volume) => [
    link(volume.name), state(volume), bytes(volume.size_bytes), bytes(volume.stored_bytes), volume.pool, volume.ec, volume.owner ?? "–",
    volume.io ? count(volume.io.reads_per_second + volume.io.writes_per_second) : "–", count(volume.allowed_hosts.length), count(volume.snapshots),
  ]);
  const titles = ["*Name", "State", "#Size", "#Stored", "Pool", "Code", "Owner", "#IOPS", "#Hosts", "#Snapshots"];
  const search = h("input", { id: "filter", type: "search", placeholder: "Filter by name", "aria-label": "Filter by name" });
  return [
    h("div", { class: "row" }, h("h1", {}, "Volumes"), search, caller.role !== "read-only" && button("Create volume", () => create(status), "primary")),
    h("section", { class: "card" }, table(titles, rows, all.length ? "No volume has this in its name." : "There are no volumes yet."),
      found.length > ROWS_MAX && muted(`These are the first ${ROWS_MAX} of ${count(found.length)}. Filter them by name.`)),
  ];
}

/** @param {string} volume @param {string} host */
async function attach(volume, host) {
  /** @type {{connect: string[], prepare?: string[]}} */
  const { connect, prepare = [] } = await call("POST", path`/volumes/${volume}/hosts`, { host });
  tell(`Volume ${volume} is attached`, h("p", {}, "Run these commands on the host, as root:"), h("pre", {}, [...prepare, ...connect].join("\n")));
}

/** @param {string} volume @returns {Promise<HTMLElement>} */
async function backups(volume) {
  /** @type {import("./api.js").BackupSchedule[]} */
  const all = await list("/backup-schedules");
  const rows = all.filter((info) => info.volume === volume).map(({ repository, schedule, status, state, problem }) => [
    repository, duration(schedule.every_seconds), status?.last_at ? time(status.last_at) : "–", status?.verified_at ? time(status.verified_at) : "–",
    badge(state === "ok" ? "ok" : state === "pending" ? "note" : "warning", state ?? ""), problem ?? "",
  ]);
  return card("Backups", table(["Repository", "Every", "Newest", "Verified", "State", "*Problem"], rows, "No schedule backs this volume up."));
}

/** @param {Caller} caller @param {string} name @returns {Promise<HTMLElement[]>} */
export async function volume(caller, name) {
  const target = path`/volumes/${name}`;
  /** @type {[Volume, import("./api.js").Snapshot[], HTMLElement]} */
  const [info, snapshots, history] = await Promise.all([call("GET", target), list(`${target}/snapshots`), events("Events", path`limit=10&subject=${name}`)]);
  /**
   * Returns a button that opens a dialogue, unless the caller may change nothing.
   * @param {string} label @param {string} title @param {HTMLElement} body @param {Parameters<typeof ask>[3]} submit @param {string} [style]
   */
  const action = (label, title, body, submit, style) => caller.role !== "read-only" && button(label, () => ask(title, [body], label, submit), style);
  const hosts = info.allowed_hosts.map((host) => {
    const paths = info.connected_hosts.find((connected) => connected.host === host)?.nodes.length ?? 0;
    const warning = h("p", {}, `Its connections are closed, and its I/O fails. Unmount the volume on ${host} first.`);
    return [h("code", {}, host), badge(paths ? "ok" : "note", paths ? plural(paths, "path") : "not connected"),
      action("Detach", `Detach ${name}`, warning, () => call("DELETE", target + path`/hosts/${host}`), "danger")];
  });
  const rows = snapshots.sort((a, b) => b.created_at - a.created_at).slice(0, ROWS_MAX).map((snapshot) => {
    const reference = `${name}@${snapshot.name}`;
    return [snapshot.name, time(snapshot.created_at), bytes(snapshot.exclusive_bytes), h("span", {}, ...snapshot.clones.flatMap((clone) => [link(clone), " "])),
      snapshot.holds.join(", "),
      h("span", {},
        action("Clone", `Clone ${reference}`, field("Name of the new volume", input("name"), NAME_HELP), (value) => call("POST", "/volumes", { name: value("name"), clone_of: reference })), " ",
        action("Delete", `Delete ${reference}`, h("p", {}, "This cannot be undone."), () => call("DELETE", target + path`/snapshots/${snapshot.name}`), "danger"))];
  });
  /** @param {number} commands @param {number} rate @param {number} micros */
  const load = (commands, rate, micros) => (commands ? `${count(commands)}/s · ${bytes(rate)}/s · ${latency(micros)}` : "none");
  /** @param {string} title @param {import("./dom.js").Child} add @param {HTMLElement} body */
  const section = (title, add, body) => h("section", { class: "card" }, h("div", { class: "row" }, h("h2", {}, title), add), body);
  return [
    h("div", { class: "row" }, h("h1", {}, name, " ", state(info)),
      action("Grow", `Grow ${name}`, field("New size", input("size"), `It has ${bytes(info.size_bytes)}, and cannot shrink.`), (value) => call("PATCH", target, { size_bytes: parseSize(value("size")) })),
      action("Delete", `Delete ${name} and its data`, field("Type its name to confirm", input("name")), async (value) => {
        if (value("name") !== name) throw new Error("That is not the volume's name.");
        await call("DELETE", target);
        location.hash = "#/volumes";
      }, "danger")),
    h("div", { class: "columns" },
      card("Storage", facts([
        ["Size", `${bytes(info.size_bytes)}, of which ${bytes(info.stored_bytes)} are stored`],
        ["Pool", `${info.pool}, ${info.ec}`],
        ["Failures to spare", String(info.failures_to_spare ?? "–")],
        ["Servers that may fail", info.may_fail && `${info.may_fail.intact.servers} with the data intact, ${info.may_fail.served.servers} with it served`],
        ["Drives that may fail", info.may_fail && `${info.may_fail.intact.drives} with the data intact, ${info.may_fail.served.drives} with it served`],
        ["Services", [info.encrypted && "encrypted", info.compression !== "off" && `compressed with ${info.compression}`].filter(Boolean).join(", ")],
        ["Clone of", info.clone_of],
      ])),
      card("Access", facts([
        ["Owner", info.owner ?? "–"],
        ["Reads", info.io && load(info.io.reads_per_second, info.io.read_bytes_per_second, info.io.read_latency_micros)],
        ["Writes", info.io && load(info.io.writes_per_second, info.io.write_bytes_per_second, info.io.write_latency_micros)],
        ["NQN", h("code", {}, info.subnqn)],
      ]))),
    section("Hosts", action("Attach", `Attach ${name} to a host`, field("Host NQN", input("host"), "On Linux it is in /etc/nvme/hostnqn."), (value) => attach(name, value("host"))),
      table(["*NQN", "Connection", "#"], hosts, "No host may use this volume.")),
    section("Snapshots", action("Take snapshot", `Take a snapshot of ${name}`, field("Name", input("name"), NAME_HELP), (value) => call("POST", `${target}/snapshots`, { name: value("name") })),
      table(["*Name", "Taken", "#Exclusive", "*Clones", "*Holds", "#"], rows, "There are no snapshots.")),
    await backups(name),
    history,
  ];
}
