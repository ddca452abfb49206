// Chooses the page from the address, keeps it up to date, and signs in.

import { address, href } from "./address.js";
import { ApiError, call, signIn, signOut } from "./api.js";
import { backupSchedulesOf } from "./backup-schedules.js";
import { backupsPage } from "./backups.js";
import { record } from "./chart.js";
import { field, form, input } from "./dialogs.js";
import { badge, button, card, h, heading, muted, paragraph, present, prose, update } from "./dom.js";
import { eventsPage } from "./events.js";
import { drivePage, nodePage } from "./hardware.js";
import { VERDICTS, verdict } from "./health.js";
import { notificationsPage } from "./notifications.js";
import { overviewPage } from "./overview.js";
import { poolPage, poolsPage } from "./pools.js";
import { replicationsPage } from "./replications.js";
import { mayAdminister, maySeeAllPools } from "./roles.js";
import { selectorSchedules, snapshotSchedules } from "./snapshot-schedules.js";
import { trashPage } from "./trash.js";
import { volumePage } from "./volume.js";
import { volumesPage } from "./volumes.js";

/** @typedef {import("./api.js").Caller} Caller @typedef {import("./api.js").Status} Status */

/**
 * A page reads what it needs, and returns a view of that. The view is drawn again when the user searches, sorts or pages.
 * @typedef {() => (HTMLElement | null | false)[]} View
 * @typedef {(context: {caller: Caller, status: Status, name: string}) => Promise<View>} Page
 */

const INTERVAL_MS = 2000;

/** @type {Page} */
async function schedulesPage({ caller }) {
  const [snapshots, selectors, backups] = await Promise.all([snapshotSchedules(caller), selectorSchedules(caller), backupSchedulesOf(caller)]);
  return () => [heading(["Schedules"]), snapshots(), selectors(), backups()];
}

/** `all` is the page without a name in the address. @type {Map<string, {title?: string, all?: Page, one?: Page, isFor?: (caller: Caller) => boolean}>} */
const SECTIONS = new Map([
  ["", { title: "Overview", all: overviewPage }],
  ["volumes", { title: "Volumes", all: volumesPage, one: volumePage }],
  ["pools", { title: "Pools", all: poolsPage, one: poolPage }],
  ["schedules", { title: "Schedules", all: schedulesPage }],
  ["backups", { title: "Backups", all: backupsPage, one: backupsPage, isFor: mayAdminister }],
  ["replications", { title: "Replication", all: replicationsPage }],
  ["trash", { title: "Trash", all: trashPage }],
  ["events", { title: "Events", all: eventsPage, isFor: maySeeAllPools }],
  ["notifications", { title: "Notifications", all: notificationsPage, isFor: maySeeAllPools }],
  ["nodes", { one: nodePage }],
  ["drives", { one: drivePage }],
]);

/** @param {string} id */
const part = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** Counts the updates, so that a slow one cannot overwrite a later one. */
let latest = 0;
let timer = 0;
/** The address without its parameters. @type {string | undefined} */
let place;
/** @type {View} */
let view = () => [];
/** What the agents know while there is no leader. @type {import("./api.js").Health | undefined} */
let leaderless;
/** The warnings of the user's changes, until the user dismisses them. @type {string[]} */
let warnings = [];

function draw() {
  const content = present(view()).filter((element) => !leaderless || element.dataset.key !== "verdict");
  update(part("page"), leaderless ? [verdict(leaderless), ...content] : content);
}

/** @param {Caller} caller @param {Status} status @returns {Promise<View>} */
async function load(caller, status) {
  const { section, name } = address();
  const { all, one, isFor } = SECTIONS.get(section) ?? {};
  if (isFor && !isFor(caller)) return () => [card("Not allowed", paragraph(`The role ${caller.role} cannot see this page.`))];
  try {
    return await ((name ? one : all) ?? overviewPage)({ caller, status, name });
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 404)) throw error;
    const events = () => maySeeAllPools(caller) && h("a", { href: href("events", "", { subject: name }) }, "Show its events");
    return () => [card("Not found", paragraph(...prose(error.message)), events())];
  }
}

function showSignIn() {
  view = () => [];
  showWarnings([]);
  for (const id of ["cluster", "pages", "status", "caller"]) part(id).replaceChildren();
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
  part("page").replaceChildren(h("section", { class: "card sign-in", "data-key": "sign-in" }, submit));
}

/** @param {string} status the verdict */
function showStatus(status) {
  const warning = status !== "ok" && h("a", { href: href("") }, badge(status, VERDICTS.get(status) ?? status));
  update(part("status"), present([warning]));
  document.title = present([part("cluster").textContent, status, "Weft"]).join(" · ");
}

/** @param {Caller} caller */
function showCaller(caller) {
  const { credential, role } = caller;
  const links = [...SECTIONS].map(([section, { title, isFor }]) =>
    title && (isFor?.(caller) ?? true) && h("a", { href: href(section), "data-key": section, "aria-current": section === address().section && "page" }, title));
  update(part("pages"), present(links));
  const leave = button("Sign out", () => signOut().then(refresh));
  update(part("caller"), credential ? [muted(`${credential} · ${role}`), leave] : [badge("warning", "open cluster: no sign-in")]);
}

/** @param {string} message empty if all is well */
function showOutage(message) {
  update(part("outage"), [h("span", {}, message)]);
  part("outage").hidden = !message;
  part("page").classList.toggle("stale", Boolean(message));
}

/** @param {string[]} texts */
function showWarnings(texts) {
  warnings = [...new Set(texts)];
  const lines = warnings.map((text) => paragraph(badge("warning", "warning"), " ", ...prose(text)));
  update(part("warnings"), [h("h2", {}, "The change was made"), ...lines, button("Dismiss", () => showWarnings([]))]);
  part("warnings").hidden = warnings.length === 0;
}

async function refresh() {
  clearTimeout(timer);
  const own = ++latest;
  let loaded = view;
  /** @type {typeof leaderless} */
  let health;
  let outage = "";
  try {
    /** @type {Caller} */
    const caller = await call("GET", "/caller");
    if (own !== latest) return;
    showCaller(caller);
    /** @type {Status} */
    const status = await call("GET", "/status");
    if (own !== latest) return;
    record(status.io);
    part("cluster").textContent = status.name;
    showStatus(status.status);
    loaded = await load(caller, status);
  } catch (error) {
    const status = error instanceof ApiError ? error.status : 0;
    if (status === 401 && own === latest) {
      showOutage("");
      return showSignIn();
    }
    // The page stays as it was, with the user's search and focus.
    outage = error instanceof Error ? error.message : String(error);
    if (status === 503) health = await call("GET", "/health").catch(() => undefined);
  }
  if (own !== latest) return;
  view = loaded;
  leaderless = health;
  if (health) showStatus(health.status);
  showOutage(outage);
  // A hidden page asks nothing, so its session ends.
  if (!document.hidden) timer = setTimeout(refresh, INTERVAL_MS);
  draw();
}

function navigate() {
  const { section, name } = address();
  if (place === href(section, name)) {
    if (!document.querySelector(".sign-in")) draw();
    return;
  }
  place = href(section, name);
  window.dispatchEvent(new Event("weft-navigated"));
  // The buttons of the former page must not act while the new one loads.
  view = () => [];
  part("page").replaceChildren();
  refresh();
}

window.addEventListener("hashchange", navigate);
window.addEventListener("weft-changed", refresh);
window.addEventListener("weft-warned", (event) => showWarnings([...warnings, /** @type {CustomEvent<string>} */ (event).detail]));
document.addEventListener("visibilitychange", refresh);
navigate();
