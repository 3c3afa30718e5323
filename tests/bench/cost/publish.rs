//! Writes the cost table into `tests/bench/README.md`.

use super::Row;
use super::figure::{Figure, HEADER};
use crate::report;
use anyhow::Result;
use std::collections::BTreeMap;

const BENCHMARK: &str = "cost";

/// Replaces the stored results of these rows, and regenerates the table.
pub fn publish(measured: BTreeMap<Row, Vec<Figure>>) -> Result<()> {
    let runs = report::store_results(BENCHMARK, measured)?;
    let figures = runs.values().flat_map(|run| &run.figures);
    let rows = figures.map(|figure| without_target(figure.cells()));
    let section = format!(
        "{}\n{}",
        report::markdown_table(without_target(HEADER), rows),
        report::describe_runs(runs.iter().map(|(row, run)| (row.name(), run))),
    );
    report::write_section(BENCHMARK, &section)
}

/// The targets detect regressions, and do not help a reader.
fn without_target<T>([cells @ .., _target, _result]: [T; 6]) -> [T; 4] {
    cells
}
