// The overview: the verdict, recovery, capacity, I/O, the hardware, and events.

import { list } from "./api.js";
import { charts } from "./chart.js";
import { bar, card, h, muted, prose } from "./dom.js";
import { recentEvents } from "./events.js";
import { bytes, duration, plural } from "./format.js";
import { hardware } from "./hardware.js";
import { verdict } from "./health.js";
import { capacity } from "./pools.js";

/** @param {import("./api.js").Recovery} work */
function recovery(work) {
  if (work.done) return [];
  const rate = work.seconds_left === null ? "" : ` at ${bytes(work.bytes_per_second)}/s, about ${duration(work.seconds_left)}`;
  const reasons = [work.blocked, work.waiting].map((reason) => reason && h("p", { class: "muted" }, ...prose(reason)));
  const moving = [bar(work.done_bytes / (work.done_bytes + work.remaining_bytes), "Progress"), h("p", {}, `${bytes(work.remaining_bytes)} left to move${rate}`)];
  return [card("Rebuild", ...(work.remaining_bytes > 0 ? moving : []), ...reasons)];
}

/** @type {import("./main.js").Page} */
export async function overviewPage({ caller, status }) {
  /** @type {[import("./api.js").Server[], import("./api.js").Drive[], () => HTMLElement | null]} */
  const [nodes, drives, events] = await Promise.all([list("/nodes"), list("/drives"), recentEvents(caller)]);
  const summary = [
    `${status.nodes_up} of ${plural(status.nodes, "node")} up`,
    `${status.drives_online} of ${plural(status.drives, "drive")} online`,
    `${status.volumes - status.volumes_waiting.length} of ${plural(status.volumes, "volume")} serving`,
  ];
  return () => [
    verdict(status, muted(summary.join(" · "))),
    ...recovery(status.recovery),
    h("div", { class: "columns" }, card("Capacity", ...status.pools.map(capacity)), ...charts()),
    hardware(caller, status.leader, nodes, drives),
    events(),
  ];
}
