// The overview: the verdict, capacity, I/O, recovery, the hardware, and events.

import { call, list, path } from "./api.js";
import { charts } from "./chart.js";
import { ask, tell } from "./dialogs.js";
import { badge, bar, card, facts, h, muted, prose, table } from "./dom.js";
import { bytes, duration, plural, time } from "./format.js";

/** @typedef {import("./api.js").Status} Status @typedef {import("./api.js").Server} Server */
/** @typedef {import("./api.js").Drive} Drive @typedef {import("./api.js").Caller} Caller */

/** @type {Record<string, string>} */
const VERDICTS = { ok: "Healthy", warning: "Needs attention", error: "Needs action now" };

/** @param {import("./api.js").Health} health @param {string} [summary] */
export function verdict(health, summary = "") {
  const findings = health.checks.map((check) =>
    h("div", { class: "finding" }, badge(check.severity, check.severity), h("span", {}, ...prose(check.message)),
      check.action && h("span", { class: "muted" }, ...prose(check.action))));
  const title = h("div", { class: "row" }, h("h1", {}, VERDICTS[health.status] ?? health.status), muted(summary));
  return h("section", { class: `card verdict ${health.status}` }, title, ...findings);
}

/** @param {Status} status */
function capacity(status) {
  const pools = status.pools.map((pool) => {
    const used = 1 - pool.free_for_hosts_bytes / pool.usable_bytes;
    return h("div", { class: "stack" },
      h("div", { class: "row" }, h("span", {}, pool.name ?? ""), muted(pool.ec)),
      h("div", { class: "figure" }, `${bytes(pool.free_for_hosts_bytes)} free`),
      bar(used, `Fill of pool ${pool.name}`, used > 0.9 ? "error" : used > 0.8 ? "warning" : ""),
      muted(`${bytes(pool.stored_bytes)} stored of ${bytes(pool.usable_bytes)}`),
      h("div", {}, muted(`With a server down: ${bytes(pool.outage_bytes)}. Rebuild room: ${bytes(pool.rebuild_room_bytes)}`)));
  });
  return card("Capacity", ...pools);
}

/** @param {import("./api.js").Recovery} work */
function recovery(work) {
  if (work.done) return [];
  const rate = work.seconds_left === null ? "" : ` at ${bytes(work.bytes_per_second)}/s, about ${duration(work.seconds_left)}`;
  const reasons = [work.blocked, work.waiting].map((reason) => reason && h("p", { class: "muted" }, ...prose(reason)));
  const moving = [bar(work.done_bytes / (work.done_bytes + work.remaining_bytes), "Progress"), h("p", {}, `${bytes(work.remaining_bytes)} left to move${rate}`)];
  return [card("Rebuild", ...(work.remaining_bytes > 0 ? moving : []), ...reasons)];
}

/**
 * Shows a node or a drive, and offers to drain it or to take it back.
 * @param {Caller} caller @param {"node" | "drive"} noun @param {string} name @param {boolean} isLeaving @param {HTMLElement} details
 */
function manage(caller, noun, name, isLeaving, details) {
  const [title, target] = [`${noun === "node" ? "Node" : "Drive"} ${name}`, path`/${`${noun}s`}/${name}`];
  if ((caller.role ?? "administrator") !== "administrator") tell(title, details);
  else if (isLeaving) ask(title, [details, muted("It gets no new data. Data that has moved stays where it is.")], "Use it again", () => call("POST", `${target}/in`));
  else ask(title, [details, muted("A drain moves all its data elsewhere, without lowering redundancy, so that it can be removed.")], "Drain", () => call("POST", `${target}/drain`));
}

/** @param {Caller} caller @param {Drive} drive */
function driveTile(caller, drive) {
  const share = drive.allocated_bytes / drive.size_bytes;
  const states = [...(drive.state === "online" ? [] : [drive.state]), ...drive.flags];
  const tone = drive.state !== "online" ? "error" : states.length > 0 || share > 0.9 ? "warning" : "";
  const isLeaving = drive.flags.some((flag) => ["out", "draining", "drained"].includes(flag));
  const click = () => manage(caller, "drive", drive.name, isLeaving, facts([
    ["State", states.join(", ") || drive.state],
    ["Allocated", `${bytes(drive.allocated_bytes)} of ${bytes(drive.size_bytes)}`],
    ["Errors", String(drive.errors)],
  ]));
  const text = [...states, `${Math.round(share * 100)} % of ${bytes(drive.size_bytes)}`].join(" · ");
  return h("button", { class: `drive ${tone}`, click }, h("span", { class: "row" }, h("span", {}, drive.name), muted(text)), bar(share, "Fill"));
}

/** @param {Caller} caller @param {Server} node @param {Drive[]} drives @param {boolean} isLeader */
function nodeTile(caller, node, drives, isLeader) {
  const unfit = node.unreachable ? "unreachable" : node.flapping ? "flapping" : null;
  const special = node.out ? "out" : node.draining ? "draining" : node.maintenance_until ? "maintenance" : unfit;
  const [tone, state] = node.state !== "up" ? ["error", node.state] : special ? ["warning", special] : ["ok", "up"];
  const click = () => manage(caller, "node", node.name, node.out || node.draining, facts([
    ["State", [node.state, special].filter(Boolean).join(", ")],
    ["Owns", plural(node.volumes, "volume")],
    ["Control", node.control_address],
    ["NVMe/TCP", node.nvme_address],
  ]));
  const title = h("span", { class: "row" }, h("strong", {}, node.name), isLeader && muted("leader"), node.witness && muted("witness"), badge(tone, state));
  return h("div", { class: `node ${tone}` }, h("button", { click }, title), ...drives.map((drive) => driveTile(caller, drive)));
}

/** @param {Caller} caller @param {Status} status @param {Server[]} nodes @param {Drive[]} drives */
function hardware(caller, status, nodes, drives) {
  /** @param {string} title @param {HTMLElement[]} tiles */
  const group = (title, tiles) => tiles.length > 0 && h("div", {}, h("h3", {}, title), h("div", { class: "nodes" }, ...tiles));
  /** @param {string | null} a @param {string | null} b */
  const byName = (a, b) => (a ?? "").localeCompare(b ?? "", "en", { numeric: true });
  nodes.sort((a, b) => byName(a.name, b.name));
  const racks = [...new Set(nodes.map((node) => node.rack))].sort(byName).map((rack) =>
    group(rack ?? "No rack", nodes.filter((node) => node.rack === rack).map((node) =>
      nodeTile(caller, node, drives.filter((drive) => drive.node === node.name), node.name === status.leader))));
  const targets = [...new Set(drives.flatMap((drive) => drive.external?.domain ?? []))].map((domain) =>
    h("div", { class: "node" }, h("strong", {}, domain), ...drives.filter((drive) => drive.external?.domain === domain).map((drive) => driveTile(caller, drive))));
  return card("Racks, nodes and drives", ...racks, group("External targets", targets));
}

/** @param {string} title @param {string} query @returns {Promise<HTMLElement>} */
export async function events(title, query) {
  try {
    /** @type {{items: import("./api.js").ClusterEvent[]}} */
    const page = await call("GET", `/events?${query}`);
    const rows = page.items.reverse().map((event) => [muted(time(event.time)), h("span", {}, ...prose(event.message)), muted(event.actor ?? "")]);
    return card(title, table(["Time", "*Event", "*By"], rows, "There are no events."));
  } catch (error) {
    // A volume operator may see all but these.
    return card(title, muted(error instanceof Error ? error.message : String(error)));
  }
}

/** @param {Caller} caller @param {Status} status @returns {Promise<HTMLElement[]>} */
export async function overview(caller, status) {
  /** @type {[Server[], Drive[], HTMLElement]} */
  const [nodes, drives, recent] = await Promise.all([list("/nodes"), list("/drives"), events("Recent events", "limit=5")]);
  const summary = [
    `${status.nodes_up} of ${plural(status.nodes, "node")} up`,
    `${status.drives_online} of ${plural(status.drives, "drive")} online`,
    `${status.volumes - status.volumes_waiting.length} of ${plural(status.volumes, "volume")} serving`,
  ];
  const figures = h("div", { class: "columns" }, capacity(status), ...charts());
  return [verdict(status, summary.join(" · ")), ...recovery(status.recovery), figures, hardware(caller, status, nodes, drives), recent];
}
