//! Relates the leases in the replicated state to VIPs. Needs no configuration, which a witness may
//! lack.

use hamesh_config::VipMode;
use hamesh_state::command::{GroupDefinition, NodeId, split_anycast_group};
use hamesh_state::state::State;

/// The name by which operators know the lease of `group`: `web` for `web@lb1`, and otherwise
/// `group` itself.
pub fn public_name(group: &str) -> &str {
    split_anycast_group(group).map_or(group, |(vip, _)| vip)
}

/// The mode of the VIP that `group` leases. For a sync group, that of its first member.
pub fn lease_mode(group: &str, definition: &GroupDefinition) -> VipMode {
    match (definition.vrid, split_anycast_group(group)) {
        (0, Some(_)) => VipMode::Anycast,
        (0, None) => VipMode::Routed,
        _ => VipMode::Vrrp,
    }
}

/// The directors that announce the anycast VIP `vip`, ordered by name. Empty for the other modes.
pub fn anycast_holders(state: &State, vip: &str) -> Vec<NodeId> {
    state
        .anycast_groups(vip)
        .filter_map(|(group, _)| state.holder_node(group))
        .collect()
}

/// Whether another director also holds a lease for the VIP of `group`, which is possible only with
/// anycast.
pub fn has_other_holder(state: &State, group: &str) -> bool {
    state
        .anycast_groups(public_name(group))
        .any(|(other, lease)| other != group && lease.holder.is_some())
}
