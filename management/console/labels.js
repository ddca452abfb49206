// The labels of volumes.

import { href } from "./address.js";
import { ask, field, input } from "./dialogs.js";
import { button, h, joined, muted, section } from "./dom.js";
import { callOn } from "./snapshots.js";

/** @typedef {import("./api.js").Volume} Volume */

export const LABELS_HELP = "Such as app=db, tier=gold.";

export function selectorField() {
  return field("Selector", input("selector", { required: true }), "Such as app=db or tier!=test, or several with commas. It also selects later volumes.");
}

/** Returns each as `KEY=VALUE`. @param {Volume} volume */
export function labelsOf({ labels }) {
  return Object.entries(labels).map(([key, value]) => `${key}=${value}`);
}

/** @param {string} text @returns {Record<string, string>} */
export function parseLabels(text) {
  return Object.fromEntries(text.split(",").filter((label) => label.trim()).map((label) => {
    const [key = "", ...value] = label.split("=");
    if (value.length === 0) throw new Error(`"${label.trim()}" is not a label. Write KEY=VALUE.`);
    return [key.trim(), value.join("=").trim()];
  }));
}

/** Applies a selector in the plain form that the agents return. @param {string} selector @param {Volume} volume */
export function isSelected(selector, { labels }) {
  return selector.split(",").every((condition) => {
    const [key = "", value] = condition.replace("!", "").split("=");
    const hasLabel = Object.hasOwn(labels, key) && (value === undefined || labels[key] === value);
    return hasLabel !== condition.includes("!");
  });
}

/** Links to the volumes that `selector` selects. @param {string} selector */
export function selectorLink(selector) {
  return h("a", { href: href("volumes", "", { selector }) }, selector);
}

/** Sends only what the user has changed, since a driver may change other labels meanwhile. @param {Volume} volume */
function change(volume) {
  const labels = input("labels", { value: labelsOf(volume).join(", ") });
  ask(`Labels of ${volume.name}`, [field("Labels", labels, `${LABELS_HELP} Schedules may select by them.`)], "Save", (value) => {
    const wanted = parseLabels(value("labels"));
    const removed = Object.keys(volume.labels).filter((key) => !Object.hasOwn(wanted, key)).map((key) => [key, null]);
    const changed = Object.entries(wanted).filter(([key, text]) => volume.labels[key] !== text);
    return callOn(volume, "PATCH", "", { labels: Object.fromEntries([...removed, ...changed]) });
  });
}

/** @param {Volume} volume @param {boolean} mayChange */
export function labelsCard(volume, mayChange) {
  const links = labelsOf(volume).map(selectorLink);
  return section("Labels", [mayChange && button("Change labels", () => change(volume))], links.length > 0 ? joined(links, ", ") : muted("This volume has none."));
}
