//! Checks how many further failures the quorum survives.

use super::finding::{Finding, or_ok};
use hamesh_node::admin::status::report::{Guarantee, NodeStatus, Status};
use std::collections::BTreeSet;

const ADD_NODE: &str = "with `hamesh token` and `hamesh join`";

/// Compares the usable voters with the majority that a quorum needs.
pub fn check(status: &Status) -> Vec<Finding> {
    let Status { cluster, nodes, .. } = status;
    let mechanism = match cluster.guarantee {
        Guarantee::Quorum => None,
        Guarantee::PowerFencing => Some("power fencing"),
        Guarantee::TieBreaker => Some("the tie-breaker"),
    };
    if let Some(mechanism) = mechanism
        && nodes.iter().all(|node| node.lease_port_reachable)
    {
        return vec![Finding::ok(format!(
            "both directors are reachable, and {mechanism} lets either continue alone"
        ))];
    }

    check_voters(nodes)
}

/// Reports how many more voters may fail. A voter is usable if it is reachable on the lease port,
/// and is not lagging behind the Raft log.
fn check_voters(nodes: &[NodeStatus]) -> Vec<Finding> {
    let voters: Vec<_> = nodes.iter().filter(|node| node.voter).collect();
    let (usable, lost): (Vec<&NodeStatus>, Vec<_>) = voters
        .iter()
        .partition(|node| node.lease_port_reachable && !node.lagging);
    let majority = voters.len() / 2 + 1;

    let has_lagging = lost.iter().any(|node| node.lagging);
    let summary = format!(
        "{} of {} voters are {}",
        usable.len(),
        voters.len(),
        if has_lagging { "usable" } else { "reachable" }
    );

    let Some(margin) = usable.len().checked_sub(majority) else {
        return vec![Finding::failed(
            format!("{summary}, but a quorum needs {majority}"),
            recovery_advice(&lost),
        )];
    };

    if margin == 0 {
        let absent: Vec<_> = nodes.iter().filter(|node| !node.reachable).collect();
        let fix = match nodes.len() {
            _ if !lost.is_empty() => recovery_advice(&lost),
            3.. if !absent.is_empty() => recovery_advice(&absent),
            2 => "Choose a witness, a tie-breaker or power fencing with `hamesh pair`".to_owned(),
            _ => format!("Add nodes {ADD_NODE}, until there are three"),
        };
        return vec![Finding::warning(
            format!("{summary}: the loss of one more takes all VIPs down"),
            fix,
        )];
    }

    let findings = check_racks(nodes, &voters, majority);
    or_ok(findings, format!("{summary}; {margin} more may fail"))
}

/// The next step for an operator to make the `lost` voters usable again.
fn recovery_advice(lost: &[&NodeStatus]) -> String {
    let action = if lost.iter().any(|node| node.lagging) {
        "Run `hamesh status` for the problems of"
    } else if lost.iter().all(|node| node.reachable) {
        "Open the lease port to"
    } else {
        "Start or reconnect"
    };

    let names: Vec<_> = lost.iter().map(|node| &*node.name).collect();
    format!("{action} {}", names.join(", "))
}

/// Warns about each rack whose loss would leave fewer than `majority` voters.
fn check_racks(nodes: &[NodeStatus], voters: &[&NodeStatus], majority: usize) -> Vec<Finding> {
    // A cluster in one rack is not meant to survive the loss of that rack.
    let racks: BTreeSet<_> = nodes.iter().map(|node| &node.rack).collect();
    if racks.len() <= 1 {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for rack in racks {
        let count = voters.iter().filter(|node| node.rack == *rack).count();
        if voters.len() - count < majority {
            let message = format!(
                "rack {rack} has {count} of {} voters: its loss takes all VIPs down",
                voters.len()
            );
            let fix = format!("Add a witness in a third rack {ADD_NODE}");
            findings.push(Finding::warning(message, fix));
        }
    }

    findings
}
