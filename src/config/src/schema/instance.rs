//! VRRP instances and sync groups.

use super::notify::InstanceNotify;
use super::resource::ResourceConfig;
use super::track::{Track, TrackCheck};
use derive_more::Display;
use hamesh_model::InstanceName;
use hamesh_model::address::{AddressAttributes, Mac, Vip, is_ipv6_link_local};
use hamesh_model::ipvs::Protocol;
use hamesh_model::route::Routing;
use hamesh_state::address::Family;
use hamesh_state::command::{GroupDefinition, GroupName, Zone};
use hamesh_vrrp::advert::{AdvertCodec, IpHeader};
use hamesh_vrrp::checksum::ChecksumMode;
use hamesh_vrrp::hmac;
use hamesh_vrrp::mismatch::{self, IncompatibleAdvert};
use hamesh_vrrp::router::Parameters;
use hamesh_vrrp::timing::Timing;
use hamesh_vrrp::unicast::Unicast;
use hamesh_vrrp::{Auth, LegacyPeers, OWNER_PRIORITY, Version};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

pub(crate) const DEFAULT_ADVERT_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const DEFAULT_PRIORITY: u8 = 100;

/// How clients find the director that serves a VIP.
#[derive(Clone, Copy, Debug, Default, Display, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum VipMode {
    /// One director answers ARP or NDP on a shared LAN.
    #[default]
    Vrrp,
    /// One director announces host routes through its routing daemon.
    Routed,
    /// Every healthy director announces the host routes, and routers spread the flows.
    Anycast,
}

/// One virtual router (`[vip.NAME]`, keepalived's `vrrp_instance`).
///
/// The manual and the diagnostics call this a VIP group. An instance has its own lease, unless it
/// belongs to a sync group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceConfig {
    /// How the VIPs are announced. The VRRP settings below apply only to [`VipMode::Vrrp`].
    pub mode: VipMode,
    /// How long a director keeps serving after a planned withdrawal of its host routes. This is
    /// always zero with VRRP.
    pub withdrawal_delay: Duration,
    /// This director's own lease group, if the mode is anycast.
    pub anycast_group: Option<GroupName>,

    /// The primary interface, which carries the advertisements.
    pub interface: String,
    /// The family of the advertised addresses.
    pub family: Family,
    /// The virtual router ID, 1 to 255. It is 0 in the modes without VRRP. Instances can share one
    /// on an interface if [`Self::is_recipient`] distinguishes them.
    pub vrid: u8,
    /// The name of the macvlan that carries the VIPs and the virtual MAC. With `None`, the VIPs are
    /// directly on `interface`.
    pub virtual_mac: Option<String>,
    /// Whether to send advertisements from `interface` instead of the macvlan.
    pub vmac_xmit_base: bool,
    /// Whether to enter FAULT while `interface` is down.
    pub track_primary: bool,

    /// The VRRP version.
    pub version: Version,
    /// The advertisement interval. Version 2: 1 to 255 whole seconds. Version 3: 10 ms to 40.95 s
    /// in steps of 10 ms.
    pub interval: Duration,

    /// Up to 255 VIPs, in advertisement order. May be empty if the instance only triggers scripts.
    pub addresses: Vec<VipEntry>,
    /// VIPs of either family that are not advertised.
    pub excluded: Vec<VipEntry>,
    /// Addresses that are advertised after `addresses` but not assigned, such as duplicates in a
    /// `keepalived.conf`. keepalived discards an advertisement whose list differs from its own.
    pub advertised_only: Vec<IpAddr>,

    /// This node's priority, 1 to 255. A node without one never becomes MASTER.
    pub priority: Option<u8>,
    /// Whether the MASTER accepts packets sent to the VIPs (`Accept_Mode`, RFC 9568 section 6.1).
    /// See also [`Self::accepts_packets`].
    pub accept: bool,
    /// Whether to stay BACKUP while a MASTER with a lower priority is alive.
    pub nopreempt: bool,
    /// Version 2 authentication.
    pub auth: Auth,
    /// HMAC authentication, for either version.
    pub hmac: Option<hmac::Settings>,
    /// The checksum of outgoing version 3 advertisements.
    pub checksum: ChecksumMode,
    /// The routers outside the cluster that may take part in the election.
    pub legacy_peers: LegacyPeers,
    /// Whether DNS or an operator may make a director a real server, through direct routing.
    pub localnode: bool,
    /// The services for which this director acts as a real server while it is BACKUP.
    pub local_services: BTreeSet<LocalService>,

    /// The source address of advertisements. Defaults to the interface's first address.
    pub source: Option<IpAddr>,
    /// Whether to enter FAULT while `source` is not assigned to `interface`.
    pub track_src_ip: bool,
    /// The peers to advertise to instead of the multicast group.
    pub unicast: Option<Unicast>,
    /// Replaces the standard multicast group.
    pub multicast: Option<IpAddr>,

    /// Delays and gratuitous ARP settings.
    pub timing: Timing,
    /// Instances with the same value share one gratuitous ARP rate limit, even across interfaces.
    pub garp_group: Option<String>,

    /// The conditions that change the priority or cause FAULT.
    pub track: Vec<Track>,
    /// The checks that the other directors run against the VIPs. They move no VIP.
    pub client_checks: Vec<TrackCheck>,
    /// Notifications about state changes.
    pub notify: InstanceNotify,
    /// Routes and rules that are installed on the MASTER.
    pub routing: Routing,
    /// The resources that run on the MASTER, in the order in which they start.
    pub resources: Vec<ResourceConfig>,

    /// The sync group whose lease covers this instance.
    pub sync_group: Option<GroupName>,
    /// The link-local VIPs that another group has on another interface. The lease covers them only
    /// on this instance's interfaces.
    pub zoned_addresses: BTreeSet<IpAddr>,
    /// Whether a healthy director serves this anycast instance even without a lease. The gate
    /// ignores its addresses.
    pub serves_without_quorum: bool,
    /// Whether a `keepalived.conf` defines the instance, which then behaves as under keepalived.
    pub is_from_keepalived: bool,
}

/// The packets for one VIP that another director's IPVS may forward to this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalService {
    /// The destination address.
    pub vip: IpAddr,
    /// `None` for the service of a firewall mark, which can have any protocol.
    pub protocol: Option<Protocol>,
    /// The destination port, or 0 for all ports.
    pub port: u16,
}

impl InstanceConfig {
    /// Whether `host` is link-local, or in the subnet of a VIP on the primary interface.
    pub fn is_beside_vips(&self, host: IpAddr) -> bool {
        is_ipv6_link_local(host)
            || self
                .addresses_on(&self.interface)
                .any(|vip| vip.network().contains(&host))
    }

    /// Returns the name of the lease: that of the sync group or anycast group, or else the
    /// instance's own `name`.
    pub fn group_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.sync_group
            .as_deref()
            .or(self.anycast_group.as_deref())
            .unwrap_or(name)
    }

    /// Returns true if the instance sends and receives VRRP, ARP and NDP packets.
    pub fn uses_vrrp(&self) -> bool {
        self.mode == VipMode::Vrrp
    }

    /// Returns the advertised addresses with their options, followed by the excluded ones.
    pub fn entries(&self) -> impl Iterator<Item = &VipEntry> {
        self.addresses.iter().chain(&self.excluded)
    }

    /// Returns the advertised addresses, followed by the excluded ones.
    pub fn all_addresses(&self) -> impl Iterator<Item = IpNet> {
        self.entries().map(|entry| entry.net)
    }

    /// Whether this director acts as a real server for one of the VIPs while it is BACKUP.
    pub fn is_real_server(&self) -> bool {
        !self.local_services.is_empty()
    }

    /// Returns the `dev` of `entry`, or else the primary interface.
    pub fn interface_of<'a>(&'a self, entry: &'a VipEntry) -> &'a str {
        entry.options.device.as_deref().unwrap_or(&self.interface)
    }

    /// As [`Self::interface_of`], but returns the parent of a macvlan, which may not exist yet.
    pub fn lan_interface_of<'a>(&'a self, entry: &'a VipEntry) -> &'a str {
        let parent = entry.options.parent.as_deref();
        parent.unwrap_or(self.interface_of(entry))
    }

    /// Returns the device to which `entry` is added: its `dev`, or else the instance's macvlan, or
    /// else the primary interface.
    pub fn device_of<'a>(&'a self, entry: &'a VipEntry) -> &'a str {
        let device = entry.options.device.as_ref().or(self.virtual_mac.as_ref());
        device.unwrap_or(&self.interface)
    }

    /// Returns the VIPs on `interface`.
    ///
    /// The VIPs on the instance's macvlan count as being on the primary interface.
    pub fn addresses_on<'a>(&'a self, interface: &'a str) -> impl Iterator<Item = Vip> + 'a {
        self.entries()
            .filter(move |entry| self.interface_of(entry) == interface)
            .map(|entry| Vip {
                attributes: entry.options.attributes,
                ..entry.net.into()
            })
    }

    /// Returns the interfaces other than the primary one that carry VIPs.
    pub fn secondary_interfaces(&self) -> BTreeSet<&str> {
        self.entries()
            .filter_map(|entry| entry.options.device.as_deref())
            .collect()
    }

    /// Returns true if the MASTER accepts packets sent to the VIPs. The address owner always does.
    pub fn accepts_packets(&self) -> bool {
        self.accept || self.priority == Some(OWNER_PRIORITY)
    }

    /// Returns the destination of multicast advertisements.
    pub fn multicast_group(&self) -> IpAddr {
        self.multicast
            .unwrap_or(hamesh_vrrp::multicast_group(self.family))
    }

    /// Whether `destination` is a multicast group that this instance does not use.
    pub fn is_other_multicast_group(&self, destination: IpAddr) -> bool {
        destination.is_multicast() && destination != self.multicast_group()
    }

    /// Whether a packet with `header` is addressed to this instance, by one of its peers.
    pub fn is_recipient(&self, header: &IpHeader) -> bool {
        let Some(unicast) = &self.unicast else {
            return header.destination == self.multicast_group();
        };

        let is_from_peer = unicast
            .peers
            .iter()
            .any(|peer| peer.address == header.source);
        let is_for_source = match self.source {
            Some(source) => header.destination == source,
            None => !header.destination.is_multicast(),
        };
        is_from_peer && is_for_source
    }

    /// Returns true if all VIPs on a secondary interface have `no_track`, so that its failure does
    /// not cause FAULT.
    pub fn is_untracked_interface(&self, interface: &str) -> bool {
        self.entries()
            .filter(|entry| self.interface_of(entry) == interface)
            .all(|entry| entry.options.untracked)
    }

    /// Returns a copy with only the addresses that `lease` covers.
    #[must_use]
    pub fn restricted_to(&self, lease: &GroupDefinition) -> Self {
        let is_covered = |entry: &VipEntry| lease.addresses.contains(&entry.addr());

        let mut instance = self.clone();
        instance.addresses.retain(is_covered);
        instance.excluded.retain(is_covered);
        instance
    }

    /// Returns the properties on which all nodes must agree.
    pub fn definition(&self) -> GroupDefinition {
        let addresses: BTreeSet<_> = self.entries().map(VipEntry::addr).collect();
        let zones: BTreeSet<_> = self
            .entries()
            .filter(|entry| self.zoned_addresses.contains(&entry.addr()))
            .map(|entry| Zone {
                address: entry.addr(),
                interface: self.interface_of(entry).to_owned(),
            })
            .collect();

        GroupDefinition {
            family: self.family,
            vrid: self.vrid,
            addresses: addresses.into_iter().collect(),
            zones: zones.into_iter().collect(),
        }
    }

    /// Returns the name and MAC address of the macvlan on the primary interface.
    pub fn virtual_mac(&self) -> Option<(&str, Mac)> {
        self.virtual_mac
            .as_deref()
            .map(|device| (device, virtual_router_mac(self.family, self.vrid)))
    }

    /// Returns all macvlans that hamesh creates for this instance.
    pub fn macvlans(&self) -> BTreeSet<Macvlan<'_>> {
        let primary = self.virtual_mac().map(|(name, mac)| Macvlan {
            name,
            parent: &self.interface,
            mac,
        });
        let secondary = self.entries().filter_map(|entry| {
            Some(Macvlan {
                name: entry.options.device.as_deref()?,
                parent: entry.options.parent.as_deref()?,
                mac: virtual_router_mac(Family::of(entry.addr()), self.vrid),
            })
        });

        secondary.chain(primary).collect()
    }

    /// Returns the parent of the interface `name`, if that is one of the instance's macvlans.
    pub fn macvlan_parent(&self, name: &str) -> Option<&str> {
        let mut macvlans = self.macvlans().into_iter();
        let macvlan = macvlans.find(|macvlan| macvlan.name == name)?;
        Some(macvlan.parent)
    }

    /// Returns the interfaces that the instance uses and that hamesh does not create.
    pub fn required_interfaces(&self) -> BTreeSet<&str> {
        let secondary = self
            .entries()
            .map(|entry| &entry.options)
            .filter_map(|options| options.parent.as_deref().or(options.device.as_deref()));
        secondary.chain([self.interface.as_str()]).collect()
    }

    /// Returns the primary interface, and the secondary ones without `no_track`.
    ///
    /// A macvlan is replaced by its parent, because hamesh creates the macvlan itself.
    pub fn tracked_interfaces(&self) -> BTreeSet<&str> {
        let mut interfaces = BTreeSet::from([self.interface.as_str()]);

        for name in self.secondary_interfaces() {
            if !self.is_untracked_interface(name) {
                interfaces.insert(self.macvlan_parent(name).unwrap_or(name));
            }
        }

        interfaces
    }

    /// Returns the codec for this instance's advertisements.
    pub fn advert_codec(&self) -> AdvertCodec {
        let addresses = self
            .addresses
            .iter()
            .map(VipEntry::addr)
            .chain(self.advertised_only.iter().copied())
            .collect();

        AdvertCodec {
            family: self.family,
            version: self.version,
            vrid: self.vrid,
            interval: self.interval,
            auth: self.auth,
            checksum: self.checksum,
            addresses,
            unicast: self.unicast.clone(),
        }
    }

    /// Whether the instance stays BACKUP beside an external router that discards its
    /// advertisements. Without authentication, any host could make it yield anyway.
    pub fn yields_to_incompatible_routers(&self) -> bool {
        self.uses_vrrp()
            && !self.is_from_keepalived
            && self.auth == Auth::None
            && self.hmac.is_none()
            && !self.legacy_peers.is_empty()
    }

    /// Decodes `message` if it is from a router to which the instance
    /// [yields](Self::yields_to_incompatible_routers), and lists one of the VIPs.
    pub fn decode_incompatible(
        &self,
        header: &IpHeader,
        message: &[u8],
    ) -> Option<IncompatibleAdvert> {
        if !self.yields_to_incompatible_routers()
            || !self.legacy_peers.accepts(header.source)
            || self.is_other_multicast_group(header.destination)
        {
            return None;
        }

        let decoded = mismatch::decode(&self.advert_codec(), message, header)?;
        let listed = &decoded.advert.addresses;
        let shares_address = self.entries().any(|vip| listed.contains(&vip.addr()));
        shares_address.then_some(decoded)
    }

    /// Returns the parameters of the VRRP state machine, or `None` if this node has no priority.
    pub fn router_parameters(&self, source: IpAddr) -> Option<Parameters> {
        Some(Parameters {
            advertises: self.uses_vrrp(),
            version: self.version,
            priority: self.priority?,
            interval: self.interval,
            preempt: !self.nopreempt,
            legacy_peers: self.legacy_peers.clone(),
            source,
            timing: self.timing,
        })
    }
}

/// Returns the virtual router MAC address: 00-00-5e-00-01-VRID for IPv4, and 00-00-5e-00-02-VRID
/// for IPv6 (RFC 9568 section 7.3).
fn virtual_router_mac(family: Family, vrid: u8) -> Mac {
    let family_octet = if family == Family::V4 { 1 } else { 2 };
    [0, 0, 0x5e, 0, family_octet, vrid]
}

/// An element of an instance's address lists.
///
/// An IPv6 link-local address can have one entry per interface. Any other address has only one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipEntry {
    /// The address and its prefix length.
    pub net: IpNet,
    /// The options that follow the address.
    pub options: AddressOptions,
}

impl VipEntry {
    /// Returns the address without its prefix length.
    pub fn addr(&self) -> IpAddr {
        self.net.addr()
    }
}

impl From<IpNet> for VipEntry {
    fn from(net: IpNet) -> Self {
        Self {
            net,
            options: AddressOptions::default(),
        }
    }
}

/// The options that follow an address, as in `203.0.113.10/24 dev eth1 label eth1:1`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressOptions {
    /// The interface, if it is not the instance's primary interface.
    pub device: Option<String>,
    /// If set, hamesh creates `device` as a macvlan on this interface.
    pub parent: Option<String>,
    /// `no_track`: the instance does not enter FAULT while `device` is down.
    pub untracked: bool,
    /// The attributes passed to the kernel.
    pub attributes: AddressAttributes,
}

/// An interface that hamesh creates for a virtual MAC address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Macvlan<'a> {
    /// The interface name.
    pub name: &'a str,
    /// The underlying interface.
    pub parent: &'a str,
    /// 00-00-5e-00-01-VRID, or 00-00-5e-00-02-VRID for IPv6.
    pub mac: Mac,
}

/// A set of instances that fail over together under one lease.
///
/// This is `[sync.NAME]`, or keepalived's `vrrp_sync_group`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncGroup {
    /// The sorted member names. The first member's family and VRID identify the lease.
    pub instances: Vec<InstanceName>,
    /// Notifications about the state of the whole group.
    pub notify: InstanceNotify,
}
