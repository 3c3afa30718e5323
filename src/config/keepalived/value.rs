//! Parsers for the arguments of a statement. Those that take a context report an invalid value and return `None`.

use super::lexer::{Statement, Word};
use crate::config::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::config::syntax;
use crate::vrrp::Version;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

/// Returns the only argument.
pub(super) fn argument(line: &Statement, cx: &ParseContext) -> Option<Word> {
    match line.arguments.as_slice() {
        [word] => Some(word.clone()),
        [] => cx.fail(line.span(), format!("`{}` needs a value", line.keyword())),
        [_, extra, ..] => cx.fail(&extra.span, format!("`{}` takes one value", line.keyword())),
    }
}

pub(super) fn string(line: &Statement, cx: &ParseContext) -> Option<String> {
    Some(argument(line, cx)?.value)
}

/// Converts the only argument. `expected` completes the error message "KEYWORD must be ...".
pub(super) fn parse_with<T>(
    line: &Statement,
    expected: impl Display,
    cx: &ParseContext,
    convert: impl FnOnce(&str) -> Option<T>,
) -> Option<Spanned<T>> {
    let word = argument(line, cx)?;
    let value =
        convert(&word.value).or_else(|| cx.fail(&word.span, format!("`{}` must be {expected}", line.keyword())));
    Some(Spanned { value: value?, span: word.span })
}

/// Like [`parse_with`], using `FromStr`.
pub(super) fn parse<T: FromStr>(line: &Statement, expected: &str, cx: &ParseContext) -> Option<T> {
    Some(parse_with(line, expected, cx, |text| text.parse().ok())?.value)
}

/// Parses any word of a line. `expected` completes the error message "WORD is not ...".
pub(super) fn parse_word<T: FromStr>(word: &Word, expected: &str, cx: &ParseContext) -> Option<T> {
    word.value.parse().inspect_err(|_| cx.error(&word.span, format!("`{}` is not {expected}", word.value))).ok()
}

pub(super) fn spanned_number<T: FromStr + Ord + Display>(
    line: &Statement,
    range: RangeInclusive<T>,
    cx: &ParseContext,
) -> Option<Spanned<T>> {
    let convert = |text: &str| text.parse().ok().filter(|number| range.contains(number));
    parse_with(line, format_args!("between {} and {}", range.start(), range.end()), cx, convert)
}

pub(super) fn number<T: FromStr + Ord + Display>(
    line: &Statement,
    range: RangeInclusive<T>,
    cx: &ParseContext,
) -> Option<T> {
    Some(spanned_number(line, range, cx)?.value)
}

/// Parses a number up to `max`. For 0, warns and returns `None`.
pub(super) fn number_ignoring_zero(line: &Statement, max: u32, cx: &ParseContext) -> Option<u32> {
    let number = number(line, 0..=max, cx)?;
    if number == 0 {
        cx.warn(line.span(), format!("`{} 0` is ignored in this block, as in keepalived", line.keyword()));
    }
    (number > 0).then_some(number)
}

/// Parses a keyword with an optional Boolean argument, which defaults to true.
pub(super) fn flag(line: &Statement, cx: &ParseContext) -> bool {
    let Some(word) = line.arguments.first() else { return true };
    match word.value.as_str() {
        "true" | "on" | "yes" => return true,
        "false" | "off" | "no" => {}
        _ => cx.error(&word.span, format!("`{}` must be true or false", line.keyword())),
    }
    false
}

/// Looks up the only argument in `choices`, ignoring case.
pub(super) fn choice<T: Copy>(line: &Statement, choices: &[(&str, T)], cx: &ParseContext) -> Option<T> {
    choose(line, choices, str::eq_ignore_ascii_case, cx)
}

/// Like [`choice`], but case-sensitive.
pub(super) fn exact_choice<T: Copy>(line: &Statement, choices: &[(&str, T)], cx: &ParseContext) -> Option<T> {
    choose(line, choices, str::eq, cx)
}

fn choose<T: Copy>(
    line: &Statement,
    choices: &[(&str, T)],
    eq: fn(&str, &str) -> bool,
    cx: &ParseContext,
) -> Option<T> {
    let word = argument(line, cx)?;
    choices.iter().find(|(name, _)| eq(name, &word.value)).map(|(_, value)| *value).or_else(|| {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        let error = Diagnostic::error(&word.span, format!("`{}` must be one of {}", line.keyword(), names.join(", ")));
        cx.reject(error.did_you_mean(&word.value, names))
    })
}

pub(super) fn vrrp_version(line: &Statement, cx: &ParseContext) -> Option<Version> {
    let convert = |text: &str| syntax::lookup(&[("2", Version::V2), ("3", Version::V3)], text);
    Some(parse_with(line, "2 or 3", cx, convert)?.value)
}

pub(super) fn ip_address(line: &Statement, cx: &ParseContext) -> Option<Spanned<IpAddr>> {
    parse_with(line, "an IP address", cx, |text| text.parse().ok())
}

/// Parses `IP [PORT]`. The port defaults to 0.
pub(super) fn endpoint(line: &Statement, cx: &ParseContext) -> Option<Spanned<SocketAddr>> {
    let ([ip] | [ip, _]) = line.arguments.as_slice() else {
        return cx.fail(line.span(), format!("`{}` takes an address and an optional port", line.keyword()));
    };
    let address = parse_word(ip, "an IP address", cx)?;
    let port = line.arguments.get(1).map_or(Some(0), |port| parse_word(port, "a port", cx))?;
    Some(Spanned { value: SocketAddr::new(address, port), span: ip.span.clone() })
}

/// Parses `DIGITS[.DIGITS]` as seconds, truncated to nanoseconds. Returns `None` above `u64::MAX` nanoseconds.
pub(super) fn decimal_seconds(text: &str) -> Option<Duration> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let nanos = format!("{whole}{fraction:0<9.9}").parse().ok()?;
    (is_digits(whole) && is_digits(fraction)).then(|| Duration::from_nanos(nanos))
}

pub(super) fn spanned_seconds(line: &Statement, cx: &ParseContext) -> Option<Spanned<Duration>> {
    parse_with(line, "a number of seconds", cx, decimal_seconds)
}

pub(super) fn seconds(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    Some(spanned_seconds(line, cx)?.value)
}

pub(super) fn positive_seconds(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    let convert = |text: &str| decimal_seconds(text).filter(|duration| !duration.is_zero());
    Some(parse_with(line, "a number of seconds above 0", cx, convert)?.value)
}

/// Returns all words in a block of names.
pub(super) fn names(list: &Statement, cx: &ParseContext) -> Vec<Word> {
    list.require_block(cx).iter().inspect(|line| line.forbid_block(cx)).flat_map(Statement::words).collect()
}

/// Resolves a reference to the block `KEYWORD NAME`.
pub(super) fn lookup<'a, T>(
    keyword: &str,
    name: &Word,
    defined: &'a BTreeMap<String, T>,
    cx: &ParseContext,
) -> Option<&'a T> {
    defined.get(&name.value).or_else(|| {
        let error = Diagnostic::error(&name.span, format!("`{keyword} {}` is not defined", name.value));
        cx.reject(error.did_you_mean(&name.value, defined.keys().map(String::as_str)))
    })
}

/// Passes `value` through. If it is `None`, reports that `block` lacks `keyword`.
pub(super) fn require<T>(value: Option<T>, keyword: &str, block: &Statement, cx: &ParseContext) -> Option<T> {
    value.or_else(|| match block.arguments.first() {
        Some(name) => cx.fail(&name.span, format!("`{} {}` needs `{keyword}`", block.keyword(), name.value)),
        None => cx.fail(block.span(), format!("`{}` needs `{keyword}`", block.keyword())),
    })
}

/// Warns that `line` is ignored because it repeats `item`.
pub(super) fn warn_duplicate(line: &Statement, item: &str, cx: &ParseContext) {
    cx.warn(line.span(), format!("duplicate `{item}`; the first is used, as in keepalived"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimal_seconds_accepts_only_plain_decimals() {
        for (text, millis) in [("0", 0), ("2", 2000), ("0.01", 10), ("1.5000000009", 1500)] {
            assert_eq!(decimal_seconds(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", ".5", "1.", "-1", "+1", "1 ", "1.2.3", "1e3", "1s", "99999999999999999999", "18446744073.9"] {
            assert_eq!(decimal_seconds(text), None, "{text}");
        }
    }
}
