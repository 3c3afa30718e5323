//! Relates the leases in the replicated state to VIPs.
//!
//! These functions do not use the configuration, because a witness may have none.

use hamesh_config::VipMode;
use hamesh_state::command::{GroupDefinition, NodeId, public_name, split_anycast_group};
use hamesh_state::state::State;

/// The mode of the VIP that `group` leases. For a sync group, that of its first member.
pub fn lease_mode(group: &str, definition: &GroupDefinition) -> VipMode {
    // VRRP has no VRID 0, which therefore marks a VIP that is announced as a route.
    if definition.vrid != 0 {
        VipMode::Vrrp
    } else if split_anycast_group(group).is_some() {
        VipMode::Anycast
    } else {
        VipMode::Routed
    }
}

/// The directors that announce the anycast VIP `vip`, ordered by name. Empty for the other modes.
pub fn anycast_holders(state: &State, vip: &str) -> Vec<NodeId> {
    state
        .anycast_groups(vip)
        .filter_map(|(group, _)| state.holder_node(group))
        .collect()
}

/// Whether another director holds a lease for the same anycast VIP as `group`.
pub fn has_other_holder(state: &State, group: &str) -> bool {
    state
        .anycast_groups(public_name(group))
        .any(|(other, lease)| other != group && lease.holder.is_some())
}
