//! Plays faults and operator mistakes on hamesh and on keepalived, and compares the outage of their
//! clients.
//!
//! A row is one situation. An outage, an exit of a daemon and a failed command are results. A row
//! ends with an error only if the situation could not be played.

mod config;
mod daemons;
mod rating;
mod site;
mod situations;
mod table;

use crate::program::Program;
use anyhow::{Context, Result, anyhow, ensure};
use clap::value_parser;
use hamesh_lab::workdir::{save_logs, with_fresh_dir};
use rating::{Comparison, Rating};
use site::Site;
use situations::Situation;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;
use table::Row;

#[derive(clap::Args, Debug)]
pub struct Options {
    /// The rows to play, by name or a part of it [default: all]
    rows: Vec<String>,
    /// Print the rows instead of playing them
    #[arg(long, conflicts_with = "publish")]
    list: bool,
    /// Write the results of these rows into the table in `tests/bench/README.md`
    #[arg(long)]
    publish: bool,
    /// Rows that are played at the same time. A row mostly waits, and needs less than half a core
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u8).range(1..))]
    jobs: u8,
}

/// Continues after a row has failed, and prints and publishes the others.
pub fn run(options: &Options) -> Result<()> {
    let selected = select(&options.rows)?;
    if options.list {
        for situation in selected {
            println!("{:28} {}", situation.name, situation.description);
        }
        return Ok(());
    }

    let mut rows = Vec::new();
    let mut failed = Vec::new();
    for (&situation, comparison) in selected.iter().zip(play_all(&selected, options.jobs)) {
        match comparison {
            Some(comparison) => rows.push(Row {
                situation,
                comparison,
            }),
            None => failed.push(situation.name),
        }
    }

    table::print(&rows);
    if options.publish && !rows.is_empty() {
        table::publish(rows)?;
    }

    ensure!(
        failed.is_empty(),
        "these rows ended with an error: {}",
        failed.join(", ")
    );
    Ok(())
}

/// A pattern that is a complete name selects only that row.
fn select(patterns: &[String]) -> Result<Vec<&'static Situation>> {
    let matches = |pattern: &String, situation: &Situation| {
        if situations::all().any(|other| other.name == pattern) {
            situation.name == pattern
        } else {
            situation.name.contains(pattern)
        }
    };
    for pattern in patterns {
        let is_known = situations::all().any(|situation| matches(pattern, situation));
        ensure!(
            is_known,
            "no row matches `{pattern}`; --list prints the names"
        );
    }

    let is_selected = |situation: &&Situation| {
        patterns.is_empty() || patterns.iter().any(|pattern| matches(pattern, situation))
    };
    Ok(situations::all().filter(is_selected).collect())
}

/// Returns the result of each situation, or `None` if it could not be played.
fn play_all(situations: &[&Situation], jobs: u8) -> Vec<Option<Comparison>> {
    let results = vec![OnceLock::new(); situations.len()];
    let next = AtomicUsize::new(0);
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(situation) = situations.get(index) else {
                break;
            };
            // An emulated guest needs a core of its own.
            if !situation.is_cpu_bound && !situation.config.holder_is_guest {
                results[index].get_or_init(|| play(situation));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(work);
        }
    });

    // The remaining situations are played one at a time.
    let results = results.into_iter().zip(situations);
    results
        .map(|(result, situation)| result.into_inner().unwrap_or_else(|| play(situation)))
        .collect()
}

fn play(situation: &Situation) -> Option<Comparison> {
    let start = Instant::now();
    let result = with_fresh_dir("availability", |dir| compare(situation, dir));
    let summary = match &result {
        Ok(comparison) => format!(
            "{}\n    hamesh: {}\n    keepalived: {}",
            comparison.rating(situation),
            comparison.hamesh,
            comparison.keepalived,
        ),
        Err(error) => format!("error: {error:#}"),
    };
    println!("{} ({:.0?}): {summary}", situation.name, start.elapsed());
    result.ok()
}

fn compare(situation: &Situation, dir: &Path) -> Result<Comparison> {
    let site_dir = |program: Program| dir.join(program.to_string());
    let create = |program| {
        Site::new(&site_dir(program), program, situation.config)
            .with_context(|| format!("starting {program}"))
    };
    let (mut hamesh, mut keepalived) =
        in_parallel(|| create(Program::Hamesh), || create(Program::Keepalived))?;

    let measured = in_parallel(
        || hamesh.measure(situation),
        || keepalived.measure(situation),
    )?;
    let comparison = Comparison {
        hamesh: measured.0,
        keepalived: measured.1,
    };

    if comparison.rating(situation) == Rating::Missed {
        let saved = save_logs(&site_dir(Program::Hamesh), situation.name)?;
        println!(
            "hamesh's logs of {} are kept in {}",
            situation.name,
            saved.display()
        );
    }
    Ok(comparison)
}

fn in_parallel<T: Send>(
    first: impl FnOnce() -> Result<T>,
    second: impl FnOnce() -> Result<T> + Send,
) -> Result<(T, T)> {
    thread::scope(|scope| {
        let second = scope.spawn(second);
        let first = first();
        let second = second.join().map_err(|_| anyhow!("a thread panicked"))?;
        Ok((first?, second?))
    })
}
