//! The effect of tracking on a VRRP instance, and the format of tracked files.

/// The combined effect of all objects that a VRRP instance tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrackEffect {
    /// The instance has this effective priority.
    Priority(u8),
    /// An estimate of the priority, while a weighted script or BFD session has no result yet. An instance that resumed
    /// its lease after a restart ignores it.
    Provisional(u8),
    /// The instance is in FAULT.
    Fault,
}

/// Parses the integer at the start of a tracked file like keepalived, which uses strtol(3) with base 0.
///
/// `1 maintenance` is 1 and `0x1e` is 30. Returns `None` if there is no integer or it does not fit in an `i32`.
pub fn parse_file_value(text: &str) -> Option<i64> {
    let text = text.trim_start();
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let (base, digits) = match digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        Some(digits) => (16, digits),
        None if digits.starts_with('0') => (8, digits),
        None => (10, digits),
    };
    let end = digits.find(|c: char| !c.is_digit(base)).unwrap_or(digits.len());
    let number = i64::from_str_radix(&digits[..end], base).ok()? * sign;
    i32::try_from(number).ok().map(i64::from)
}
