//! Settings for unicast VRRP, a keepalived extension for networks without multicast.
//!
//! Peers may be behind routers, so a TTL of 255 is not required. Packets are checked against the
//! peer list instead.

use super::protocol::TTL;
use std::net::IpAddr;

/// The unicast settings of a virtual router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unicast {
    /// The peers. The list may include this router, so that all routers can share it.
    pub peers: Vec<Peer>,
    /// Whether to discard advertisements from addresses that are not in `peers`.
    pub check_source: bool,
    /// The TTL or hop limit of sent packets.
    pub ttl: u8,
}

/// A unicast peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The peer's address, for both sending and receiving.
    pub address: IpAddr,
    /// The lowest accepted TTL or hop limit. Use 255 for a peer on the same LAN.
    pub min_ttl: u8,
    /// The highest accepted TTL or hop limit.
    pub max_ttl: u8,
}

impl From<IpAddr> for Peer {
    /// Accepts any TTL.
    fn from(address: IpAddr) -> Self {
        Self {
            address,
            min_ttl: 0,
            max_ttl: u8::MAX,
        }
    }
}

impl Unicast {
    /// Creates settings that check the source address and send with TTL 255.
    pub fn new(peers: impl IntoIterator<Item = Peer>) -> Self {
        Self {
            peers: peers.into_iter().collect(),
            check_source: true,
            ttl: TTL,
        }
    }

    /// The addresses of all peers except `source`.
    pub fn destinations(&self, source: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.peers
            .iter()
            .map(|peer| peer.address)
            .filter(move |peer| *peer != source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_address_is_not_a_destination() {
        let unicast = Unicast::new([2, 3].map(|last| Peer::from(IpAddr::from([10, 0, 0, last]))));
        assert_eq!(
            unicast
                .destinations([10, 0, 0, 2].into())
                .collect::<Vec<_>>(),
            [IpAddr::from([10, 0, 0, 3])]
        );
    }
}
