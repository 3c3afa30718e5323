//! Reads the `check` key of services and real servers.

use super::defaults::{self, CheckDefaults};
use super::notify::read_command;
use super::reader::{Section, Value};
use crate::diagnostic::{Diagnostic, Spanned};
use crate::schema::{
    Check, CheckMethod, ConnectOptions, DnsRecordType, HttpCheck, HttpVersion, LossPolicy,
    MAX_REPLY_LENGTH, SlowPolicy, TimerRules, TlsConfig, TlsFiles, UdpReply,
};
use crate::syntax::{self, DNS_RECORD_TYPES, HTTP_VERSIONS};
use std::net::Ipv6Addr;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;

/// The range of the keys that count attempts: `fall`, `rise`, and those of `loss`.
const ATTEMPT_COUNTS: RangeInclusive<u8> = 1..=100;

/// A function that reads the table of one check method, such as `http = { path = "/" }`.
type ReadMethod = fn(&Section<'_>, &CheckDefaults) -> Option<CheckMethod>;

/// The check methods that are configured with a table. `bfd` takes a session name instead.
const METHODS: [(&str, ReadMethod); 10] = [
    ("tcp", |_, _| Some(CheckMethod::Tcp)),
    ("http", |section, preset| read_http(section, preset, None)),
    ("https", |section, preset| {
        read_http(section, preset, read_tls(section, preset))
    }),
    ("udp", |section, _| read_udp(section)),
    ("dns", |section, _| read_dns(section)),
    ("smtp", |section, _| read_smtp(section)),
    ("ping", |_, _| Some(CheckMethod::Ping)),
    ("script", |section, _| read_script(section)),
    ("file", |section, _| read_file(section)),
    ("process", |section, _| {
        Some(CheckMethod::Process(
            section.required("name")?.string()?.value,
        ))
    }),
];

/// Reads one check or a list of checks.
pub fn read_checks(parent: &Section<'_>) -> Option<Vec<Check>> {
    let tables = match parent.get("check")? {
        value if value.is_table() => vec![value],
        value if value.is_list() => value.list()?,
        value => return value.expected("a table, or a list of tables"),
    };

    let checks = tables
        .into_iter()
        .filter_map(|table| table.read_table(|it| read_check(it, &defaults::HEALTH_CHECK)))
        .collect();
    Some(checks)
}

/// Reads the table of one check.
pub fn read_check(section: &Section<'_>, preset: &CheckDefaults) -> Option<Check> {
    let interval = section
        .duration("interval")
        .unwrap_or(defaults::CHECK_INTERVAL);
    let timeout = section.duration("timeout").unwrap_or(preset.timeout);
    if interval.is_zero() || timeout.is_zero() {
        section.error("a check's `interval` and `timeout` must be above 0");
    }

    let retry_interval = section.duration("retry_interval").unwrap_or(interval);
    if retry_interval.is_zero() {
        section.error("a check's `retry_interval` must be above 0");
    }

    let method = read_method(section, preset);
    let connect = read_connect_options(section);
    if connect
        .timeout
        .is_some_and(|connect_timeout| connect_timeout.is_zero() || connect_timeout > timeout)
    {
        section.error("a check's `connect_timeout` must be above 0 and not above its `timeout`");
    }

    let fall = section
        .integer("fall", ATTEMPT_COUNTS)
        .unwrap_or(defaults::fall(method.as_ref()));
    let rise = section
        .integer("rise", ATTEMPT_COUNTS)
        .unwrap_or(defaults::rise(method.as_ref()));

    let warmup = section.duration("warmup").unwrap_or(interval);
    let slow = section.get("slow").and_then(read_slow);
    let loss = section.read_table("loss", read_loss);

    Some(Check {
        method: method?,
        connect,
        interval,
        retry_interval,
        timeout,
        timers: TimerRules::Native,
        warmup,
        fall,
        rise,
        slow,
        loss,
    })
}

/// Reads the key that selects the check method, and reports an error unless there is exactly one.
fn read_method(section: &Section<'_>, preset: &CheckDefaults) -> Option<CheckMethod> {
    // One element per key that is present. It is `None` if the value is invalid.
    let mut methods = Vec::new();
    for (key, read) in METHODS {
        if let Some(value) = section.get(key) {
            methods.push(value.read_table(|table| read(table, preset)));
        }
    }
    if section.get("bfd").is_some() {
        methods.push(section.reference("bfd", "bfd").map(CheckMethod::Bfd));
    }

    if methods.len() != 1 {
        section.error(format!(
            "a check needs one of `{}` and `bfd`",
            METHODS.map(|(key, _)| key).join("`, `")
        ));
    }

    methods.pop()?
}

/// Reads `"300ms"` or `{ threshold = "300ms", weight_percent = 50 }`.
fn read_slow(value: Value<'_>) -> Option<SlowPolicy> {
    if !value.is_table() {
        return Some(SlowPolicy {
            threshold: value.duration()?.value,
            weight_percent: 0,
        });
    }

    value.read_table(|section| {
        let threshold = section.required("threshold").and_then(Value::duration);
        let weight_percent = section.required("weight_percent")?.integer(1..=99)?.value;
        Some(SlowPolicy {
            threshold: threshold?.value,
            weight_percent,
        })
    })
}

/// Reads `loss = { window = 10, max_failures = 3 }`.
fn read_loss(section: &Section<'_>) -> Option<LossPolicy> {
    let read_count = |key| section.required(key)?.integer(ATTEMPT_COUNTS);
    let window = read_count("window");
    let max_failures = read_count("max_failures");

    let loss = LossPolicy {
        window: window?.value,
        max_failures: max_failures?.value,
    };
    if loss.max_failures >= loss.window {
        section.error("`max_failures` must be less than `window`");
    }

    Some(loss)
}

/// Reads the keys that override the destination, source and timeout of a check's connection.
fn read_connect_options(section: &Section<'_>) -> ConnectOptions {
    let read_address = |key| Some(section.get(key)?.parse("an address", "10.0.5.11")?.value);
    ConnectOptions {
        address: read_address("address"),
        port: section.integer("port", 1..=u16::MAX),
        source: read_address("source"),
        source_port: section.integer("source_port", 1..=u16::MAX).unwrap_or(0),
        interface: section.string("interface"),
        mark: section
            .integer("mark", 1..=u32::MAX)
            .and_then(NonZeroU32::new),
        timeout: section.duration("connect_timeout"),
    }
}

/// Reads the table of an `http` check, or of an `https` check if `tls` is given.
fn read_http(
    section: &Section<'_>,
    preset: &CheckDefaults,
    tls: Option<TlsConfig>,
) -> Option<CheckMethod> {
    let cx = section.cx;
    let read_pattern = |key| syntax::parse_body_pattern(&section.get(key)?.string()?, cx);

    let host = read_host(section);
    let version = section
        .choice("version", &HTTP_VERSIONS)
        .unwrap_or(HttpVersion::Http11);
    let status = read_status_ranges(section).unwrap_or_else(|| vec![preset.http_status.clone()]);
    let digest = section
        .get("digest")
        .and_then(|value| syntax::parse_digest(&value.string()?, cx));
    let regex = read_pattern("regex");
    let no_regex = read_pattern("no_regex");

    let path = section.required("path")?.string()?;
    syntax::check_http_path(&path, cx);

    Some(CheckMethod::Http(HttpCheck {
        path: path.value,
        host,
        version,
        status,
        digest,
        regex,
        no_regex,
        tls,
    }))
}

/// Reads the accepted HTTP status codes, such as `status = "200-299, 304"`.
fn read_status_ranges(section: &Section<'_>) -> Option<Vec<RangeInclusive<u16>>> {
    let Spanned { value: text, span } = section.get("status")?.string()?;
    let ranges: Option<Vec<_>> = text
        .split(',')
        .map(|range| syntax::parse_status_range(range.trim()))
        .collect();

    if ranges.is_none() {
        let error = Diagnostic::error(&span, format!("invalid HTTP status range `{text}`"));
        return section
            .cx
            .reject(error.help("for example \"200-299\" or \"200, 204\""));
    }

    ranges
}

/// Reads the `Host` header, in which an IPv6 address needs brackets (RFC 9110 section 7.2).
fn read_host(section: &Section<'_>) -> Option<String> {
    let host = section.free_name("host")?;
    match host.parse::<Ipv6Addr>() {
        Ok(_) => Some(format!("[{host}]")),
        Err(_) => Some(host),
    }
}

/// Reads the TLS keys of an `https` check, and loads the files that they name.
fn read_tls(section: &Section<'_>, preset: &CheckDefaults) -> Option<TlsConfig> {
    // An empty string disables SNI.
    let server_name = match section.string("sni") {
        Some(name) if name.is_empty() => None,
        Some(name) => Some(name),
        None => read_host(section).map(|host| defaults::server_name(&host).to_owned()),
    };

    let certificate = section.path("certificate");
    let key = section.path("key");
    if certificate.is_some() != key.is_some() {
        section.error("`certificate` and `key` must be set together");
    }

    let files = TlsFiles {
        ca: section.path("ca"),
        client: certificate.zip(key),
    };
    if section.cx.ignores_files {
        return None;
    }

    let tls = TlsConfig::load(server_name, files, section.cx.files.as_ref())
        .inspect_err(|error| section.error(error.to_string()))
        .ok()?;
    Some(TlsConfig {
        checks_dates: preset.checks_dates,
        ..tls
    })
}

fn read_udp(section: &Section<'_>) -> Option<CheckMethod> {
    let min_length = section.integer("min_reply_length", 0..=MAX_REPLY_LENGTH);
    let max_length = section
        .integer("max_reply_length", 0..=MAX_REPLY_LENGTH)
        .unwrap_or(MAX_REPLY_LENGTH);
    let reply_prefix = read_reply_prefix(section);

    // A check with the payload `None` sends random bytes.
    let payload = match section.get("payload").and_then(Value::string) {
        None => Some(Vec::new()),
        Some(text) if text.value == "random" => None,
        Some(text) => Some(syntax::parse_payload(&text, section.cx)?),
    };

    Some(CheckMethod::Udp {
        payload,
        reply: reply_prefix.map(|prefix| UdpReply {
            length: min_length.unwrap_or(defaults::min_reply_length(&prefix))..=max_length,
            prefix,
        }),
    })
}

/// Reads `reply`, the required start of a UDP reply. `true` accepts any reply, as an empty prefix.
///
/// Returns `None` if the server need not reply.
fn read_reply_prefix(section: &Section<'_>) -> Option<String> {
    let value = section.get("reply")?;
    if !value.is_boolean() {
        return syntax::parse_reply_pattern(&value.string()?, section.cx);
    }

    let is_required = value.boolean()?.value;
    is_required.then(String::new)
}

fn read_dns(section: &Section<'_>) -> Option<CheckMethod> {
    let name = section
        .get("name")
        .and_then(|name| syntax::parse_domain(name.string()?, section.cx));
    let record = section
        .choice("type", &DNS_RECORD_TYPES)
        .unwrap_or(DnsRecordType::Soa);

    Some(CheckMethod::Dns {
        name: name.unwrap_or_else(|| ".".into()),
        record,
    })
}

fn read_smtp(section: &Section<'_>) -> Option<CheckMethod> {
    let helo = section
        .get("helo")
        .and_then(|helo| syntax::parse_helo_name(helo.string()?, section.cx));
    Some(CheckMethod::Smtp {
        helo: helo.unwrap_or_else(|| defaults::SMTP_HELO.into()),
    })
}

fn read_script(section: &Section<'_>) -> Option<CheckMethod> {
    let dynamic = section.flag("dynamic");
    Some(CheckMethod::Script {
        command: read_command(section)?,
        dynamic,
    })
}

fn read_file(section: &Section<'_>) -> Option<CheckMethod> {
    let weight = section.integer("weight", -i32::MAX..=i32::MAX).unwrap_or(0);
    let reverse = section.flag("reverse");
    let path = section.required("path")?.path()?;

    Some(CheckMethod::file(path.value, weight, reverse))
}
