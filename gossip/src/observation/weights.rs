//! The entries of a bucket of weights.

use super::values::{FULL_PERCENT, ObservedWeight, TARGET_DIGITS, TargetId, WeightAdjustment};

pub(super) fn format_weight(target: TargetId, weight: ObservedWeight) -> String {
    let ObservedWeight {
        adjustment,
        percent,
    } = weight;

    match adjustment {
        WeightAdjustment::Configured => format!("{target}%{percent};"),
        WeightAdjustment::Absolute(weight) => format!("{target}={weight}%{percent};"),
        WeightAdjustment::Relative(delta) => format!("{target}{delta:+}%{percent};"),
    }
}

/// Parses `TARGET[=N|+N|-N]%PERCENT`.
pub(super) fn parse_weight(entry: &str) -> Option<(TargetId, ObservedWeight)> {
    let (id, rest) = entry.split_at_checked(TARGET_DIGITS)?;
    let (adjustment, percent) = rest.split_once('%')?;

    let adjustment = match adjustment.as_bytes() {
        [] => WeightAdjustment::Configured,
        [b'=', ..] => WeightAdjustment::Absolute(adjustment[1..].parse().ok()?),
        [b'+' | b'-', ..] => WeightAdjustment::Relative(adjustment.parse().ok()?),
        _ => return None,
    };

    let percent = percent.parse().ok()?;
    if !(1..=FULL_PERCENT).contains(&percent) {
        return None;
    }

    let weight = ObservedWeight {
        adjustment,
        percent,
    };
    Some((TargetId::parse(id)?, weight))
}
