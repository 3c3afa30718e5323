//! The paths between all pairs of members, and their clocks.

use super::finding::{Finding, abbreviate, or_ok};
use super::probe::{ProbeResult, required_mtu};
use crate::admin::status::report::NodeStatus;
use crate::admin::status::survey::Survey;
use crate::cluster::report::PeerReport;
use chrono::TimeDelta;
use hamesh_mesh::transport::lease_address;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::thread;

/// Leases tolerate any skew, but a larger one puts the events of a failover out of order.
const MAX_CLOCK_SKEW: TimeDelta = TimeDelta::seconds(1);

/// Checks both ports between all members. `probe` tests the path between two mesh addresses,
/// starting at `local`.
pub fn check_paths(
    local: &str,
    nodes: &[NodeStatus],
    survey: &Survey,
    probe: impl Fn(SocketAddr, SocketAddr) -> ProbeResult + Sync,
) -> Vec<Finding> {
    let Some(local) = nodes.iter().find(|node| node.name == local) else {
        return vec![Finding::skipped(
            "this node has not received the list of members yet",
        )];
    };

    let disconnected = |node: &NodeStatus, is_up: fn(&PeerReport) -> bool| {
        let is_down = |from: &str, to: &str| {
            survey
                .report(from)
                .and_then(|report| report.peers.get(to))
                .is_some_and(|peer| !is_up(peer))
        };
        let others = nodes
            .iter()
            .filter(|other| is_down(&node.name, &other.name) || is_down(&other.name, &node.name));
        others.map(|other| other.name.as_str()).collect::<Vec<_>>()
    };
    let mut findings = Vec::new();

    // An unreachable node is reported once per link, with all the nodes that cannot reach it.
    let local_breaks = disconnected(local, |peer| peer.mesh);
    let (unreachable, reachable): (Vec<_>, Vec<_>) = nodes
        .iter()
        .partition(|node| local_breaks.contains(&&*node.name));
    thread::scope(|scope| {
        let probe = &probe;
        let mut probes = Vec::new();
        for path in unreachable.iter().flat_map(|node| list_links(local, node)) {
            let thread = scope.spawn(move || probe(path.source, path.destination));
            probes.push((path, thread));
        }

        for (path, thread) in probes {
            let result = thread.join().unwrap_or(ProbeResult::Silent);
            let from = disconnected(path.node, |peer| peer.mesh);
            findings.push(diagnose_unreachable(
                local,
                path.node,
                path.destination,
                &from,
                result,
            ));
        }
    });

    let mesh_breaks = |node: &NodeStatus| disconnected(node, |peer| peer.mesh);
    for (node, peers) in group_breaks(&reachable, mesh_breaks) {
        findings.push(blocked_port("mesh", node.address.port(), node, &peers));
    }

    let lease_breaks = |node: &NodeStatus| disconnected(node, |peer| peer.lease || !peer.mesh);
    for (node, peers) in group_breaks(&reachable, lease_breaks) {
        let port = lease_address(node.address).port();
        findings.push(blocked_port("lease", port, node, &peers));
    }

    for node in &survey.nodes {
        if let Some(error) = &node.error
            && !local_breaks.contains(&node.name.as_str())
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

/// The addresses of a probe of one link to `node`.
#[derive(Clone, Copy)]
struct ProbePath<'a> {
    node: &'a NodeStatus,
    source: SocketAddr,
    destination: SocketAddr,
}

/// Returns a path for each link of `node` that has a known address.
fn list_links<'a>(local: &NodeStatus, node: &'a NodeStatus) -> Vec<ProbePath<'a>> {
    let first = ProbePath {
        node,
        source: local.address,
        destination: node.address,
    };

    let others = node.links.iter().skip(1).filter_map(|link| {
        let address = link.address.to_socket_addrs().ok()?.min()?;
        // The status has only the first local address, so the routing table selects the others.
        let any: IpAddr = if address.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        Some(ProbePath {
            node,
            source: SocketAddr::new(any, 0),
            destination: address,
        })
    });

    [first].into_iter().chain(others).collect()
}

/// Assigns each broken path among `nodes` to the end with more broken paths, which is the likely
/// cause.
fn group_breaks<'a>(
    nodes: &[&'a NodeStatus],
    breaks: impl Fn(&NodeStatus) -> Vec<&'a str>,
) -> Vec<(&'a NodeStatus, Vec<&'a str>)> {
    let mut remaining = nodes.to_vec();
    let mut groups = Vec::new();

    loop {
        let candidates = remaining.iter().map(|node| {
            let mut peers = breaks(node);
            peers.retain(|peer| remaining.iter().any(|node| node.name == *peer));
            (*node, peers)
        });
        let worst = candidates.rev().max_by_key(|(_, peers)| peers.len());
        let Some((node, peers)) = worst.filter(|(_, peers)| !peers.is_empty()) else {
            return groups;
        };

        remaining.retain(|other| other.name != node.name);
        groups.push((node, peers));
    }
}

fn blocked_port(kind: &str, port: u16, node: &NodeStatus, peers: &[&str]) -> Finding {
    let message = format!(
        "the {kind} port is blocked between {} and {}",
        node.name,
        abbreviate(peers)
    );
    let fix = format!(
        "Allow UDP {port} in both directions, on these nodes and between them. With nftables"
    );
    Finding::failed(message, fix).with_command(accept_ports(node))
}

fn accept_ports(node: &NodeStatus) -> String {
    let ports = format!(
        "{}-{}",
        node.address.port(),
        lease_address(node.address).port()
    );
    format!("nft insert rule inet filter input udp dport {ports} accept")
}

fn diagnose_unreachable(
    local: &NodeStatus,
    node: &NodeStatus,
    address: SocketAddr,
    from: &[&str],
    probe: ProbeResult,
) -> Finding {
    let name = &node.name;
    let mtu = required_mtu(address);
    let failed = |cause: &str, fix: String| {
        Finding::failed(
            format!(
                "{name} ({address}) is unreachable from {}: {cause}",
                abbreviate(from)
            ),
            fix,
        )
    };
    let raise_mtu = format!("Raise the MTU of every link between the nodes to at least {mtu}");

    match probe {
        ProbeResult::Refused => failed(
            "its port is closed",
            format!(
                "Start hamesh on {name}. If it runs, allow UDP {} in the firewall there",
                address.port()
            ),
        ),
        ProbeResult::Silent => failed(
            "it does not respond to probes",
            format!(
                "Check that {name} is up and its daemon is not frozen. \
                 Then open its ports. With nftables, on {name}"
            ),
        )
        .with_command(accept_ports(node)),
        ProbeResult::Responds => {
            let reason = node.reason.as_deref().unwrap_or("timed out");
            let cause = format!("it responds to probes, but connections fail ({reason})");
            let fix = format!(
                "After a timeout, open the ports on this node. \
                 Otherwise read the log of {name}. With nftables"
            );
            failed(&cause, fix).with_command(accept_ports(local))
        }
        ProbeResult::SmallOnly => {
            failed(&format!("the path drops packets of {mtu} bytes"), raise_mtu)
        }
        ProbeResult::RouteMtu(actual) => failed(
            &format!("the route to it has an MTU of {actual}"),
            raise_mtu,
        ),
        ProbeResult::Error(error) => failed(
            &error.to_string(),
            format!(
                "Check that {name} is up, and this host's route to it and outgoing firewall rules"
            ),
        ),
    }
}

/// Compares each member's clock with the local one. The duration of the request never counts as
/// skew.
pub fn check_clocks(local: &str, survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    let others: Vec<_> = survey
        .nodes
        .iter()
        .filter(|node| node.name != local)
        .collect();
    for node in &others {
        let Some(report) = &node.report else { continue };

        let ahead = report.time - node.completed;
        let behind = node.requested - report.time;
        let (skew, direction) = if ahead > behind {
            (ahead, "ahead of")
        } else {
            (behind, "behind")
        };

        if skew > MAX_CLOCK_SKEW {
            let seconds = skew.as_seconds_f64();
            let message = format!(
                "the clock of {} is {seconds:.1} s {direction} that of {local}",
                node.name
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
