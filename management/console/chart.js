// Host I/O since the page was opened.

import { card, h } from "./dom.js";
import { bytes, count, latency } from "./format.js";

/** @typedef {import("./api.js").Io} Io */

const SAMPLES = 60;
const SVG = "http://www.w3.org/2000/svg";

/** @type {Io[]} */
const history = [];

/** @param {Io | null} io */
export function record(io) {
  if (io) history.push(io);
  history.splice(0, history.length - SAMPLES);
}

/** @param {string} title @param {keyof Io} read @param {keyof Io} write @param {(value: number) => string} format */
function chart(title, read, write, format) {
  const peak = Math.max(0, ...history.flatMap((io) => [io[read], io[write]]));
  const picture = document.createElementNS(SVG, "svg");
  for (const [name, value] of Object.entries({ class: "chart", viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" })) {
    picture.setAttribute(name, value);
  }
  /** @param {string} kind @param {keyof Io} key */
  const series = (kind, key) => {
    const step = 100 / Math.max(15, history.length - 1);
    const points = history.map((io, index) => `${100 - (history.length - 1 - index) * step},${98 - (96 * io[key]) / (peak || 1)}`);
    const line = picture.appendChild(document.createElementNS(SVG, "polyline"));
    line.setAttribute("class", kind);
    line.setAttribute("points", points.join(" "));
    const latest = history.at(-1);
    return h("div", {}, h("div", { class: kind }, kind), h("div", { class: "figure" }, latest ? format(latest[key]) : "–"));
  };
  const figures = h("div", { class: "pair" }, series("read", read), series("write", write));
  return card(title, figures, picture, h("div", { class: "scale" }, peak ? `peak ${format(peak)}` : "no I/O"));
}

export function charts() {
  return [
    chart("IOPS", "reads_per_second", "writes_per_second", count),
    chart("Throughput", "read_bytes_per_second", "write_bytes_per_second", (rate) => `${bytes(rate)}/s`),
    chart("Mean latency", "read_latency_micros", "write_latency_micros", latency),
  ];
}
