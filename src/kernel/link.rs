//! Interfaces: what they are, and when they change.

use super::address::{self, Addresses, Interface, AddressAttributes, NO_PREFIX_ROUTE, Vip};
use super::route::LocalRoutes;
use super::{KernelError, answer, routing, sysctl};
use futures_util::StreamExt;
use futures_util::TryStreamExt;
use hamesh_raft::command::Family;
use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::link::{
    InfoData, InfoMacVlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, LinkXdp, MacVlanMode, XdpAttached,
};
use netlink_packet_route::rule::RuleAttribute;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{Handle, LinkMacVlan, LinkUnspec, MulticastGroup, new_connection, new_multicast_connection};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An interface, as it was when asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// Its index and name.
    pub interface: Interface,
    /// Its hardware address, if it is of the length that Ethernet has.
    pub mac: Option<[u8; 6]>,
    /// Whether it is up and has carrier.
    pub up: bool,
    /// The first of its IPv4 addresses that is not one of the VIPs.
    pub primary_v4: Option<Ipv4Addr>,
    /// The first of its link-local IPv6 addresses that is not one of the VIPs.
    pub link_local_v6: Option<Ipv6Addr>,
    /// All its addresses that are none of the VIPs.
    pub own_addresses: Vec<IpAddr>,
    /// The IPv6 networks of these, with their lengths.
    pub ipv6_networks: Vec<(u128, u8)>,
    /// Whether it forwards IPv6, so that it announces a router's addresses.
    pub forwards_ipv6: bool,
}

impl Link {
    /// One that is not there.
    pub fn absent(name: &str) -> Self {
        let interface = Interface { index: 0, name: name.to_owned() };
        Self {
            interface,
            mac: None,
            up: false,
            primary_v4: None,
            link_local_v6: None,
            own_addresses: Vec::new(),
            ipv6_networks: Vec::new(),
            forwards_ipv6: false,
        }
    }

    /// The source of adverts (RFC 9568 sections 5.1.1.1 and 5.1.2.1).
    pub fn primary_address(&self, family: Family) -> Option<IpAddr> {
        match family {
            Family::V4 => self.primary_v4.map(IpAddr::V4),
            Family::V6 => self.link_local_v6.map(IpAddr::V6),
        }
    }

    /// `vip` as it is to be on this interface: without a route of its own to an IPv6 network that an address here has, too. Both would
    /// have one, which ends with whichever ends first.
    pub fn without_duplicate_route(&self, vip: Vip) -> Vip {
        let shares = network(&vip).is_some_and(|network| self.ipv6_networks.contains(&network));
        let flags = if shares { vip.attributes.flags | NO_PREFIX_ROUTE } else { vip.attributes.flags };
        Vip { attributes: AddressAttributes { flags, ..vip.attributes }, ..vip }
    }
}

/// The network of an IPv6 address, and its length.
fn network(of: &Vip) -> Option<(u128, u8)> {
    let IpAddr::V6(address) = of.address else { return None };
    let mask = u128::MAX.checked_shl(128 - u32::from(of.prefix_len)).unwrap_or(0);
    Some((address.to_bits() & mask, of.prefix_len))
}

/// Asks for interfaces.
#[derive(Clone, Debug)]
pub struct Links(Handle);

/// Opens a connection for [`Links`] and [`Addresses`], served by a task of the current tokio runtime.
///
/// # Errors
/// The socket's.
pub fn connect() -> io::Result<(Links, Addresses)> {
    let (connection, handle, _) = new_connection()?;
    tokio::spawn(connection);
    Ok((Links(handle.clone()), Addresses::new(handle)))
}

impl Links {
    /// The same connection, for routes.
    pub fn local_routes(&self) -> LocalRoutes {
        LocalRoutes::new(self.0.clone())
    }

    /// Makes `name`, a macvlan of `parent` with this MAC, if it is not there: a way in and out with a MAC of its own, which
    /// gives itself a link-local address and no other. A new one is down, see [`Links::raise`]. One on another parent goes: that had another name once.
    /// One with the MAC of another virtual router does, which had this name before.
    /// So does a private one, as keepalived makes it: it keeps from its parent what others multicast from the same MAC, the MASTER's adverts.
    ///
    /// # Errors
    /// There is an interface of that name which is something else; the kernel could not be asked.
    pub async fn ensure_macvlan(&self, name: &str, parent: &Interface, mac: [u8; 6]) -> Result<Interface, KernelError> {
        let failed = |source: io::Error| {
            KernelError::new(format_args!("make the interface {name} for the virtual MAC on {}", parent.name), source)
        };
        let mut there = self.find(name).await.map_err(failed)?;
        let [on_it, with_it] = [LinkAttribute::Link(parent.index), LinkAttribute::Address(mac.to_vec())];
        let has_mac = |there: &&LinkMessage| there.attributes.contains(&with_it) && macvlan_mode(there).is_some();
        let is_it = |there: &LinkMessage| {
            let is_shared = macvlan_mode(there) == Some(MacVlanMode::Bridge);
            is_shared && there.attributes.contains(&on_it) && there.attributes.contains(&with_it)
        };
        if there.as_ref().is_some_and(|there| is_of_a_virtual_router(there) && !is_it(there)) {
            self.remove(name).await?;
            there = None;
        }
        // Where the parent is in a VRF, so is what is on it: nothing else that has a controller takes a macvlan.
        let on = self.find(&parent.name).await.map_err(failed)?;
        let vrf = on.and_then(|on| on.attributes.into_iter().find(|of| matches!(of, LinkAttribute::Controller(_))));
        if there.is_none() {
            let link = LinkMacVlan::new(name, parent.index, MacVlanMode::Bridge).address(mac.to_vec()).build();
            self.0.link().add(link).execute().await.map_err(|error| failed(answer(error)))?;
        }
        let message = match there {
            Some(there) => there,
            None => self.find(name).await.map_err(failed)?.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?,
        };
        if !has_mac(&&message) {
            return Err(failed(io::Error::other("there is another interface of that name; give this one another")));
        }
        if let Some(vrf) = vrf.filter(|vrf| !message.attributes.contains(vrf)) {
            let into = LinkUnspec::new_with_index(message.header.index).append_extra_attribute(vrf).build();
            self.0.link().change(into).execute().await.map_err(|error| failed(answer(error)))?;
        }
        sysctl::prepare_virtual_mac(&parent.name, name)?;
        sysctl::copy_forwarding(&parent.name, name)?;
        sysctl::restrict_arp_replies(&parent.name)?;
        // What answers clients goes out there, and would teach them its MAC with the VIP.
        sysctl::restrict_arp_source(&parent.name)?;
        Ok(Interface { index: message.header.index, name: name.to_owned() })
    }

    /// Brings an interface up.
    ///
    /// # Errors
    /// The kernel's; it names the interface.
    pub async fn set_up(&self, interface: &Interface) -> Result<(), KernelError> {
        let up = LinkUnspec::new_with_index(interface.index).up().build();
        let failed = |error| KernelError::new(format_args!("bring {} up", interface.name), answer(error));
        self.0.link().change(up).execute().await.map_err(failed)
    }

    /// Takes an interface away, and everything on it. One that is not there is away already.
    ///
    /// # Errors
    /// The kernel's; it names the interface.
    pub async fn remove(&self, name: &str) -> Result<(), KernelError> {
        let failed = |error| KernelError::new(format_args!("remove the interface {name}"), error);
        let Some(there) = self.find(name).await.map_err(failed)? else { return Ok(()) };
        match self.0.link().del(there.header.index).execute().await.map_err(answer) {
            Err(error) if error.raw_os_error() != Some(libc::ENODEV) => Err(failed(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Whether an XDP program or a tc filter processes the interface's packets before netfilter does.
    ///
    /// # Errors
    /// The interface cannot be read. A missing interface is not an error.
    pub async fn has_ingress_program(&self, name: &str) -> Result<bool, KernelError> {
        let failed = |error| KernelError::new(format_args!("list the ingress programs of {name}"), error);
        let Some(link) = self.find(name).await.map_err(failed)? else { return Ok(false) };
        let detached = LinkXdp::Attached(XdpAttached::None);
        if link
            .attributes
            .iter()
            .any(|attribute| matches!(attribute, LinkAttribute::Xdp(xdp) if !xdp.contains(&detached)))
        {
            return Ok(true);
        }
        let filters = self.0.traffic_filter(link.header.index.cast_signed()).get().ingress().execute();
        match filters.try_collect::<Vec<_>>().await.map_err(answer) {
            // The kernel has no tc.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(false),
            filters => Ok(!filters.map_err(failed)?.is_empty()),
        }
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.0
    }

    pub(super) async fn find(&self, name: &str) -> io::Result<Option<LinkMessage>> {
        let mut found = self.0.link().get().match_name(name.to_owned()).execute();
        match found.try_next().await.map_err(answer) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            result => result,
        }
    }

    /// Looks an interface up by its name; nothing if it is not there. `vips` are not taken for its own address, wherever
    /// they stand.
    ///
    /// # Errors
    /// The kernel could not be asked: nothing is known of the interface then.
    pub async fn get(&self, name: &str, vips: &[IpAddr]) -> Result<Option<Link>, KernelError> {
        let failed = |source: io::Error| KernelError::new(format_args!("look up interface {name}"), source);
        let Some(message) = self.find(name).await.map_err(failed)? else { return Ok(None) };
        let mac = message.attributes.iter().find_map(|attribute| {
            if let LinkAttribute::Address(mac) = attribute { mac[..].try_into().ok() } else { None }
        });
        let up = message.header.flags.contains(LinkFlags::Up | LinkFlags::LowerUp);
        let interface = Interface { index: message.header.index, name: name.to_owned() };
        let present = match Addresses::new(self.0.clone()).list(&interface).await {
            // It went in between.
            Err(error) if error.errno() == Some(libc::ENODEV) => return Ok(None),
            present => present?,
        };
        let own = present.iter().filter(|present| !present.added_by_hamesh && present.usable).map(|present| present.vip);
        let own = own.filter(|own| !vips.contains(&own.address));
        let networks = own.clone().filter_map(|own| network(&own)).collect();
        let own: Vec<IpAddr> = own.map(|own| own.address).collect();
        let v4 = own.iter().find_map(|own| if let IpAddr::V4(own) = own { Some(*own) } else { None });
        let v6 = own.iter().find_map(|own| match own {
            IpAddr::V6(own) if own.is_unicast_link_local() => Some(*own),
            IpAddr::V4(_) | IpAddr::V6(_) => None,
        });
        Ok(Some(Link { interface, mac, up, primary_v4: v4, link_local_v6: v6, own_addresses: own, ipv6_networks: networks, forwards_ipv6: forwards_ipv6(name) }))
    }
}

/// Whether it is a macvlan with the MAC of any virtual router (RFC 9568 section 7.3).
fn is_of_a_virtual_router(there: &LinkMessage) -> bool {
    let is_virtual = |mac: &[u8]| matches!(mac, [0, 0, 0x5e, 0, 1 | 2, _]);
    let has_one = there.attributes.iter().any(|of| matches!(of, LinkAttribute::Address(mac) if is_virtual(mac)));
    has_one && macvlan_mode(there).is_some()
}

/// How a macvlan and its parent share what comes; `None` for any other interface.
fn macvlan_mode(of: &LinkMessage) -> Option<MacVlanMode> {
    let infos =
        of.attributes.iter().find_map(|of| if let LinkAttribute::LinkInfo(of) = of { Some(of) } else { None })?;
    let data =
        infos.iter().find_map(|of| if let LinkInfo::Data(InfoData::MacVlan(of)) = of { Some(of) } else { None })?;
    data.iter().find_map(|of| if let InfoMacVlan::Mode(mode) = of { Some(*mode) } else { None })
}

/// A kernel without IPv6 forwards none.
fn forwards_ipv6(interface: &str) -> bool {
    let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{interface}/forwarding"));
    setting.is_ok_and(|text| text.trim() != "0")
}

/// What has changed. It says where to look again, not what is to be seen there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkChange {
    /// The interface with this index came or changed.
    Link(u32),
    /// The interface with this index went. It may be back with the same one.
    Removed(u32),
    /// An address of the interface with this index came or went. That hamesh added or refreshed one is not told, from Linux
    /// 5.18 on.
    Address(u32),
    /// A route or a rule of hamesh's went.
    RoutingRemoved,
    /// The kernel had more to tell than there was room for: look at everything again.
    Overrun,
}

/// Tells of changes to interfaces and addresses, and of routes and rules that are lost.
pub struct LinkMonitor {
    messages: futures_util::stream::BoxStream<'static, NetlinkMessage<RouteNetlinkMessage>>,
}

impl LinkMonitor {
    /// Starts to watch, by a task of the current tokio runtime.
    ///
    /// # Errors
    /// The socket's.
    pub fn start() -> io::Result<Self> {
        use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv4Rule, Ipv6Ifaddr, Ipv6Route, Ipv6Rule, Link};
        let groups = [Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route, Ipv4Rule, Ipv6Rule];
        let (connection, _, messages) = new_multicast_connection(&groups)?;
        tokio::spawn(connection);
        Ok(Self { messages: messages.map(|(message, _)| message).boxed() })
    }

    /// The next change, or nothing when the connection has ended.
    pub async fn next(&mut self) -> Option<LinkChange> {
        loop {
            let change = match self.messages.next().await?.payload {
                NetlinkPayload::InnerMessage(message) => change(&message),
                NetlinkPayload::Overrun(_) => Some(LinkChange::Overrun),
                NetlinkPayload::Done(_) | NetlinkPayload::Error(_) | NetlinkPayload::Noop | _ => None,
            };
            if change.is_some() {
                return change;
            }
        }
    }
}

fn change(message: &RouteNetlinkMessage) -> Option<LinkChange> {
    if let RouteNetlinkMessage::NewLink(link) = message {
        Some(LinkChange::Link(link.header.index))
    } else if let RouteNetlinkMessage::DelLink(link) = message {
        // One that leaves a bridge says so in the bridge's family, and stays.
        let gone = link.header.interface_family == AddressFamily::Unspec;
        Some(if gone { LinkChange::Removed(link.header.index) } else { LinkChange::Link(link.header.index) })
    } else if let RouteNetlinkMessage::NewAddress(address) = message {
        (!address::has_vip_protocol(address)).then_some(LinkChange::Address(address.header.index))
    } else if let RouteNetlinkMessage::DelAddress(address) = message {
        Some(LinkChange::Address(address.header.index))
    } else if let RouteNetlinkMessage::DelRoute(route) = message {
        (route.header.protocol == routing::PROTOCOL).then_some(LinkChange::RoutingRemoved)
    } else if let RouteNetlinkMessage::DelRule(rule) = message {
        rule.attributes.contains(&RuleAttribute::Protocol(routing::PROTOCOL)).then_some(LinkChange::RoutingRemoved)
    } else {
        None
    }
}
