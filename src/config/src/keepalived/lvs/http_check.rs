//! The `HTTP_GET` and `SSL_GET` checkers, and the top-level `SSL` block.

use super::check_options::CheckOptions;
use crate::diagnostic::{Diagnostic, ParseContext};
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word, with_keyword};
use crate::keepalived::value;
use crate::schema::{BodyPattern, Check, CheckMethod, HttpCheck, HttpVersion, TlsConfig, TlsFiles};
use crate::syntax::{
    HTTP_VERSIONS, check_http_path, parse_body_pattern, parse_digest, parse_status_range,
};
use http::uri::PathAndQuery;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use std::ops::RangeInclusive;
use std::time::Duration;

/// The ASCII characters that an HTTP path cannot contain.
const INVALID_IN_PATH: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(3);
/// The status codes that pass if a `url` has no `status_code`.
const DEFAULT_STATUS: RangeInclusive<u16> = 200..=299;

/// Parses an `HTTP_GET` or `SSL_GET` block into one check per `url`.
pub(super) fn parse(
    block: &Statement,
    mut options: CheckOptions,
    tls_files: &TlsFiles,
    cx: &ParseContext,
) -> Vec<Check> {
    const KEYWORDS: KeywordSet =
        KeywordSet("url nb_get_retry http_protocol virtualhost enable_sni sni_name fast_recovery");

    let mut urls = Vec::new();
    let mut version = HttpVersion::Http10;
    let mut sni = SniOptions::default();

    for line in block.children() {
        match line.keyword() {
            "url" if with_keyword(line.children(), "path").next().is_some() => urls.push(line),
            "url" => cx.warn(
                line.span(),
                "a `url` without `path` is ignored, as in keepalived",
            ),
            "nb_get_retry" => options.parse_retries(line, cx),
            "http_protocol" => version = value::choice(line, &HTTP_VERSIONS, cx).unwrap_or(version),
            "virtualhost" => options.virtualhost = value::free_name(line, cx),
            "enable_sni" => sni.enabled = value::flag(line, cx),
            "sni_name" => sni.name = value::string(line, cx),
            // hamesh always checks URLs independently, and accepts a TLS connection that ends
            // without close_notify.
            "fast_recovery" | "tls_compliant" => {}
            _ => options.parse_line(line, KEYWORDS, cx),
        }
    }

    if urls.is_empty() {
        cx.warn(
            block.span(),
            format!(
                "`{}` without a `url` is ignored, as in keepalived",
                block.keyword()
            ),
        );
    }

    options
        .delay_before_retry
        .get_or_insert(DEFAULT_RETRY_DELAY);

    let mut checks = Vec::new();
    for url in urls {
        let Some(mut http) = parse_url(url, options.virtualhost.clone(), version, cx) else {
            continue;
        };

        if block.keyword() == "SSL_GET" {
            let server_name = sni.server_name(http.host.as_deref());
            match TlsConfig::load(server_name, tls_files.clone(), cx.files.as_ref()) {
                Ok(tls) => http.tls = Some(tls),
                Err(error) => {
                    cx.refuse::<()>(Diagnostic::error(url.span(), error.to_string()));
                    continue;
                }
            }
        }

        checks.push(options.build(CheckMethod::Http(http)));
    }

    checks
}

/// The settings for TLS server name indication.
#[derive(Default)]
struct SniOptions {
    /// `enable_sni`: send the name from `virtualhost`.
    enabled: bool,
    /// `sni_name`: send this name, even without `enable_sni`.
    name: Option<String>,
}

impl SniOptions {
    /// Returns the name to send in a check of `virtualhost`, whose port is left out.
    fn server_name(&self, virtualhost: Option<&str>) -> Option<String> {
        if let Some(name) = &self.name {
            return Some(name.clone());
        }
        if !self.enabled {
            return None;
        }

        virtualhost?.split(':').next().map(str::to_owned)
    }
}

/// Parses a `url` block into a check without TLS. `host` is the inherited `virtualhost`.
fn parse_url(
    block: &Statement,
    mut host: Option<String>,
    version: HttpVersion,
    cx: &ParseContext,
) -> Option<HttpCheck> {
    const KEYWORDS: KeywordSet = KeywordSet(
        "path status_code virtualhost digest regex regex_no_match regex_options \
         regex_stack regex_min_offset regex_max_offset",
    );

    let mut path = None;
    let mut status = Vec::new();
    let mut digest = None;
    let mut regex = None;
    let mut no_match = false;
    let mut regex_options = RegexOptions::default();

    for line in block.children() {
        match line.keyword() {
            "path" => path = value::argument(line, cx),
            "virtualhost" => host = value::free_name(line, cx),
            "digest" => digest = value::argument(line, cx).and_then(|word| parse_digest(&word, cx)),
            "status_code" if line.arguments.is_empty() => {
                cx.error(line.span(), "`status_code` needs a value");
            }
            "status_code" => {
                for word in &line.arguments {
                    status.extend(parse_status(word, cx));
                }
            }
            "regex" => regex = value::argument(line, cx),
            "regex_no_match" => no_match = value::flag(line, cx),
            "regex_options" => {
                for word in &line.arguments {
                    regex_options.parse_option(word, cx);
                }
            }
            "regex_min_offset" => {
                regex_options.min_offset = value::number(line, 0..=u16::MAX, cx).unwrap_or(0);
            }
            "regex_max_offset" => regex_options.max_offset = value::number(line, 0..=u16::MAX, cx),
            // The `regex` crate has no stack to configure, and TLS needs no close_notify.
            "regex_stack" | "tls_compliant" => {}
            _ => report_unexpected(&line.head, &[KEYWORDS], cx),
        }
    }

    if status.is_empty() {
        status.push(DEFAULT_STATUS);
    }

    let path = origin_form(path?, cx);
    // Without its path or pattern, the check would pass for servers that keepalived considers down.
    cx.without_recovery(|| check_http_path(&path, cx));
    let pattern = regex.and_then(|regex| cx.without_recovery(|| regex_options.compile(regex, cx)));
    let (regex, no_regex) = if no_match {
        (None, pattern)
    } else {
        (pattern, None)
    };

    Some(HttpCheck {
        path: path.value,
        host,
        version,
        status,
        digest,
        regex,
        no_regex,
        tls: None,
    })
}

/// Converts a `path` to the form `/PATH?QUERY` (RFC 9112 section 3.2.1), with a warning if that
/// changes it. keepalived sends any text unchanged.
fn origin_form(path: Word, cx: &ParseContext) -> Word {
    if path.value.starts_with('/') && path.value.parse::<PathAndQuery>().is_ok() {
        return path;
    }

    let without_scheme = ["http://", "https://"]
        .iter()
        .find_map(|scheme| path.value.strip_prefix(scheme));
    let relative = match without_scheme {
        Some(url) => url.split_once('/').map_or("", |(_, relative)| relative),
        None => path.value.trim_prefix('/'),
    };

    let converted = format!("/{}", utf8_percent_encode(relative, INVALID_IN_PATH));

    cx.warn(
        &path.span,
        format!(
            "`{}` is not a valid HTTP path; `{converted}` is used",
            path.value
        ),
    );
    path.map(|_| converted)
}

fn parse_status(word: &Word, cx: &ParseContext) -> Option<RangeInclusive<u16>> {
    if let Some(range) = parse_status_range(&word.value) {
        return Some(range);
    }

    let message = format!("`{}` is not an HTTP status code or range", word.value);
    let error = Diagnostic::error(&word.span, message).help("for example 200 or 200-299");
    cx.recover("the word is ignored", || cx.reject(error))
}

/// PCRE2 options and offsets, which are translated into the syntax of the `regex` crate.
#[derive(Default)]
struct RegexOptions {
    /// The letters of the inline flags, as in `(?im)`.
    flags: String,
    unicode: bool,
    /// The first byte of the body at which a match may start.
    min_offset: u16,
    /// The last byte of the body at which a match may start.
    max_offset: Option<u16>,
}

impl RegexOptions {
    fn parse_option(&mut self, option: &Word, cx: &ParseContext) {
        const TRANSLATED: KeywordSet =
            KeywordSet("caseless multiline dotall extended ungreedy utf ucp");
        /// These options only tune PCRE2, or select behaviour that the `regex` crate always has.
        const IGNORED: KeywordSet = KeywordSet(
            "never_ucp never_utf no_auto_possess no_dotstar_anchor no_start_optimize \
             alt_circumflex alt_verbnames auto_callout dollar_endonly match_unset_backref \
             never_backslash_c no_auto_capture use_offset_limit",
        );

        match option.value.as_str() {
            "caseless" => self.flags.push('i'),
            "multiline" => self.flags.push('m'),
            "dotall" => self.flags.push('s'),
            "extended" => self.flags.push('x'),
            "ungreedy" => self.flags.push('U'),
            "utf" | "ucp" => self.unicode = true,
            other if IGNORED.contains(other) => {}
            _ => cx.recover("the word is ignored", || {
                report_unexpected(option, &[TRANSLATED, IGNORED], cx);
            }),
        }
    }

    /// Compiles `regex` with the options as inline flags, and the offsets as a prefix that
    /// skips that many bytes.
    fn compile(&self, regex: Word, cx: &ParseContext) -> Option<BodyPattern> {
        let flags = self.flags.clone() + if self.unicode { "u" } else { "" };
        let flags = if flags.is_empty() {
            flags
        } else {
            format!("(?{flags})")
        };

        let translated = regex.map(|regex| match (self.min_offset, self.max_offset) {
            (0, None) => format!("{flags}{regex}"),
            (min, max) => {
                let max = max.map(|max| max.to_string()).unwrap_or_default();
                // The group makes the offset apply to every alternative. In extended mode, a
                // newline ends any trailing comment.
                let newline = if self.flags.contains('x') { "\n" } else { "" };
                format!(r"\A(?s-u:.{{{min},{max}}}){flags}(?:{regex}{newline})")
            }
        });

        parse_body_pattern(&translated, cx)
    }
}

/// Returns the client certificate and key from the last `SSL` block that has both.
pub(super) fn parse_ssl(statements: &[Statement], cx: &ParseContext) -> TlsFiles {
    let mut files = TlsFiles {
        ca: None,
        client: None,
    };

    for block in with_keyword(statements, "SSL") {
        let mut certificate = None;
        let mut key = None;
        for line in block.children() {
            match line.keyword() {
                "ca" => {
                    let message = "`ca` does not enable certificate verification, as in keepalived";
                    let help =
                        "to verify the server, define the check in cluster.toml and set `ca` there";
                    cx.report(Diagnostic::warning(line.span(), message).help(help));
                }
                "certificate" => certificate = value::string(line, cx),
                "key" => key = value::string(line, cx),
                _ => report_unexpected(&line.head, &[KeywordSet("ca certificate key")], cx),
            }
        }

        match (certificate, key) {
            (Some(certificate), Some(key)) => files.client = Some((certificate.into(), key.into())),
            (None, None) => {}
            _ => cx.warn(
                block.span(),
                "a client certificate is used only if both `certificate` and `key` are set",
            ),
        }
    }

    files
}
