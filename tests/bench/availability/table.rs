//! The table of results, for the terminal and for `tests/bench/README.md`.

use super::rating::{Comparison, Measurement, Rating};
use super::situations::{self, Situation};
use crate::report;
use anyhow::Result;
use hamesh_lab::idle_connections::IdleConnections;
use std::collections::BTreeMap;

const BENCHMARK: &str = "availability";

pub struct Row {
    pub situation: &'static Situation,
    pub comparison: Comparison,
}

impl Row {
    fn rating(&self) -> Rating {
        self.comparison.rating(self.situation)
    }

    /// Whether neither program had an outage or two owners.
    fn is_harmless(&self) -> bool {
        let Comparison { hamesh, keepalived } = &self.comparison;
        [hamesh, keepalived]
            .iter()
            .all(|it| it.outage.is_zero() && it.two_owners.is_zero() && !it.still_down)
    }

    /// Whether this is a gap or a pause in which neither program moved the VIP or ran a script.
    fn is_tolerated_gap(&self) -> bool {
        let Comparison { hamesh, keepalived } = &self.comparison;
        let is_quiet = |it: &&Measurement| {
            it.takeovers == 0
                && it
                    .disruption
                    .is_some_and(|it| it.transitions == 0 && !it.is_reset)
        };
        self.rating() == Rating::Met && [hamesh, keepalived].iter().all(is_quiet)
    }

    fn cells(&self, situation: String) -> [String; 7] {
        let Comparison { hamesh, keepalived } = &self.comparison;
        [
            situation,
            hamesh.outage_text(),
            keepalived.outage_text(),
            hamesh.two_owners_text(),
            keepalived.two_owners_text(),
            format!("{} / {}", hamesh.takeovers, keepalived.takeovers),
            self.rating().to_string(),
        ]
    }

    fn disruption_cells(&self, situation: String) -> Option<[String; 5]> {
        let hamesh = self.comparison.hamesh.disruption?;
        let keepalived = self.comparison.keepalived.disruption?;
        let connection = |is_reset| if is_reset { "reset" } else { "kept" };
        Some([
            situation,
            hamesh.transitions.to_string(),
            keepalived.transitions.to_string(),
            connection(hamesh.is_reset).to_owned(),
            connection(keepalived.is_reset).to_owned(),
        ])
    }

    fn wait_cells(&self, situation: String) -> Option<[String; 3]> {
        let Comparison { hamesh, keepalived } = &self.comparison;
        Some([
            situation,
            hamesh.wait?.to_string(),
            keepalived.wait?.to_string(),
        ])
    }

    fn idle_cells(&self, situation: String) -> Option<[String; 3]> {
        let Comparison { hamesh, keepalived } = &self.comparison;
        let describe = |count: usize| format!("{count} of {}", IdleConnections::COUNT);
        Some([
            situation,
            describe(hamesh.working_connections?),
            describe(keepalived.working_connections?),
        ])
    }

    /// No known cause explains an outage without an end.
    fn cause_of_miss(&self) -> &'static str {
        let hamesh = &self.comparison.hamesh;
        let cause = if hamesh.still_down {
            None
        } else if hamesh.two_owners.is_zero() {
            self.situation.cause_of_miss
        } else {
            self.situation.cause_of_two_owners
        };
        cause.unwrap_or("The cause has not been analysed.")
    }

    fn describe_incidents(&self) -> Option<String> {
        let incidents = [
            &self.comparison.hamesh.incidents[..],
            &self.comparison.keepalived.incidents,
        ]
        .concat();
        if incidents.is_empty() {
            return None;
        }
        Some(format!(
            "- `{}`: {}.\n",
            self.situation.name,
            incidents.join("; ")
        ))
    }
}

const HEADER: [&str; 7] = [
    "Situation",
    "Outage: hamesh",
    "keepalived",
    "Two owners: hamesh",
    "keepalived",
    "Takeovers",
    "Result",
];

const DISRUPTION_HEADER: [&str; 5] = [
    "Gap or pause",
    "Transitions: hamesh",
    "keepalived",
    "Busy TCP connection: hamesh",
    "keepalived",
];

const WAIT_HEADER: [&str; 3] = ["Open connection", "Longest wait: hamesh", "keepalived"];

const IDLE_HEADER: [&str; 3] = [
    "Paused guest",
    "Idle connections kept: hamesh",
    "keepalived",
];

pub fn print(rows: &[Row]) {
    let cells = rows
        .iter()
        .map(|row| row.cells(row.situation.name.to_owned()));
    println!("{}\n", report::terminal_table(HEADER, cells));

    let disruptions = rows
        .iter()
        .filter_map(|row| row.disruption_cells(row.situation.name.to_owned()));
    let waits = rows
        .iter()
        .filter_map(|row| row.wait_cells(row.situation.name.to_owned()));
    let idle = rows
        .iter()
        .filter_map(|row| row.idle_cells(row.situation.name.to_owned()));
    for table in [
        report::terminal_table(DISRUPTION_HEADER, disruptions),
        report::terminal_table(IDLE_HEADER, idle),
        report::terminal_table(WAIT_HEADER, waits),
    ] {
        if !table.is_empty() {
            println!("{table}\n");
        }
    }

    println!("{}\n{}", summarise(rows), list_remarks(rows));
}

/// Replaces the stored results of these rows, and regenerates the table.
pub fn publish(measured: Vec<Row>) -> Result<()> {
    let measured = measured
        .into_iter()
        .map(|row| (row.situation.name.to_owned(), row.comparison));
    let stored = report::store_results(BENCHMARK, measured.collect())?;

    let mut rows = Vec::new();
    let mut runs = Vec::new();
    for situation in situations::all() {
        if let Some(run) = stored.get(situation.name) {
            rows.push(Row {
                situation,
                comparison: run.figures.clone(),
            });
            runs.push((situation.name.to_owned(), run));
        }
    }

    let (harmless, others): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(|row| row.is_harmless());
    let (tolerated, others): (Vec<&Row>, Vec<&Row>) =
        others.iter().partition(|row| row.is_tolerated_gap());
    let cells = others.iter().map(|row| {
        row.cells(format!(
            "`{}`: {}",
            row.situation.name, row.situation.description
        ))
    });
    let disruptions = others
        .iter()
        .filter_map(|row| row.disruption_cells(format!("`{}`", row.situation.name)));
    let idle = rows
        .iter()
        .filter_map(|row| row.idle_cells(format!("`{}`", row.situation.name)));
    let waits = rows.iter().filter_map(|row| {
        let Situation {
            name, description, ..
        } = row.situation;
        row.wait_cells(format!("`{name}`: {description}"))
    });
    let section = format!(
        "{}\n{}\n{}\n{}\n{}\n{}\n{}\n{}{}",
        summarise(&rows),
        report::markdown_table(HEADER, cells),
        list_names(
            &harmless,
            "further situations, neither program had an outage or two owners"
        ),
        list_names(
            &tolerated,
            "gaps and pauses, neither had a transition or reset a connection"
        ),
        report::markdown_table(DISRUPTION_HEADER, disruptions),
        report::markdown_table(IDLE_HEADER, idle),
        report::markdown_table(WAIT_HEADER, waits),
        list_remarks(&rows),
        report::describe_runs(runs.into_iter()),
    );
    report::write_section(BENCHMARK, &section)
}

fn summarise(rows: &[Row]) -> String {
    let count = |rating| rows.iter().filter(|row| row.rating() == rating).count();
    let exceptions = rows.len() - count(Rating::Met) - count(Rating::Missed);
    format!(
        "Situations: {}. Met: {}. Expected exceptions: {exceptions}. Missed: {}.\n",
        rows.len(),
        count(Rating::Met),
        count(Rating::Missed),
    )
}

/// `result` continues a sentence that begins with the number of `rows`.
fn list_names(rows: &[&Row], result: &str) -> String {
    let names: Vec<_> = rows
        .iter()
        .map(|row| format!("`{}`", row.situation.name))
        .collect();
    format!("In {} {result}:\n{}.\n", names.len(), names.join(", "))
}

/// One list item for each cause, with its rows.
fn list_misses(rows: &[Row]) -> String {
    let mut by_cause = BTreeMap::<_, Vec<_>>::new();
    for row in rows.iter().filter(|row| row.rating() == Rating::Missed) {
        let name = format!("`{}`", row.situation.name);
        by_cause.entry(row.cause_of_miss()).or_default().push(name);
    }

    let items = by_cause.iter();
    items
        .map(|(cause, names)| format!("- {}: {cause}\n", names.join(", ")))
        .collect()
}

/// Up to two lists, each followed by a blank line.
fn list_remarks(rows: &[Row]) -> String {
    let incidents = rows.iter().filter_map(Row::describe_incidents).collect();
    let lists = [
        ("Missed rows", list_misses(rows)),
        ("Commands and exits", incidents),
    ];
    let filled = lists.iter().filter(|(_, items)| !items.is_empty());
    filled
        .map(|(title, items)| format!("{title}:\n\n{items}\n"))
        .collect()
}
