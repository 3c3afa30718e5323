//! Runs fault schedules. A schedule depends only on its seed and the maximum clock drift.

use crate::run_on_all_cores;
use crate::world::World;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Events that a long run must produce while a lease is live. Otherwise the run proves nothing about them.
const MUST_HAPPEN: &[&str] = &[
    "a change of voters split",
    "a new command",
    "a program does not start on this disk",
    "a voter replaced and taken back",
    "advert lost",
    "ambush",
    "amended while held",
    "an older program cannot read it",
    "an older program leads",
    "another program started",
    "applied before the flush",
    "armed by a clock that drifts",
    "armed by a clock that is slewed",
    "asked before the flush",
    "bequeathed",
    "campaign forced",
    "ceded",
    "claim failed",
    "close",
    "compacted",
    "definition changed",
    "drained",
    "elected",
    "expire",
    "fence",
    "forged on the lease plane",
    "frozen between clock and act",
    "frozen",
    "gate stuck",
    "grantor names an heir",
    "group refused",
    "holder unheard on the LAN",
    "isolated",
    "killed between steps",
    "killed",
    "LAN split",
    "late arming undone",
    "left alone",
    "legacy peer heard",
    "link to the leader cut",
    "lost power",
    "message cut",
    "message doubled",
    "message late",
    "message lost",
    "message overtakes another",
    "moved by order",
    "namespace replaced",
    "one-way cut",
    "open",
    "packet discarded",
    "partition",
    "persistent: crash with a new standby",
    "persistent: holder without the log is replaced",
    "persistent: holder without the log stays",
    "persistent: pair of faults",
    "persistent: single fault",
    "preempted by the mesh",
    "preempted by VRRP",
    "priority changed",
    "profile changed",
    "proposal relayed",
    "record not written",
    "release",
    "resumed",
    "served without a lease",
    "session of 300 ms",
    "session of default",
    "session of fast",
    "session of vm",
    "session of wan",
    "sessions of different L",
    "several groups in one session",
    "silent among members",
    "slewed",
    "slow flush",
    "snapshot installed",
    "stopped by SIGTERM",
    "suspended",
    "the living fenced",
    "trial: claims fail",
    "trial: crash",
    "trial: grantee cut off",
    "trial: hears nothing",
    "trial: holder cannot send",
    "trial: holder isolated",
    "trial: holder paused",
    "trial: leader lost",
    "trial: move",
    "trial: restart",
    "trial: standby lost",
    "trial: wall clock set",
    "truncated",
    "unflushed tail lost",
    "voters changed",
    "wall clock set back",
    "wall clock set forward",
    "wall clock set while frozen",
];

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
        MUST_HAPPEN.iter().copied().filter(|event| self.counts.get(event).is_none_or(|count| *count == 0)).collect()
    }

    fn add(&mut self, seed: u64, world: &World) {
        self.schedules += 1;
        self.events += world.net.events;
        for (event, count) in world.net.counts.all() {
            *self.counts.entry(event).or_default() += count;
        }
        if let Some(violation) = &world.checks.violation {
            self.violations.insert(seed, format!("{violation}, gate {:?}", world.kind));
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
            writeln!(f, "to replay, with the same --drift if any: tests/run sim --seed {seed}")?;
        }
        write!(f, "{} schedules, {} events, {} violations", self.schedules, self.events, self.violations.len())
    }
}

/// Runs one schedule per seed, on all cores, until the seeds run out or `should_stop` returns true.
pub fn explore(seeds: Range<u64>, drift_ppm: u32, should_stop: impl Fn(&Report) -> bool + Sync) -> Report {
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
    for line in world.net.trace.iter().flatten() {
        println!("{line}");
    }
    println!("seed {seed}: {} events, trace {:016x}", world.net.events, world.net.hash);
    world.checks.violation.map_or(Ok(()), Err)
}

/// Whether repeated runs of a schedule are identical, with and without tracing.
pub fn is_deterministic(seed: u64, drift_ppm: u32) -> bool {
    let [first, second, untraced] = [true, true, false].map(|traced| run(seed, drift_ppm, traced));
    first.net.hash == second.net.hash
        && first.net.hash == untraced.net.hash
        && first.net.trace == second.net.trace
        && first.checks.violation == second.checks.violation
}

fn run(seed: u64, drift_ppm: u32, traced: bool) -> World {
    let mut world = World::new(seed, traced, drift_ppm);
    world.run();
    world
}
