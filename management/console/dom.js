// Builds and updates elements. Text is only ever set as text, so no name can become markup.

/** @typedef {Node | string | null | undefined | false} Child */
/** @typedef {Record<string, string | boolean | undefined | (() => unknown)>} Attributes */

/**
 * A function among the attributes is what a click does.
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag @param {Attributes} [attributes] @param {Child[]} children @returns {HTMLElementTagNameMap[K]}
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.onclick = value;
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flatMap((child) => (child ? [child] : [])));
  return element;
}

/**
 * Gives `parent` these children, and keeps the elements that it has where it can. So an update loses neither the focus
 * nor a selection nor a click.
 * @param {Node} parent @param {Node[]} children
 */
export function update(parent, children) {
  children.forEach((wanted, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.appendChild(wanted);
    else if (old.nodeName !== wanted.nodeName) old.replaceWith(wanted);
    else if (old instanceof Element && wanted instanceof Element) {
      for (const name of new Set([...old.getAttributeNames(), ...wanted.getAttributeNames()])) {
        const value = wanted.getAttribute(name);
        if (value === null) old.removeAttribute(name);
        // The page's policy forbids setting a style as an attribute.
        else if (name !== "style" && old.getAttribute(name) !== value) old.setAttribute(name, value);
      }
      if (old instanceof HTMLElement && wanted instanceof HTMLElement) {
        old.onclick = wanted.onclick;
        old.style.width = wanted.style.width;
      }
      update(old, [...wanted.childNodes]);
    } else if (old.nodeValue !== wanted.nodeValue) old.nodeValue = wanted.nodeValue;
  });
  while (parent.childNodes.length > children.length) parent.lastChild?.remove();
}

/** @param {string} title @param {Child[]} children */
export function card(title, ...children) {
  return h("section", { class: "card" }, h("h2", {}, title), ...children);
}

/** @param {string} tone ok, warning, error or note @param {string} text */
export function badge(tone, text) {
  return h("span", { class: `badge ${tone}` }, text);
}

/** @param {string} text */
export function muted(text) {
  return h("span", { class: "muted" }, text);
}

/** @param {string} label @param {() => unknown} click @param {string} [style] */
export function button(label, click, style) {
  return h("button", { type: "button", class: style, click }, label);
}

/** @param {number} share from 0 to 1 @param {string} label @param {string} [tone] */
export function bar(share, label, tone = "") {
  const [fill, percent] = [h("div"), Math.min(100, Math.max(0, share * 100 || 0))];
  fill.style.width = `${percent}%`;
  return h("div", { class: `bar ${tone}`, role: "meter", "aria-label": label, "aria-valuenow": percent.toFixed(0) }, fill);
}

/**
 * A title that begins with `#` has numbers, and one that begins with `*` has text that may wrap.
 * @param {string[]} titles @param {Child[][]} rows @param {string} empty what to say without rows
 */
export function table(titles, rows, empty) {
  if (rows.length === 0) return muted(empty);
  const kinds = titles.map((title) => ({ "#": "number", "*": "wide" })[title[0] ?? ""]);
  const head = titles.map((title, index) => h("th", { class: kinds[index] }, title.replace(/^[#*]/, "")));
  const body = rows.map((row) => h("tr", {}, ...row.map((cell, index) => h("td", { class: kinds[index] }, cell))));
  return h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, ...head)), h("tbody", {}, ...body)));
}

/** @param {[string, Child][]} pairs */
export function facts(pairs) {
  return h("dl", {}, ...pairs.flatMap(([name, value]) => (value ? [h("dt", {}, name), h("dd", {}, value)] : [])));
}

/** Shows the commands in one of the cluster's messages as code. @param {string} text @returns {Child[]} */
export function prose(text) {
  return text.split("`").map((part, index) => (index % 2 ? h("code", { class: "command" }, part) : part));
}
