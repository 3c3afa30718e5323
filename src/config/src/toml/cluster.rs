//! Reads the top level of `cluster.toml`, and the sections `[lease]`, `[bfd.NAME]`
//! and `[static.NODE]`.

use super::defaults;
use super::instance::{read_instance, read_source, read_sync_group};
use super::notify::read_global_notify;
use super::reader::{Section, Value, read_document};
use super::service::{read_health, read_ipvs, read_service};
use super::track::{read_interface_delays, read_track_script};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::privileged_item::PrivilegedItem;
use crate::raw::{RawBfd, RawConfig};
use crate::schema::{
    BFD_IDLE_TX, BFD_TTL, BfdConfig, FileInit, LEASE_PROFILES, LeaseProfile, MAX_LEASE_TTL,
    StaticConfig,
};
use crate::source::SourceFile;
use crate::syntax::{self, BfdNeighbour, MAX_DELAY};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Parses `cluster.toml`. Returns an empty configuration if the file has syntax errors.
pub fn parse_cluster(file: &Arc<SourceFile>, cx: &ParseContext) -> RawConfig {
    read_document(file, cx, read_cluster).unwrap_or_default()
}

fn read_cluster(root: &Section<'_>) -> RawConfig {
    let lease = root.read_section("lease", read_lease);
    let scripts = root.read_sections("track_script", |name, section| {
        Some((name.value, read_track_script(section)?))
    });
    let bfd = root.read_sections("bfd", read_bfd);

    let instances = root.read_sections("vip", |name, section| Some(read_instance(name, section)));
    let sync_groups =
        root.read_sections("sync", |name, section| Some(read_sync_group(name, section)));
    let services = root.read_sections("service", |name, section| Some(read_service(name, section)));

    let health = root.read_section("health", read_health);
    let notify = root.read_section("notify", read_global_notify);
    let (ipvs, ipvs_span) = root
        .read_section("ipvs", |section| (read_ipvs(section), section.span.clone()))
        .unzip();

    let interface_delays = root.read_sections("interface", |name, section| {
        Some((name.value, read_interface_delays(section)?))
    });
    let node_statics = root.read_sections("static", |node, section| {
        Some((node.value, read_static(section)))
    });

    RawConfig {
        instances,
        sync_groups,
        services,
        health: health.unwrap_or_default(),
        notify: notify.unwrap_or_default(),
        ipvs: ipvs.unwrap_or_default(),
        ipvs_span,
        interface_delays,
        node_statics,
        lease,
        scripts,
        bfd,
        ..RawConfig::default()
    }
}

/// Reads `[lease]`, which sets the lease duration either by `profile` or by `ttl`.
fn read_lease(section: &Section<'_>) -> LeaseProfile {
    let cx = section.cx;
    let profile = section
        .get("profile")
        .and_then(|value| value.choice(&LEASE_PROFILES));
    let ttl = section.get("ttl").and_then(Value::duration);

    let lease = match (profile, ttl) {
        (None, None) => LeaseProfile::default(),
        (None, Some(ttl)) => custom_lease(&ttl, cx),
        (Some(profile), None) => profile.value,
        (Some(profile), Some(ttl)) => {
            let error = Diagnostic::error(
                &ttl.span,
                "`lease.profile` and `lease.ttl` are mutually exclusive",
            );
            cx.report(error.related(&profile.span, "the profile already sets the lease duration"));
            profile.value
        }
    };

    LeaseProfile {
        damping: section
            .duration_up_to("damping", MAX_DELAY)
            .unwrap_or(lease.damping),
        ..lease
    }
}

/// Derives the lease timing from `ttl`, and reports an error if `ttl` is out of range.
pub(super) fn custom_lease(ttl: &Spanned<Duration>, cx: &ParseContext) -> LeaseProfile {
    if ttl.value > MAX_LEASE_TTL {
        let help = format!(
            "VIPs are unreachable for this long after a crash; the maximum is {MAX_LEASE_TTL:?}"
        );
        let message = format!("a lease of {:?} is too long", ttl.value);
        cx.report(Diagnostic::error(&ttl.span, message).help(help));
    }

    LeaseProfile::with_ttl(ttl.value).unwrap_or_else(|min| {
        let help = format!("the gate needs a safety margin: use {min:?} or more");
        let message = format!("a lease of {:?} is too short", ttl.value);
        cx.report(Diagnostic::error(&ttl.span, message).help(help));
        LeaseProfile::default()
    })
}

/// Reads `[bfd.NAME]`. Returns `None` if it has no valid `neighbour`.
fn read_bfd(name: Spanned<String>, section: &Section<'_>) -> Option<RawBfd> {
    let interval = |key| syntax::check_bfd_interval(section.get(key)?.duration()?, key, section.cx);
    let neighbour = section
        .required("neighbour")
        .and_then(|value| value.parse::<BfdNeighbour>("an address", "10.0.0.254"));
    let source = read_source(section);
    let multihop = section.flag("multihop");

    let config = BfdConfig {
        source: source.shared.map(|source| source.value),
        min_tx: interval("min_tx").unwrap_or(defaults::BFD_INTERVAL),
        min_rx: interval("min_rx").unwrap_or(defaults::BFD_INTERVAL),
        idle_tx: interval("idle_tx").unwrap_or(BFD_IDLE_TX),
        multiplier: section
            .integer("multiplier", 1..=255)
            .unwrap_or(defaults::BFD_MULTIPLIER),
        passive: section.flag("passive"),
        ttl: section.integer("ttl", 1..=255).unwrap_or(BFD_TTL),
        max_hops: section
            .integer("max_hops", 0..=255)
            .unwrap_or(defaults::bfd_max_hops(multihop)),
        multihop,
        // Last, because an early return would leave the other keys unread, and so unknown.
        neighbour: neighbour.as_ref()?.value.address,
        interface: neighbour?.value.interface,
    };

    Some(RawBfd {
        name,
        config,
        node_sources: source.by_node,
    })
}

/// Reads `[static.NODE]`: the addresses, routes, rules and files that a node has without a lease.
fn read_static(section: &Section<'_>) -> StaticConfig {
    let cx = section.cx;
    let mut statics = StaticConfig::default();

    for words in section.list("addresses").filter_map(Value::words) {
        syntax::warn_static_no_track(&words, cx);
        if let Some(line) = syntax::AddressLine::parse(&words, cx)
            && let Some((interface, vip)) = syntax::parse_static_address(&line, None, cx)
        {
            statics.addresses.entry(interface).or_default().push(vip);
        }
    }

    for words in section.list("routes").filter_map(Value::words) {
        syntax::warn_static_no_track(&words, cx);
        statics
            .routing
            .routes
            .extend(syntax::parse_route(&words, cx));
    }

    for words in section.list("rules").filter_map(Value::words) {
        syntax::warn_static_no_track(&words, cx);
        statics
            .routing
            .rules
            .extend(syntax::parse_rule(&words, None, cx));
    }

    for file in section.list("files") {
        statics.files.extend(file.read_table(read_file_init));
    }

    statics
}

/// Reads an entry of `files`: the path of a tracked file, and how to initialize it.
fn read_file_init(section: &Section<'_>) -> Option<(PathBuf, FileInit)> {
    let initial_value = section
        .integer("initial_value", i32::MIN..=i32::MAX)
        .unwrap_or(0);
    let init = FileInit {
        initial_value,
        overwrite: section.flag("overwrite"),
    };

    let path = section.required("path")?.output_path()?;
    section.cx.record_privileged(PrivilegedItem::Write {
        path: path.value.clone(),
        overwrite: init.overwrite,
    });
    Some((path.value, init))
}
