//! Adds, removes and lists interface addresses.
//!
//! Each VIP has a lifetime, so the kernel removes it after a crash. This is cleanup, not fencing:
//! an idle kernel may remove an expired address arbitrarily late.

use super::error::KernelError;
use super::netlink::{Netlink, address_family};
use super::ownership::{Origin, STATIC_PROTOCOL, VIP_PROTOCOL};
use super::thread::lock;
use futures_util::future::join_all;
use hamesh_model::address::{AddressAttributes, AddressIdentity, Interface, Vip};
use hamesh_state::address::Family;
use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage,
    AddressProtocol, AddressScope,
};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_indextoname;
use nix::sys::socket::SockaddrStorage;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The lifetime of a permanent address (`INFINITY_LIFE_TIME`).
const INFINITE_LIFETIME: u32 = u32::MAX;
const MAX_FINITE_LIFETIME: u32 = INFINITE_LIFETIME - 1;

/// An address as reported by the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedAddress {
    /// The address. Of its attributes, only `peer` is filled in.
    pub vip: Vip,
    /// Which program added the address, and for what purpose.
    pub origin: Origin,
    /// False if IPv6 duplicate address detection is running or has failed.
    pub usable: bool,
    /// The remaining valid lifetime in whole seconds, or `None` for a permanent address.
    pub lifetime: Option<Duration>,
}

/// An address of the host that hamesh has not marked as a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAddress {
    /// The name of its interface.
    pub interface: String,
    /// The address and its prefix length.
    pub address: IpNet,
    /// False if IPv6 duplicate address detection is running or has failed.
    pub usable: bool,
    /// False for a link-local or temporary (RFC 8981) address, and for one that hamesh may have
    /// added.
    pub is_lasting: bool,
    /// Whether it has a limited lifetime, as one from DHCP or SLAAC does.
    pub is_dynamic: bool,
}

/// A netlink client for addresses. On one interface, a failure for one address does not stop the
/// others.
///
/// It never changes or removes an address that hamesh did not add, unless the caller has
/// [adopted](Self::adopt) it.
#[derive(Clone, Debug)]
pub struct Addresses {
    netlink: Netlink,
    /// The VIPs that are known to be hamesh's. Without this cache, each refresh and removal would
    /// need a dump.
    own: Arc<Mutex<BTreeSet<AddressKey>>>,
}

/// Identifies an address on this host.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AddressKey {
    interface_index: u32,
    /// See [`Vip::identity`].
    identity: AddressIdentity,
}

impl AddressKey {
    fn new(interface: &Interface, vip: &Vip) -> Self {
        Self {
            interface_index: interface.index,
            identity: vip.identity(),
        }
    }
}

impl Addresses {
    pub(super) fn new(netlink: Netlink) -> Self {
        Self {
            netlink,
            own: Arc::default(),
        }
    }

    /// Adds or refreshes `vips`. Their lifetime is `ttl` rounded up to whole seconds, plus one
    /// second.
    ///
    /// Returns the addresses that the kernel rejects on this interface. One that another program
    /// has added is left as it is, and counts as present.
    ///
    /// # Errors
    /// Any failure that is not specific to an address, such as a missing interface.
    pub async fn set(
        &self,
        interface: &Interface,
        vips: &[Vip],
        ttl: Duration,
    ) -> Result<Vec<(IpAddr, KernelError)>, KernelError> {
        let failures = self.put(interface, vips, ttl).await;
        let (existing, mut failures): (Vec<_>, Vec<_>) = failures
            .into_iter()
            .partition(|(_, error)| error.errno() == Some(libc::EEXIST));

        if !existing.is_empty() {
            let existing = existing.into_iter().map(|(vip, _)| vip).collect();
            let adopted = self.adopt_unless_foreign(interface, existing).await?;
            failures.extend(self.put(interface, &adopted, ttl).await);
        }

        let mut rejected = Vec::new();
        for (vip, error) in failures {
            if !is_rejection(&error) {
                return Err(error);
            }
            rejected.push((vip.address, error));
        }

        Ok(rejected)
    }

    /// Adopts and returns those of the `existing` addresses that no other program has added. A
    /// previous hamesh process has left them, so its other VIPs on `interface` are adopted too.
    async fn adopt_unless_foreign(
        &self,
        interface: &Interface,
        mut existing: Vec<Vip>,
    ) -> Result<Vec<Vip>, KernelError> {
        let assigned = self.list(interface).await?;
        let marked = assigned.iter().filter(|found| found.origin.is_own_vip());
        self.adopt(interface, marked.map(|found| found.vip));

        let is_foreign = |vip: &Vip| {
            assigned
                .iter()
                .any(|found| found.origin == Origin::Foreign && found.vip.is_same_address(vip))
        };
        existing.retain(|vip| !is_foreign(vip));
        self.adopt(interface, existing.iter().copied());
        Ok(existing)
    }

    /// Replaces the addresses that are known to be hamesh's, and creates the others. Returns the
    /// failures.
    async fn put(
        &self,
        interface: &Interface,
        vips: &[Vip],
        ttl: Duration,
    ) -> Vec<(Vip, KernelError)> {
        let seconds = lifetime_seconds(ttl);
        let requests = vips
            .iter()
            .map(|vip| self.put_one(interface, *vip, seconds));
        let results = join_all(requests).await;

        let mut failures = Vec::new();
        for (vip, result) in vips.iter().zip(results) {
            if let Err(error) = result {
                failures.push((*vip, error));
            }
        }
        failures
    }

    /// Replaces `vip` if it is known to be hamesh's. Otherwise creates and adopts it, and fails with
    /// `EEXIST` if it exists.
    async fn put_one(
        &self,
        interface: &Interface,
        vip: Vip,
        valid_seconds: u32,
    ) -> Result<(), KernelError> {
        // A VIP can move, so outgoing connections should not use it as their source. An IPv6 VIP is
        // therefore deprecated by default. IPv4 already prefers the oldest address.
        let is_preferred = vip.attributes.preferred.unwrap_or(vip.address.is_ipv4());
        let preferred_seconds = if is_preferred { valid_seconds } else { 0 };
        let lifetimes = lifetimes(valid_seconds, preferred_seconds);
        let message = add_message(interface.index, vip, VIP_PROTOCOL, Some(lifetimes));

        let is_own = lock(&self.own).contains(&AddressKey::new(interface, &vip));
        let flags = NLM_F_CREATE | if is_own { NLM_F_REPLACE } else { NLM_F_EXCL };

        let operation = format!("add {vip} to {}", interface.name);
        self.netlink.request(message, flags, operation).await?;
        if !is_own {
            self.adopt(interface, [vip]);
        }
        Ok(())
    }

    /// Gives the route to the subnet of each IPv4 address the lowest priority, and the address the
    /// `lifetime`. [`Self::set`] undoes that. An address that is missing stays so.
    ///
    /// Without a `lifetime`, an address with such a route gets two seconds, and a /32 is unchanged.
    pub async fn retire(
        &self,
        vips: &[(&Interface, Vip)],
        lifetime: Option<Duration>,
    ) -> Result<(), KernelError> {
        const DEFAULT_LIFETIME: Duration = Duration::from_secs(2);

        let needs_change = |vip: &Vip| vip.prefix_len < 32 || lifetime.is_some();
        let mut vips = vips.to_vec();
        vips.retain(|(_, vip)| vip.address.is_ipv4() && needs_change(vip));
        if vips.is_empty() {
            return Ok(());
        }

        let marked = self
            .list_all()
            .await?
            .filter(|(_, it)| it.origin.is_own_vip());
        let present: BTreeSet<_> = marked.map(|(index, it)| (index, it.vip.address)).collect();
        vips.retain(|(interface, vip)| present.contains(&(interface.index, vip.address)));

        let seconds = lifetime.unwrap_or(DEFAULT_LIFETIME).as_secs();
        let seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
        let requests = vips.iter().map(|(interface, vip)| {
            let lifetimes = Some(lifetimes(seconds, seconds));
            let mut retired = *vip;
            retired.attributes.route_metric = u32::MAX;
            let message = add_message(interface.index, retired, VIP_PROTOCOL, lifetimes);

            let operation = format!("lower the priority of the route of {vip}");
            self.netlink.request(message, NLM_F_REPLACE, operation)
        });
        join_all(requests).await.into_iter().collect()
    }

    /// Makes this client treat `vips` as its own, even if another program added them.
    pub fn adopt(&self, interface: &Interface, vips: impl IntoIterator<Item = Vip>) {
        lock(&self.own).extend(vips.into_iter().map(|vip| AddressKey::new(interface, &vip)));
    }

    /// Removes those `vips` that belong to hamesh. A missing address or interface is not an error.
    pub async fn remove(&self, interface: &Interface, vips: &[Vip]) -> Result<(), KernelError> {
        let mut known = Vec::new();
        // These are removed only if the kernel lists them with hamesh's mark.
        let mut unknown = Vec::new();
        for vip in vips {
            let is_own = lock(&self.own).remove(&AddressKey::new(interface, vip));
            if is_own {
                known.push(*vip);
            } else {
                unknown.push(*vip);
            }
        }

        // An IPv6 address that was replaced keeps its original prefix length, and deleting it
        // requires that length.
        let deleted = self.delete(interface, &known).await;
        if let Ok(missing) = &deleted {
            unknown.extend(missing.iter().filter(|vip| vip.address.is_ipv6()));
        }

        let removed = self.remove_marked(interface, &unknown).await;
        deleted.and(removed)
    }

    /// Removes those `vips` that the kernel lists with hamesh's mark.
    ///
    /// A previous hamesh process has left them, so its other VIPs on `interface` are adopted.
    /// Otherwise each of a thousand removals would list all addresses again.
    async fn remove_marked(&self, interface: &Interface, vips: &[Vip]) -> Result<(), KernelError> {
        if vips.is_empty() {
            return Ok(());
        }

        let assigned = match self.list(interface).await {
            Err(error) if is_gone(&error) => return Ok(()),
            assigned => assigned?,
        };

        let wanted: BTreeSet<_> = vips.iter().map(Vip::identity).collect();
        let (removed, others): (Vec<_>, Vec<_>) = assigned
            .iter()
            .filter(|found| found.origin.is_own_vip())
            .map(|found| found.vip)
            .partition(|vip| wanted.contains(&vip.identity()));

        self.adopt(interface, others);
        self.delete(interface, &removed).await.map(drop)
    }

    /// Deletes `vips`, even if another program added them. Returns those that were not found.
    async fn delete(&self, interface: &Interface, vips: &[Vip]) -> Result<Vec<Vip>, KernelError> {
        let send = async |vip: &Vip| {
            let message = RouteNetlinkMessage::DelAddress(base_message(interface.index, *vip));
            let operation = format!("remove {vip} from {}", interface.name);
            match self.netlink.request(message, 0, operation).await {
                Ok(()) => Ok(None),
                Err(error) if is_gone(&error) => Ok(Some(*vip)),
                Err(error) => Err(error),
            }
        };

        let results: Result<Vec<_>, _> =
            join_all(vips.iter().map(send)).await.into_iter().collect();
        Ok(results?.into_iter().flatten().collect())
    }

    /// Removes `addresses` from all interfaces, where hamesh has added them as VIPs.
    pub async fn remove_everywhere(&self, addresses: &[IpAddr]) -> Result<(), KernelError> {
        for (index, found) in self.find_everywhere(addresses).await? {
            if found.origin.is_own_vip() {
                let interface = Interface {
                    index,
                    name: format!("interface {index}"),
                };
                self.delete(&interface, &[found.vip]).await?;
            }
        }
        Ok(())
    }

    /// Finds `addresses` on any interface. Returns each with its interface index.
    pub async fn find_everywhere(
        &self,
        addresses: &[IpAddr],
    ) -> Result<Vec<(u32, AssignedAddress)>, KernelError> {
        let addresses: BTreeSet<_> = addresses.iter().collect();
        let assigned = self.list_all().await?;
        Ok(assigned
            .filter(|(_, found)| addresses.contains(&found.vip.address))
            .collect())
    }

    /// Lists the VIPs on any interface that carry hamesh's protocol number. Empty before Linux
    /// 5.18.
    pub async fn added_by_hamesh(&self) -> Result<Vec<IpAddr>, KernelError> {
        let marked = self
            .list_all()
            .await?
            .filter(|(_, found)| found.origin == Origin::Vip);
        Ok(marked.map(|(_, found)| found.vip.address).collect())
    }

    /// Lists all addresses of the host, each with its interface index.
    async fn list_all(&self) -> Result<impl Iterator<Item = (u32, AssignedAddress)>, KernelError> {
        let messages = self.dump_all().await?;
        Ok(messages
            .into_iter()
            .filter_map(|message| Some((message.header.index, parse_address(&message)?))))
    }

    /// Lists the addresses of all interfaces in the kernel's order, without those that are marked
    /// as VIPs.
    pub async fn list_except_vips(&self) -> Result<Vec<HostAddress>, KernelError> {
        let messages = self.dump_all().await?;
        Ok(messages.iter().filter_map(parse_host_address).collect())
    }

    async fn dump_all(&self) -> Result<Vec<AddressMessage>, KernelError> {
        let replies = self.dump_matching(|_| true).await;
        replies.map_err(|error| KernelError::new("list all addresses", error))
    }

    /// Adds the missing `addresses` with an unlimited lifetime.
    pub async fn add_static(
        &self,
        interface: &Interface,
        addresses: &[Vip],
    ) -> Result<(), KernelError> {
        let assigned = self.list(interface).await?;
        let mut result = Ok(());
        for vip in addresses {
            if assigned.iter().any(|other| other.vip.is_same_address(vip)) {
                continue;
            }

            let deprecated =
                (vip.attributes.preferred == Some(false)).then(|| lifetimes(INFINITE_LIFETIME, 0));
            let message = add_message(interface.index, *vip, STATIC_PROTOCOL, deprecated);
            let operation = format!("add {vip} to {}", interface.name);
            let added = self
                .netlink
                .request(message, NLM_F_CREATE | NLM_F_EXCL, operation)
                .await;
            result = result.and(added);
        }

        result
    }

    /// Removes those `addresses` that [`Self::add_static`] added. Before Linux 5.18 they are
    /// unmarked, and stay.
    pub async fn remove_static(
        &self,
        interface: &Interface,
        addresses: &[Vip],
    ) -> Result<(), KernelError> {
        let assigned = self.list(interface).await?;
        let vips: Vec<_> = assigned
            .into_iter()
            .filter(|found| found.origin == Origin::Static)
            .map(|found| found.vip)
            .filter(|vip| addresses.iter().any(|other| other.is_same_address(vip)))
            .collect();
        self.delete(interface, &vips).await.map(drop)
    }

    /// Lists the addresses of `interface`, in the kernel's order.
    pub async fn list(&self, interface: &Interface) -> Result<Vec<AssignedAddress>, KernelError> {
        let messages = self.dump(interface).await?;
        Ok(messages.iter().filter_map(parse_address).collect())
    }

    async fn dump(&self, interface: &Interface) -> Result<Vec<AddressMessage>, KernelError> {
        let replies = self.dump_matching(|index| index == interface.index).await;
        replies.map_err(|error| {
            KernelError::new(
                format_args!("list the addresses of {}", interface.name),
                error,
            )
        })
    }

    /// Lists the addresses of the interfaces whose index `is_wanted` accepts.
    async fn dump_matching(
        &self,
        is_wanted: impl Fn(u32) -> bool,
    ) -> io::Result<Vec<AddressMessage>> {
        let select = |reply| {
            let RouteNetlinkMessage::NewAddress(address) = reply else {
                return None;
            };
            is_wanted(address.header.index).then_some(address)
        };

        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        self.netlink.dump(request, select).await
    }
}

/// Whether the address or its interface does not exist.
fn is_gone(error: &KernelError) -> bool {
    matches!(error.errno(), Some(libc::EADDRNOTAVAIL | libc::ENODEV))
}

/// Whether the kernel will keep refusing the address, for example because IPv6 is disabled on the
/// interface.
fn is_rejection(error: &KernelError) -> bool {
    use libc::{EACCES, EADDRNOTAVAIL, EAFNOSUPPORT, EINVAL, ENOBUFS, EOPNOTSUPP};
    matches!(
        error.errno(),
        Some(EACCES | EADDRNOTAVAIL | EAFNOSUPPORT | EINVAL | ENOBUFS | EOPNOTSUPP)
    )
}

/// Builds the message that identifies `vip` on the interface with this `index`.
fn base_message(index: u32, vip: Vip) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = address_family(Family::of(vip.address));
    message.header.prefix_len = vip.prefix_len;
    message.header.scope = AddressScope::from(vip.attributes.scope);
    message.header.index = index;
    // Behind a closed gate, duplicate address detection would take a second and receive nothing.
    message.header.flags = AddressHeaderFlags::NoDad;

    let peer = vip.attributes.peer.unwrap_or(vip.address);
    message.attributes = vec![
        AddressAttribute::Local(vip.address),
        AddressAttribute::Address(peer),
    ];
    message
}

/// Builds the request that adds `vip`: [`base_message`] plus the address's options. A deletion
/// omits the options, because it would fail if the label differed.
fn add_message(
    index: u32,
    vip: Vip,
    protocol: u8,
    lifetimes: Option<AddressCacheInfo>,
) -> RouteNetlinkMessage {
    let AddressAttributes {
        label,
        broadcast,
        flags,
        route_metric,
        ..
    } = vip.attributes;
    let flags = AddressFlags::NoDad | AddressFlags::from_bits_retain(flags);

    let mut message = base_message(index, vip);
    let attributes = &mut message.attributes;
    attributes.extend(lifetimes.map(AddressAttribute::CacheInfo));
    attributes.push(AddressAttribute::Flags(flags));
    attributes.push(AddressAttribute::Protocol(AddressProtocol::Other(protocol)));
    attributes.extend(label.map(|label| AddressAttribute::Label(label.to_string())));
    attributes.extend(broadcast.map(AddressAttribute::Broadcast));
    attributes.push(AddressAttribute::RoutePriority(route_metric));

    RouteNetlinkMessage::NewAddress(message)
}

/// Rounds `ttl` up to whole seconds, and adds one second.
fn lifetime_seconds(ttl: Duration) -> u32 {
    let rounded_up = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
    u32::try_from(rounded_up + 1).unwrap_or(MAX_FINITE_LIFETIME)
}

fn lifetimes(valid_seconds: u32, preferred_seconds: u32) -> AddressCacheInfo {
    let mut info = AddressCacheInfo::default();
    info.ifa_valid = valid_seconds;
    info.ifa_preferred = preferred_seconds;
    info
}

fn parse_address(message: &AddressMessage) -> Option<AssignedAddress> {
    let mut local = None;
    let mut address = None;
    let mut lifetime = None;
    for attribute in &message.attributes {
        if let AddressAttribute::Local(value) = attribute {
            local = Some(*value);
        } else if let AddressAttribute::Address(value) = attribute {
            address = Some(*value);
        } else if let AddressAttribute::CacheInfo(cache_info) = attribute {
            lifetime = (cache_info.ifa_valid != INFINITE_LIFETIME)
                .then(|| Duration::from_secs(cache_info.ifa_valid.into()));
        }
    }

    // IFA_ADDRESS holds the peer if there is one. IPv6 omits IFA_LOCAL otherwise.
    let local = local.or(address)?;
    let peer = address.filter(|address| *address != local);
    let attributes = AddressAttributes {
        peer,
        ..AddressAttributes::default()
    };
    let unusable = AddressHeaderFlags::Tentative | AddressHeaderFlags::DadFailed;

    Some(AssignedAddress {
        vip: Vip {
            address: local,
            prefix_len: message.header.prefix_len,
            attributes,
        },
        origin: Origin::of(message, lifetime),
        usable: !message.header.flags.intersects(unusable),
        lifetime,
    })
}

/// Returns `None` for a marked VIP, and if the interface no longer exists.
fn parse_host_address(message: &AddressMessage) -> Option<HostAddress> {
    let AssignedAddress {
        vip,
        origin,
        usable,
        ..
    } = parse_address(message)?;
    if origin == Origin::Vip {
        return None;
    }

    // For IPv6, the flag of a secondary address means `IFA_F_TEMPORARY`.
    let is_temporary = message.header.flags.contains(AddressHeaderFlags::Secondary);
    let is_transient = match vip.address {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || is_temporary,
    };

    let interface = if_indextoname(message.header.index).ok()?;
    Some(HostAddress {
        interface: interface.into_string().ok()?,
        address: IpNet::new(vip.address, vip.prefix_len).ok()?,
        usable,
        is_lasting: origin == Origin::Foreign && !is_transient,
        is_dynamic: !message.header.flags.contains(AddressHeaderFlags::Permanent),
    })
}

/// Whether this host can send from `address` to itself. That takes one route lookup and no packet,
/// and does not depend on `ip_nonlocal_bind`. It is also false if no socket can be opened.
pub fn is_local(address: IpAddr) -> bool {
    // IPv4 validates a bound source. IPv6 does not, but prefers the destination as the source.
    let source = match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    let find_source = || {
        let socket = UdpSocket::bind((source, 0))?;
        socket.connect((address, socket.local_addr()?.port()))?;
        socket.local_addr()
    };
    find_source().is_ok_and(|used| used.ip() == address)
}

/// Returns the IP address of a socket address, or `None` for another family.
pub fn ip_address(address: SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(ipv4) => Some(ipv4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

/// Returns those of `addresses` that no interface has. Blocks while it lists all addresses of the
/// host.
pub fn find_unassigned(addresses: impl Iterator<Item = IpAddr>) -> io::Result<Vec<IpAddr>> {
    let assigned: BTreeSet<_> = getifaddrs()?
        .filter_map(|entry| ip_address(entry.address?))
        .collect();

    // The whole loopback prefix is local.
    Ok(addresses
        .filter(|address| !address.is_loopback() && !assigned.contains(address))
        .collect())
}
