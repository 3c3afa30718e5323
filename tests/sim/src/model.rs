//! An exhaustive search of the smallest cluster: two directors, three voters and one VIP. See model/README.md.

mod begin;
mod checks;
mod cluster;
mod directors;
mod faults;
mod log;
mod part;
mod search;
mod story;
mod voters;

use cluster::Cluster;
use faults::FaultBudget;
use hamesh_fencing::clock::LeaseInstant;
use search::{Found, search};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use story::{Thing, tell};

/// The default limit on the states of one space. Two concurrent searches of this size need less than 4 GB.
pub const MAX_STATES: usize = 45_000_000;

/// What passes between two moments: half of L, and all of R.
const TICK: Duration = Duration::from_millis(100);
/// L.
const LEASE: Duration = Duration::from_millis(200);
/// Each with a majority of one other.
const VOTERS: usize = 3;

/// The moment of a tick.
fn moment(tick: u32) -> LeaseInstant {
    let t = Duration::from_secs(1000) + TICK * tick;
    LeaseInstant::from_parts(t, t)
}

/// So many ticks, with so many faults.
type Space = (u32, FaultBudget);

/// The largest first, so that no core is left alone with one.
fn spaces(long: bool) -> Vec<Space> {
    let none = FaultBudget::default();
    let calm = FaultBudget { fences: 1, ..none };
    if long {
        return vec![
            (4, FaultBudget { kills: 1, ..calm }),
            (3, FaultBudget { kills: 1, learns: 2, moves: 1, ..none }),
            (3, FaultBudget { kills: 1, learns: 1, ..calm }),
            (3, FaultBudget { crashes: 1, elections: 1, ..calm }),
            (3, FaultBudget { crashes: 1, late: 1, ..calm }),
            (4, FaultBudget { crashes: 1, ..calm }),
            (4, FaultBudget { elections: 1, ..calm }),
            (4, FaultBudget { learns: 1, ..calm }),
            (3, FaultBudget { learns: 2, ..calm }),
            (4, FaultBudget { learns: 1, moves: 1, ..none }),
            (4, FaultBudget { late: 2, ..calm }),
            (4, FaultBudget { installs: 1, late: 1, ..calm }),
            (5, FaultBudget { late: 1, ..calm }),
        ];
    }
    vec![
        (3, FaultBudget { kills: 1, ..calm }),
        (2, FaultBudget { kills: 1, learns: 1, moves: 1, ..none }),
        (3, FaultBudget { elections: 1, ..calm }),
        (3, FaultBudget { crashes: 1, ..calm }),
        (4, FaultBudget { late: 1, ..calm }),
        (3, FaultBudget { learns: 1, ..calm }),
        (3, FaultBudget { installs: 1, late: 1, ..calm }),
        (3, FaultBudget { learns: 1, moves: 1, ..none }),
    ]
}

/// Searches every state space, on all cores, and prints the results. Stops at the first violation.
///
/// `long` selects the larger spaces. `max_states` limits each space.
///
/// # Errors
/// A property was violated, a search was incomplete, or a required event never occurred.
pub fn check(long: bool, max_states: usize) -> Result<(), String> {
    let spaces = spaces(long);
    let (next, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let results = Mutex::new(Vec::new());
    crate::run_on_all_cores(|| {
        while let Some(space) = spaces.get(next.fetch_add(1, Ordering::Relaxed)) {
            let found = explore(space, max_states, &stop);
            stop.fetch_or(found.path.is_some(), Ordering::Relaxed);
            results.lock().unwrap_or_else(PoisonError::into_inner).push(found);
        }
    });
    summarise(&results.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Searches a space and prints the result.
fn explore((ticks, faults): &Space, max_states: usize, stop: &AtomicBool) -> Found {
    let Some(start) = Cluster::begin(*faults) else {
        println!("{faults:?}: the first director does not come to hold the VIP");
        return Found { broken_off: Some("not begun".to_owned()), ..Found::default() };
    };
    let begin = Instant::now();
    let found = search(&start, start.tick + ticks, max_states, stop);
    let Found { states, transitions, depth, path, broken_off, .. } = &found;
    let mut summary = format!(
        "{ticks} ticks, {faults:?}: {states} states, {transitions} transitions, {depth} steps deep, {:.1} s",
        begin.elapsed().as_secs_f64()
    );
    if let Some(why) = broken_off {
        summary += &format!("; not exhaustive: {why}");
    }
    if let Some(path) = path {
        summary += &format!("\n{}", tell(&start, path));
    }
    println!("{summary}");
    found
}

fn summarise(results: &[Found]) -> Result<(), String> {
    println!("events while the first director's lease was live:");
    let mut missing = Vec::new();
    for (event, name) in Thing::ALL {
        let count: u64 = results.iter().filter_map(|found| found.things.get(&event)).sum();
        println!("  {count:>12}  {name}");
        if count == 0 {
            missing.push(name);
        }
    }
    let violations = results.iter().filter(|found| found.path.is_some()).count();
    println!(
        "{} states, {} transitions, at most {} steps deep, {violations} violations",
        results.iter().map(|found| found.states).sum::<usize>(),
        results.iter().map(|found| found.transitions).sum::<u64>(),
        results.iter().map(|found| found.depth).max().unwrap_or_default(),
    );
    if violations > 0 {
        Err("a safety property was violated".to_owned())
    } else if let Some(reason) = results.iter().find_map(|found| found.broken_off.as_ref()) {
        Err(format!("the search is incomplete: {reason}"))
    } else if !missing.is_empty() {
        Err(format!("not covered: {missing:?}"))
    } else {
        Ok(())
    }
}
