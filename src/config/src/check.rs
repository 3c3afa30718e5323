//! Validates a file of any format by itself, for `hamesh config check`.

use super::diagnostic::{ConfigErrors, ParseContext, Span};
use super::format::{BLANK_FILE, FileFormat};
use super::gate_devices::ListedNodes;
use super::load::Loader;
use super::local_servers::{BlockedServer, find_blocked_for_any_node, find_blocked_servers};
use super::schema::{Config, LeaseProfile, LocalService, NodeConfig, longest_vrrp_gap};
use super::sections::has_lease_section;
use super::select_node::select_node;
use super::snapshot::ConfigSnapshot;
use super::validate::validate;
use super::{keepalived, toml};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

/// The findings of [`check`] about a valid file.
#[derive(Debug)]
pub struct CheckReport {
    /// The file's settings and warnings. Without a `hamesh.toml`, the node is a placeholder.
    pub config: Config,
    /// Whether the file is a `hamesh.toml`.
    pub is_node_file: bool,
    /// The lease of the node, or of a cluster that is founded from the file.
    pub lease: LeaseProfile,
    /// Whether the file determines the lease. Otherwise a node's `hamesh.toml` can set another.
    pub sets_lease: bool,
    /// See [`longest_vrrp_gap`].
    pub vrrp_gap: Option<Duration>,
    /// The real servers that would receive no traffic if this host were a director with this file.
    pub blocked_servers: Vec<BlockedServer>,
    /// The services for which this host would then be a real server.
    pub local_services: Vec<LocalService>,
    /// The highest number of devices that the gate of a node with this file attaches to.
    pub gate_devices: usize,
}

/// Validates a `hamesh.toml`, `cluster.toml` or `keepalived.conf`.
///
/// `config_id` selects the `@ID` lines of a `keepalived.conf`, like `keepalived -i`. Default: the
/// short host name.
pub fn check(path: &Path, config_id: Option<&str>) -> Result<CheckReport, ConfigErrors> {
    // The snapshot examines a script only once, even if every server names it.
    let files = ConfigSnapshot::new(path, None);
    let cx = ParseContext::with_script_scan(files.clone());
    let Some(file) = cx.open(path) else {
        return cx.finish(|_| None);
    };

    if FileFormat::is_blank(&file) {
        cx.error(&Span::whole_file(&file), BLANK_FILE);
        return cx.finish(|_| None);
    }

    let format = FileFormat::detect(&file);
    let raw = match format {
        FileFormat::Node => {
            let config = Loader::new(path).files(files).scan_scripts().load()?;
            return Ok(CheckReport {
                blocked_servers: find_blocked_servers(&config),
                local_services: config.local_services().copied().collect(),
                gate_devices: config.count_gate_devices(),
                is_node_file: true,
                lease: config.lease,
                sets_lease: true,
                vrrp_gap: longest_vrrp_gap(&config.instances),
                config,
            });
        }
        FileFormat::Cluster => select_node(toml::parse_cluster(&file, &cx), None, &cx),
        FileFormat::Keepalived => keepalived::parse(&file, config_id, &cx),
    };
    let listed_nodes = ListedNodes::new(&raw);
    let validated = validate(raw, None, &[], &cx);

    let instances = validated.instances.values();
    let local_services = instances
        .flat_map(|it| &it.local_services)
        .copied()
        .collect();

    let vrrp_gap = longest_vrrp_gap(&validated.instances);
    let lease = match format {
        FileFormat::Keepalived => LeaseProfile::for_vrrp_gap(vrrp_gap),
        FileFormat::Node | FileFormat::Cluster => validated.lease,
    };

    cx.finish(|warnings| {
        Some(CheckReport {
            is_node_file: false,
            lease,
            sets_lease: has_lease_section(&file.text),
            vrrp_gap,
            local_services,
            gate_devices: listed_nodes.count_gate_devices(&validated.instances),
            blocked_servers: find_blocked_for_any_node(&validated.instances, &validated.services),
            config: Config {
                warnings,
                ..validated.into_config(NodeConfig::new("node", (Ipv4Addr::LOCALHOST, 0).into()))
            },
        })
    })
}
