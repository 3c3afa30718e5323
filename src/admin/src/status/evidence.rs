//! This node's evidence that the holder of a VIP serves it, for the history and the timeline.

use super::conclusions::is_evidently_down;
use super::snapshot::Snapshot;
use hamesh_config::VipMode;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_node::cluster::facts::LINK_STATES;
use hamesh_node::cluster::history::Evidence;
use hamesh_node::cluster::leases::lease_mode;
use hamesh_state::command::{GroupName, NodeId, SessionId};
use hamesh_vrrp::router::StateKind;
use jiff::Timestamp;
use std::collections::BTreeMap;
use std::net::IpAddr;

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

    let has_quorum = snapshot.has_quorum();
    let mut evidence = Evidence {
        token: grant.token.0,
        holder: state.node_name(session.node),
        node: session.node,
        is_local: session.node == snapshot.local,
        sid: grant.sid,
        ttl: session.ttl,
        served_at: None,
        serving_since: None,
        replaced_at: None,
        heard_at: find_last_packet(snapshot, session.node, grant.sid, time),
        is_absent: snapshot.is_absent(session.node),
        has_quorum,
        is_down: session.is_fenced() || (!has_quorum && is_evidently_down(snapshot, vip)),
        is_unattended: !has_quorum
            && !session.is_fenced()
            && !snapshot.reachable.contains(&session.node),
    };

    // A witness has only the mesh.
    let Some(own) = director.instances.get(vip) else {
        return Some(evidence);
    };

    let advertised_at = own.vrrp.advertised_at.map(|at| time - now.since(at));
    let source = own.vrrp.advertised_by;
    let sender = source.and_then(|source| find_sender(snapshot, vip, session.node, source));
    if own.gate_open && session.node == snapshot.local {
        evidence.served_at = director.lease_remaining.map(|remaining| time + remaining);
        if own.vrrp.state.kind() == StateKind::Master {
            evidence.serving_since = Some(Timestamp::UNIX_EPOCH + own.last_transition);
        }
    } else {
        match sender {
            Some(node) if node == session.node => {
                evidence.served_at = advertised_at;
                evidence.serving_since = advertised_at;
            }
            Some(_) => evidence.replaced_at = advertised_at,
            // Gossip omits a failed director, which may be this holder or the previous one.
            None => evidence.served_at = advertised_at,
        }
    }
    Some(evidence)
}

/// When the last packet arrived on the mesh from the process of `node` that has the session `sid`.
/// `time` is the time of the snapshot.
pub(super) fn find_last_packet(
    snapshot: &Snapshot,
    node: NodeId,
    sid: SessionId,
    time: Timestamp,
) -> Option<Timestamp> {
    if !snapshot.reports_session(node, sid) {
        return None;
    }

    let links = snapshot.links.get(&node)?;
    let silence = links.iter().filter_map(|link| link.silence).min()?;
    Some(time - silence)
}

/// The live director that advertises `vip` from `source`. If several do, `holder` is preferred.
fn find_sender(snapshot: &Snapshot, vip: &str, holder: NodeId, source: IpAddr) -> Option<NodeId> {
    let has_source = |node: &NodeId| {
        // `Snapshot::peer_links` would copy the links of all instances and directors.
        let facts = snapshot.facts.get(node).filter(|facts| facts.alive);
        let link = facts.and_then(|facts| LINK_STATES.read(&facts.values, vip));
        link.is_some_and(|link| link.address == Some(source))
    };

    let members = snapshot.state.members.keys().copied();
    std::iter::once(holder).chain(members).find(has_source)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::fixtures::{LB2, LB3, TestCluster, VIP};
    use hamesh_state::paths::LinkState;
    use std::time::Duration;

    #[test]
    fn advertisement_of_the_heir_is_not_taken_for_that_of_the_holder() {
        let [holder, heir, unknown] = [2, 3, 9].map(|host| IpAddr::from([203, 0, 113, host]));
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.report_source(LB3, heir);
        let senders = |cluster: &TestCluster| {
            [holder, heir, unknown].map(|source| find_sender(&cluster.snapshot(), VIP, LB2, source))
        };

        // Gossip omits the address of a holder that has failed.
        assert_eq!(senders(&cluster), [None, Some(LB3), None]);
        cluster.report_source(LB2, holder);
        assert_eq!(senders(&cluster), [Some(LB2), Some(LB3), None]);
    }

    #[test]
    fn node_without_advertisements_has_the_last_packet_of_the_holders_process() {
        let time = Timestamp::UNIX_EPOCH;
        let silence = Duration::from_secs(2);
        let last_sign = |cluster: &TestCluster| {
            let mut snapshot = cluster.snapshot();
            let link = LinkState {
                address: "10.0.0.12:7112".parse().unwrap(),
                up: true,
                silence: Some(silence),
            };
            snapshot.links.insert(LB2, vec![link]);

            let evidence = find_evidence(&snapshot, VIP, LeaseInstant::default(), time);
            evidence.unwrap().last_sign()
        };

        let mut cluster = TestCluster::with_holder(LB2);
        cluster.report_session(LB2, cluster.session(LB2));
        assert_eq!(last_sign(&cluster), Some(time - silence));

        cluster.restart(LB2);
        assert_eq!(last_sign(&cluster), None);
    }
}
