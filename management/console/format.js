// Numbers and times as people read and type them.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/** @param {number | null | undefined} count @returns {string} */
export function bytes(count) {
  if (count === null || count === undefined) return "–";
  const power = Math.min(UNITS.length - 1, Math.max(0, Math.floor(Math.log2(count || 1) / 10)));
  const value = count / 1024 ** power;
  return `${Number(value.toFixed(value < 10 ? 2 : value < 100 ? 1 : 0))} ${UNITS[power]}`;
}

/** Reads a size as the command line does, and rounds it up to a whole MiB. @param {string} text @returns {number} */
export function parseSize(text) {
  const [, number, letter] = /^\s*(\d+\.?\d*|\.\d+)\s*([mgtp])(?:ib?)?\s*$/i.exec(text) ?? [];
  if (!number || !letter) throw new Error(`“${text}” is not a size; use a number with MiB, GiB or TiB, such as 100GiB.`);
  return Math.ceil(Number(number) * 1024 ** "mgtp".indexOf(letter.toLowerCase())) * 2 ** 20;
}

/** @param {number} value @returns {string} */
export function count(value) {
  return Math.round(value).toLocaleString("en-US");
}

/** @param {number} value @param {string} noun @returns {string} */
export function plural(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** @param {number} micros 0 without commands @returns {string} */
export function latency(micros) {
  if (micros === 0) return "–";
  return micros < 1000 ? `${micros} µs` : `${(micros / 1000).toFixed(1)} ms`;
}

/** @param {number} seconds @returns {string} */
export function duration(seconds) {
  if (seconds < 120) return `${seconds} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

/** Formats seconds since 1970 in the browser's time zone. @param {number} seconds @returns {string} */
export function time(seconds) {
  return new Date(seconds * 1000).toLocaleString("sv-SE");
}
