// A table with search, sorting and paging. Their state is in the address.

import { hrefWith, parameter, replaceParameters } from "./address.js";
import { h, muted } from "./dom.js";
import { compareNames, count } from "./format.js";

/** @typedef {import("./dom.js").Child} Child */

/**
 * A title that begins with `#` has numbers, and one that begins with `*` has text that may wrap. A column with a third
 * element can be sorted by that.
 * @template T
 * @typedef {[title: string, cell: (item: T) => Child, order?: (item: T) => string | number | null]} Column
 */

/**
 * @template T
 * @typedef {object} Listing
 * @property {string} noun the plural of what it lists
 * @property {Column<T>[]} columns
 * @property {(item: T) => string} key identifies an item, and orders those that are otherwise equal
 * @property {(item: T) => (string | null)[]} words what a search looks at
 * @property {string} empty what to say without items
 * @property {string} [sort] the title of the column that it is sorted by at first, after `-` if descending
 * @property {boolean} [isPart] the page has more than this list
 * @property {Child} [filters] shown beside the search
 */

const PAGE_ROWS = 25;
const PART_ROWS = 10;

/** @param {string} title */
function plain(title) {
  return title.replace(/^[#*]/, "");
}

/** @param {string} title */
function kind(title) {
  return title.startsWith("#") ? "number" : title.startsWith("*") && "wide";
}

/**
 * @template T
 * @param {T[]} items @param {Column<T>[]} columns @param {(item: T) => string} key @param {HTMLElement[]} [head]
 */
export function table(items, columns, key, head = columns.map(([title]) => h("th", { class: kind(title) }, plain(title)))) {
  const rows = items.map((item) => h("tr", { "data-key": key(item) }, ...columns.map(([title, cell]) => h("td", { class: kind(title) }, cell(item)))));
  return h("div", { class: "scroll", "data-key": "table" }, h("table", {}, h("thead", {}, h("tr", {}, ...head)), h("tbody", {}, ...rows)));
}

/** A choice among filters or pages. @param {string} key @param {string} text @param {string} target @param {boolean} isChosen */
export function chip(key, text, target, isChosen, tone = "") {
  return h("a", { class: `chip ${tone}`, href: target, "data-key": key, "aria-current": isChosen && "true" }, text);
}

/** @template T @param {T[]} items @param {Listing<T>} options @param {string} query */
function search(items, { words }, query) {
  const wanted = query.toLowerCase().split(/\s+/).filter(Boolean);
  return items.filter((item) => {
    const text = words(item).join(" ").toLowerCase();
    return wanted.every((word) => text.includes(word));
  });
}

/** @template T @param {T[]} items @param {Listing<T>} options @param {string} sort */
function sorted(items, { columns, key }, sort) {
  const order = columns.find(([title]) => plain(title) === sort.replace(/^-/, ""))?.[2];
  if (!order) return items;
  const direction = sort.startsWith("-") ? -1 : 1;
  return [...items].sort((a, b) => {
    const first = order(a);
    const second = order(b);
    const isText = typeof first === "string" || typeof second === "string";
    const difference = isText ? compareNames(String(first ?? ""), String(second ?? "")) : (first ?? -1) - (second ?? -1);
    return direction * difference || compareNames(key(a), key(b));
  });
}

/** @template T @param {T[]} items @param {Listing<T>} options @returns {Child[]} */
export function listing(items, options) {
  const { noun, columns, isPart } = options;
  /** @param {string} name */
  const own = (name) => (isPart ? `${noun.replaceAll(" ", "-")}.${name}` : name);
  const query = parameter(own("q"));
  const sort = parameter(own("sort")) || (options.sort ?? "");
  const found = sorted(search(items, options, query), options, sort);
  const rows = isPart ? PART_ROWS : PAGE_ROWS;
  const pages = Math.max(1, Math.ceil(found.length / rows));
  const page = Math.min(pages, Math.max(1, Math.floor(Number(parameter(own("page")))) || 1));
  const start = (page - 1) * rows;
  const shown = found.slice(start, start + rows);

  /** @param {Event} event */
  const input = (event) => replaceParameters({ [own("q")]: /** @type {HTMLInputElement} */ (event.target).value, [own("page")]: "" });
  const label = `Search ${noun}`;
  const field = h("input", { type: "search", value: query, placeholder: label, "aria-label": label, input });
  const head = columns.map(([title, , order]) => {
    const name = plain(title);
    const direction = sort === name ? "ascending" : sort === `-${name}` ? "descending" : undefined;
    // The largest numbers are the ones that are looked for.
    const descends = direction ? direction === "ascending" : kind(title) === "number";
    const target = hrefWith({ [own("sort")]: descends ? `-${name}` : name, [own("page")]: "" });
    return h("th", { class: kind(title), "aria-sort": order && direction }, order ? h("a", { href: target }, name) : name);
  });
  /** @param {string} text @param {number} to */
  const step = (text, to) => h("a", { href: hrefWith({ [own("page")]: String(to) }), "data-key": text, "aria-disabled": to === page && "true" }, text);
  return [
    (!isPart || items.length > rows || query) && h("div", { class: "row", "data-key": "search" }, field, options.filters),
    shown.length > 0 ? table(shown, columns, options.key, head) : muted(items.length > 0 ? `No ${noun} match this search.` : options.empty),
    pages > 1 && h("div", { class: "row pager", "data-key": "pager" },
      muted(`${count(start + 1)}–${count(start + shown.length)} of ${count(found.length)}`),
      step("First", 1), step("Previous", Math.max(1, page - 1)), step("Next", Math.min(pages, page + 1)), step("Last", pages)),
  ];
}

/** The card of a page that is one list. @template T @param {T[]} items @param {Listing<T>} options */
export function listingCard(items, options) {
  return h("section", { class: "card", "data-key": options.noun }, ...listing(items, options));
}
