// Which nodes serve a VIP. A VRRP or routed VIP has one holder, and every director can announce an anycast VIP.

export function isAnycast(vip) {
  return vip.mode === "anycast";
}

/** The names of the nodes that hold a lease for `vip`. */
export function holders(vip) {
  return vip.holder ? [vip.holder] : vip.announced_by;
}

/** Whether the failure of one node can take `vip` down, by leaving it without a working standby or a quorum. */
export function isExposed(vip) {
  return vip.survives_next_failure === false;
}

/** `served` is null if the node cannot determine it. */
export function isDown(vip) {
  return vip.served === false;
}
