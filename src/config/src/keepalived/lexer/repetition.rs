//! The `~SEQ`, `~SEQx` and `~LST` directives, which repeat a line with different parameter values.

use std::iter;

/// Yields the parameter names and values of each iteration.
pub(super) type Repetition = Box<dyn Iterator<Item = Vec<(String, String)>>>;

/// Parses a directive without its closing parenthesis. Returns `None` if it is malformed or would
/// not terminate.
pub(super) fn parse_repetition(text: &str) -> Option<Repetition> {
    let (kind, arguments) = text.split_once('(')?;
    match kind.trim_end() {
        "~SEQ" => parse_sequence(arguments, |value| value.to_string()),
        "~SEQx" => parse_sequence(arguments, |value| format!("{value:x}")),
        "~LST" => parse_list(arguments),
        _ => None,
    }
}

struct Sequence {
    start: i64,
    step: i64,
    end: i64,
}

/// Parses `NAME, [START, [STEP,]] END`.
fn parse_sequence(arguments: &str, format: fn(i64) -> String) -> Option<Repetition> {
    let mut parts = arguments.split(',').map(str::trim);
    let name = parts
        .next()
        .filter(|name| is_parameter_name(name))?
        .to_owned();
    let numbers: Vec<i64> = parts.map(parse_integer).collect::<Option<_>>()?;

    let direction = |start: i64, end: i64| if end < start { -1 } else { 1 };
    let Sequence { start, step, end } = match *numbers.as_slice() {
        [end] => Sequence {
            start: direction(0, end),
            step: direction(0, end),
            end,
        },
        [start, end] => Sequence {
            start,
            step: direction(start, end),
            end,
        },
        [start, step, end] => Sequence { start, step, end },
        _ => return None,
    };
    let in_range = move |value: &i64| {
        if step > 0 {
            *value <= end
        } else {
            *value >= end
        }
    };
    if step == 0 || !in_range(&start) {
        return None;
    }

    let iterations = iter::successors(Some(start), move |value| value.checked_add(step))
        .take_while(in_range)
        .map(move |value| vec![(name.clone(), format(value))]);
    Some(Box::new(iterations))
}

/// As in strtol(3), the prefix `0x` means hexadecimal and `0` means octal.
fn parse_integer(text: &str) -> Option<i64> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text),
    };

    let hex_digits = digits
        .strip_prefix("0x")
        .or_else(|| digits.strip_prefix("0X"));
    let value = match hex_digits {
        Some(digits) => i64::from_str_radix(digits, 16),
        None if digits.starts_with('0') => i64::from_str_radix(digits, 8),
        None => digits.parse(),
    };

    Some(sign * value.ok()?)
}

/// Parses `NAME, VALUE, ...` or `{NAME, ...}, {VALUE, ...}, ...`.
fn parse_list(arguments: &str) -> Option<Repetition> {
    let mut rows = split_list(arguments)?;
    if rows.len() < 2 {
        return None;
    }

    let names = rows.remove(0);
    if !names.iter().all(|name| is_parameter_name(name))
        || rows.iter().any(|values| values.len() > names.len())
    {
        return None;
    }

    let iterations = rows.into_iter().map(move |values| {
        let padded = values.into_iter().chain(iter::repeat(String::new()));
        names.iter().cloned().zip(padded).collect::<Vec<_>>()
    });
    Some(Box::new(iterations))
}

/// Splits `a, {b, c}` into the rows `[a]` and `[b, c]`.
fn split_list(arguments: &str) -> Option<Vec<Vec<String>>> {
    let mut rows = Vec::new();
    let mut rest = arguments.trim();
    while !rest.is_empty() {
        if let Some(open) = rest.strip_prefix('{') {
            let (row, after) = open.split_once('}')?;
            rows.push(row.split(',').map(|word| word.trim().to_owned()).collect());

            rest = after.trim_start();
            if !rest.is_empty() {
                rest = rest.strip_prefix(',')?.trim_start();
            }
        } else {
            let (word, after) = rest.split_once(',').unwrap_or((rest, ""));
            rows.push(vec![word.trim().to_owned()]);
            rest = after.trim_start();
        }
    }

    Some(rows)
}

pub(super) fn is_parameter_name(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && !name.is_empty()
}
