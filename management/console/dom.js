// Builds and updates elements. Text is only ever set as text, so no name can become markup.

/** @typedef {Node | string | null | undefined | false} Child */
/** @typedef {Record<string, string | boolean | undefined | ((event: Event) => unknown)>} Attributes */

/**
 * A function among the attributes handles `input` if it has that name, and otherwise a click. `data-key` identifies an
 * element among its siblings for `update`.
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag @param {Attributes} [attributes] @param {Child[]} children @returns {HTMLElementTagNameMap[K]}
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element[name === "input" ? "oninput" : "onclick"] = value;
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...present(children));
  return element;
}

/** @template T @param {(T | null | undefined | false | "")[]} children @returns {T[]} */
export function present(children) {
  return children.flatMap((child) => (child ? [child] : []));
}

/** @param {Node} node */
function identity(node) {
  return `${node.nodeName} ${node instanceof HTMLElement ? (node.dataset.key ?? "") : ""}`;
}

/** Makes `old` look and act like `wanted`. @param {Node} old @param {Node} wanted */
function patch(old, wanted) {
  if (!(old instanceof Element && wanted instanceof Element)) {
    if (old.nodeValue !== wanted.nodeValue) old.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of new Set([...old.getAttributeNames(), ...wanted.getAttributeNames()])) {
    const value = wanted.getAttribute(name);
    if (value === null) old.removeAttribute(name);
    // The page's policy forbids setting a style as an attribute.
    else if (name !== "style" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old instanceof HTMLElement && wanted instanceof HTMLElement) {
    old.onclick = wanted.onclick;
    old.oninput = wanted.oninput;
    old.style.width = wanted.style.width;
  }
  if (old instanceof HTMLInputElement && wanted instanceof HTMLInputElement && old.value !== wanted.value) old.value = wanted.value;
  update(old, [...wanted.childNodes]);
}

/**
 * Gives `parent` these children, and keeps each element that it has with the same tag and key. So an update loses neither
 * the focus nor a selection, and a button never comes to act on another object.
 * @param {Node} parent @param {Node[]} children
 */
export function update(parent, children) {
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const old of parent.childNodes) unused.set(identity(old), [...(unused.get(identity(old)) ?? []), old]);
  const nodes = children.map((wanted) => {
    const old = unused.get(identity(wanted))?.shift();
    if (old) patch(old, wanted);
    return old ?? wanted;
  });
  for (const old of [...unused.values()].flat()) old.remove();
  nodes.forEach((node, index) => {
    const occupant = () => parent.childNodes[index] ?? null;
    // An element that is moved loses the focus, so its siblings make way.
    if (node.contains(document.activeElement)) {
      for (let other = occupant(); other && other !== node; other = occupant()) parent.appendChild(other);
    } else if (occupant() !== node) parent.insertBefore(node, occupant());
  });
}

/** @param {string} title @param {Child[]} children */
export function card(title, ...children) {
  return section(title, [], ...children);
}

/** A card with actions beside its title. @param {string} title @param {Child[]} actions @param {Child[]} children */
export function section(title, actions, ...children) {
  return h("section", { class: "card", "data-key": title, "aria-label": title }, h("div", { class: "row" }, h("h2", {}, title), ...actions), ...children);
}

/** The first line of a page. @param {Child[]} title @param {Child[]} actions */
export function heading(title, ...actions) {
  return h("div", { class: "row", "data-key": "heading" }, h("h1", {}, ...title), ...actions);
}

/** @param {Child[]} children */
export function span(...children) {
  return h("span", {}, ...children);
}

/** @param {Child[]} children */
export function paragraph(...children) {
  return h("p", {}, ...children);
}

/** @param {Child[]} children @param {string} [separator] */
export function joined(children, separator = ", ") {
  return span(...present(children).flatMap((child, index) => [index > 0 && separator, child]));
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
  return h("button", { type: "button", class: style, "data-key": label, click }, label);
}

/** @param {number} share from 0 to 1 @param {string} label @param {string} [tone] */
export function bar(share, label, tone = "") {
  const [fill, percent] = [h("div"), Math.min(100, Math.max(0, share * 100 || 0))];
  fill.style.width = `${percent}%`;
  return h("div", { class: `bar ${tone}`, role: "meter", "aria-label": label, "aria-valuenow": percent.toFixed(0) }, fill);
}

/** @param {[string, Child][]} pairs */
export function facts(pairs) {
  return h("dl", {}, ...pairs.flatMap(([name, value]) => (value ? [h("dt", {}, name), h("dd", {}, value)] : [])));
}

/** Shows the commands in one of the cluster's messages as code. @param {string} text @returns {Child[]} */
export function prose(text) {
  return text.split("`").map((part, index) => (index % 2 ? h("code", { class: "command" }, part) : part));
}
