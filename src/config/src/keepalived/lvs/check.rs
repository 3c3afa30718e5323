//! The checker blocks of a `real_server`, such as `TCP_CHECK`.
//!
//! Each type of checker has its own keywords and defaults. Any other line is passed on to
//! [`CheckOptions`], which has the options that all types share.

use super::check_options::CheckOptions;
use super::http_check;
use crate::diagnostic::{Diagnostic, ParseContext};
use crate::keepalived::globals::Globals;
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word};
use crate::keepalived::trackers::{BfdUsers, Trackers, Weight};
use crate::keepalived::value;
use crate::schema::{Check, CheckMethod, DnsRecordType, MAX_REPLY_LENGTH, TlsFiles, UdpReply};
use crate::syntax::{
    DNS_RECORD_TYPES, parse_domain, parse_helo_name, parse_payload, parse_reply_pattern,
};
use std::time::Duration;

pub(super) const KEYWORDS: KeywordSet = KeywordSet(
    "TCP_CHECK HTTP_GET SSL_GET SMTP_CHECK DNS_CHECK MISC_CHECK UDP_CHECK \
     PING_CHECK FILE_CHECK BFD_CHECK",
);

// keepalived's defaults for `SMTP_CHECK`, `DNS_CHECK` and `UDP_CHECK`.
const DEFAULT_HELO_NAME: &str = "smtpchecker.keepalived.org";
const DEFAULT_DNS_RETRIES: u8 = 3;
const DEFAULT_MAX_REPLY_LENGTH: u16 = 255;

/// The top-level blocks that servers and checkers refer to.
pub(super) struct Definitions<'a> {
    pub globals: &'a Globals,
    pub trackers: &'a Trackers,
    /// The client certificate from the `SSL` block.
    pub tls_files: TlsFiles,
}

/// Parses a block with one of [`KEYWORDS`]. HTTP and SMTP checkers may yield several checks, which
/// must all pass.
pub(super) fn parse(
    block: &Statement,
    options: CheckOptions,
    definitions: &Definitions<'_>,
    cx: &ParseContext,
) -> Vec<Check> {
    let check = match block.keyword() {
        "TCP_CHECK" => Some(parse_basic(block, options, CheckMethod::Tcp, cx)),
        "PING_CHECK" => Some(parse_basic(block, options, CheckMethod::Ping, cx)),
        "DNS_CHECK" => Some(parse_dns(block, options, cx)),
        "UDP_CHECK" => Some(parse_udp(block, options, cx)),
        "MISC_CHECK" => parse_misc(block, options, definitions.globals, cx),
        "BFD_CHECK" => parse_bfd(block, options, definitions.trackers, cx),
        "FILE_CHECK" => parse_file(block, options, definitions.trackers, cx),
        "SMTP_CHECK" => return parse_smtp(block, options, cx),
        // `HTTP_GET` and `SSL_GET`.
        _ => return http_check::parse(block, options, &definitions.tls_files, cx),
    };

    check.into_iter().collect()
}

/// Parses a block that has only the shared options.
fn parse_basic(
    block: &Statement,
    mut options: CheckOptions,
    method: CheckMethod,
    cx: &ParseContext,
) -> Check {
    for line in block.children() {
        options.parse_line(line, KeywordSet(""), cx);
    }

    options.build(method)
}

/// Parses `SMTP_CHECK`. Each deprecated `host` block in it becomes a separate check.
fn parse_smtp(block: &Statement, mut options: CheckOptions, cx: &ParseContext) -> Vec<Check> {
    let mut helo = DEFAULT_HELO_NAME.to_owned();
    let mut hosts = Vec::new();
    for line in block.children() {
        match line.keyword() {
            "helo_name" => {
                helo = value::argument(line, cx)
                    .and_then(|name| parse_helo_name(name, cx))
                    .unwrap_or(helo);
            }
            "host" => hosts.push(line),
            _ => options.parse_line(line, KeywordSet("helo_name host"), cx),
        }
    }

    let method = CheckMethod::Smtp { helo };
    if hosts.is_empty() {
        return vec![options.build(method)];
    }

    let message = "only the `host` blocks are checked, with the enclosing options; \
        keepalived 2.2.7 gives them no timeout";
    cx.report(
        Diagnostic::warning(hosts[0].span(), message)
            .help("`host` is deprecated; use one `SMTP_CHECK` for each"),
    );

    hosts
        .into_iter()
        .map(|host| parse_basic(host, options.clone(), method.clone(), cx))
        .collect()
}

/// Parses `DNS_CHECK`, which by default queries the SOA record of the root zone.
fn parse_dns(block: &Statement, mut options: CheckOptions, cx: &ParseContext) -> Check {
    let mut name = ".".to_owned();
    let mut record = DnsRecordType::Soa;
    for line in block.children() {
        match line.keyword() {
            "type" => record = value::choice(line, &DNS_RECORD_TYPES, cx).unwrap_or(record),
            "name" => {
                name = value::argument(line, cx)
                    .and_then(|name| parse_domain(name, cx))
                    .unwrap_or(name);
            }
            _ => options.parse_line(line, KeywordSet("type name"), cx),
        }
    }

    options.retry.get_or_insert(DEFAULT_DNS_RETRIES);
    options.delay_before_retry.get_or_insert(options.interval());
    options.build(CheckMethod::Dns { name, record })
}

/// Parses `UDP_CHECK`, which expects a reply only if it has `require_reply`.
fn parse_udp(block: &Statement, mut options: CheckOptions, cx: &ParseContext) -> Check {
    let mut payload = None;
    let mut prefix = None;
    let mut min_length = 0;
    let mut max_length = DEFAULT_MAX_REPLY_LENGTH;
    for line in block.children() {
        match line.keyword() {
            "payload" => payload = join_hex(line, cx).and_then(|hex| parse_payload(&hex, cx)),
            "require_reply" if line.arguments.is_empty() => prefix = Some(String::new()),
            "require_reply" => {
                prefix = join_hex(line, cx).and_then(|hex| parse_reply_pattern(&hex, cx));
            }
            "min_reply_length" => {
                min_length = value::number(line, 0..=MAX_REPLY_LENGTH, cx).unwrap_or(min_length);
            }
            "max_reply_length" => {
                max_length = value::number(line, 0..=MAX_REPLY_LENGTH, cx).unwrap_or(max_length);
            }
            _ => options.parse_line(
                line,
                KeywordSet("payload require_reply min_reply_length max_reply_length"),
                cx,
            ),
        }
    }

    let reply = prefix.map(|prefix| {
        // Despite its manual, keepalived checks the length only if `require_reply` has a pattern.
        let length = if prefix.is_empty() {
            0..=MAX_REPLY_LENGTH
        } else {
            min_length..=max_length
        };
        UdpReply { length, prefix }
    });

    options.build(CheckMethod::Udp { payload, reply })
}

/// Joins the arguments, which are groups of hexadecimal digits.
///
/// The last byte of a group may have a single digit, so `123 4` becomes `120304`.
fn join_hex(line: &Statement, cx: &ParseContext) -> Option<Word> {
    let Some(first) = line.arguments.first() else {
        // This reports the missing argument.
        return value::optional_argument(line, cx);
    };

    let groups = line
        .arguments
        .iter()
        .flat_map(|word| word.value.split_whitespace());

    Some(Word {
        value: groups.map(pad_last_byte).collect(),
        span: first.span.clone(),
    })
}

/// Inserts a zero before the last digit of `group` if its length is odd.
fn pad_last_byte(group: &str) -> String {
    match group.char_indices().next_back() {
        Some((last, digit)) if !group.len().is_multiple_of(2) => {
            format!("{}0{digit}", &group[..last])
        }
        Some(_) | None => group.to_owned(),
    }
}

/// Parses `MISC_CHECK`, which runs a script. Returns `None` if keepalived ignores the script.
fn parse_misc(
    block: &Statement,
    mut options: CheckOptions,
    globals: &Globals,
    cx: &ParseContext,
) -> Option<Check> {
    let mut timeout = None;
    let mut dynamic = false;
    for line in block.children() {
        match line.keyword() {
            // `parse_check` reads these below.
            "misc_path" | "user" => {}
            "misc_timeout" => {
                timeout = value::number(line, 0..=value::MAX_TIMEOUT.as_secs(), cx).or(timeout);
            }
            "misc_dynamic" => dynamic = value::switch(line, cx),
            _ => options.parse_line(
                line,
                KeywordSet("misc_path misc_timeout misc_dynamic user"),
                cx,
            ),
        }
    }

    let command = globals.scripts.parse_check(block, "misc_path", cx)?;
    options.retry.get_or_insert(0);
    options.connect_timeout = match timeout {
        None | Some(0) => Some(options.interval()),
        Some(seconds) => Some(Duration::from_secs(seconds)),
    };

    Some(options.build(CheckMethod::Script { command, dynamic }))
}

/// Parses `FILE_CHECK`, which refers to a `track_file` block.
///
/// keepalived watches the file for changes, whereas hamesh reads it once per `delay_loop`.
fn parse_file(
    block: &Statement,
    mut options: CheckOptions,
    trackers: &Trackers,
    cx: &ParseContext,
) -> Option<Check> {
    let mut name = None;
    let mut weight = None;
    for line in block.children() {
        match line.keyword() {
            "track_file" => name = value::argument(line, cx),
            "weight" => weight = Weight::parse(line, i32::MAX, cx),
            "dynamic" => {}
            _ => options.parse_line(line, KeywordSet("track_file weight dynamic"), cx),
        }
    }

    let name = value::require(name, "track_file", block, cx)?;
    let file = cx.recover(value::BLOCK_IGNORED, || {
        value::lookup("track_file", &name, &trackers.files, cx)
    })?;

    let weight = weight.unwrap_or(file.weight);
    options.retry.get_or_insert(0);
    let method = CheckMethod::file(file.object.clone(), weight.value, weight.reverse);
    Some(options.build(method))
}

/// Parses `BFD_CHECK`, which refers to a `bfd_instance` block.
fn parse_bfd(
    block: &Statement,
    mut options: CheckOptions,
    trackers: &Trackers,
    cx: &ParseContext,
) -> Option<Check> {
    let mut name = None;
    for line in block.children() {
        match line.keyword() {
            "name" => name = value::argument(line, cx),
            "alpha" => {} // parsed by `real_server`
            _ => report_unexpected(&line.head, &[KeywordSet("name alpha")], cx),
        }
    }

    let name = value::require(name, "name", block, cx)?;
    let session = cx.recover(value::BLOCK_IGNORED, || {
        value::lookup("bfd_instance", &name, &trackers.bfd, cx)
    })?;
    if session.object == BfdUsers::Vrrp {
        let error = Diagnostic::error(
            &name.span,
            format!("`bfd_instance {}` is for VRRP only", name.value),
        );
        return cx.recover(value::BLOCK_IGNORED, || {
            cx.reject(error.help("add `checker` to it, or remove `vrrp`"))
        });
    }

    // BFD has its own detection time, so retries would only delay the result.
    options.retry = Some(0);
    options.connect_timeout = Some(options.interval());
    Some(options.build(CheckMethod::Bfd(name.value)))
}
