// Credentials, and the tokens with which nodes join.

import { call, list, path } from "./api.js";
import { ask, checkbox, confirmLoss, field, input, select, tell } from "./dialogs.js";
import { button, card, h, heading, joined, muted, paragraph, prose, section } from "./dom.js";
import { NAME_HELP } from "./fields.js";
import { parseInterval, parseList, time } from "./format.js";
import { selectorLink } from "./labels.js";
import { link } from "./links.js";
import { listing, table } from "./listing.js";

/**
 * @typedef {{name: string, role: string, pools: string[], volumes: string[], selector: string | null, expires_at: number | null,
 *   renews: boolean}} Credential
 * @typedef {{id: string, expires_at: number, used_by: string | null}} JoinToken
 */

/** @type {[string, string][]} */
const ROLES = [["read-only", "Read-only"], ["volume-operator", "Volume operator"], ["replication", "Replication"], ["administrator", "Administrator"]];

/** @param {Credential} [old] */
function replicatedFields(old) {
  return [
    field("Volumes", input("volumes", { value: old?.volumes.join(", ") }), "For replication: the volumes that the other site may copy."),
    field("Selector", input("selector", { value: old?.selector ?? "" }), "For replication: the labels of further volumes, such as app=shop."),
  ];
}

/** @param {import("./dialogs.js").Values} value */
function readReplicated(value) {
  return { volumes: parseList(value("volumes")), selector: value("selector").replaceAll(" ", "") || null };
}

/** @param {{name: string, pem: string, token: string}} created */
function reveal({ name, pem, token }) {
  const file = URL.createObjectURL(new Blob([pem], { type: "application/x-pem-file" }));
  const dialog = tell(`Credential ${name} is created`,
    paragraph("It is not shown again. ", h("a", { href: file, download: `${name}.pem` }, "Save its file"), ", or copy its token for the console and REST:"),
    h("pre", {}, token));
  dialog.addEventListener("close", () => URL.revokeObjectURL(file));
}

function create() {
  ask("Create a credential", [
    field("Name", input("name"), NAME_HELP),
    field("Role", select("role", ROLES)),
    field("Pools", input("pools", {}), "For a volume operator, separated by commas."),
    ...replicatedFields(),
    field("Lifetime", input("lifetime", { required: true, value: "365d" }), "Each use extends it."),
    checkbox("expires", "Let it expire even if it is used"),
  ], "Create", async (value) => reveal(await call("POST", "/credentials", {
    name: value("name"),
    role: value("role"),
    pools: parseList(value("pools")),
    ...readReplicated(value),
    lifetime_seconds: parseInterval(value("lifetime")),
    renews: !value("expires"),
  })));
}

/** @param {Credential} old */
function change(old) {
  ask(`Change credential ${old.name}`, replicatedFields(old), "Save", (value) => call("PATCH", path`/credentials/${old.name}`, readReplicated(value)));
}

/** @param {Credential} credential @param {import("./api.js").Caller} caller */
function revoke({ name }, caller) {
  const body = [paragraph("Its connections are closed. This cannot be undone."), name === caller.credential && paragraph("You are signed in with it.")];
  confirmLoss(`Revoke credential ${name}`, body, name, "Revoke", () => call("DELETE", path`/credentials/${name}`));
}

function createToken() {
  ask("Create a join token", [field("Lifetime", input("lifetime", { required: true, value: "1h" }), "One node can join with it.")], "Create", async (value) => {
    /** @type {{token: string}} */
    const { token } = await call("POST", "/join-tokens", { lifetime_seconds: parseInterval(value("lifetime")) });
    tell("The join token is created", paragraph(...prose("It is not shown again. Give it to `weft join --token-file` on the new server.")), h("pre", {}, token));
  });
}

/** @param {JoinToken} token */
function revokeToken({ id }) {
  ask(`Revoke join token ${id}`, [], "Revoke", () => call("DELETE", path`/join-tokens/${id}`));
}

/** @param {Credential} credential */
function scope({ pools, volumes, selector }) {
  return joined([...pools.map((pool) => link("pool", pool)), ...volumes.map((volume) => link("volume", volume)), selector && selectorLink(selector)]);
}

/** @type {import("./main.js").Page} */
export async function credentialsPage({ caller }) {
  if (caller.role === null) return () => [heading(["Credentials"]), card("Open cluster", paragraph(...prose("Anybody is an administrator until you run `weft security enable`.")))];
  /** @type {[Credential[], JoinToken[]]} */
  const [credentials, tokens] = await Promise.all([list("/credentials"), list("/join-tokens")]);
  /** @type {import("./listing.js").Column<JoinToken>[]} */
  const tokenColumns = [
    ["ID", (token) => token.id],
    ["Expires", (token) => time(token.expires_at)],
    ["Used by", (token) => token.used_by ?? "–"],
    ["#", (token) => button("Revoke", () => revokeToken(token), "danger")],
  ];
  return () => [
    heading(["Credentials"]),
    section("People and programs", [button("Create credential", create, "primary")], ...listing(credentials, {
      noun: "credentials",
      columns: [
        ["*Name", ({ name }) => name, ({ name }) => name],
        ["Role", ({ role }) => role, ({ role }) => role],
        ["*For", scope],
        ["Expires", ({ expires_at, renews }) => time(expires_at) + (renews ? ", unless used" : ""), ({ expires_at }) => expires_at],
        ["#", (one) => joined([one.role === "replication" && button("Change", () => change(one)), button("Revoke", () => revoke(one, caller), "danger")], " ")],
      ],
      key: ({ name }) => name,
      words: ({ name, role, pools }) => [name, role, ...pools],
      empty: "There are no credentials.",
      sort: "Name",
      isPart: true,
    })),
    section("Join tokens", [button("Create token", createToken)], tokens.length > 0 ? table(tokens, tokenColumns, (token) => token.id) : muted("There are none.")),
  ];
}
