//! One line of the cost table.

use comfy_table::{Table, presets};

const HEADER: [&str; 6] = ["Work", "hamesh", "keepalived", "Ratio", "Target", "Result"];

/// A measured value of hamesh, in which less is better.
#[derive(Clone, Debug)]
pub struct Figure {
    work: String,
    unit: String,
    hamesh: f64,
    keepalived: Option<f64>,
    /// hamesh relative to keepalived.
    ratio: Option<f64>,
    target: Option<Target>,
}

/// An upper limit.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// For hamesh's value, in the unit of the figure.
    Value(f64),
    /// For the ratio of hamesh to keepalived.
    Ratio(f64),
}

impl Figure {
    /// `unit` follows each number directly, so it usually starts with a space.
    pub fn new(work: impl Into<String>, hamesh: f64, unit: &str) -> Self {
        Self { work: work.into(), unit: unit.to_owned(), hamesh, keepalived: None, ratio: None, target: None }
    }

    /// Adds keepalived's value, and the ratio of the two values.
    pub fn keepalived(self, value: f64) -> Self {
        Self { keepalived: Some(value), ratio: (value > 0.0).then(|| self.hamesh / value), ..self }
    }

    /// Replaces the ratio with a more precise one from paired samples.
    pub fn paired_ratio(self, ratio: f64) -> Self {
        Self { ratio: Some(ratio), ..self }
    }

    pub fn target(self, target: Target) -> Self {
        Self { target: Some(target), ..self }
    }

    /// The value that the target limits, and the limit.
    fn value_and_limit(&self) -> Option<(f64, f64)> {
        match self.target? {
            Target::Value(limit) => Some((self.hamesh, limit)),
            Target::Ratio(limit) => Some((self.ratio?, limit)),
        }
    }

    fn cells(&self) -> [String; 6] {
        let quantity = |value: f64| format!("{}{}", round(value), self.unit);
        let target = |target| match target {
            Target::Value(limit) => format!("≤ {limit}{}", self.unit),
            Target::Ratio(limit) => format!("ratio ≤ {limit}"),
        };
        let result = |(value, limit)| if value <= limit { "met" } else { "missed" }.to_owned();
        [
            self.work.clone(),
            quantity(self.hamesh),
            self.keepalived.map(quantity).unwrap_or_default(),
            self.ratio.map(round).unwrap_or_default(),
            self.target.map(target).unwrap_or_default(),
            self.value_and_limit().map(result).unwrap_or_default(),
        ]
    }
}

/// Formats a number with three significant digits, and at most three decimals.
fn round(value: f64) -> String {
    let decimals = [100.0, 10.0, 0.1].into_iter().filter(|bound| value != 0.0 && value.abs() < *bound).count();
    format!("{value:.decimals$}")
}

pub fn terminal_table(figures: &[Figure]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(HEADER).add_rows(figures.iter().map(Figure::cells));
    table
}
