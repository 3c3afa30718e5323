//! The `~SEQ`, `~SEQx` and `~LST` directives, which repeat a line with different parameter values.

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

/// Parses `NAME, [START, [STEP,]] END`. As in strtol(3), the prefix `0x` means hexadecimal and `0`
/// means octal.
fn parse_sequence(arguments: &str, format: fn(i64) -> String) -> Option<Repetition> {
    let mut parts = arguments.split(',').map(str::trim);
    let name = parts
        .next()
        .filter(|name| is_parameter_name(name))?
        .to_owned();
    let number = |text: &str| {
        let (sign, digits) = text
            .strip_prefix('-')
            .map_or((1, text), |digits| (-1, digits));
        let value = match digits
            .strip_prefix("0x")
            .or_else(|| digits.strip_prefix("0X"))
        {
            Some(digits) => i64::from_str_radix(digits, 16),
            None => i64::from_str_radix(digits, if digits.starts_with('0') { 8 } else { 10 }),
        };
        value.ok().map(|value| sign * value)
    };
    let numbers: Option<Vec<i64>> = parts.map(number).collect();
    let direction = |start: i64, end: i64| if end < start { -1 } else { 1 };
    let (start, step, end) = match numbers?.as_slice() {
        [end] => (direction(0, *end), direction(0, *end), *end),
        [start, end] => (*start, direction(*start, *end), *end),
        [start, step, end] => (*start, *step, *end),
        _ => return None,
    };
    let in_range = move |value: &i64| {
        if step > 0 {
            *value <= end
        } else {
            *value >= end
        }
    };
    let values = std::iter::successors(Some(start), move |value: &i64| value.checked_add(step))
        .take_while(in_range);
    let repetition: Repetition =
        Box::new(values.map(move |value| vec![(name.clone(), format(value))]));
    (step != 0 && in_range(&start)).then_some(repetition)
}

/// Parses `NAME, VALUE, ...` or `{NAME, ...}, {VALUE, ...}, ...`.
fn parse_list(arguments: &str) -> Option<Repetition> {
    let mut parts: Vec<Vec<String>> = Vec::new();
    let mut rest = arguments.trim();
    while !rest.is_empty() {
        let (part, after) = match rest.strip_prefix('{') {
            Some(open) => {
                let (part, after) = open.split_once('}')?;
                let after = after.trim_start();
                let after = if after.is_empty() {
                    after
                } else {
                    after.strip_prefix(',')?
                };
                (
                    part.split(',').map(|word| word.trim().to_owned()).collect(),
                    after,
                )
            }
            None => {
                let (part, after) = rest.split_once(',').unwrap_or((rest, ""));
                (vec![part.trim().to_owned()], after)
            }
        };
        parts.push(part);
        rest = after.trim_start();
    }
    let rows = parts.split_off(1.min(parts.len()));
    let names = parts
        .pop()
        .filter(|names| names.iter().all(|name| is_parameter_name(name)))?;
    let valid = !rows.is_empty() && rows.iter().all(|values| values.len() <= names.len());
    let padded = rows
        .into_iter()
        .map(|values| values.into_iter().chain(std::iter::repeat(String::new())));
    let repetition: Repetition =
        Box::new(padded.map(move |values| Vec::from_iter(names.iter().cloned().zip(values))));
    valid.then_some(repetition)
}

pub(super) fn is_parameter_name(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && !name.is_empty()
}
