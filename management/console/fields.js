// What the dialogues of several pages ask for.

import { parameter } from "./address.js";
import { field, select } from "./dialogs.js";
import { bytes } from "./format.js";

export const NAME_HELP = "Letters, digits, “-”, “_” and “.”.";

/** @type {[string, string][]} */
export const CODECS = [["off", "Off"], ["lz4", "LZ4"], ["zstd", "Zstandard"]];

export const CLASSES = ["scm", "tlc", "qlc", "hdd", "zoned"];

/** @param {import("./api.js").Status} status */
export function poolField(status) {
  /** @type {[string, string][]} */
  const choices = status.pools.map((pool) => [pool.name ?? "", `${pool.name} (${pool.ec}, ${bytes(pool.free_for_hosts_bytes)} free)`]);
  return field("Pool", select("pool", choices, parameter("pool") || "default"));
}
