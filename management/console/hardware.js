// Racks, nodes and drives: their tiles on the overview, and the page of each.

import { href } from "./address.js";
import { call, list, path } from "./api.js";
import { badge, bar, button, card, facts, h, heading, muted, section } from "./dom.js";
import { eventsOf } from "./events.js";
import { bytes, compareNames, plural, time } from "./format.js";
import { link, volumesLink } from "./links.js";
import { mayAdminister } from "./roles.js";
import { addNode, driveButtons, nodeButtons } from "./servers.js";

/** @typedef {import("./api.js").Server} Server @typedef {import("./api.js").Drive} Drive */

/** @param {Drive} drive */
function driveStates(drive) {
  return [...(drive.state === "online" ? [] : [drive.state]), ...drive.flags];
}

/** @param {Drive} drive */
function driveTone(drive) {
  if (drive.state !== "online") return "error";
  return drive.flags.length > 0 || drive.allocated_bytes / drive.size_bytes > 0.9 ? "warning" : "";
}

/** @param {Server} node */
function nodeCondition(node) {
  const unfit = node.unreachable ? "unreachable" : node.flapping ? "flapping" : null;
  return node.out ? "out" : node.draining ? "draining" : node.maintenance_until ? "maintenance" : unfit;
}

/** @param {Server} node */
function nodeTone(node) {
  return node.state !== "up" ? "error" : nodeCondition(node) ? "warning" : "ok";
}

/** @param {Server} node */
function nodeBadge(node) {
  return badge(nodeTone(node), node.state === "up" ? (nodeCondition(node) ?? "up") : node.state);
}

/** @param {Drive} drive */
function driveTile(drive) {
  const share = drive.allocated_bytes / drive.size_bytes;
  const text = [...driveStates(drive), `${Math.round(share * 100)} % of ${bytes(drive.size_bytes)}`].join(" · ");
  return h("a", { class: `drive ${driveTone(drive)}`, href: href("drives", drive.name), "data-key": drive.name },
    h("span", { class: "row" }, h("span", {}, drive.name), muted(text)), bar(share, "Fill"));
}

/** @param {Server} node @param {Drive[]} drives @param {boolean} isLeader */
function nodeTile(node, drives, isLeader) {
  const title = h("span", { class: "row" }, h("strong", {}, node.name), isLeader && muted("leader"), node.witness && muted("witness"), nodeBadge(node));
  return h("div", { class: `node ${nodeTone(node)}`, "data-key": node.name }, h("a", { href: href("nodes", node.name) }, title), ...drives.map(driveTile));
}

/** @param {import("./api.js").Caller} caller @param {string} leader @param {Server[]} nodes @param {Drive[]} drives */
export function hardware(caller, leader, nodes, drives) {
  /** @param {string} title @param {HTMLElement[]} tiles */
  const group = (title, tiles) => tiles.length > 0 && h("div", { "data-key": title }, h("h3", {}, title), h("div", { class: "nodes" }, ...tiles));
  nodes.sort((a, b) => compareNames(a.name, b.name));
  const racks = [...new Set(nodes.map((node) => node.rack))].sort((a, b) => compareNames(a ?? "", b ?? "")).map((rack) =>
    group(rack ?? "No rack", nodes.filter((node) => node.rack === rack).map((node) =>
      nodeTile(node, drives.filter((drive) => drive.node === node.name), node.name === leader))));
  const targets = [...new Set(drives.flatMap((drive) => drive.external?.domain ?? []))].map((domain) =>
    h("div", { class: "node", "data-key": domain }, h("strong", {}, domain), ...drives.filter((drive) => drive.external?.domain === domain).map(driveTile)));
  return section("Racks, nodes and drives", [mayAdminister(caller) && button("Add node", addNode)], ...racks, group("External targets", targets));
}

/** @type {import("./main.js").Page} */
export async function nodePage({ caller, name }) {
  /** @type {[Server, Drive[], () => HTMLElement | null]} */
  const [node, drives, events] = await Promise.all([call("GET", path`/nodes/${name}`), list("/drives"), eventsOf(caller, "node", name)]);
  const own = drives.filter((drive) => drive.node === node.name);
  return () => [
    heading([`Node ${node.name} `, nodeBadge(node)], ...(mayAdminister(caller) ? nodeButtons(node) : [])),
    h("div", { class: "columns" },
      card("Node", facts([
        ["State", [node.state, nodeCondition(node)].filter(Boolean).join(", ")],
        ["Maintenance until", node.maintenance_until !== null && time(node.maintenance_until)],
        ["Rack", node.rack],
        ["Owns", volumesLink({ owner: node.name }, plural(node.volumes, "volume"))],
        ["Control", node.control_address],
        ["NVMe/TCP", node.nvme_address],
      ])),
      card("Drives", own.length > 0 ? h("div", { class: "node" }, ...own.map(driveTile)) : muted("It has no drives."))),
    events(),
  ];
}

/** @type {import("./main.js").Page} */
export async function drivePage({ caller, name }) {
  /** @type {[Drive, () => HTMLElement | null]} */
  const [drive, events] = await Promise.all([call("GET", path`/drives/${name}`), eventsOf(caller, "drive", name)]);
  return () => [
    heading([`Drive ${drive.name} `, badge(driveTone(drive) || "ok", driveStates(drive).join(", ") || drive.state)],
      ...(mayAdminister(caller) ? driveButtons(drive) : [])),
    card("Drive", facts([
      ["Node", drive.node && link("node", drive.node)],
      ["Device", drive.device],
      ["External target", drive.external?.domain],
      ["Allocated", `${bytes(drive.allocated_bytes)} of ${bytes(drive.size_bytes)}`],
      ["Class", `${drive.class}, with an indirection unit of ${bytes(drive.indirection_unit_bytes)}`],
      ["Zones", drive.zones && `${bytes(drive.zones.zone_bytes)} each, ${drive.zones.open_max} open at most; ${bytes(drive.zones.unused_bytes)} unused`],
      ["Drive writes per day", drive.written_bytes_per_day !== null && (drive.written_bytes_per_day / drive.size_bytes).toFixed(2)],
      ["Errors", String(drive.errors)],
    ])),
    events(),
  ];
}
