// Which nodes serve a VIP. A VRRP or routed VIP has one holder, and every director can announce an anycast VIP.

import { formatList } from "./format.js";

/**
 * The fields of `GET /v1/status` that the typed modules use. `status/report.rs` describes them.
 * @typedef {object} Status
 * @property {string} node
 * @property {{ quorum: boolean }} cluster
 * @property {Member[]} nodes
 * @property {Vip[]} vips
 */

/**
 * @typedef {object} Member
 * @property {string} name
 * @property {"director" | "witness"} role
 * @property {boolean} drained
 * @property {string | null} drain_risk
 */

/**
 * @typedef {object} Vip
 * @property {string} name
 * @property {"vrrp" | "routed" | "anycast"} mode
 * @property {string | null} sync
 * @property {string | null} holder
 * @property {string[]} announced_by
 * @property {string | null} external_master
 * @property {"served" | "clients_failing" | "down" | "unreachable" | "unknown"} availability
 * @property {{ state: "not_tested" | "ok" | "pending" | "failing" }} clients
 * @property {string | null} pinned
 * @property {string[]} standbys
 * @property {string[]} directors
 * @property {string[]} other_role
 * @property {boolean | null} survives_next_failure
 * @property {{ node: string, reason: string }[]} faults
 */

/**
 * A witness holds no VIPs, runs no checks, and refuses commands.
 * @param {Status} status
 * @param {string} name By default, the node that serves the dashboard.
 */
export function isWitness(status, name = status.node) {
  return status.nodes.some((node) => node.name === name && node.role === "witness");
}

/** @param {Vip} vip */
export function isAnycast(vip) {
  return vip.mode === "anycast";
}

/**
 * The names of the nodes that hold a lease for `vip`.
 * @param {Vip} vip
 */
export function holders(vip) {
  return vip.holder ? [vip.holder] : vip.announced_by;
}

/**
 * Completes a sentence that starts with the name of `vip`. A holder need not serve, and may be dead.
 * @param {Vip} vip
 */
export function describePlacement(vip) {
  const names = formatList(holders(vip));
  if (isDown(vip)) return "is down";
  if (isUnreachable(vip)) return "is not reachable from this node";
  if (vip.external_master && (!names || mayBeDown(vip))) return `is on ${vip.external_master} (external)`;
  if (failsClients(vip)) return `is on ${names}, but its client check fails`;
  if (isActive(vip)) return `is on ${names}`;
  return names ? `may be down, and was last on ${names}` : "may be down";
}

/**
 * Whether the failure of one node can take `vip` down, by leaving it without a working standby or a quorum.
 * @param {Vip} vip
 */
export function isExposed(vip) {
  return vip.survives_next_failure === false;
}

/**
 * Whether a node answers for `vip`, whatever its client check finds.
 * @param {Vip} vip
 */
export function isActive(vip) {
  return vip.availability === "served" || failsClients(vip);
}

/** @param {Vip} vip */
export function isDown(vip) {
  return vip.availability === "down";
}

/**
 * Whether a node holds `vip`, but a client check fails on every director that reaches that node.
 * @param {Vip} vip
 */
export function failsClients(vip) {
  return vip.availability === "clients_failing";
}

/**
 * Whether a client check fails on any director. Unless `failsClients` applies too, that is only a warning.
 * @param {Vip} vip
 */
export function hasFailingCheck(vip) {
  return vip.clients.state === "failing";
}

/**
 * Whether this node has no quorum and cannot reach `vip`. That is no proof of an outage: this node may be cut off.
 * @param {Vip} vip
 */
export function isUnreachable(vip) {
  return vip.availability === "unreachable";
}

/**
 * Whether this node cannot determine if any node serves `vip`.
 * @param {Vip} vip
 */
export function mayBeDown(vip) {
  return vip.availability === "unknown";
}
