//! The precision and the JSON format of wall-clock times.

use jiff::{RoundMode, Timestamp, TimestampRound, Unit};
use serde::Serializer;

/// Discards the part of `time` that is shorter than `unit`, which is at most an hour.
pub fn truncate(time: Timestamp, unit: Unit) -> Timestamp {
    let rounding = TimestampRound::new().smallest(unit).mode(RoundMode::Floor);
    time.round(rounding).unwrap_or(time)
}

/// Writes `time` as RFC 3339 in UTC, with 0, 3, 6 or 9 decimals.
///
/// jiff's own format has any number of decimals, which Python rejects before version 3.11.
pub fn serialize<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    let decimals = match time.subsec_nanosecond() {
        0 => 0,
        nanoseconds if nanoseconds % 1_000_000 == 0 => 3,
        nanoseconds if nanoseconds % 1_000 == 0 => 6,
        _ => 9,
    };
    serializer.collect_str(&format_args!("{time:.decimals$}"))
}

/// Like [`serialize`], and writes `None` as JSON's null.
pub fn serialize_optional<S: Serializer>(
    time: &Option<Timestamp>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match time {
        Some(time) => serialize(time, serializer),
        None => serializer.serialize_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_come_in_groups_of_three() {
        for decimals in ["", ".100", ".123400", ".123456700"] {
            let text = format!("2026-03-01T14:30:05{decimals}Z");
            let json = serialize(&text.parse().unwrap(), serde_json::value::Serializer);
            assert_eq!(json.unwrap(), text);
        }
    }
}
