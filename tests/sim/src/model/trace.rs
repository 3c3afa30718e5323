//! Formats the path to a violation.

use super::cluster::Cluster;
use super::nodes::{GROUP, instant};
use super::step::Step;
use std::collections::BTreeSet;
use std::fmt::Write;

/// One line per step, followed by the violation.
pub fn format_path(start: &Cluster, path: &[Step]) -> String {
    let mut text = String::new();
    let mut cluster = start.clone();
    for step in path {
        let before = cluster.clone();
        cluster = cluster.after(*step);
        cluster.check_forged_messages();
        let at = |tick: u32| {
            format!(
                "{:>4} ms",
                (instant(tick).since(instant(start.tick))).as_millis()
            )
        };
        writeln!(
            text,
            "  {} {:<34} {}",
            at(cluster.tick),
            describe(*step),
            changes(&before, &cluster)
        )
        .ok();
    }
    if let Some(violation) = &cluster.violation {
        writeln!(text, "  {violation}").ok();
    }
    text
}

fn describe(step: Step) -> String {
    let voter = |at: usize| format!("w{}", at + 1);
    match step {
        Step::Freeze => "lb1 is paused".to_owned(),
        Step::Run(deliveries) => format!("lb1 renews: {deliveries:?}"),
        Step::Arrive(at, seq, false) => format!("{} receives renewal {seq}", voter(at)),
        Step::Arrive(at, seq, true) => format!("lb1 receives ack {seq} from {}", voter(at)),
        Step::Append(at) => format!("{} appends an entry", voter(at)),
        Step::Flush(at) => format!("{} flushes its log", voter(at)),
        Step::Apply(at) => format!("{} applies an entry", voter(at)),
        Step::Report(at) => format!("{} reports to the leader", voter(at)),
        Step::Install(at) => format!("{} installs a snapshot", voter(at)),
        Step::Crash(at, false) => format!("{} reboots", voter(at)),
        Step::Crash(at, true) => format!("{} takes a snapshot and reboots", voter(at)),
        Step::Elect(at) => format!("{} is elected", voter(at)),
        Step::Fence => "the leader fences lb1's session".to_owned(),
        Step::CatchUp => "lb1 applies an entry".to_owned(),
        Step::Deliver(_) => "the leader receives a proposal from lb1".to_owned(),
        Step::Fail(failure) => format!("lb1's next {failure:?} will fail"),
        Step::Kill => "lb1 is killed and restarts".to_owned(),
        Step::PrepareTransfer => "the leader names lb2 as the successor".to_owned(),
        Step::TransferReady(token) => format!("lb2 receives TransferReady for {token}"),
    }
}

/// Summarises the effect of a step on the log, the gates and the lease.
fn changes(before: &Cluster, after: &Cluster) -> String {
    let mut changes = Vec::new();
    let facts = |cluster: &Cluster| -> BTreeSet<String> {
        let leader = &cluster.members[cluster.leader];
        let entries = leader.log.iter().zip(1..).map(|(entry, offset)| {
            let committed = if offset <= cluster.committed {
                ", committed"
            } else {
                ""
            };
            match &entry.command {
                Some(command) => {
                    let name = format!("{command:?}");
                    format!(
                        "{}{committed}",
                        name.split([' ', '{']).next().unwrap_or_default()
                    )
                }
                None => format!("term {}{committed}", entry.leadership.term),
            }
        });
        let open = [0, 1].map(|at| match cluster.is_open(at) {
            true => format!("lb{} open", at + 1),
            false => format!("lb{} closed", at + 1),
        });
        let holder = cluster
            .committed_state()
            .holder(GROUP)
            .map(|holder| holder.token);
        entries
            .chain(open)
            .chain([format!("the lease is {holder:?}")])
            .collect()
    };
    let (old, new) = (facts(before), facts(after));
    changes.extend(new.difference(&old).cloned());
    if let Some(until) = after.directors[0]
        .armed
        .filter(|until| before.directors[0].armed != Some(*until))
    {
        changes.push(format!(
            "lb1 armed for {} ms",
            instant(after.tick).until(until).as_millis()
        ));
    }
    changes.join(", ")
}
