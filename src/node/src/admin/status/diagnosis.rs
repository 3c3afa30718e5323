//! Finds the problems of the local node and of the cluster.
//!
//! Each entry point examines one area, usually in a [`Snapshot`], and adds its findings to a
//! [`ProblemSet`]:
//!
//! - `check_connections`, `check_disk`, `check_power_fencing`, `check_tie_breaker`,
//!   `check_identity` and `check_director` find the local node's problems, which are also sent to
//!   its peers.
//! - `check_cluster`, `check_vips` and `check_services` find the cluster's problems, which every
//!   node derives itself.

use super::problem_kind::{ProblemKind, ProblemSet, TakeoverObstacle};
use super::snapshot::Snapshot;
use super::standing::{RankedMember, Standing, Standings};
use crate::admin::status::report::Guarantee;
use crate::checks::health::ServiceStatus;
use crate::checks::track::{TrackHandle, TrackState};
use crate::cluster::facts::RAFT_ERROR;
use crate::cluster::history::Problem;
use crate::cluster::settings::Drift;
use crate::failover::GateStatus;
use hamesh_config::{NotifyTrigger, VipMode};
use hamesh_director::{DirectorProblem, InstanceStatus, InterfaceStatus};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::placement::LanReachability;
use hamesh_fencing::power::Stage;
use hamesh_gate::lease_now;
use hamesh_gossip::live_facts;
use hamesh_kernel::address::find_unassigned;
use hamesh_mesh::pki::authority::expires_at;
use hamesh_mesh::pki::identity::Identity;
use hamesh_mesh::transport::lease_address;
use hamesh_mesh::wall_now;
use hamesh_state::command::{NodeId, Role, public_name};
use hamesh_state::disk::DiskHealth;
use hamesh_state::state::Grant;
use hamesh_vrrp::router::StateKind;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// How long a packet from an external host is reported.
const PACKET_WARNING_DURATION: Duration = Duration::from_secs(10);
/// How long before its expiry the node's certificate is reported.
const CERTIFICATE_WARNING_PERIOD: Duration = Duration::from_hours(30 * 24);
/// How long before its expiry the CA certificate is reported.
const CA_WARNING_PERIOD: Duration = Duration::from_hours(365 * 24);
/// The smallest number of voters whose quorum survives the failure of one.
const MIN_REDUNDANT_VOTERS: usize = 3;

/// Adds the failed connections of the local node.
pub(super) fn check_connections(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let missing = missing_listen_addresses(snapshot);
    problems.extend(
        missing
            .iter()
            .copied()
            .map(ProblemKind::ListenAddressMissing),
    );
    if !snapshot.quorum && missing.len() == snapshot.config.node.address.listen().count() {
        // Without any address of its own, the node would report every peer as unreachable.
        problems.add(ProblemKind::NoMeshAddress);
        return;
    }

    check_quorum(snapshot, problems);
    check_members(snapshot, problems);
    check_lease_port(snapshot, problems);
    check_links(snapshot, problems);
}

/// Adds the most specific reason why the local node has no quorum.
fn check_quorum(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let Snapshot { state, voters, .. } = snapshot;
    if let Some(fault) = snapshot.log_fault {
        problems.add(ProblemKind::Rejoining(fault));
        return;
    }
    // The checks of power fencing and of the tie-breaker report a node that waits for its peer.
    if snapshot.quorum || snapshot.waits_for_peer() {
        return;
    }

    let unreachable = snapshot.node_names(voters.difference(&snapshot.participating));
    let dead_link = find_down_interface(snapshot);
    if let Some(voter) = snapshot.absent_sole_voter
        && dead_link.is_none()
    {
        problems.add(ProblemKind::SoleVoterAbsent(state.node_name(voter)));
    } else if unreachable.is_empty() {
        problems.add(ProblemKind::NoLeader);
    } else {
        problems.add(ProblemKind::NoQuorum {
            voters: voters.len(),
            unreachable,
            dead_link,
        });
    }
}

/// Adds the members that are unreachable, or whose version cannot read the Raft log.
fn check_members(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let state = &snapshot.state;
    // A member has incarnation 0 until its daemon has registered for the first time.
    let is_joining = |node: &NodeId| {
        let member = state.members.get(node);
        member.is_none_or(|member| member.incarnation == 0)
    };
    for (node, member) in &state.members {
        if !snapshot.reachable.contains(node) {
            problems.add(ProblemKind::NodeUnreachable {
                node: member.name.clone(),
                is_joining: is_joining(node) || is_joining(&snapshot.local),
            });
        }
    }

    let level = state.format_level();
    for (node, &supported) in &snapshot.levels {
        if supported.newest < level {
            problems.add(ProblemKind::FormatUnsupported {
                node: state.node_name(*node),
                level,
                supported,
            });
        }
    }
}

/// Adds the members that are connected on the mesh port, but not on the lease port.
fn check_lease_port(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let mut blocked = &snapshot.reachable - &snapshot.failover.lease_peers;
    blocked.remove(&snapshot.local);
    if blocked.is_empty() {
        return;
    }

    let port = lease_address(snapshot.config.node.address.first().listen).port();
    problems.add(ProblemKind::LeasePortBlocked {
        nodes: snapshot.node_names(&blocked),
        port,
    });

    if snapshot.quorum && !snapshot.has_lease_quorum() {
        problems.add(ProblemKind::NoLeaseQuorum { port });
    }
}

/// Adds each redundant link that is down to a member which is still connected over another link.
fn check_links(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let connected = &snapshot.reachable & &snapshot.failover.lease_peers;
    for (index, address) in snapshot.config.node.address.listen().enumerate() {
        let affected = connected
            .iter()
            .filter(|node| is_redundant_link_down(snapshot, **node, index));
        let nodes = snapshot.node_names(affected);
        if !nodes.is_empty() {
            problems.add(ProblemKind::LinkDown {
                number: index + 1,
                address,
                nodes,
            });
        }
    }
}

/// Whether there are several links to `node`, and the one at `index` is down.
fn is_redundant_link_down(snapshot: &Snapshot, node: NodeId, index: usize) -> bool {
    let Some(links) = snapshot.links.get(&node) else {
        return false;
    };
    links.len() > 1 && links.get(index).is_some_and(|link| !link.up)
}

/// Returns a VIP's interface that is down, if the node reaches no other member. The node's own
/// connection is then the likely cause.
fn find_down_interface(snapshot: &Snapshot) -> Option<String> {
    if snapshot.reachable.len() > 1 {
        return None;
    }

    let mut instances = snapshot.failover.director.instances.iter();
    let (name, _) = instances.find(|(_, instance)| instance.interface != InterfaceStatus::Up)?;
    Some(snapshot.config.instances.get(name)?.interface.clone())
}

/// Returns the addresses of `node.listen` that no interface has.
///
/// With `ip_nonlocal_bind`, the mesh can listen on such an address without an error.
fn missing_listen_addresses(snapshot: &Snapshot) -> Vec<IpAddr> {
    // Listing thousands of VIPs takes time, and a connection proves that its address exists.
    let is_fully_connected = snapshot.reachable.len() == snapshot.state.members.len()
        && snapshot.reachable.len() > 1
        && snapshot.links.values().flatten().all(|link| link.up);
    if is_fully_connected {
        return Vec::new();
    }

    let addresses = snapshot.config.node.address.listen();
    find_unassigned(addresses.map(|address| address.ip())).unwrap_or_default()
}

/// Adds the problems of the local node's disk.
pub(super) fn check_disk(disk: DiskHealth, problems: &mut ProblemSet) {
    if disk.space.is_some_and(|space| space.is_nearly_full()) {
        problems.add(ProblemKind::DiskNearlyFull);
    }

    match disk.fault {
        Some(fault) => problems.add(ProblemKind::DiskFailed(fault)),
        None if disk.is_slow() => problems.add(ProblemKind::DiskSlow(disk.write_time)),
        None => {}
    }
}

/// Adds the problems of the local node's power fencing.
pub(super) fn check_power_fencing(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let Some(settings) = &snapshot.config.power_fencing else {
        return;
    };

    if let Some(error) = &snapshot.power.error {
        problems.add(ProblemKind::PowerFencingFailed(error.clone()));
    }

    let peer = || settings.peer.clone();
    let Some(record) = snapshot.power.record else {
        problems.add(ProblemKind::PowerFencingInactive(peer()));
        return;
    };

    match record.stage {
        Stage::Booted => problems.add(ProblemKind::WaitingForPeer {
            peer: peer(),
            is_ready: record.is_ready(),
        }),
        Stage::PoweringOff { .. } | Stage::PeerOff => {
            problems.add(ProblemKind::PoweringOff(peer()));
        }
        Stage::Cleared if !record.peer_waits => {
            problems.add(ProblemKind::PeerWithoutPowerFencing(peer()));
        }
        Stage::Cleared if !record.agent_verified => {
            problems.add(ProblemKind::AgentUnverified(peer()));
        }
        Stage::Cleared => {}
    }
}

/// Adds the reasons why the tie-breaker does not, or would not, let the local node serve alone.
pub(super) fn check_tie_breaker(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let Snapshot {
        state,
        local,
        failover,
        ..
    } = snapshot;
    let (Some(status), Some(address), Some(peer)) = (
        failover.tie_breaker,
        state.tie_breaker,
        state.peer_of(*local),
    ) else {
        return;
    };

    if !status.is_answering {
        problems.add(ProblemKind::TieBreakerSilent(address));
    }

    if snapshot.waits_for_peer() && snapshot.log_fault.is_none() {
        let cause = if !status.is_answering {
            TakeoverObstacle::TieBreakerSilent
        } else if status.is_peer_active {
            TakeoverObstacle::PeerActive
        } else {
            TakeoverObstacle::NotReady
        };
        problems.add(ProblemKind::NoTakeover {
            peer: state.node_name(peer),
            cause,
        });
    }
}

/// Adds the problems with the local node's certificate and membership.
pub(super) fn check_identity(snapshot: &Snapshot, identity: &Identity, problems: &mut ProblemSet) {
    let now = wall_now();
    let expiry = expires_at(&identity.credentials().certificate).unwrap_or_default();
    if expiry < now {
        problems.add(ProblemKind::CertificateExpired(expiry));
    } else if expiry < now + CERTIFICATE_WARNING_PERIOD {
        problems.add(ProblemKind::CertificateExpiring(expiry));
    }

    if identity.credentials().is_rotating_ca() {
        problems.add(ProblemKind::CaRotationIncomplete);
    }

    if let Some(member) = snapshot.state.members.get(&snapshot.local)
        && member.role != snapshot.config.node.role
    {
        problems.add(ProblemKind::RoleMismatch(member.role));
    }
}

/// Adds the problems of the local node's gate and VRRP instances.
pub(super) fn check_director(
    snapshot: &Snapshot,
    trackers: &TrackHandle,
    problems: &mut ProblemSet,
) {
    if matches!(snapshot.failover.gate, Some(GateStatus::Disabled)) {
        problems.add(ProblemKind::GateDisabled);
    }
    problems.extend(lengthened_lease(snapshot));

    for problem in &snapshot.failover.director.problems {
        match problem {
            DirectorProblem::ClaimFailed(group, error) => {
                problems.add_for(
                    snapshot.config.instances_of(group),
                    ProblemKind::ClaimFailed(error.clone()),
                );
            }
            DirectorProblem::AddressesRejected { instance, .. } => {
                problems.add_for([instance.clone()], ProblemKind::Director(problem.clone()));
            }
            DirectorProblem::ArmFailed(_) | DirectorProblem::AddressInUse { .. } => {
                problems.add(ProblemKind::Director(problem.clone()));
            }
        }
    }

    for (name, instance) in &snapshot.failover.director.instances {
        for kind in instance_problems(snapshot, trackers, name, instance) {
            // A fault of one instance affects its whole sync group.
            let affected = if kind.is_fault() {
                snapshot.config.instances_of(&snapshot.group_of(name))
            } else {
                vec![name.clone()]
            };
            problems.add_for(affected, kind);
        }
    }
}

/// Reports that this node uses a longer lease than configured, after repeated losses.
fn lengthened_lease(snapshot: &Snapshot) -> Option<ProblemKind> {
    let Snapshot {
        config,
        state,
        failover,
        ..
    } = snapshot;

    let session = state.sessions.get(&failover.director.session?)?;
    if !session.lengthened {
        return None;
    }

    // The advice names a script that runs on becoming MASTER, because it may block the mesh.
    let instances = config.instances.values().map(|instance| &instance.notify);
    let mut notifiers = instances.chain(config.sync_groups.values().map(|group| &group.notify));
    let script = notifiers.find_map(|notify| {
        notify
            .scripts
            .get(&NotifyTrigger::Master)
            .or(notify.scripts.get(&NotifyTrigger::Any))
    });

    // Any local user can read the status, and the arguments may contain secrets.
    let master_script = script.and_then(|script| script.argv.first()).cloned();
    Some(ProblemKind::LeaseLengthened {
        ttl: session.ttl,
        configured: config.lease.ttl,
        master_script,
    })
}

/// Finds the problems of the local instance `name`.
fn instance_problems(
    snapshot: &Snapshot,
    trackers: &TrackHandle,
    name: &str,
    instance: &InstanceStatus,
) -> Vec<ProblemKind> {
    let now = lease_now();
    let holder = snapshot.state.holder_node(&snapshot.group_of(name));
    let mut problems = Vec::new();

    // The end of a lease cannot be committed without a quorum, so the state still names this node
    // as the holder. Only this problem records when service stopped.
    if !snapshot.quorum && !instance.gate_open && holder == Some(snapshot.local) {
        problems.push(ProblemKind::LeaseExpired);
    }

    check_interfaces(snapshot, name, instance, &mut problems);
    check_trackers(trackers, name, instance, &mut problems);

    // A standby that requests a held lease has missed the holder's advertisements. That does not
    // apply in guard mode, where a node requests the lease whenever its keepalived is MASTER.
    if let Some(holder) = holder
        && holder != snapshot.local
        && snapshot.quorum
        && !snapshot.config.node.guard
        && instance.vrrp.state.kind() == StateKind::Claiming
        && snapshot.mode_of(name) == VipMode::Vrrp
    {
        problems.push(ProblemKind::NoAdverts(snapshot.state.node_name(holder)));
    }

    if instance.path_degraded {
        problems.push(ProblemKind::PathDegraded);
    }
    if instance.failed_removals > 0 {
        problems.push(ProblemKind::RemovalFailed);
    }

    check_packets(snapshot, name, instance, now, &mut problems);
    problems
}

/// Adds the interfaces of an instance that are down, missing or on the wrong LAN.
fn check_interfaces(
    snapshot: &Snapshot,
    name: &str,
    instance: &InstanceStatus,
    problems: &mut Vec<ProblemKind>,
) {
    if let Some(config) = snapshot.config.instances.get(name) {
        let primary = config.interface.clone();
        if let Some(peer) = instance.off_lan {
            problems.push(ProblemKind::OffLan {
                interface: primary.clone(),
                peer: snapshot.state.node_name(peer),
            });
        }

        match instance.interface {
            InterfaceStatus::Up => {}
            InterfaceStatus::Down => problems.push(ProblemKind::InterfaceDown {
                name: primary,
                family: config.family,
            }),
            InterfaceStatus::Absent => problems.push(ProblemKind::InterfaceMissing(primary)),
        }
    }

    for interface in &instance.unavailable_interfaces {
        problems.push(ProblemKind::SecondaryInterfaceDown(interface.clone()));
    }
}

/// Adds the trackers that fail, or that keep the instance in FAULT until they have a result.
fn check_trackers(
    trackers: &TrackHandle,
    name: &str,
    instance: &InstanceStatus,
    problems: &mut Vec<ProblemKind>,
) {
    for track in trackers.status(name) {
        if track.failing {
            problems.push(ProblemKind::Tracker(track));
        } else if track.state == TrackState::Unknown
            && instance.vrrp.state.kind() == StateKind::Fault
        {
            problems.push(ProblemKind::TrackerPending(track.object));
        }
    }

    if instance.services_pending {
        problems.push(ProblemKind::TrackerPending(
            "the health check of the real servers".to_owned(),
        ));
    }
}

/// Adds the discarded advertisements, address conflicts and external MASTERs seen recently.
fn check_packets(
    snapshot: &Snapshot,
    name: &str,
    instance: &InstanceStatus,
    now: LeaseInstant,
    problems: &mut Vec<ProblemKind>,
) {
    let discards = instance
        .recent_discards
        .within(now, PACKET_WARNING_DURATION);
    for (sender, reason) in discards {
        problems.push(ProblemKind::AdvertsDiscarded {
            sender,
            reason: *reason,
        });
    }

    if let Some(conflict) = instance.conflict
        && now.since(conflict.last_seen) < PACKET_WARNING_DURATION
    {
        problems.push(ProblemKind::AddressConflict {
            mac: conflict.mac,
            address: conflict.address,
        });
    }

    let has_holder = snapshot.quorum && snapshot.state.holder(&snapshot.group_of(name)).is_some();
    let senders = instance
        .external_masters
        .within(now, PACKET_WARNING_DURATION);
    for (sender, master) in senders {
        let members = find_unidentified_directors(snapshot, name);
        if !members.is_empty() {
            problems.push(ProblemKind::UnidentifiedMaster {
                sender,
                priority: master.priority,
                members,
            });
            continue;
        }

        problems.push(ProblemKind::ExternalMaster {
            sender,
            priority: master.priority,
            has_holder,
            accepted: master.accepted,
        });
    }
}

/// Returns the directors that may be advertising `vip`, and whose source addresses gossip has not
/// delivered. A node that starts without a connection to them cannot recognise their packets.
fn find_unidentified_directors(snapshot: &Snapshot, vip: &str) -> Vec<String> {
    let holder = snapshot.state.holder_node(&snapshot.group_of(vip));

    let mut names = Vec::new();
    for (&node, member) in &snapshot.state.members {
        // Without a quorum, the replicated state may not show the current holder.
        let may_hold = member.role == Role::Director && (!snapshot.quorum || holder == Some(node));
        if may_hold && node != snapshot.local && !snapshot.facts.contains_key(&node) {
            names.push(member.name.clone());
        }
    }
    names
}

/// Adds the problems of the members and their configurations.
pub(super) fn check_cluster(snapshot: &Snapshot, identity: &Identity, problems: &mut ProblemSet) {
    let Snapshot { state, facts, .. } = snapshot;
    for (node, facts) in facts {
        if let Some(cause) = RAFT_ERROR.read(&facts.values) {
            problems.add(ProblemKind::RaftStopped {
                node: state.node_name(*node),
                cause: cause.clone(),
            });
        }
    }

    check_voters(snapshot, problems);
    for member in state.members.values().filter(|member| member.drained) {
        problems.add(ProblemKind::Drained(member.name.clone()));
    }

    check_drift(snapshot, problems);
    if let Some((revision, _)) = state.revisions.pending() {
        problems.add(ProblemKind::RevisionPending(revision.number));
    }

    check_upgrade(snapshot, problems);

    let ca_expiry = identity.credentials().ca_expiry();
    if ca_expiry < wall_now() + CA_WARNING_PERIOD {
        problems.add(ProblemKind::CaExpiring(ca_expiry));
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
        problems.add(ProblemKind::UpgradeNotFinalized { level, upgraded });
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
        problems.add(ProblemKind::ConfigDrift {
            setting,
            nodes_by_value,
        });
    }

    let settings = drift.file_settings;
    if !settings.is_empty() {
        let groups = drift
            .file_groups
            .iter()
            .map(|nodes| snapshot.node_names(nodes).join(", "))
            .collect();
        problems.add(ProblemKind::FileDrift { settings, groups });
    }
}

/// Adds the members that lag, and the reasons why the quorum would not survive the next failure.
fn check_voters(snapshot: &Snapshot, problems: &mut ProblemSet) {
    for node in snapshot.node_names(&snapshot.lagging) {
        problems.add(ProblemKind::NodeLagging(node));
    }

    if snapshot.voters.len() < MIN_REDUNDANT_VOTERS {
        if snapshot.guarantee() == Guarantee::Quorum {
            let state = &snapshot.state;
            problems.add(ProblemKind::TooFewVoters {
                members: state.members.len(),
                is_pair: state.is_pair(),
            });
        }
        return;
    }

    // The lack of a quorum on either port is a problem of its own.
    if !snapshot.quorum || !snapshot.has_lease_quorum() {
        return;
    }

    let unusable = snapshot.node_names(&snapshot.unusable_voters());
    match snapshot.failure_margin() {
        None => problems.add(ProblemKind::NoFailover { unusable }),
        Some(0) if !unusable.is_empty() => problems.add(ProblemKind::NoFailureMargin { unusable }),
        Some(_) => {}
    }
}

/// Adds the VIPs that are not served, or that would not survive a failure.
///
/// `node_problems` are the problems of all reachable nodes.
pub(super) fn check_vips(
    snapshot: &Snapshot,
    standings: &Standings<'_>,
    node_problems: &[Problem],
    problems: &mut ProblemSet,
) {
    // Without a quorum, the replicated state is too old to judge the VIPs by.
    if !snapshot.quorum {
        return;
    }

    let served_externally: BTreeSet<_> = node_problems
        .iter()
        .filter(|problem| problem.code == Problem::EXTERNAL_MASTER)
        .flat_map(|problem| &problem.vips)
        .map(String::as_str)
        .collect();

    for vip in snapshot.vip_names() {
        let mut add = |kind| problems.add_for([vip.to_owned()], kind);
        let ranking = standings.rank(vip);

        let has_external_master = served_externally.contains(vip);
        if let Some(kind) = find_holder_problem(snapshot, vip, &ranking, has_external_master) {
            add(kind);
        }

        let grant = snapshot.state.holder(&snapshot.group_of(vip));
        if let Some(grant) = grant {
            for member in &ranking {
                if let Some(kind) = find_standby_problem(snapshot, vip, member, grant) {
                    add(kind);
                }
            }
        }

        if let Some(kind) = find_name_mismatch(snapshot, vip) {
            add(kind);
        }
    }
}

/// Reports that `vip` has no holder, cannot leave a failed holder, or depends on a single node.
fn find_holder_problem(
    snapshot: &Snapshot,
    vip: &str,
    ranking: &[RankedMember<'_>],
    has_external_master: bool,
) -> Option<ProblemKind> {
    let holders = snapshot.holders(vip);
    let mode = snapshot.mode_of(vip);

    if holders.is_empty() && !has_external_master {
        return Some(match mode {
            VipMode::Anycast => ProblemKind::NotAnnounced,
            VipMode::Vrrp | VipMode::Routed => ProblemKind::NoHolder,
        });
    }

    if snapshot.failure_margin().is_none()
        && let [holder] = holders[..]
        && snapshot.is_absent(holder)
    {
        return Some(ProblemKind::FailoverBlocked {
            holder: snapshot.state.node_name(holder),
            unusable: snapshot.node_names(&snapshot.unusable_voters()),
        });
    }

    if holders.len() <= 1 && !ranking.iter().any(|member| member.is_standby()) {
        return Some(match mode {
            VipMode::Anycast => ProblemKind::SingleAnnouncer,
            VipMode::Vrrp | VipMode::Routed => ProblemKind::NoStandby,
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
) -> Option<ProblemKind> {
    if matches!(member.standing, Standing::DefinitionMismatch)
        && let Some(candidate) = member.candidate
    {
        return Some(ProblemKind::DefinitionMismatch {
            node: member.name.to_owned(),
            candidate: candidate.definition.clone(),
            holder: grant.definition.clone(),
        });
    }

    let link = snapshot.peer_links().get(vip, member.id)?;
    let is_unreachable = link.up
        && !matches!(member.standing, Standing::Holder)
        && link.reachability.is_holder_unreachable();
    if !is_unreachable {
        return None;
    }

    Some(ProblemKind::HolderUnreachable {
        holder: snapshot.state.session_owner(grant.sid),
        standby: member.name.to_owned(),
        interface: link.interface.clone(),
        isolated: link.reachability == LanReachability::Isolated,
    })
}

/// Finds the first address of `vip` that is held under a name that this node does not know.
fn find_name_mismatch(snapshot: &Snapshot, vip: &str) -> Option<ProblemKind> {
    let addresses = snapshot.config.instances.get(vip)?.definition().addresses;
    for address in addresses {
        let Some(remote) = snapshot.group_holding(address) else {
            continue;
        };

        let is_known =
            public_name(remote) == vip || !snapshot.config.instances_of(remote).is_empty();
        if !is_known && let Some(grant) = snapshot.state.holder(remote) {
            return Some(ProblemKind::NameMismatch {
                remote: public_name(remote).to_owned(),
                holder: snapshot.state.session_owner(grant.sid),
                address,
            });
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
pub(super) fn check_services(
    snapshot: &Snapshot,
    services: &[ServiceStatus],
    problems: &mut ProblemSet,
) {
    for service in services {
        // The checks of a standby that has lost its own network path say nothing about the service.
        if let Some(vip) = &service.vip
            && is_cut_off_standby(snapshot, vip)
        {
            continue;
        }

        let name = service.name.clone();
        let down = service.server_counts.down;
        let total = service.server_counts.total();
        if !service.quorum {
            problems.add_for(
                service.vip.clone(),
                ProblemKind::ServiceDown {
                    service: name,
                    down,
                    total,
                },
            );
        } else if down > 0 {
            problems.add_for(
                service.vip.clone(),
                ProblemKind::ServersDown {
                    service: name,
                    down,
                    total,
                },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::status::fixtures::{LB1, LB2, LB3, TestCluster, VIP};
    use hamesh_state::command::Command;

    /// Runs the checks that need only a snapshot. Returns the problems ordered by code.
    fn diagnose(snapshot: &Snapshot) -> Vec<Problem> {
        let mut node = ProblemSet::default();
        check_connections(snapshot, &mut node);
        check_power_fencing(snapshot, &mut node);
        check_tie_breaker(snapshot, &mut node);
        let mut problems: Vec<_> = node.problems(Some("lb1")).collect();

        let mut cluster = ProblemSet::default();
        check_voters(snapshot, &mut cluster);
        check_vips(
            snapshot,
            &Standings::new(snapshot, &problems),
            &problems,
            &mut cluster,
        );
        problems.extend(cluster.problems(None));

        problems.sort_by_key(|problem| problem.code.clone());
        problems
    }

    fn codes(problems: &[Problem]) -> Vec<&str> {
        problems.iter().map(|problem| &*problem.code).collect()
    }

    #[test]
    fn healthy_cluster_has_no_problem() {
        let problems = diagnose(&TestCluster::with_holder(LB2).snapshot());
        assert!(problems.is_empty(), "{problems:?}");
    }

    #[test]
    fn unreachable_voter_ends_the_failure_margin() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.disconnect(LB3);

        let problems = diagnose(&cluster.snapshot());
        assert_eq!(codes(&problems), ["no_failure_margin", "node_unreachable"]);
        assert_eq!(problems[1].message, "cannot reach lb3");
    }

    #[test]
    fn lost_quorum_hides_the_problems_of_vips() {
        let mut cluster = TestCluster::without_holder();
        cluster.disconnect(LB2);
        cluster.disconnect(LB3);

        let problems = diagnose(&cluster.snapshot());
        assert_eq!(
            codes(&problems),
            ["no_quorum", "node_unreachable", "node_unreachable"]
        );
        assert_eq!(
            problems[0].message,
            "has no quorum: it reaches 1 of 3 voters"
        );
    }

    #[test]
    fn connected_voters_without_leader_have_no_quorum() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.leader = None;

        let problems = diagnose(&cluster.snapshot());
        assert_eq!(codes(&problems), ["no_quorum"]);
        assert_eq!(
            problems[0].message,
            "has no quorum: no leader has been elected"
        );
    }

    #[test]
    fn lease_port_blocked_to_all_peers_ends_the_lease_quorum() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.block_lease_port(LB2);
        cluster.block_lease_port(LB3);

        let problems = diagnose(&cluster.snapshot());
        assert_eq!(codes(&problems), ["lease_port_blocked", "no_lease_quorum"]);
        assert_eq!(
            problems[0].message,
            "cannot reach the lease port of lb2, lb3"
        );
    }

    #[test]
    fn vip_without_holder_is_reported() {
        let problems = diagnose(&TestCluster::without_holder().snapshot());
        assert_eq!(codes(&problems), ["no_holder"]);
        assert_eq!(problems[0].vips, [VIP]);
    }

    #[test]
    fn drained_node_is_no_standby() {
        let drain = |node| Command::Drain {
            node,
            drained: true,
        };
        let mut cluster = TestCluster::with_holder(LB2);

        cluster.apply(&drain(LB1));
        let problems = diagnose(&cluster.snapshot());
        assert!(problems.is_empty(), "{problems:?}");

        cluster.apply(&drain(LB3));
        let problems = diagnose(&cluster.snapshot());
        assert_eq!(codes(&problems), ["no_standby"]);
        assert_eq!(problems[0].vips, [VIP]);
    }

    #[test]
    fn lagging_voter_blocks_the_failover_from_an_unreachable_holder() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.disconnect(LB2);
        let mut snapshot = cluster.snapshot();
        snapshot.lagging.insert(LB3);

        let problems = diagnose(&snapshot);
        assert_eq!(
            codes(&problems),
            [
                "no_failure_margin",
                "no_holder",
                "node_lagging",
                "node_unreachable"
            ]
        );
        assert_eq!(
            problems[1].message,
            "its holder lb2 is unreachable, and too few voters are in service for a failover"
        );
    }

    #[test]
    fn unknown_sender_may_be_the_holder_or_without_a_quorum_any_director() {
        let suspects =
            |cluster: &TestCluster| find_unidentified_directors(&cluster.snapshot(), VIP);
        assert!(suspects(&TestCluster::without_holder()).is_empty());
        assert_eq!(suspects(&TestCluster::with_holder(LB2)), ["lb2"]);

        let mut cluster = TestCluster::with_holder(LB1);
        assert!(suspects(&cluster).is_empty());

        cluster.disconnect(LB2);
        cluster.disconnect(LB3);
        assert_eq!(suspects(&cluster), ["lb2", "lb3"]);
    }

    #[test]
    fn member_is_joining_until_it_has_registered() {
        let is_joining = |snapshot: &Snapshot| {
            let mut problems = ProblemSet::default();
            check_members(snapshot, &mut problems);
            let kind = problems.by_summary().next().unwrap().kind;
            matches!(
                kind,
                ProblemKind::NodeUnreachable {
                    is_joining: true,
                    ..
                }
            )
        };
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.disconnect(LB3);
        let mut snapshot = cluster.snapshot();
        assert!(!is_joining(&snapshot));

        let state = std::sync::Arc::make_mut(&mut snapshot.state);
        state.members.get_mut(&LB3).unwrap().incarnation = 0;
        assert!(is_joining(&snapshot));
    }
}
