// Calls to the REST API of the agent that serves this page, and the shapes of their results.

/**
 * @typedef {{reads_per_second: number, writes_per_second: number, read_bytes_per_second: number,
 *   write_bytes_per_second: number, read_latency_micros: number, write_latency_micros: number}} Io
 * @typedef {{operation: string, arguments: string[], options: {name: string, value: string | null}[]}} Step
 * @typedef {{words?: string, separator?: string, step?: Step, option?: string, options?: Step["options"]}} Part
 * @typedef {{code: string, severity: string, message: string, summary: string, details: string[], action: string,
 *   advice: Part[], subjects: string[], count: number, causes?: string[]}} Check
 * @typedef {{status: string, checks: Check[]}} Health
 * @typedef {{name: string | null, ec: string, domain: string, usable_bytes: number, stored_bytes: number | null,
 *   outage_bytes: number | null, rebuild_room_bytes: number | null,
 *   free_for_hosts_bytes: number, guaranteed_bytes: number, too_few_domains: string | null, tiers?: Tiers,
 *   growth_bytes_per_day: number | null, full_in_seconds: number | null,
 *   dedup?: {shared_bytes: number, store_bytes: number, saved_bytes: number}}} Capacity
 * @typedef {{fast_pool: string, fast_percent: number, host_written_bytes: number, fast_written_bytes: number,
 *   capacity_written_bytes: number}} Tiers
 * @typedef {{done: boolean, remaining_bytes: number, done_bytes: number, bytes_per_second: number,
 *   seconds_left: number | null, waiting: string | null, blocked: string | null}} Recovery
 * @typedef {Health & {name: string | null, leader: string, nodes: number, nodes_up: number, drives: number,
 *   drives_online: number, volumes: number, volumes_waiting: string[], pools: Capacity[], recovery: Recovery,
 *   io: Io | null}} Status
 * @typedef {{name: string, state: string, rack: string | null, out: boolean, draining: boolean, witness: boolean,
 *   unreachable: boolean, flapping: boolean,
 *   maintenance_until: number | null, volumes: number, control_address: string, nvme_address: string}} Server
 * @typedef {{name: string, state: string, flags: string[], node: string | null, external: {domain: string} | null,
 *   size_bytes: number, allocated_bytes: number, errors: number, class: string, indirection_unit_bytes: number,
 *   zones: {zone_bytes: number, open_max: number, unused_bytes: number} | null,
 *   written_bytes_per_day: number | null, device: string | null}} Drive
 * @typedef {{racks: number, servers: number, drives: number}} Strength
 * @typedef {{cause: string, state: string, at_risk: boolean, remaining_bytes: number, message: string, action: string,
 *   advice: Part[]}} Gap
 * @typedef {{promised: Strength, achieved: Strength, encrypted: boolean, pools: string[], damaged: boolean, gaps: Gap[]}} Protection
 * @typedef {{max_iops: number, max_bytes_per_second: number, burst_ms: number, weight: number}} Limits
 * @typedef {{name: string, uuid: string, state: string, health: string | null, failures_to_spare: number | null, pool: string,
 *   ec: string, size_bytes: number, stored_bytes: number | null, owner: string | null, subnqn: string,
 *   allowed_hosts: string[], connected_hosts: {host: string, nodes: string[]}[], snapshots: number,
 *   clone_of: string | null, guarantee?: boolean, room: string | null, encrypted: boolean, compression: string, io: Io | null, qos: Limits, labels: Record<string, string>,
 *   fast_pool: string | null, moving_from: string | null, may_fail: {intact: Strength, served: Strength} | null,
 *   protection: Protection | null, allows: Operation[], share: boolean, replication: string | null, pinned_to: string | null}} Volume
 * @typedef {"change" | "write" | "use" | "attach" | "move" | "export" | "schedule" | "flatten"} Operation
 * @typedef {{network: string, read_only: boolean, trust_root: boolean, node: string | null}} ShareClient
 * @typedef {{name: string, state: string, problem: string | null, pool: string, size_bytes: number, guarantee: boolean, used_bytes: number | null,
 *   address: string | null, port: number | null, mount: string | null, server: string | null, standbys: string[],
 *   clients: ShareClient[], connected: string[]}} Share
 * @typedef {{name: string, created_at: number, exclusive_bytes: number | null, clones: string[], holds: string[],
 *   allowed_hosts: string[], internal: boolean}} Snapshot
 * @typedef {{volume: string, every_seconds: number, keep: number, last_at: number | null, selector: string | null}} SnapshotSchedule
 * @typedef {{selector: string, every_seconds: number, keep: number, volumes: number}} SelectorSchedule
 * @typedef {{name: string, ec: string, automatic_ec: boolean, domain: string, shards_per_domain: number, volumes: number,
 *   min_parity: number, rooms: string[], compression: string, trash_seconds: number, quota_bytes: number, rebuild_room: string, classes: string[],
 *   fast_pool: string | null, dedup: boolean}} Pool
 * @typedef {{name: string, entry: string, pool: string, size_bytes: number, deleted_at: number, purge_at: number,
 *   clones: string[], held: boolean}} Trashed
 * @typedef {{keep: number, keep_within_seconds: number, keep_daily: number, keep_weekly: number, keep_monthly: number}} Retention
 * @typedef {{volume: string | null, pool: string | null, selectors: string[], repository: string, state: string | null, problem: string | null,
 *   schedule: {every_seconds: number, retention: Retention, verify_every_seconds: number, at?: string, max_bytes_per_second?: number},
 *   status: {last_at: number | null, verified_at: number | null} | null}} BackupSchedule
 * @typedef {{volume: string, name: string, state: string, created_at: number | null, size_bytes: number | null,
 *   added_bytes: number | null, origin: string | null, scheduled: boolean}} Backup
 * @typedef {{name: string, volumes: string[], joining: string[], uncovered: string | null, selector: string | null, role: string, state: string, peer: string | null, every_seconds: number,
 *   max_bytes_per_second: number, paused: boolean, recovery_point: {name: string, taken_at: number} | null, lag_seconds: number | null,
 *   behind: boolean, bytes_per_second: number, left_bytes: number | null, problem: string | null,
 *   damage: string | null}} Replication
 * @typedef {{error: string, code: string, advice: Part[]}} Failure
 * @typedef {{id: string, kind: string, subject: string, state: string, remaining_bytes: number | null,
 *   message: string | null, result: any, failure: Failure | null}} Task
 * @typedef {{sequence: number, time: number, kind: string, subject: string, message: string, cause: string | null,
 *   noun: string | null, health: string | null, actor: string | null}} ClusterEvent
 * @typedef {{credential: string | null, role: string | null}} Caller
 */

const SESSION = "weft-session";

export class ApiError extends Error {
  /** @param {string} message @param {number} status 0 if the agent did not reply @param {Failure} [failure] */
  constructor(message, status, failure) {
    super(message);
    this.status = status;
    this.code = failure?.code;
    this.advice = failure?.advice ?? [];
  }
}

/**
 * Returns the text of `Weft-Warning`, in which the agent has escaped quotes and all that is not printable ASCII. The browser has
 * joined the header's values with commas.
 * @param {string} joined
 */
export function parseWarnings(joined) {
  /** @param {string} escape @param {string | undefined} code @param {string | undefined} quoted */
  const unescape = (escape, code, quoted) => (code ? String.fromCodePoint(parseInt(code, 16)) : (quoted ?? escape));
  return joined.replace(/\\(?:u\{([0-9a-f]+)\}|(["'\\]))/g, unescape);
}

/** @returns {{id: string, token: string} | null} */
function session() {
  return JSON.parse(sessionStorage.getItem(SESSION) ?? "null");
}

/**
 * Builds a path whose inserted values are one segment each.
 * @param {TemplateStringsArray} parts @param {string[]} values @returns {string}
 */
export function path(parts, ...values) {
  return String.raw(parts, ...values.map(encodeURIComponent));
}

/**
 * @template T
 * @param {string} method @param {string} target @param {object} [body] @param {string} [token]
 * @returns {Promise<T>}
 */
export async function call(method, target, body, token) {
  return (await send(method, target, body, token)).result;
}

/**
 * Creates an object. The API also accepts one that exists, but a user would take an old snapshot or clone for a new one.
 * @param {string} noun @param {string} target @param {{name: string} & Record<string, unknown>} body
 */
export async function createNew(noun, target, body) {
  const { status } = await send("POST", target, body);
  if (status !== 201) throw new ApiError(`A ${noun} called ${body.name} exists already, so nothing was created. Choose another name.`, 409);
}

/** @param {string} method @param {string} target @param {object} [body] @param {string} [token] */
async function send(method, target, body, token = session()?.token) {
  const headers = new Headers(token ? { Authorization: `Bearer ${token}` } : {});
  if (body) headers.set("Content-Type", "application/json");
  const request = { method, headers, body: body && JSON.stringify(body), signal: AbortSignal.timeout(60_000) };
  const response = await fetch(`/api/v1${target}`, request).catch(() => {
    throw new ApiError("This agent does not reply.", 0);
  });
  const result = await response.json().catch(() => null);
  const warnings = response.headers.get("Weft-Warning");
  if (warnings) window.dispatchEvent(new CustomEvent("weft-warned", { detail: parseWarnings(warnings) }));
  if (response.ok) return { status: response.status, result };
  throw new ApiError(result?.error ?? `HTTP status ${response.status}`, response.status, result ?? undefined);
}

/** Returns all pages of a list. @template T @param {string} target @returns {Promise<T[]>} */
export async function list(target) {
  const all = [];
  for (let after = ""; ;) {
    /** @type {{items: T[], next: string | null}} */
    const page = await call("GET", `${target}?limit=1000${after}`);
    all.push(...page.items);
    if (page.next === null) return all;
    after = path`&after=${page.next}`;
  }
}

/** Exchanges a token, or the text of a credential's file, for a session. The browser keeps only that. @param {string} secret */
export async function signIn(secret) {
  const key = /BEGIN PRIVATE KEY-+([^-]+)-/.exec(secret)?.[1];
  const encoded = key?.replace(/[\s=]/g, "").replaceAll("+", "-").replaceAll("/", "_");
  const token = encoded ? `weft_key_${encoded}` : secret.trim();
  if (!/^[\w-]+$/.test(token)) throw new Error("This is neither a token nor a credential's file.");
  sessionStorage.setItem(SESSION, JSON.stringify(await call("POST", "/sessions", undefined, token)));
}

export async function signOut() {
  // The session may have ended already.
  await call("DELETE", path`/sessions/${session()?.id ?? ""}`).catch(() => {});
  forgetSession();
}

/** Returns whether there was a session. */
export function forgetSession() {
  const had = session() !== null;
  sessionStorage.removeItem(SESSION);
  return had;
}
