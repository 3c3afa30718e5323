//! This node's evidence that the holder of a VIP serves it, for the history and the timeline.

use super::conclusions::is_evidently_down;
use super::snapshot::Snapshot;
use crate::cluster::history::Evidence;
use crate::cluster::leases::lease_mode;
use hamesh_config::VipMode;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_state::command::GroupName;
use jiff::Timestamp;
use std::collections::BTreeMap;

/// Collects the evidence about each group that has a holder. `now` and `time` are the same instant.
pub(super) fn sample_evidence(
    snapshot: &Snapshot,
    now: LeaseInstant,
    time: Timestamp,
) -> BTreeMap<GroupName, Evidence> {
    let mut sample = BTreeMap::new();
    for group in snapshot.state.groups.keys() {
        if let Some(evidence) = find_evidence(snapshot, group, now, time) {
            sample.insert(group.clone(), evidence);
        }
    }
    sample
}

/// Returns `None` if `group` has no holder, or is one of several that announce an anycast VIP.
pub(super) fn find_evidence(
    snapshot: &Snapshot,
    group: &str,
    now: LeaseInstant,
    time: Timestamp,
) -> Option<Evidence> {
    let state = &snapshot.state;
    let grant = state.holder(group)?;
    let session = state.sessions.get(&grant.sid)?;
    if lease_mode(group, &grant.definition) == VipMode::Anycast {
        return None;
    }

    let director = &snapshot.failover.director;
    let vips = snapshot.config.instances_of(group);
    let vip = vips.first().map_or(group, String::as_str);
    let served_at = match director.instances.get(vip) {
        Some(own) if own.gate_open => director.lease_remaining.map(|remaining| time + remaining),
        Some(own) => own.vrrp.advertised_at.map(|at| time - now.since(at)),
        None => None,
    };

    let links = snapshot.links.get(&session.node).into_iter().flatten();
    let silence = links.filter_map(|link| link.silence).min();
    let silence = silence.filter(|_| snapshot.reports_session(session.node, grant.sid));

    let has_quorum = snapshot.has_quorum();
    Some(Evidence {
        token: grant.token.0,
        holder: state.node_name(session.node),
        served_at,
        heard_at: silence.map(|silence| time - silence),
        is_down: session.is_fenced() || (!has_quorum && is_evidently_down(snapshot, vip)),
        is_unattended: !has_quorum
            && !session.is_fenced()
            && !snapshot.reachable.contains(&session.node),
    })
}
