//! Queries and monitors network interfaces, and manages the macvlan interfaces for virtual MAC addresses.

use super::address::{self, Addresses};
use super::error::KernelError;
use super::netlink::{ROUTE_PROTOCOL, io_error};
use super::sysctl;
use crate::model::address::{Interface, Mac};
use crate::model::link::Link;
use futures_util::{StreamExt, TryStreamExt};
use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::link::{
    InfoData, InfoMacVlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, LinkXdp, MacVlanMode, XdpAttached,
};
use netlink_packet_route::rule::RuleAttribute;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{Handle, LinkMacVlan, LinkUnspec, MulticastGroup, new_connection, new_multicast_connection};
use std::fs;
use std::io;
use std::net::IpAddr;

/// A netlink client for interfaces.
#[derive(Clone, Debug)]
pub struct Links(Handle);

/// Opens a route netlink connection, driven by a task on the current tokio runtime.
pub fn connect() -> io::Result<(Links, Addresses)> {
    let (connection, handle, _) = new_connection()?;
    tokio::spawn(connection);
    Ok((Links(handle.clone()), Addresses(handle)))
}

impl Links {
    /// Creates or reuses the macvlan `name` on `parent`. A new interface is down until [`Self::set_up`] is called.
    ///
    /// An existing VRRP macvlan is replaced if its parent, MAC address or mode differs. keepalived uses private mode,
    /// which hides the MASTER's advertisements from the parent because they come from the same MAC address.
    ///
    /// # Errors
    /// An unrelated interface has this name, or a netlink or sysctl operation fails.
    pub async fn ensure_macvlan(&self, name: &str, parent: &Interface, mac: Mac) -> Result<Interface, KernelError> {
        let failed = |source: io::Error| {
            KernelError::new(format_args!("create the virtual MAC interface {name} on {}", parent.name), source)
        };
        let mut existing = self.find(name).await.map_err(failed)?;
        let has_mac = |link: &LinkMessage| link.attributes.contains(&LinkAttribute::Address(mac.to_vec()));
        let is_reusable = |link: &LinkMessage| {
            let has_parent = link.attributes.contains(&LinkAttribute::Link(parent.index));
            has_parent && has_mac(link) && macvlan_mode(link) == Some(MacVlanMode::Bridge)
        };
        if existing.take_if(|link| is_vmac(link) && !is_reusable(link)).is_some() {
            self.remove(name).await?;
        }
        // The macvlan joins its parent's VRF. The controller must be a VRF: bridge and bond ports cannot have macvlans.
        let parent_link = self.find(&parent.name).await.map_err(failed)?;
        let is_controller = |attribute: &LinkAttribute| matches!(attribute, LinkAttribute::Controller(_));
        let vrf = parent_link.and_then(|link| link.attributes.into_iter().find(is_controller));
        if existing.is_none() {
            let link = LinkMacVlan::new(name, parent.index, MacVlanMode::Bridge).address(mac.to_vec()).build();
            self.0.link().add(link).execute().await.map_err(|error| failed(io_error(error)))?;
            existing = self.find(name).await.map_err(failed)?;
        }
        let message = existing.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
        if !has_mac(&message) || macvlan_mode(&message).is_none() {
            return Err(failed(io::Error::other("another interface has this name; configure a different one")));
        }
        if let Some(vrf) = vrf.filter(|vrf| !message.attributes.contains(vrf)) {
            let enslave = LinkUnspec::new_with_index(message.header.index).append_extra_attribute(vrf).build();
            self.0.link().change(enslave).execute().await.map_err(|error| failed(io_error(error)))?;
        }
        sysctl::prepare_virtual_mac(&parent.name, name)?;
        sysctl::copy_forwarding(&parent.name, name)?;
        sysctl::restrict_arp_replies(&parent.name)?;
        // Replies leave through the parent, whose ARP requests would otherwise map the VIP to its own MAC address.
        sysctl::restrict_arp_source(&parent.name)?;
        Ok(Interface { index: message.header.index, name: name.to_owned() })
    }

    /// Brings an interface up.
    pub async fn set_up(&self, interface: &Interface) -> Result<(), KernelError> {
        let up = LinkUnspec::new_with_index(interface.index).up().build();
        let failed = |error| KernelError::new(format_args!("bring {} up", interface.name), io_error(error));
        self.0.link().change(up).execute().await.map_err(failed)
    }

    /// Deletes an interface with its addresses and routes. A missing interface is not an error.
    pub async fn remove(&self, name: &str) -> Result<(), KernelError> {
        let failed = |error| KernelError::new(format_args!("remove the interface {name}"), error);
        let Some(link) = self.find(name).await.map_err(failed)? else { return Ok(()) };
        match self.0.link().del(link.header.index).execute().await.map_err(io_error) {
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
        let is_xdp = |nla: &LinkAttribute| matches!(nla, LinkAttribute::Xdp(xdp) if !xdp.contains(&detached));
        if link.attributes.iter().any(is_xdp) {
            return Ok(true);
        }
        let filters = self.0.traffic_filter(link.header.index.cast_signed()).get().ingress().execute();
        match filters.try_collect::<Vec<_>>().await.map_err(io_error) {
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
        match found.try_next().await.map_err(io_error) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            result => result,
        }
    }

    /// Returns the state of an interface, or `None` if it does not exist. `vips` do not count as its own addresses.
    pub async fn get(&self, name: &str, vips: &[IpAddr]) -> Result<Option<Link>, KernelError> {
        let failed = |source: io::Error| KernelError::new(format_args!("look up interface {name}"), source);
        let Some(message) = self.find(name).await.map_err(failed)? else { return Ok(None) };
        let mac = message.attributes.iter().find_map(|attribute| {
            if let LinkAttribute::Address(mac) = attribute { mac[..].try_into().ok() } else { None }
        });
        let up = message.header.flags.contains(LinkFlags::Up | LinkFlags::LowerUp);
        let interface = Interface { index: message.header.index, name: name.to_owned() };
        let assigned = match Addresses(self.0.clone()).list(&interface).await {
            // The interface was deleted between the two requests.
            Err(error) if error.errno() == Some(libc::ENODEV) => return Ok(None),
            assigned => assigned?,
        };
        let mut link = Link { interface, mac, up, forwards_ipv6: forwards_ipv6(name), ..Link::default() };
        for own in assigned.iter().filter(|own| own.usable && !own.added_by_hamesh && !vips.contains(&own.vip.address))
        {
            link.own_addresses.push(own.vip.address);
            link.networks.push(own.vip.network());
            match own.vip.address {
                IpAddr::V4(ip) => link.primary_v4 = link.primary_v4.or(Some(ip)),
                IpAddr::V6(ip) => link.link_local_v6 = link.link_local_v6.or(ip.is_unicast_link_local().then_some(ip)),
            }
        }
        Ok(Some(link))
    }
}

/// Whether `link` is a macvlan with a virtual router MAC address (RFC 9568 section 7.3).
fn is_vmac(link: &LinkMessage) -> bool {
    let is_virtual = |mac: &[u8]| matches!(mac, [0, 0, 0x5e, 0, 1 | 2, _]);
    macvlan_mode(link).is_some()
        && link.attributes.iter().any(|attribute| matches!(attribute, LinkAttribute::Address(mac) if is_virtual(mac)))
}

/// Returns `None` if `link` is not a macvlan.
fn macvlan_mode(link: &LinkMessage) -> Option<MacVlanMode> {
    let infos = link
        .attributes
        .iter()
        .find_map(|nla| if let LinkAttribute::LinkInfo(infos) = nla { Some(infos) } else { None })?;
    let data = infos
        .iter()
        .find_map(|nla| if let LinkInfo::Data(InfoData::MacVlan(data)) = nla { Some(data) } else { None })?;
    data.iter().find_map(|nla| if let InfoMacVlan::Mode(mode) = nla { Some(*mode) } else { None })
}

fn forwards_ipv6(interface: &str) -> bool {
    let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{interface}/forwarding"));
    setting.is_ok_and(|text| text.trim() != "0")
}

/// A change notification. It carries no state, so the receiver must query the kernel again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkChange {
    /// The interface with this index was created or modified.
    Link(u32),
    /// The interface with this index was deleted. The index may be reused.
    Removed(u32),
    /// The interface with this index gained or lost an address. Since Linux 5.18, adding a VIP is not reported.
    Address(u32),
    /// A route or rule added by hamesh was deleted.
    RoutingRemoved,
    /// The socket buffer overflowed, so anything may have changed.
    Overrun,
}

/// A subscription to netlink notifications about interfaces, addresses, routes and rules.
pub struct LinkMonitor {
    messages: futures_util::stream::BoxStream<'static, NetlinkMessage<RouteNetlinkMessage>>,
}

impl LinkMonitor {
    /// Subscribes, using a task on the current tokio runtime.
    pub fn start() -> io::Result<Self> {
        use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv4Rule, Ipv6Ifaddr, Ipv6Route, Ipv6Rule, Link};
        let groups = [Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route, Ipv4Rule, Ipv6Rule];
        let (connection, _, messages) = new_multicast_connection(&groups)?;
        tokio::spawn(connection);
        Ok(Self { messages: messages.map(|(message, _)| message).boxed() })
    }

    /// Waits for the next change. Returns `None` if the connection has closed.
    pub async fn next(&mut self) -> Option<LinkChange> {
        loop {
            let change = match self.messages.next().await?.payload {
                NetlinkPayload::InnerMessage(message) => parse_change(&message),
                NetlinkPayload::Overrun(_) => Some(LinkChange::Overrun),
                NetlinkPayload::Done(_) | NetlinkPayload::Error(_) | NetlinkPayload::Noop | _ => None,
            };
            if change.is_some() {
                return change;
            }
        }
    }
}

fn parse_change(message: &RouteNetlinkMessage) -> Option<LinkChange> {
    if let RouteNetlinkMessage::NewLink(link) = message {
        Some(LinkChange::Link(link.header.index))
    } else if let RouteNetlinkMessage::DelLink(link) = message {
        // A port that leaves a bridge is reported as deleted in AF_BRIDGE, but still exists.
        let gone = link.header.interface_family == AddressFamily::Unspec;
        Some(if gone { LinkChange::Removed(link.header.index) } else { LinkChange::Link(link.header.index) })
    } else if let RouteNetlinkMessage::NewAddress(address) = message {
        (!address::has_vip_protocol(address)).then_some(LinkChange::Address(address.header.index))
    } else if let RouteNetlinkMessage::DelAddress(address) = message {
        Some(LinkChange::Address(address.header.index))
    } else if let RouteNetlinkMessage::DelRoute(route) = message {
        (route.header.protocol == ROUTE_PROTOCOL).then_some(LinkChange::RoutingRemoved)
    } else if let RouteNetlinkMessage::DelRule(rule) = message {
        rule.attributes.contains(&RuleAttribute::Protocol(ROUTE_PROTOCOL)).then_some(LinkChange::RoutingRemoved)
    } else {
        None
    }
}
