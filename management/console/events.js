// The page of events, and the cards with events on other pages.

import { href, hrefWith, parameter } from "./address.js";
import { h, heading, joined, muted, section, span } from "./dom.js";
import { count, plural, time } from "./format.js";
import { arrange, earliest, latest, readHistory } from "./history.js";
import { shortLink } from "./links.js";
import { chip, listingCard, table } from "./listing.js";
import { maySeeAllPools } from "./roles.js";

/** @typedef {import("./api.js").ClusterEvent} ClusterEvent @typedef {import("./links.js").Noun} Noun */
/** @typedef {{events: ClusterEvent[], style?: "cause" | "effect"}} Line */

/** @type {Noun[]} */
const NOUNS = ["volume", "node", "drive", "pool"];

/** Entries or events on a card. */
const RECENT = 6;

/** A group names so many nodes, drives or pools. */
const NAMED_MAX = 6;

/** What several objects did, by the kind of event and its cause. */
const PREDICATES = new Map([
  ["volume_created", "were created"],
  ["volume_deleted", "were deleted"],
  ["volume_trashed", "went to the trash"],
  ["owner_changed created", "got their first owner"],
  ["owner_changed failure", "failed over"],
  ["owner_changed", "changed their owner"],
  ["rebuild_started", "had data to rebuild"],
  ["rebuild_finished", "finished their rebuild"],
  ["node_added", "joined"],
  ["node_up", "came up"],
  ["node_down", "went down"],
  ["drive_added", "were added"],
  ["drive_out", "were marked out"],
]);

/** @param {ClusterEvent} event */
function nounOf(event) {
  return NOUNS.find((noun) => noun === event.noun);
}

/** Links the subject where the message first has it as a word. @param {ClusterEvent} event */
function sentence(event) {
  const noun = nounOf(event);
  const at = event.message.indexOf(` ${event.subject} `) + 1;
  if (!noun || at === 0) return span(event.message);
  return span(event.message.slice(0, at), shortLink(noun, event.subject), event.message.slice(at + event.subject.length));
}

/** @param {ClusterEvent[]} events similar ones */
function summary(events) {
  const first = earliest(events);
  const noun = nounOf(first);
  const subjects = [...new Set(events.map((event) => event.subject))];
  const { health } = first;
  const predicate = health ? `became ${health}` : (PREDICATES.get(`${first.kind} ${first.cause}`) ?? PREDICATES.get(first.kind));
  const counted = `${count(events.length)} × ${first.kind.replaceAll("_", " ")}`;
  const text = noun && predicate && subjects.length > 1 ? `${plural(subjects.length, noun)} ${predicate}` : counted;
  const all = h("a", { href: href("events", "", { group: String(first.sequence) }) }, text);
  if (!noun || (noun === "volume" && subjects.length > 1)) return all;
  const names = subjects.slice(0, NAMED_MAX).map((name) => shortLink(noun, name));
  return span(all, ": ", joined(names), subjects.length > NAMED_MAX && ` and ${count(subjects.length - NAMED_MAX)} more`);
}

/** @param {ClusterEvent[]} events */
function period(events) {
  const from = time(earliest(events).time);
  const to = time(latest(events).time);
  const day = from.slice(0, from.indexOf(" ") + 1);
  return from === to ? from : `${from} to ${to.replace(day, "")}`;
}

/** @type {import("./listing.js").Column<Line>[]} */
const COLUMNS = [
  ["Time", ({ events }) => muted(period(events))],
  ["*Event", ({ events, style }) => h("span", { class: style }, events.length > 1 ? summary(events) : sentence(earliest(events)))],
  ["By", ({ events }) => muted(earliest(events).actor ?? "")],
];

/** @param {Line} line */
function key({ events }) {
  return String(earliest(events).sequence);
}

/** @param {import("./history.js").Entry} entry @returns {Line[]} */
function lines({ groups, effects, isCause }) {
  /** @param {Line["style"]} style @returns {(events: ClusterEvent[]) => Line} */
  const styled = (style) => (events) => ({ events, style });
  return [...groups.map(styled(isCause ? "cause" : undefined)), ...effects.map(styled("effect"))];
}

/** @param {ClusterEvent[]} events @returns {Line[]} */
function oneByOne(events) {
  return events.map((event) => ({ events: [event] })).reverse();
}

/** @param {string} title @param {Line[]} shown @param {Record<string, string>} filter */
function eventsCard(title, shown, filter) {
  const all = h("a", { href: href("events", "", filter) }, "Show all");
  return section(title, [all], shown.length > 0 ? table(shown, COLUMNS, key) : muted("There are no events."));
}

/** The latest entries, and the latest incident however many have followed it. @param {import("./api.js").Caller} caller */
export async function recentEvents(caller) {
  if (!maySeeAllPools(caller)) return () => null;
  const entries = arrange(await readHistory());
  const incident = entries.find((entry) => entry.isCause);
  return () => eventsCard("Recent events", entries.filter((entry, index) => index < RECENT || entry === incident).flatMap(lines), {});
}

/** @param {import("./api.js").Caller} caller @param {Noun} noun @param {string} subject */
export async function eventsOf(caller, noun, subject) {
  if (!maySeeAllPools(caller)) return () => null;
  const own = (await readHistory()).filter((event) => event.subject === subject && [noun, "finding"].includes(event.noun ?? noun));
  return () => eventsCard("Events", oneByOne(own.slice(-RECENT)), { subject });
}

/** @type {import("./main.js").Page} */
export async function eventsPage() {
  const all = await readHistory();
  const arranged = arrange(all).flatMap(lines);
  return () => {
    const group = parameter("group");
    const subject = parameter("subject");
    const members = group ? (arranged.find((line) => key(line) === group)?.events ?? []) : all;
    const isFiltered = group || subject;
    const shown = isFiltered || parameter("q").trim() ? oneByOne(members.filter((event) => !subject || event.subject === subject)) : arranged;
    return [heading(["Events"]), listingCard(shown, {
      noun: "events",
      columns: COLUMNS,
      key,
      words: ({ events }) => [earliest(events).message, earliest(events).kind, earliest(events).actor],
      empty: "There are no events.",
      filters: isFiltered && chip("filter", `${subject || "one group"} ×`, hrefWith({ group: "", subject: "", page: "" }), true),
    })];
  };
}
