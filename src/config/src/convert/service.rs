//! Builds the TOML tables for services, real servers, health checks and IPVS.
//!
//! Keys that `keepalived.conf` cannot set, such as `slow_start`, are never written.

use super::notify::command;
use super::table::{Table, ToToml, array, name_of};
use crate::schema::{
    Check, CheckMethod, DnsRecordType, HttpCheck, HttpVersion, IpvsConfig, MAX_REPLY_LENGTH,
    RealServerConfig, ServiceConfig, UdpReply,
};
use crate::syntax::{
    DNS_RECORD_TYPES, FAMILIES, FORWARDING_METHODS, HTTP_VERSIONS, TUNNEL_CHECKSUMS,
};
use crate::toml::defaults;
use hamesh_model::ipvs::{Checksum, Forwarding, Granularity, ServiceKey, Tunnel};
use hamesh_state::command::to_hex;
use std::ops::RangeInclusive;
use toml_edit::Value;

/// A `[service.NAME]` section.
pub(super) fn service(config: &ServiceConfig) -> Table {
    let protocol = config.protocol.to_string().to_lowercase();
    let flags = scheduler_flag_names(config);
    let granularity = config.granularity.map(|granularity| match granularity {
        Granularity::Netmask(mask) => mask.to_string(),
        Granularity::Prefix(length) => length.to_string(),
    });

    let forwarding = service_forwarding(config);
    let sorry_server = config.sorry_server.map(|(address, _)| address);
    let shared_checks = shared_checks(&config.servers);
    let is_unchecked =
        config.servers.is_empty() || config.servers.iter().any(|it| it.checks.is_empty());
    let servers = config
        .servers
        .iter()
        .map(|server| real_server(server, forwarding, shared_checks, config.mail));

    Table::with("vip", &config.vip)
        .append(listen(&config.listen))
        .set_unless("protocol", protocol.as_str(), "tcp")
        .set_unless("scheduler", config.scheduler, defaults::SCHEDULER)
        .set("forwarding", forwarding)
        .set("persistence", config.persistence)
        .optional("scheduler_flags", flags)
        .optional("one_packet", config.one_packet)
        .set("persistence_granularity", granularity)
        .set("persistence_engine", config.engine)
        .set("quorum_up", config.quorum_up.as_ref().map(command))
        .set("quorum_down", config.quorum_down.as_ref().map(command))
        .set("sorry_server", sorry_server)
        .optional("sorry_server_inhibit", config.sorry_server_inhibit)
        .optional("omega", config.omega)
        .optional("ha_suspend", config.ha_suspend)
        .optional("mail", config.mail)
        .set_unless("quorum", config.quorum, 1)
        .optional("hysteresis", config.hysteresis)
        .one_or_many("check", array(shared_checks, check))
        .set("check", is_unchecked.then(Vec::<Table>::new))
        .rows("server", servers)
}

/// The `listen` and `mark` keys, which select the traffic of a service.
fn listen<'a>(keys: impl IntoIterator<Item = &'a ServiceKey>) -> Table {
    let mut addresses = Vec::new();
    let mut marks = Vec::new();
    for key in keys {
        match key {
            ServiceKey::Address(_, address) => addresses.push(address.to_string()),
            ServiceKey::Mark(mark, family) => {
                marks.push(Table::with(name_of(&FAMILIES, *family), mark));
            }
        }
    }

    Table::default()
        .one_or_many("listen", addresses)
        .one_or_many("mark", marks)
}

/// Selects the forwarding method to write for the service as a whole.
///
/// The method of the sorry server comes first, because in TOML only real servers can override it.
fn service_forwarding(config: &ServiceConfig) -> Forwarding {
    if let Some((_, forwarding)) = config.sorry_server {
        return forwarding;
    }

    match config.servers.first() {
        Some(server) => server.forwarding,
        None => Forwarding::Nat,
    }
}

fn scheduler_flag_names(config: &ServiceConfig) -> Vec<&'static str> {
    let flags = [
        ("flag-1", config.flags.first),
        ("flag-2", config.flags.second),
        ("flag-3", config.flags.third),
    ];

    flags
        .into_iter()
        .filter_map(|(name, set)| set.then_some(name))
        .collect()
}

/// Returns the checks of the servers if they all have the same ones, and otherwise none.
fn shared_checks(servers: &[RealServerConfig]) -> &[Check] {
    match servers.first() {
        Some(first) if servers.iter().all(|server| server.checks == first.checks) => &first.checks,
        Some(_) | None => &[],
    }
}

/// An element of `server`. Omits the settings that equal the service's `forwarding`, `checks` and
/// `mail`, because the server inherits those.
fn real_server(
    server: &RealServerConfig,
    forwarding: Forwarding,
    checks: &[Check],
    mail: bool,
) -> Table {
    let own_checks = if *server.checks == *checks {
        Vec::new()
    } else {
        array(server.checks.iter(), check)
    };

    Table::with("address", server.address)
        .set_unless("weight", server.weight, RealServerConfig::default().weight)
        .set_unless("forwarding", server.forwarding, forwarding)
        .one_or_many("check", own_checks)
        .optional("inhibit_on_failure", server.inhibit_on_failure)
        .optional("upper_threshold", server.upper_threshold)
        .optional("lower_threshold", server.lower_threshold)
        .optional("alpha", server.alpha)
        .set_unless("mail", server.mail, mail)
        .set("notify_up", server.notify_up.as_deref().map(command))
        .set("notify_down", server.notify_down.as_deref().map(command))
}

impl ToToml for Forwarding {
    fn to_toml(&self) -> Option<Value> {
        let (kind, port, checksum) = match *self {
            Self::Tunnel(Tunnel::Gue { port, checksum }) => ("gue", Some(port), checksum),
            Self::Tunnel(Tunnel::Gre { checksum }) => ("gre", None, checksum),
            Self::Nat | Self::Direct | Self::Tunnel(Tunnel::Ipip) | Self::Other(_) => {
                return name_of(&FORWARDING_METHODS, *self).to_toml();
            }
        };

        let options = Table::with("port", port).choice(
            "checksum",
            &TUNNEL_CHECKSUMS,
            checksum,
            Checksum::None,
        );
        Table::with(kind, options).to_toml()
    }
}

/// The value of `check`: the method, followed by its connection and timing options.
fn check(check: &Check) -> Table {
    let connect = &check.connect;
    method(&check.method)
        .set("address", connect.address)
        .set("port", connect.port)
        .set("source", connect.source)
        .optional("source_port", connect.source_port)
        .set("interface", &connect.interface)
        .set("mark", connect.mark)
        .set("connect_timeout", connect.timeout)
        .set_unless("interval", check.interval, defaults::CHECK_INTERVAL)
        .set_unless("retry_interval", check.retry_interval, check.interval)
        .set_unless("timeout", check.timeout, defaults::CHECK_TIMEOUT)
        .set_unless("warmup", check.warmup, check.interval)
        .set_unless("fall", check.fall, defaults::fall(Some(&check.method)))
        .set_unless("rise", check.rise, defaults::rise(Some(&check.method)))
}

/// A table whose only key names the method, such as `{ http = { path = "/" } }`.
fn method(method: &CheckMethod) -> Table {
    let (kind, options) = match method {
        CheckMethod::Tcp => ("tcp", Table::default()),
        CheckMethod::Ping => ("ping", Table::default()),
        CheckMethod::Udp { payload, reply } => {
            ("udp", udp_options(payload.as_deref(), reply.as_ref()))
        }
        CheckMethod::Dns { name, record } => (
            "dns",
            Table::default()
                .set_unless("name", name.as_str(), ".")
                .choice("type", &DNS_RECORD_TYPES, *record, DnsRecordType::Soa),
        ),
        CheckMethod::Smtp { helo } => (
            "smtp",
            Table::default().set_unless("helo", helo.as_str(), defaults::SMTP_HELO),
        ),
        CheckMethod::Http(http) if http.tls.is_some() => ("https", http_options(http)),
        CheckMethod::Http(http) => ("http", http_options(http)),
        CheckMethod::Script {
            command: script,
            dynamic,
        } => ("script", command(script).optional("dynamic", *dynamic)),
        CheckMethod::File {
            path,
            weight,
            reverse,
        } => (
            "file",
            Table::with("path", path)
                .optional("weight", *weight)
                .optional("reverse", *reverse),
        ),
        CheckMethod::Process(name) => ("process", Table::with("name", name)),
        CheckMethod::Bfd(name) => return Table::with("bfd", name),
    };

    Table::with(kind, options)
}

fn udp_options(payload: Option<&[u8]>, reply: Option<&UdpReply>) -> Table {
    let table = Table::default().optional(
        "payload",
        payload.map_or_else(|| "random".to_owned(), to_hex),
    );
    let Some(UdpReply { prefix, length }) = reply else {
        return table;
    };

    // `reply = true` accepts a reply with any contents.
    let table = if prefix.is_empty() {
        table.set("reply", true)
    } else {
        table.set("reply", prefix)
    };
    table
        .set_unless(
            "min_reply_length",
            *length.start(),
            defaults::min_reply_length(prefix),
        )
        .set_unless("max_reply_length", *length.end(), MAX_REPLY_LENGTH)
}

fn http_options(method: &HttpCheck) -> Table {
    let HttpCheck {
        path,
        host,
        version,
        status,
        digest,
        regex,
        no_regex,
        tls,
    } = method;

    let default_status = format_status(&[defaults::HTTP_STATUS]);
    let table = Table::with("path", path)
        .set_unless("status", format_status(status), default_status)
        .set("host", host)
        .choice("version", &HTTP_VERSIONS, *version, HttpVersion::Http11)
        .set("digest", digest.map(|digest| to_hex(&digest)))
        .set("regex", regex.as_ref().map(|regex| regex.as_str()))
        .set("no_regex", no_regex.as_ref().map(|regex| regex.as_str()));

    let Some(tls) = tls else { return table };
    let (certificate, key) = tls.files.client.clone().unzip();

    // An empty name disables SNI.
    let name = tls.server_name.as_deref().unwrap_or_default();
    let default_name = defaults::server_name(host.as_deref().unwrap_or_default());
    table
        .set_unless("sni", name, default_name)
        .set("certificate", certificate)
        .set("key", key)
}

fn format_status(ranges: &[RangeInclusive<u16>]) -> String {
    array(ranges, |range| format!("{}-{}", range.start(), range.end())).join(", ")
}

/// The `[ipvs]` section.
pub(super) fn ipvs(config: &IpvsConfig) -> Table {
    let IpvsConfig {
        sync,
        timeouts,
        flush,
    } = config;

    let sync = sync.as_ref().map(|sync| {
        Table::with("interface", &sync.interface)
            .optional("id", sync.id)
            .set("vip", &sync.vip)
            .set("maxlen", sync.maxlen)
            .set("group", sync.group)
            .set("port", sync.port)
            .set("ttl", sync.ttl)
    });
    let timeouts = Table::default()
        .optional("tcp", timeouts.tcp)
        .optional("tcp_fin", timeouts.tcp_fin)
        .optional("udp", timeouts.udp);

    Table::with("sync", sync)
        .optional_table("timeouts", timeouts)
        .optional("flush", *flush)
}
