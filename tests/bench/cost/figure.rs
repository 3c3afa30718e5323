//! One line of the cost table.

use serde::{Deserialize, Serialize};

pub const HEADER: [&str; 6] = ["Work", "hamesh", "keepalived", "Ratio", "Target", "Result"];

/// A measured value of hamesh, in which less is better.
#[derive(Clone, Debug, Serialize, Deserialize)]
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
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    /// For hamesh's value, in the unit of the figure.
    Value(f64),
    /// For the ratio of hamesh to keepalived.
    Ratio(f64),
}

impl Figure {
    /// `unit` follows each number directly, so it usually starts with a space.
    pub fn new(work: impl Into<String>, hamesh: f64, unit: &str) -> Self {
        Self {
            work: work.into(),
            unit: unit.to_owned(),
            hamesh,
            keepalived: None,
            ratio: None,
            target: None,
        }
    }

    /// Adds keepalived's value, and the ratio of the two values.
    pub fn keepalived(self, value: f64) -> Self {
        Self {
            keepalived: Some(value),
            ratio: (value > 0.0).then(|| self.hamesh / value),
            ..self
        }
    }

    /// Replaces the ratio with a more precise one from paired samples.
    pub fn paired_ratio(self, ratio: f64) -> Self {
        Self {
            ratio: Some(ratio),
            ..self
        }
    }

    pub fn target(self, target: Target) -> Self {
        Self {
            target: Some(target),
            ..self
        }
    }

    /// `None` if the figure has no target.
    fn rating(&self) -> Option<&'static str> {
        let is_met = match self.target? {
            Target::Value(limit) => self.hamesh <= limit,
            Target::Ratio(limit) => self.ratio? <= limit,
        };
        Some(if is_met { "met" } else { "missed" })
    }

    fn quantity(&self, value: f64) -> String {
        format!("{}{}", round(value), self.unit)
    }

    pub fn cells(&self) -> [String; 6] {
        let target = |target| match target {
            Target::Value(limit) => format!("≤ {limit}{}", self.unit),
            Target::Ratio(limit) => format!("ratio ≤ {limit}"),
        };
        [
            self.work.clone(),
            self.quantity(self.hamesh),
            self.keepalived
                .map(|value| self.quantity(value))
                .unwrap_or_default(),
            self.ratio.map(round).unwrap_or_default(),
            self.target.map(target).unwrap_or_default(),
            self.rating().unwrap_or_default().to_owned(),
        ]
    }
}

/// Formats a number with about three significant digits, and at most three decimals.
fn round(value: f64) -> String {
    let decimals = [100.0, 10.0, 0.1]
        .into_iter()
        .filter(|bound| value != 0.0 && value.abs() < *bound)
        .count();
    format!("{value:.decimals$}")
}

/// Formats a number below one million as the manual does, such as `37,205`.
pub fn thousands(number: u32) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", number / 1000, number % 1000)
    }
}
