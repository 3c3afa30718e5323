//! Validates a file of any format by itself, for `hamesh config check`.

use super::diagnostic::{ConfigErrors, Diagnostic, ParseContext};
use super::format::FileFormat;
use super::gate_devices::ListedNodes;
use super::load::Loader;
use super::local_servers::{BlockedServer, find_blocked_for_any_node, find_blocked_servers};
use super::schema::{LeaseProfile, LocalService, ResourceConfig, longest_vrrp_gap};
use super::sections::has_lease_section;
use super::select_node::select_node;
use super::snapshot::ConfigSnapshot;
use super::validate::validate;
use super::{keepalived, toml};
use hamesh_model::InstanceName;
use std::path::Path;
use std::time::Duration;

/// The findings of [`check`] about a valid file.
#[derive(Debug)]
pub struct CheckReport {
    /// The warnings, including those of [`Loader::scan_scripts`].
    pub warnings: Vec<Diagnostic>,
    /// The lease of the node, or of a cluster that is founded from the file.
    pub lease: LeaseProfile,
    /// Whether the file determines the lease. Otherwise a node's `hamesh.toml` can set another.
    pub sets_lease: bool,
    /// See [`longest_vrrp_gap`].
    pub vrrp_gap: Option<Duration>,
    /// The resources of each instance in a `cluster.toml`. Empty for the other files.
    pub resources: Vec<(InstanceName, ResourceConfig)>,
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

    let format = FileFormat::detect(&file);
    let raw = match format {
        FileFormat::Node => {
            let config = Loader::new(path).files(files).scan_scripts().load()?;
            return Ok(CheckReport {
                blocked_servers: find_blocked_servers(&config),
                local_services: config.local_services().copied().collect(),
                gate_devices: config.count_gate_devices(),
                warnings: config.warnings,
                lease: config.lease,
                sets_lease: true,
                vrrp_gap: longest_vrrp_gap(&config.instances),
                resources: Vec::new(),
            });
        }
        FileFormat::Cluster => select_node(toml::parse_cluster(&file, &cx), None, &cx),
        FileFormat::Keepalived => keepalived::parse(&file, config_id, &cx),
    };
    let listed_nodes = ListedNodes::new(&raw);
    let validated = validate(raw, None, &[], &cx);

    let mut resources = Vec::new();
    let mut local_services = Vec::new();
    for (name, instance) in &validated.instances {
        let named = |resource: &ResourceConfig| (name.clone(), resource.clone());
        resources.extend(instance.resources.iter().map(named));
        local_services.extend(&instance.local_services);
    }

    let vrrp_gap = longest_vrrp_gap(&validated.instances);
    let lease = match format {
        FileFormat::Keepalived => LeaseProfile::for_vrrp_gap(vrrp_gap),
        FileFormat::Node | FileFormat::Cluster => validated.lease,
    };

    cx.finish(|warnings| {
        Some(CheckReport {
            warnings,
            lease,
            sets_lease: has_lease_section(&file.text),
            vrrp_gap,
            resources,
            local_services,
            gate_devices: listed_nodes.count_gate_devices(&validated.instances),
            blocked_servers: find_blocked_for_any_node(&validated.instances, &validated.services),
        })
    })
}
