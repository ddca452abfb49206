// Work that takes long: backups, which the agent that serves this page runs, and the moves and scrubs of the cluster.

import { explain } from "./advice.js";
import { call, list, path } from "./api.js";
import { announceChange, ask, tell } from "./dialogs.js";
import { badge, button, card, h, paragraph, prose, span, update } from "./dom.js";
import { bytes, plural } from "./format.js";
import { link } from "./links.js";
import { table } from "./listing.js";

/** @typedef {import("./api.js").Task} Task */

/** Returns the pause before the next poll, which grows with the wait. @param {number} started */
const pollInterval = (started) => Math.min(3 + (performance.now() - started) / 8, 500);

/**
 * Says how a task that is done has ended. A verification that finds damage is done too.
 * @type {Map<string, (task: Task) => {isGood: boolean, text: import("./dom.js").Child}>}
 */
const OUTCOMES = new Map();
OUTCOMES.set("backup", ({ result }) => ({ isGood: true, text: `Backup ${result.volume}@${result.name} is complete.` }));
OUTCOMES.set("restore", ({ subject }) => ({ isGood: true, text: span("Volume ", link("volume", subject), " is restored.") }));
OUTCOMES.set("verify", (task) => {
  /** @type {{damaged: number, problems: string[]}[]} */
  const backups = task.result;
  const damaged = backups.filter((backup) => backup.damaged > 0);
  if (damaged.length === 0) return { isGood: true, text: `No damage was found in ${plural(backups.length, "backup")}.` };
  return { isGood: false, text: `Damage was found in ${plural(damaged.length, "backup")}: ${damaged[0]?.problems[0] ?? ""}` };
});
OUTCOMES.set("prune", ({ result }) => ({
  isGood: !result.obstacle,
  text: `Deleted ${plural(result.deleted.length, "backup")}, which freed ${bytes(result.freed_bytes)}. ${result.obstacle ?? ""}`,
}));

/** @param {Task} task */
function progress(task) {
  if (task.failure) return span(badge("error", "failed"), " ", ...explain(task.failure.error, task.failure.advice));
  const outcome = task.state === "done" && OUTCOMES.get(task.kind)?.(task);
  if (outcome) return span(outcome.isGood ? badge("ok", "done") : badge("error", "problem"), " ", outcome.text);
  return span(badge("note", task.state), task.remaining_bytes !== null && ` ${bytes(task.remaining_bytes)} left`, task.message && ` ${task.message}`);
}

/** Starts a task, and shows it in a dialogue until that is closed. @param {string} title @param {string} target @param {object} [request] */
export async function start(title, target, request) {
  /** @type {Task} */
  let task = await call("POST", target, request);
  const state = h("p", { role: "status" }, progress(task));
  const note = h("p", { class: "muted" }, `It goes on if you close this.${OUTCOMES.has(task.kind) ? " The page Backups lists it." : ""}`);
  const dialog = tell(title, state, note);
  state.onclick = (event) => event.target instanceof HTMLAnchorElement && dialog.close();
  const started = performance.now();
  const poll = async () => {
    try {
      task = await call("GET", path`/tasks/${task.id}`);
      update(state, [progress(task)]);
    } catch (error) {
      update(state, [span(...prose(error instanceof Error ? error.message : String(error)))]);
    }
    note.hidden = task.state !== "running";
    if (task.state !== "running") announceChange();
    else if (dialog.open) setTimeout(poll, pollInterval(started));
  };
  setTimeout(poll, pollInterval(started));
}

/** Returns this agent's tasks on backups. @returns {Promise<Task[]>} */
export async function backupTasks() {
  /** @type {Task[]} */
  const tasks = await list("/tasks");
  return tasks.filter((task) => OUTCOMES.has(task.kind));
}

/** @param {Task} task */
function end(task) {
  const forget = () => call("DELETE", path`/tasks/${task.id}`);
  if (task.state !== "running") return button("Dismiss", () => forget().catch(() => {}).then(announceChange));
  const note = paragraph("A backup or a restore resumes when it is started again.");
  return button("Stop", () => ask(`Stop the ${task.kind} of ${task.subject}`, [note], "Stop", forget), "danger");
}

/** Shows the tasks that run or have gone wrong. @param {Task[]} tasks */
export function tasksCard(tasks) {
  const shown = tasks.filter((task) => task.state !== "done" || !OUTCOMES.get(task.kind)?.(task).isGood);
  /** @type {import("./listing.js").Column<Task>[]} */
  const columns = [["Task", (task) => `${task.kind} ${task.subject}`], ["*State", progress], ["#", end]];
  return shown.length > 0 && card("Tasks of this agent", table(shown, columns, (task) => task.id));
}
