//! Adds, removes and lists interface addresses.
//!
//! Each VIP has a lifetime, so the kernel removes it after a crash. This is cleanup, not fencing: an idle kernel may
//! remove an expired address arbitrarily late.

use super::error::KernelError;
use super::netlink::{address_family, io_error, request};
use crate::model::address::{AddressAttributes, Interface, Vip};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use hamesh_raft::command::Family;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressProtocol, AddressScope, CacheInfo,
};
use nix::ifaddrs::getifaddrs;
use rtnetlink::Handle;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// The `IFA_PROTO` value that marks VIPs, shown by `ip address` as `proto 0x70`. Linux before 5.18 ignores it.
const VIP_PROTOCOL: u8 = 112;
/// The `IFA_PROTO` value of static addresses. Unlike a VIP, a static address can be the source of advertisements.
const STATIC_PROTOCOL: u8 = 113;

/// An address as reported by the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedAddress {
    /// The address. Of its attributes, only `peer` is filled in.
    pub vip: Vip,
    /// Whether hamesh added it as a VIP. Always false before Linux 5.18.
    pub added_by_hamesh: bool,
    /// False if IPv6 duplicate address detection is running or has failed.
    pub usable: bool,
    /// The remaining valid lifetime in whole seconds, or `None` for a permanent address.
    pub lifetime: Option<Duration>,
}

/// A netlink client for addresses. On one interface, a failure for one address does not stop the others.
#[derive(Clone, Debug)]
pub struct Addresses(pub(super) Handle);

impl Addresses {
    /// Adds or refreshes `vips`. Their lifetime is `ttl` rounded up to whole seconds, plus one second.
    pub async fn set(&self, interface: &Interface, vips: &[Vip], ttl: Duration) -> Result<(), KernelError> {
        let seconds = u32::try_from(ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0) + 1).unwrap_or(u32::MAX - 1);
        let send = |vip: &Vip| {
            // A VIP can move, so outgoing connections should not use it. IPv4 prefers a network's oldest address.
            let preferred = if vip.attributes.preferred.unwrap_or(vip.address.is_ipv4()) { seconds } else { 0 };
            let message = add_message(interface.index, *vip, VIP_PROTOCOL, Some(lifetimes(seconds, preferred)));
            request(&self.0, message, NLM_F_CREATE | NLM_F_REPLACE, format!("add {vip} to {}", interface.name))
        };
        join_all(vips.iter().map(send)).await.into_iter().collect()
    }

    /// Removes `vips`. A missing address or interface is not an error.
    pub async fn remove(&self, interface: &Interface, vips: &[Vip]) -> Result<(), KernelError> {
        let mut missing = self.delete(interface, vips).await?;
        // An IPv6 address that existed before keeps its original prefix length, and deleting it requires that length.
        missing.retain(|vip| vip.address.is_ipv6());
        if missing.is_empty() {
            return Ok(());
        }
        match self.list(interface).await {
            Ok(assigned) => {
                let assigned = assigned.iter().map(|assigned| assigned.vip);
                let remaining = assigned.filter(|vip| missing.iter().any(|other| other.is_same_address(vip)));
                self.delete(interface, &remaining.collect::<Vec<_>>()).await.map(drop)
            }
            Err(error) if is_gone(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the addresses that the kernel did not find.
    async fn delete(&self, interface: &Interface, vips: &[Vip]) -> Result<Vec<Vip>, KernelError> {
        let send = async |vip: &Vip| {
            let message = RouteNetlinkMessage::DelAddress(message(interface.index, *vip));
            match request(&self.0, message, 0, format!("remove {vip} from {}", interface.name)).await {
                Ok(()) => Ok(None),
                Err(error) if is_gone(&error) => Ok(Some(*vip)),
                Err(error) => Err(error),
            }
        };
        let results: Result<Vec<_>, _> = join_all(vips.iter().map(send)).await.into_iter().collect();
        Ok(results?.into_iter().flatten().collect())
    }

    /// Removes `addresses` from all interfaces, except permanent addresses that hamesh did not add as VIPs.
    pub async fn remove_everywhere(&self, addresses: &[IpAddr]) -> Result<(), KernelError> {
        for (index, found) in self.find_everywhere(addresses).await? {
            if found.added_by_hamesh || found.lifetime.is_some() {
                self.remove(&Interface { index, name: format!("interface {index}") }, &[found.vip]).await?;
            }
        }
        Ok(())
    }

    /// Finds `addresses` on any interface. Returns each with its interface index.
    pub async fn find_everywhere(&self, addresses: &[IpAddr]) -> Result<Vec<(u32, AssignedAddress)>, KernelError> {
        let addresses = BTreeSet::from_iter(addresses);
        Ok(self.all().await?.filter(|(_, found)| addresses.contains(&found.vip.address)).collect())
    }

    /// Lists the VIPs on any interface that carry hamesh's protocol number. Empty before Linux 5.18.
    pub async fn added_by_hamesh(&self) -> Result<Vec<IpAddr>, KernelError> {
        Ok(self.all().await?.filter(|(_, found)| found.added_by_hamesh).map(|(_, found)| found.vip.address).collect())
    }

    async fn all(&self) -> Result<impl Iterator<Item = (u32, AssignedAddress)>, KernelError> {
        let replies: Result<Vec<_>, _> = self.0.address().get().execute().try_collect().await;
        let messages = replies.map_err(|error| KernelError::new("list all addresses", io_error(error)))?;
        Ok(messages.into_iter().filter_map(|message| Some((message.header.index, parse_address(&message)?))))
    }

    /// Adds the missing `addresses` with an unlimited lifetime.
    pub async fn add_static(&self, interface: &Interface, addresses: &[Vip]) -> Result<(), KernelError> {
        let assigned = self.list(interface).await?;
        let mut result = Ok(());
        for vip in addresses.iter().filter(|vip| !assigned.iter().any(|other| other.vip.is_same_address(vip))) {
            let deprecated = (vip.attributes.preferred == Some(false)).then(|| lifetimes(u32::MAX, 0));
            let message = add_message(interface.index, *vip, STATIC_PROTOCOL, deprecated);
            let operation = format!("add {vip} to {}", interface.name);
            result = result.and(request(&self.0, message, NLM_F_CREATE | NLM_F_EXCL, operation).await);
        }
        result
    }

    /// Removes those `addresses` that [`Self::add_static`] added. Before Linux 5.18 they are unmarked, and stay.
    pub async fn remove_static(&self, interface: &Interface, addresses: &[Vip]) -> Result<(), KernelError> {
        let marker = AddressAttribute::Protocol(AddressProtocol::Other(STATIC_PROTOCOL));
        let messages = self.dump(interface).await?;
        let marked = messages.iter().filter(|message| message.attributes.contains(&marker)).filter_map(parse_address);
        let mut vips: Vec<Vip> = marked.map(|assigned| assigned.vip).collect();
        vips.retain(|vip| addresses.iter().any(|other| other.is_same_address(vip)));
        self.remove(interface, &vips).await
    }

    /// Lists the addresses of `interface`, in the kernel's order.
    pub async fn list(&self, interface: &Interface) -> Result<Vec<AssignedAddress>, KernelError> {
        Ok(self.dump(interface).await?.iter().filter_map(parse_address).collect())
    }

    async fn dump(&self, interface: &Interface) -> Result<Vec<AddressMessage>, KernelError> {
        let failed = |error| KernelError::new(format!("list the addresses of {}", interface.name), io_error(error));
        self.0.address().get().set_link_index_filter(interface.index).execute().try_collect().await.map_err(failed)
    }
}

/// Whether the address or its interface does not exist.
fn is_gone(error: &KernelError) -> bool {
    matches!(error.errno(), Some(libc::EADDRNOTAVAIL | libc::ENODEV))
}

pub(super) fn has_vip_protocol(message: &AddressMessage) -> bool {
    message.attributes.contains(&AddressAttribute::Protocol(AddressProtocol::Other(VIP_PROTOCOL)))
}

fn message(index: u32, vip: Vip) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = address_family(Family::of(vip.address));
    message.header.prefix_len = vip.prefix_len;
    message.header.scope = AddressScope::from(vip.attributes.scope);
    message.header.index = index;
    // Behind a closed gate, duplicate address detection would take a second and receive nothing.
    message.header.flags = AddressHeaderFlags::Nodad;
    let peer = vip.attributes.peer.unwrap_or(vip.address);
    message.attributes = vec![AddressAttribute::Local(vip.address), AddressAttribute::Address(peer)];
    message
}

/// Adds the options to [`message`]. A deletion omits them, because it would fail if the label differed.
fn add_message(index: u32, vip: Vip, protocol: u8, lifetimes: Option<CacheInfo>) -> RouteNetlinkMessage {
    let AddressAttributes { label, broadcast, flags, .. } = vip.attributes;
    let mut message = message(index, vip);
    message.attributes.extend(lifetimes.map(AddressAttribute::CacheInfo));
    message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::from_bits_retain(flags)));
    message.attributes.push(AddressAttribute::Protocol(AddressProtocol::Other(protocol)));
    message.attributes.extend(label.map(|label| AddressAttribute::Label(label.to_string())));
    message.attributes.extend(broadcast.map(AddressAttribute::Broadcast));
    RouteNetlinkMessage::NewAddress(message)
}

fn lifetimes(valid_seconds: u32, preferred_seconds: u32) -> CacheInfo {
    let mut info = CacheInfo::default();
    (info.ifa_valid, info.ifa_preferred) = (valid_seconds, preferred_seconds);
    info
}

fn parse_address(message: &AddressMessage) -> Option<AssignedAddress> {
    let (mut local, mut address, mut lifetime) = (None, None, None);
    let unusable = AddressHeaderFlags::Tentative | AddressHeaderFlags::Dadfailed;
    for attribute in &message.attributes {
        if let AddressAttribute::Local(value) = attribute {
            local = Some(*value);
        } else if let AddressAttribute::Address(value) = attribute {
            address = Some(*value);
        } else if let AddressAttribute::CacheInfo(cache_info) = attribute {
            lifetime = (cache_info.ifa_valid != u32::MAX).then(|| Duration::from_secs(cache_info.ifa_valid.into()));
        }
    }
    // IFA_ADDRESS holds the peer if there is one. IPv6 omits IFA_LOCAL otherwise.
    let own = local.or(address)?;
    let peer = address.filter(|address| *address != own);
    let attributes = AddressAttributes { peer, ..AddressAttributes::default() };
    Some(AssignedAddress {
        vip: Vip { address: own, prefix_len: message.header.prefix_len, attributes },
        added_by_hamesh: has_vip_protocol(message),
        usable: !message.header.flags.intersects(unusable),
        lifetime,
    })
}

/// Returns those of `addresses` that no interface has. Blocks while it lists all addresses of the host.
pub fn find_unassigned(addresses: impl Iterator<Item = IpAddr>) -> std::io::Result<Vec<IpAddr>> {
    let assigned = BTreeSet::from_iter(getifaddrs()?.filter_map(|entry| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
    }));
    // The whole loopback prefix is local.
    Ok(addresses.filter(|address| !address.is_loopback() && !assigned.contains(address)).collect())
}
