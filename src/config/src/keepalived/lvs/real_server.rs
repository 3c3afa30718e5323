//! The `real_server` block.

use super::check::{self, Definitions};
use super::check_options::{CheckOptions, TIMING_KEYWORDS};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::keepalived::globals::Globals;
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word, with_keyword};
use crate::keepalived::value;
use crate::schema::RealServerConfig;
use hamesh_model::ipvs::{Checksum, Forwarding, MAX_WEIGHT, Tunnel};
use std::net::SocketAddr;
use std::sync::Arc;

/// The largest connection count that `uthreshold` and `lthreshold` accept.
const MAX_THRESHOLD: u32 = 1_000_000_000;

const KEYWORDS: KeywordSet = KeywordSet(
    "weight lvs_method uthreshold lthreshold inhibit_on_failure alpha notify_up notify_down \
     smtp_alert virtualhost",
);

/// The settings that a real server inherits from its virtual server and may override.
#[derive(Clone, Default)]
pub(super) struct ServerDefaults {
    pub server: RealServerConfig,
    check: CheckOptions,
}

impl ServerDefaults {
    /// Parses `lvs_method`, `alpha`, `virtualhost` or a timing keyword. Returns false for any other
    /// keyword.
    ///
    /// Both blocks use this, but `virtual_server` parses its own `alpha`, which takes no value.
    pub fn parse_line(&mut self, line: &Statement, cx: &ParseContext) -> bool {
        let server = &mut self.server;
        match line.keyword() {
            "lvs_method" => self.parse_method(line, cx),
            "alpha" => server.alpha = value::boolean(line, cx).unwrap_or(server.alpha),
            "virtualhost" => self.check.virtualhost = value::free_name(line, cx),
            _ => return self.check.parse_timing(line, cx),
        }

        true
    }

    /// Parses `lvs_method` or `lb_kind`. An invalid value leaves the previous method in effect.
    pub fn parse_method(&mut self, line: &Statement, cx: &ParseContext) {
        let previous = match self.server.forwarding {
            Forwarding::Nat | Forwarding::Other(_) => "NAT",
            Forwarding::Direct => "DR",
            Forwarding::Tunnel(_) => "TUN",
        };

        let method = cx.recover(format!("{previous} is used, as in keepalived"), || {
            parse_forwarding(line, cx)
        });
        self.server.forwarding = method.unwrap_or(self.server.forwarding);
    }
}

/// Parses `real_server IP [PORT] { ... }`. `service_port` is set if the virtual server listens on
/// exactly one port, and 0 if it has only marks.
pub(super) fn parse(
    block: &Statement,
    mut settings: ServerDefaults,
    service_port: Option<u16>,
    definitions: &Definitions<'_>,
    cx: &ParseContext,
) -> Option<Spanned<RealServerConfig>> {
    let address = cx.recover(value::BLOCK_IGNORED, || {
        cx.read_address(|| value::endpoint(block, cx))
    })?;
    let globals = definitions.globals;
    settings.server.mail = globals.notify.real_server_alert();

    let mut checkers = Vec::new();
    for line in block.children() {
        if check::KEYWORDS.contains(line.keyword()) {
            checkers.push(line);
        } else {
            parse_setting(line, &mut settings, globals, cx);
        }
    }

    // The server starts as down if any checker has `alpha`.
    let has_alpha = checkers
        .iter()
        .any(|checker| parse_alpha(checker, settings.server.alpha, cx));

    let mut checks = Vec::new();
    for checker in checkers {
        let options = settings.check.clone();
        checks.extend(check::parse(checker, options, definitions, cx));
    }

    let configured_port = address.value.port();
    let address = resolve_port(address, settings.server.forwarding, service_port, cx);
    if configured_port > 0 && configured_port != address.value.port() {
        // Traffic goes to the service's port, but checks still use the configured one.
        for check in checks.iter_mut().filter(|check| check.method.uses_port()) {
            check.connect.port.get_or_insert(configured_port);
        }
    }

    let alpha = has_alpha && !checks.is_empty();
    let checks = if checks.is_empty() {
        // Servers without checks share one allocation.
        Arc::default()
    } else {
        checks.into()
    };
    let lower_threshold = settings
        .server
        .lower_threshold
        .min(settings.server.upper_threshold);

    Some(address.map(|address| RealServerConfig {
        address,
        lower_threshold,
        alpha,
        checks,
        ..settings.server
    }))
}

/// Returns the last `alpha` of `checker`, or else the setting that it inherits from its server.
fn parse_alpha(checker: &Statement, inherited: bool, cx: &ParseContext) -> bool {
    match with_keyword(checker.children(), "alpha").last() {
        Some(line) => value::flag(line, cx),
        None => inherited,
    }
}

/// Parses a line of a `real_server` that is not a checker.
fn parse_setting(
    line: &Statement,
    settings: &mut ServerDefaults,
    globals: &Globals,
    cx: &ParseContext,
) {
    let server = &mut settings.server;
    match line.keyword() {
        "weight" => {
            server.weight = value::number(line, 0..=MAX_WEIGHT, cx).unwrap_or(server.weight);
        }
        "inhibit_on_failure" => {
            server.inhibit_on_failure =
                value::boolean(line, cx).unwrap_or(server.inhibit_on_failure);
        }
        "notify_up" => server.notify_up = globals.scripts.parse_notify(line, cx).map(Arc::new),
        "notify_down" => server.notify_down = globals.scripts.parse_notify(line, cx).map(Arc::new),
        "smtp_alert" => server.mail = value::boolean(line, cx).unwrap_or(server.mail),
        "uthreshold" => {
            server.upper_threshold = value::number(line, 0..=MAX_THRESHOLD, cx).unwrap_or(0);
        }
        "lthreshold" => {
            server.lower_threshold = value::number(line, 0..=MAX_THRESHOLD, cx).unwrap_or(0);
        }
        _ => {
            let is_known = settings.parse_line(line, cx);
            if !is_known {
                let expected = [KEYWORDS, TIMING_KEYWORDS, check::KEYWORDS];
                report_unexpected(&line.head, &expected, cx);
            }
        }
    }
}

/// Returns the address that traffic for `server` is forwarded to.
///
/// The port becomes that of the service if the server has none, or if the forwarding method
/// cannot translate ports.
pub(super) fn resolve_port(
    mut server: Spanned<SocketAddr>,
    forwarding: Forwarding,
    service_port: Option<u16>,
    cx: &ParseContext,
) -> Spanned<SocketAddr> {
    let Some(port) = service_port else {
        return server;
    };
    let configured = server.value.port();
    if configured != 0 && forwarding == Forwarding::Nat {
        return server;
    }

    if configured != 0 && port != 0 && configured != port {
        let message = format!(
            "only NAT can translate ports, so `{}` uses port {port}, as in keepalived",
            server.value
        );
        let help = "use `connect_port` to check another port";
        cx.report(Diagnostic::warning(&server.span, message).help(help));
    }

    server.value.set_port(port);
    server
}

/// Parses `NAT`, `DR`, or `TUN` with its options.
///
/// Invalid tunnel options cause a warning and yield `Some` with `Tunnel::Ipip`. An invalid or
/// missing method is reported and yields `None`.
pub(super) fn parse_forwarding(line: &Statement, cx: &ParseContext) -> Option<Forwarding> {
    let method = line.arguments.first().unwrap_or(&line.head);
    let forwarding = match method.value.as_str() {
        "NAT" => Forwarding::Nat,
        "DR" => Forwarding::Direct,
        "TUN" => return Some(parse_tunnel_method(method, &line.arguments[1..], cx)),
        _ => {
            return cx.fail(
                &method.span,
                format!("`{}` must be NAT, DR or TUN", line.keyword()),
            );
        }
    };

    value::ignore_surplus(line, 1, cx);
    Some(forwarding)
}

/// Parses the `options` that follow the word `TUN`. Invalid ones select ipip, with a warning.
fn parse_tunnel_method(method: &Word, options: &[Word], cx: &ParseContext) -> Forwarding {
    if let Some(tunnel) = parse_tunnel(options) {
        return Forwarding::Tunnel(tunnel);
    }

    let syntax = "expected `TUN [type ipip|gue port N|gre] [nocsum|csum|remcsum]`";
    cx.recover("ipip is used, as in keepalived", || {
        cx.error(&method.span, syntax);
    });
    Forwarding::Tunnel(Tunnel::Ipip)
}

/// Parses `[type ipip|gue port N|gre] [nocsum|csum|remcsum]`. Returns `None` for an unknown word or
/// an invalid combination.
fn parse_tunnel(options: &[Word]) -> Option<Tunnel> {
    let mut kind = "ipip";
    let mut port = None;
    let mut checksum = Checksum::None;

    let mut words = options.iter().map(|word| word.value.as_str());
    while let Some(word) = words.next() {
        match word {
            "type" => kind = words.next()?,
            "port" => {
                port = words
                    .next()
                    .and_then(|port| port.parse().ok())
                    .filter(|port| *port > 0);
            }
            "nocsum" => checksum = Checksum::None,
            "csum" => checksum = Checksum::Full,
            "remcsum" => checksum = Checksum::Remote,
            _ => return None,
        }
    }

    match (kind, port) {
        ("ipip", None) => Some(Tunnel::Ipip),
        ("gue", Some(port)) => Some(Tunnel::Gue { port, checksum }),
        ("gre", None) if checksum != Checksum::Remote => Some(Tunnel::Gre { checksum }),
        _ => None,
    }
}
