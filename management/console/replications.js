// Replication to and from another site.

import { call, list, path } from "./api.js";
import { ask, checkbox, confirmLoss, edit, field, input, select } from "./dialogs.js";
import { badge, button, heading, joined, paragraph, present, prose, span } from "./dom.js";
import { bytes, duration, interval, orNone, parseInterval, parseList, parseRate, rate, time } from "./format.js";
import { selectorLink } from "./labels.js";
import { shortLink } from "./links.js";
import { listingCard } from "./listing.js";
import { mayAdminister } from "./roles.js";

/** @typedef {import("./api.js").Replication} Replication */

/** The tone of each state, the worst first. */
const STATES = new Map([
  ["failing", "warning"], ["paused", "note"], ["demoted", "note"], ["promotable", "note"], ["first_copy", "note"],
  ["recovering", "note"], ["copying", "ok"], ["idle", "ok"], ["primary", "ok"],
]);

function create() {
  ask("Replicate volumes of another site", [
    field("Peer", input("peer"), "The other site's name under [[peer]] in the agents' configuration."),
    field("Volumes", input("volumes", {}), "The other site's volumes, separated by commas. They get one common recovery point."),
    field("Or a selector", input("selector", {}), "Such as app=shop. The group then also takes later volumes with those labels."),
    field("Name", input("name", {}), "A selector needs one. Empty for the first volume's name."),
    field("Every", input("every", { required: true, value: "5m" }), "From 1m to 7d."),
    field("Pool", input("pool", { required: true, value: "default" })),
  ], "Create", (value) => call("POST", "/replications", {
    peer: value("peer"),
    volumes: parseList(value("volumes")),
    selector: value("selector").replaceAll(" ", "") || null,
    name: value("name") || null,
    every_seconds: parseInterval(value("every")),
    pool: value("pool"),
  }));
}

/** @param {Replication} replication */
function change({ name, role, peer, every_seconds, max_bytes_per_second }) {
  edit(`Change replication ${name}`, "A running cycle goes on with the new settings.", present([
    { name: "peer", label: "Peer", value: peer ?? "", parse: String },
    role === "replica" && { name: "every_seconds", label: "Every", value: interval(every_seconds), parse: parseInterval },
    {
      name: "max_bytes_per_second",
      label: "Bandwidth limit",
      value: rate(max_bytes_per_second),
      help: "Such as 50MiB/s. Empty for none.",
      parse: orNone(parseRate),
    },
  ]), (settings) => call("PATCH", path`/replications/${name}`, settings));
}

/** @param {Replication} replication @param {string} verb @param {string} label @param {string} text @param {object} [body] */
function askTo({ name }, verb, label, text, body) {
  return button(label, () => ask(`${label}: ${name}`, [paragraph(text)], label, () => call("POST", path`/replications/${name}/${verb}`, body)));
}

/** @param {Replication} replication */
function force({ name, recovery_point, damage, joining, uncovered }) {
  const warning = paragraph(
    `The volumes go to ${recovery_point?.name} of ${time(recovery_point?.taken_at)}. `,
    "Later writes of the other site are missing here, and nothing stops its hosts.",
    joining.length > 0 && ` The first copy of ${joining.join(", ")} has not finished, so that will be missing.`,
    ...[uncovered, damage].flatMap((problem) => prose(problem ? ` Warning: ${problem}.` : "")),
  );
  const both = checkbox("both", "Promote even if the other site replies and still has the primaries");
  confirmLoss(`Promote ${name} by force`, [warning, both], name, "Promote", (value) =>
    call("POST", path`/replications/${name}/promote`, { force: true, point: recovery_point?.name, two_primaries: Boolean(value("both")) }));
}

/** @param {Replication} replication */
function end({ name, role, volumes }) {
  const text = role === "primary" ? "The volumes stay as they are." : "The replicas become ordinary volumes at their recovery point.";
  /** @type {[string, string][]} */
  const members = volumes.map((volume) => [volume, `Only ${volume}`]);
  const choice = volumes.length > 1 && field("For", select("volume", [["", "All volumes"], ...members]));
  confirmLoss(`End replication ${name}`, [paragraph(`${text} The other site keeps its volumes.`), choice], name, "End", (value) =>
    call("DELETE", path`/replications/${name}?force=true` + (value("volume") && path`&volume=${value("volume")}`)));
}

/** @param {Replication} replication */
function actions(replication) {
  const { name, role, paused, recovery_point } = replication;
  const isReplica = role === "replica";
  const hasPoint = isReplica && recovery_point !== null;
  const pause = () => ask(`${paused ? "Resume" : "Pause"} replication ${name}`, [], paused ? "Resume" : "Pause", () =>
    call("PATCH", path`/replications/${name}`, { paused: !paused }));
  return joined([
    button("Change", () => change(replication)),
    isReplica && button(paused ? "Resume" : "Pause", pause),
    isReplica && !paused && askTo(replication, "sync", "Copy now", "A cycle starts at once.", {}),
    hasPoint && askTo(replication, "drill", "Drill", "Each replica is cloned at the recovery point, as NAME-drill.", {}),
    hasPoint && askTo(replication, "promote", "Promote", "The other site must be demoted. No write is lost.", {}),
    hasPoint && button("Force", () => force(replication), "danger"),
    !isReplica && askTo(replication, "demote", "Demote", "The volumes must be detached. No host can use them until a promotion."),
    button("End", () => end(replication), "danger"),
  ], " ");
}

/** @param {Replication} replication */
function stateCell({ state, behind, problem, damage }) {
  const text = state.replace("_", " ") + (behind ? ", behind" : "");
  const notes = [problem, damage].filter(Boolean).join(". ");
  return span(badge(behind || damage ? "warning" : STATES.get(state) ?? "warning", text), ...prose(notes ? ` ${notes}` : ""));
}

/** @type {import("./main.js").Page} */
export async function replicationsPage({ caller }) {
  /** @type {Replication[]} */
  const replications = await list("/replications");
  const mayChange = mayAdminister(caller);
  return () => [heading(["Replication"], mayChange && button("Replicate volumes", create)), listingCard(replications, {
    noun: "replications",
    columns: [
      ["*Name", ({ name }) => name, ({ name }) => name],
      ["*Volumes", ({ volumes, selector }) => joined([selector && span("by ", selectorLink(selector)), ...volumes.map((name) => shortLink("volume", name))])],
      ["Peer", ({ peer }) => peer ?? "", ({ peer }) => peer],
      ["Every", ({ every_seconds }) => interval(every_seconds), ({ every_seconds }) => every_seconds],
      ["Recovery point", ({ recovery_point }) => time(recovery_point?.taken_at), ({ recovery_point }) => recovery_point?.taken_at ?? null],
      ["#Lag", ({ lag_seconds }) => (lag_seconds === null ? "" : duration(lag_seconds)), ({ lag_seconds }) => lag_seconds],
      ["#Rate", ({ bytes_per_second }) => (bytes_per_second ? `${bytes(bytes_per_second)}/s` : ""), ({ bytes_per_second }) => bytes_per_second],
      ["#Left", ({ left_bytes }) => (left_bytes ? bytes(left_bytes) : ""), ({ left_bytes }) => left_bytes],
      ["*State", stateCell, ({ state, behind }) => (behind ? -1 : [...STATES.keys()].indexOf(state))],
      ["*", (replication) => mayChange && actions(replication)],
    ],
    key: ({ name }) => name,
    words: ({ name, volumes, peer, state }) => [name, ...volumes, peer, state],
    empty: "No volume is replicated to or from another site.",
    sort: "State",
  })];
}
