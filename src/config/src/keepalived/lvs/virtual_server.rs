//! The `virtual_server` block.

use super::addresses::ServiceAddresses;
use super::check::Definitions;
use super::check_options::TIMING_KEYWORDS;
use super::real_server::{self, ServerDefaults, parse_forwarding, resolve_port};
use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::keepalived::globals::Globals;
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word};
use crate::keepalived::value;
use crate::raw::{RawConfig, RawService, dedup_servers, single_port};
use crate::schema::{RealServerConfig, ServiceConfig};
use crate::syntax::{FAMILIES, PERSISTENCE_ENGINES, SCHEDULER_FLAGS, parse_granularity};
use hamesh_model::ipvs::{Forwarding, Granularity, MAX_WEIGHT, Protocol, SCHEDULERS};
use hamesh_state::address::Family;
use std::net::SocketAddr;
use std::time::Duration;

const DEFAULT_PERSISTENCE: Duration = Duration::from_mins(6);
const DEFAULT_SCHEDULER: &str = "wlc";
/// The largest `persistence_timeout`, 31 days.
const MAX_PERSISTENCE_SECS: u64 = 2_678_400;
const DEFAULT_QUORUM: u32 = 1;
const MAX_QUORUM: u32 = 1_000_000_000;
const PROTOCOLS: [(&str, Protocol); 3] = [
    ("TCP", Protocol::Tcp),
    ("UDP", Protocol::Udp),
    ("SCTP", Protocol::Sctp),
];

const KEYWORDS: KeywordSet = KeywordSet(
    "protocol ip_family lvs_sched lb_algo lvs_method lb_kind ops persistence_timeout \
     persistence_granularity persistence_engine quorum hysteresis quorum_up quorum_down \
     sorry_server sorry_server_inhibit sorry_server_lvs_method alpha omega ha_suspend smtp_alert \
     weight inhibit_on_failure virtualhost real_server",
);

/// Parses the body of a `virtual_server`.
///
/// The service gets a name such as `10.0.0.1:80/tcp` or `fwmark 7`.
pub(super) fn parse(
    block: &Statement,
    mut addresses: ServiceAddresses,
    definitions: &Definitions<'_>,
    config: &RawConfig,
    cx: &ParseContext,
) -> RawService {
    let mut options = ServiceOptions::default();
    options.config.mail = definitions.globals.notify.virtual_server_alert();
    let server_blocks = options.parse_block(block, definitions.globals, cx);

    let marks_only = addresses.listen.is_empty();
    let protocol = options.resolve_protocol(block, marks_only, cx);
    if marks_only && options.ip_family.is_some() {
        for mark in &mut addresses.marks {
            mark.value.family = options.ip_family;
        }
    }

    // If this leaves the family unknown, the first server without a tunnel determines it.
    let mut family = addresses
        .listen
        .first()
        .map(|first| Family::of(first.value.ip()))
        .or(options.ip_family);
    options.resolve_persistence(&addresses, family, cx);

    // Only with port 0 can a new holder bind the synchronised persistence of a mark to a server.
    let port = if marks_only {
        Some(0)
    } else {
        single_port(&addresses.listen, &addresses.marks)
    };
    let servers = parse_servers(
        &server_blocks,
        &options.defaults,
        port,
        &mut family,
        definitions,
        cx,
    );
    let quorum = options
        .quorum
        .as_ref()
        .map_or(DEFAULT_QUORUM, |quorum| limit_quorum(quorum, &servers, cx));
    let hysteresis = options
        .hysteresis
        .as_ref()
        .map_or(0, |hysteresis| limit_hysteresis(hysteresis, quorum, cx));

    let sorry_server = options.resolve_sorry_server(port, &mut family, cx);

    if addresses.marks.is_empty() {
        addresses.name.value += &format!("/{protocol}").to_lowercase();
    } else if options.ip_family == Some(Family::V6) {
        // One mark can have a separate service for each family.
        addresses.name.value += " inet6";
    }

    RawService {
        default_scheduler: false,
        vip: addresses.instance_for_marks(config),
        name: addresses.name,
        listen: addresses.listen,
        mark: addresses.marks,
        servers,
        named_servers: Vec::new(),
        sorry_server,
        config: ServiceConfig {
            is_from_keepalived: true,
            protocol,
            scheduler: options.scheduler.unwrap_or(DEFAULT_SCHEDULER),
            one_packet: options.ops.is_some(),
            quorum,
            hysteresis,
            ..options.config
        },
    }
}

/// Parses the `real_server` blocks, without duplicates and servers that IPVS cannot forward to.
///
/// If `family` is unknown, the first server without a tunnel sets it.
fn parse_servers(
    blocks: &[ServerBlock<'_>],
    defaults: &ServerDefaults,
    port: Option<u16>,
    family: &mut Option<Family>,
    definitions: &Definitions<'_>,
    cx: &ParseContext,
) -> Vec<Spanned<RealServerConfig>> {
    let mut servers = Vec::new();
    for ServerBlock { block, method } in blocks {
        let mut defaults = defaults.clone();
        defaults.server.forwarding = method.unwrap_or(defaults.server.forwarding);
        let Some(server) = real_server::parse(block, defaults, port, definitions, cx) else {
            continue;
        };

        let Spanned { value, span } = &server;
        if admit_server(value.address, value.forwarding, span, family, cx) {
            servers.push(server);
        }
    }

    let duplicate = |span: &Span, message: String| {
        Diagnostic::ignored(span, message + "; the first is used, as in keepalived")
    };
    dedup_servers(servers.into_iter(), duplicate, cx)
}

/// A `real_server` block that has not been parsed yet.
struct ServerBlock<'a> {
    block: &'a Statement,
    /// The forwarding method that precedes the block. As in keepalived, a later one applies only if
    /// there is none.
    method: Option<Forwarding>,
}

/// The settings of one virtual server, before defaults are applied.
#[derive(Default)]
struct ServiceOptions {
    protocol: Option<Protocol>,
    ip_family: Option<Family>,
    scheduler: Option<&'static str>,
    /// The position of `ops`, which enables one-packet scheduling.
    ops: Option<Span>,
    granularity: Option<Word>,
    quorum: Option<Spanned<u32>>,
    hysteresis: Option<Spanned<u32>>,
    sorry_server: Option<Spanned<SocketAddr>>,
    sorry_server_method: Option<Forwarding>,
    /// The settings that need no further processing.
    config: ServiceConfig,
    defaults: ServerDefaults,
}

impl ServiceOptions {
    /// Parses the lines of a `virtual_server`, and returns its real servers.
    fn parse_block<'a>(
        &mut self,
        block: &'a Statement,
        globals: &Globals,
        cx: &ParseContext,
    ) -> Vec<ServerBlock<'a>> {
        let mut servers = Vec::new();
        let mut method = None;
        for line in block.children() {
            if line.keyword() == "real_server" {
                servers.push(ServerBlock {
                    block: line,
                    method,
                });
                continue;
            }

            self.parse_line(line, globals, cx);
            if matches!(line.keyword(), "lvs_method" | "lb_kind") {
                method = Some(self.defaults.server.forwarding);
            }
        }
        servers
    }

    /// Parses a line other than `real_server`.
    ///
    /// As in keepalived, three keywords differ from those of a `real_server`: `alpha` and
    /// `inhibit_on_failure` take no value here, so even `off` enables them, and `weight 0` is
    /// ignored.
    fn parse_line(&mut self, line: &Statement, globals: &Globals, cx: &ParseContext) {
        let config = &mut self.config;
        let server = &mut self.defaults.server;

        match line.keyword() {
            "protocol" => self.protocol = value::choice(line, &PROTOCOLS, cx).or(self.protocol),
            "ip_family" => self.ip_family = value::choice(line, &FAMILIES, cx),
            "lvs_sched" | "lb_algo" => {
                let fallback = format!(
                    "{} is used, as in keepalived",
                    self.scheduler.unwrap_or(DEFAULT_SCHEDULER)
                );
                let parse = || value::exact_choice(line, &SCHEDULERS.map(|name| (name, name)), cx);
                self.scheduler = cx.recover(fallback, parse).or(self.scheduler);
            }
            "lb_kind" => self.defaults.parse_method(line, cx),
            "alpha" => server.alpha = value::switch(line, cx),
            "ops" => self.ops = Some(line.span().clone()),
            "persistence_timeout" => {
                config.persistence = parse_persistence(line, cx).or(config.persistence);
            }
            "persistence_granularity" => self.granularity = value::argument(line, cx),
            "persistence_engine" => config.engine = value::choice(line, &PERSISTENCE_ENGINES, cx),
            "quorum" => self.quorum = value::spanned_number(line, 0..=MAX_QUORUM, cx),
            "hysteresis" => self.hysteresis = value::spanned_number(line, 0..=MAX_QUORUM, cx),
            "quorum_up" => config.quorum_up = globals.scripts.parse_notify(line, cx),
            "quorum_down" => config.quorum_down = globals.scripts.parse_notify(line, cx),
            "sorry_server" => {
                let address = cx.read_address(|| value::endpoint(line, cx));
                self.sorry_server = address.or(self.sorry_server.take());
            }
            "sorry_server_lvs_method" => self.sorry_server_method = parse_forwarding(line, cx),
            "sorry_server_inhibit" => config.sorry_server_inhibit = true,
            "omega" => config.omega = value::switch(line, cx),
            "ha_suspend" => config.ha_suspend = true,
            "smtp_alert" => config.mail = value::flag(line, cx),
            "weight" => {
                server.weight =
                    value::number_ignoring_zero(line, MAX_WEIGHT, cx).unwrap_or(server.weight);
            }
            "inhibit_on_failure" => server.inhibit_on_failure = true,
            _ => self.parse_other_line(line, cx),
        }
    }

    /// Parses a default for the real servers or a scheduler flag, and reports any other keyword.
    fn parse_other_line(&mut self, line: &Statement, cx: &ParseContext) {
        let is_server_default = self.defaults.parse_line(line, cx);
        if is_server_default {
            return;
        }

        match SCHEDULER_FLAGS
            .iter()
            .find(|(name, _)| *name == line.keyword())
        {
            Some((_, set_flag)) => set_flag(&mut self.config.flags),
            None => report_unexpected(&line.head, &[KEYWORDS, TIMING_KEYWORDS], cx),
        }
    }

    /// Returns the protocol, and discards `ops` unless the protocol is UDP.
    fn resolve_protocol(
        &mut self,
        block: &Statement,
        marks_only: bool,
        cx: &ParseContext,
    ) -> Protocol {
        let protocol = match self.protocol {
            // A mark matches every protocol, so the choice matters only for `ops`.
            _ if marks_only && self.ops.is_some() => Protocol::Udp,
            Some(protocol) => protocol,
            None if marks_only => Protocol::Tcp,
            None => {
                cx.warn(
                    block.span(),
                    "without `protocol` this is a UDP service, as in keepalived",
                );
                Protocol::Udp
            }
        };

        if protocol != Protocol::Udp
            && let Some(span) = &self.ops
        {
            cx.warn(
                span,
                "`ops` has no effect unless the protocol is UDP, as in keepalived",
            );
            self.ops = None;
        }

        protocol
    }

    /// Returns the address and the forwarding method of the sorry server, if IPVS can reach it.
    ///
    /// If `family` is unknown, a sorry server without a tunnel sets it. Call this after
    /// `parse_servers`, or a sorry server of the other family would exclude the real servers.
    fn resolve_sorry_server(
        &self,
        service_port: Option<u16>,
        family: &mut Option<Family>,
        cx: &ParseContext,
    ) -> Option<Spanned<(SocketAddr, Forwarding)>> {
        let address = self.sorry_server.clone()?;
        let method = self
            .sorry_server_method
            .unwrap_or(self.defaults.server.forwarding);

        let is_usable = admit_server(address.value, method, &address.span, family, cx);
        if !is_usable {
            return None;
        }

        let address = resolve_port(address, method, service_port, cx);
        Some(address.map(|address| (address, method)))
    }

    /// Parses the granularity, and enables persistence if other settings need it.
    fn resolve_persistence(
        &mut self,
        addresses: &ServiceAddresses,
        family: Option<Family>,
        cx: &ParseContext,
    ) {
        self.config.granularity = self
            .granularity
            .as_ref()
            .and_then(|word| parse_service_granularity(word, family, cx));

        // A granularity implies persistence, and IPVS requires persistence for port 0.
        let has_port_zero = addresses
            .listen
            .iter()
            .any(|address| address.value.port() == 0);
        if self.config.granularity.is_some() || has_port_zero {
            self.config.persistence.get_or_insert(DEFAULT_PERSISTENCE);
        }
    }
}

/// Parses `persistence_timeout [SECONDS]`. Returns `None` for 0 or an invalid value.
fn parse_persistence(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    if line.arguments.is_empty() {
        return Some(DEFAULT_PERSISTENCE);
    }
    if line.arguments.iter().any(|word| word.value == "0") {
        let warning = Diagnostic::warning(line.span(), "`persistence_timeout 0` has no effect");
        cx.report(warning.help("it does not enable persistence, as in keepalived"));
        return None;
    }

    value::exact_number(line, 1..=MAX_PERSISTENCE_SECS, cx)
        .map(|seconds| Duration::from_secs(seconds.value))
}

/// Parses a netmask for an IPv4 service, or a prefix length for an IPv6 service.
fn parse_service_granularity(
    word: &Word,
    family: Option<Family>,
    cx: &ParseContext,
) -> Option<Granularity> {
    match (parse_granularity(word, cx)?, family) {
        (Granularity::Netmask(_), Some(Family::V6))
        | (Granularity::Prefix(_), Some(Family::V4)) => cx.fail(
            &word.span,
            "`persistence_granularity` must be a netmask for IPv4 and a prefix length for IPv6",
        ),
        (granularity, _) => Some(granularity),
    }
}

/// Returns whether IPVS can forward to `server`, and warns if it cannot.
///
/// A server without a tunnel must have the service's `family`. If the family is still unknown, it
/// is set to that of the server.
fn admit_server(
    server: SocketAddr,
    method: Forwarding,
    span: &Span,
    family: &mut Option<Family>,
    cx: &ParseContext,
) -> bool {
    let ip = server.ip();
    let warn = |problem: &str| cx.ignore(span, format!("`{ip}` {problem}; the server is ignored"));

    if ip.is_unspecified() || ip.is_multicast() {
        warn("is not a valid server address");
        return false;
    }
    if matches!(method, Forwarding::Tunnel(_)) {
        return true;
    }

    let service_family = *family.get_or_insert(Family::of(ip));
    if service_family != Family::of(ip) {
        warn("has a different address family than the service and needs a tunnel");
        return false;
    }

    true
}

/// Limits the quorum to the total weight of the servers, so that it can be reached.
fn limit_quorum(
    quorum: &Spanned<u32>,
    servers: &[Spanned<RealServerConfig>],
    cx: &ParseContext,
) -> u32 {
    let total = servers
        .iter()
        .map(|server| server.value.weight)
        .fold(0, u32::saturating_add);

    let limited = quorum.value.clamp(1, total.max(1));
    if limited != quorum.value {
        let message = format!("`quorum` is changed from {} to {limited}", quorum.value);
        let help = format!(
            "it must be between 1 and the total weight of the real servers, which is {total}"
        );
        cx.report(Diagnostic::warning(&quorum.span, message).help(help));
    }

    limited
}

/// Keeps the hysteresis below the quorum, so that the quorum can be lost.
fn limit_hysteresis(hysteresis: &Spanned<u32>, quorum: u32, cx: &ParseContext) -> u32 {
    let limited = hysteresis.value.min(quorum - 1);
    if limited != hysteresis.value {
        let message = format!(
            "`hysteresis` is reduced from {} to {limited}, as in keepalived",
            hysteresis.value
        );
        let help = format!("it must be less than the quorum of {quorum}");
        cx.report(Diagnostic::warning(&hysteresis.span, message).help(help));
    }

    limited
}
