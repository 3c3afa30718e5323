//! Maps between a member's addresses on redundant links and the single address under which QUIC
//! knows the member, its *alias*.
//!
//! A datagram for an alias is sent once on every link ([`PathTable::destinations`]). The source of
//! a received datagram is translated back into the alias ([`PathTable::receive`]).
//!
//! The alias is the first advertised address. If that is a host name, the alias is a reserved
//! address that never appears on the network, so connections are independent of name resolution.

use crate::address::{DialAddress, LinkAddress, MeshAddress};
use crate::command::NodeId;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long a link stays up without a datagram. Keep-alives are sent every second.
const LINK_TIMEOUT: Duration = Duration::from_millis(2500);
/// The discard-only prefix 100::/64 (RFC 6666).
const IPV6_ALIAS_PREFIX: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0);
/// The port of a reserved alias. It is arbitrary, but quinn does not dial port 0.
const RESERVED_ALIAS_PORT: u16 = 1;

/// The result of the last successful lookup of each link that advertises a host name.
#[derive(Clone, Debug, Default)]
pub struct ResolvedNames(pub BTreeMap<LinkAddress, SocketAddr>);

impl ResolvedNames {
    /// The address to dial for `link`, or `None` if its name has never been resolved.
    pub fn address_of(&self, link: &LinkAddress) -> Option<SocketAddr> {
        link.advertise
            .socket_address()
            .or_else(|| self.0.get(link).copied())
    }
}

/// The state of one link between this node and a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkState {
    /// The member's advertised address on this link.
    pub address: DialAddress,
    /// Whether a datagram has arrived from that address within the last 2.5 s.
    pub up: bool,
    /// The time since the last datagram from that address, if one has arrived.
    pub silence: Option<Duration>,
}

/// One link to one member.
#[derive(Debug)]
struct Path {
    node: NodeId,
    /// The index of the link, and of the local socket.
    link: usize,
    alias: SocketAddr,
    advertised: DialAddress,
    /// The address that datagrams are sent to. `None` while the host name is unresolved, or if the
    /// address belongs to another member.
    remote: Option<SocketAddr>,
    /// The link counts as up until this time, in milliseconds.
    up_until: AtomicU64,
}

/// The paths from one endpoint to all members. Times are measured from any fixed instant.
#[derive(Debug)]
pub struct PathTable {
    local: NodeId,
    /// The address of the local socket on each link.
    listen: Vec<SocketAddr>,
    /// Maps a mesh address to the address of this kind of endpoint.
    endpoint_address: fn(SocketAddr) -> SocketAddr,
    members: BTreeMap<NodeId, MeshAddress>,
    names: ResolvedNames,
    paths: Vec<Path>,
}

impl PathTable {
    /// A table without members, for the node `local` with one socket at each address of `listen`.
    pub fn new(
        local: NodeId,
        listen: Vec<SocketAddr>,
        endpoint_address: fn(SocketAddr) -> SocketAddr,
    ) -> Self {
        Self {
            local,
            listen,
            endpoint_address,
            members: BTreeMap::new(),
            names: ResolvedNames::default(),
            paths: Vec::new(),
        }
    }

    /// Whether `members` equals the registered addresses.
    pub fn has_members(&self, members: &BTreeMap<NodeId, MeshAddress>) -> bool {
        self.members == *members
    }

    /// Replaces the registered addresses, which include those of the local node.
    pub fn set_members(&mut self, members: BTreeMap<NodeId, MeshAddress>) {
        self.members = members;
        self.rebuild();
    }

    /// Replaces the addresses of the advertised host names.
    pub fn set_names(&mut self, names: ResolvedNames) {
        self.names = names;
        self.rebuild();
    }

    /// Recomputes the paths from the members and the resolved names. A path whose remote address is
    /// unchanged keeps its link state.
    fn rebuild(&mut self) {
        // An added link is used only once it is registered, so that the peers know its address.
        let registered = self
            .members
            .get(&self.local)
            .map_or(usize::MAX, |address| address.links().len());

        let mut paths = Vec::<Path>::new();
        for link in 0..self.listen.len().min(registered) {
            for (&node, address) in self.members.iter().filter(|(node, _)| **node != self.local) {
                let Some(link_address) = address.links().get(link) else {
                    continue;
                };

                let alias = self.alias(node, address);
                let mut remote = self
                    .names
                    .address_of(link_address)
                    .map(self.endpoint_address);
                if remote.is_some_and(|remote| self.is_claimed(remote, alias, &paths)) {
                    remote = None;
                }

                let up_until = self
                    .paths
                    .iter()
                    .find(|old| old.node == node && old.link == link && old.remote == remote)
                    .map_or(0, |old| old.up_until.load(Ordering::Relaxed));
                paths.push(Path {
                    node,
                    link,
                    alias,
                    advertised: link_address.advertise.clone(),
                    remote,
                    up_until: AtomicU64::new(up_until),
                });
            }
        }

        self.paths = paths;
    }

    /// Whether `remote` belongs to a member with an alias other than `alias`.
    ///
    /// A source address has only one alias, and a member cannot take over the alias of another.
    fn is_claimed(&self, remote: SocketAddr, alias: SocketAddr, paths: &[Path]) -> bool {
        let is_other_alias = remote != alias
            && self
                .members
                .iter()
                .any(|(node, address)| self.alias(*node, address) == remote);

        is_other_alias
            || paths
                .iter()
                .any(|path| path.remote == Some(remote) && path.alias != alias)
    }

    /// The address under which QUIC knows a member.
    pub fn alias(&self, node: NodeId, address: &MeshAddress) -> SocketAddr {
        if let Some(first) = address.first().advertise.socket_address() {
            return (self.endpoint_address)(first);
        }

        // Embed the node ID in a reserved prefix, 0.0.0.0/8 or 100::/64 (RFC 6890). quinn dials
        // only the family of the first socket, so the alias must have that family.
        let [.., a, b, c] = node.0.to_be_bytes();
        let ip: IpAddr = match self.listen.first() {
            Some(SocketAddr::V6(_)) => {
                Ipv6Addr::from_bits(IPV6_ALIAS_PREFIX.to_bits() | u128::from(node.0)).into()
            }
            Some(SocketAddr::V4(_)) | None => Ipv4Addr::new(0, a, b, c).into(),
        };
        SocketAddr::new(ip, RESERVED_ALIAS_PORT)
    }

    /// Returns the link index and the remote address for each copy of a datagram that QUIC sends to
    /// `destination`. Returns `None` if `destination` is not an alias.
    pub fn destinations(
        &self,
        destination: SocketAddr,
    ) -> Option<impl Iterator<Item = (usize, SocketAddr)>> {
        let mut paths = self
            .paths
            .iter()
            .filter(move |path| path.alias == destination)
            .peekable();
        paths.peek()?;

        Some(paths.filter_map(|path| Some((path.link, path.remote?))))
    }

    /// Records a datagram from `source`, and returns the source address for QUIC.
    pub fn receive(&self, source: SocketAddr, now: Duration) -> SocketAddr {
        let mut alias = source;
        for path in self.paths_at(source) {
            path.up_until
                .store(millis(now + LINK_TIMEOUT), Ordering::Relaxed);
            alias = path.alias;
        }
        alias
    }

    /// Returns the alias of the member at `address`, or else `address`.
    pub fn to_alias(&self, address: SocketAddr) -> SocketAddr {
        self.paths_at(address)
            .next()
            .map_or(address, |path| path.alias)
    }

    /// Returns the first known network address for an alias, and any other address unchanged.
    pub fn to_network(&self, address: SocketAddr) -> Option<SocketAddr> {
        match self.destinations(address) {
            Some(mut copies) => copies.next().map(|(_, remote)| remote),
            None => Some(address),
        }
    }

    /// Whether `ip` belongs to an alias or to a link of a member.
    pub fn is_member_ip(&self, ip: IpAddr) -> bool {
        self.paths.iter().any(|path| {
            path.alias.ip() == ip || path.remote.is_some_and(|remote| remote.ip() == ip)
        })
    }

    /// The links to each member, in the order of `node.listen`.
    pub fn links(&self, now: Duration) -> BTreeMap<NodeId, Vec<LinkState>> {
        let mut links = BTreeMap::<_, Vec<_>>::new();
        for path in &self.paths {
            let up_until = Duration::from_millis(path.up_until.load(Ordering::Relaxed));
            let received_at = up_until.checked_sub(LINK_TIMEOUT);
            links.entry(path.node).or_default().push(LinkState {
                address: path.advertised.clone(),
                up: now < up_until,
                silence: received_at.map(|time| now.saturating_sub(time)),
            });
        }
        links
    }

    /// Returns the paths whose remote address is `address`, ignoring the IPv6 scope and flow label.
    fn paths_at(&self, address: SocketAddr) -> impl Iterator<Item = &Path> {
        let is_equal = move |remote: SocketAddr| {
            (remote.ip(), remote.port()) == (address.ip(), address.port())
        };
        self.paths
            .iter()
            .filter(move |path| path.remote.is_some_and(is_equal))
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::LinkAddress;

    fn ip(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn address(advertised: &[&str]) -> MeshAddress {
        let link = |text: &&str| LinkAddress {
            listen: ip("192.168.0.2:1"),
            advertise: text.parse().unwrap(),
        };
        advertised
            .iter()
            .map(link)
            .collect::<Vec<_>>()
            .try_into()
            .unwrap()
    }

    const LOCAL: &[&str] = &["10.0.0.1:1", "10.1.0.1:1"];
    const PEER: &[&str] = &["10.0.0.2:1", "10.1.0.2:1"];

    /// The table of node 1, which listens on [`LOCAL`].
    fn table(members: &[&[&str]]) -> PathTable {
        let mut table = PathTable::new(
            NodeId(1),
            LOCAL.iter().copied().map(ip).collect(),
            |address| address,
        );
        table.set_members(
            (1..)
                .map(NodeId)
                .zip(members.iter().copied().map(address))
                .collect(),
        );
        table
    }

    fn copies(table: &PathTable, alias: SocketAddr) -> Vec<(usize, SocketAddr)> {
        table.destinations(alias).unwrap().collect()
    }

    #[test]
    fn datagram_is_copied_to_the_links_that_both_nodes_have_registered() {
        let both = [(0, ip(PEER[0])), (1, ip(PEER[1]))];
        assert_eq!(copies(&table(&[LOCAL, PEER]), ip(PEER[0])), both);
        assert_eq!(
            copies(
                &table(&[LOCAL, &[PEER[0], PEER[1], "10.2.0.2:1"]]),
                ip(PEER[0])
            ),
            both
        );
        assert_eq!(copies(&table(&[LOCAL, &PEER[..1]]), ip(PEER[0])), both[..1]);
        assert_eq!(copies(&table(&[&LOCAL[..1], PEER]), ip(PEER[0])), both[..1]);
        assert!(
            table(&[LOCAL, PEER])
                .destinations(ip("10.0.0.2:2"))
                .is_none()
        );
    }

    #[test]
    fn link_is_up_until_the_timeout_after_its_last_datagram() {
        let mut table = table(&[LOCAL, PEER]);
        let states = |table: &PathTable, now| {
            table.links(now)[&NodeId(2)]
                .iter()
                .map(|link| link.up)
                .collect::<Vec<_>>()
        };
        assert_eq!(table.receive(ip(PEER[1]), Duration::ZERO), ip(PEER[0]));
        assert_eq!(
            table.receive(ip("10.0.0.2:2"), Duration::ZERO),
            ip("10.0.0.2:2")
        );
        table.set_names(ResolvedNames::default());
        assert_eq!(states(&table, LINK_TIMEOUT / 2), [false, true]);
        assert_eq!(states(&table, LINK_TIMEOUT), [false, false]);
    }

    #[test]
    fn alias_of_a_name_is_independent_of_its_address() {
        let (mut table, named) = (
            table(&[LOCAL, &["w.example:1", PEER[1]]]),
            address(&["w.example:1"]),
        );
        let alias = table.alias(NodeId(2), &named);
        assert_eq!(copies(&table, alias), [(1, ip(PEER[1]))]);
        for resolved in [ip("192.0.2.1:1"), ip("192.0.2.2:1")] {
            table.set_names(ResolvedNames([(named.first().clone(), resolved)].into()));
            assert_eq!(copies(&table, alias), [(0, resolved), (1, ip(PEER[1]))]);
            assert_eq!(
                (table.to_alias(resolved), table.to_network(alias)),
                (alias, Some(resolved))
            );
        }
    }

    #[test]
    fn member_cannot_claim_the_first_address_of_another() {
        let table = table(&[LOCAL, &["10.0.0.9:1", PEER[0]], PEER]);
        assert_eq!(table.to_alias(ip(PEER[0])), ip(PEER[0]));
        assert_eq!(copies(&table, ip("10.0.0.9:1")), [(0, ip("10.0.0.9:1"))]);
    }
}
