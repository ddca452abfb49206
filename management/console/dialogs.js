// Forms that ask before something is changed.

import { explain } from "./advice.js";
import { ApiError } from "./api.js";
import { button, h, muted, paragraph } from "./dom.js";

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

/** @param {string} name @param {[string, string][]} choices each with its value and its text @param {string} [chosen] */
export function select(name, choices, chosen) {
  return h("select", { name }, ...choices.map(([value, text]) => h("option", { value, selected: value === chosen }, text)));
}

/** @param {string} name @param {string} label */
export function checkbox(name, label) {
  return h("label", { class: "check" }, input(name, { type: "checkbox" }), label);
}

/** Makes the page read the cluster again. */
export function announceChange() {
  window.dispatchEvent(new Event("weft-changed"));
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
    try {
      await submit((name) => String(data.get(name) ?? "").trim());
    } catch (error) {
      const message = error instanceof Error ? error.message : String(error);
      problem.replaceChildren(h("span", {}, ...explain(message, error instanceof ApiError ? error.advice : [])));
      problem.hidden = false;
    }
    confirm.disabled = false;
    announceChange();
  };
  return element;
}

/** @param {string} title @param {(heading: HTMLElement, close: () => void) => HTMLElement} content */
function open(title, content) {
  const dialog = h("dialog", { "aria-label": title });
  dialog.append(content(h("h2", {}, title), () => dialog.close()));
  dialog.onclose = () => dialog.remove();
  document.body.appendChild(dialog).showModal();
  return dialog;
}

/** @param {string} title @param {Child[]} body @param {string} action @param {(values: Values) => Promise<unknown>} submit */
export function ask(title, body, action, submit) {
  return open(title, (heading, close) => form([heading, ...body], action, (values) => submit(values).then(close), button("Cancel", close)));
}

/**
 * Asks for a change that the cluster refuses if volumes would lose protection. The dialogue then shows the refusal, and offers
 * consent. Consent covers only the refusal that is shown: each attempt is made without consent first.
 * @param {string} title @param {Child[]} body @param {string} action
 * @param {(values: Values, consent: {allow_less_protection?: true}) => Promise<unknown>} submit
 */
export function askWithConsent(title, body, action, submit) {
  const offer = h("div");
  let shown = "";
  ask(title, [...body, offer], action, (value) => submit(value, {}).catch((/** @type {Error} */ error) => {
    if (error.message === shown && value("consent")) return submit(value, { allow_less_protection: true });
    const needsConsent = error instanceof ApiError && error.code === "less_protection";
    shown = needsConsent ? error.message : "";
    offer.replaceChildren(...(needsConsent ? [checkbox("consent", "Accept less protection for the volumes named below")] : []));
    throw error;
  }));
}

/**
 * Asks before data is destroyed. Unless `name` is empty, the user has to type it.
 * @param {string} title @param {Child[]} body @param {string} name @param {string} action @param {(values: Values) => Promise<unknown>} submit
 */
export function confirmLoss(title, body, name, action, submit) {
  const typed = name && field(`Type “${name}” to confirm`, input("confirmation"));
  const dialog = ask(title, [...body, typed], action, async (value) => {
    if (value("confirmation") !== name) throw new Error(`That is not the name ${name}.`);
    await submit(value);
  });
  dialog.classList.add("destructive");
}

/**
 * @typedef {object} Setting
 * @property {string} name its field in the request
 * @property {string} label
 * @property {string} value as it is now
 * @property {string} [help]
 * @property {[string, string][]} [choices]
 * @property {(text: string) => unknown} [parse]
 */

/** @param {Setting} setting */
export function settingField({ name, label, value, help, choices }) {
  return field(label, choices ? select(name, choices, value) : input(name, { value }), help);
}

/** Returns the fields of a request. @param {Setting[]} settings @param {Values} value */
export function readSettings(settings, value) {
  return Object.fromEntries(settings.map(({ name, parse = String }) => [name, parse(value(name))]));
}

/**
 * Submits only what the user has changed. The others are shown rounded, and another operator may have changed them.
 * @param {string} title @param {string} note @param {Setting[]} settings @param {(changed: object) => Promise<unknown>} submit
 */
export function edit(title, note, settings, submit) {
  askWithConsent(title, [paragraph(note), ...settings.map(settingField)], "Save", async (value, consent) => {
    const changed = settings.filter((setting) => value(setting.name) !== setting.value);
    if (changed.length > 0) await submit({ ...readSettings(changed, value), ...consent });
  });
}

/** @param {string} title @param {Child[]} body */
export function tell(title, ...body) {
  return open(title, (heading, close) => form([heading, ...body], "Close", async () => close()));
}
