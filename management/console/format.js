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

/** Formats a limit on bandwidth without rounding, as `parseRate` reads it. @param {number | undefined} perSecond */
export function rate(perSecond) {
  return perSecond ? `${perSecond / 2 ** 20} MiB/s` : "";
}

/** @param {string} text @returns {number} bytes per second */
export function parseRate(text) {
  return parseSize(text.replace(/\/s$/i, ""));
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

/** @type {[string, number][]} */
const INTERVAL_UNITS = [["d", 86_400], ["h", 3600], ["m", 60], ["s", 1]];

/** Formats a setting without rounding, as `parseInterval` reads it. @param {number} seconds @returns {string} */
export function interval(seconds) {
  const [unit, size] = INTERVAL_UNITS.find(([, size]) => seconds > 0 && seconds % size === 0) ?? ["s", 1];
  return `${seconds / size}${unit}`;
}

/** @param {string} text @returns {number} seconds */
export function parseInterval(text) {
  const [, number, letter] = /^(\d+)\s*([dhms])(?:in)?$/i.exec(text) ?? [];
  const size = INTERVAL_UNITS.find(([unit]) => unit === letter?.toLowerCase())?.[1];
  if (!size) throw new Error(`“${text}” is not a duration; use a whole number with s, m, h or d, such as 7d.`);
  return Number(number) * size;
}

/** @param {string} text @returns {number} */
export function parseCount(text) {
  if (!/^(\d+|\d{1,3}(,\d{3})+)$/.test(text)) throw new Error(`“${text}” is not a whole number.`);
  return Number(text.replaceAll(",", ""));
}

/** @param {string} text @returns {string[]} */
export function parseList(text) {
  return text.split(/[\s,]+/).filter(Boolean);
}

/** Reads a limit, of which an empty one is 0. @param {(text: string) => number} parse @returns {(text: string) => number} */
export function orNone(parse) {
  return (text) => (/^(|0|off|none)$/i.test(text) ? 0 : parse(text));
}

/** Orders names as people do: `n2` comes before `n10`. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/** Formats seconds since 1970 in the browser's time zone. @param {number | null | undefined} seconds @returns {string} */
export function time(seconds) {
  return seconds ? new Date(seconds * 1000).toLocaleString("sv-SE") : "–";
}
