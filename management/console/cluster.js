// The cluster's settings, its versions, and the doctor.

import { call } from "./api.js";
import { ask, edit, tell } from "./dialogs.js";
import { badge, button, facts, heading, paragraph, prose, section } from "./dom.js";
import { interval, orNone, parseCount, parseInterval, parseRate, rate } from "./format.js";
import { link } from "./links.js";
import { table } from "./listing.js";

/**
 * @typedef {Record<string, number | boolean>} Settings
 * @typedef {{name: string, version: string | null, max_level: number | null}} NodeVersion
 * @typedef {{level: number, target_level: number, can_finish: boolean, nodes: NodeVersion[]}} Upgrade
 * @typedef {{server: string, check: string, verdict: string, message: string, action: string | null}} Finding
 */

/** @param {Settings} settings @returns {import("./dialogs.js").Setting[]} */
function describe(settings) {
  /** @param {string} name @param {string} label @param {string} [help] */
  const period = (name, label, help) => ({ name, label, help, value: settings[name] ? interval(Number(settings[name])) : "off", parse: orNone(parseInterval) });
  /** @param {string} name @param {string} label */
  const speed = (name, label) => ({
    name, label, value: rate(Number(settings[name]) * 2 ** 20) || "off", parse: (/** @type {string} */ text) => orNone(parseRate)(text) / 2 ** 20,
  });
  /** @param {string} name @param {string} label @returns {import("./dialogs.js").Setting} */
  const toggle = (name, label) => ({ name, label, value: settings[name] ? "on" : "off", choices: [["on", "On"], ["off", "Off"]], parse: (text) => text === "on" });
  /** @param {string} name @param {string} label */
  const delay = (name, label) => ({ name, label, value: interval(Number(settings[name])), parse: parseInterval });
  return [
    delay("rebuild_delay_seconds", "Rebuild an absent drive after"),
    delay("critical_rebuild_delay_seconds", "The same without a failure to spare"),
    speed("rebuild_min_mib_per_second", "Least rate of a rebuild"),
    speed("rebuild_max_mib_per_second", "Limit on the rate of a rebuild"),
    period("scrub_period_seconds", "Scrub every", "Such as 7d, or off."),
    toggle("rebalance_data", "Rebalance data"),
    toggle("rebalance_owners", "Rebalance owners"),
    { name: "voters", label: "Voters", value: String(settings.voters), choices: [["1", "1"], ["3", "3"], ["5", "5"]], parse: parseCount },
  ];
}

function diagnose() {
  ask("Run the doctor", [paragraph("It checks each server's kernel, drives, clock and links, without measuring the bandwidth.")], "Run", async () => {
    /** @type {{findings: Finding[]}} */
    const { findings } = await call("POST", "/doctor", { no_bandwidth: true });
    const notable = findings.filter(({ verdict }) => verdict !== "ok");
    /** @param {Finding} finding */
    const line = ({ server, verdict, message, action }) =>
      paragraph(badge(["note", "warning"].includes(verdict) ? verdict : "error", verdict), ` ${server}: `, ...prose(action ? `${message}; ${action}` : message));
    tell("The doctor's findings", paragraph(`${findings.length - notable.length} of ${findings.length} checks are fine.`), ...notable.map(line));
  });
}

/** @param {Upgrade} upgrade */
function finishUpgrade({ target_level }) {
  const note = paragraph("Afterwards no server can go back to the former release. Read the changelog's steps first.");
  ask(`Raise the cluster to level ${target_level}`, [note], "Finish upgrade", () => call("POST", "/upgrade/finish"));
}

/** @type {import("./main.js").Page} */
export async function clusterPage() {
  /** @type {[Settings, Upgrade]} */
  const [settings, upgrade] = await Promise.all([call("GET", "/settings"), call("GET", "/upgrade")]);
  const shown = describe(settings);
  const change = () => edit("Change the cluster's settings", "They apply at once.", shown, (changed) => call("PATCH", "/settings", changed));
  /** @type {import("./listing.js").Column<NodeVersion>[]} */
  const columns = [["Node", ({ name }) => link("node", name)], ["*Version", ({ version }) => version ?? "no reply"], ["#Highest level", ({ max_level }) => String(max_level ?? "–")]];
  return () => [
    heading(["Cluster"], button("Run doctor", diagnose)),
    section("Settings", [button("Change", change)], facts(shown.map(({ label, value }) => [label, value]))),
    section("Versions", [upgrade.can_finish && button("Finish upgrade", () => finishUpgrade(upgrade), "primary")],
      paragraph(`The cluster is at level ${upgrade.level}.`), table(upgrade.nodes, columns, ({ name }) => name)),
  ];
}
