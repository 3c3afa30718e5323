//! Checks the network paths between all pairs of members, and compares their clocks.
//!
//! Both checks use a [`Survey`], which has each member's own report of its connections and time.

use super::finding::{Finding, abbreviate, or_ok};
use chrono::TimeDelta;
use hamesh_mesh::transport::{ConnectFailure, FailureCause, lease_address, probe};
use hamesh_node::admin::status::connection;
use hamesh_node::admin::status::report::{NodeStatus, Status};
use hamesh_node::admin::status::survey::Survey;
use hamesh_node::cluster::history::Problem;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

/// The largest difference between clocks that passes. Leases tolerate any skew, but a larger one
/// puts the events of a failover out of order.
const MAX_CLOCK_SKEW: TimeDelta = TimeDelta::seconds(1);

/// Checks the mesh port and the lease port between all members, and probes the paths to them.
pub fn check_paths(status: &Status, survey: &Survey) -> Vec<Finding> {
    let nodes = &status.nodes;
    let Some(local) = nodes.iter().find(|node| node.name == status.node) else {
        return vec![Finding::skipped(
            "this node has not received the list of members yet",
        )];
    };

    let connections = Connections { nodes, survey };
    let lost_peers = connections.broken_peers(local, Port::Mesh);
    let reachable: Vec<_> = nodes
        .iter()
        .filter(|node| !lost_peers.contains(&node.name.as_str()))
        .collect();

    if reachable.len() == 1
        && let Some(finding) = find_local_fault(status)
    {
        return vec![finding];
    }

    let peers = nodes.iter().filter(|node| node.name != local.name);
    let paths: Vec<_> = peers.flat_map(|node| probe_paths(local, node)).collect();
    let causes = match probe_all(&paths) {
        Ok(causes) => causes,
        Err(error) => return vec![Finding::skipped(format!("cannot send probes: {error}"))],
    };

    let mut findings = Vec::new();
    for (path, cause) in paths.into_iter().zip(causes) {
        if lost_peers.contains(&path.node.name.as_str()) {
            let cut_off = connections.broken_peers(path.node, Port::Mesh);
            findings.push(diagnose_unreachable(status, local, path, &cut_off, &cause));
        } else if matches!(cause, FailureCause::SmallMtu { .. }) {
            // An idle connection sends only small packets, but a new one would fail.
            let message = format!("{} cannot reconnect: {cause}", path.node.name);
            findings.push(Finding::failed(message, advice(path, &cause)));
        }
    }

    // Among the remaining nodes, a broken path can only be located from their reports.
    for port in [Port::Mesh, Port::Lease] {
        for group in group_broken_paths(&reachable, &connections, port) {
            findings.push(blocked_port(port, &group));
        }
    }

    for node in &survey.nodes {
        if let Some(error) = &node.error
            && !lost_peers.contains(&node.name.as_str())
        {
            findings.push(Finding::skipped(format!("{}: {error}", node.name)));
        }
    }

    match nodes.len() {
        1 => vec![Finding::skipped("the cluster has no other member")],
        count => or_ok(
            findings,
            format!("all {count} members reach each other on both ports"),
        ),
    }
}

fn advice(path: ProbePath<'_>, cause: &FailureCause) -> String {
    connection::advice(&ConnectFailure {
        address: path.destination.to_string(),
        cause: cause.clone(),
    })
}

/// Returns the daemon's diagnosis if it blames this host for the loss of all peers.
fn find_local_fault(status: &Status) -> Option<Finding> {
    let is_symptom =
        |problem: &Problem| problem.code == Problem::NODE_UNREACHABLE && problem.consequence;
    if !status.problems.iter().any(is_symptom) {
        return None;
    }

    let cause = status.problems.first()?;
    let fix = cause.advice.as_deref().unwrap_or("Reconnect this host");
    Some(Finding::failed(
        format!("{}: {}", status.node, cause.message),
        fix,
    ))
}

/// One of the two UDP ports on which members connect.
#[derive(Clone, Copy)]
enum Port {
    Mesh,
    Lease,
}

/// The connections between `nodes`, according to their reports in `survey`.
struct Connections<'a> {
    nodes: &'a [NodeStatus],
    survey: &'a Survey,
}

impl<'a> Connections<'a> {
    /// The members whose connection to `node` on `port` is down, according to either end.
    fn broken_peers(&self, node: &NodeStatus, port: Port) -> Vec<&'a str> {
        let mut peers = Vec::new();
        for peer in self.nodes {
            if self.is_down(&node.name, &peer.name, port)
                || self.is_down(&peer.name, &node.name, port)
            {
                peers.push(peer.name.as_str());
            }
        }

        peers
    }

    /// Whether the node `from` reports that its connection to the node `to` on `port` is down.
    fn is_down(&self, from: &str, to: &str, port: Port) -> bool {
        let Some(report) = self.survey.report(from) else {
            return false;
        };
        let Some(peer) = report.peers.get(to) else {
            return false;
        };

        match port {
            Port::Mesh => !peer.mesh,
            // If both ports are down, only the mesh port is reported.
            Port::Lease => peer.mesh && !peer.lease,
        }
    }
}

/// Probes all `paths` at once, and returns the results in the same order.
fn probe_all(paths: &[ProbePath<'_>]) -> io::Result<Vec<FailureCause>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let tasks: Vec<_> = paths
        .iter()
        .map(|path| runtime.spawn(probe(path.source, path.destination)))
        .collect();

    let mut causes = Vec::new();
    for task in tasks {
        causes.push(runtime.block_on(task)?);
    }
    Ok(causes)
}

/// The addresses of a probe of one link to `node`.
#[derive(Clone, Copy)]
struct ProbePath<'a> {
    node: &'a NodeStatus,
    /// `None` lets the routing table select the address.
    source: Option<IpAddr>,
    destination: SocketAddr,
}

/// Returns a path for each link of `node` that has a known address.
fn probe_paths<'a>(local: &NodeStatus, node: &'a NodeStatus) -> Vec<ProbePath<'a>> {
    let first = ProbePath {
        node,
        source: Some(local.address.ip()),
        destination: node.address,
    };

    let others = node.links.iter().skip(1).filter_map(|link| {
        let address = link.address.to_socket_addrs().ok()?.min()?;
        // The status has only the first local address.
        Some(ProbePath {
            node,
            source: None,
            destination: address,
        })
    });

    [first].into_iter().chain(others).collect()
}

/// A node, and the peers to which its paths are broken.
struct BrokenPaths<'a> {
    node: &'a NodeStatus,
    peers: Vec<&'a str>,
}

/// Groups the broken paths on `port` among `nodes`, so that each is reported once.
///
/// A path is assigned to the end with more broken paths, which is the likely cause.
fn group_broken_paths<'a>(
    nodes: &[&'a NodeStatus],
    connections: &Connections<'a>,
    port: Port,
) -> Vec<BrokenPaths<'a>> {
    let mut remaining = nodes.to_vec();
    let mut groups = Vec::new();

    loop {
        let candidates = remaining.iter().map(|&node| {
            let mut peers = connections.broken_peers(node, port);
            peers.retain(|peer| remaining.iter().any(|node| node.name == *peer));
            BrokenPaths { node, peers }
        });

        // `max_by_key` returns the last maximum, so reversing makes the first node win a tie.
        let Some(worst) = candidates.rev().max_by_key(|group| group.peers.len()) else {
            return groups;
        };
        if worst.peers.is_empty() {
            return groups;
        }

        remaining.retain(|node| node.name != worst.node.name);
        groups.push(worst);
    }
}

/// Returns the finding for a group of broken paths on `port`.
fn blocked_port(port: Port, BrokenPaths { node, peers }: &BrokenPaths<'_>) -> Finding {
    let (kind, number) = match port {
        Port::Mesh => ("mesh", node.address.port()),
        Port::Lease => ("lease", lease_address(node.address).port()),
    };

    let message = format!(
        "the {kind} port is blocked between {} and {}",
        node.name,
        abbreviate(peers)
    );
    let fix = format!(
        "Allow UDP {number} in both directions, on these nodes and between them. With nftables"
    );
    Finding::failed(message, fix).with_command(accept_ports(node))
}

/// Returns the nftables command that opens the mesh port and the lease port of `node`.
fn accept_ports(node: &NodeStatus) -> String {
    let ports = format!(
        "{}-{}",
        node.address.port(),
        lease_address(node.address).port()
    );
    format!("nft insert rule inet filter input udp dport {ports} accept")
}

/// Explains why a node is unreachable over `path`, given the `cause` that a probe has found.
///
/// `cut_off` lists the members that have no connection to it.
fn diagnose_unreachable(
    status: &Status,
    local: &NodeStatus,
    path: ProbePath<'_>,
    cut_off: &[&str],
    cause: &FailureCause,
) -> Finding {
    let node = path.node;
    let address = path.destination;
    let subject = format!(
        "{} ({address}) is unreachable from {}",
        node.name,
        abbreviate(cut_off)
    );

    // If the path works, only the daemon's handshake shows the reason, such as a wrong clock.
    let reported = status.problems.iter().find(|problem| {
        problem.code == Problem::NODE_UNREACHABLE && problem.node.as_ref() == Some(&node.name)
    });
    if *cause == FailureCause::OneWay
        && let Some(reason) = &node.reason
        && let Some(advice) = reported.and_then(|problem| problem.advice.as_ref())
    {
        let reason = reason
            .strip_prefix(&format!("{address}: "))
            .unwrap_or(reason);
        return Finding::failed(format!("{subject}: {reason}"), advice);
    }

    let message = format!("{subject}: {cause}");
    let advice = advice(path, cause);
    let filtering_host = if matches!(cause, FailureCause::Dropped | FailureCause::Rejected) {
        node
    } else if *cause == FailureCause::OneWay {
        local
    } else {
        return Finding::failed(message, advice);
    };

    let fix = format!("{advice}. With nftables, on {}", filtering_host.name);
    Finding::failed(message, fix).with_command(accept_ports(filtering_host))
}

/// Compares each member's clock with that of the `local` node.
pub fn check_clocks(local: &str, survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    let others: Vec<_> = survey
        .nodes
        .iter()
        .filter(|node| node.name != local)
        .collect();
    for node in &others {
        let Some(report) = &node.report else { continue };

        // The report was made at some time during the request, so only a time outside that interval
        // counts as skew.
        let ahead = report.time - node.completed;
        let behind = node.requested - report.time;
        let (skew, direction) = if ahead > behind {
            (ahead, "ahead of")
        } else {
            (behind, "behind")
        };

        if skew > MAX_CLOCK_SKEW {
            let message = format!(
                "the clock of {} is {} {direction} that of {local}",
                node.name,
                format_skew(skew)
            );
            let fix = "Synchronise both with NTP. Leases are safe, but event times, joins \
                       and certificates depend on it";
            findings.push(Finding::warning(message, fix).with_command("timedatectl set-ntp true"));
        }
    }

    let missing: Vec<_> = others
        .iter()
        .filter(|node| node.report.is_none())
        .map(|node| &node.name)
        .collect();
    if others.is_empty() {
        findings.push(Finding::skipped("the cluster has no other member"));
    } else if !missing.is_empty() {
        findings.push(Finding::skipped(format!(
            "no report from {}",
            abbreviate(missing)
        )));
    }

    or_ok(
        findings,
        format!(
            "all clocks are within {} s of this node's",
            MAX_CLOCK_SKEW.num_seconds()
        ),
    )
}

/// Formats a difference between clocks in the largest suitable unit.
fn format_skew(skew: TimeDelta) -> String {
    if skew.num_days() >= 2 {
        format!("{} days", skew.num_days())
    } else if skew.num_minutes() >= 2 {
        format!("{} minutes", skew.num_minutes())
    } else {
        format!("{:.1} s", skew.as_seconds_f64())
    }
}
