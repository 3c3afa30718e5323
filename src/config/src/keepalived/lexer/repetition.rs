//! The `~SEQ`, `~SEQx` and `~LST` directives, which repeat a line with different parameter values.

use std::iter;

/// An iterator with one item per iteration: the parameters to define, as pairs of name and value.
pub(super) type Repetition = Box<dyn Iterator<Item = Vec<(String, String)>>>;

/// Parses a directive without its closing parenthesis, such as `~SEQ(N, 1, 4`.
///
/// Returns `None` if the directive is malformed or would not terminate.
pub(super) fn parse_repetition(text: &str) -> Option<Repetition> {
    let (kind, arguments) = text.split_once('(')?;
    match kind.trim_end() {
        "~SEQ" => parse_sequence(arguments, |value| value.to_string()),
        "~SEQx" => parse_sequence(arguments, |value| format!("{value:x}")),
        "~LST" => parse_list(arguments),
        _ => None,
    }
}

/// The numbers of a `~SEQ`, from `start` up to and including `end`.
#[derive(Clone, Copy)]
struct Sequence {
    start: i64,
    step: i64,
    end: i64,
}

impl Sequence {
    /// Interprets `[START, [STEP,]] END`. The step defaults to 1 or -1, and so does the start.
    ///
    /// Returns `None` if the step does not lead from the start to the end.
    fn new(numbers: &[i64]) -> Option<Self> {
        let direction = |start: i64, end: i64| if end < start { -1 } else { 1 };
        let sequence = match *numbers {
            [end] => Self {
                start: direction(0, end),
                step: direction(0, end),
                end,
            },
            [start, end] => Self {
                start,
                step: direction(start, end),
                end,
            },
            [start, step, end] => Self { start, step, end },
            _ => return None,
        };

        if sequence.step == 0 || sequence.is_past_end(sequence.start) {
            return None;
        }

        Some(sequence)
    }

    fn values(self) -> impl Iterator<Item = i64> {
        iter::successors(Some(self.start), move |value| value.checked_add(self.step))
            .take_while(move |value| !self.is_past_end(*value))
    }

    fn is_past_end(self, value: i64) -> bool {
        if self.step > 0 {
            value > self.end
        } else {
            value < self.end
        }
    }
}

/// Parses `NAME, [START, [STEP,]] END`. `format` turns each number into the parameter's value.
fn parse_sequence(arguments: &str, format: fn(i64) -> String) -> Option<Repetition> {
    let mut parts = arguments.split(',').map(str::trim);
    let name = parts.next()?.to_owned();
    if !is_parameter_name(&name) {
        return None;
    }

    let numbers: Vec<i64> = parts.map(parse_integer).collect::<Option<_>>()?;
    let iterations = Sequence::new(&numbers)?
        .values()
        .map(move |value| vec![(name.clone(), format(value))]);
    Some(Box::new(iterations))
}

/// Parses an integer as strtol(3) does: the prefix `0x` means hexadecimal, and `0` means octal.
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

/// Parses `NAME, VALUE, ...` or `{NAME, ...}, {VALUE, ...}, ...`. If a row has too few values, the
/// remaining parameters are empty.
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
