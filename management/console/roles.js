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

/** Events and health checks name the volumes of all pools. @param {Caller} caller */
export function maySeeAllPools({ role }) {
  return role !== "volume-operator";
}
