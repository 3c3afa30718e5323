// Which nodes serve a VIP. A VRRP or routed VIP has one holder, and every director can announce an anycast VIP.

export function isAnycast(vip) {
  return vip.mode === "anycast";
}

/** The names of the nodes that hold a lease for `vip`. */
export function holders(vip) {
  return vip.holder ? [vip.holder] : vip.announced_by;
}

/** The names of the nodes that serve `vip` or could take over. */
export function eligibleNodes(vip) {
  return [...holders(vip), ...vip.standbys];
}

/** Whether another node would serve `vip` if one holder failed. */
export function isRedundant(vip) {
  return holders(vip).length > 1 || vip.standbys.length > 0;
}

/** Whether the failure of one node can take `vip` down, by leaving it without a standby or without a quorum. */
export function isExposed(vip) {
  return vip.single_points_of_failure.length > 0;
}
