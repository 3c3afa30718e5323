//! Builds the TOML tables for instances, sync groups, tracked objects and static entries.

use super::notify;
use super::table::{Table, ToToml, array};
use crate::schema::{
    AddressOptions, BFD_IDLE_TX, BFD_TTL, BfdConfig, DEFAULT_ADVERT_INTERVAL, InstanceConfig,
    StaticConfig, SyncGroup, Track, TrackProcess, TrackScript, TrackTarget, VipEntry,
};
use crate::syntax::{ARGUMENT_MATCHES, HMAC_MODES, default_hmac_window};
use crate::toml::defaults;
use hamesh_model::address::AddressAttributes;
use hamesh_model::route::Routing;
use hamesh_vrrp::checksum::ChecksumMode;
use hamesh_vrrp::timing::{Garp, Timing};
use hamesh_vrrp::unicast::{Peer, Unicast};
use hamesh_vrrp::{Auth, LegacyPeers, Version, hmac::Mode};
use ipnet::IpNet;
use toml_edit::Value;

/// A `[vip.NAME]` section. Per-node values are written for `node`, and the names of password and
/// key files start with `secret_stem`.
pub(super) fn instance(config: &InstanceConfig, node: &str, secret_stem: &str) -> Table {
    let legacy_peers = if let LegacyPeers::Only(peers) = &config.legacy_peers {
        Some(peers)
    } else {
        None
    };
    let checksum = (config.checksum == ChecksumMode::Plain).then_some("plain");

    let table = Table::with("interface", &config.interface)
        .set("vrid", config.vrid)
        .set_unless("version", config.version.number(), Version::V3.number())
        .set_unless(
            "advertisement_interval",
            config.interval,
            DEFAULT_ADVERT_INTERVAL,
        )
        .set("addresses", array(&config.addresses, format_vip))
        .optional("excluded_addresses", array(&config.excluded, format_vip))
        .optional_table("priority", Table::with(node, config.priority))
        .set_unless("accept", config.accept, true)
        .optional("nopreempt", config.nopreempt)
        .set("checksum", checksum)
        .set("virtual_mac", &config.virtual_mac)
        .optional("vmac_xmit_base", config.vmac_xmit_base)
        .set_unless("track_primary", config.track_primary, true)
        .optional_table("notify", notify::instance(&config.notify))
        .set("legacy_peers", legacy_peers)
        .optional_table("source", Table::with(node, config.source))
        .set_unless("track_src_ip", config.track_src_ip, true)
        .set("unicast", config.unicast.as_ref().map(unicast))
        .set("multicast", config.multicast)
        .append(timing(&config.timing))
        .set("garp_group", &config.garp_group)
        .append(routing(&config.routing))
        .optional_tables("track", array(&config.track, track));

    add_authentication(table, secret_stem, config)
}

/// Formats an address of an instance together with its options.
fn format_vip(VipEntry { net, options }: &VipEntry) -> String {
    let AddressOptions {
        device,
        parent,
        untracked,
        attributes,
    } = options;

    let device = device
        .as_ref()
        .map(|device| format!(" dev {device}"))
        .unwrap_or_default();
    let parent = parent
        .as_ref()
        .map(|parent| format!("@{parent}"))
        .unwrap_or_default();
    let no_track = if *untracked { " no_track" } else { "" };

    format_address(*net, &(device + &parent), attributes) + no_track
}

/// Formats an address as ip-address(8) does. `device` is empty, or starts with ` dev`.
///
/// With a peer, the prefix length moves to the peer: `10.0.0.1 peer 10.0.0.2/24`.
fn format_address(net: IpNet, device: &str, attributes: &AddressAttributes) -> String {
    let Some(peer) = attributes.peer else {
        return format!("{net}{device}{attributes}");
    };

    let others = AddressAttributes {
        peer: None,
        ..*attributes
    };
    format!(
        "{}{device} peer {peer}/{}{others}",
        net.addr(),
        net.prefix_len()
    )
}

/// Adds the `authentication` key, after a comment for the operator.
///
/// Secrets are replaced by the names of files to create, so that the output contains none.
fn add_authentication(table: Table, stem: &str, config: &InstanceConfig) -> Table {
    let (secret, value) = match (&config.hmac, &config.auth) {
        (Some(hmac), _) => {
            let mut files = Table::default();
            for id in hmac.keys.keys() {
                files = files.set(&id.to_string(), key_file(stem, *id));
            }

            let value = Table::with("hmac_files", files)
                .set("active_key", hmac.active)
                .choice("mode", &HMAC_MODES, hmac.mode, Mode::Enforce)
                .set_unless(
                    "window",
                    hmac.window.unwrap_or_default(),
                    default_hmac_window(config.interval),
                );
            ("each key", value)
        }
        (None, Auth::Pass(_)) => ("auth_pass", Table::with("pass_file", password_file(stem))),
        (None, Auth::Ah(_)) => ("auth_pass", Table::with("ah_file", password_file(stem))),
        (None, Auth::None) => return table,
    };

    let instruction = format!("Write {secret} to the file named below, with mode 0600.");
    table
        .set("authentication", value)
        .comment("authentication", &instruction)
}

pub(super) fn password_file(stem: &str) -> String {
    format!("{stem}.pass")
}

pub(super) fn key_file(stem: &str, id: u8) -> String {
    format!("{stem}.{id}.key")
}

fn unicast(config: &Unicast) -> Table {
    let Unicast {
        peers,
        check_source,
        ttl,
    } = config;
    let default = Unicast::new([]);

    Table::with("peers", peers)
        .set_unless("check_source", check_source, &default.check_source)
        .set_unless("ttl", ttl, &default.ttl)
}

/// A peer without limits on the TTL is written as its address.
impl ToToml for Peer {
    fn to_toml(&self) -> Option<Value> {
        let default = Self::from(self.address);
        if *self == default {
            return self.address.to_toml();
        }

        Table::with("address", self.address)
            .set_unless("min_ttl", self.min_ttl, default.min_ttl)
            .set_unless("max_ttl", self.max_ttl, default.max_ttl)
            .to_toml()
    }
}

/// The timer keys of an instance that differ from their defaults.
fn timing(timing: &Timing) -> Table {
    let default = Timing::default();
    Table::default()
        .set_unless(
            "down_timer_adverts",
            timing.down_timer_adverts,
            default.down_timer_adverts,
        )
        .optional("startup_delay", timing.startup_delay)
        .optional("delay_after_boot", timing.delay_after_boot)
        .optional("preempt_delay", timing.preempt_delay)
        .set_unless(
            "higher_prio_send_advert",
            timing.higher_prio_send_advert,
            default.higher_prio_send_advert,
        )
        .optional("lower_prio_no_advert", timing.lower_prio_no_advert)
        .optional_table("garp", garp(timing.garp))
}

/// The value of `garp`, which controls gratuitous ARP.
fn garp(garp: Garp) -> Table {
    let default = Garp::default();
    Table::default()
        .set_unless("repeat", garp.repeat, default.repeat)
        .set_unless("delay", garp.delay, default.delay)
        .set_unless("refresh", garp.refresh, default.refresh)
        .set_unless(
            "refresh_repeat",
            garp.refresh_repeat,
            default.refresh_repeat,
        )
        .set_unless("lower_prio_repeat", garp.lower_prio_repeat, garp.repeat)
        .set_unless("lower_prio_delay", garp.lower_prio_delay, garp.delay)
        .set_unless("interval", garp.interval, default.interval)
}

fn routing(Routing { routes, rules }: &Routing) -> Table {
    Table::default()
        .optional("routes", array(routes, ToString::to_string))
        .optional("rules", array(rules, ToString::to_string))
}

/// An element of `track`.
fn track(entry: &Track) -> Table {
    let Track {
        target,
        weight,
        reverse,
        is_role: _,
    } = entry;

    let target = match target {
        TrackTarget::Interface(name) => Table::with("interface", name),
        TrackTarget::Script(name) => Table::with("script", name),
        TrackTarget::File(path) => Table::with("file", path),
        TrackTarget::Bfd(name) => Table::with("bfd", name),
        TrackTarget::Check(_) => unreachable!("keepalived.conf has no tracked checks"),
        TrackTarget::Service(name) => Table::with("service", name),
        TrackTarget::Process(process) => tracked_process(process),
    };
    let default_weight = if matches!(entry.target, TrackTarget::File(_)) {
        defaults::FILE_WEIGHT
    } else {
        0
    };

    target
        .set_unless("weight", *weight, default_weight)
        .optional("reverse", *reverse)
}

fn tracked_process(process: &TrackProcess) -> Table {
    let default_match = defaults::argument_match(&process.command);
    // A maximum of 0 implies the minimum.
    let default_min_count = if process.max_count == Some(0) { 0 } else { 1 };

    Table::with("process", &process.command)
        .choice(
            "arguments",
            &ARGUMENT_MATCHES,
            process.arguments,
            default_match,
        )
        .set_unless("min_count", process.min_count, default_min_count)
        .set("max_count", process.max_count)
        .optional("down_delay", process.delays.down)
        .optional("up_delay", process.delays.up)
}

/// A `[sync.NAME]` section.
///
/// It has no `track` key, because validation has copied those entries into the instances.
pub(super) fn sync_group(group: &SyncGroup) -> Table {
    Table::with("vips", &group.instances).optional_table("notify", notify::instance(&group.notify))
}

/// A `[track_script.NAME]` section.
pub(super) fn track_script(script: &TrackScript) -> Table {
    notify::command(&script.command)
        .set_unless("interval", script.interval, defaults::SCRIPT_INTERVAL)
        .set_unless("timeout", script.timeout, script.interval)
        .set_unless("rise", script.rise, 1)
        .set_unless("fall", script.fall, 1)
        .optional("init_fail", script.init_fail)
}

/// A `[bfd.NAME]` section.
pub(super) fn bfd(session: &BfdConfig, node: &str) -> Table {
    let zone = session
        .interface
        .as_ref()
        .map(|interface| format!("%{interface}"))
        .unwrap_or_default();
    let default_max_hops = defaults::bfd_max_hops(session.multihop);

    Table::with("neighbour", format!("{}{zone}", session.neighbour))
        .optional_table("source", Table::with(node, session.source))
        .set_unless("min_tx", session.min_tx, defaults::BFD_INTERVAL)
        .set_unless("min_rx", session.min_rx, defaults::BFD_INTERVAL)
        .set_unless("idle_tx", session.idle_tx, BFD_IDLE_TX)
        .set_unless("multiplier", session.multiplier, defaults::BFD_MULTIPLIER)
        .optional("passive", session.passive)
        .set_unless("ttl", session.ttl, BFD_TTL)
        .set_unless("max_hops", session.max_hops, default_max_hops)
        .optional("multihop", session.multihop)
}

/// A `[static.NODE]` section.
pub(super) fn statics(config: &StaticConfig) -> Table {
    let mut addresses = Vec::new();
    for (interface, vips) in &config.addresses {
        for vip in vips {
            let address = IpNet::new_assert(vip.address, vip.prefix_len);
            let device = format!(" dev {interface}");
            addresses.push(format_address(address, &device, &vip.attributes));
        }
    }

    let files = array(&config.files, |(path, init)| {
        Table::with("path", path)
            .optional("initial_value", init.initial_value)
            .optional("overwrite", init.overwrite)
    });

    Table::default()
        .optional("addresses", addresses)
        .append(routing(&config.routing))
        .optional_tables("files", files)
}
