//! Protocol constants, and the settings that several VRRP modules share.

use hamesh_state::address::Family;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The IP protocol number of VRRP (RFC 9568 section 5.1.1.4).
pub const PROTOCOL: u8 = 112;

/// The VRRP multicast group for IPv4 (RFC 9568 section 5.1.1.2).
pub const MULTICAST_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);

/// The VRRP multicast group for IPv6 (RFC 9568 section 5.1.2.2).
pub const MULTICAST_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);

/// Returns the standard destination of advertisements.
pub const fn multicast_group(family: Family) -> IpAddr {
    match family {
        Family::V4 => IpAddr::V4(MULTICAST_V4),
        Family::V6 => IpAddr::V6(MULTICAST_V6),
    }
}

/// The required TTL or hop limit. It proves that a packet was not forwarded (RFC 9568 sections
/// 5.1.1.3 and 5.1.2.3).
pub const TTL: u8 = 255;

/// The priority of the address owner (RFC 9568 section 5.2.4).
pub const OWNER_PRIORITY: u8 = 255;

/// The VRRP version of a virtual router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Version {
    /// RFC 3768.
    V2,
    /// RFC 9568.
    V3,
}

impl Version {
    /// The value of the Version field.
    pub fn number(self) -> u8 {
        match self {
            Self::V2 => 2,
            Self::V3 => 3,
        }
    }
}

/// VRRPv2 authentication (RFC 2338 section 5.3.6).
///
/// It detects misconfiguration, but does not stop an attacker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Auth {
    /// Type 0: no authentication. VRRPv3 has no other type.
    #[default]
    None,
    /// Type 1: a password in clear text.
    Pass(Password),
    /// Type 2: an IPsec [authentication header](super::ah).
    Ah(Password),
}

/// A version 2 password or key: eight bytes, padded with zeros.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Password([u8; 8]);

impl Password {
    /// The maximum length in bytes.
    pub const MAX_LEN: usize = 8;

    /// Takes the first eight bytes of `text`, as keepalived does.
    pub fn truncated(text: &str) -> Self {
        let mut padded = [0; Self::MAX_LEN];
        for (slot, byte) in padded.iter_mut().zip(text.bytes()) {
            *slot = byte;
        }
        Self(padded)
    }

    /// The padded bytes.
    pub fn bytes(&self) -> &[u8; 8] {
        &self.0
    }
}

impl From<[u8; Self::MAX_LEN]> for Password {
    fn from(padded: [u8; Self::MAX_LEN]) -> Self {
        Self(padded)
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(..)")
    }
}

/// The external routers, such as keepalived hosts, that take part in the election.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LegacyPeers {
    /// Every router on the LAN, as in the RFC.
    #[default]
    Any,
    /// Only these addresses. Advertisements from other non-members are counted and ignored.
    Only(Vec<IpAddr>),
}

impl LegacyPeers {
    /// Whether advertisements from `source` affect the election.
    pub fn accepts(&self, source: IpAddr) -> bool {
        match self {
            Self::Any => true,
            Self::Only(peers) => peers.contains(&source),
        }
    }

    /// Whether all external routers are ignored.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Only(peers) if peers.is_empty())
    }
}
