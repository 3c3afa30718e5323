//! Checks the network paths between all pairs of members, and compares their clocks.
//!
//! The daemon diagnoses the broken connections. This module adds the firewall commands, and tests
//! for the faults that break no connection yet.

use super::finding::{Finding, Outcome, abbreviate, or_ok};
use super::firewall_tool::FirewallTool;
use crate::setup::runtime::block_on;
use futures_util::future::join_all;
use hamesh_admin::status::connection;
use hamesh_admin::status::report::{NodeStatus, Status};
use hamesh_admin::status::survey::Survey;
use hamesh_mesh::transport::{ConnectFailure, FailureCause, lease_address, test_path};
use hamesh_node::problem::{Problem, ProblemCode};
use jiff::SignedDuration;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

/// The largest difference between clocks that passes. Leases tolerate any skew, but a larger one
/// puts the events of a failover out of order.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(1);

/// Reports the broken connections between all members, and tests the paths to them.
pub fn check_paths(status: &Status) -> Vec<Finding> {
    let Some(local) = find_node(status, &status.node) else {
        return vec![Finding::skipped(
            "this node has not received the list of members yet",
        )];
    };
    let count = status.nodes.len();
    if count == 1 {
        return vec![Finding::skipped("the cluster has no other member")];
    }

    let mut findings = report_connections(status);
    match test_peers(status, local) {
        Ok(found) => findings.extend(found),
        Err(error) => findings.push(Finding::skipped(format!("cannot test the paths: {error}"))),
    }

    or_ok(
        findings,
        format!("all {count} members reach each other on both ports"),
    )
}

fn find_node<'a>(status: &'a Status, name: &str) -> Option<&'a NodeStatus> {
    status.nodes.iter().find(|node| node.name == name)
}

/// Returns a finding for each cause of a broken connection that the daemon reports.
fn report_connections(status: &Status) -> Vec<Finding> {
    let broken: Vec<_> = status
        .problems
        .iter()
        .filter(|problem| !problem.peers.is_empty())
        .collect();

    let mut findings = Vec::new();
    for problem in broken.iter().filter(|problem| !problem.consequence) {
        findings.push(report_connection(status, problem));
    }

    // If all are consequences, the first problem is the fault that has cut this host off.
    if findings.is_empty()
        && !broken.is_empty()
        && let Some(cause) = status.problems.first()
    {
        findings.push(Finding::of_problem(Outcome::Failed, cause));
    }

    findings
}

/// Converts `problem` to a finding, with a command if a firewall is the likely cause.
fn report_connection(status: &Status, problem: &Problem) -> Finding {
    if problem.code == ProblemCode::LinkDown {
        return Finding::of_problem(Outcome::Warning, problem);
    }

    let finding = Finding::of_problem(Outcome::Failed, problem);
    let Some(node) = problem
        .node
        .as_ref()
        .and_then(|name| find_node(status, name))
    else {
        return finding;
    };

    let is_running = |name: &String| find_node(status, name).is_some_and(|node| node.reachable);
    let hosts = if node.reachable && problem.peers.iter().all(is_running) {
        abbreviate([&node.name].into_iter().chain(&problem.peers))
    } else if let Some(host) = &node.blocked_by {
        host.clone()
    } else {
        return finding;
    };

    let tool = FirewallTool::detect();
    let ports = node.address.port()..=lease_address(node.address).port();
    let fix = finding
        .fix
        .map(|fix| format!("{fix}. With {tool}, on {hosts}"));
    Finding { fix, ..finding }.with_command(tool.accept_udp(ports))
}

/// Tests the links on which the daemon's connections do not show a fault.
fn test_peers(status: &Status, local: &NodeStatus) -> io::Result<Vec<Finding>> {
    let mut paths = Vec::new();
    for node in status.nodes.iter().filter(|node| node.name != local.name) {
        // The daemon tests the first link of an unreachable member.
        let diagnosed = usize::from(!node.reachable);
        paths.extend(link_paths(local, node).into_iter().skip(diagnosed));
    }

    let mut findings = Vec::new();
    for (path, cause) in paths.iter().zip(test_all(&paths)?) {
        let name = &path.node.name;
        let address = path.destination.to_string();

        // `OneWay` is the result for a path that works.
        let message = if !path.node.reachable && cause != FailureCause::OneWay {
            format!("{name}: is unreachable at {address} too: {cause}")
        } else if matches!(cause, FailureCause::SmallMtu { .. }) {
            // An idle connection sends only small packets, but a new one would fail.
            format!("{name} cannot reconnect: {cause}")
        } else {
            continue;
        };

        let advice = connection::advice(&ConnectFailure { address, cause });
        findings.push(Finding::failed(message, advice));
    }

    Ok(findings)
}

/// Tests all `paths` at once, and returns the results in the same order.
fn test_all(paths: &[LinkPath<'_>]) -> io::Result<Vec<FailureCause>> {
    let tests = paths
        .iter()
        .map(|path| test_path(path.source, path.destination));
    block_on(join_all(tests))
}

/// The addresses of one link to `node`.
#[derive(Clone, Copy)]
struct LinkPath<'a> {
    node: &'a NodeStatus,
    /// `None` lets the routing table select the address.
    source: Option<IpAddr>,
    destination: SocketAddr,
}

/// Returns a path for each link of `node` that has a known address.
fn link_paths<'a>(local: &NodeStatus, node: &'a NodeStatus) -> Vec<LinkPath<'a>> {
    let first = LinkPath {
        node,
        source: Some(local.address.ip()),
        destination: node.address,
    };

    let others = node.links.iter().skip(1).filter_map(|link| {
        let address = link.address.to_socket_addrs().ok()?.min()?;
        // The status has only the first local address.
        Some(LinkPath {
            node,
            source: None,
            destination: address,
        })
    });

    [first].into_iter().chain(others).collect()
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
            MAX_CLOCK_SKEW.as_secs()
        ),
    )
}

/// Formats a difference between clocks in the largest suitable unit.
fn format_skew(skew: SignedDuration) -> String {
    let days = skew.as_hours() / 24;
    if days >= 2 {
        format!("{days} days")
    } else if skew.as_mins() >= 2 {
        format!("{} minutes", skew.as_mins())
    } else {
        format!("{:.1} s", skew.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::status::healthy_trio;
    use serde_json::json;

    /// The status of lb1 while it cannot reach lb3.
    fn without_lb3() -> Status {
        let problem = json!({
            "code": "node_unreachable", "severity": "warning", "node": "lb3", "peers": ["lb1"],
            "vips": [], "fault": false, "message": "is unreachable", "advice": "Check it",
            "consequence": false,
        });
        let mut status: Status = healthy_trio();
        status.nodes[2].reachable = false;
        status.problems = vec![serde_json::from_value(problem).unwrap()];
        status
    }

    #[test]
    fn unreachable_node_gets_a_firewall_rule_only_if_the_daemon_has_found_a_firewall() {
        let mut status = without_lb3();
        assert_eq!(
            report_connections(&status),
            [Finding::failed("lb3: is unreachable", "Check it")]
        );

        status.nodes[2].blocked_by = Some("lb3".to_owned());
        let tool = FirewallTool::detect();
        let fix = format!("Check it. With {tool}, on lb3");
        let expected =
            Finding::failed("lb3: is unreachable", fix).with_command(tool.accept_udp(7112..=7113));
        assert_eq!(report_connections(&status), [expected]);
    }
}
