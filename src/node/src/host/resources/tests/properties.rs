//! Random sequences of failures, delays, moves and restarts.
//!
//! [`Site`] checks at each command that resources stop in order, and that a second copy starts only
//! after the stop timeouts and with a critical problem. These tests add the final state.

use super::has_stop;
use super::site::{Site, TIMEOUT, WEB, vip};
use hamesh_testing::proptest_config;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::BTreeSet;
use std::time::Duration;

const UNITS: [&str; 3] = ["fs", "db", "app"];
const NODES: usize = 3;
/// A daemon runs at least this long before it is replaced again.
const MIN_UPTIME: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
enum Step {
    Wait(Duration),
    Failover(usize),
    Preemption(usize),
    Move(usize),
    Crash(&'static str),
    /// A resource is started by hand or at boot.
    Stray(usize, &'static str),
    Break(usize, String),
    Repair(usize),
    Throttle(bool),
    CommandDuration(usize, Duration),
    Latency(Duration),
    DaemonRestart(usize, Duration),
    SupervisorRestart(usize),
}

fn duration(limit: Duration) -> impl Strategy<Value = Duration> {
    (0..=u64::try_from(limit.as_millis()).unwrap()).prop_map(Duration::from_millis)
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 0..NODES;
    let unit = || select(&UNITS[..]);
    let command = (select(&["start", "check", "stop"][..]), unit())
        .prop_map(|(operation, unit)| format!("{operation} {unit}"));

    prop_oneof![
        3 => duration(Duration::from_secs(2)).prop_map(Step::Wait),
        3 => duration(Duration::from_secs(40)).prop_map(Step::Wait),
        2 => node().prop_map(Step::Failover),
        1 => node().prop_map(Step::Preemption),
        1 => node().prop_map(Step::Move),
        1 => unit().prop_map(Step::Crash),
        1 => (node(), unit()).prop_map(|(node, unit)| Step::Stray(node, unit)),
        2 => (node(), command).prop_map(|(node, command)| Step::Break(node, command)),
        1 => node().prop_map(Step::Repair),
        1 => any::<bool>().prop_map(Step::Throttle),
        2 => (node(), duration(TIMEOUT)).prop_map(|(node, it)| Step::CommandDuration(node, it)),
        1 => duration(Duration::from_millis(200)).prop_map(Step::Latency),
        1 => (node(), duration(Duration::from_secs(2)))
            .prop_map(|(node, downtime)| Step::DaemonRestart(node, downtime)),
        1 => node().prop_map(Step::SupervisorRestart),
    ]
}

fn apply(site: &mut Site, step: Step) {
    let holder = site.holder();
    match step {
        Step::Wait(duration) => site.advance(duration),
        Step::Failover(node) => site.grant(WEB, node),
        Step::Preemption(node) => site.hand_over(node),
        Step::Move(node) => {
            let expected = if site.move_to(node).is_ok() {
                node
            } else {
                holder
            };
            assert_eq!(site.holder(), expected);
        }
        Step::Crash(unit) => site.crash(holder, unit),
        Step::Stray(node, unit) => drop(site.nodes[node].active.insert(unit.to_owned())),
        Step::Break(node, command) => site.break_command(node, &command),
        Step::Repair(node) => site.nodes[node].failing.clear(),
        Step::Throttle(is_throttled) => site.is_throttled = is_throttled,
        Step::CommandDuration(node, duration) => site.nodes[node].default_duration = duration,
        Step::Latency(latency) => site.latency = latency,
        Step::DaemonRestart(node, downtime) => restart_daemon(site, node, downtime),
        Step::SupervisorRestart(node) => {
            site.restart_supervisor(node);
            site.report_roles(node);
        }
    }
    site.advance(Duration::ZERO);
}

/// A holder that keeps its lease has restarted quickly.
fn restart_daemon(site: &mut Site, node: usize, downtime: Duration) {
    let is_holder = node == site.holder();
    if site
        .now
        .reached(site.nodes[node].daemon_starts_at + MIN_UPTIME)
    {
        site.restart_daemon(node, if is_holder { downtime / 4 } else { downtime });
    }
}

proptest! {
    // `PROPTEST_CASES` overrides this.
    #![proptest_config(ProptestConfig { cases: 64, ..proptest_config() })]

    #[test]
    fn resources_end_up_only_on_the_holder(steps in prop::collection::vec(step(), 1..40)) {
        let mut site = Site::serving(NODES, &UNITS);
        for step in steps {
            apply(&mut site, step);
        }

        site.is_throttled = false;
        for node in &mut site.nodes {
            node.failing.clear();
        }
        site.run(120);

        for (index, node) in site.nodes.iter().enumerate() {
            let units = UNITS.map(str::to_owned).into_iter();
            let expected: BTreeSet<_> = units.filter(|_| index == site.holder()).collect();
            prop_assert_eq!(&node.active, &expected);
        }

        site.reload(&vip(WEB, 1, &UNITS));
        prop_assert_eq!(site.run(30), Vec::<String>::new());
        for node in 0..NODES {
            prop_assert_eq!(site.problems(node), Vec::<String>::new());
            prop_assert!(!site.is_last_resort(node));
        }
    }

    #[test]
    fn shared_error_stops_and_moves_nothing(
        directors in 2..=NODES,
        durations in prop::collection::vec(duration(TIMEOUT / 2), NODES),
        outages in prop::collection::vec(
            (duration(Duration::from_secs(40)), 0..NODES, duration(Duration::from_secs(2))),
            1..5,
        ),
    ) {
        let mut site = Site::serving(directors, &UNITS);
        for (node, duration) in site.nodes.iter_mut().zip(durations) {
            node.default_duration = duration;
        }

        for (length, restarted, downtime) in outages {
            site.is_throttled = true;
            site.advance(length / 2);
            restart_daemon(&mut site, restarted % directors, downtime);
            site.advance(length / 2);
            prop_assert!(!site.is_last_resort(0));

            site.is_throttled = false;
            let commands = site.run(25);
            prop_assert!(!has_stop(&commands), "{commands:?}");
        }
        prop_assert_eq!(site.problems(0), Vec::<String>::new());
    }
}
