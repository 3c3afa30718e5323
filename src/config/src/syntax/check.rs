//! The parameters of UDP, DNS, SMTP and HTTP checks.

use super::value::decode_hex;
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::schema::BodyPattern;
use std::ops::RangeInclusive;

/// The longest payload of a UDP check, and the longest reply pattern.
const MAX_PAYLOAD_BYTES: usize = 512;
/// The longest domain name in bytes, without a trailing dot (RFC 1035 section 2.3.4).
const MAX_DOMAIN_LEN: usize = 253;
/// The longest label of a domain name, in bytes.
const MAX_LABEL_LEN: usize = 63;
/// The longest argument of SMTP's HELO command, in bytes.
const MAX_HELO_LEN: usize = 255;
const HTTP_STATUS_CODES: RangeInclusive<u16> = 100..=599;

/// Parses a hexadecimal UDP payload.
pub fn parse_payload(text: &Spanned<String>, cx: &ParseContext) -> Option<Vec<u8>> {
    if let Some(bytes) = decode_hex(&text.value)
        && bytes.len() <= MAX_PAYLOAD_BYTES
    {
        return Some(bytes);
    }

    let message =
        format!("the payload must be up to {MAX_PAYLOAD_BYTES} pairs of hexadecimal digits");
    cx.reject(Diagnostic::error(&text.span, message).help("for example \"70696e67\""))
}

/// Parses the expected start of a UDP reply. `X` matches any hexadecimal digit.
pub fn parse_reply_pattern(text: &Spanned<String>, cx: &ParseContext) -> Option<String> {
    let pattern = text.value.to_ascii_uppercase();
    let sample_reply = decode_hex(&pattern.replace('X', "0"));
    if sample_reply.is_none_or(|bytes| bytes.len() > MAX_PAYLOAD_BYTES) {
        let message = format!(
            "the reply must be up to {MAX_PAYLOAD_BYTES} pairs of hexadecimal digits or X wildcards"
        );
        return cx
            .reject(Diagnostic::error(&text.span, message).help("for example \"706f6e67XXXX\""));
    }

    Some(pattern)
}

/// Parses the name that a DNS check queries: `.` for the root, or labels separated by dots.
pub fn parse_domain(text: Spanned<String>, cx: &ParseContext) -> Option<String> {
    let labels = text.value.trim_suffix('.');
    let is_label = |label: &str| {
        (1..=MAX_LABEL_LEN).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_graphic())
    };

    let is_root = text.value == ".";
    let is_domain = labels.len() <= MAX_DOMAIN_LEN && labels.split('.').all(is_label);
    if !is_root && !is_domain {
        let message = format!("invalid domain name `{}`", text.value.escape_default());
        let help = "for example \"example.org\", or \".\" for the root";
        return cx.reject(Diagnostic::error(&text.span, message).help(help));
    }

    Some(text.value)
}

/// Parses the name that an SMTP check sends with HELO. Only printable ASCII is accepted, so that
/// the name cannot inject SMTP commands.
pub fn parse_helo_name(text: Spanned<String>, cx: &ParseContext) -> Option<String> {
    if !(1..=MAX_HELO_LEN).contains(&text.value.len())
        || !text.value.bytes().all(|byte| byte.is_ascii_graphic())
    {
        let message = format!("invalid HELO name `{}`", text.value.escape_default());
        return cx
            .reject(Diagnostic::error(&text.span, message).help("for example \"lb.example.org\""));
    }

    Some(text.value)
}

/// Reports an error unless `path` is an absolute URI path, with an optional query.
pub fn check_http_path(path: &Spanned<String>, cx: &ParseContext) {
    if !path.value.starts_with('/') {
        cx.error(&path.span, "the HTTP path must start with `/`");
    } else if let Err(error) = path.value.parse::<http::uri::PathAndQuery>() {
        cx.report(
            Diagnostic::error(&path.span, format!("invalid HTTP path: {error}"))
                .help("write a space as %20"),
        );
    }
}

/// Parses an HTTP status code such as `200`, or a range such as `200-299`.
pub fn parse_status_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let code = |text: &str| {
        text.parse::<u16>()
            .ok()
            .filter(|code| HTTP_STATUS_CODES.contains(code))
    };

    let range = code(first)?..=code(last)?;
    (!range.is_empty()).then_some(range)
}

/// Parses an MD5 hash as `genhash` and `md5sum` print it.
pub fn parse_digest(text: &Spanned<String>, cx: &ParseContext) -> Option<[u8; 16]> {
    if let Some(bytes) = decode_hex(&text.value)
        && let Ok(digest) = bytes.try_into()
    {
        return Some(digest);
    }

    let message = "the digest must be an MD5 hash of 32 hexadecimal digits";
    let help = "compute it with `curl -s URL | md5sum`";
    cx.reject(Diagnostic::error(&text.span, message).help(help))
}

/// Compiles a regular expression that is matched against the body of an HTTP response.
pub fn parse_body_pattern(text: &Spanned<String>, cx: &ParseContext) -> Option<BodyPattern> {
    let rendered = match BodyPattern::new(&text.value) {
        Ok(pattern) => return Some(pattern),
        Err(error) => error.to_string(),
    };

    // The last line of the error gives the reason. The lines before it quote the pattern.
    let reason = rendered
        .lines()
        .last()
        .unwrap_or_default()
        .trim_start_matches("error: ");
    let error = Diagnostic::error(&text.span, format!("invalid regular expression: {reason}"));
    let help =
        "the syntax is that of Rust's `regex`, which has no look-around and no back references";
    cx.reject(error.help(help))
}
