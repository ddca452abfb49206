// Forms that ask before something is changed.

import { button, h, muted, prose } from "./dom.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {(field: string) => string} Values */

/** @param {string} label @param {HTMLElement} control @param {string} [help] */
export function field(label, control, help) {
  return h("label", {}, h("span", {}, label), control, help && muted(help));
}

/** @param {string} name @param {import("./dom.js").Attributes} [attributes] */
export function input(name, attributes = { required: true }) {
  return h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });
}

/** @param {string} name @param {[string, string][]} choices each with its value and its text */
export function select(name, choices) {
  return h("select", { name }, ...choices.map(([value, text]) => h("option", { value }, text)));
}

/**
 * Returns a form that shows the error of `submit`, and keeps what was typed.
 * @param {Child[]} body @param {string} action @param {(values: Values) => Promise<unknown>} submit @param {Child} [other] another button
 */
export function form(body, action, submit, other) {
  const [problem, confirm] = [h("p", { class: "problem", role: "alert", hidden: true }), h("button", { class: "primary" }, action)];
  const element = h("form", {}, ...body, problem, h("div", { class: "row" }, h("span"), other, confirm));
  element.onsubmit = async (event) => {
    event.preventDefault();
    [confirm.disabled, problem.hidden] = [true, true];
    const data = new FormData(element);
    await submit((name) => String(data.get(name) ?? "").trim()).catch((/** @type {Error} */ error) => {
      problem.replaceChildren(h("span", {}, ...prose(error.message)));
      problem.hidden = false;
    });
    confirm.disabled = false;
    window.dispatchEvent(new Event("weft-changed"));
  };
  return element;
}

/** @param {string} title @param {(heading: HTMLElement, close: () => void) => HTMLElement} content */
function open(title, content) {
  const dialog = h("dialog", { "aria-label": title });
  dialog.append(content(h("h2", {}, title), () => dialog.close()));
  dialog.onclose = () => dialog.remove();
  document.body.appendChild(dialog).showModal();
}

/** @param {string} title @param {Child[]} body @param {string} action @param {(values: Values) => Promise<unknown>} submit */
export function ask(title, body, action, submit) {
  open(title, (heading, close) => form([heading, ...body], action, (values) => submit(values).then(close), button("Cancel", close)));
}

/** @param {string} title @param {Child[]} body */
export function tell(title, ...body) {
  open(title, (heading, close) => form([heading, ...body], "Close", async () => close()));
}
