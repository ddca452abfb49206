// Chooses the page from the address, keeps it up to date, and signs in.

import { ApiError, call, signIn, signOut } from "./api.js";
import { record } from "./chart.js";
import { field, form, input } from "./dialogs.js";
import { badge, button, card, h, muted, prose, update } from "./dom.js";
import { events, overview, verdict } from "./overview.js";
import { volume, volumes } from "./volumes.js";

/** @typedef {import("./api.js").Caller} Caller */

const INTERVAL_MS = 2000;

/** @param {string} id */
const part = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** Counts the updates, so that a slow one cannot overwrite a later one. */
let latest = 0;
let timer = 0;

/** @param {Caller} caller @param {import("./api.js").Status} status @returns {Promise<HTMLElement[]>} */
async function page(caller, status) {
  const [, section, name] = location.hash.split("/");
  if (section === "events") return [await events("Events", "limit=500")];
  if (section !== "volumes") return overview(caller, status);
  if (name) return volume(caller, decodeURIComponent(name));
  const filter = document.getElementById("filter");
  return volumes(caller, status, filter instanceof HTMLInputElement ? filter.value : "");
}

function showSignIn() {
  [part("cluster"), part("caller")].forEach((element) => element.replaceChildren());
  if (document.querySelector(".sign-in")) return;
  const file = input("file", { type: "file" });
  const body = [
    h("h1", {}, "Sign in"),
    // For password managers.
    input("user", { autocomplete: "username", value: "weft", hidden: true }),
    field("Token", input("token", { type: "password", autocomplete: "current-password" })),
    h("p", { class: "muted" }, ...prose("`weft credential token` prints it.")),
    field("Or a credential's file", file),
  ];
  const submit = form(body, "Sign in", async (value) => signIn(value("token") || ((await file.files?.[0]?.slice(0, 1 << 16).text()) ?? "")));
  part("page").replaceChildren(h("section", { class: "card sign-in" }, submit));
}

/** @param {Caller} caller */
function showCaller({ credential, role }) {
  const leave = button("Sign out", () => signOut().then(refresh));
  update(part("caller"), credential ? [muted(`${credential} · ${role}`), leave] : [badge("warning", "open cluster: no sign-in")]);
}

/** @param {string} message empty if all is well */
function showOutage(message) {
  update(part("outage"), [h("span", {}, message)]);
  part("outage").hidden = !message;
  part("page").classList.toggle("stale", Boolean(message));
}

async function refresh() {
  clearTimeout(timer);
  const own = ++latest;
  /** @type {HTMLElement[] | undefined} */
  let content;
  let outage = "";
  try {
    /** @type {Caller} */
    const caller = await call("GET", "/caller");
    showCaller(caller);
    /** @type {import("./api.js").Status} */
    const status = await call("GET", "/status");
    record(status.io);
    part("cluster").textContent = status.name;
    document.title = `${status.name} · ${status.status} · Weft`;
    content = await page(caller, status);
  } catch (error) {
    const [status, message] = [error instanceof ApiError ? error.status : 404, error instanceof Error ? error.message : String(error)];
    if (status === 401) {
      showOutage("");
      return showSignIn();
    }
    if (status === 404) content = [card("Not found", h("p", {}, ...prose(message)))];
    else outage = message;
    // Without a leader, the agents still know what is wrong.
    if (status === 503) content = await call("GET", "/health").then((health) => [verdict(health)], () => undefined);
  }
  if (own !== latest) return;
  showOutage(outage);
  if (content) update(part("page"), content);
  // A hidden page asks nothing, so its session ends.
  if (!document.hidden) timer = setTimeout(refresh, INTERVAL_MS);
}

function navigate() {
  const section = `#/${location.hash.split("/")[1] ?? ""}`;
  for (const link of document.querySelectorAll("nav a")) {
    if (link.getAttribute("href") === section) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  // The buttons of the former page must not act while the new one loads.
  part("page").replaceChildren();
  refresh();
}

window.addEventListener("hashchange", navigate);
window.addEventListener("weft-changed", refresh);
document.addEventListener("visibilitychange", refresh);
part("page").addEventListener("input", (event) => event.target === document.getElementById("filter") && refresh());
navigate();
