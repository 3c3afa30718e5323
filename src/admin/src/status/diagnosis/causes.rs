//! Reduces the problems of all nodes to their causes.
//!
//! One fault shows on several nodes and in several checks. These functions assign it to the node
//! that has it, and mark its other symptoms as consequences.

use super::local::find_local_fault;
use crate::status::catalogue::{self, LocalFault, ProblemSet};
use crate::status::connection;
use crate::status::snapshot::Snapshot;
use hamesh_node::problem::{Problem, ProblemCode, ProblemTrait, Severity};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Assigns `problems` to the nodes that have them, marks the consequences, and sorts the list.
///
/// `problems` are those of all reachable nodes and of the cluster. `local` is this node's name.
pub fn arrange(snapshot: &Snapshot, local: &str, problems: &mut Vec<Problem>) {
    merge_unreachable(snapshot, local, problems);
    mark_other_ends(local, problems);
    mark_repeated_tie_breaker(local, problems);
    mark_known_consequences(problems);
    mark_drift_behind_revision(problems);
    mark_symptoms_of_lost_members(snapshot, problems);
    if let Some(fault) = find_local_fault(snapshot) {
        mark_symptoms_of_local_fault(&fault, problems);
    }
    keep_health_explained(problems);
    warn_of_differing_clocks(snapshot, problems);

    problems.sort_by_key(|problem| Urgency {
        is_consequence: problem.consequence,
        is_notice: problem.severity == Severity::Info,
        is_remote: is_remote(problem, local),
        severity: Reverse(problem.severity),
        node: problem.node.clone(),
    });
}

/// The sort key of a problem: causes before consequences, faults before notices, local ones first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    is_consequence: bool,
    is_notice: bool,
    is_remote: bool,
    severity: Reverse<Severity>,
    node: Option<String>,
}

/// Whether `problem` is one of the cluster, or of another node than `local`.
fn is_remote(problem: &Problem, local: &str) -> bool {
    problem.node.as_deref() != Some(local)
}

/// Replaces all reports about a member that this node cannot reach with one problem of that member.
fn merge_unreachable(snapshot: &Snapshot, local: &str, problems: &mut Vec<Problem>) {
    let mut merged = ProblemSet::default();
    for (id, member) in &snapshot.state.members {
        let is_report = |problem: &Problem| {
            problem.code == ProblemCode::NodeUnreachable && problem.peers == [member.name.as_str()]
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
        let is_partial = reporters.len() < snapshot.reachable.len();
        let failure = snapshot.failure_of(*id, member);
        merged.add(match find_silent_interface(snapshot) {
            Some(interface) if connection::is_silence(&failure.cause) => {
                catalogue::unreachable_like_others(&member.name, reporters, interface)
            }
            Some(_) | None => catalogue::unreachable(&member.name, reporters, is_partial, &failure),
        });
    }

    problems.extend(merged.problems(None));
}

/// Returns a VIP's interface on which no host answers this node, if it reaches no member either.
fn find_silent_interface(snapshot: &Snapshot) -> Option<&str> {
    if snapshot.reachable.len() > 1 {
        return None;
    }

    let tie_breaker = snapshot.failover.tie_breaker;
    let mut instances = snapshot.failover.director.instances.iter();
    let (name, _) = instances.find(|(_, instance)| match tie_breaker {
        Some(status) => !status.is_answering,
        None => instance.is_isolated,
    })?;
    Some(&snapshot.config.instances.get(name)?.interface)
}

/// Both ends report a broken connection. Keeps the report of the end that has lost more
/// connections, because the fault is probably there.
fn mark_other_ends(local: &str, problems: &mut [Problem]) {
    let mut reports: Vec<_> = problems
        .iter_mut()
        .filter(|problem| !problem.peers.is_empty())
        .collect();
    reports.sort_by_key(|report| (Reverse(report.peers.len()), is_remote(report, local)));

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

/// Marks the peer's report about the tie-breaker as a consequence if this node reports the same.
fn mark_repeated_tie_breaker(local: &str, problems: &mut [Problem]) {
    let own = problems.iter().find(|problem| {
        problem.code == ProblemCode::TieBreakerNotReady && !is_remote(problem, local)
    });
    let Some(subcode) = own.map(|own| own.subcode.clone()) else {
        return;
    };

    for problem in problems {
        let is_same = problem.code == ProblemCode::TieBreakerNotReady && problem.subcode == subcode;
        problem.consequence |= is_same && is_remote(problem, local);
    }
}

/// Applies each [`ProblemTrait::Explains`].
fn mark_known_consequences(problems: &mut [Problem]) {
    let mut causes = BTreeMap::<_, Vec<_>>::new();
    for problem in problems.iter().filter(|problem| problem.node.is_some()) {
        for property in problem.code.traits() {
            if let ProblemTrait::Explains(consequence) = property {
                causes.entry(consequence).or_default().push(problem.clone());
            }
        }
    }

    for problem in problems {
        if let Some(causes) = causes.get(&problem.code) {
            problem.consequence |= is_explained_by(problem, causes);
        }
    }
}

/// Whether the node of `problem` has some of `causes`, and these cover all VIPs of `problem`.
fn is_explained_by(problem: &Problem, causes: &[Problem]) -> bool {
    let own: Vec<_> = causes
        .iter()
        .filter(|cause| cause.node == problem.node)
        .collect();
    let is_covered = |vip: &String| own.iter().any(|cause| cause.concerns(vip));

    !own.is_empty() && problem.vips.iter().all(is_covered)
}

/// A node that cannot install the current revision differs from the others. `config apply`, the
/// advice for drift, fails for the same reason until that node is corrected.
///
/// Unlike [`ProblemTrait::Explains`], this applies to any VIPs, and to the drift of the cluster.
fn mark_drift_behind_revision(problems: &mut [Problem]) {
    let behind: BTreeSet<_> = problems
        .iter()
        .filter(|problem| problem.code == ProblemCode::ConfigBehind)
        .filter_map(|problem| problem.node.clone())
        .collect();

    for problem in problems {
        let is_explained = match &problem.node {
            Some(node) => behind.contains(node),
            None => !behind.is_empty(),
        };
        problem.consequence |= problem.code == ProblemCode::ConfigDrift && is_explained;
    }
}

/// An unreachable member sends no advertisements.
fn mark_symptoms_of_lost_members(snapshot: &Snapshot, problems: &mut [Problem]) {
    let has_lost_holder = |vip: &String| {
        let holders = snapshot.holders(vip);
        holders
            .iter()
            .any(|node| !snapshot.reachable.contains(node))
    };

    for problem in problems {
        problem.consequence |= problem.code == ProblemCode::HolderUnreachable
            && problem.vips.iter().all(has_lost_holder);
    }
}

/// A node that is cut off by a `fault` of its own must not blame its peers or the tie-breaker.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other codes are no symptoms"
)]
fn mark_symptoms_of_local_fault(fault: &LocalFault, problems: &mut [Problem]) {
    // The problem of a lost quorum states the fault. A node that has the only vote lacks it.
    let is_stated = problems
        .iter()
        .any(|problem| problem.code == ProblemCode::NoQuorum && !problem.consequence);
    let is_link_down = matches!(fault, LocalFault::InterfaceDown(_));

    for problem in problems {
        let is_symptom = match problem.code {
            ProblemCode::NodeUnreachable | ProblemCode::WaitingForPeer => is_stated || is_link_down,
            ProblemCode::TieBreakerNotReady => is_link_down,
            ProblemCode::InterfaceDown => is_stated && is_link_down,
            _ => false,
        };
        problem.consequence |= is_symptom;
    }
}

/// Lists the most severe consequences as problems of their own if no cause is as severe. A drain is
/// only a notice, but the lack of a standby degrades the cluster.
fn keep_health_explained(problems: &mut [Problem]) {
    let worst = problems.iter().map(|problem| problem.severity).max();
    let is_worst = |problem: &Problem| Some(problem.severity) == worst;
    let has_worst_cause = problems
        .iter()
        .any(|problem| is_worst(problem) && !problem.consequence);
    if has_worst_cause {
        return;
    }

    for problem in problems {
        if is_worst(problem) {
            problem.consequence = false;
        }
    }
}

/// A clock that is behind the fencing tokens needs a correction if that of another node is not.
/// Otherwise the clock that was ahead has been corrected, and only time ends the problem.
fn warn_of_differing_clocks(snapshot: &Snapshot, problems: &mut [Problem]) {
    let reports = problems
        .iter_mut()
        .filter(|it| it.code == ProblemCode::TokensAhead);
    let reports: Vec<_> = reports.collect();

    if reports.len() < snapshot.reachable.len() {
        for report in reports {
            report.severity = Severity::Warning;
        }
    }
}
