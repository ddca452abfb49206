// Links to the pages of objects.

import { href } from "./address.js";
import { h } from "./dom.js";

/** @typedef {"volume" | "node" | "drive" | "pool"} Noun */

/** Kubernetes and OpenStack name a volume after a UUID. */
const UUID = /([0-9a-f]{8})(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}/i;

/** @param {string} name */
export function isGenerated(name) {
  return UUID.test(name);
}

/** @param {Noun} noun @param {string} name */
export function link(noun, name) {
  return h("a", { href: href(`${noun}s`, name), "data-key": name }, name);
}

/** A link within a sentence, which shows only the start of a UUID. @param {Noun} noun @param {string} name */
export function shortLink(noun, name) {
  return h("a", { href: href(`${noun}s`, name), "data-key": name, title: isGenerated(name) && name }, name.replace(UUID, "$1…"));
}

/** A link to a part of the list of volumes. @param {Record<string, string>} filter @param {string} text */
export function volumesLink(filter, text) {
  return h("a", { href: href("volumes", "", filter) }, text);
}
