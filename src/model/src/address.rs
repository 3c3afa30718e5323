//! Interface addresses and their attributes.

use derive_more::Display;
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

/// An Ethernet address.
pub type Mac = [u8; 6];

/// Formats addresses for a message, separated by commas.
pub fn format_addresses(addresses: &[IpAddr]) -> String {
    let addresses: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
    addresses.join(",")
}

/// Whether `net` has a network and a broadcast address. IPv6 subnets have neither, nor does a /31
/// or /32 (RFC 3021).
pub fn has_broadcast(net: IpNet) -> bool {
    net.addr().is_ipv4() && net.prefix_len() < 31
}

/// Whether `ip` is in `fe80::/10`.
pub fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// An address to assign to an interface.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[display("{address}/{prefix_len}")]
pub struct Vip {
    /// The address.
    pub address: IpAddr,
    /// The prefix length: at most 32 for IPv4 and 128 for IPv6.
    pub prefix_len: u8,
    /// Options that apply when the address is added.
    pub attributes: AddressAttributes,
}

impl Vip {
    /// Creates an address with default attributes.
    pub fn new(address: IpAddr, prefix_len: u8) -> Self {
        Self {
            address,
            prefix_len,
            attributes: AddressAttributes::default(),
        }
    }

    /// The network that contains the address.
    pub fn network(&self) -> IpNet {
        self.with_prefix().trunc()
    }

    fn with_prefix(&self) -> IpNet {
        IpNet::new(self.address, self.prefix_len).unwrap_or(self.address.into())
    }

    /// Whether the kernel treats both as the same address.
    pub fn is_same_address(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }

    /// Returns the parts by which the kernel distinguishes the addresses of one interface.
    pub fn identity(&self) -> AddressIdentity {
        match self.address {
            IpAddr::V4(_) => AddressIdentity {
                prefix: self.with_prefix(),
                peer: self.attributes.peer,
            },
            IpAddr::V6(_) => AddressIdentity {
                prefix: self.address.into(),
                peer: None,
            },
        }
    }
}

impl From<IpNet> for Vip {
    fn from(net: IpNet) -> Self {
        Self::new(net.addr(), net.prefix_len())
    }
}

/// The kernel's key for an address on an interface.
///
/// For IPv4, it consists of the address, prefix length and peer. IPv6 uses only the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressIdentity {
    prefix: IpNet,
    peer: Option<IpAddr>,
}

/// The options of `ip address add`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressAttributes {
    /// The remote end of a point-to-point link. The prefix length then applies to the peer.
    pub peer: Option<IpAddr>,
    /// The label. Defaults to the interface name.
    pub label: Option<Label>,
    /// The scope: 0 is global, 253 link and 254 host.
    pub scope: u8,
    /// The broadcast address.
    pub broadcast: Option<Ipv4Addr>,
    /// A combination of [`FLAGS`].
    pub flags: u32,
    /// Whether the kernel may select the address as a source address. With `None`, it may select an
    /// IPv4 VIP but not an IPv6 VIP.
    pub preferred: Option<bool>,
    /// The metric of the route to the address's network, or 0 for the kernel's default. It is derived
    /// from the host, and is not part of a configuration.
    pub route_metric: u32,
}

/// Uses the syntax of `ip address`, with a space before each option.
impl fmt::Display for AddressAttributes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            peer,
            label,
            scope,
            broadcast,
            flags,
            preferred,
            route_metric: _,
        } = self;

        if let Some(peer) = peer {
            write!(f, " peer {peer}")?;
        }
        if let Some(broadcast) = broadcast {
            write!(f, " brd {broadcast}")?;
        }
        if *scope > 0 {
            write!(f, " scope {scope}")?;
        }
        if let Some(label) = label {
            write!(f, " label {label}")?;
        }

        for (keyword, flag) in FLAGS {
            if flags & flag != 0 {
                write!(f, " {keyword}")?;
            }
        }

        match preferred {
            Some(true) => f.write_str(" preferred_lft forever"),
            Some(false) => f.write_str(" preferred_lft 0"),
            None => Ok(()),
        }
    }
}

/// `IFA_F_NOPREFIXROUTE`: the kernel adds no route to the address's network.
pub const NO_PREFIX_ROUTE: u32 = 0x200;

/// The supported `IFA_F_*` flags, with their `ip address` keywords.
pub const FLAGS: [(&str, u32); 4] = [
    ("home", 0x10),
    ("mngtmpaddr", 0x100),
    ("noprefixroute", NO_PREFIX_ROUTE),
    ("autojoin", 0x400),
];

/// The maximum length of a label in bytes: `IFNAMSIZ` without the final NUL.
const MAX_LABEL_LEN: usize = 15;

/// An address label such as `eth0:vip`, padded with zeros.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Label([u8; MAX_LABEL_LEN]);

impl Label {
    /// Returns `None` if `text` is empty, exceeds 15 bytes or contains a NUL.
    pub fn new(text: &str) -> Option<Self> {
        if text.is_empty() || text.contains('\0') {
            return None;
        }

        let mut label = [0; MAX_LABEL_LEN];
        label
            .get_mut(..text.len())?
            .copy_from_slice(text.as_bytes());
        Some(Self(label))
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.0.split(|byte| *byte == 0).next().unwrap_or_default();
        f.write_str(str::from_utf8(bytes).unwrap_or_default())
    }
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Label({self})")
    }
}

/// Identifies a network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    /// The interface's index.
    pub index: u32,
    /// The interface's name.
    pub name: String,
}
