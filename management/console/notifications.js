// The receivers of notifications, and muted findings.

import { call, path } from "./api.js";
import { ask, field, input, select, tell } from "./dialogs.js";
import { badge, button, heading, muted, paragraph, section, span } from "./dom.js";
import { NAME_HELP } from "./fields.js";
import { count, parseInterval, time } from "./format.js";
import { table } from "./listing.js";
import { mayAdminister } from "./roles.js";

/**
 * @typedef {{name: string, kind: string, address: string, min_severity: string, waiting: number, failure: string | null}} Receiver
 * @typedef {{code: string, subject: string | null, until: number}} Mute
 */

function severityField() {
  return field("Lowest severity", select("min_severity", [["note", "Note"], ["warning", "Warning"], ["error", "Error"]], "warning"));
}

function addWebhook() {
  const fields = [field("Name", input("name"), NAME_HELP), field("URL", input("url"), "A webhook of Slack or Mattermost, or a topic of ntfy. It is not shown again."), severityField()];
  ask("Add a webhook", fields, "Add", (value) => call("POST", "/receivers", { name: value("name"), webhook: value("url"), min_severity: value("min_severity") }));
}

function addHeartbeat() {
  const fields = [field("Name", input("name"), NAME_HELP), field("URL", input("url"), "The leader fetches it every minute. The service there raises an alarm when that stops.")];
  ask("Add a heartbeat", fields, "Add", (value) => call("POST", "/receivers", { name: value("name"), heartbeat: value("url") }));
}

function addMail() {
  ask("Add a receiver of mail", [
    field("Name", input("name"), NAME_HELP),
    field("Server", input("smtp"), "smtp://HOST with STARTTLS, smtps://HOST with TLS, or smtp+plain://HOST. A :PORT may follow."),
    field("To", input("to"), "Addresses, separated by commas."),
    field("From", input("from", {}), "Empty for the first recipient."),
    field("User", input("user", {})),
    field("Password", input("password", { type: "password", autocomplete: "new-password" })),
    severityField(),
  ], "Add", (value) => call("POST", "/receivers", {
    name: value("name"),
    smtp: value("smtp"),
    to: value("to").split(",").map((address) => address.trim()),
    from: value("from") || undefined,
    user: value("user") || undefined,
    password: value("password") || undefined,
    min_severity: value("min_severity"),
  }));
}

/** @param {Receiver} receiver */
function test({ name }) {
  ask(`Test receiver ${name}`, [paragraph("Each voter sends a message.")], "Send", async () => {
    /** @type {{node: string, failure: string | null}[]} */
    const results = await call("POST", path`/receivers/${name}/test`, {});
    tell(`Test of receiver ${name}`, ...results.map(({ node, failure }) => paragraph(`From ${node}: ${failure ? `failed: ${failure}` : "delivered"}`)));
  });
}

/** @param {Receiver} receiver */
function remove({ name }) {
  ask(`Remove receiver ${name}`, [paragraph("The messages that wait for it are dropped.")], "Remove", () => call("DELETE", path`/receivers/${name}`));
}

function mute() {
  ask("Mute a finding", [
    field("Code", input("code"), "As health shows it, such as pool_overcommitted."),
    field("Subject", input("subject", {}), "One volume, pool, node or drive. Empty for all."),
    field("For", input("for"), "Such as 7d."),
  ], "Mute", (value) => call("POST", path`/mutes/${value("code")}`, { subject: value("subject") || undefined, for_seconds: parseInterval(value("for")) }));
}

/** @param {Mute} mute */
function unmute({ code, subject }) {
  ask(`Unmute ${code}`, [paragraph("The receivers are told of the finding if it still exists.")], "Unmute",
    () => call("DELETE", subject ? path`/mutes/${code}?subject=${subject}` : path`/mutes/${code}`));
}

/** @type {import("./main.js").Page} */
export async function notificationsPage({ caller }) {
  /** @type {{receivers: Receiver[], mutes: Mute[]}} */
  const { receivers, mutes } = await call("GET", "/notifications");
  const may = mayAdminister(caller);
  /** @type {import("./listing.js").Column<Receiver>[]} */
  const receiverColumns = [
    ["Name", (receiver) => receiver.name],
    ["Kind", (receiver) => receiver.kind],
    ["*Address", (receiver) => receiver.address],
    ["Lowest severity", (receiver) => receiver.min_severity],
    ["#Waiting", (receiver) => count(receiver.waiting)],
    ["*State", (receiver) => (receiver.failure ? span(badge("warning", "failing"), " ", receiver.failure) : badge("ok", "ok"))],
    ["", (receiver) => may && span(button("Test", () => test(receiver)), " ", button("Remove", () => remove(receiver), "danger"))],
  ];
  /** @type {import("./listing.js").Column<Mute>[]} */
  const muteColumns = [
    ["Code", (one) => one.code],
    ["*Subject", (one) => one.subject ?? "all"],
    ["Until", (one) => time(one.until)],
    ["", (one) => may && button("Unmute", () => unmute(one))],
  ];
  return () => [
    heading(["Notifications"]),
    section("Receivers", may ? [button("Add webhook", addWebhook, "primary"), button("Add mail", addMail), button("Add heartbeat", addHeartbeat)] : [],
      receivers.length > 0 ? table(receivers, receiverColumns, (receiver) => receiver.name) : muted("No receiver is told of trouble.")),
    section("Muted findings", [may && button("Mute a finding", mute)],
      mutes.length > 0 ? table(mutes, muteColumns, (one) => `${one.code} ${one.subject}`) : muted("No finding is muted.")),
  ];
}
