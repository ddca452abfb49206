// The actions that change where and how a volume's data is stored.

import { list, path } from "./api.js";
import { ask, askWithConsent, field, input, select } from "./dialogs.js";
import { button, paragraph } from "./dom.js";
import { poolField } from "./fields.js";
import { callOn, readAgain } from "./snapshots.js";
import { start } from "./tasks.js";

/** @typedef {import("./api.js").Volume} Volume */

/** @param {Volume} volume */
async function moveOwner(volume) {
  const { name, owner } = volume;
  /** @type {import("./api.js").Server[]} */
  const nodes = await list("/nodes").catch(() => []);
  /** @type {[string, string][]} */
  const choices = nodes.filter((node) => node.state === "up" && !node.witness).map((node) => [node.name, node.name]);
  ask(`Move ${name} to another owner`, [field("Node", select("node", choices, owner ?? ""), "No data is copied. The volume stays there until you unpin it.")], "Move",
    (value) => callOn(volume, "POST", "/move", { node: value("node") }));
}

/** @param {Volume} volume */
function unpin(volume) {
  const { name, pinned_to } = volume;
  ask(`Unpin ${name} from node ${pinned_to}`, [paragraph("The cluster chooses its owner again.")], "Unpin", () => callOn(volume, "POST", "/unpin"));
}

/** @param {Volume} volume @param {import("./api.js").Status} status */
function movePool(volume, status) {
  const { name, pool } = volume;
  const others = { ...status, pools: status.pools.filter((other) => other.name !== pool) };
  const code = field("Erasure code", input("ec", { placeholder: "As the pool" }), "The data is copied while hosts go on.");
  askWithConsent(`Move ${name} to another pool`, [poolField(others), code], "Move", async (value, consent) => {
    await readAgain(volume);
    await start(`Move of ${name}`, path`/volumes/${name}/pool-move`, { pool: value("pool"), ec: value("ec").replaceAll(" ", "") || null, ...consent });
  });
}

/** @param {Volume} volume */
function cancelMove(volume) {
  const { name, moving_from } = volume;
  askWithConsent(`Cancel the move of ${name}`, [paragraph(`The data returns to pool ${moving_from}.`)], "Move back",
    (_, consent) => callOn(volume, "DELETE", path`/pool-move?allow_less_protection=${String(Boolean(consent.allow_less_protection))}`));
}

/** @param {Volume} volume */
function reencode(volume) {
  const { name, ec } = volume;
  const code = field("Erasure code", input("ec", { required: true, value: ec }), "Data and parity shards, such as 4+2. All data is written again.");
  askWithConsent(`Change the erasure code of ${name}`, [code], "Change", async (value, consent) => {
    await readAgain(volume);
    await start(`Change of the erasure code of ${name}`, path`/volumes/${name}/reencode`, { ec: value("ec").replaceAll(" ", ""), ...consent });
  });
}

/** @param {Volume} volume @param {string} verb @param {string} note */
function workButton(volume, verb, note) {
  const { name } = volume;
  return button(verb, () => ask(`${verb} ${name}`, [paragraph(note)], verb, () => readAgain(volume).then(() => start(`${verb} ${name}`, path`/volumes/${name}/${verb.toLowerCase()}`))));
}

/** @param {Volume} volume */
export function ownerButtons(volume) {
  return [button("Move owner", () => moveOwner(volume)), volume.pinned_to !== null && button("Unpin", () => unpin(volume))];
}

/** @param {Volume} volume @param {import("./api.js").Status} status */
export function protectionButtons(volume, status) {
  const { allows, moving_from, clone_of } = volume;
  return [
    workButton(volume, "Scrub", "A scrub reads and verifies all its data, and repairs what it can."),
    allows.includes("flatten") && clone_of !== null && workButton(volume, "Flatten", "The clone copies what it reads from its base, which takes space."),
    allows.includes("change") && button("Change code", () => reencode(volume)),
    allows.includes("move") && status.pools.length > 1 && button("Move to pool", () => movePool(volume, status)),
    allows.includes("move") && moving_from !== null && button("Cancel move", () => cancelMove(volume)),
  ];
}
