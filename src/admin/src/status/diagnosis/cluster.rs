//! Finds the problems of the cluster, its VIPs and its services. Every node derives them itself.

use crate::status::catalogue::{self, Occurrence, ProblemSet, VoterRemedy};
use crate::status::clients::ClientTests;
use crate::status::report::Guarantee;
use crate::status::snapshot::Snapshot;
use crate::status::standing::{RankedMember, Standing, Standings};
use hamesh_balancer::health::ServiceStatus;
use hamesh_config::VipMode;
use hamesh_director::InterfaceStatus;
use hamesh_fencing::placement::LanReachability;
use hamesh_gossip::live_facts;
use hamesh_node::cluster::facts::RAFT_ERROR;
use hamesh_node::cluster::lost_changes::find_lost_changes;
use hamesh_node::cluster::settings::Drift;
use hamesh_node::problem::{Problem, ProblemCode};
use hamesh_state::command::public_name;
use hamesh_state::state::Grant;
use hamesh_state::voters::{MIN_REDUNDANT_VOTERS, restored_with_witness};
use std::collections::BTreeSet;

/// Adds the problems of the members and their configurations.
pub fn check_cluster(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let Snapshot { state, facts, .. } = snapshot;
    for (node, facts) in facts {
        if let Some(cause) = RAFT_ERROR.read(&facts.values) {
            problems.add(catalogue::raft_stopped(&state.node_name(*node), cause));
        }
    }

    check_voters(snapshot, problems);
    for member in state.members.values().filter(|member| member.drained) {
        problems.add(catalogue::drained(&member.name));
    }

    check_drift(snapshot, problems);
    if let Some((revision, _)) = state.revisions.pending() {
        problems.add(catalogue::revision_pending(revision.number));
    }

    check_lost_changes(snapshot, problems);
    check_upgrade(snapshot, problems);
}

fn check_lost_changes(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let is_configured = |service: &String| snapshot.config.services.contains_key(service);
    for change in find_lost_changes(&snapshot.state) {
        if change.service.as_ref().is_none_or(is_configured) {
            problems.add(catalogue::change_lost(change));
        }
    }
}

/// Adds the members that support a newer format than the cluster uses.
fn check_upgrade(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let state = &snapshot.state;
    let level = state.format_level();
    let upgraded = snapshot
        .levels
        .iter()
        .filter(|(_, supported)| supported.newest > level)
        .map(|(node, _)| node);
    let upgraded = snapshot.node_names(upgraded);
    // A node that has just joined has not applied the cluster's level yet.
    if !upgraded.is_empty() && state.members.contains_key(&snapshot.local) {
        problems.add(catalogue::upgrade_not_finalized(level, &upgraded));
    }
}

/// Adds the settings that differ between the members.
fn check_drift(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let drift = Drift::find(&live_facts(&snapshot.facts));
    for (setting, values) in drift.values {
        let nodes_by_value = values
            .into_iter()
            .map(|(value, nodes)| (value, snapshot.node_names(&nodes)))
            .collect();
        problems.add(catalogue::config_drift(&setting, &nodes_by_value));
    }

    let settings = drift.file_settings;
    if !settings.is_empty() {
        let groups: Vec<_> = drift
            .file_groups
            .iter()
            .map(|nodes| snapshot.node_names(nodes).join(", "))
            .collect();
        problems.add(catalogue::file_drift(&settings, &groups));
    }
}

/// Adds the members that lag, and the reasons why the quorum would not survive the next failure.
pub(super) fn check_voters(snapshot: &Snapshot, problems: &mut ProblemSet) {
    for node in snapshot.node_names(&snapshot.lagging) {
        problems.add(catalogue::node_lagging(&node));
    }

    if snapshot.voters.len() < MIN_REDUNDANT_VOTERS {
        let state = &snapshot.state;
        if let Some(choice) = state.pending_tie_breaker()
            && state.is_pair()
            && snapshot.guarantee() == Guarantee::Quorum
        {
            let is_suspended = state.suspended_tie_breaker.is_some();
            problems.add(catalogue::tie_breaker_pending(choice, is_suspended));
        } else if snapshot.guarantee() == Guarantee::Quorum && !snapshot.is_first_migrated() {
            problems.add(catalogue::too_few_voters(
                choose_voter_remedy(snapshot),
                is_last_voter(snapshot).then(|| state.node_name(snapshot.local)),
            ));
        }
        return;
    }

    // The lack of a quorum on either port is a problem of its own.
    if snapshot.quorum_obstacle().is_some() {
        return;
    }

    let unusable = snapshot.node_names(&snapshot.unusable_voters());
    match snapshot.failure_margin() {
        None => problems.add(catalogue::no_failover(&unusable)),
        Some(0) if !unusable.is_empty() => {
            let found = catalogue::no_failure_margin(&unusable, &snapshot.absent_members());

            // The problems of those voters do not show that a removal would restore the failover.
            let is_pair_left = snapshot.reachable.len() == 2;
            if is_pair_left && snapshot.state.chosen_tie_breaker().is_some() {
                problems.add(found);
            } else {
                problems.add(found.consequence());
            }
        }
        Some(_) => {}
    }
}

fn choose_voter_remedy(snapshot: &Snapshot) -> VoterRemedy {
    let absent = snapshot.absent_members();
    if snapshot.state.is_pair() {
        VoterRemedy::ProtectPair
    } else if snapshot.state.members.len() < MIN_REDUNDANT_VOTERS {
        VoterRemedy::AddMember
    } else if absent.is_empty() {
        VoterRemedy::AwaitPromotion
    } else {
        VoterRemedy::ReturnOrRemove(absent)
    }
}

/// Whether this node has the only vote while a member is away, and would keep it when it stops.
fn is_last_voter(snapshot: &Snapshot) -> bool {
    let Snapshot {
        state,
        voters,
        reachable,
        ..
    } = snapshot;

    *voters == [snapshot.local].into()
        && reachable.len() < state.members.len()
        && restored_with_witness(state, voters, reachable).is_none()
}

/// Adds the VIPs that are not served, or that would not survive a failure.
///
/// `node_problems` are the problems of all reachable nodes.
pub fn check_vips(
    snapshot: &Snapshot,
    standings: &Standings<'_>,
    node_problems: &[Problem],
    problems: &mut ProblemSet,
) {
    // Without a quorum, the replicated state is too old to judge the VIPs by.
    if !snapshot.has_quorum() {
        return;
    }

    let served_externally: BTreeSet<_> = node_problems
        .iter()
        .filter(|problem| problem.code == ProblemCode::ExternalMaster)
        .flat_map(|problem| &problem.vips)
        .map(String::as_str)
        .collect();

    for vip in snapshot.vip_names() {
        let ranking = standings.rank(vip);

        let has_external_master = served_externally.contains(vip);
        match find_holder_problem(snapshot, standings, vip, &ranking, has_external_master) {
            Some(found) if is_explained_by_nodes(&ranking) => {
                problems.add_for([vip.to_owned()], found.consequence());
            }
            Some(found) => problems.add_for([vip.to_owned()], found),
            None => {}
        }

        check_standbys(snapshot, vip, &ranking, problems);

        if let Some(found) = find_name_mismatch(snapshot, vip) {
            problems.add_for([vip.to_owned()], found);
        }
    }
}

/// Adds the client checks of `vips` that fail.
pub fn check_clients<'a>(
    snapshot: &Snapshot,
    vips: impl IntoIterator<Item = &'a str>,
    problems: &mut ProblemSet,
) {
    for vip in vips {
        for found in ClientTests::of(snapshot, vip).problems() {
            problems.add_for([vip.to_owned()], found);
        }
    }
}

/// Adds the differences between the holder of `vip` and the other members.
fn check_standbys(
    snapshot: &Snapshot,
    vip: &str,
    ranking: &[RankedMember<'_>],
    problems: &mut ProblemSet,
) {
    let group = snapshot.group_of(vip);
    let Some(grant) = snapshot.state.holder(&group) else {
        return;
    };

    for member in ranking {
        if let Some(found) = find_standby_problem(snapshot, vip, member, grant) {
            problems.add_for([vip.to_owned()], found);
        }
    }
}

/// Whether the nodes' own problems explain why a VIP lacks a holder or a standby.
///
/// They do if every director besides the holder is unreachable, drained, in FAULT or the like.
fn is_explained_by_nodes(ranking: &[RankedMember<'_>]) -> bool {
    let mut has_problem = false;
    for member in ranking {
        match member.standing {
            Standing::Holder | Standing::Witness | Standing::NotConfigured => {}
            Standing::Unreachable
            | Standing::CannotRenew(_)
            | Standing::Lagging
            | Standing::Drained
            | Standing::Fault(_)
            | Standing::OtherRole(_)
            | Standing::DefinitionMismatch { .. } => has_problem = true,
            Standing::Standby
            | Standing::Unknown
            | Standing::NoQuorum
            | Standing::NoSession
            | Standing::NotCandidate
            | Standing::Refused(_) => return false,
        }
    }
    has_problem
}

/// Reports that `vip` has no holder, cannot leave a failed holder, or depends on a single node.
fn find_holder_problem(
    snapshot: &Snapshot,
    standings: &Standings<'_>,
    vip: &str,
    ranking: &[RankedMember<'_>],
    has_external_master: bool,
) -> Option<Occurrence> {
    let holders = snapshot.holders(vip);
    let mode = snapshot.mode_of(vip);

    if holders.is_empty() && !has_external_master {
        return Some(match mode {
            VipMode::Anycast => catalogue::not_announced(vip),
            VipMode::Vrrp | VipMode::Routed => catalogue::no_holder(vip),
        });
    }

    // Raft still grants a lease while the lease port is blocked, but the lease never becomes valid.
    if let [holder] = &snapshot.node_names(&holders)[..]
        && standings.cannot_renew(holder)
    {
        return Some(catalogue::holder_cannot_renew(holder));
    }

    if snapshot.failure_margin().is_none()
        && let [holder] = holders[..]
        && snapshot.is_absent(holder)
    {
        return Some(catalogue::failover_lacks_voters(
            &snapshot.state.node_name(holder),
            &snapshot.node_names(&snapshot.unusable_voters()),
        ));
    }

    if let [holder] = holders[..]
        && standings.waits_for_disks(vip, holder, ranking)
    {
        return Some(catalogue::failover_awaits_disks(
            &snapshot.state.node_name(holder),
            &snapshot.node_names(standings.stalling_voters()),
        ));
    }

    if !has_external_master && snapshot.has_running_holder(vip) == Some(false) {
        return Some(catalogue::holder_restarted(&snapshot.node_names(&holders)));
    }

    if holders.len() <= 1 && !ranking.iter().any(|member| member.is_standby()) {
        return Some(match mode {
            VipMode::Anycast => catalogue::single_announcer(vip),
            VipMode::Vrrp if snapshot.is_first_migrated() => catalogue::unknown_standby(),
            VipMode::Vrrp | VipMode::Routed => catalogue::no_standby(vip),
        });
    }

    None
}

/// Compares `member` with the holder of `grant`: its definition of `vip`, and its LAN connectivity.
fn find_standby_problem(
    snapshot: &Snapshot,
    vip: &str,
    member: &RankedMember<'_>,
    grant: &Grant,
) -> Option<Occurrence> {
    if matches!(member.standing, Standing::DefinitionMismatch { .. })
        && let Some(candidate) = member.candidate
    {
        return Some(catalogue::definition_mismatch(
            member.name,
            &candidate.definition,
            &grant.definition,
        ));
    }

    // The directors probe the holder that their log names.
    if snapshot.inherited.contains(&*snapshot.group_of(vip)) {
        return None;
    }

    let link = snapshot.peer_links().get(vip, member.id)?;
    let is_unreachable = link.up
        && !matches!(member.standing, Standing::Holder)
        && link.reachability.is_holder_unreachable();
    if !is_unreachable {
        return None;
    }

    Some(catalogue::holder_unreachable(
        vip,
        &snapshot.state.session_owner(grant.sid),
        member.name,
        &link.interface,
        link.reachability == LanReachability::Isolated,
    ))
}

/// Finds the first address of `vip` that is held under a name that this node does not know.
fn find_name_mismatch(snapshot: &Snapshot, vip: &str) -> Option<Occurrence> {
    let addresses = snapshot.config.instances.get(vip)?.definition().addresses;
    for address in addresses {
        let Some(remote) = snapshot.group_holding(address) else {
            continue;
        };

        let is_known =
            public_name(remote) == vip || !snapshot.config.instances_of(remote).is_empty();
        if !is_known && let Some(grant) = snapshot.state.holder(remote) {
            return Some(catalogue::name_mismatch(
                public_name(remote),
                &snapshot.state.session_owner(grant.sid),
                address,
            ));
        }
    }

    None
}

/// Whether the local node does not serve `vip`, and has a degraded path or no working interface.
fn is_cut_off_standby(snapshot: &Snapshot, vip: &str) -> bool {
    let Some(instance) = snapshot.failover.director.instances.get(vip) else {
        return false;
    };
    !instance.gate_open && (instance.path_degraded || instance.interface != InterfaceStatus::Up)
}

/// Adds the services that have failed real servers.
pub fn check_services(snapshot: &Snapshot, services: &[ServiceStatus], problems: &mut ProblemSet) {
    for service in services {
        // A standby that has lost its own network path fails its checks even if the service works.
        if let Some(vip) = &service.vip
            && is_cut_off_standby(snapshot, vip)
        {
            continue;
        }

        let down = service.server_counts.down;
        let drained = service.server_counts.drained;
        let total = service.server_counts.total();
        if !service.quorum {
            problems.add_for(
                service.vip.clone(),
                catalogue::service_down(&service.name, down, drained, total),
            );
        } else if down > 0 {
            problems.add_for(
                service.vip.clone(),
                catalogue::servers_down(&service.name, down, drained, total),
            );
        }

        for director in &service.awaited_directors {
            let problem = catalogue::server_awaits_director(&service.name, director);
            problems.add_for(service.vip.clone(), problem);
        }
    }
}
