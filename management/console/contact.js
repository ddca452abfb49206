// What the page says while the agent that serves it gives no status.

import { list } from "./api.js";
import { h, joined, muted, paragraph } from "./dom.js";
import { time } from "./format.js";

/** Nodes rarely change, so their list is not read at each update. */
const NODES_MS = 60_000;

/** @type {import("./api.js").Server[]} */
let nodes = [];
let listedAt = -Infinity;
/** Seconds since 1970. @type {number | undefined} */
let repliedAt;

/** Notes that a status has arrived, and keeps the list of nodes for the time when none does. */
export function noteReply() {
  repliedAt = Date.now() / 1000;
  if (performance.now() - listedAt < NODES_MS) return;
  listedAt = performance.now();
  list("/nodes").then((all) => (nodes = all), () => (listedAt = -Infinity));
}

/** Links to the same page on each other server, assuming that all have this page's port. */
function otherConsoles() {
  return nodes.map(({ name, control_address }) => {
    const url = new URL(location.href);
    url.hostname = control_address.replace(/:\d+$/, "");
    return url.host !== location.host && h("a", { href: url.href, "data-key": name }, name);
  });
}

/** Stands in place of the verdict. */
export function unknownHealth() {
  const others = otherConsoles();
  const since = repliedAt === undefined ? "No status has arrived yet." : `The last status is from ${time(repliedAt)}.`;
  return h("section", { class: "card verdict warning", "data-key": "verdict" },
    h("div", { class: "row" }, h("h1", {}, "Health unknown"), muted(since)),
    others.some(Boolean) && paragraph("Try the console of another server: ", joined(others)));
}
