// Chooses the page from the address, keeps it up to date, and signs in.

import { address, href } from "./address.js";
import { ApiError, call, forgetSession, signIn, signOut } from "./api.js";
import { backupSchedulesOf } from "./backup-schedules.js";
import { backupsPage } from "./backups.js";
import { record } from "./chart.js";
import { clusterPage } from "./cluster.js";
import { noteReply, unknownHealth } from "./contact.js";
import { credentialsPage } from "./credentials.js";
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
import { sharePage, sharesPage } from "./shares.js";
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

/** Health counts as unknown once a request for the status has taken this long. */
const SILENCE_MS = 4000;

/** @type {Page} */
async function schedulesPage({ caller }) {
  const [snapshots, selectors, backups] = await Promise.all([snapshotSchedules(caller), selectorSchedules(caller), backupSchedulesOf(caller)]);
  return () => [heading(["Schedules"]), snapshots(), selectors(), backups()];
}

/** `all` is the page without a name in the address. @type {Map<string, {title?: string, all?: Page, one?: Page, isFor?: (caller: Caller) => boolean}>} */
const SECTIONS = new Map([
  ["", { title: "Overview", all: overviewPage }],
  ["volumes", { title: "Volumes", all: volumesPage, one: volumePage }],
  ["shares", { title: "Shares", all: sharesPage, one: sharePage }],
  ["pools", { title: "Pools", all: poolsPage, one: poolPage }],
  ["schedules", { title: "Schedules", all: schedulesPage }],
  ["backups", { title: "Backups", all: backupsPage, one: backupsPage, isFor: mayAdminister }],
  ["replications", { title: "Replication", all: replicationsPage }],
  ["trash", { title: "Trash", all: trashPage }],
  ["events", { title: "Events", all: eventsPage, isFor: maySeeAllPools }],
  ["notifications", { title: "Notifications", all: notificationsPage, isFor: maySeeAllPools }],
  ["credentials", { title: "Credentials", all: credentialsPage, isFor: mayAdminister }],
  ["cluster", { title: "Cluster", all: clusterPage, isFor: mayAdminister }],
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
/** The load of the page that is in progress. @type {Promise<View> | undefined} */
let loading;
/** The verdict that stands above the last state of the page while there is no status. @type {(() => HTMLElement) | undefined} */
let standIn;
/** The warnings of the user's changes, until the user dismisses them. @type {string[]} */
let warnings = [];

function draw() {
  const content = present(view()).filter((element) => !standIn || element.dataset.key !== "verdict");
  update(part("page"), standIn ? [standIn(), ...content] : content);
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

/** @param {string} denial why the agent has refused the last request */
function showSignIn(denial) {
  const wasSignedIn = forgetSession();
  view = () => [];
  standIn = undefined;
  loading = undefined;
  document.title = "Weft";
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  showOutage("");
  showWarnings([]);
  for (const id of ["cluster", "pages", "status", "caller"]) part(id).replaceChildren();
  if (document.querySelector(".sign-in")) return;
  const file = input("file", { type: "file" });
  const body = [
    h("h1", {}, "Sign in"),
    wasSignedIn && h("p", { role: "status" }, `Your sign-in has ended (${denial}). Nothing that you had not submitted was changed.`),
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
  const warning = status !== "ok" && h("a", { href: href("") }, badge(VERDICTS.has(status) ? status : "warning", VERDICTS.get(status) ?? `Health ${status}`));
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

/** Keeps the page as it was, with the user's search and focus, under what is known. @param {string} reason @param {import("./api.js").Health} [health] */
function showWithoutStatus(reason, health) {
  standIn = health ? () => verdict(health) : unknownHealth;
  loading = undefined;
  showStatus(health?.status ?? "unknown");
  showOutage(reason);
  draw();
}

/** @param {unknown} error */
function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}

/** Loads the page, and shows it unless a later load has begun. @param {Caller} caller @param {Status} status */
async function reload(caller, status) {
  const own = load(caller, status);
  loading = own;
  let loaded = view;
  let outage = "";
  try {
    loaded = await own;
  } catch (error) {
    outage = messageOf(error);
  }
  if (loading !== own) return;
  loading = undefined;
  view = loaded;
  standIn = undefined;
  showOutage(outage);
  draw();
}

/** Polls the status, which does not wait for a page that loads slowly. */
async function poll() {
  clearTimeout(timer);
  const own = ++latest;
  // Without a leader each status takes long, and what the agents know stays on the page as long as this agent replies.
  let probes;
  let heardAt = performance.now();
  const silence = setInterval(() => {
    if (own === latest && performance.now() - heardAt >= SILENCE_MS) showWithoutStatus("This agent does not reply, or waits for the leader.");
  }, SILENCE_MS / 8);
  try {
    /** @type {Caller} */
    const caller = await call("GET", "/caller");
    if (own !== latest) return;
    showCaller(caller);
    const probe = () => call("GET", "/caller").then(() => (heardAt = performance.now()), () => undefined);
    if (standIn !== undefined && standIn !== unknownHealth) probes = setInterval(probe, SILENCE_MS / 4);
    /** @type {Status} */
    const status = await call("GET", "/status");
    if (own !== latest) return;
    noteReply();
    record(status.io);
    part("cluster").textContent = status.name;
    showStatus(status.status);
    if (!loading) reload(caller, status);
  } catch (error) {
    const status = error instanceof ApiError ? error.status : 0;
    const health = status === 503 ? await call("GET", "/health").catch(() => undefined) : undefined;
    if (own !== latest) return;
    if (status === 401) return showSignIn(messageOf(error));
    showWithoutStatus(messageOf(error), health);
  } finally {
    clearInterval(silence);
    clearInterval(probes);
  }
  // A hidden page asks nothing, so its session ends.
  if (!document.hidden) timer = setTimeout(poll, INTERVAL_MS);
}

/** Reads everything again, since a load that is in progress may show the state before a change. */
function refresh() {
  loading = undefined;
  return poll();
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
