// Deleted volumes that can be brought back.

import { href } from "./address.js";
import { call, list, path } from "./api.js";
import { ask, confirmLoss, field, input } from "./dialogs.js";
import { button, heading, joined, paragraph, span } from "./dom.js";
import { bytes, time } from "./format.js";
import { link, shortLink } from "./links.js";
import { listingCard } from "./listing.js";
import { mayChangeVolumes } from "./roles.js";

/** @typedef {import("./api.js").Trashed} Trashed */

/** @param {Trashed} volume */
function restore({ name, entry }) {
  const newName = field("Name", input("name", { required: true, value: name }), "It returns with its snapshots, and without hosts.");
  ask(`Restore ${name}`, [newName], "Restore", async (value) => {
    await call("POST", path`/trash/${entry}/restore`, { name: value("name") });
    location.hash = href("volumes", value("name"));
  });
}

/** @param {Trashed} volume */
function purge({ name, entry, deleted_at }) {
  const warning = paragraph(`The volume that was deleted at ${time(deleted_at)} is destroyed with its snapshots. This cannot be undone.`);
  confirmLoss(`Purge ${name}`, [warning], name, "Purge", () => call("DELETE", path`/trash/${entry}`));
}

/** @param {Trashed} volume */
function keptFor({ clones, held }) {
  return joined([held && "a hold", clones.length > 0 && span("clones: ", joined(clones.map((name) => shortLink("volume", name))))]);
}

/** @type {import("./main.js").Page} */
export async function trashPage({ caller }) {
  /** @type {Trashed[]} */
  const volumes = await list("/trash");
  return () => [heading(["Trash"]), listingCard(volumes, {
    noun: "deleted volumes",
    columns: [
      ["*Name", (volume) => volume.name, (volume) => volume.name],
      ["Pool", (volume) => link("pool", volume.pool), (volume) => volume.pool],
      ["#Size", (volume) => bytes(volume.size_bytes), (volume) => volume.size_bytes],
      ["Deleted", (volume) => time(volume.deleted_at), (volume) => volume.deleted_at],
      ["Purged from", (volume) => time(volume.purge_at), (volume) => volume.purge_at],
      ["*Kept longer for", keptFor],
      ["#", (volume) => mayChangeVolumes(caller) && joined([button("Restore", () => restore(volume)), button("Purge", () => purge(volume), "danger")], " ")],
    ],
    key: (volume) => volume.entry,
    words: (volume) => [volume.name, volume.entry, volume.pool],
    empty: "The trash is empty. A pool keeps deleted volumes only if its settings say so.",
    sort: "-Deleted",
  })];
}
