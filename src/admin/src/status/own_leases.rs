//! Describes the leases of this node, for the detection of interruptions.

use super::snapshot::Snapshot;
use hamesh_director::GateLapse;
use hamesh_node::cluster::history::{HeldGroup, Lapse, LeaseSample};
use hamesh_node::cluster::leases::has_other_holder;
use hamesh_state::command::FencingToken;
use std::collections::BTreeMap;

pub(super) fn sample_leases(snapshot: &Snapshot) -> LeaseSample {
    let state = &snapshot.state;
    let mut groups = BTreeMap::new();
    for group in state.groups.keys() {
        if state.holder_node(group) == Some(snapshot.local)
            && let Some(grant) = state.holder(group)
            && let Some(held) = sample_group(snapshot, group, grant.token)
        {
            groups.insert(group.clone(), held);
        }
    }

    let director = &snapshot.failover.director;
    let lapse = director.last_lapse.as_ref();
    LeaseSample {
        groups,
        is_valid: director.lease_remaining.is_some_and(|it| !it.is_zero()),
        lapse: lapse.map(|lapse| sample_lapse(snapshot, lapse)),
        ttl: snapshot.config.lease.ttl,
    }
}

fn sample_lapse(snapshot: &Snapshot, lapse: &GateLapse) -> Lapse {
    let mut groups = BTreeMap::new();
    for (group, token) in &lapse.groups {
        // The event of a failover has its outage.
        let holder = snapshot.state.holder_node(group);
        if holder.is_some_and(|holder| holder != snapshot.local) {
            continue;
        }
        let Some(held) = sample_group(snapshot, group, *token) else {
            continue;
        };

        let mut instances = held.vips.iter().map(|vip| &snapshot.config.instances[vip]);
        if !instances.any(|instance| instance.serves_without_quorum) {
            groups.insert(group.clone(), held);
        }
    }

    Lapse {
        start: lapse.start,
        end: lapse.end,
        groups,
    }
}

/// Describes the lease of `group` with `token`, if this node runs the group's instances.
fn sample_group(snapshot: &Snapshot, group: &str, token: FencingToken) -> Option<HeldGroup> {
    let vips = snapshot.config.instances_of(group);
    let first = vips.first()?;
    let instance = snapshot.failover.director.instances.get(first)?;

    Some(HeldGroup {
        token: token.0,
        is_served: instance.gate_open,
        mode: snapshot.mode_of(first),
        has_other_holder: has_other_holder(&snapshot.state, group),
        vips,
    })
}
