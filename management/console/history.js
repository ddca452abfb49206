// The cluster's events, and their arrangement: a fault stands above what followed it, and similar events are one group.

import { call } from "./api.js";

/** @typedef {import("./api.js").ClusterEvent} ClusterEvent */

/**
 * Either events of nodes and drives with their `effects`, or a group of other events. Each inner list has similar events.
 * @typedef {{groups: ClusterEvent[][], effects: ClusterEvent[][], isCause: boolean}} Entry
 */

/** As many as the cluster keeps. */
const EVENTS_MAX = 8000;

/** Fewer similar events are shown one by one. */
const GROUP_MIN = 4;

// The history records no causes, so these times decide what belongs together. They are estimates.
/** Causes this close are one incident. Volumes can also report a fault this much earlier than the leader declares it. */
const INCIDENT_SECONDS = 10;
/** After such a pause, a change of a volume is no longer attributed to the last incident. */
const EFFECT_SECONDS = 3600;
/** After such a pause, similar events begin another group. */
const GROUP_SECONDS = 300;

const CAUSE = /^(node_(?!added|changed)|drive_(?!added|changed|grown)|maintenance_|metadata_outdated|cluster_recovered)/;
const FAULT = /^(node_down|node_unreachable|drive_state_changed|drive_condition_changed)$/;
const EFFECT = /^(volume_health_changed|rebuild_|leader_changed|voters_changed|owner_changed (failure|shutdown|drain|unfit_owner|spreading|pin)$)/;

/** @type {ClusterEvent[]} */
let known = [];

/** Returns all events, oldest first. It fetches only the new ones. @returns {Promise<ClusterEvent[]>} */
export async function readHistory() {
  const before = known;
  const last = before.at(-1);
  /** @type {{items: ClusterEvent[]}} */
  const { items } = await call("GET", `/events?limit=${EVENTS_MAX}${last ? `&after=${last.sequence - 1}` : ""}`);
  if (last && (items[0]?.sequence !== last.sequence || items[0].time !== last.time)) {
    // The cluster was recovered, or has dropped that event meanwhile.
    known = [];
    return readHistory();
  }
  // The cluster keeps operators' events longer than others, which only a complete read reflects.
  const all = [...before.slice(0, -1), ...items];
  known = all.length > 2 * EVENTS_MAX ? [] : all;
  return all;
}

/** @param {ClusterEvent} event */
function likeness(event) {
  return JSON.stringify([event.kind, event.cause, event.actor, event.health]);
}

/** Groups similar events, in the order of each group's first. @param {ClusterEvent[]} events @param {number} pause in seconds */
function group(events, pause = Infinity) {
  /** @type {ClusterEvent[][]} */
  const groups = [];
  /** @type {Map<string, ClusterEvent[]>} */
  const open = new Map();
  for (const event of events) {
    const key = likeness(event);
    const similar = open.get(key);
    if (similar && event.time - latest(similar).time <= pause) similar.push(event);
    else {
      const first = [event];
      open.set(key, first);
      groups.push(first);
    }
  }
  const split = groups.flatMap((similar) => (similar.length < GROUP_MIN ? similar.map((event) => [event]) : [similar]));
  return split.sort((a, b) => earliest(a).sequence - earliest(b).sequence);
}

/** @param {ClusterEvent[]} events not empty */
export function earliest(events) {
  return /** @type {ClusterEvent} */ (events[0]);
}

/** @param {ClusterEvent[]} events not empty */
export function latest(events) {
  return /** @type {ClusterEvent} */ (events.at(-1));
}

/** @param {ClusterEvent[]} events oldest first @returns {Entry[]} newest first */
export function arrange(events) {
  /** @type {{causes: ClusterEvent[], effects: ClusterEvent[]}[]} */
  const incidents = [];
  for (const event of events.filter(({ kind }) => CAUSE.test(kind))) {
    const causes = incidents.at(-1)?.causes;
    if (causes && event.time - latest(causes).time <= INCIDENT_SECONDS) causes.push(event);
    else incidents.push({ causes: [event], effects: [] });
  }
  /** The other events before each incident, and after the last. @type {ClusterEvent[][]} */
  const others = [[], ...incidents.map(() => [])];
  let begun = 0;
  for (const event of events.filter(({ kind }) => !CAUSE.test(kind))) {
    while ((incidents[begun]?.causes[0]?.sequence ?? Infinity) < event.sequence) begun += 1;
    const incident = EFFECT.test(`${event.kind} ${event.cause}`) && incidentOf(event, incidents[begun - 1], incidents[begun]);
    (incident ? incident.effects : others[begun])?.push(event);
  }
  const entries = [
    ...incidents.map(({ causes, effects }) => ({ groups: group(causes), effects: group(effects), isCause: true })),
    ...others.flatMap((part) => group(part, GROUP_SECONDS)).map((similar) => ({ groups: [similar], effects: [], isCause: false })),
  ];
  const ends = new Map(entries.map((entry) => [entry, Math.max(...entry.groups.map((similar) => latest(similar).sequence))]));
  return entries.sort((a, b) => (ends.get(b) ?? 0) - (ends.get(a) ?? 0));
}

/**
 * Chooses between the incidents before and after an effect.
 * @template {{causes: ClusterEvent[], effects: ClusterEvent[]}} Incident
 * @param {ClusterEvent} effect @param {Incident | undefined} before @param {Incident | undefined} after
 */
function incidentOf(effect, before, after) {
  const since = before ? effect.time - latest(before.causes).time : Infinity;
  const fault = after && earliest(after.causes);
  if (fault && FAULT.test(fault.kind) && fault.time - effect.time <= Math.min(INCIDENT_SECONDS, since - 1)) return after;
  const pause = Math.min(since, effect.time - (before?.effects.at(-1)?.time ?? -Infinity));
  return pause <= EFFECT_SECONDS ? before : undefined;
}
