// The actions on nodes and drives.

import { href } from "./address.js";
import { call, list, path } from "./api.js";
import { ask, askWithConsent, checkbox, confirmLoss, field, input, select, tell } from "./dialogs.js";
import { badge, button, h, paragraph, prose, update } from "./dom.js";
import { CLASSES } from "./fields.js";
import { parseInterval } from "./format.js";

/** @typedef {import("./api.js").Server} Server @typedef {import("./api.js").Drive} Drive @typedef {"node" | "drive"} Noun */

/** @param {Noun} noun @param {string} name */
function targetOf(noun, name) {
  return path`/${`${noun}s`}/${name}`;
}

/** @param {Noun} noun @param {string} name */
function drain(noun, name) {
  const note = "A drain moves all its data elsewhere, so that it can be removed. A drain that lowers a volume's protection needs your consent.";
  askWithConsent(`Drain ${noun} ${name}`, [paragraph(note)], "Drain", (_, consent) => call("POST", `${targetOf(noun, name)}/drain`, consent));
}

/** @param {Noun} noun @param {string} name */
function useAgain(noun, name) {
  const note = "It gets new data again. Data that has moved stays where it is.";
  ask(`Use ${noun} ${name} again`, [paragraph(note)], "Use it again", () => call("POST", `${targetOf(noun, name)}/in`));
}

/** @param {Noun} noun @param {string} name */
function markOut(noun, name) {
  const note = "The cluster stops waiting for it, and rebuilds its data on other drives now.";
  ask(`Mark ${noun} ${name} out`, [paragraph(note)], "Mark out", async () => {
    /** @type {{blocked: string | null}} */
    const { blocked } = await call("POST", `${targetOf(noun, name)}/out`);
    if (blocked) tell(`The rebuild of ${name} has to wait`, paragraph(...prose(blocked)));
  });
}

/** @param {Noun} noun @param {string} name */
function remove(noun, name) {
  const note = "The cluster forgets it. That is refused while it has data that volumes need.";
  confirmLoss(`Remove ${noun} ${name}`, [paragraph(note)], name, "Remove", async () => {
    await call("DELETE", targetOf(noun, name));
    location.hash = href("");
  });
}

/** @param {Noun} noun @param {string} name @param {{isLeaving: boolean, isAbsent: boolean}} state */
function departureButtons(noun, name, { isLeaving, isAbsent }) {
  return [
    isLeaving ? button("Use it again", () => useAgain(noun, name)) : button("Drain", () => drain(noun, name)),
    isAbsent && !isLeaving && button("Mark out", () => markOut(noun, name)),
    (isLeaving || isAbsent) && button("Remove", () => remove(noun, name), "danger"),
  ];
}

/** The cluster repeats the check when the maintenance starts. @param {Server} node */
function startMaintenance({ name, state }) {
  const check = h("div", { class: "stack", role: "status" }, paragraph(state === "up" ? "Checking whether it may stop…" : "It is down already."));
  /** @param {{ok: boolean, reasons: string[], warnings: string[]}} verdict */
  const show = ({ ok, reasons, warnings }) => update(check, [
    paragraph(ok ? badge("ok", "may stop") : badge("error", "may not stop")),
    ...[...reasons, ...warnings].map((text) => paragraph(...prose(text))),
  ]);
  /** @param {Server[]} nodes */
  const withOthers = (nodes) => nodes.filter((node) => node.name === name || (node.state === "up" && node.maintenance_until !== null)).map((node) => node.name);
  if (state === "up") list("/nodes").then((nodes) => call("POST", "/stop-checks", { nodes: withOthers(nodes) })).then(show, (error) => update(check, [paragraph(...prose(error.message))]));
  const duration = field("For", input("for", { required: true, value: "1h" }), "Meanwhile its absence starts no rebuild. At most 7d.");
  ask(`Maintenance of node ${name}`, [check, duration], "Start maintenance",
    (value) => call("POST", path`/nodes/${name}/maintenance/start`, { seconds: parseInterval(value("for")) }));
}

/** @param {Server} node */
function endMaintenance({ name }) {
  ask(`End the maintenance of node ${name}`, [paragraph("Its absence then starts a rebuild again.")], "End maintenance",
    () => call("POST", path`/nodes/${name}/maintenance/stop`));
}

const OVERWRITE = "Overwrite what is not empty, which destroys its data";

/** @param {Server} node */
function addDrive({ name }) {
  ask(`Add a drive to node ${name}`, [
    field("Device", input("path"), "Its path on that server, best under /dev/disk/by-id."),
    field("Class", select("class", [["", "Automatic"], ...CLASSES.map((name) => /** @type {[string, string]} */ ([name, name]))])),
    checkbox("force", OVERWRITE),
  ], "Add", (value) => call("POST", "/drives", { node: name, path: value("path"), class: value("class") || null, force: Boolean(value("force")) }));
}

export function addNode() {
  ask("Add a node", [
    field("Agent", input("agent", { required: true, placeholder: "10.0.0.4:7420" }), "The control address of a running agent. The drives in its configuration join too."),
    field("Bootstrap secret", input("secret", { type: "password", autocomplete: "new-password" }), "“weft setup” has printed it on that server."),
    checkbox("force", OVERWRITE),
  ], "Add", (value) => call("POST", "/nodes", { agent: value("agent"), bootstrap_secret: value("secret") || null, force: Boolean(value("force")) }));
}

/** @param {Server} node */
export function nodeButtons(node) {
  return [
    node.maintenance_until === null ? button("Start maintenance", () => startMaintenance(node)) : button("End maintenance", () => endMaintenance(node)),
    node.state === "up" && !node.witness && button("Add drive", () => addDrive(node)),
    ...departureButtons("node", node.name, { isLeaving: node.out || node.draining, isAbsent: node.state !== "up" }),
  ];
}

/** @param {Drive} drive */
export function driveButtons({ name, state, flags }) {
  const isLeaving = flags.some((flag) => ["out", "draining", "drained"].includes(flag));
  return departureButtons("drive", name, { isLeaving, isAbsent: state !== "online" });
}
