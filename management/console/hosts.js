// The hosts of a volume.

import { call, path } from "./api.js";
import { ask, checkbox, confirmLoss, field, input, tell } from "./dialogs.js";
import { badge, button, h, joined, paragraph, prose, section } from "./dom.js";
import { parseList, plural } from "./format.js";
import { listing } from "./listing.js";
import { callOn } from "./snapshots.js";

/** @typedef {import("./api.js").Volume} Volume */

/** @param {string} title @param {{commands: string[]}} attachment */
function showCommands(title, { commands }) {
  tell(title, paragraph("Run these commands on the host, as root:"), h("pre", {}, commands.join("\n")));
}

/** @param {Volume} volume @param {string} host */
function showConnection({ name }, host) {
  const title = `Connect a host to ${name}`;
  call("GET", path`/volumes/${name}/hosts/${host}`).then((found) => showCommands(title, found), (error) => tell(title, paragraph(...prose(error.message))));
}

/** @param {Volume} volume */
function attach(volume) {
  const { name } = volume;
  const fields = [
    field("Host NQN", input("host"), "On Linux it is in /etc/nvme/hostnqn."),
    field("Host addresses", input("from", { required: false }), "Only for a kernel without NVMe authentication, such as Debian 12's. Otherwise the host gets a secret."),
    checkbox("shared", "Share the volume with its other hosts. That destroys a file system that is not made for sharing."),
  ];
  ask(`Attach ${name} to a host`, fields, "Attach", async (value) => {
    const request = { host: value("host"), from: parseList(value("from")), shared: Boolean(value("shared")) };
    showCommands(`Volume ${name} is attached`, await callOn(volume, "POST", "/hosts", request));
  });
}

/** @param {Volume} volume @param {string} host */
function detach(volume, host) {
  const { name } = volume;
  const warning = paragraph(`Its connections are closed, and its I/O fails. Unmount the volume on ${host} first.`);
  confirmLoss(`Detach ${name}`, [warning], "", "Detach", () => callOn(volume, "DELETE", path`/hosts/${host}`));
}

/** @param {Volume} volume @param {boolean} mayChange */
export function hostsCard(volume, mayChange) {
  /** @param {string} host */
  const paths = (host) => volume.connected_hosts.find((connected) => connected.host === host)?.nodes.length ?? 0;
  return section("Hosts", [mayChange && button("Attach", () => attach(volume))], ...listing(volume.allowed_hosts, {
    noun: "hosts",
    columns: [
      ["*NQN", (host) => h("code", {}, host), (host) => host],
      ["Connection", (host) => (paths(host) ? badge("ok", plural(paths(host), "path")) : badge("note", "not connected")), paths],
      ["#", (host) => mayChange && joined([button("Connect lines", () => showConnection(volume, host)), button("Detach", () => detach(volume, host), "danger")], " ")],
    ],
    key: (host) => host,
    words: (host) => [host],
    empty: "No host may use this volume.",
    sort: "NQN",
    isPart: true,
  }));
}
