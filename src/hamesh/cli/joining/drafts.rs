//! Drafts the configuration files of a new node from its options.

use super::provision::find_missing_cluster_file;
use crate::setup::client_check::CheckUrl;
use crate::setup::files::{self, CLUSTER_FILE, NODE_FILE, NodeFile, VipSource};
use crate::setup::host::{Host, Overrides};
use anyhow::{Context, ensure};
use hamesh_config::{ClusterConfig, Config, Disk, NodeConfig};
use hamesh_kernel::process::find_processes;
use hamesh_mesh::join::JoinToken;
use hamesh_model::address::has_broadcast;
use hamesh_state::command::Role;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

/// Stands in for the node's address in a configuration that is resolved only for its VIPs.
const UNUSED_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 1);

/// The options that describe a new cluster.
#[derive(clap::Args)]
pub struct ClusterOptions {
    /// A virtual IP address for the cluster to serve. May be repeated.
    #[arg(long = "vip", value_name = "IP/PREFIX", value_parser = parse_vip)]
    pub vips: Vec<IpNet>,
    /// The VRRP router ID, which must be unique on the LAN. Defaults to the last byte of the VIP.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..), requires = "vips")]
    vrid: Option<u8>,
    /// The display name of the cluster. Defaults to `hamesh`.
    #[arg(long, value_name = "CLUSTER")]
    pub name: Option<String>,
    /// Prefer the nodes whose Kubernetes API server on this port is ready.
    #[arg(long, value_name = "PORT", requires = "vips")]
    kubernetes_port: Option<u16>,
    /// Serve the VIPs only on nodes that run this process. May be repeated.
    #[arg(long = "track", value_name = "PROCESS", requires = "vips")]
    processes: Vec<String>,
    /// Let the standbys test the VIP as a client, with an http, https or tcp URL. May be repeated.
    #[arg(long = "client-check", value_name = "URL", requires = "vips")]
    client_checks: Vec<CheckUrl>,
}

/// Parses the value of `--vip`. An address without a prefix length gets /32 or /128.
pub fn parse_vip(text: &str) -> Result<IpNet, &'static str> {
    let vip = text
        .parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let vip = vip.map_err(|_| "expected an address such as 192.0.2.10/24 or 2001:db8::10/64")?;

    if has_broadcast(vip) && [vip.network(), vip.broadcast()].contains(&vip.addr()) {
        return Err("expected a host address, not the network or broadcast address of the subnet");
    }

    Ok(vip)
}

impl ClusterOptions {
    /// The VIPs without their prefix lengths.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.vips.iter().map(IpNet::addr).collect()
    }

    /// Fails unless the trackers of `--track` would pass on this host.
    pub fn check_processes(&self) -> anyhow::Result<()> {
        for process in &self.processes {
            let matches = find_processes(process, None).context("cannot list the processes")?;
            ensure!(
                !matches.is_empty(),
                "no process named {process} is running, so this host would not serve the VIP. Start \
                 it, or pass a name from `ps -e` to --track. Nothing was changed"
            );
        }
        Ok(())
    }

    /// Fails unless `config` has the VIPs, trackers and client checks of these options.
    pub fn check_existing(&self, config: &Config) -> anyhow::Result<()> {
        files::check_vips(config, &self.vips, self.vrid, &self.processes)?;

        for url in &self.client_checks {
            let mut checks = config.instances.values().flat_map(|it| &it.client_checks);
            ensure!(
                checks.any(|check| check.address.port() == url.port()),
                "the existing configuration has no client check of port {}. Omit the option, or \
                 add `client_check` with `hamesh config edit`. Nothing was changed",
                url.port()
            );
        }
        Ok(())
    }

    /// Drafts a `cluster.toml` for the requested VIPs.
    ///
    /// Returns `None` if there is already a configuration, which must then have these VIPs.
    pub fn draft_cluster_file<'a>(
        &self,
        host: &Host,
        config: &'a Config,
    ) -> anyhow::Result<Option<ClusterFileDraft<'a>>> {
        let Some(path) = find_missing_cluster_file(config) else {
            self.check_existing(config)?;
            return Ok(None);
        };
        ensure!(
            !self.vips.is_empty(),
            "there is no VIP to serve. Pass one with --vip, or create {}",
            path.display()
        );

        let addresses = self.addresses();
        for address in self.client_checks.iter().filter_map(CheckUrl::address) {
            ensure!(
                addresses.contains(&address),
                "--client-check has the address {address}, which is no VIP. Use one from --vip"
            );
        }

        let text = files::cluster_toml(
            &self.vips,
            self.vrid,
            self.kubernetes_port,
            &self.processes,
            &self.client_checks,
        );
        let interface = config
            .node
            .interface
            .as_deref()
            .or_else(|| host.interface_for(&addresses));
        let interface = interface.with_context(|| {
            format!("no subnet contains the VIP. Set `interface` in {NODE_FILE}")
        })?;

        // Validate the draft before anything is written.
        let node = NodeConfig {
            interface: Some(interface.to_owned()),
            ..config.node.clone()
        };
        let config = ClusterConfig::from_toml(&text)?.resolve(&node)?;
        Ok(Some(ClusterFileDraft { path, text, config }))
    }
}

/// A `cluster.toml` that has yet to be written.
pub struct ClusterFileDraft<'a> {
    pub path: &'a Path,
    pub text: String,
    /// The configuration that `text` gives this node.
    pub config: Config,
}

/// Generates `hamesh.toml` for the VIPs in an existing `cluster.toml`, or else for `new_vips`.
pub fn draft_node_file(
    host: &Host,
    overrides: &Overrides,
    role: Role,
    token: Option<&JoinToken>,
    new_vips: &[IpAddr],
) -> anyhow::Result<NodeFile> {
    if let Some(name) = &overrides.interface {
        nix::net::if_::if_nametoindex(name.as_str())
            .with_context(|| format!("cannot use the interface {name}"))?;
    }

    // Resolve the file as a witness, which sees all VIPs and depends on no interface. Errors are
    // ignored here, because drafting the node file reports them.
    let observer = NodeConfig {
        role: Role::Witness,
        ..NodeConfig::new("witness", UNUSED_ADDRESS)
    };
    let existing = ClusterConfig::parse(Disk, Path::new(CLUSTER_FILE))
        .and_then(|cluster| cluster.resolve(&observer));
    let vips = match existing {
        Ok(config) => config.vips().into_iter().collect(),
        Err(_) => new_vips.to_vec(),
    };

    let source = match role {
        Role::Director => VipSource::ClusterFile,
        Role::Witness => VipSource::None,
    };
    let detected = host.detect_links(overrides, &vips, token)?;
    NodeFile::draft(&detected, source)
}
