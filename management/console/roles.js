// What a role may do. The cluster enforces it; the console only hides what would be refused.

/** @typedef {import("./api.js").Caller} Caller */

/** An open cluster has no roles, and allows everything. @param {Caller} caller */
export function mayAdminister({ role }) {
  return role === null || role === "administrator";
}

/** @param {Caller} caller */
export function mayChangeVolumes(caller) {
  return mayAdminister(caller) || caller.role === "volume-operator";
}

/**
 * Returns a test of whether the caller's role and the volume's kind allow an operation. The cluster lists the latter.
 * @param {Caller} caller @param {import("./api.js").Volume} volume @returns {(operation: import("./api.js").Operation) => boolean}
 */
export function allowed(caller, { allows }) {
  return (operation) => mayChangeVolumes(caller) && allows.includes(operation);
}

/** Events and health checks name the volumes of all pools. @param {Caller} caller */
export function maySeeAllPools({ role }) {
  return role !== "volume-operator" && role !== "replication";
}
