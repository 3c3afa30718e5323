//! Reads `[service.NAME]`, `[health]` and `[ipvs]`.

use super::check::read_checks;
use super::defaults;
use super::notify::read_command;
use super::reader::{Section, Value};
use crate::diagnostic::{Diagnostic, Spanned};
use crate::raw::{Mark, RawService, dedup_servers};
use crate::schema::{
    HealthConfig, IpvsConfig, IpvsSyncConfig, IpvsTimeouts, NamedServers, RealServerConfig,
    ServerName, ServiceConfig,
};
use crate::syntax::{
    self, FAMILIES, FORWARDING_METHODS, PERSISTENCE_ENGINES, SCHEDULER_FLAGS, TUNNEL_CHECKSUMS,
};
use hamesh_model::ipvs::{
    Checksum, Forwarding, MAX_WEIGHT, Protocol, SCHEDULERS, SchedulerFlags, Tunnel,
};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The maximum of quorums and connection thresholds.
const MAX_COUNT: u32 = 1_000_000_000;
const MAX_MIN_UP: usize = 65_535;
/// The maximum of `observers` and `min_agreement`.
const MAX_OBSERVERS: usize = 16;
/// The largest UDP payload over IPv4, which limits the messages of IPVS connection sync.
const MAX_SYNC_MESSAGE_LEN: u16 = 65_507;
const PROTOCOLS: [(&str, Protocol); 3] = [
    ("tcp", Protocol::Tcp),
    ("udp", Protocol::Udp),
    ("sctp", Protocol::Sctp),
];

/// Reads `[service.NAME]`.
pub fn read_service(name: Spanned<String>, section: &Section<'_>) -> RawService {
    // `forwarding` is optional for a server, but the service must provide its default.
    section.required("forwarding");
    let defaults = read_inherited(section, RealServerConfig::default());
    let flags = read_scheduler_flags(section);

    let server_tables = section.list("server");
    let sorry_server = read_sorry_server(section, defaults.forwarding);
    let vip = section.get("vip").and_then(Value::string);
    let listen = read_listen(section);

    let mut mark = Vec::new();
    for value in section.get("mark").into_iter().flat_map(Value::one_or_more) {
        mark.extend(read_marks(value));
    }

    let mut config = read_service_options(section, flags, &defaults);
    let mut has_server_without_check = server_tables.len() == 0;

    let mut servers = Vec::new();
    let mut named_servers = Vec::new();
    for table in server_tables {
        let entry = table.read_table(|table| {
            has_server_without_check |= table.get("check").is_none();
            read_server(table, &defaults)
        });

        match entry {
            Some(ServerEntry::Address(server)) => servers.push(server),
            Some(ServerEntry::Name(named)) => named_servers.push(named),
            None => {}
        }
    }
    config.omits_check = has_server_without_check && section.get("check").is_none();

    let servers = dedup_servers(servers.into_iter(), Diagnostic::error, section.cx);
    let default_scheduler = section.get("scheduler").is_none();

    RawService {
        name,
        vip,
        listen,
        mark,
        servers,
        named_servers,
        sorry_server,
        default_scheduler,
        config,
    }
}

/// Reads `sorry_server`, which uses the `forwarding` method of its service.
fn read_sorry_server(
    section: &Section<'_>,
    forwarding: Forwarding,
) -> Option<Spanned<(SocketAddr, Forwarding)>> {
    let server = section
        .get("sorry_server")?
        .parse::<SocketAddr>("an address and port", "10.0.5.99:80")?;
    Some(server.map(|address| (address, forwarding)))
}

/// Reads the options that apply to a service as a whole. Its addresses and servers stay empty.
fn read_service_options(
    section: &Section<'_>,
    flags: SchedulerFlags,
    defaults: &RealServerConfig,
) -> ServiceConfig {
    let cx = section.cx;
    let granularity = section
        .get("persistence_granularity")
        .and_then(Value::string);

    ServiceConfig {
        protocol: section
            .choice("protocol", &PROTOCOLS)
            .unwrap_or(Protocol::Tcp),
        scheduler: section
            .choice("scheduler", &SCHEDULERS.map(|name| (name, name)))
            .unwrap_or(defaults::SCHEDULER),
        flags,
        one_packet: section.flag("one_packet"),
        persistence: read_persistence(section),
        granularity: granularity.and_then(|text| syntax::parse_granularity(&text, cx)),
        engine: section.choice("persistence_engine", &PERSISTENCE_ENGINES),
        drain: section.duration("drain_timeout"),
        slow_start: section.duration("slow_start").unwrap_or_default(),
        quorum_up: section.read_table("quorum_up", read_command),
        quorum_down: section.read_table("quorum_down", read_command),
        mail: defaults.mail,
        server_defaults: Some(defaults.clone()),
        sorry_server_inhibit: section.flag("sorry_server_inhibit"),
        omega: section.flag("omega"),
        ha_suspend: section.flag("ha_suspend"),
        quorum: section.integer("quorum", 1..=MAX_COUNT).unwrap_or(1),
        hysteresis: section.integer("hysteresis", 0..=MAX_COUNT).unwrap_or(0),
        min_up: section.integer("min_up", 0..=MAX_MIN_UP).unwrap_or(0),
        ..ServiceConfig::default()
    }
}

fn read_scheduler_flags(section: &Section<'_>) -> SchedulerFlags {
    let mut flags = SchedulerFlags::default();
    for item in section.list("scheduler_flags") {
        if let Some(set_flag) = item.choice(&SCHEDULER_FLAGS) {
            (set_flag.value)(&mut flags);
        }
    }

    flags
}

/// Reads the persistence timeout, which IPVS stores in whole seconds.
fn read_persistence(section: &Section<'_>) -> Option<Duration> {
    let timeout = section.get("persistence")?.duration()?;
    if timeout.value.subsec_nanos() != 0 || timeout.value.is_zero() {
        section.cx.error(
            &timeout.span,
            "`persistence` must be whole seconds, at least 1s",
        );
    }

    Some(timeout.value)
}

/// Reads `listen`, which is required unless the service matches a firewall mark.
fn read_listen(section: &Section<'_>) -> Vec<Spanned<SocketAddr>> {
    let listen = if section.get("mark").is_some() {
        section.get("listen")
    } else {
        section.required("listen")
    };

    let addresses = listen.into_iter().flat_map(Value::one_or_more);
    addresses
        .filter_map(|address| address.parse("an address and port", "203.0.113.10:80"))
        .collect()
}

/// Reads a firewall mark such as `7`, or one for each family: `{ inet = 7, inet6 = 8 }`.
fn read_marks(value: Value<'_>) -> Vec<Spanned<Mark>> {
    let read_mark = |value: Value<'_>, family| {
        let mark = value.integer(1..=u32::MAX)?;
        let number = NonZeroU32::new(mark.value)?;
        Some(mark.span.attach(Mark { number, family }))
    };

    if !value.is_table() {
        return read_mark(value, None).into_iter().collect();
    }

    let marks = value.read_table(|table| {
        let by_family = FAMILIES
            .into_iter()
            .filter_map(|(key, family)| read_mark(table.get(key)?, Some(family)));
        Some(by_family.collect())
    });
    marks.unwrap_or_default()
}

/// An entry of `server`.
enum ServerEntry {
    Address(Spanned<RealServerConfig>),
    Name(Spanned<NamedServers>),
}

/// The `address` of an entry of `server`.
enum ServerAddress {
    Socket(SocketAddr),
    Name(ServerName),
}

impl FromStr for ServerAddress {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.parse() {
            Ok(address) => Ok(Self::Socket(address)),
            Err(_) => text.parse().map(Self::Name),
        }
    }
}

/// Reads an entry of `server`. `defaults` holds the values that it inherits from the service.
fn read_server(section: &Section<'_>, defaults: &RealServerConfig) -> Option<ServerEntry> {
    let description = "an address and port, a host name and port, or an SRV name";
    let address = section
        .required("address")
        .and_then(|value| value.parse(description, "10.0.5.11:80"));

    let upper_threshold = section
        .integer("upper_threshold", 0..=MAX_COUNT)
        .unwrap_or(0);
    let lower_threshold = section
        .integer("lower_threshold", 0..=MAX_COUNT)
        .unwrap_or(0);
    if lower_threshold > upper_threshold {
        section.error(format!(
            "`lower_threshold` ({lower_threshold}) exceeds `upper_threshold` ({upper_threshold})"
        ));
    }

    let weight = section
        .integer("weight", 0..=MAX_WEIGHT)
        .unwrap_or(defaults.weight);
    let is_backup = section.flag("backup");
    let inherited = read_inherited(section, defaults.clone());

    let settings = RealServerConfig {
        weight,
        upper_threshold,
        lower_threshold,
        is_backup,
        ..inherited
    };

    let Spanned { value, span } = address?;
    Some(match value {
        ServerAddress::Socket(address) => ServerEntry::Address(span.attach(RealServerConfig {
            address,
            ..settings
        })),
        ServerAddress::Name(name) => {
            ServerEntry::Name(span.attach(NamedServers { name, settings }))
        }
    })
}

/// Reads the keys that a service sets for all its real servers, and that each server can override.
fn read_inherited(section: &Section<'_>, defaults: RealServerConfig) -> RealServerConfig {
    RealServerConfig {
        forwarding: section
            .get("forwarding")
            .and_then(read_forwarding)
            .unwrap_or(defaults.forwarding),
        checks: read_checks(section).map_or(defaults.checks, Arc::from),
        inhibit_on_failure: section
            .boolean("inhibit_on_failure")
            .unwrap_or(defaults.inhibit_on_failure),
        alpha: section.boolean("alpha").unwrap_or(defaults.alpha),
        notify_up: section
            .read_table("notify_up", read_command)
            .map(Arc::new)
            .or(defaults.notify_up),
        notify_down: section
            .read_table("notify_down", read_command)
            .map(Arc::new)
            .or(defaults.notify_down),
        mail: section.boolean("mail").unwrap_or(defaults.mail),
        ..defaults
    }
}

/// Reads a forwarding method: `"nat"`, `"direct"`, `"tunnel"`, or a table for [`read_tunnel`].
fn read_forwarding(value: Value<'_>) -> Option<Forwarding> {
    if !value.is_table() {
        return Some(value.choice(&FORWARDING_METHODS)?.value);
    }

    value.read_table(read_tunnel).map(Forwarding::Tunnel)
}

/// Reads `{ gue = { port = 6080, checksum = "full" } }` or `{ gre = {} }`.
fn read_tunnel(section: &Section<'_>) -> Option<Tunnel> {
    match (section.get("gue"), section.get("gre")) {
        (Some(gue), None) => gue.read_table(|gue| {
            let checksum = gue
                .choice("checksum", &TUNNEL_CHECKSUMS)
                .unwrap_or(Checksum::None);
            let port = gue.required("port")?.integer(1..=u16::MAX)?.value;
            Some(Tunnel::Gue { port, checksum })
        }),
        (None, Some(gre)) => gre.read_table(|gre| {
            let [none, full, _remote] = TUNNEL_CHECKSUMS;
            let checksum = gre
                .choice("checksum", &[none, full])
                .unwrap_or(Checksum::None);
            Some(Tunnel::Gre { checksum })
        }),
        (None, None) | (Some(_), Some(_)) => {
            let error = Diagnostic::error(&section.span, "a tunnel needs either `gue` or `gre`");
            section
                .cx
                .reject(error.help("for example { gue = { port = 6080 } }; IP in IP is \"tunnel\""))
        }
    }
}

/// Reads `[health]`.
pub fn read_health(section: &Section<'_>) -> HealthConfig {
    let default = HealthConfig::default();
    let observers = section
        .integer("observers", 1..=MAX_OBSERVERS)
        .unwrap_or(default.observers);
    let min_agreement = section
        .integer("min_agreement", 1..=MAX_OBSERVERS)
        .unwrap_or(default.min_agreement.min(observers));
    if min_agreement > observers {
        section.error(format!(
            "`min_agreement` ({min_agreement}) exceeds `observers` ({observers})"
        ));
    }

    HealthConfig {
        observers,
        min_agreement,
    }
}

/// Reads `[ipvs]`.
pub fn read_ipvs(section: &Section<'_>) -> IpvsConfig {
    IpvsConfig {
        sync: section.read_table("sync", read_ipvs_sync),
        timeouts: section
            .read_table("timeouts", |table| Some(read_ipvs_timeouts(table)))
            .unwrap_or_default(),
        flush: section.flag("flush"),
    }
}

/// Reads `ipvs.sync`, the settings of connection synchronisation between directors.
fn read_ipvs_sync(section: &Section<'_>) -> Option<IpvsSyncConfig> {
    let vip = section.string("vip");
    let id = section.integer("id", 0..=u8::MAX).unwrap_or(0);
    let maxlen = section.integer("maxlen", 1..=MAX_SYNC_MESSAGE_LEN);
    let group = section
        .get("group")
        .and_then(|group| Some(group.parse("a multicast address", "224.0.0.81")?.value));
    let port = section.integer("port", 1..=u16::MAX);
    let ttl = section.integer("ttl", 1..=u8::MAX);

    let interface = section.required("interface")?.string()?;
    syntax::check_interface_name(&interface.value, &interface.span, section.cx);

    Some(IpvsSyncConfig {
        interface: interface.value,
        vip,
        id,
        maxlen,
        group,
        port,
        ttl,
    })
}

fn read_ipvs_timeouts(section: &Section<'_>) -> IpvsTimeouts {
    let read_seconds = |key| {
        let timeout = section.get(key)?.duration()?;
        if timeout.value.subsec_nanos() != 0 {
            section
                .cx
                .error(&timeout.span, "IPVS timeouts must be whole seconds");
        }
        Some(timeout.value)
    };

    IpvsTimeouts {
        tcp: read_seconds("tcp").unwrap_or_default(),
        tcp_fin: read_seconds("tcp_fin").unwrap_or_default(),
        udp: read_seconds("udp").unwrap_or_default(),
    }
}
