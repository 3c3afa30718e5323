//! Renders a [`Status`] as Prometheus metrics.
//!
//! All metrics are defined here, and listed in the manual's `monitoring.md`. Each `add_*` function
//! writes the metrics of one topic.

mod exposition;

use crate::status::report::{
    ClientState, GateState, Health, NodeStatus, Status, VipState, VipStatus,
};
use bytes::Bytes;
use exposition::Page;
use hamesh_balancer::health::{ServerCounts, ServerState, ServerStatus, ServiceStatus};
use hamesh_config::VipMode;
use hamesh_director::InstanceStatus;
use hamesh_model::ipvs::{Connections, Traffic};
use hamesh_model::private_text::{Syntax, hide_private_text};
use hamesh_model::resource_status::ResourceState;
use hamesh_node::checks::track::TrackStatus;
use hamesh_state::command::Role;
use hamesh_vrrp::router::StateKind;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

const MILLIS_PER_SECOND: f64 = 1000.0;

/// `listings` yields the [`checked_services`] of `status` with their real servers.
pub(super) fn render(status: &Status, listings: impl Iterator<Item = ServiceStatus>) -> Bytes {
    let mut page = Page::default();
    add_node(&mut page, status);
    add_cluster(&mut page, status);
    add_members(&mut page, status);
    add_vips(&mut page, status);
    add_client_checks(&mut page, status);
    add_failover_durations(&mut page, status);
    add_candidates(&mut page, status);
    add_vrrp_states(&mut page, status);
    add_vrrp_packets(&mut page, status);
    add_trackers(&mut page, status);
    add_resources(&mut page, status);
    add_bfd_sessions(&mut page, status);
    add_services(&mut page, status);
    add_traffic(&mut page, status);
    add_servers(&mut page, status, listings);

    page.finish().into()
}

fn add_node(page: &mut Page, status: &Status) {
    let local = &status.metrics;
    page.gauge(
        "hamesh_build_info",
        ["version"],
        "Always 1; the label has the version of hamesh.",
    )
    .add([&status.version], 1);

    page.gauge(
        "hamesh_cluster_info",
        ["cluster_name", "cluster_id"],
        "Always 1; the labels identify this node's cluster.",
    )
    .add([&status.cluster.name, &status.cluster.id], 1);

    let mut info = page.gauge(
        "hamesh_node_info",
        ["node", "role", "rack"],
        "Always 1; the labels describe this node.",
    );
    if let Some(node) = local_node(status) {
        info.add([&node.name, &node.role, &node.rack], 1);
    }

    page.gauge(
        "hamesh_config_last_reload_successful",
        [],
        "0 if the last reload was rejected, otherwise 1.",
    )
    .add_flag([], !local.reload_rejected);

    page.gauge(
        "hamesh_disk_write_seconds",
        [],
        "Duration of a durable write to the Raft log.",
    )
    .add([], local.disk.write_time.as_secs_f64());
    let mut available = page.gauge(
        "hamesh_disk_available_bytes",
        [],
        "Free space for the data directory.",
    );
    if let Some(space) = local.disk.space {
        available.add([], space.available);
    }
}

fn add_cluster(page: &mut Page, status: &Status) {
    let cluster = &status.cluster;
    page.gauge(
        "hamesh_health",
        [],
        "Health of the cluster: 0 ok, 1 degraded, 2 critical.",
    )
    .add([], health_level(status.health));

    let mut counts = BTreeMap::<_, u32>::new();
    for problem in &status.problems {
        let node = problem.node.as_deref().unwrap_or_default();
        *counts
            .entry((problem.code.to_string(), problem.severity, node))
            .or_default() += 1;
    }
    let mut problems = page.gauge(
        "hamesh_problems",
        ["code", "severity", "node"],
        "Number of current problems.",
    );
    for ((code, severity, node), count) in counts {
        problems.add([&code, &severity, &node], count);
    }

    page.gauge("hamesh_quorum", [], "1 if this node reaches a quorum.")
        .add_flag([], cluster.quorum);
    page.gauge("hamesh_leader", [], "1 if this node is the Raft leader.")
        .add_flag([], cluster.leader.as_ref() == Some(&status.node));
    page.gauge(
        "hamesh_raft_term",
        [],
        "Current Raft term; it increases with each election.",
    )
    .add([], cluster.term);
    page.gauge(
        "hamesh_raft_applied_index",
        [],
        "Index of the last applied Raft entry.",
    )
    .add([], cluster.applied);
}

fn add_members(page: &mut Page, status: &Status) {
    let mut per_node = |name, help, value: fn(&NodeStatus) -> bool| {
        let mut family = page.gauge(name, ["node"], help);
        for node in &status.nodes {
            family.add_flag([&node.name], value(node));
        }
    };

    per_node(
        "hamesh_node_reachable",
        "1 if the member is connected on the mesh port.",
        |node| node.reachable,
    );

    per_node(
        "hamesh_node_lease_port_reachable",
        "1 if the member is also connected on the lease port.",
        |node| node.lease_port_reachable,
    );

    per_node(
        "hamesh_node_lagging",
        "1 if the member does not follow the Raft log.",
        |node| node.lagging,
    );

    per_node("hamesh_node_voter", "1 if the member is a voter.", |node| {
        node.voter
    });

    per_node(
        "hamesh_node_drained",
        "1 if the member is drained.",
        |node| node.drained,
    );

    let mut links = page.gauge(
        "hamesh_node_link_up",
        ["node", "link"],
        "1 if this link to the member works on both ports.",
    );
    for node in &status.nodes {
        for (link, number) in node.links.iter().zip(1_usize..) {
            links.add_flag([&node.name, &number], link.up);
        }
    }
}

fn add_client_checks(page: &mut Page, status: &Status) {
    let mut family = page.gauge(
        "hamesh_client_check_up",
        ["vip", "director", "check"],
        "1 if the client check passes on that director; absent without a result.",
    );
    for vip in &status.vips {
        // Two checks can differ in a setting that their name omits.
        let mut results = BTreeMap::new();
        for check in &vip.clients.checks {
            if matches!(check.state, ClientState::Ok | ClientState::Failing) {
                let is_up = results
                    .entry((&check.director, &check.check))
                    .or_insert(true);
                *is_up &= check.state == ClientState::Ok;
            }
        }

        for ((director, check), is_up) in results {
            family.add_flag([&vip.name, director, check], is_up);
        }
    }
}

fn add_vips(page: &mut Page, status: &Status) {
    let mut info = page.gauge(
        "hamesh_vip_info",
        ["vip", "mode"],
        "Always 1; the label has the mode of the VIP.",
    );
    for vip in &status.vips {
        info.add([&vip.name, &vip.mode], 1);
    }

    let mut moves = page.counter(
        "hamesh_vip_unplanned_moves_total",
        ["vip"],
        "Moves to another node that a failure caused.",
    );
    for vip in &status.vips {
        let count = status.metrics.unplanned_moves.get(&vip.name);
        moves.add([&vip.name], count.copied().unwrap_or(0));
    }

    // Adds a gauge with one sample for each VIP for which `value` returns a number.
    let mut per_vip = |name, help, value: &dyn Fn(&VipStatus) -> Option<f64>| {
        let mut family = page.gauge(name, ["vip"], help);
        for vip in &status.vips {
            if let Some(value) = value(vip) {
                family.add([&vip.name], value);
            }
        }
    };
    let flag = |value: bool| Some(f64::from(value));

    per_vip(
        "hamesh_vip_health",
        "Health of the VIP: 0 ok, 1 degraded, 2 critical.",
        &|vip| Some(health_level(vip.health).into()),
    );

    per_vip(
        "hamesh_vip_held",
        "1 if there is a quorum and a member holds the lease.",
        &|vip| flag(!vip.holders().is_empty() && status.cluster.quorum),
    );

    per_vip(
        "hamesh_vip_standbys",
        "Number of nodes that could take over.",
        &|vip| Some(vip.spare_nodes() as f64),
    );

    per_vip(
        "hamesh_vip_announcers",
        "Number of nodes that announce the host route; absent with VRRP.",
        &|vip| (vip.mode != VipMode::Vrrp).then_some(vip.announced_by.len() as f64),
    );

    per_vip(
        "hamesh_vip_fencing_token",
        "Fencing token of the holder; absent without a holder.",
        &|vip| vip.token.map(|token| token as f64),
    );

    per_vip("hamesh_vip_master", "1 if this node is MASTER.", &|vip| {
        flag(vip.state == VipState::Running(StateKind::Master))
    });

    per_vip(
        "hamesh_vip_gate_open",
        "1 if this node serves the VIP.",
        &|vip| flag(vip.gate == GateState::Open),
    );

    per_vip(
        "hamesh_vip_external_master",
        "1 if this node follows a MASTER outside the cluster.",
        &|vip| flag(vip.external_master.is_some()),
    );

    per_vip(
        "hamesh_lease_remaining_seconds",
        "Remaining lease; 0 on a standby.",
        &|vip| Some(vip.lease_remaining_ms.unwrap_or(0) as f64 / MILLIS_PER_SECOND),
    );
}

fn add_failover_durations(page: &mut Page, status: &Status) {
    let mut durations = page.histogram(
        "hamesh_failover_duration_seconds",
        ["previous_holder"],
        "Time from the previous holder's last packet until this node was MASTER.",
    );
    let failovers = &status.metrics.failover.director.failovers;
    durations.add_histogram([&"resigned"], &failovers.resigned);
    durations.add_histogram([&"silent"], &failovers.silent);
}

fn add_candidates(page: &mut Page, status: &Status) {
    // A restarted node can be a candidate with two sessions, but must appear only once.
    let mut candidates = BTreeMap::new();
    for vip in &status.vips {
        for candidate in &vip.candidates {
            candidates.insert((&vip.name, &candidate.node), candidate);
        }
    }

    let mut losses = page.gauge(
        "hamesh_vip_recent_losses",
        ["vip", "node"],
        "Recent unplanned losses of the lease by the candidate.",
    );
    for ((vip, node), candidate) in &candidates {
        losses.add([vip, node], candidate.losses);
    }

    let mut hold_down = page.gauge(
        "hamesh_vip_hold_down_seconds",
        ["vip", "node"],
        "Time until the candidate may preempt again.",
    );
    for ((vip, node), candidate) in &candidates {
        hold_down.add(
            [vip, node],
            candidate.hold_down_ms as f64 / MILLIS_PER_SECOND,
        );
    }
}

fn add_vrrp_states(page: &mut Page, status: &Status) {
    use StateKind::{Backup, Claiming, Fault, Init, Master};

    let instances = &status.metrics.failover.director.instances;
    let mut states = page.gauge(
        "hamesh_vrrp_state",
        ["vip", "state"],
        "1 for the current VRRP state on this node, 0 for the others.",
    );
    for (vip, instance) in instances {
        for state in [Init, Backup, Claiming, Master, Fault] {
            states.add_flag([vip, &state], instance.vrrp.state.kind() == state);
        }
    }

    let mut transitions = page.counter(
        "hamesh_vrrp_transitions_total",
        ["vip", "state"],
        "Entries into the state; CLAIMING counts as BACKUP.",
    );
    for (vip, instance) in instances {
        let counts = &instance.transitions;
        for (state, count) in [
            (Backup, counts.backup),
            (Master, counts.master),
            (Fault, counts.fault),
        ] {
            transitions.add([vip, &state], count);
        }
    }
}

fn add_vrrp_packets(page: &mut Page, status: &Status) {
    let failover = &status.metrics.failover;
    let routed: BTreeSet<_> = status
        .vips
        .iter()
        .filter(|vip| vip.mode != VipMode::Vrrp)
        .map(|vip| &vip.name)
        .collect();
    let instances: Vec<_> = failover
        .director
        .instances
        .iter()
        .filter(|(vip, _)| !routed.contains(vip))
        .collect();

    let mut per_instance = |name, help, value: fn(&InstanceStatus) -> u64| {
        let mut family = page.counter(name, ["vip"], help);
        for (vip, instance) in &instances {
            family.add([vip], value(instance));
        }
    };

    per_instance(
        "hamesh_vip_conflicts_total",
        "Address conflicts detected.",
        |instance| instance.conflict.map_or(0, |conflict| conflict.count),
    );

    per_instance(
        "hamesh_vrrp_adverts_sent_total",
        "Advertisements sent.",
        |instance| instance.vrrp.sent,
    );

    per_instance(
        "hamesh_vrrp_adverts_received_total",
        "Valid advertisements received.",
        |instance| instance.vrrp.received,
    );

    let mut discarded = page.counter(
        "hamesh_vrrp_discarded_total",
        ["vip", "reason"],
        "Invalid advertisements discarded.",
    );
    for (vip, instance) in instances {
        for (reason, count) in &instance.discard_counts {
            discarded.add([vip, reason], count);
        }
    }

    page.counter(
        "hamesh_vrrp_adverts_dropped_total",
        [],
        "Advertisements lost to a full receive queue.",
    )
    .add([], failover.dropped_adverts);
    page.counter(
        "hamesh_neighbour_packets_dropped_total",
        [],
        "ARP and NDP packets lost to a full receive queue.",
    )
    .add([], failover.dropped_neighbour_packets);
}

fn add_trackers(page: &mut Page, status: &Status) {
    // Trackers with the same name, such as two checks of one address, share one sample.
    let mut trackers = BTreeMap::<_, Vec<_>>::new();
    for vip in &status.vips {
        for track in &vip.track {
            // The arguments of a process are private.
            let name = hide_private_text(&track.object, Syntax::Lines);
            trackers.entry((&vip.name, name)).or_default().push(track);
        }
    }

    let mut per_tracker = |name, help, value: fn(&[&TrackStatus]) -> i64| {
        let mut family = page.gauge(name, ["vip", "tracker"], help);
        for ((vip, tracker), tracks) in &trackers {
            family.add([*vip, tracker], value(tracks));
        }
    };

    per_tracker(
        "hamesh_tracker_up",
        "0 if the tracker causes FAULT or a lower priority, or is unreadable; otherwise 1.",
        |tracks| tracks.iter().all(|track| !track.failing).into(),
    );

    per_tracker(
        "hamesh_tracker_fault",
        "1 if the tracker puts the VIP into FAULT on this node.",
        |tracks| tracks.iter().any(|track| track.fault).into(),
    );

    per_tracker(
        "hamesh_tracker_priority_delta",
        "Amount that the tracker adds to the priority.",
        |tracks| tracks.iter().map(|track| track.priority_delta).sum(),
    );
}

fn add_resources(page: &mut Page, status: &Status) {
    let mut started = page.gauge(
        "hamesh_resource_started",
        ["vip", "resource"],
        "1 if the resource runs on this node.",
    );
    for vip in &status.vips {
        for resource in &vip.resources {
            let is_started = resource.state == ResourceState::Started;
            started.add_flag([&vip.name, &resource.name], is_started);
        }
    }
}

fn add_bfd_sessions(page: &mut Page, status: &Status) {
    let mut bfd = page.gauge(
        "hamesh_bfd_up",
        ["session", "neighbour"],
        "1 if the BFD session counts as up.",
    );
    for session in &status.bfd {
        bfd.add_flag(
            [&session.name, &session.neighbour],
            session.up == Some(true),
        );
    }
}

fn add_services(page: &mut Page, status: &Status) {
    let mut quorum = page.gauge(
        "hamesh_service_quorum",
        ["service"],
        "1 if enough real servers are up.",
    );
    for service in checked_services(status) {
        quorum.add_flag([&service.name], service.quorum);
    }

    let mut servers = page.gauge(
        "hamesh_service_servers",
        ["service", "state"],
        "Number of real servers in the state.",
    );
    for service in checked_services(status) {
        let ServerCounts {
            up,
            down,
            unknown,
            drained,
        } = service.server_counts;
        for (state, count) in [
            (ServerState::Up, up),
            (ServerState::Down, down),
            (ServerState::Unknown, unknown),
        ] {
            servers.add([&service.name, &state], count);
        }
        servers.add([&service.name, &"drained"], drained);
    }
}

fn add_traffic(page: &mut Page, status: &Status) {
    // The kernel's counters restart at 0 each time this node takes over the service.
    let mut traffic = |name, help, value: fn(Traffic) -> u64| {
        let mut family = page.counter(name, ["service"], help);
        for service in checked_services(status) {
            family.add([&service.name], service.traffic.map_or(0, value));
        }
    };

    traffic(
        "hamesh_service_connections_total",
        "Connections scheduled by IPVS.",
        |traffic| traffic.connections,
    );

    traffic(
        "hamesh_service_received_packets_total",
        "Packets from clients.",
        |traffic| traffic.packets_in,
    );

    traffic(
        "hamesh_service_sent_packets_total",
        "Packets to clients; only NAT counts them.",
        |traffic| traffic.packets_out,
    );

    traffic(
        "hamesh_service_received_bytes_total",
        "Bytes from clients.",
        |traffic| traffic.bytes_in,
    );

    traffic(
        "hamesh_service_sent_bytes_total",
        "Bytes to clients; only NAT counts them.",
        |traffic| traffic.bytes_out,
    );

    page.counter(
        "hamesh_ipvs_repaired_total",
        [],
        "Repairs of external changes to IPVS.",
    )
    .add([], status.metrics.ipvs_repairs);
}

/// The part of a [`ServerStatus`] that the metrics need.
struct ServerSample {
    address: SocketAddr,
    is_up: bool,
    connections: Connections,
}

impl ServerSample {
    fn new(server: &ServerStatus) -> Self {
        Self {
            address: server.address,
            is_up: server.state != ServerState::Down,
            connections: server.connections.unwrap_or_default(),
        }
    }
}

fn add_servers(page: &mut Page, status: &Status, listings: impl Iterator<Item = ServiceStatus>) {
    let mut services = Vec::new();
    for service in listings {
        let servers: Vec<_> = service.servers.iter().map(ServerSample::new).collect();
        services.push((service.name, servers));
    }

    let mut per_server = |name, help, value: fn(&ServerSample) -> u32| {
        let mut family = page.gauge(name, ["service", "server"], help);
        for (service, servers) in &services {
            for server in servers {
                family.add([service, &server.address], value(server));
            }
        }
    };

    per_server(
        "hamesh_server_up",
        "0 if the real server is down, otherwise 1.",
        |server| server.is_up.into(),
    );

    per_server(
        "hamesh_server_active_connections",
        "Active IPVS connections.",
        |server| server.connections.active,
    );

    per_server(
        "hamesh_server_inactive_connections",
        "Inactive IPVS connections.",
        |server| server.connections.inactive,
    );

    let mut durations = page.histogram(
        "hamesh_check_duration_seconds",
        ["type", "result"],
        "Duration of this node's health checks of real servers.",
    );
    for (outcome, histogram) in &status.metrics.check_durations {
        durations.add_histogram([&outcome.check_type, &outcome.result], histogram);
    }
}

fn local_node(status: &Status) -> Option<&NodeStatus> {
    status.nodes.iter().find(|node| node.name == status.node)
}

/// The services to report. A witness has none: it runs no checks, so all servers would seem up.
pub(super) fn checked_services(status: &Status) -> &[ServiceStatus] {
    if local_node(status).is_some_and(|node| node.role == Role::Director) {
        &status.services
    } else {
        &[]
    }
}

fn health_level(health: Health) -> u8 {
    match health {
        Health::Ok => 0,
        Health::Degraded => 1,
        Health::Critical => 2,
    }
}
