// Which nodes serve a VIP. A VRRP or routed VIP has one holder, and every director can announce an anycast VIP.

import { formatList } from "./format.js";

export function isAnycast(vip) {
  return vip.mode === "anycast";
}

/** The names of the nodes that hold a lease for `vip`. */
export function holders(vip) {
  return vip.holder ? [vip.holder] : vip.announced_by;
}

/** Completes a sentence that starts with the name of `vip`. A holder need not serve, and may be dead. */
export function describePlacement(vip) {
  const names = formatList(holders(vip));
  if (isDown(vip)) return "is down";
  if (vip.external_master && (!names || vip.served === null)) return `is on ${vip.external_master} (external)`;
  if (vip.served) return `is on ${names}`;
  return names ? `may be down, and was last on ${names}` : "may be down";
}

/** Whether the failure of one node can take `vip` down, by leaving it without a working standby or a quorum. */
export function isExposed(vip) {
  return vip.survives_next_failure === false;
}

/** `served` is null if the node cannot determine it. */
export function isDown(vip) {
  return vip.served === false;
}

/** The VIPs whose client check fails critically. A node holds them, but clients are not served. */
export function vipsFailingClients(status) {
  const failures = status.problems.filter(
    ({ code, severity }) => code === "client_check_failed" && severity === "critical",
  );
  const names = new Set(failures.flatMap((problem) => problem.vips));
  return status.vips.filter((vip) => names.has(vip.name) && !isDown(vip));
}

/** Whether this node cannot determine if any node serves `vip`. */
export function mayBeDown(vip) {
  return vip.served === null;
}
