//! How many further failures the quorum survives.

use super::finding::{Finding, or_ok};
use crate::api::status::{Guarantee, NodeStatus, Status};
use std::collections::BTreeSet;

const ADD_NODE: &str = "with `hamesh token` and `hamesh join`";

pub fn check(Status { cluster, nodes, .. }: &Status) -> Vec<Finding> {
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

    let voters = Vec::from_iter(nodes.iter().filter(|node| node.voter));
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
    let action = if has_lagging {
        "Run `hamesh status` for the problems of"
    } else if lost.iter().all(|node| node.reachable) {
        "Open the lease port to"
    } else {
        "Start or reconnect"
    };
    let reconnect = format!(
        "{action} {}",
        Vec::from_iter(lost.iter().map(|node| &*node.name)).join(", ")
    );
    let Some(margin) = usable.len().checked_sub(majority) else {
        return vec![Finding::failed(
            format!("{summary}, but a quorum needs {majority}"),
            reconnect,
        )];
    };
    if margin == 0 {
        let fix = match nodes.len() {
            _ if !lost.is_empty() => reconnect,
            2 => "Choose a witness, a tie-breaker or power fencing with `hamesh pair`".to_owned(),
            _ => format!("Add nodes {ADD_NODE}, until there are three"),
        };
        return vec![Finding::warning(
            format!("{summary}: the loss of one more takes all VIPs down"),
            fix,
        )];
    }
    // A cluster in one rack is not meant to survive the loss of that rack.
    let racks = BTreeSet::from_iter(nodes.iter().map(|node| &node.rack));
    let findings = racks.iter().filter(|_| racks.len() > 1).filter_map(|rack| {
        let count = voters.iter().filter(|node| node.rack == **rack).count();
        let message = format!(
            "rack {rack} has {count} of {} voters: its loss takes all VIPs down",
            voters.len()
        );
        (voters.len() - count < majority)
            .then(|| Finding::warning(message, format!("Add a witness in a third rack {ADD_NODE}")))
    });
    or_ok(
        findings.collect(),
        format!("{summary}; {margin} more may fail"),
    )
}
