//! Validates a file of any format by itself, for `hamesh config check`.

use super::diagnostic::{ConfigErrors, Diagnostic, ParseContext, Span};
use super::format::{BLANK_FILE, FileFormat};
use super::gate_devices::ListedNodes;
use super::load::Loader;
use super::local_servers::{BlockedServer, find_blocked_for_any_node, find_blocked_servers};
use super::schema::{
    ClusterFile, Config, LeaseProfile, LocalService, NodeConfig, longest_vrrp_gap,
};
use super::sections::has_lease_section;
use super::select_node::select_node;
use super::snapshot::ConfigSnapshot;
use super::source::SourceFile;
use super::validate::validate;
use super::{keepalived, toml};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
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
            let mut config = Loader::new(path).files(files).scan_scripts().load()?;
            config
                .warnings
                .extend(warn_if_cluster_file_is_empty(&config));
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
            sets_lease: format == FileFormat::Cluster && has_lease_section(&file.text),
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

fn warn_if_cluster_file_is_empty(config: &Config) -> Option<Diagnostic> {
    let ClusterFile { path, text } = config.cluster_file.as_ref()?;
    if !text.as_ref()?.trim().is_empty() {
        return None;
    }

    let span = Span::whole_file(&Arc::new(SourceFile::decode(path, &[])));
    let warning = Diagnostic::warning(&span, "the file is empty and may be truncated");
    Some(warning.help("add a comment line if this is intended"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn empty_cluster_file_of_a_node_gets_a_warning() {
        let directory = tempfile::tempdir().unwrap();
        let node = directory.path().join("hamesh.toml");
        let settings = "[node]\nname = 'lb1'\nlisten = '10.0.0.1:7880'\ncluster = 'cluster.toml'";
        fs::write(&node, settings).unwrap();

        for (text, is_reported) in [("\n", true), ("# no VIP yet\n", false)] {
            fs::write(directory.path().join("cluster.toml"), text).unwrap();
            let warnings = check(&node, None).unwrap().config.warnings;
            let has_warning = warnings.iter().any(|it| it.message.contains("is empty"));
            assert_eq!(has_warning, is_reported, "{warnings:?}");
        }
    }
}
