// Which nodes serve a VIP. A VRRP or routed VIP has one holder, and every director can announce an anycast VIP.

import { formatList } from "./format.js";

/**
 * The fields of `GET /v1/status` that the typed modules use. `status/report.rs` describes them.
 * @typedef {object} Status
 * @property {string} node
 * @property {{ quorum: boolean }} cluster
 * @property {Member[]} nodes
 * @property {Vip[]} vips
 * @property {{ code: string, severity: "info" | "warning" | "critical", vips: string[] }[]} problems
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
 * @property {boolean | null} served
 * @property {string | null} pinned
 * @property {string[]} standbys
 * @property {boolean | null} survives_next_failure
 * @property {{ node: string, reason: string }[]} faults
 */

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
  if (vip.external_master && (!names || vip.served === null)) return `is on ${vip.external_master} (external)`;
  if (vip.served) return `is on ${names}`;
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
 * `served` is null if the node cannot determine it.
 * @param {Vip} vip
 */
export function isDown(vip) {
  return vip.served === false;
}

/**
 * The VIPs whose client check fails critically. A node holds them, but clients are not served.
 * @param {Status} status
 */
export function vipsFailingClients(status) {
  const failures = status.problems.filter(
    ({ code, severity }) => code === "client_check_failed" && severity === "critical",
  );
  const names = new Set(failures.flatMap((problem) => problem.vips));
  return status.vips.filter((vip) => names.has(vip.name) && !isDown(vip));
}

/**
 * Whether this node cannot determine if any node serves `vip`.
 * @param {Vip} vip
 */
export function mayBeDown(vip) {
  return vip.served === null;
}
