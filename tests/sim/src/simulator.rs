//! Runs fault schedules. A schedule depends only on its seed and the maximum clock drift.

use crate::coverage::REQUIRED_EVENTS;
use crate::environment::Environment;
use crate::pair::Mechanism;
use crate::parallel::run_on_all_cores;
use crate::raft::Raft;
use crate::world::World;
use crate::{faults, liveness, rollout};
use hamesh_vrrp::LegacyPeers;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The combined result of many schedules.
#[derive(Default)]
pub struct Report {
    /// The violated property of each failed seed.
    pub violations: BTreeMap<u64, String>,
    schedules: u64,
    events: u64,
    counts: BTreeMap<&'static str, u64>,
}

impl Report {
    /// The required events that no schedule produced while a lease was live.
    pub fn missing_events(&self) -> Vec<&'static str> {
        REQUIRED_EVENTS
            .iter()
            .copied()
            .filter(|event| self.counts.get(event).is_none_or(|count| *count == 0))
            .collect()
    }

    fn add(&mut self, seed: u64, world: &World) {
        self.schedules += 1;
        self.events += world.env.event_count;
        for (event, count) in world.env.coverage.iter() {
            *self.counts.entry(event).or_default() += count;
        }
        if let Some(violation) = &world.env.violation {
            self.violations.insert(
                seed,
                format!("{violation}, gate {:?}", world.nodes[0].host.gate.kind),
            );
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "events while a lease was live:")?;
        for (event, count) in &self.counts {
            writeln!(f, "  {count:>9}  {event}")?;
        }
        let missing = self.missing_events();
        if !missing.is_empty() {
            writeln!(f, "not covered: {missing:?}")?;
        }
        for (seed, violation) in &self.violations {
            writeln!(f, "seed {seed}: {violation}")?;
        }
        if let Some(seed) = self.violations.keys().next() {
            writeln!(
                f,
                "to replay, with the same --drift if any: tests/run sim --seed {seed}"
            )?;
        }
        write!(
            f,
            "{} schedules, {} events, {} violations",
            self.schedules,
            self.events,
            self.violations.len()
        )
    }
}

/// Runs one schedule per seed, on all cores, until the seeds run out or `should_stop` returns true.
pub fn explore(
    seeds: Range<u64>,
    drift_ppm: u32,
    should_stop: impl Fn(&Report) -> bool + Sync,
) -> Report {
    let (seeds, report) = (Mutex::new(seeds), Mutex::new(Report::default()));
    let next_seed = || seeds.lock().unwrap_or_else(PoisonError::into_inner).next();
    run_on_all_cores(|| {
        while let Some(seed) = next_seed() {
            let world = run(seed, drift_ppm, false);
            let mut report = report.lock().unwrap_or_else(PoisonError::into_inner);
            report.add(seed, &world);
            if should_stop(&report) {
                break;
            }
        }
    });
    report.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Runs one schedule and prints its trace.
///
/// # Errors
/// The violated property.
pub fn replay(seed: u64, drift_ppm: u32) -> Result<(), String> {
    let world = run(seed, drift_ppm, true);
    for line in world.env.trace.iter().flatten() {
        println!("{line}");
    }
    println!(
        "seed {seed}: {} events, trace {:016x}",
        world.env.event_count, world.env.hash
    );
    world.env.violation.map_or(Ok(()), Err)
}

/// Whether repeated runs of a schedule are identical, with and without tracing.
pub fn is_deterministic(seed: u64, drift_ppm: u32) -> bool {
    let [first, second, untraced] = [true, true, false].map(|traced| run(seed, drift_ppm, traced));
    first.env.hash == second.env.hash
        && first.env.hash == untraced.env.hash
        && first.env.trace == second.env.trace
        && first.env.violation == second.env.violation
}

fn run(seed: u64, drift_ppm: u32, traced: bool) -> World {
    let env = Environment::new(seed, traced, drift_ppm);
    let mut world = match seed % 40 {
        0 => run_pair(env, Mechanism::PowerFencing),
        10 | 30 => run_pair(env, Mechanism::TieBreaker),
        17 => run_gaps(env),
        27 => run_stopped_clocks(env),
        _ => run_cluster(env, seed),
    };

    for node in &world.nodes {
        world.env.trace(node.id(), || {
            node.raft()
                .map_or_else(|| "not running".to_owned(), Raft::summary)
        });
    }
    world
}

fn run_pair(mut env: Environment, mechanism: Mechanism) -> World {
    env.make_pair(mechanism);
    let mut world = World::new(env);
    liveness::pair::run(&mut world);
    if mechanism == Mechanism::TieBreaker {
        liveness::switch_gap::run(&mut world);
        liveness::replacement::run(&mut world);
    }
    world
}

fn run_gaps(mut env: Environment) -> World {
    match env.rng.u8(0..5) {
        0 => env.make_pair(Mechanism::PowerFencing),
        1 | 2 => env.make_pair(Mechanism::TieBreaker),
        _ => {}
    }
    let ttl = env.pick(&liveness::tolerated_gap::TTLS);
    env.set_lease(Duration::from_millis(ttl));
    env.link_count = env.pick(&[1, 2]);

    let mut world = World::new(env);
    liveness::tolerated_gap::run(&mut world);
    world
}

fn run_stopped_clocks(mut env: Environment) -> World {
    if env.rng.bool() {
        env.make_pair(Mechanism::TieBreaker);
    }
    let ttl = env.pick(&liveness::stopped_clocks::TTLS);
    env.set_lease(Duration::from_millis(ttl));

    // The default, with which a resumed holder could pass for keepalived.
    env.baseline.legacy_peers = LegacyPeers::Any;

    let mut world = World::new(env);
    liveness::stopped_clocks::run(&mut world);
    world
}

fn run_cluster(mut env: Environment, seed: u64) -> World {
    let has_persistent_faults = env.one_in(6);
    let has_host_routes = seed % 10 == 3 && !has_persistent_faults;
    for index in (0..env.baseline.instances.len()).filter(|_| has_host_routes) {
        env.baseline.instances[index].mode = env.pick(&faults::MODES[1..]);
    }
    env.baseline.serves_without_quorum = has_host_routes && seed % 20 == 3;
    let mut world = World::new(env);
    if has_persistent_faults && seed.is_multiple_of(7) {
        liveness::status::run(&mut world);
    } else if has_persistent_faults {
        liveness::persistent::run(&mut world);
    } else if has_host_routes {
        faults::run_with_mode_changes(&mut world);
    } else if world.env.one_in(16) {
        rollout::run(&mut world);
    } else {
        faults::run(&mut world);
        if !world.has_failed() && world.env.one_in(12) {
            liveness::trials::run(&mut world);
        } else if !world.has_failed() && world.env.one_in(20) {
            liveness::forced_recovery::run(&mut world);
        }
    }
    world
}
