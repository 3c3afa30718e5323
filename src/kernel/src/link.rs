//! Queries and monitors network interfaces, and manages the macvlan interfaces for virtual MAC
//! addresses.

use super::address::Addresses;
use super::error::KernelError;
use super::netlink::{Message, Netlink, ROUTE_PROTOCOL, into_io_error};
use super::ownership::{self, Origin, VIP_PROTOCOL};
use super::sysctl;
use crate::bpf::{ACCEPT, DROP, JUMP_IF_EQUAL, LOAD_U8, LOAD_U16, RETURN};
use futures_util::StreamExt;
use hamesh_model::address::{Interface, Mac, Vip};
use hamesh_model::link::Link;
use libc::NETLINK_ROUTE;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NetlinkPayload};
use netlink_packet_route::link::{
    InfoData, InfoMacVlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, LinkXdp, MacVlanMode,
    XdpAttached,
};
use netlink_packet_route::rule::RuleAttribute;
use netlink_packet_route::tc::{TcHandle, TcMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::AsyncSocket;
use rtnetlink::proto::{NetlinkUnsolicitedStream, new_connection};
use rtnetlink::{LinkMacVlan, LinkUnspec, MulticastGroup};
use socket2::{SockFilter, SockRef};
use std::fs;
use std::io;
use std::net::IpAddr;

/// A netlink client for interfaces.
#[derive(Clone, Debug)]
pub struct Links(Netlink);

/// Opens a route netlink connection, driven by a task on the current tokio runtime.
pub fn connect() -> io::Result<(Links, Addresses)> {
    let netlink = Netlink::connect()?;
    Ok((Links(netlink.clone()), Addresses::new(netlink)))
}

impl Links {
    /// Creates or reuses the macvlan `name` on `parent`. A new interface is down until
    /// [`Self::set_up`] is called.
    ///
    /// hamesh's own macvlan is replaced if its parent or MAC address differs. Another program's is
    /// taken over only if it has this parent and MAC address, because it then is the same virtual
    /// router. keepalived leaves one in private mode, which hides the MASTER's advertisements from
    /// the parent, so that one is replaced too.
    ///
    /// # Errors
    /// An unrelated interface has this name, or a netlink or sysctl operation fails.
    pub async fn ensure_macvlan(
        &self,
        name: &str,
        parent: &Interface,
        mac: Mac,
    ) -> Result<Interface, KernelError> {
        let failed = |source: io::Error| {
            KernelError::new(
                format_args!("create the virtual MAC interface {name} on {}", parent.name),
                source,
            )
        };

        let message = self
            .ensure_device(name, parent, mac)
            .await
            .map_err(failed)?;

        sysctl::prepare_virtual_mac(&parent.name, name)?;
        sysctl::copy_forwarding(&parent.name, name)?;
        sysctl::restrict_arp_replies(&parent.name)?;
        // Replies leave through the parent, whose ARP requests would otherwise map the VIP to its
        // own MAC address.
        sysctl::restrict_arp_source(&parent.name)?;

        Ok(Interface {
            index: message.header.index,
            name: name.to_owned(),
        })
    }

    /// The netlink part of [`Self::ensure_macvlan`].
    async fn ensure_device(
        &self,
        name: &str,
        parent: &Interface,
        mac: Mac,
    ) -> io::Result<LinkMessage> {
        let mut existing = self.find(name).await?;
        if let Some(link) = &existing
            && needs_replacement(link, parent.index, mac)
        {
            self.delete(link).await?;
            existing = None;
        }

        // The macvlan joins its parent's VRF.
        let vrf = self.find_vrf(&parent.name).await?;

        if existing.is_none() {
            let link = LinkMacVlan::new(name, parent.index, MacVlanMode::Bridge)
                .address(mac.to_vec())
                .build();
            let request = RouteNetlinkMessage::NewLink(link);
            self.0.execute(request, NLM_F_CREATE | NLM_F_EXCL).await?;
            existing = self.find(name).await?;
        }
        let message = existing.ok_or(io::ErrorKind::NotFound)?;
        if !is_virtual_router(&message, parent.index, mac) {
            return Err(io::Error::other(
                "another interface has this name; configure a different one",
            ));
        }

        // The kernel ignores an alias in the request that creates a device.
        if !ownership::is_own_device(&message) {
            self.set_attribute(message.header.index, ownership::device_mark())
                .await?;
        }
        if let Some(vrf) = vrf
            && !message.attributes.contains(&vrf)
        {
            self.set_attribute(message.header.index, vrf).await?;
        }

        Ok(message)
    }

    /// Returns the attribute that makes `parent` a member of a VRF, if it has one. Any controller
    /// of a macvlan's parent is a VRF, because bridge and bond ports cannot have macvlans.
    async fn find_vrf(&self, parent: &str) -> io::Result<Option<LinkAttribute>> {
        let Some(link) = self.find(parent).await? else {
            return Ok(None);
        };
        let mut attributes = link.attributes.into_iter();
        Ok(attributes.find(|attribute| matches!(attribute, LinkAttribute::Controller(_))))
    }

    async fn set_attribute(&self, index: u32, attribute: LinkAttribute) -> io::Result<()> {
        let message = LinkUnspec::new_with_ifindex(index)
            .append_attribute(attribute)
            .build();
        self.0
            .execute(RouteNetlinkMessage::NewLink(message), 0)
            .await
    }

    /// Brings an interface up.
    pub async fn set_up(&self, interface: &Interface) -> Result<(), KernelError> {
        let up = LinkUnspec::new_with_ifindex(interface.index).up().build();
        let operation = format!("bring {} up", interface.name);
        self.0
            .request(RouteNetlinkMessage::NewLink(up), 0, operation)
            .await
    }

    /// Whether [`Self::ensure_macvlan`] would refuse `name`, because an unrelated interface has it.
    pub async fn is_name_taken(
        &self,
        name: &str,
        parent: &str,
        mac: Mac,
    ) -> Result<bool, KernelError> {
        let failed = |error| KernelError::new(format_args!("look up interface {name}"), error);
        let Some(link) = self.find(name).await.map_err(failed)? else {
            return Ok(false);
        };

        let parent = self.find(parent).await.map_err(failed)?;
        let is_same_router =
            parent.is_some_and(|parent| is_virtual_router(&link, parent.header.index, mac));
        Ok(!is_same_router && !ownership::is_own_device(&link))
    }

    /// Deletes the interface `name` with its addresses and routes, if it exists and hamesh has
    /// created it.
    pub async fn remove(&self, name: &str) -> Result<(), KernelError> {
        let failed = |error| KernelError::new(format_args!("remove the interface {name}"), error);
        match self.find(name).await.map_err(failed)? {
            Some(link) if ownership::is_own_device(&link) => {
                self.delete(&link).await.map_err(failed)
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn delete(&self, link: &LinkMessage) -> io::Result<()> {
        let message = LinkUnspec::new_with_ifindex(link.header.index).build();
        match self
            .0
            .execute(RouteNetlinkMessage::DelLink(message), 0)
            .await
        {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(()),
            result => result,
        }
    }

    /// Whether an XDP program or a tc filter processes the interface's packets before netfilter
    /// does.
    ///
    /// # Errors
    /// The interface cannot be read. A missing interface is not an error.
    pub async fn has_ingress_program(&self, name: &str) -> Result<bool, KernelError> {
        let failed =
            |error| KernelError::new(format_args!("list the ingress programs of {name}"), error);
        let Some(link) = self.find(name).await.map_err(failed)? else {
            return Ok(false);
        };

        if has_xdp_program(&link) {
            return Ok(true);
        }

        let mut query = TcMessage::with_index(link.header.index.cast_signed());
        query.header.parent = TcHandle::new(TcHandle::CLSACT.major, TcHandle::MIN_INGRESS);
        let request = RouteNetlinkMessage::GetFilter(query);
        match self.0.dump(request, Some).await {
            // The kernel has no tc.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(false),
            filters => Ok(!filters.map_err(failed)?.is_empty()),
        }
    }

    pub(super) fn netlink(&self) -> &Netlink {
        &self.0
    }

    /// Looks up the interface `name`. Returns `None` if it does not exist.
    pub(super) async fn find(&self, name: &str) -> io::Result<Option<LinkMessage>> {
        let query = LinkUnspec::new_with_name(name).build();
        match self.0.get(RouteNetlinkMessage::GetLink(query)).await {
            Ok(RouteNetlinkMessage::NewLink(link)) => Ok(Some(link)),
            Ok(_) => Err(io::Error::other("the kernel's reply is no interface")),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the state of an interface, or `None` if it does not exist. `vips` do not count as
    /// its own addresses.
    pub async fn get(&self, name: &str, vips: &[IpAddr]) -> Result<Option<Link>, KernelError> {
        let failed =
            |source: io::Error| KernelError::new(format_args!("look up interface {name}"), source);
        let Some(message) = self.find(name).await.map_err(failed)? else {
            return Ok(None);
        };

        // A dormant link, as before 802.1X has authenticated it, has a carrier but is not running.
        // That flag can outlast the carrier by a second.
        let up = message
            .header
            .flags
            .contains(LinkFlags::Up | LinkFlags::LowerUp | LinkFlags::Running);
        let interface = Interface {
            index: message.header.index,
            name: name.to_owned(),
        };

        let assigned = match Addresses::new(self.0.clone()).list(&interface).await {
            // The interface was deleted between the two requests.
            Err(error) if error.errno() == Some(libc::ENODEV) => return Ok(None),
            assigned => assigned?,
        };

        let mut link = Link {
            interface,
            mac: mac_address(&message),
            up,
            forwards_ipv6: forwards_ipv6(name),
            ..Link::default()
        };
        for found in &assigned {
            let is_vip = found.origin == Origin::Vip || vips.contains(&found.vip.address);
            if found.usable && !is_vip {
                add_fixed_address(&mut link, found.vip);
            }
        }

        Ok(Some(link))
    }
}

/// Records one of the interface's fixed addresses. The first IPv4 address and the first IPv6
/// link-local address become its primary ones.
fn add_fixed_address(link: &mut Link, fixed: Vip) {
    link.own_addresses.push(fixed.address);
    link.networks.push(fixed.network());
    match fixed.address {
        IpAddr::V4(ip) => link.primary_v4 = link.primary_v4.or(Some(ip)),
        IpAddr::V6(ip) if ip.is_unicast_link_local() => {
            link.link_local_v6 = link.link_local_v6.or(Some(ip));
        }
        IpAddr::V6(_) => {}
    }
}

/// The hardware address of `link`, if it has one of Ethernet's length.
fn mac_address(link: &LinkMessage) -> Option<Mac> {
    link.attributes.iter().find_map(|attribute| {
        if let LinkAttribute::Address(mac) = attribute {
            mac[..].try_into().ok()
        } else {
            None
        }
    })
}

/// Whether [`Links::ensure_macvlan`] must delete `link` before it creates its macvlan.
fn needs_replacement(link: &LinkMessage, parent: u32, mac: Mac) -> bool {
    if is_virtual_router(link, parent, mac) {
        macvlan_mode(link) != Some(MacVlanMode::Bridge)
    } else {
        ownership::is_own_device(link)
    }
}

/// Whether an XDP program is attached to `link`.
fn has_xdp_program(link: &LinkMessage) -> bool {
    let detached = LinkXdp::Attached(XdpAttached::None);
    link.attributes
        .iter()
        .any(|nla| matches!(nla, LinkAttribute::Xdp(xdp) if !xdp.contains(&detached)))
}

/// Whether `link` is a macvlan with the address `mac` on the interface with the index `parent`.
fn is_virtual_router(link: &LinkMessage, parent: u32, mac: Mac) -> bool {
    let expected = [
        LinkAttribute::Link(parent),
        LinkAttribute::Address(mac.to_vec()),
    ];
    macvlan_mode(link).is_some()
        && expected
            .iter()
            .all(|attribute| link.attributes.contains(attribute))
}

/// The mode of a macvlan, or `None` if `link` is of another kind.
fn macvlan_mode(link: &LinkMessage) -> Option<MacVlanMode> {
    let infos = link.attributes.iter().find_map(|nla| {
        if let LinkAttribute::LinkInfo(infos) = nla {
            Some(infos)
        } else {
            None
        }
    })?;
    let data = infos.iter().find_map(|nla| {
        if let LinkInfo::Data(InfoData::MacVlan(data)) = nla {
            Some(data)
        } else {
            None
        }
    })?;
    data.iter().find_map(|nla| {
        if let InfoMacVlan::Mode(mode) = nla {
            Some(*mode)
        } else {
            None
        }
    })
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
    /// The interface with this index gained or lost an address. Since Linux 5.18, adding a VIP is
    /// not reported.
    Address(u32),
    /// A route or rule added by hamesh was deleted.
    RoutingRemoved,
    /// Notifications were lost, so anything may have changed.
    Overrun,
}

/// A subscription to netlink notifications about interfaces, addresses, routes and rules.
pub struct LinkMonitor {
    messages: NetlinkUnsolicitedStream<Message>,
}

impl LinkMonitor {
    /// Subscribes, using a task on the current tokio runtime.
    pub fn start() -> io::Result<Self> {
        use MulticastGroup::{
            Ipv4Ifaddr, Ipv4Route, Ipv4Rule, Ipv6Ifaddr, Ipv6Route, Ipv6Rule, Link,
        };
        let groups = [
            Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route, Ipv4Rule, Ipv6Rule,
        ];

        let (connection, _, messages) = new_connection(NETLINK_ROUTE).map_err(into_io_error)?;
        let socket = connection.socket_ref().socket_ref();
        SockRef::from(socket).attach_filter(&notification_filter())?;
        socket.bind_auto()?;
        for group in groups {
            socket.add_membership(group as u32)?;
        }
        tokio::spawn(connection);

        Ok(Self { messages })
    }

    /// Waits for the next change. Returns `None` if the subscription has failed and cannot be
    /// renewed. The next call tries again.
    pub async fn next(&mut self) -> Option<LinkChange> {
        loop {
            let Some(Ok((message, _))) = self.messages.next().await else {
                *self = Self::start().ok()?;
                return Some(LinkChange::Overrun);
            };

            let change = match message.payload {
                NetlinkPayload::InnerMessage(Message(Some(message))) => parse_change(&message),
                NetlinkPayload::InnerMessage(Message(None)) | NetlinkPayload::Overrun(_) => {
                    Some(LinkChange::Overrun)
                }
                NetlinkPayload::Done(_) | NetlinkPayload::Error(_) | NetlinkPayload::Noop | _ => {
                    None
                }
            };
            if change.is_some() {
                return change;
            }
        }
    }
}

/// Drops the notifications of new routes and rules, and of deleted routes that hamesh did not add.
///
/// A routing daemon can change a million routes at once. Their notifications would occupy the
/// real-time netlink thread and overflow the socket.
fn notification_filter() -> [SockFilter; 8] {
    /// The offset of `nlmsg_type`.
    const MESSAGE_TYPE: u32 = 4;
    /// The offset of `rtm_protocol`.
    const PROTOCOL: u32 = 21;

    // Loads are big-endian, but the netlink header is in host byte order.
    [
        // Drop new routes and rules.
        SockFilter::new(LOAD_U16, 0, 0, MESSAGE_TYPE),
        SockFilter::new(JUMP_IF_EQUAL, 5, 0, libc::RTM_NEWROUTE.to_be().into()),
        SockFilter::new(JUMP_IF_EQUAL, 4, 0, libc::RTM_NEWRULE.to_be().into()),
        // Accept all other types, except a deleted route of another protocol.
        SockFilter::new(JUMP_IF_EQUAL, 0, 2, libc::RTM_DELROUTE.to_be().into()),
        SockFilter::new(LOAD_U8, 0, 0, PROTOCOL),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, u8::from(ROUTE_PROTOCOL).into()),
        SockFilter::new(RETURN, 0, 0, ACCEPT),
        SockFilter::new(RETURN, 0, 0, DROP),
    ]
}

/// Converts a notification, or returns `None` if it is irrelevant to hamesh.
fn parse_change(message: &RouteNetlinkMessage) -> Option<LinkChange> {
    if let RouteNetlinkMessage::NewLink(link) = message {
        Some(LinkChange::Link(link.header.index))
    } else if let RouteNetlinkMessage::DelLink(link) = message {
        // A port that leaves a bridge is reported as deleted in AF_BRIDGE, but still exists.
        let gone = link.header.interface_family == AddressFamily::Unspec;
        Some(if gone {
            LinkChange::Removed(link.header.index)
        } else {
            LinkChange::Link(link.header.index)
        })
    } else if let RouteNetlinkMessage::NewAddress(address) = message {
        (!ownership::has_protocol(address, VIP_PROTOCOL))
            .then_some(LinkChange::Address(address.header.index))
    } else if let RouteNetlinkMessage::DelAddress(address) = message {
        Some(LinkChange::Address(address.header.index))
    } else if let RouteNetlinkMessage::DelRoute(route) = message {
        (route.header.protocol == ROUTE_PROTOCOL).then_some(LinkChange::RoutingRemoved)
    } else if let RouteNetlinkMessage::DelRule(rule) = message {
        rule.attributes
            .contains(&RuleAttribute::Protocol(ROUTE_PROTOCOL))
            .then_some(LinkChange::RoutingRemoved)
    } else {
        None
    }
}
