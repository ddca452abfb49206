// The cluster's advice in the console's terms: a button where the console has one, and otherwise the `weft` command.

import { href } from "./address.js";
import { h, prose } from "./dom.js";

/** @typedef {import("./api.js").Part} Part @typedef {import("./api.js").Step} Step @typedef {import("./dom.js").Child} Child */

/**
 * The operations that a page offers: the page's section, what the user does there, and the options that the page has.
 * @type {Map<string, {section: string, action: string, options?: string[]}>}
 */
const PAGES = new Map([
  ["health", { section: "", action: "the overview" }],
  ["status", { section: "", action: "the overview" }],
  ["rebuild watch", { section: "", action: "the overview" }],
  ["events", { section: "events", action: "the events" }],
  ["node list", { section: "nodes", action: "the list of nodes" }],
  ["node drain", { section: "nodes", action: "“Drain” on node", options: ["wait"] }],
  ["node in", { section: "nodes", action: "“Use it again” on node" }],
  ["node out", { section: "nodes", action: "“Mark out” on node" }],
  ["node maintenance stop", { section: "nodes", action: "“End maintenance” on node" }],
  ["drive out", { section: "drives", action: "“Mark out” on drive" }],
  ["drive drain", { section: "drives", action: "“Drain” on drive", options: ["wait"] }],
  ["drive in", { section: "drives", action: "“Use it again” on drive" }],
  ["pool set", { section: "pools", action: "“Change” on pool", options: ["ec", "quota", "shards-per-domain", "min-parity", "rebuild-room", "dedup"] }],
  ["volume list", { section: "volumes", action: "the list of volumes" }],
  ["volume detach", { section: "volumes", action: "“Detach” on volume", options: ["host"] }],
  ["volume delete", { section: "volumes", action: "“Delete” on volume" }],
  ["share list", { section: "shares", action: "the list of shares" }],
  ["share show", { section: "shares", action: "share" }],
  ["share stop", { section: "shares", action: "“Stop” on share" }],
  ["share resize", { section: "shares", action: "“Grow” on share", options: ["size"] }],
  ["share set", { section: "shares", action: "“Set address” on share", options: ["address"] }],
  ["snapshot list", { section: "volumes", action: "the snapshots of volume" }],
  ["trash restore", { section: "trash", action: "“Restore” in the trash, on" }],
  ["trash purge", { section: "trash", action: "“Purge” in the trash, on" }],
]);

/** The sections that have a page for each object. */
const WITH_PAGES = ["nodes", "drives", "pools", "volumes", "shares"];

/** @param {string} word */
function shellWord(word) {
  return /^[\w.:/@%+,=…-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/** @param {Step} step */
function command({ operation, arguments: objects, options }) {
  const flags = options.map(({ name, value }) => {
    if (value === null) return `--${name}`;
    return `--${name}${value === "true" || value === "false" ? "=" : " "}${shellWord(value)}`;
  });
  return h("code", { class: "command" }, ["weft", operation, ...objects.map(shellWord), ...flags].join(" "));
}

/** @param {Step} step */
function renderStep(step) {
  const page = PAGES.get(step.operation);
  const [name = ""] = step.arguments;
  const isOffered = page && step.options.every((option) => page.options?.includes(option.name)) && !name.includes("@");
  if (!isOffered || (!name && page.action.includes("“"))) return command(step);
  const settings = step.options.filter((option) => option.name !== "wait").map(({ name, value }) => `${name.replaceAll("-", " ")} ${value ?? ""}`.trim());
  const text = `${page.action} ${name}`.trim() + (settings.length > 0 ? ` (${settings.join(", ")})` : "");
  return h("a", { href: href(page.section, WITH_PAGES.includes(page.section) ? name : "") }, text);
}

/**
 * Renders advice. A clause that names an option of the request is left out, because a dialogue has its own controls.
 * @param {Part[]} parts @returns {Child[]}
 */
export function advice(parts) {
  /** @type {{separator: string, parts: Part[]}[]} */
  const clauses = [{ separator: "", parts: [] }];
  for (const part of parts) {
    if (part.separator) clauses.push({ separator: part.separator, parts: [] });
    else clauses.at(-1)?.parts.push(part);
  }
  const kept = clauses.filter((clause) => !clause.parts.some((part) => part.option || part.options));
  return kept.flatMap((clause, index) => [
    index > 0 && clause.separator,
    ...clause.parts.flatMap((part) => (part.step ? [renderStep(part.step)] : prose(part.words ?? ""))),
  ]);
}

/** Renders the action of a check or a gap. A leader of 0.3.0 sends only its text. @param {{action: string, advice: Part[]}} found */
export function actionOf(found) {
  return found.advice.length > 0 ? advice(found.advice) : prose(found.action);
}

/** Renders what went wrong, and the way out. @param {string} message @param {Part[]} parts @returns {Child[]} */
export function explain(message, parts = []) {
  const wayOut = advice(parts);
  return [...prose(message), wayOut.some(Boolean) && ": ", ...wayOut];
}
