//! Parsers for the arguments of a statement.
//!
//! A parser that takes a context reports an invalid value to it, and returns `None`.
//!
//! keepalived reads as much of a line as it can. It ignores surplus arguments, and usually the text
//! after a number.

use super::lexer::{Statement, Word};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::syntax::{check_free_name, is_advert_group};
use hamesh_vrrp::Version;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

/// The text to pass to [`ParseContext::recover`] if an error invalidates a whole block.
pub(super) const BLOCK_IGNORED: &str = "the block is ignored, as in keepalived";

/// The longest timeout, about 71 minutes. keepalived stores timeouts as 32-bit microseconds.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_micros(u32::MAX as u64);

/// Returns the first argument. If it is missing, the configuration is rejected, because
/// keepalived would not start.
pub(super) fn argument(line: &Statement, cx: &ParseContext) -> Option<Word> {
    cx.without_recovery(|| optional_argument(line, cx))
}

/// Like [`argument`], but a missing argument only causes the line to be ignored.
pub(super) fn optional_argument(line: &Statement, cx: &ParseContext) -> Option<Word> {
    ignore_surplus(line, 1, cx);
    line.arguments
        .first()
        .cloned()
        .or_else(|| cx.fail(line.span(), format!("`{}` needs a value", line.keyword())))
}

/// Warns if `line` has more than `count` arguments.
pub(super) fn ignore_surplus(line: &Statement, count: usize, cx: &ParseContext) {
    if let Some(Word { value, span }) = line.arguments.get(count) {
        cx.ignore(
            span,
            format!("unexpected `{value}`; the rest of the line is ignored, as in keepalived"),
        );
    }
}

/// Like [`optional_argument`], without the position.
pub(super) fn string(line: &Statement, cx: &ParseContext) -> Option<String> {
    Some(optional_argument(line, cx)?.value)
}

/// As [`string`], for a name without control characters.
pub(super) fn free_name(line: &Statement, cx: &ParseContext) -> Option<String> {
    let name = optional_argument(line, cx)?;
    check_free_name(&name, cx).then_some(name.value)
}

/// Converts the first argument. `expected` completes the error message "KEYWORD must be ...".
pub(super) fn parse_with<T>(
    line: &Statement,
    expected: impl Display,
    cx: &ParseContext,
    convert: impl FnOnce(&str) -> Option<T>,
) -> Option<Spanned<T>> {
    let word = argument(line, cx)?;
    let Some(value) = convert(&word.value) else {
        let message = format!("`{}` must be {expected}", line.keyword());
        return cx.fail(&word.span, message);
    };

    Some(word.span.attach(value))
}

/// Like [`parse_with`], using `FromStr`.
pub(super) fn parse<T: FromStr>(line: &Statement, expected: &str, cx: &ParseContext) -> Option<T> {
    Some(parse_with(line, expected, cx, |text| text.parse().ok())?.value)
}

/// Parses any word of a line. `expected` completes the error message "WORD is not ...".
pub(super) fn parse_word<T: FromStr>(word: &Word, expected: &str, cx: &ParseContext) -> Option<T> {
    word.value
        .parse()
        .inspect_err(|_| cx.error(&word.span, format!("`{}` is not {expected}", word.value)))
        .ok()
}

/// Parses a number in `range` that is followed by no other text.
pub(super) fn exact_number<T: FromStr + Ord + Display>(
    line: &Statement,
    range: RangeInclusive<T>,
    cx: &ParseContext,
) -> Option<Spanned<T>> {
    let convert = |text: &str| text.parse().ok().filter(|number| range.contains(number));
    parse_with(
        line,
        format_args!("between {} and {}", range.start(), range.end()),
        cx,
        convert,
    )
}

/// Parses the number at the start of `word` like strtol(3): `3s` is 3, and `x` is 0. `subject`
/// names it in errors.
pub(super) fn leading_number<T: FromStr + Ord + Display>(
    Word { value: text, span }: &Word,
    subject: &str,
    range: RangeInclusive<T>,
    cx: &ParseContext,
) -> Option<T> {
    let rest = text
        .trim_prefix(['+', '-'])
        .trim_start_matches(|c: char| c.is_ascii_digit());
    let prefix = &text[..text.len() - rest.len()];
    let has_digits = prefix.ends_with(|c: char| c.is_ascii_digit());
    let digits = if has_digits { prefix } else { "0" };

    let Some(number) = digits.parse().ok().filter(|number| range.contains(number)) else {
        let message = format!(
            "{subject} must be between {} and {}",
            range.start(),
            range.end()
        );
        return cx.fail(span, message);
    };

    if !has_digits || !rest.is_empty() {
        cx.ignore(
            span,
            format!("`{text}` is not a whole number; {number} is used, as in keepalived"),
        );
    }

    Some(number)
}

/// Applies [`leading_number`] to the first argument.
pub(super) fn spanned_number<T: FromStr + Ord + Display>(
    line: &Statement,
    range: RangeInclusive<T>,
    cx: &ParseContext,
) -> Option<Spanned<T>> {
    let word = argument(line, cx)?;
    let value = leading_number(&word, &format!("`{}`", line.keyword()), range, cx)?;
    Some(word.span.attach(value))
}

/// Like [`spanned_number`], without the position.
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
        cx.warn(
            line.span(),
            format!(
                "`{} 0` is ignored in this block, as in keepalived",
                line.keyword()
            ),
        );
        return None;
    }

    Some(number)
}

/// Parses a keyword with an optional Boolean argument, which defaults to true.
pub(super) fn boolean(line: &Statement, cx: &ParseContext) -> Option<bool> {
    let Some(word) = line.arguments.first() else {
        return Some(true);
    };

    match word.value.as_str() {
        "true" | "on" | "yes" => Some(true),
        "false" | "off" | "no" => Some(false),
        _ => cx.fail(
            &word.span,
            format!("`{}` must be true or false", line.keyword()),
        ),
    }
}

/// Like [`boolean`], but an invalid argument counts as false.
pub(super) fn flag(line: &Statement, cx: &ParseContext) -> bool {
    boolean(line, cx).unwrap_or(false)
}

/// Parses a keyword that takes no value, and returns true. As in keepalived, the setting is enabled
/// whatever follows, even `off`, so an argument causes a warning.
pub(super) fn switch(line: &Statement, cx: &ParseContext) -> bool {
    if let Some(word) = line.arguments.first() {
        cx.warn(
            &word.span,
            format!(
                "`{}` takes no value; it is enabled, as in keepalived",
                line.keyword()
            ),
        );
    }
    true
}

/// Looks up the first argument in `choices`, ignoring case.
pub(super) fn choice<T: Copy>(
    line: &Statement,
    choices: &[(&str, T)],
    cx: &ParseContext,
) -> Option<T> {
    choose(line, choices, str::eq_ignore_ascii_case, cx)
}

/// Like [`choice`], but case-sensitive.
pub(super) fn exact_choice<T: Copy>(
    line: &Statement,
    choices: &[(&str, T)],
    cx: &ParseContext,
) -> Option<T> {
    choose(line, choices, str::eq, cx)
}

fn choose<T: Copy>(
    line: &Statement,
    choices: &[(&str, T)],
    eq: fn(&str, &str) -> bool,
    cx: &ParseContext,
) -> Option<T> {
    let word = argument(line, cx)?;
    if let Some((_, value)) = choices.iter().find(|(name, _)| eq(name, &word.value)) {
        return Some(*value);
    }

    let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
    let message = format!("`{}` must be one of {}", line.keyword(), names.join(", "));
    cx.reject(Diagnostic::error(&word.span, message).did_you_mean(&word.value, names))
}

pub(super) fn vrrp_version(line: &Statement, cx: &ParseContext) -> Option<Version> {
    match number(line, 2..=3, cx)? {
        2 => Some(Version::V2),
        _ => Some(Version::V3),
    }
}

/// Parses an IP address, and ignores a prefix length or range after it.
pub(super) fn host_address(
    Word { value: text, span }: &Word,
    cx: &ParseContext,
) -> Option<Spanned<IpAddr>> {
    let host = text.split(['/', '-']).next().unwrap_or_default();
    let Ok(value) = host.parse() else {
        return cx.fail(span, format!("`{text}` is not an IP address"));
    };

    if host != text {
        cx.ignore(
            span,
            format!("`{text}` is not a single address; {value} is used, as in keepalived"),
        );
    }

    Some(span.attach(value))
}

/// Applies [`host_address`] to the first argument.
pub(super) fn ip_address(line: &Statement, cx: &ParseContext) -> Option<Spanned<IpAddr>> {
    host_address(&argument(line, cx)?, cx)
}

/// Parses a multicast group that can carry advertisements.
pub(super) fn multicast_group(line: &Statement, cx: &ParseContext) -> Option<Spanned<IpAddr>> {
    let group = ip_address(line, cx)?;
    if !is_advert_group(group.value) {
        return cx.fail(
            &group.span,
            format!("`{}` is not a link-local multicast group", group.value),
        );
    }

    Some(group)
}

/// Parses a port. 0 means none.
pub(super) fn port(word: &Word, cx: &ParseContext) -> Option<u16> {
    // Text without digits is also read as 0, so accept 0 only if it is written out.
    let is_zero = word.value.bytes().all(|byte| byte == b'0');
    let min = u16::from(!is_zero);
    cx.read_address_number(&word.value, || {
        leading_number(word, "the port", min..=u16::MAX, cx)
    })
}

/// Parses `IP [PORT]`. The port defaults to 0.
pub(super) fn endpoint(line: &Statement, cx: &ParseContext) -> Option<Spanned<SocketAddr>> {
    let Some(ip) = line.arguments.first() else {
        return cx.refuse(Diagnostic::error(
            line.span(),
            format!("`{}` needs an address", line.keyword()),
        ));
    };

    let address = host_address(ip, cx)?;
    let port = match line.arguments.get(1) {
        Some(word) => port(word, cx)?,
        None => 0,
    };
    ignore_surplus(line, 2, cx);

    Some(address.map(|address| SocketAddr::new(address, port)))
}

/// Parses `[DIGITS][.DIGITS]` as seconds, truncated to nanoseconds.
///
/// Returns `None` for other text, or for more than `u64::MAX` nanoseconds.
pub(super) fn decimal_seconds(text: &str) -> Option<Duration> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) || matches!(text, "" | ".") {
        return None;
    }

    // Pad or cut the fraction to nine digits.
    let nanos = format!("{whole}{fraction:0<9.9}").parse().ok()?;
    Some(Duration::from_nanos(nanos))
}

/// Parses the first argument with [`decimal_seconds`].
pub(super) fn spanned_seconds(line: &Statement, cx: &ParseContext) -> Option<Spanned<Duration>> {
    parse_with(line, "a number of seconds", cx, decimal_seconds)
}

/// Like [`spanned_seconds`], without the position.
pub(super) fn seconds(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    Some(spanned_seconds(line, cx)?.value)
}

/// Parses the interval or timeout of a check, which must not be zero.
///
/// A suffix, as in `3s`, is ignored with a warning. keepalived reads that as 3 microseconds,
/// which is never intended.
pub(super) fn positive_seconds(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    let convert = |text: &str| {
        let number = text.trim_end_matches(['s', 'S', ';', ',']);
        let seconds = decimal_seconds(number).filter(|seconds| !seconds.is_zero())?;
        let is_plain = decimal_seconds(text).is_some();
        Some((seconds, is_plain))
    };
    let Spanned { value, span } = parse_with(line, "a number of seconds above 0", cx, convert)?;
    let (seconds, is_plain) = value;

    if !is_plain {
        cx.warn(
            &span,
            format!(
                "`{}` must be a plain number; {seconds:?} is used",
                line.keyword()
            ),
        );
    }

    Some(seconds)
}

/// Returns all words in a block of names.
pub(super) fn names(list: &Statement) -> Vec<Word> {
    list.children().iter().flat_map(Statement::words).collect()
}

/// Returns the name in `KEYWORD NAME { ... }`, and adds it to `defined`.
///
/// Returns `None`, after a warning, if the name is missing or was already defined.
pub(super) fn new_name(
    block: &Statement,
    defined: &mut BTreeSet<String>,
    cx: &ParseContext,
) -> Option<Word> {
    let keyword = block.keyword();
    cx.recover(BLOCK_IGNORED, || {
        let [name] = block.arguments.as_slice() else {
            return cx.fail(block.span(), format!("`{keyword}` needs exactly one name"));
        };

        let is_new = defined.insert(name.value.clone());
        if !is_new {
            let message = format!("`{keyword} {}` is already defined", name.value);
            return cx.fail(&name.span, message);
        }

        Some(name.clone())
    })
}

/// Resolves a reference to the block `KEYWORD NAME`.
pub(super) fn lookup<'a, T>(
    keyword: &str,
    name: &Word,
    defined: &'a BTreeMap<String, T>,
    cx: &ParseContext,
) -> Option<&'a T> {
    defined.get(&name.value).or_else(|| {
        let error = Diagnostic::error(
            &name.span,
            format!("`{keyword} {}` is not defined", name.value),
        );
        cx.reject(error.did_you_mean(&name.value, defined.keys().map(String::as_str)))
    })
}

/// Returns `value`. If that is `None`, warns that `block` is ignored for lack of `keyword`.
pub(super) fn require<T>(
    value: Option<T>,
    keyword: &str,
    block: &Statement,
    cx: &ParseContext,
) -> Option<T> {
    value.or_else(|| cx.recover(BLOCK_IGNORED, || cx.reject(missing(keyword, block))))
}

/// Returns the error that `block` lacks `keyword`.
pub(super) fn missing(keyword: &str, block: &Statement) -> Diagnostic {
    match block.arguments.first() {
        Some(name) => Diagnostic::error(
            &name.span,
            format!("`{} {}` needs `{keyword}`", block.keyword(), name.value),
        ),
        None => Diagnostic::error(
            block.span(),
            format!("`{}` needs `{keyword}`", block.keyword()),
        ),
    }
}

/// Warns that `line` is ignored because it repeats `item`.
pub(super) fn warn_duplicate(line: &Statement, item: &str, cx: &ParseContext) {
    cx.ignore(
        line.span(),
        format!("duplicate `{item}`; the first is used, as in keepalived"),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimal_seconds_accepts_only_plain_decimals() {
        for (text, millis) in [
            ("0", 0),
            ("2", 2000),
            ("0.01", 10),
            (".5", 500),
            ("1.", 1000),
            ("1.5000000009", 1500),
        ] {
            assert_eq!(
                decimal_seconds(text),
                Some(Duration::from_millis(millis)),
                "{text}"
            );
        }
        for text in [
            "",
            ".",
            "-1",
            "+1",
            "1 ",
            "1.2.3",
            "1e3",
            "1s",
            "99999999999999999999",
            "18446744073.9",
        ] {
            assert_eq!(decimal_seconds(text), None, "{text}");
        }
    }
}
