//! Reads `[vip.NAME]` and `[sync.NAME]`.

use super::notify::read_instance_notify;
use super::reader::{PerNode, Section, Value};
use super::resource::read_resources;
use super::track::{read_client_checks, read_track_list};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::raw::{NodeOverrides, RawInstance, RawSyncGroup};
use crate::schema::{DEFAULT_ADVERT_INTERVAL, DEFAULT_PRIORITY, VipEntry, VipMode};
use crate::syntax::{self, HMAC_MODES, HMAC_WINDOW_SECS, MAX_DELAY, MAX_GARP_REFRESH};
use hamesh_model::address::is_ipv6_link_local;
use hamesh_model::link::LOOPBACK;
use hamesh_model::route::Routing;
use hamesh_model::text::name_misleading;
use hamesh_state::address::Family;
use hamesh_vrrp::checksum::ChecksumMode;
use hamesh_vrrp::timing::{Garp, Timing};
use hamesh_vrrp::unicast::{Peer, Unicast};
use hamesh_vrrp::{Auth, LegacyPeers, Password, Version, hmac};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::time::Duration;

const MODES: [(&str, VipMode); 3] = [
    ("vrrp", VipMode::Vrrp),
    ("routed", VipMode::Routed),
    ("anycast", VipMode::Anycast),
];
/// The values of `quorum_loss`, and whether each lets an anycast group serve without a quorum.
const ANYCAST_QUORUM_LOSS: [(&str, bool); 2] = [("release", false), ("serve", true)];
/// The keys that only `mode = "vrrp"` accepts.
const VRRP_KEYS: [&str; 21] = [
    "accept",
    "advertisement_interval",
    "authentication",
    "checksum",
    "down_timer_adverts",
    "excluded_addresses",
    "garp",
    "garp_group",
    "higher_prio_send_advert",
    "legacy_peers",
    "localnode",
    "lower_prio_no_advert",
    "multicast",
    "source",
    "track_primary",
    "track_src_ip",
    "unicast",
    "version",
    "virtual_mac",
    "vmac_xmit_base",
    "vrid",
];
/// The keys that choose between directors, which anycast does not do.
const ELECTION_KEYS: [&str; 3] = ["nopreempt", "preempt_delay", "rack_weight"];
/// The default `withdrawal_delay` of a routed group. A route change takes about this long to pass
/// through the director's routing daemon and two FRR routers.
const ROUTED_WITHDRAWAL_DELAY: Duration = Duration::from_millis(125);
/// The default `withdrawal_delay` of an anycast group. No other director waits for the withdrawal,
/// so the delay can allow for slower networks.
const ANYCAST_WITHDRAWAL_DELAY: Duration = Duration::from_secs(1);
/// The longest `withdrawal_delay`. It must end before a stopping director gives up its handover,
/// which happens after 3 s.
const MAX_WITHDRAWAL_DELAY: Duration = Duration::from_secs(2);
/// The largest amount that `rack_weight` adds to a priority, or subtracts from it.
const MAX_RACK_WEIGHT: i16 = 254;
const MAX_DOWN_TIMER_ADVERTS: u8 = 100;

/// Reads `[vip.NAME]`.
pub fn read_instance(name: Spanned<String>, section: &Section<'_>) -> RawInstance {
    let cx = section.cx;
    let mode = section.choice("mode", &MODES).unwrap_or_default();
    reject_other_modes_keys(section, mode);

    let version = read_version(section);
    let interval = read_advert_interval(section, &name);
    let interface = read_interface(section, &name, mode);
    let vrid = read_vrid(section, &name, mode);

    let addresses = read_addresses(section.required("addresses"), cx);
    let excluded = read_addresses(section.get("excluded_addresses"), cx);
    let family = addresses
        .first()
        .map(|first| Family::of(first.value.addr()));

    let entries = addresses.iter().chain(&excluded);
    let vips: Vec<_> = entries.map(|entry| entry.value.addr()).collect();

    let authentication = section
        .read_table("authentication", |table| {
            read_authentication(table, version, interval.value)
        })
        .unwrap_or_default();

    let priority = read_priority(section);
    let rack_weight = section
        .get("rack_weight")
        .map(|racks| racks.read_map(|weight| weight.integer(-MAX_RACK_WEIGHT..=MAX_RACK_WEIGHT)))
        .unwrap_or_default();
    let source = read_source(section);
    let vmac_xmit_base = section.get("vmac_xmit_base").and_then(Value::boolean);

    let notify = read_instance_notify(section, ["INSTANCE", &name.value]);

    RawInstance {
        name,
        mode,
        withdrawal_delay: read_withdrawal_delay(section, mode),
        anycast_group: None,
        interface,
        vrid,
        virtual_mac: section.get("virtual_mac").and_then(read_virtual_mac),
        vmac_xmit_base: vmac_xmit_base.and_then(|flag| flag.value.then_some(flag.span)),
        track_primary: section.boolean("track_primary").unwrap_or(true),
        version,
        interval,
        addresses,
        excluded,
        advertised_only: Vec::new(),
        priority: priority.shared,
        starts_as_master: None,
        is_from_keepalived: false,
        accept: section.boolean("accept").unwrap_or(true),
        nopreempt: section.flag("nopreempt"),
        auth: authentication.auth,
        hmac: authentication.hmac,
        checksum: read_checksum(section, version, family).unwrap_or_default(),
        legacy_peers: read_legacy_peers(section, family)
            .map_or(LegacyPeers::Any, LegacyPeers::Only),
        localnode: section.flag("localnode"),
        source: source.shared,
        track_src_ip: section.boolean("track_src_ip").unwrap_or(true),
        unicast: section.read_table("unicast", read_unicast),
        multicast: section
            .get("multicast")
            .and_then(|value| value.parse("an address", "224.0.0.77")),
        timing: read_timing(section),
        garp_group: section.string("garp_group"),
        track: read_track_list(section),
        client_checks: read_client_checks(section, &vips),
        notify,
        routing: read_routing(section),
        resources: read_resources(section),
        sync_group: None,
        zoned_addresses: BTreeSet::new(),
        serves_without_quorum: mode == VipMode::Anycast
            && section.choice("quorum_loss", &ANYCAST_QUORUM_LOSS) == Some(true),
        overrides: NodeOverrides {
            priority: priority.by_node,
            source: source.by_node,
            rack_weight,
        },
    }
}

/// Reads `[sync.NAME]`.
pub fn read_sync_group(name: Spanned<String>, section: &Section<'_>) -> RawSyncGroup {
    let members = section
        .required("vips")
        .and_then(Value::list)
        .unwrap_or_default();
    let notify = read_instance_notify(section, ["GROUP", &name.value]);

    RawSyncGroup {
        name,
        instances: members.into_iter().filter_map(Value::string).collect(),
        track: read_track_list(section),
        keep_instance_weights: true,
        notify,
    }
}

/// Reports an error for each key that does not apply in `mode`.
fn reject_other_modes_keys(section: &Section<'_>, mode: VipMode) {
    let keys = match mode {
        VipMode::Vrrp => vec!["quorum_loss", "withdrawal_delay"],
        VipMode::Routed => [&VRRP_KEYS[..], &["quorum_loss"]].concat(),
        VipMode::Anycast => [&VRRP_KEYS[..], &ELECTION_KEYS].concat(),
    };

    for key in keys {
        if let Some(value) = section.get(key) {
            let error = Diagnostic::error(
                &value.span,
                format!("`{key}` does not apply with mode = \"{mode}\""),
            );
            section
                .cx
                .report(error.help(format!("remove `{key}`, or change `mode`")));
        }
    }
}

/// Reads the VRRP version, which defaults to 3.
fn read_version(section: &Section<'_>) -> Version {
    match section.integer("version", 2..=3) {
        Some(2) => Version::V2,
        _ => Version::V3,
    }
}

/// Reads `advertisement_interval`, or returns its default.
fn read_advert_interval(section: &Section<'_>, name: &Spanned<String>) -> Spanned<Duration> {
    let interval = section
        .get("advertisement_interval")
        .and_then(Value::duration);
    interval.unwrap_or_else(|| implied(DEFAULT_ADVERT_INTERVAL, name))
}

/// Reads `interface`, which VRRP requires. The other modes default to the loopback interface.
fn read_interface(
    section: &Section<'_>,
    name: &Spanned<String>,
    mode: VipMode,
) -> Option<Spanned<String>> {
    if mode == VipMode::Vrrp {
        return section.required("interface")?.string();
    }

    match section.get("interface") {
        Some(value) => value.string(),
        None => Some(implied(LOOPBACK.to_owned(), name)),
    }
}

/// Reads `vrid`, which VRRP requires. The other modes always use VRID 0.
fn read_vrid(section: &Section<'_>, name: &Spanned<String>, mode: VipMode) -> Option<Spanned<u8>> {
    if mode != VipMode::Vrrp {
        return Some(implied(0, name));
    }

    section.required("vrid")?.integer(1..=255)
}

/// Wraps a value that is not written in the file. Errors about it point at the section's `name`.
fn implied<T>(value: T, name: &Spanned<String>) -> Spanned<T> {
    name.span.attach(value)
}

/// Reads `priority`: one number for all nodes, or a table by node name.
fn read_priority(section: &Section<'_>) -> PerNode<u8> {
    match section.get("priority") {
        Some(value) => value.per_node(|priority| Some(priority.integer(1..=255)?.value)),
        None => PerNode::shared(Some(DEFAULT_PRIORITY)),
    }
}

/// Reads the `routes` and `rules` that are installed together with the VIPs.
fn read_routing(section: &Section<'_>) -> Routing {
    let cx = section.cx;
    Routing {
        routes: section
            .list("routes")
            .filter_map(|route| syntax::parse_route(&route.words()?, cx))
            .collect(),
        rules: section
            .list("rules")
            .filter_map(|rule| syntax::parse_rule(&rule.words()?, None, cx))
            .collect(),
    }
}

fn read_withdrawal_delay(section: &Section<'_>, mode: VipMode) -> Duration {
    let default = match mode {
        VipMode::Vrrp => return Duration::ZERO,
        VipMode::Routed => ROUTED_WITHDRAWAL_DELAY,
        VipMode::Anycast => ANYCAST_WITHDRAWAL_DELAY,
    };
    section
        .duration_up_to("withdrawal_delay", MAX_WITHDRAWAL_DELAY)
        .unwrap_or(default)
}

/// Reads `source`: one address for all nodes, or a table by node name.
pub fn read_source(section: &Section<'_>) -> PerNode<Spanned<IpAddr>> {
    match section.get("source") {
        Some(value) => value.per_node(|ip| ip.parse("an address", "10.0.0.11")),
        None => PerNode::shared(None),
    }
}

/// Reads a list of addresses with their options.
fn read_addresses(list: Option<Value<'_>>, cx: &ParseContext) -> Vec<Spanned<VipEntry>> {
    let on_unknown = |word: &Spanned<String>| {
        let message = format!("unsupported address option `{}`", word.value);
        let help = "for example \"203.0.113.10/24\" or \"203.0.113.10/24 dev eth1 label eth1:1\"";
        cx.report(Diagnostic::error(&word.span, message).help(help));
        ControlFlow::Break(())
    };

    let mut addresses = Vec::new();
    for item in list.and_then(Value::list).unwrap_or_default() {
        if let Some(words) = item.words()
            && let Some(line) = syntax::AddressLine::parse(&words, cx)
            && let Some((address, options)) = syntax::parse_address(&line, on_unknown, cx)
        {
            addresses.push(address.map(|net| VipEntry { net, options }));
        }
    }

    addresses
}

/// Reads `virtual_mac`, which is an interface name or a boolean.
///
/// `true` becomes an empty string, which selects the default name.
fn read_virtual_mac(value: Value<'_>) -> Option<Spanned<String>> {
    if !value.is_boolean() {
        return value.string();
    }

    let enabled = value.boolean()?;
    enabled.value.then(|| enabled.map(|_| String::new()))
}

/// Reads `checksum`, which only VRRP version 3 over IPv4 accepts.
fn read_checksum(
    section: &Section<'_>,
    version: Version,
    family: Option<Family>,
) -> Option<ChecksumMode> {
    let mode = section.get("checksum")?.choice(&[
        ("pseudo", ChecksumMode::Pseudo),
        ("plain", ChecksumMode::Plain),
    ])?;
    if version == Version::V2 || family == Some(Family::V6) {
        let error = Diagnostic::error(
            &mode.span,
            "`checksum` only applies to VRRP version 3 over IPv4",
        );
        section.cx.report(error.help("remove `checksum`"));
    }

    Some(mode.value)
}

/// Reads `legacy_peers`, and rejects addresses from which no multicast advertisement can come.
fn read_legacy_peers(section: &Section<'_>, family: Option<Family>) -> Option<Vec<IpAddr>> {
    let is_unicast = family.is_some() && section.get("unicast").is_some();
    let multicast_family = if is_unicast { None } else { family };

    let items = section.get("legacy_peers")?.list()?;
    let peers = items
        .into_iter()
        .filter_map(|item| read_legacy_peer(item, multicast_family, section.cx));
    Some(peers.collect())
}

/// Reads one address of `legacy_peers`. Without a `multicast_family`, any address is valid.
fn read_legacy_peer(
    item: Value<'_>,
    multicast_family: Option<Family>,
    cx: &ParseContext,
) -> Option<IpAddr> {
    let Spanned { value: peer, span } = item.parse::<IpAddr>("an address", "10.0.0.12")?;
    let expected = match multicast_family {
        Some(Family::V4) if !peer.is_ipv4() => "IPv4 address",
        // RFC 9568 section 5.1.2.1.
        Some(Family::V6) if !is_ipv6_link_local(peer) => "link-local IPv6 address",
        Some(_) | None => return Some(peer),
    };

    let error = Diagnostic::error(
        &span,
        format!("advertisements for this group cannot come from `{peer}`"),
    );
    cx.reject(error.help(format!("use the {expected} that the peer sends from")))
}

fn read_unicast(section: &Section<'_>) -> Option<Spanned<Unicast>> {
    let check_source = section.boolean("check_source");
    let ttl = section.integer("ttl", 0..=255);
    let peers = section.required("peers")?.list()?;

    let mut unicast = Unicast::new(peers.into_iter().filter_map(read_unicast_peer));
    unicast.check_source = check_source.unwrap_or(unicast.check_source);
    unicast.ttl = ttl.unwrap_or(unicast.ttl);

    Some(section.span.attach(unicast))
}

/// Reads `"10.0.0.12"` or `{ address = "10.0.0.12", min_ttl = 250 }`.
fn read_unicast_peer(value: Value<'_>) -> Option<Peer> {
    let read_address =
        |value: Value<'_>| Some(value.parse::<IpAddr>("an address", "10.0.0.12")?.value);
    if !value.is_table() {
        return read_address(value).map(Peer::from);
    }

    value.read_table(|peer| {
        let min_ttl = peer.integer("min_ttl", 0..=255).unwrap_or(0);
        let max_ttl = peer.integer("max_ttl", 0..=255).unwrap_or(255);
        Some(Peer {
            address: read_address(peer.required("address")?)?,
            min_ttl,
            max_ttl,
        })
    })
}

/// The contents of the `authentication` table, which sets at most one of the two methods.
#[derive(Default)]
struct Authentication {
    /// The password authentication of VRRP version 2.
    auth: Auth,
    hmac: Option<hmac::Settings>,
}

/// Reads the `authentication` table. The presence of `hmac_files` selects HMAC.
fn read_authentication(
    section: &Section<'_>,
    version: Version,
    advert_interval: Duration,
) -> Option<Authentication> {
    Some(match section.get("hmac_files") {
        Some(files) => Authentication {
            auth: Auth::None,
            hmac: read_hmac(section, files, advert_interval),
        },
        None => Authentication {
            auth: read_password(section, version)?,
            hmac: None,
        },
    })
}

/// Reads `{ pass_file = "..." }` or `{ ah_file = "..." }`. Passwords cannot be written inline.
fn read_password(section: &Section<'_>, version: Version) -> Option<Auth> {
    if version == Version::V3 {
        let error = Diagnostic::error(
            &section.span,
            "VRRP version 3 has no authentication (RFC 9568 section 9)",
        );
        section
            .cx
            .report(error.help("remove `authentication`, set version = 2, or use `hmac_files`"));
    }

    let pass_file = section.get("pass_file");
    let ah_file = section.get("ah_file");
    if pass_file.is_some() == ah_file.is_some() {
        section.error("`authentication` needs either `pass_file`, `ah_file` or `hmac_files`");
    }

    let method = if ah_file.is_some() {
        Auth::Ah
    } else {
        Auth::Pass
    };
    let path = pass_file.or(ah_file)?.path()?;
    if section.cx.ignores_files {
        return None;
    }

    let password = syntax::read_secret(&path.value, section.cx);
    if let Some(name) = password
        .iter()
        .flat_map(|it| it.chars())
        .find_map(name_misleading)
    {
        section
            .cx
            .warn(&path.span, format!("the password contains {name}"));
    }

    if password
        .as_ref()
        .is_ok_and(|it| it.contains(char::is_whitespace))
    {
        let message = "the password has a space or several lines, which are a part of it";
        section.cx.warn(&path.span, message);
    }

    let message = match password {
        Err(error) => format!("cannot read the password: {error}"),
        Ok(password) if password.is_empty() => "the password is empty".to_owned(),
        Ok(password) if password.len() > Password::MAX_LEN => {
            format!(
                "the password has {} bytes and VRRP sends only {}",
                password.len(),
                Password::MAX_LEN
            )
        }
        Ok(password) => return Some(method(Password::truncated(&password))),
    };
    section.cx.fail(&path.span, message)
}

/// Reads `{ hmac_files = { 1 = "web.key" }, active_key = 1, mode = "enforce", window = "5s" }`.
fn read_hmac(
    section: &Section<'_>,
    files: Value<'_>,
    advert_interval: Duration,
) -> Option<hmac::Settings> {
    let cx = section.cx;
    let active_key = section
        .required("active_key")
        .and_then(|value| value.integer(1..=255));
    let mode = section
        .choice("mode", &HMAC_MODES)
        .unwrap_or(hmac::Mode::Enforce);
    let window = read_hmac_window(section, advert_interval);

    let paths = files.entries()?.into_iter().filter_map(|(name, file)| {
        let Ok(id @ 1..) = name.value.parse::<u8>() else {
            return cx.fail(&name.span, "a key ID must be between 1 and 255");
        };
        Some((id, file.path()?))
    });
    let paths: Vec<_> = paths.collect();
    if cx.ignores_files {
        return None;
    }

    let keys = paths
        .into_iter()
        .filter_map(|(id, path)| Some((id, syntax::read_hmac_key(&path.value, &path.span, cx)?)));
    syntax::hmac_settings(keys.collect(), active_key?, mode, window, cx)
}

/// Reads `window`, the replay window. Returns `None` for `0s`, which disables the clock check.
fn read_hmac_window(section: &Section<'_>, advert_interval: Duration) -> Option<Duration> {
    let Some(window) = section.get("window").and_then(Value::duration) else {
        return Some(syntax::default_hmac_window(advert_interval));
    };
    if window.value.is_zero() {
        return None;
    }

    if window.value.subsec_nanos() > 0 || !HMAC_WINDOW_SECS.contains(&window.value.as_secs()) {
        let message =
            "`window` must be 1s to 300s in whole seconds, or 0s to disable the clock check";
        section.cx.error(&window.span, message);
    }

    Some(window.value)
}

/// Reads the keys that control an instance's timers, preemption and gratuitous ARP.
fn read_timing(section: &Section<'_>) -> Timing {
    if let Some(delay) = section.get("preempt_delay")
        && section.flag("nopreempt")
    {
        let error = Diagnostic::error(
            &delay.span,
            "`preempt_delay` has no effect with `nopreempt`",
        );
        section.cx.report(error.help("remove one of them"));
    }

    let default = Timing::default();
    Timing {
        down_timer_adverts: section
            .integer("down_timer_adverts", 1..=MAX_DOWN_TIMER_ADVERTS)
            .unwrap_or(default.down_timer_adverts),
        startup_delay: section
            .duration_up_to("startup_delay", MAX_DELAY)
            .unwrap_or(default.startup_delay),
        delay_after_boot: section
            .duration_up_to("delay_after_boot", MAX_DELAY)
            .unwrap_or(default.delay_after_boot),
        preempt_delay: section
            .duration_up_to("preempt_delay", MAX_DELAY)
            .unwrap_or(default.preempt_delay),
        higher_prio_send_advert: section
            .boolean("higher_prio_send_advert")
            .unwrap_or(default.higher_prio_send_advert),
        lower_prio_no_advert: section.flag("lower_prio_no_advert"),
        garp: section
            .read_table("garp", |table| Some(read_garp(table)))
            .unwrap_or(default.garp),
    }
}

/// Reads the `garp` table. The `lower_prio_*` keys default to `repeat` and `delay`.
fn read_garp(section: &Section<'_>) -> Garp {
    let default = Garp::default();
    let repeat = section.integer("repeat", 1..=255).unwrap_or(default.repeat);
    let delay = section
        .duration_up_to("delay", MAX_DELAY)
        .unwrap_or(default.delay);

    Garp {
        repeat,
        delay,
        refresh: section
            .duration_up_to("refresh", MAX_GARP_REFRESH)
            .unwrap_or(default.refresh),
        refresh_repeat: section
            .integer("refresh_repeat", 1..=255)
            .unwrap_or(default.refresh_repeat),
        lower_prio_repeat: section
            .integer("lower_prio_repeat", 0..=255)
            .unwrap_or(repeat),
        lower_prio_delay: section
            .duration_up_to("lower_prio_delay", MAX_DELAY)
            .unwrap_or(delay),
        interval: section
            .duration_up_to("interval", MAX_DELAY)
            .unwrap_or(default.interval),
    }
}
