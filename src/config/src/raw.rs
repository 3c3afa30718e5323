//! The output of both parsers, before validation.
//!
//! These types mirror the schema, which documents the fields, and add the source locations that
//! validation needs. A required field is `None` if it is missing or invalid, which the parser has
//! then already reported.

use super::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use super::schema::{
    AddressOptions, AdminConfig, BfdConfig, HealthConfig, InstanceConfig, InstanceNotify,
    IpvsConfig, LeaseProfile, NamedServers, NodeConfig, NotifyConfig, RealServerConfig,
    ResourceConfig, ServiceConfig, StaticConfig, Track, TrackCheck, TrackScript, TrackTarget,
    UpDownDelays, VipEntry, VipMode, common_port,
};
use hamesh_model::ipvs::{Forwarding, ServiceKey};
use hamesh_model::route::Routing;
use hamesh_state::address::Family;
use hamesh_state::command::{GroupName, Role};
use hamesh_vrrp::checksum::ChecksumMode;
use hamesh_vrrp::timing::Timing;
use hamesh_vrrp::unicast::Unicast;
use hamesh_vrrp::{Auth, LegacyPeers, Version, hmac};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

/// The contents of `hamesh.toml`.
pub struct RawNode {
    /// The location of `[node]`.
    pub span: Span,
    /// `None` without `name` or `listen`. The fields below are validated even then.
    pub config: Option<NodeConfig>,
    pub role: Role,
    pub listen: Vec<Spanned<SocketAddr>>,
    pub cluster: Option<Spanned<PathBuf>>,
    pub keepalived_config: Option<Spanned<PathBuf>>,
    pub keepalived_id: Option<String>,
    pub admin: RawAdmin,
    pub power_fencing: Option<RawPowerFencing>,
    /// Applies unless `cluster.toml` has a `[lease]` section.
    pub lease: Option<LeaseProfile>,
}

/// The `[power_fencing]` section, before its secrets are read.
pub struct RawPowerFencing {
    pub peer: Spanned<String>,
    pub agent: String,
    /// The names and values of the agent's options.
    pub options: Vec<(String, String)>,
    /// The options whose values are in files.
    pub secret_files: Vec<(String, Spanned<PathBuf>)>,
    pub delay: Duration,
    pub timeout: Duration,
}

/// The `[admin]` section, before its credentials are read.
#[derive(Default)]
pub struct RawAdmin {
    pub config: AdminConfig,
    pub token_file: Option<Spanned<PathBuf>>,
    /// The paths of the certificate chain and the private key.
    pub tls_files: Option<Spanned<(PathBuf, PathBuf)>>,
}

/// The contents of `cluster.toml`, `keepalived.conf` or both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawConfig {
    /// `None` without a `[lease]` section.
    pub lease: Option<LeaseProfile>,
    pub health: HealthConfig,
    pub instances: Vec<RawInstance>,
    pub sync_groups: Vec<RawSyncGroup>,
    pub services: Vec<RawService>,
    pub scripts: BTreeMap<String, TrackScript>,
    pub bfd: Vec<RawBfd>,
    pub interface_delays: BTreeMap<String, UpDownDelays>,
    pub statics: StaticConfig,
    /// `[static.NODE]` sections, by node name.
    pub node_statics: BTreeMap<String, StaticConfig>,
    pub notify: NotifyConfig,
    pub ipvs: IpvsConfig,
    /// The location of `[ipvs]` in `cluster.toml`.
    pub ipvs_span: Option<Span>,
    pub net_namespace: Option<String>,
    pub router_id: Option<String>,
    pub dynamic_interfaces: bool,
}

impl RawConfig {
    /// Adds `other`, from a `keepalived.conf`, to this configuration from a `cluster.toml`.
    /// Conflicts are reported at `span`.
    pub fn merge(&mut self, other: Self, span: &Span, cx: &ParseContext) {
        let report_conflict = |subject: &str, help: &str| {
            let message =
                format!("{subject} is configured in both cluster.toml and keepalived.conf");
            cx.report(Diagnostic::error(span, message).help(help));
        };

        for name in other.scripts.keys() {
            if self.scripts.contains_key(name) {
                report_conflict(&format!("script `{name}`"), "rename one of them");
            }
        }

        for RawBfd { name, .. } in &other.bfd {
            if self
                .bfd
                .iter()
                .any(|session| session.name.value == name.value)
            {
                report_conflict(
                    &format!("BFD session `{}`", name.value),
                    "rename one of them",
                );
            }
        }

        if self.notify == NotifyConfig::default() {
            self.notify = other.notify;
        } else if other.notify != NotifyConfig::default() {
            report_conflict(
                "notification",
                "keep the global notification settings in one file",
            );
        }

        // If both files have IPVS settings, those of `cluster.toml` apply without an error.
        if self.ipvs == IpvsConfig::default() {
            self.ipvs = other.ipvs;
        }

        self.net_namespace = other.net_namespace;
        self.router_id = other.router_id;
        self.dynamic_interfaces = other.dynamic_interfaces;
        self.instances.extend(other.instances);
        self.sync_groups.extend(other.sync_groups);
        self.services.extend(other.services);
        self.scripts.extend(other.scripts);
        self.bfd.extend(other.bfd);
        self.interface_delays.extend(other.interface_delays);
        self.statics.extend(other.statics);
    }
}

/// The settings of an instance that differ between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeOverrides {
    /// By node name.
    pub priority: BTreeMap<String, u8>,
    /// By node name.
    pub source: BTreeMap<String, Spanned<IpAddr>>,
    /// By rack name.
    pub rack_weight: BTreeMap<String, Spanned<i16>>,
}

/// An [`InstanceConfig`] before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawInstance {
    pub name: Spanned<String>,
    pub is_from_keepalived: bool,
    pub mode: VipMode,
    pub withdrawal_delay: Duration,
    pub anycast_group: Option<GroupName>,

    // Identity on the LAN
    pub interface: Option<Spanned<String>>,
    pub vrid: Option<Spanned<u8>>,
    /// An empty string selects the default interface name.
    pub virtual_mac: Option<Spanned<String>>,
    pub vmac_xmit_base: Option<Span>,
    pub track_primary: bool,
    pub version: Version,
    pub interval: Spanned<Duration>,

    // Addresses
    pub addresses: Vec<Spanned<VipEntry>>,
    pub excluded: Vec<Spanned<VipEntry>>,
    pub advertised_only: Vec<IpAddr>,

    // Election and advertisements
    pub priority: Option<u8>,
    /// Whether keepalived's `state` is MASTER. `None` in TOML, until a node is selected.
    pub starts_as_master: Option<bool>,
    pub accept: bool,
    pub nopreempt: bool,
    pub auth: Auth,
    pub hmac: Option<hmac::Settings>,
    pub checksum: ChecksumMode,
    pub legacy_peers: LegacyPeers,
    pub localnode: bool,
    pub source: Option<Spanned<IpAddr>>,
    pub track_src_ip: bool,
    pub unicast: Option<Spanned<Unicast>>,
    pub multicast: Option<Spanned<IpAddr>>,

    // Timers, tracking and the effects of a state change
    pub timing: Timing,
    pub garp_group: Option<String>,
    pub track: Vec<Track>,
    pub client_checks: Vec<Spanned<TrackCheck>>,
    pub notify: InstanceNotify,
    pub routing: Routing,
    pub resources: Vec<ResourceConfig>,

    pub sync_group: Option<GroupName>,
    /// Empty until validation.
    pub zoned_addresses: BTreeSet<IpAddr>,
    pub serves_without_quorum: bool,
    pub overrides: NodeOverrides,
}

impl RawInstance {
    /// Returns the advertised addresses, followed by the excluded ones.
    pub fn all_addresses(&self) -> impl Iterator<Item = &Spanned<VipEntry>> {
        self.addresses.iter().chain(&self.excluded)
    }

    pub fn find_address(&self, ip: IpAddr) -> Option<&Spanned<VipEntry>> {
        self.all_addresses()
            .find(|address| address.value.addr() == ip)
    }

    /// Returns the family of the first address, unicast peer or multicast group, or else IPv4.
    pub fn family(&self) -> Family {
        let address = self.addresses.first().map(|first| first.value.addr());
        let address = address.or(self.advertised_only.first().copied());
        let peer = self
            .unicast
            .as_ref()
            .and_then(|unicast| Some(unicast.value.peers.first()?.address));
        let multicast = self.multicast.as_ref().map(|group| group.value);

        address
            .or(peer)
            .or(multicast)
            .map_or(Family::V4, Family::of)
    }

    /// Returns the name of the virtual MAC interface. The default is the same as in keepalived.
    pub fn vmac_name(&self) -> Option<String> {
        let name = &self.virtual_mac.as_ref()?.value;
        if !name.is_empty() {
            return Some(name.clone());
        }

        let prefix = if self.family() == Family::V6 {
            "vrrp6"
        } else {
            "vrrp"
        };
        Some(format!("{prefix}.{}", self.vrid.as_ref()?.value))
    }

    /// Returns true for the instance's `interface` and for the virtual MAC interface on top of it.
    fn is_primary_interface(&self, name: &str) -> bool {
        self.interface
            .as_ref()
            .is_some_and(|primary| primary.value == name)
            || self.vmac_name().as_deref() == Some(name)
    }

    /// Returns the `dev` of `entry`, unless that is the primary interface.
    pub fn secondary_interface<'a>(&self, entry: &'a VipEntry) -> Option<&'a String> {
        let device = entry.options.device.as_ref();
        device.filter(|device| !self.is_primary_interface(device))
    }

    /// Returns the `dev` of `entry`, or else the primary interface.
    pub fn interface_of<'a>(&'a self, entry: &'a VipEntry) -> Option<&'a String> {
        let primary = self.interface.as_ref().map(|interface| &interface.value);
        self.secondary_interface(entry).or(primary)
    }

    /// Makes the instance enter FAULT while `interface` is down.
    ///
    /// Does nothing for the primary interface, which `track_primary` controls.
    pub fn require_interface(&mut self, interface: &str) {
        if self.is_primary_interface(interface) {
            return;
        }

        let required = Track {
            target: TrackTarget::Interface(interface.to_owned()),
            weight: 0,
            reverse: false,
            is_role: false,
        };
        match self
            .track
            .iter_mut()
            .find(|track| track.target == required.target)
        {
            Some(track) => *track = required,
            None => self.track.push(required),
        }
    }

    /// Returns `entries` with only the options that have an effect, so that equivalent
    /// configurations also compare as equal.
    fn effective_entries(&self, entries: &[Spanned<VipEntry>]) -> Vec<VipEntry> {
        let mut effective: Vec<_> = entries.iter().map(|entry| entry.value.clone()).collect();
        for entry in &mut effective {
            if self.secondary_interface(entry).is_none() {
                entry.options = AddressOptions {
                    attributes: entry.options.attributes,
                    ..AddressOptions::default()
                };
            }
        }
        effective
    }

    /// Returns the name and the final configuration, or `None` if a required field is missing.
    pub fn build(mut self) -> Option<(String, InstanceConfig)> {
        let route_interfaces: Vec<String> = self.routing.tracked_interfaces().cloned().collect();
        for interface in &route_interfaces {
            self.require_interface(interface);
        }

        let instance = InstanceConfig {
            mode: self.mode,
            withdrawal_delay: self.withdrawal_delay,
            anycast_group: self.anycast_group.clone(),
            addresses: self.effective_entries(&self.addresses),
            excluded: self.effective_entries(&self.excluded),
            vmac_xmit_base: self.vmac_xmit_base.is_some(),
            track_primary: self.track_primary,
            virtual_mac: self.vmac_name(),
            family: self.family(),
            interface: self.interface?.value,
            vrid: self.vrid?.value,
            version: self.version,
            interval: self.interval.value,
            advertised_only: self.advertised_only,
            priority: self.priority,
            accept: self.accept,
            nopreempt: self.nopreempt,
            auth: self.auth,
            hmac: self.hmac,
            checksum: self.checksum,
            legacy_peers: self.legacy_peers,
            localnode: self.localnode,
            local_services: BTreeSet::new(),
            source: self.source.map(|source| source.value),
            track_src_ip: self.track_src_ip,
            multicast: match self.unicast {
                Some(_) => None,
                None => self.multicast.map(|group| group.value),
            },
            unicast: self.unicast.map(|unicast| unicast.value),
            timing: self.timing,
            garp_group: self.garp_group,
            track: self.track,
            client_checks: self.client_checks.into_iter().map(|it| it.value).collect(),
            notify: self.notify,
            routing: self.routing,
            resources: self.resources,
            sync_group: self.sync_group,
            zoned_addresses: self.zoned_addresses,
            serves_without_quorum: self.serves_without_quorum,
            is_from_keepalived: self.is_from_keepalived,
        };

        Some((self.name.value, instance))
    }
}

/// A sync group before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawSyncGroup {
    pub name: Spanned<String>,
    pub instances: Vec<Spanned<String>>,
    /// Tracked by every member, in addition to the member's own list.
    pub track: Vec<Track>,
    /// Whether the weights in the members' own lists apply (keepalived's
    /// `sync_group_tracking_weight`).
    pub keep_instance_weights: bool,
    pub notify: InstanceNotify,
}

/// A BFD session before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawBfd {
    pub name: Spanned<String>,
    pub config: BfdConfig,
    /// Source addresses, by node name.
    pub node_sources: BTreeMap<String, Spanned<IpAddr>>,
}

/// A firewall mark that a service matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub number: NonZeroU32,
    /// Defaults to the family of the real servers.
    pub family: Option<Family>,
}

/// A real server or the sorry server of a service.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub address: SocketAddr,
    pub forwarding: Forwarding,
    pub span: &'a Span,
}

impl Destination<'_> {
    pub fn is_tunnelled(&self) -> bool {
        matches!(self.forwarding, Forwarding::Tunnel(_))
    }
}

/// A [`ServiceConfig`] before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawService {
    pub name: Spanned<String>,
    /// If unset, validation looks for an instance that has all addresses in `listen`.
    pub vip: Option<Spanned<String>>,
    pub listen: Vec<Spanned<SocketAddr>>,
    pub mark: Vec<Spanned<Mark>>,
    pub servers: Vec<Spanned<RealServerConfig>>,
    pub named_servers: Vec<Spanned<NamedServers>>,
    pub sorry_server: Option<Spanned<(SocketAddr, Forwarding)>>,
    /// Whether `config.scheduler` is only a default, which depends on the mode of the VIP group.
    pub default_scheduler: bool,
    /// The settings that need no source location. [`Self::build`] fills in the others.
    pub config: ServiceConfig,
}

impl RawService {
    /// Returns an IPVS key for each listen address and firewall mark.
    pub fn keys(&self) -> Vec<Spanned<ServiceKey>> {
        let default_family = self.default_mark_family();
        let address_key =
            |address: SocketAddr| ServiceKey::Address(self.config.protocol, address.into());
        let mark_key =
            |mark: Mark| ServiceKey::Mark(mark.number, mark.family.unwrap_or(default_family));

        let addresses = self
            .listen
            .iter()
            .map(|address| address.clone().map(address_key));
        let marks = self.mark.iter().map(|mark| mark.clone().map(mark_key));
        addresses.chain(marks).collect()
    }

    /// Keeps the listen addresses and firewall marks whose key passes `keep`.
    pub fn retain_keys(&mut self, keep: impl Fn(ServiceKey) -> bool) {
        // `keys` lists the addresses and then the marks, in the order in which they are visited.
        let mut keys = self.keys().into_iter();
        let mut keep_next = || keys.next().is_some_and(|key| keep(key.value));
        self.listen.retain(|_| keep_next());
        self.mark.retain(|_| keep_next());
    }

    /// Iterates over the real servers, followed by the sorry server.
    pub fn destinations(&self) -> impl Iterator<Item = Destination<'_>> {
        let servers = self.servers.iter().map(|server| Destination {
            address: server.value.address,
            forwarding: server.value.forwarding,
            span: &server.span,
        });
        let sorry_server = self.sorry_server.iter().map(|server| {
            let (address, forwarding) = server.value;
            Destination {
                address,
                forwarding,
                span: &server.span,
            }
        });

        servers.chain(sorry_server)
    }

    /// The real servers, followed by the settings of each DNS name. A service with neither yields
    /// its defaults, which all its servers will then have.
    pub fn server_settings(&self) -> Vec<(&RealServerConfig, &Span)> {
        let servers = self.servers.iter();
        let mut settings: Vec<_> = servers
            .map(|server| (&server.value, &server.span))
            .collect();
        for named in &self.named_servers {
            settings.push((&named.value.settings, &named.span));
        }

        if settings.is_empty()
            && let Some(defaults) = &self.config.server_defaults
        {
            settings.push((defaults, &self.name.span));
        }
        settings
    }

    /// Infers the address family of the firewall marks that specify none.
    fn default_mark_family(&self) -> Family {
        if let Some(server) = self.destinations().find(|server| !server.is_tunnelled()) {
            return Family::of(server.address.ip());
        }
        if let Some(address) = self.listen.first() {
            return Family::of(address.value.ip());
        }

        // Tunnelled servers come last, because a tunnel can cross families. As in keepalived, IPv4
        // wins if they are mixed.
        let addresses = self.destinations().map(|server| server.address);
        match addresses.min_by_key(SocketAddr::is_ipv6) {
            Some(address) => Family::of(address.ip()),
            None => Family::V4,
        }
    }

    /// Returns the name and the final configuration, with `listen` as its IPVS keys.
    pub fn build(self, listen: Vec<ServiceKey>) -> (String, ServiceConfig) {
        // `collect` would keep the larger buffer of `self.servers`.
        let mut servers = Vec::with_capacity(self.servers.len());
        servers.extend(self.servers.into_iter().map(|server| server.value));

        let named_servers = self.named_servers.into_iter().map(|named| named.value);

        let config = ServiceConfig {
            named_servers: named_servers.collect(),
            vip: self.vip.map(|vip| vip.value),
            listen,
            servers,
            sorry_server: self.sorry_server.map(|sorry| sorry.value),
            ..self.config
        };
        (self.name.value, config)
    }
}

/// Keeps the first of several servers with the same address. `diagnostic` builds the error or
/// warning for each of the others.
///
/// To save memory, consecutive servers with equal checks share one `Arc` of them.
pub fn dedup_servers(
    servers: impl Iterator<Item = Spanned<RealServerConfig>>,
    diagnostic: impl Fn(&Span, String) -> Diagnostic,
    cx: &ParseContext,
) -> Vec<Spanned<RealServerConfig>> {
    let mut addresses = BTreeSet::new();
    let mut unique: Vec<Spanned<RealServerConfig>> = Vec::new();

    for mut server in servers {
        let address = server.value.address;
        let is_new = addresses.insert(address);
        if !is_new {
            let message = format!("server `{address}` is listed twice");
            cx.report(diagnostic(&server.span, message));
            continue;
        }

        if let Some(previous) = unique.last()
            && previous.value.checks == server.value.checks
        {
            server.value.checks = previous.value.checks.clone();
        }
        unique.push(server);
    }

    unique
}

/// Returns the only port of a service.
///
/// Returns `None` if the service has several ports, the wildcard port 0 or a firewall mark.
pub fn single_port(listen: &[Spanned<SocketAddr>], marks: &[Spanned<Mark>]) -> Option<u16> {
    if !marks.is_empty() {
        return None;
    }

    common_port(listen.iter().map(|address| address.value.port()))
}
