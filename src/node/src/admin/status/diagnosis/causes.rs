//! Reduces the problems of all nodes to their causes.
//!
//! One fault shows on several nodes and in several checks. These functions assign it to the node
//! that has it, and mark its other symptoms as consequences.

use super::local::find_down_interface;
use crate::admin::status::problem_kind::{
    DISK_FAILED, INTERFACE_DOWN, LEASE_EXPIRED, NO_ADVERTS, NO_QUORUM, NODE_LAGGING, ProblemKind,
    ProblemSet, RAFT_STOPPED, TIE_BREAKER_SILENT, WAITING_FOR_PEER,
};
use crate::admin::status::snapshot::Snapshot;
use crate::cluster::history::{Problem, Severity};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The code of a cause, and that of its consequence on the same node.
const EXPLAINS: [(&str, &str); 5] = [
    (NO_QUORUM, LEASE_EXPIRED),
    (WAITING_FOR_PEER, LEASE_EXPIRED),
    (INTERFACE_DOWN, NO_ADVERTS),
    (DISK_FAILED, NODE_LAGGING),
    (RAFT_STOPPED, NODE_LAGGING),
];

/// Assigns `problems` to the nodes that have them, marks the consequences, and sorts the list.
///
/// `problems` are those of all reachable nodes and of the cluster. `local` is this node's name.
pub fn arrange(snapshot: &Snapshot, local: &str, problems: &mut Vec<Problem>) {
    merge_unreachable(snapshot, local, problems);
    mark_other_ends(local, problems);
    mark_known_consequences(problems);
    if find_down_interface(snapshot).is_some() {
        mark_symptoms_of_dead_link(local, problems);
    }

    problems.sort_by_key(|problem| Urgency {
        is_consequence: problem.consequence,
        is_notice: problem.severity == Severity::Info,
        is_remote: problem.node.as_deref() != Some(local),
        severity: Reverse(problem.severity),
        node: problem.node.clone(),
    });
}

/// The sort key of a problem. The most urgent problem has the lowest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    is_consequence: bool,
    is_notice: bool,
    is_remote: bool,
    severity: Reverse<Severity>,
    node: Option<String>,
}

/// Replaces all reports about a member that this node cannot reach with one problem of that member.
fn merge_unreachable(snapshot: &Snapshot, local: &str, problems: &mut Vec<Problem>) {
    let mut merged = ProblemSet::default();
    for (id, member) in &snapshot.state.members {
        let is_report = |problem: &Problem| {
            problem.code == Problem::NODE_UNREACHABLE && problem.peers == [member.name.as_str()]
        };
        let reporters: Vec<_> = problems
            .iter()
            .filter(|problem| is_report(problem))
            .filter_map(|problem| problem.node.clone())
            .collect();
        if !reporters.iter().any(|reporter| reporter == local) {
            continue;
        }

        problems.retain(|problem| !is_report(problem));
        merged.add(ProblemKind::Unreachable {
            node: member.name.clone(),
            is_partial: reporters.len() < snapshot.reachable.len(),
            reporters,
            failure: snapshot.last_error(*id).cloned(),
        });
    }

    problems.extend(merged.problems(None));
}

/// Both ends report a broken connection. Keeps the report of the end that has lost more
/// connections, because the fault is probably there.
fn mark_other_ends(local: &str, problems: &mut [Problem]) {
    let mut reports: Vec<_> = problems
        .iter_mut()
        .filter(|problem| !problem.peers.is_empty())
        .collect();
    reports.sort_by_key(|report| {
        let is_remote = report.node.as_deref() != Some(local);
        (Reverse(report.peers.len()), is_remote)
    });

    // The code, the reporting node and the peer of each connection that is accounted for.
    let mut covered = BTreeSet::new();
    for report in reports {
        let node = report.node.clone().unwrap_or_default();
        let is_covered =
            |peer: &String| covered.contains(&(report.code.clone(), peer.clone(), node.clone()));
        if report.peers.iter().all(is_covered) {
            report.consequence = true;
            continue;
        }

        for peer in &report.peers {
            covered.insert((report.code.clone(), node.clone(), peer.clone()));
        }
    }
}

/// Applies [`EXPLAINS`].
fn mark_known_consequences(problems: &mut [Problem]) {
    for (cause, consequence) in EXPLAINS {
        let nodes: BTreeSet<_> = problems
            .iter()
            .filter(|problem| problem.code == cause)
            .map(|problem| problem.node.clone())
            .collect();
        for problem in problems.iter_mut() {
            problem.consequence |= problem.code == consequence && nodes.contains(&problem.node);
        }
    }
}

/// A node whose own interface is down must not blame its peers or the tie-breaker.
fn mark_symptoms_of_dead_link(local: &str, problems: &mut [Problem]) {
    let is_local = |problem: &Problem| problem.node.as_deref() == Some(local);

    // The message of a lost quorum names the interface too.
    let lacks_quorum = problems
        .iter()
        .any(|problem| is_local(problem) && problem.code == NO_QUORUM && !problem.consequence);

    for problem in problems {
        let is_symptom = match problem.code.as_str() {
            Problem::NODE_UNREACHABLE | TIE_BREAKER_SILENT | WAITING_FOR_PEER => true,
            INTERFACE_DOWN => lacks_quorum,
            _ => false,
        };
        problem.consequence |= is_symptom;
    }
}
