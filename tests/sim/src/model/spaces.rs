//! The state spaces to search, and the report on them.

use super::cluster::Cluster;
use super::search::{SearchResult, search};
use super::step::{CoveragePoint, FaultBudget};
use super::trace::format_path;
use crate::parallel::run_on_all_cores;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// The default limit on the states of one space. Two concurrent searches of this size need less
/// than 4 GB.
pub const MAX_STATES: usize = 45_000_000;

/// The number of ticks, and the faults that may occur during them.
type Space = (u32, FaultBudget);

/// Largest first, so that the cores finish at about the same time.
fn spaces(long: bool) -> Vec<Space> {
    let none = FaultBudget::default();
    let fenced = FaultBudget { fences: 1, ..none };
    let heir = FaultBudget { heir: true, ..none };
    if long {
        return vec![
            (5, FaultBudget { kills: 1, ..heir }),
            (
                4,
                FaultBudget {
                    elections: 1,
                    fences: 1,
                    ..heir
                },
            ),
            (4, FaultBudget { kills: 1, ..fenced }),
            (
                3,
                FaultBudget {
                    kills: 1,
                    catch_ups: 2,
                    moves: 1,
                    ..none
                },
            ),
            (
                3,
                FaultBudget {
                    kills: 1,
                    catch_ups: 1,
                    ..fenced
                },
            ),
            (
                3,
                FaultBudget {
                    crashes: 1,
                    elections: 1,
                    ..fenced
                },
            ),
            (
                3,
                FaultBudget {
                    crashes: 1,
                    delays: 1,
                    ..fenced
                },
            ),
            (
                4,
                FaultBudget {
                    crashes: 1,
                    ..fenced
                },
            ),
            (
                4,
                FaultBudget {
                    elections: 1,
                    ..fenced
                },
            ),
            (
                4,
                FaultBudget {
                    catch_ups: 1,
                    ..fenced
                },
            ),
            (
                3,
                FaultBudget {
                    catch_ups: 2,
                    ..fenced
                },
            ),
            (
                4,
                FaultBudget {
                    catch_ups: 1,
                    moves: 1,
                    ..none
                },
            ),
            (
                4,
                FaultBudget {
                    delays: 2,
                    ..fenced
                },
            ),
            (
                4,
                FaultBudget {
                    installs: 1,
                    delays: 1,
                    ..fenced
                },
            ),
            (
                5,
                FaultBudget {
                    delays: 1,
                    ..fenced
                },
            ),
        ];
    }
    vec![
        (3, FaultBudget { kills: 1, ..fenced }),
        (4, FaultBudget { kills: 1, ..heir }),
        (
            4,
            FaultBudget {
                crashes: 1,
                delays: 1,
                ..heir
            },
        ),
        (3, FaultBudget { fences: 1, ..heir }),
        (
            3,
            FaultBudget {
                elections: 1,
                ..heir
            },
        ),
        (
            3,
            FaultBudget {
                catch_ups: 1,
                moves: 1,
                ..heir
            },
        ),
        (
            2,
            FaultBudget {
                kills: 1,
                catch_ups: 1,
                moves: 1,
                ..none
            },
        ),
        (
            3,
            FaultBudget {
                elections: 1,
                ..fenced
            },
        ),
        (
            3,
            FaultBudget {
                crashes: 1,
                ..fenced
            },
        ),
        (
            4,
            FaultBudget {
                delays: 1,
                ..fenced
            },
        ),
        (
            3,
            FaultBudget {
                catch_ups: 1,
                ..fenced
            },
        ),
        (
            3,
            FaultBudget {
                installs: 1,
                delays: 1,
                ..fenced
            },
        ),
        (
            3,
            FaultBudget {
                catch_ups: 1,
                moves: 1,
                failures: 1,
                ..none
            },
        ),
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
    run_on_all_cores(|| {
        while let Some(space) = spaces.get(next.fetch_add(1, Ordering::Relaxed)) {
            let result = explore(space, max_states, &stop);
            stop.fetch_or(result.path.is_some(), Ordering::Relaxed);
            results
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .push(result);
        }
    });
    summarise(&results.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Searches a space and prints the result.
fn explore((ticks, faults): &Space, max_states: usize, stop: &AtomicBool) -> SearchResult {
    let Some(start) = Cluster::initial(*faults) else {
        println!("{faults:?}: lb1 did not acquire the VIP");
        return SearchResult {
            incomplete: Some("no initial state".to_owned()),
            ..SearchResult::default()
        };
    };
    let started_at = Instant::now();
    let result = search(&start, start.tick + ticks, max_states, stop);
    let SearchResult {
        states,
        transitions,
        depth,
        path,
        incomplete,
        ..
    } = &result;
    let mut summary = format!(
        "{ticks} ticks, {faults:?}: {states} states, {transitions} transitions, {depth} steps deep, {:.1} s",
        started_at.elapsed().as_secs_f64()
    );
    if let Some(reason) = incomplete {
        summary += &format!("; not exhaustive: {reason}");
    }
    if let Some(path) = path {
        summary += &format!("\n{}", format_path(&start, path));
    }
    println!("{summary}");
    result
}

fn summarise(results: &[SearchResult]) -> Result<(), String> {
    println!("events while lb1's lease was live:");
    let mut missing = Vec::new();
    for (event, name) in CoveragePoint::ALL {
        let count: u64 = results
            .iter()
            .filter_map(|result| result.coverage.get(&event))
            .sum();
        println!("  {count:>12}  {name}");
        if count == 0 {
            missing.push(name);
        }
    }
    let violations = results
        .iter()
        .filter(|result| result.path.is_some())
        .count();
    println!(
        "{} states, {} transitions, at most {} steps deep, {violations} violations",
        results.iter().map(|result| result.states).sum::<usize>(),
        results.iter().map(|result| result.transitions).sum::<u64>(),
        results
            .iter()
            .map(|result| result.depth)
            .max()
            .unwrap_or_default(),
    );
    if violations > 0 {
        Err("a safety property was violated".to_owned())
    } else if let Some(reason) = results.iter().find_map(|result| result.incomplete.as_ref()) {
        Err(format!("the search is incomplete: {reason}"))
    } else if !missing.is_empty() {
        Err(format!("not covered: {missing:?}"))
    } else {
        Ok(())
    }
}
