// Shares: file systems that many machines mount over NFS.

import { href } from "./address.js";
import { call, createNew, list, path } from "./api.js";
import { ask, checkbox, confirmLoss, field, input, select } from "./dialogs.js";
import { badge, button, card, facts, h, heading, joined, muted, paragraph, prose, section, span } from "./dom.js";
import { NAME_HELP, poolField } from "./fields.js";
import { bytes, count, parseList, parseSize } from "./format.js";
import { link } from "./links.js";
import { listingCard, table } from "./listing.js";
import { mayAdminister, mayChangeVolumes } from "./roles.js";

/** @typedef {import("./api.js").Share} Share */

/** The tone of each state, the worst first. */
const STATES = new Map([["unavailable", "error"], ["moving", "note"], ["stopped", "note"], ["inactive", "note"], ["idle", "note"], ["serving", "ok"]]);

const ADDRESS_HELP = "An unused IPv4 address in a network of the servers. It moves with the share.";
const NETWORKS_HELP = "IPv4 addresses or networks, such as 10.0.0.0/24, separated by commas.";

/** Returns the machines whose programs would wait if the share went away. @param {Share} share */
export function usersOf({ connected, clients }) {
  return [...new Set([...connected, ...clients.filter(({ node }) => node).map(({ network }) => network)])];
}

/** @param {Share} share */
function stateBadge({ state, problem }) {
  return badge(state === "serving" && problem ? "warning" : STATES.get(state) ?? "error", state);
}

function rightsFields() {
  return [checkbox("read_only", "Only read"), checkbox("trust_root", "Let their root be root on the share, as Proxmox VE needs")];
}

/** @param {import("./dialogs.js").Values} value */
function rights(value) {
  return { read_only: Boolean(value("read_only")), trust_root: Boolean(value("trust_root")) };
}

/** @param {import("./api.js").Status} status */
function create(status) {
  ask("Create a share", [
    field("Name", input("name"), NAME_HELP),
    field("Size", input("size", { required: true, placeholder: "200GiB" }), "At least 300MiB. Only what is written takes space."),
    field("Address", input("address"), ADDRESS_HELP),
    field("Allowed machines", input("allow", {}), `${NETWORKS_HELP} Empty for none.`),
    ...rightsFields(),
    poolField(status),
    field("Encryption on the drives", select("encrypt", [["", "Off"], ["on", "On"]])),
  ], "Create", async (value) => {
    await createNew("share", "/shares", {
      name: value("name"),
      size_bytes: parseSize(value("size")),
      address: value("address"),
      allow: parseList(value("allow")),
      ...rights(value),
      pool: value("pool"),
      encrypt: value("encrypt") === "on",
    });
    location.hash = href("shares", value("name"));
  });
}

/** @param {Share} share @param {string} verb @param {object} [body] */
function post({ name }, verb, body) {
  return call("POST", path`/shares/${name}/${verb}`, body);
}

/** @param {Share} share */
function remove({ name }) {
  const fate = paragraph("It is stopped, and stays in its pool's trash if the pool has one. A share that machines use is not deleted.");
  confirmLoss(`Delete ${name} and its files`, [fate], name, "Delete", async () => {
    await call("DELETE", path`/shares/${name}`);
    location.hash = href("shares");
  });
}

/** @param {Share} share @param {import("./api.js").Caller} caller */
function actions(share, caller) {
  const { name, state, standbys, address, size_bytes } = share;
  if (!mayChangeVolumes(caller)) return [];
  const isOut = ["stopped", "idle", "inactive"].includes(state);
  const newSize = () => field("New size", input("size"), `It has ${bytes(size_bytes)}, and cannot shrink.`);
  const target = () => field("Node", select("to", standbys.map((node) => [node, node])), "Clients pause, and keep their files and locks.");
  const force = () => checkbox("force", "Stop it even if machines are connected, whose programs will wait");
  return [
    state !== "inactive" && button("Grow", () => ask(`Grow ${name}`, [newSize()], "Grow", (value) => post(share, "resize", { size_bytes: parseSize(value("size")) }))),
    standbys.length > 0 && button("Move", () => ask(`Move ${name}`, [target()], "Move", (value) => post(share, "move", { to: value("to") }))),
    isOut && mayAdminister(caller) && button("Set address", () =>
      ask(`Address of ${name}`, [field("Address", input("address"), ADDRESS_HELP)], "Save", (value) => post(share, "address", { address: value("address") }))),
    state === "stopped" && button("Start", () => ask(`Start ${name}`, [], "Start", () => post(share, "start"))),
    !isOut && address !== null && button("Stop", () => ask(`Stop ${name}`, [force()], "Stop", (value) => post(share, "stop", { force: Boolean(value("force")) }))),
    state !== "inactive" && button("Delete", () => remove(share), "danger"),
  ];
}

/** @param {Share} share @param {boolean} mayChange */
function clientsCard(share, mayChange) {
  const allow = () => ask(`Allow machines to mount ${share.name}`, [field("Machines", input("networks"), NETWORKS_HELP), ...rightsFields()], "Allow", (value) =>
    post(share, "allow", { networks: parseList(value("networks")), ...rights(value) }));
  /** @param {string} network */
  const deny = (network) => ask(`Deny ${network}`, [paragraph("Programs that use the share there will wait, and lose their locks.")], "Deny", () =>
    post(share, "deny", { networks: [network] }));
  return section("Allowed machines", [mayChange && share.address !== null && button("Allow", allow)], share.clients.length === 0 ? muted("No machine may mount it.") : table(share.clients, [
    ["*Address or network", ({ network }) => network],
    ["Access", ({ read_only }) => (read_only ? "read" : "read and write")],
    ["Root", ({ trust_root }) => (trust_root ? "trusted" : "nobody")],
    ["", ({ network, node }) => (node ? muted("Kubernetes") : mayChange && button("Deny", () => deny(network), "danger"))],
  ], ({ network }) => network));
}

/** @type {import("./main.js").Page} */
export async function sharePage({ caller, name }) {
  /** @type {Share} */
  const share = await call("GET", path`/shares/${name}`);
  return () => [
    heading([name, " ", stateBadge(share)], ...actions(share, caller)),
    card("Share", facts([
      ["Problem", share.problem && span(...prose(share.problem))],
      ["Mount", share.mount && h("code", { class: "command" }, share.mount)],
      ["Size", bytes(share.size_bytes) + (share.used_bytes === null ? "" : `, of which ${bytes(share.used_bytes)} are used`)],
      ["Space", share.guarantee ? "guaranteed" : "thin"],
      ["Server", share.server && link("node", share.server)],
      ["Standbys", share.standbys.length > 0 && joined(share.standbys.map((node) => link("node", node)))],
      ["Connected", share.connected.join(", ")],
      ["Snapshots and backups", link("volume", name)],
    ])),
    clientsCard(share, mayChangeVolumes(caller)),
  ];
}

/** @type {import("./main.js").Page} */
export async function sharesPage({ caller, status }) {
  /** @type {Share[]} */
  const shares = await list("/shares");
  return () => [heading(["Shares"], mayAdminister(caller) && button("Create share", () => create(status), "primary")), listingCard(shares, {
    noun: "shares",
    columns: [
      ["*Name", ({ name }) => h("a", { href: href("shares", name) }, name), ({ name }) => name],
      ["State", stateBadge, ({ state }) => [...STATES.keys()].indexOf(state)],
      ["#Size", ({ size_bytes }) => bytes(size_bytes), ({ size_bytes }) => size_bytes],
      ["#Used", ({ used_bytes }) => (used_bytes === null ? "–" : bytes(used_bytes)), ({ used_bytes }) => used_bytes],
      ["Address", ({ address }) => address ?? "–", ({ address }) => address],
      ["Server", ({ server }) => (server ? link("node", server) : "–"), ({ server }) => server],
      ["#Connected", ({ connected }) => count(connected.length), ({ connected }) => connected.length],
    ],
    key: ({ name }) => name,
    words: ({ name, state, address, server }) => [name, state, address, server],
    empty: "There are no shares yet.",
    sort: "State",
  })];
}
