//! Writes the cost table and its chart into the manual.

use super::figure::{Figure, HEADER};
use super::{Row, chart};
use crate::report;
use anyhow::Result;
use std::collections::BTreeMap;

const BENCHMARK: &str = "cost";
/// Relative to the page.
const CHART: &str = "images/cost.svg";

/// Replaces the stored results of these rows, and regenerates the table and the chart.
pub fn publish(measured: BTreeMap<Row, Vec<Figure>>) -> Result<()> {
    let runs = report::store_results(BENCHMARK, measured)?;
    let figures = runs
        .values()
        .flat_map(|run| &run.figures)
        .cloned()
        .collect::<Vec<_>>();
    let section = format!(
        "![Each result of the table below, relative to its target](../{CHART})\n\n{}\n{}",
        report::markdown_table(HEADER, figures.iter().map(Figure::cells)),
        report::describe_runs(runs.iter().map(|(row, run)| (row.name(), run))),
    );
    report::write_image(CHART, &chart::render(&figures))?;
    report::write_section(BENCHMARK, &section)
}
