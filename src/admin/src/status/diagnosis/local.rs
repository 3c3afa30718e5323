//! Finds the problems of the local node, which are also sent to its peers.

use crate::status::catalogue::{self, LocalFault, Occurrence, ProblemSet, TakeoverObstacle};
use crate::status::conclusions::{find_unidentified_directors, is_omitted_by_peer};
use crate::status::connection;
use crate::status::report::{Guarantee, QuorumObstacle};
use crate::status::snapshot::{PACKET_WARNING_DURATION, Snapshot};
use hamesh_config::{Config, VipMode};
use hamesh_director::{DirectorProblem, InstanceStatus, InterfaceStatus};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::power::Stage;
use hamesh_fencing::tie_breaker::{self, Defect};
use hamesh_kernel::address::{find_unassigned, is_local};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::process::find_stopped;
use hamesh_mesh::pki::identity::Identity;
use hamesh_mesh::transport::{FailureCause, lease_address};
use hamesh_model::event;
use hamesh_model::resource_status::Statuses;
use hamesh_model::text::list_first;
use hamesh_node::balancing::pool_task::{LookupProblem, LookupProblems};
use hamesh_node::checks::bfd::SessionStatus;
use hamesh_node::checks::track::{TrackHandle, TrackState};
use hamesh_node::failover::GateStatus;
use hamesh_node::failover::RejectedEntry;
use hamesh_node::host::privsep::ScriptFailures;
use hamesh_state::command::WallTime;
use hamesh_state::command::{NodeId, Role};
use hamesh_state::disk::DiskHealth;
use hamesh_state::pool::ServerList;
use hamesh_trust::program::hide_arguments;
use hamesh_vrrp::neighbour::format_mac;
use hamesh_vrrp::router::StateKind;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::net::{IpAddr, SocketAddr};

/// The most real servers that one message names.
const MAX_LISTED_SERVERS: usize = 3;
/// The most VIPs that one message names.
const MAX_LISTED_ADDRESSES: usize = 8;

/// Adds the failed connections of the local node.
pub fn check_connections(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let missing = missing_listen_addresses(snapshot);
    problems.extend(
        missing
            .iter()
            .copied()
            .map(catalogue::listen_address_missing),
    );
    if !snapshot.has_quorum() && missing.len() == snapshot.config.node.address.listen().count() {
        // Without any address of its own, the node would report every peer as unreachable.
        problems.add(catalogue::no_mesh_address());
        return;
    }

    if is_alone_at_new_address(snapshot) {
        // The peers have probably moved too, so the failures at their old addresses would mislead.
        problems.add(catalogue::address_changed());
        return;
    }

    problems.extend(diagnose_missing_quorum(snapshot));
    check_members(snapshot, problems);
    check_lease_port(snapshot, problems);
    check_links(snapshot, problems);
}

/// Whether the local node reaches no member, and could therefore not register its new address.
fn is_alone_at_new_address(snapshot: &Snapshot) -> bool {
    let registered = snapshot.state.members.get(&snapshot.local);
    let has_moved = registered.is_some_and(|own| own.address != snapshot.config.node.address);
    let lacks_members = matches!(
        snapshot.quorum_obstacle(),
        Some(QuorumObstacle::VotersMissing | QuorumObstacle::WaitingForPeer)
    );

    has_moved && lacks_members && snapshot.reachable.len() == 1
}

/// Returns the most specific reason why the local node has no quorum.
fn diagnose_missing_quorum(snapshot: &Snapshot) -> Option<Occurrence> {
    let problem = match snapshot.quorum_obstacle()? {
        QuorumObstacle::Rejoining => return snapshot.log_fault.map(catalogue::rejoining),
        // `check_lease_port` reports this.
        QuorumObstacle::LeasePortBlocked => return None,
        // The checks of power fencing and of the tie-breaker report this.
        QuorumObstacle::WaitingForPeer => None,
        QuorumObstacle::VotersMissing => Some(describe_missing_voters(snapshot)),
        QuorumObstacle::NoLeader => Some(catalogue::no_leader()),
    };

    let local_fault = find_local_fault(snapshot).map(catalogue::cut_off);
    local_fault.or(problem)
}

fn describe_missing_voters(snapshot: &Snapshot) -> Occurrence {
    let Snapshot {
        state,
        voters,
        reachable,
        participants,
        lagging,
        ..
    } = snapshot;

    match participants.absent_sole_voter {
        Some(voter) => {
            let has_fence_agent = snapshot.guarantee() == Guarantee::PowerFencing;
            catalogue::sole_voter_absent(&state.node_name(voter), has_fence_agent)
        }
        None => {
            let rejoining = reachable - &participants.nodes;
            catalogue::no_quorum(
                voters.len(),
                &snapshot.node_names(voters.difference(reachable)),
                &snapshot.node_names(voters.intersection(&(lagging | &rejoining))),
            )
        }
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
            problems.add(catalogue::node_unreachable(
                &member.name,
                &snapshot.failure_of(*node, member),
                is_joining(node) || is_joining(&snapshot.local),
            ));
        }
    }

    let level = state.format_level();
    for (node, &supported) in &snapshot.levels {
        if supported.newest < level {
            problems.add(catalogue::format_unsupported(
                state.node_name(*node),
                level,
                supported,
            ));
        }
    }
}

/// Adds the members that are connected on the mesh port, but not on the lease port.
fn check_lease_port(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let blocked = snapshot.peers_without_lease_port();
    if blocked.is_empty() {
        return;
    }

    let port = lease_address(snapshot.config.node.address.first().listen).port();
    problems.add(catalogue::lease_port_blocked(
        snapshot.node_names(&blocked),
        port,
    ));

    if snapshot.quorum_obstacle() == Some(QuorumObstacle::LeasePortBlocked) {
        problems.add(catalogue::no_lease_quorum(port));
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
            problems.add(catalogue::link_down(index + 1, address, nodes));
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

/// Returns the likely cause if the node reaches no other member because of a fault of its own.
pub(super) fn find_local_fault(snapshot: &Snapshot) -> Option<LocalFault> {
    if snapshot.reachable.len() > 1 || snapshot.state.members.len() <= 1 {
        return None;
    }
    if let Some(interface) = find_down_interface(snapshot) {
        return Some(LocalFault::InterfaceDown(interface));
    }

    // A single member may only have missed this node's join.
    let voters = snapshot.voters.iter().copied();
    if snapshot.is_quorum(
        &voters
            .filter(|node| snapshot.denies_membership(*node))
            .collect(),
    ) {
        return Some(LocalFault::Removed);
    }

    let mut failures = Vec::new();
    for &node in snapshot.state.members.keys() {
        if node != snapshot.local {
            failures.push(snapshot.last_error(node)?);
        }
    }

    let first = *failures.first()?;
    // The details of one cause, such as the text of a refusal, can differ between the peers.
    let cause = discriminant(&first.cause);
    let is_shared = failures
        .iter()
        .all(|other| discriminant(&other.cause) == cause);
    if !is_shared || !connection::is_local(&first.cause, failures.len()) {
        return None;
    }

    if first.cause.is_about_credentials() {
        return Some(LocalFault::OutdatedCredentials);
    }
    Some(LocalFault::Connections(first.clone()))
}

/// Returns a VIP's interface that is down.
fn find_down_interface(snapshot: &Snapshot) -> Option<String> {
    let mut instances = snapshot.failover.director.instances.iter();
    let (name, _) = instances.find(|(_, instance)| instance.interface != InterfaceStatus::Up)?;
    Some(snapshot.config.instances.get(name)?.interface.clone())
}

/// Returns the addresses of `node.listen` that no interface has.
///
/// With `ip_nonlocal_bind`, the mesh can listen on such an address without an error.
fn missing_listen_addresses(snapshot: &Snapshot) -> Vec<IpAddr> {
    // Connections outlast their address for a moment, so they are no evidence of it.
    let addresses = || snapshot.config.node.address.listen().map(|it| it.ip());

    // Listing thousands of VIPs takes time.
    if addresses().all(is_local) {
        return Vec::new();
    }
    find_unassigned(addresses()).unwrap_or_default()
}

/// Adds the problems of the local node's disk.
pub fn check_disk(disk: DiskHealth, problems: &mut ProblemSet) {
    if disk.space.is_some_and(|space| space.is_nearly_full()) {
        problems.add(catalogue::disk_nearly_full());
    }

    if let Some(fault) = disk.fault {
        problems.add(catalogue::disk_failed(fault));
    } else if let Some(error) = disk.directory_error {
        problems.add(catalogue::data_dir_unwritable(&error));
    } else if disk.is_slow() {
        problems.add(catalogue::disk_slow(disk.write_time));
    }
}

/// Adds the problems of the local node's power fencing.
pub fn check_power_fencing(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let Some(settings) = &snapshot.config.power_fencing else {
        return;
    };

    if let Some(error) = &snapshot.power.error {
        problems.add(catalogue::power_fencing_failed(error));
    }

    let peer = &settings.peer;
    let Some(record) = snapshot.power.record else {
        problems.add(catalogue::power_fencing_inactive(peer));
        return;
    };

    match record.stage {
        // The peer is probably running, so a recovery would be the wrong advice.
        Stage::Booted if is_alone_at_new_address(snapshot) => {}
        Stage::Booted => problems.add(catalogue::waiting_for_peer(peer, record.is_ready())),
        Stage::PeerOff if !snapshot.power.is_waiting => {}
        Stage::PoweringOff { .. } | Stage::PeerOff => {
            problems.add(catalogue::powering_off(peer));
        }
        Stage::Cleared if !record.peer_waits => {
            problems.add(catalogue::peer_without_power_fencing(peer));
        }
        Stage::Cleared if !record.agent_verified => {
            problems.add(catalogue::agent_unverified(peer));
        }
        Stage::Cleared => {}
    }
}

/// Adds the reasons why the tie-breaker does not, or would not, let the local node serve alone.
pub fn check_tie_breaker(snapshot: &Snapshot, problems: &mut ProblemSet) {
    let Snapshot {
        state,
        local,
        failover,
        ..
    } = snapshot;
    if let Some(mac) = failover.former_director {
        problems.add(catalogue::former_director(&format_mac(mac)));
    }

    let Some(status) = failover.tie_breaker else {
        return;
    };
    let Some(address) = state.tie_breaker else {
        return;
    };
    let Some(peer) = state.peer_of(*local) else {
        return;
    };

    let result = if status.has_failed {
        Some(Err(Defect::Silent))
    } else {
        status.last_rehearsal
    };
    match result {
        Some(Err(defect)) => problems.add(catalogue::tie_breaker_defect(address, defect)),
        Some(Ok(Some(risk))) => problems.add(catalogue::tie_breaker_risk(address, risk)),
        // A rehearsal needs the peer, whose absence is a problem of its own.
        None if status.stage == tie_breaker::Stage::Connected => {
            problems.add(catalogue::tie_breaker_untested(
                address,
                failover.former_director.is_some(),
            ));
        }
        Some(Ok(None)) | None => {}
    }

    // After a move to another subnet, the tie-breaker is silent although the peer is running.
    let is_explained =
        |cause| cause == TakeoverObstacle::TieBreakerSilent && is_alone_at_new_address(snapshot);
    if let Some(cause) = snapshot.takeover_obstacle()
        && !is_explained(cause)
    {
        let failure = snapshot.last_error(peer);
        problems.add(catalogue::no_takeover(
            &state.node_name(peer),
            cause,
            failure.is_some_and(|failure| failure.cause.is_about_credentials()),
        ));
    }

    for vip in failover.director.instances.keys() {
        if is_omitted_by_peer(snapshot, vip) {
            let found = catalogue::omitted_by_peer(&state.node_name(peer));
            problems.add_for([vip.clone()], found);
        }
    }
}

/// Reports an epoch that began by a clock that was ahead of the local one.
///
/// A new log continues at the clock, unless its node knows a higher token.
pub fn check_tokens(snapshot: &Snapshot, now: WallTime, problems: &mut ProblemSet) {
    if let Some(cluster) = &snapshot.state.cluster
        && cluster.epoch.is_ahead_of(now)
    {
        problems.add(catalogue::tokens_ahead(cluster.epoch.start_time()));
    }
}

/// Adds the problems with the local node's certificate and membership.
pub fn check_identity(snapshot: &Snapshot, identity: &Identity, problems: &mut ProblemSet) {
    if identity.credentials().is_rotating_ca() {
        problems.add(catalogue::ca_rotation_incomplete());
    }

    if let Some(member) = snapshot.state.members.get(&snapshot.local)
        && member.role != snapshot.config.node.role
    {
        problems.add(catalogue::role_mismatch(member.role));
    }
}

/// Adds the refused `clones`, except those whose machine has since joined as another member.
pub fn check_clones(
    snapshot: &Snapshot,
    clones: BTreeMap<NodeId, SocketAddr>,
    problems: &mut ProblemSet,
) {
    for (node, address) in clones {
        let has_joined = snapshot.state.members.iter().any(|(other, member)| {
            *other != node
                && snapshot.reachable.contains(other)
                && member.address.listen().any(|own| own == address)
        });
        if !has_joined {
            problems.add(catalogue::clone_refused(
                &snapshot.state.node_name(node),
                address,
            ));
        }
    }
}

/// Adds the problems of the local node's gate and VRRP instances.
pub fn check_director(snapshot: &Snapshot, trackers: &TrackHandle, problems: &mut ProblemSet) {
    if matches!(snapshot.failover.gate, Some(GateStatus::Disabled)) {
        problems.add(catalogue::gate_disabled());
    }
    if has_no_priority(&snapshot.config) {
        problems.add(catalogue::no_priority());
    }

    // A stopped keepalived has no problems with its instances either.
    let director = &snapshot.failover.director;
    if director.is_out_of_service {
        let instances = director.instances.keys().cloned();
        problems.add_for(instances, catalogue::out_of_service());
        return;
    }

    for problem in &director.problems {
        match problem {
            DirectorProblem::ClaimFailed(group, error) => {
                problems.add_for(
                    snapshot.config.instances_of(group),
                    catalogue::claim_failed(error),
                );
            }
            DirectorProblem::AddressesRejected { instance, .. } => {
                problems.add_for([instance.clone()], catalogue::director_problem(problem));
            }
            DirectorProblem::ArmFailed(_) | DirectorProblem::AddressInUse { .. } => {
                problems.add(catalogue::director_problem(problem));
            }
        }
    }

    for (name, instance) in &director.instances {
        for found in instance_problems(snapshot, trackers, name, instance) {
            // A fault of one instance affects its whole sync group.
            let affected = if found.problem.fault {
                snapshot.config.instances_of(&snapshot.group_of(name))
            } else {
                vec![name.clone()]
            };
            problems.add_for(affected, found);
        }
    }
}

/// Adds one problem for all `rejected` routes and rules.
pub fn check_routing(snapshot: &Snapshot, rejected: &[RejectedEntry], problems: &mut ProblemSet) {
    let Some((first, others)) = rejected.split_first() else {
        return;
    };
    let problem = catalogue::routing_rejected(&first.error, others.len());

    let mut affected = Vec::new();
    for (name, instance) in &snapshot.config.instances {
        if rejected
            .iter()
            .any(|it| instance.routing.includes(&it.entry))
        {
            affected.push(name.clone());
        }
    }

    if affected.is_empty() {
        problems.add(problem);
    } else {
        problems.add_for(affected, problem);
    }
}

/// Adds the tracked processes that exist, but are stopped. A tracker counts those as running.
pub fn check_processes(snapshot: &Snapshot, trackers: &TrackHandle, problems: &mut ProblemSet) {
    // Many instances can track one process.
    let mut stopped_pids = BTreeMap::new();
    for instance in snapshot.failover.director.instances.keys() {
        for (process, pids) in trackers.needed_processes(instance) {
            let name = hide_arguments(&process.command[0]);
            let stopped = stopped_pids
                .entry(process)
                .or_insert_with(|| find_stopped(&name, &pids));

            if !stopped.is_empty() {
                problems.add_for(
                    [instance.clone()],
                    catalogue::process_stopped(&name, stopped),
                );
            }
        }
    }
}

/// Adds the notify scripts that have failed for the VIPs of which this node is still MASTER.
pub fn check_scripts(snapshot: &Snapshot, failures: &ScriptFailures, problems: &mut ProblemSet) {
    let is_master = |vip: &String| {
        let instance = snapshot.failover.director.instances.get(vip);
        instance.is_some_and(|it| it.vrrp.state.kind() == StateKind::Master)
    };

    for (subject, failure) in failures {
        let vips = match subject {
            event::Subject::Instance(name) => vec![name.clone()],
            event::Subject::SyncGroup(name) => snapshot.config.instances_of(name),
        };
        if vips.iter().any(is_master) {
            problems.add_for(vips, catalogue::script_failed(failure));
        }
    }
}

/// Whether this node is a director that takes part in none of the configured VIPs or services.
fn has_no_priority(config: &Config) -> bool {
    let mut instances = config.instances.values();
    config.node.role == Role::Director
        && !config.instances.is_empty()
        && instances.all(|instance| instance.priority.is_none())
        && config.standalone_services().next().is_none()
}

/// Adds the BFD sessions that count as up only because their neighbour has shut them down.
pub fn check_bfd(sessions: &[SessionStatus], problems: &mut ProblemSet) {
    for session in sessions.iter().filter(|it| it.has_outdated_result()) {
        problems.add(catalogue::bfd_shut_down(&session.name));
    }
}

/// Adds the problems that the supervisor has found with the resources.
pub fn check_resources(statuses: &Statuses, problems: &mut ProblemSet) {
    for (instance, status) in statuses {
        for problem in &status.problems {
            problems.add_for([instance.clone()], catalogue::resource(problem));
        }
    }
}

/// Adds the problems of lookups, and the listed servers that the `effective` configuration lacks.
pub fn check_pools(
    snapshot: &Snapshot,
    effective: &Config,
    lookup_problems: LookupProblems,
    problems: &mut ProblemSet,
) {
    for ((service, name), problem) in lookup_problems {
        problems.add(match problem {
            LookupProblem::Failed(cause) => catalogue::lookup_failed(service, name, &cause),
            LookupProblem::Differs { proposer, servers } => catalogue::lookup_differs(
                service,
                name,
                &snapshot.state.node_name(proposer),
                &list_first(MAX_LISTED_SERVERS, servers),
            ),
        });
    }

    for (name, pool) in &snapshot.state.pools {
        let Some(service) = effective.services.get(name) else {
            continue;
        };

        let mut ignored: BTreeSet<_> = pool.lists.values().flat_map(ServerList::keys).collect();
        for server in &service.servers {
            ignored.remove(&server.address);
        }
        ignored.retain(|server| !pool.excluded.contains(server));

        if !ignored.is_empty() {
            problems.add(catalogue::servers_ignored(
                name,
                &list_first(MAX_LISTED_SERVERS, ignored),
            ));
        }
    }
}

/// Finds the problems of the local instance `name`.
fn instance_problems(
    snapshot: &Snapshot,
    trackers: &TrackHandle,
    name: &str,
    instance: &InstanceStatus,
) -> Vec<Occurrence> {
    let now = lease_now();
    let holder = snapshot.state.holder_node(&snapshot.group_of(name));
    let mut problems = Vec::new();

    // The end of a lease cannot be committed without a quorum, so the state still names this node
    // as the holder. Only this problem records when service stopped.
    if !instance.gate_open && holder == Some(snapshot.local) && !snapshot.has_quorum() {
        problems.push(catalogue::lease_expired());
    }

    check_interfaces(snapshot, name, instance, &mut problems);
    check_trackers(trackers, name, instance, &mut problems);

    let interval = snapshot.advert_interval(name);
    if let Some(holder) = holder
        && holder != snapshot.local
        && instance.misses_adverts(snapshot.config.lease.ttl, interval)
        && snapshot.has_quorum()
        && snapshot.mode_of(name) == VipMode::Vrrp
    {
        problems.push(catalogue::no_adverts(snapshot.state.node_name(holder)));
    }

    if instance.path_degraded {
        problems.push(catalogue::path_degraded());
    }
    if instance.failed_removals > 0 {
        problems.push(catalogue::removal_failed());
    }

    check_packets(snapshot, name, instance, now, &mut problems);
    problems
}

/// Adds the interfaces of an instance that are down, missing, unusable or on the wrong LAN.
fn check_interfaces(
    snapshot: &Snapshot,
    name: &str,
    instance: &InstanceStatus,
    problems: &mut Vec<Occurrence>,
) {
    let errors = &instance.interface_errors;
    for (name, error) in errors {
        problems.push(catalogue::interface_unusable(name.clone(), error));
    }

    if let Some(config) = snapshot.config.instances.get(name) {
        let primary = config.interface.clone();
        if let Some(peer) = instance.off_lan {
            problems.push(catalogue::off_lan(
                primary.clone(),
                &snapshot.state.node_name(peer),
            ));
        }

        match instance.interface {
            InterfaceStatus::Up => {}
            InterfaceStatus::Down => {
                problems.push(catalogue::interface_down(primary, config.family));
            }
            InterfaceStatus::Absent if errors.contains_key(&primary) => {}
            InterfaceStatus::Absent => problems.push(catalogue::interface_missing(primary)),
        }
    }

    for interface in &instance.unavailable_interfaces {
        if !errors.contains_key(interface) {
            problems.push(catalogue::secondary_interface_down(interface.clone()));
        }
    }
}

/// Adds the trackers that fail, or that keep the instance in FAULT until they have a result.
fn check_trackers(
    trackers: &TrackHandle,
    name: &str,
    instance: &InstanceStatus,
    problems: &mut Vec<Occurrence>,
) {
    for track in trackers.status(name) {
        if track.failing {
            problems.push(catalogue::tracker(track));
        } else if track.fault {
            problems.push(catalogue::other_role(&track.object));
        } else if track.state == TrackState::Unknown
            && instance.vrrp.state.kind() == StateKind::Fault
        {
            problems.push(catalogue::tracker_pending(&track.object));
        }
    }

    if instance.services_pending {
        problems.push(catalogue::tracker_pending(
            "the health check of the real servers",
        ));
    }
}

/// Adds the discarded advertisements, address conflicts and other MASTERs seen recently.
fn check_packets(
    snapshot: &Snapshot,
    name: &str,
    instance: &InstanceStatus,
    now: LeaseInstant,
    problems: &mut Vec<Occurrence>,
) {
    let discards = instance
        .recent_discards
        .within(now, PACKET_WARNING_DURATION);
    for (sender, reason) in discards {
        problems.push(catalogue::adverts_discarded(sender, *reason));
    }

    if let Some(master) = instance.vrrp.followed_router()
        && let Some(mismatch) = master.mismatch
    {
        problems.push(catalogue::incompatible_router(master.source, mismatch));
    }

    if let Some(conflict) = instance.conflict
        && conflict.is_confirmed
        && now.since(conflict.last_seen) < PACKET_WARNING_DURATION
    {
        problems.push(catalogue::address_conflict(conflict.mac, conflict.address));
    }

    problems.extend(instance.proxy.map(catalogue::arp_proxy));

    check_absent_members(snapshot, instance, now, problems);

    let senders = instance
        .external_masters
        .within(now, PACKET_WARNING_DURATION);
    for (sender, master) in senders {
        let members = find_unidentified_directors(snapshot, name);
        if !members.is_empty() {
            problems.push(catalogue::unidentified_master(
                sender,
                master.priority,
                &members,
            ));
            continue;
        }

        let has_holder =
            snapshot.has_quorum() && snapshot.state.holder(&snapshot.group_of(name)).is_some();
        if has_holder && instance.has_replaced(master, snapshot.advert_interval(name)) {
            continue;
        }

        problems.push(catalogue::external_master(
            sender,
            master.priority,
            has_holder,
            master.accepted,
        ));
        if let Some(node) = find_member_host(snapshot, instance, sender) {
            problems.push(catalogue::keepalived_on_member(node, sender));
        }

        let is_followed = instance.vrrp.state.followed_master() == Some(sender);
        if !has_holder && is_followed && !instance.unadvertised.is_empty() {
            problems.push(catalogue::addresses_unserved(
                sender,
                &list_first(MAX_LISTED_ADDRESSES, &instance.unadvertised),
            ));
        }

        let config = snapshot.config.instances.get(name);
        if !has_holder && config.is_some_and(|config| config.is_real_server()) {
            problems.push(catalogue::external_director(sender));
        }
    }
}

/// Adds the disconnected members whose hosts answer for the VIPs of `instance`.
fn check_absent_members(
    snapshot: &Snapshot,
    instance: &InstanceStatus,
    now: LeaseInstant,
    problems: &mut Vec<Occurrence>,
) {
    let is_recent = |time| now.since(time) < PACKET_WARNING_DURATION;

    for (&node, member) in &instance.absent_members {
        if member.replied_at.is_some_and(is_recent) {
            problems.extend(diagnose_responder(snapshot, node));
        }
    }
}

/// Explains a reply for a VIP with the MAC address of `node`. Only a host that is up can have sent
/// it.
fn diagnose_responder(snapshot: &Snapshot, node: NodeId) -> Option<Occurrence> {
    if !snapshot.is_absent(node) {
        return None;
    }

    let name = snapshot.state.members.get(&node)?.name.clone();
    let cause = &snapshot.last_error(node)?.cause;
    if matches!(cause, FailureCause::PortClosed | FailureCause::Dropped) {
        Some(catalogue::answers_without_lease(name))
    } else {
        Some(catalogue::outdated_arp_entry(name))
    }
}

/// Returns the name of the disconnected member whose host is the external router `sender`, unless
/// that host belongs to another cluster now.
///
/// Without a quorum, that member may have been granted the lease.
fn find_member_host(
    snapshot: &Snapshot,
    instance: &InstanceStatus,
    sender: IpAddr,
) -> Option<String> {
    if !snapshot.has_quorum() {
        return None;
    }

    let (_, member) = snapshot.state.members.iter().find(|(node, member)| {
        let record = instance.absent_members.get(node);
        // After a restart, this node knows only the member's mesh addresses.
        let is_sender = record.is_some_and(|record| record.keepalived_source() == Some(sender))
            || member
                .address
                .listen()
                .any(|address| address.ip() == sender);
        let runs_hamesh = snapshot
            .last_error(**node)
            .is_some_and(|failure| failure.cause == FailureCause::OtherCluster);
        is_sender && member.role == Role::Director && snapshot.is_absent(**node) && !runs_hamesh
    })?;
    Some(member.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::catalogue::Recording;
    use crate::status::fixtures::{LB1, LB2, LB3, TestCluster, VIP};
    use std::assert_matches;

    #[test]
    fn node_counts_as_removed_once_a_quorum_denies_its_membership() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.fail(LB2, FailureCause::NotMember);
        cluster.fail(LB3, FailureCause::TimedOut);
        assert!(find_local_fault(&cluster.snapshot()).is_none());

        cluster.fail(LB3, FailureCause::NotMember);
        assert_matches!(
            find_local_fault(&cluster.snapshot()),
            Some(LocalFault::Removed)
        );
    }

    #[test]
    fn key_that_all_peers_refuse_in_different_words_is_a_local_fault() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.fail(LB2, FailureCause::OwnKeyRefused("revoked".to_owned()));
        cluster.fail(LB3, FailureCause::OwnKeyRefused("mismatch".to_owned()));
        assert_matches!(
            find_local_fault(&cluster.snapshot()),
            Some(LocalFault::OutdatedCredentials)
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
    fn reply_with_the_mac_of_an_absent_member_is_a_conflict_only_if_its_host_is_up() {
        let mut cluster = TestCluster::with_holder(LB1);
        assert!(diagnose_responder(&cluster.snapshot(), LB2).is_none());

        cluster.disconnect(LB2);
        let diagnose = |cause| {
            let mut snapshot = cluster.snapshot();
            let peer = snapshot.connectivity.entry(LB2).or_default();
            peer.last_error = Some(hamesh_mesh::transport::ConnectFailure {
                address: String::new(),
                cause,
            });
            diagnose_responder(&snapshot, LB2).unwrap().to_string()
        };
        assert!(diagnose(FailureCause::PortClosed).starts_with("CONFLICT: the host of lb2"));
        assert!(diagnose(FailureCause::Silent).starts_with("a switch answers"));
    }

    #[test]
    fn member_is_joining_until_it_has_registered() {
        let is_joining = |snapshot: &Snapshot| {
            let mut problems = ProblemSet::default();
            check_members(snapshot, &mut problems);
            problems.occurrences().next().unwrap().recording == Recording::Joining
        };
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.disconnect(LB3);
        let mut snapshot = cluster.snapshot();
        assert!(!is_joining(&snapshot));

        let state = std::sync::Arc::make_mut(&mut snapshot.state);
        state.members.get_mut(&LB3).unwrap().incarnation = 0;
        assert!(is_joining(&snapshot));
    }

    #[test]
    fn clone_is_reported_until_another_member_connects_from_its_address() {
        let mut cluster = TestCluster::with_holder(LB1);
        let count = |cluster: &TestCluster, address_of| {
            let snapshot = cluster.snapshot();
            let address = snapshot.state.members[&address_of].address.first().listen;
            let mut problems = ProblemSet::default();
            check_clones(&snapshot, [(LB2, address)].into(), &mut problems);
            problems.problems(None).count()
        };
        assert_eq!(count(&cluster, LB2), 1);
        assert_eq!(count(&cluster, LB3), 0);

        cluster.disconnect(LB3);
        assert_eq!(count(&cluster, LB3), 1);
    }
}
