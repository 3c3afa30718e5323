//! IP address families, and the network addresses of a member: one for each redundant link.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

/// An IP address family.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Family {
    /// IPv4.
    #[default]
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both families.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the family of `address`.
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the wildcard address, `0.0.0.0` or `::`.
    pub const fn unspecified(self) -> IpAddr {
        match self {
            Self::V4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            Self::V6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        }
    }
}

/// The maximum number of links of a node. Each link carries a copy of all mesh traffic.
pub const MAX_LINKS: usize = 4;
/// The maximum length of a host name in text form, without a final dot (RFC 1035 section 2.3.4).
const MAX_HOST_NAME_LEN: usize = 253;
const MAX_LABEL_LEN: usize = 63;

/// An invalid address or list of addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum AddressError {
    #[error("a node has 1 to {MAX_LINKS} addresses")]
    LinkCount,
    #[error("expected an IP address or a host name, and a port")]
    Syntax,
}

/// The addresses of a node's mesh endpoint, on 1 to [`MAX_LINKS`] links. The lease endpoint uses
/// the next port of each.
///
/// Two nodes communicate between the addresses that have the same position in their lists.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<LinkAddress>")]
pub struct MeshAddress(Vec<LinkAddress>);

impl MeshAddress {
    /// All links, in the order of `node.listen`.
    pub fn links(&self) -> &[LinkAddress] {
        &self.0
    }

    /// The first link, whose address identifies the node to QUIC.
    pub fn first(&self) -> &LinkAddress {
        &self.0[0]
    }

    /// The local address of each link.
    pub fn listen(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.iter().map(|link| link.listen)
    }

    /// The address that peers dial on each link.
    pub fn advertised(&self) -> impl Iterator<Item = &DialAddress> {
        self.0.iter().map(|link| &link.advertise)
    }
}

impl TryFrom<Vec<LinkAddress>> for MeshAddress {
    type Error = AddressError;

    fn try_from(links: Vec<LinkAddress>) -> Result<Self, AddressError> {
        if !(1..=MAX_LINKS).contains(&links.len()) {
            return Err(AddressError::LinkCount);
        }

        Ok(Self(links))
    }
}

/// A single link without NAT.
impl From<SocketAddr> for MeshAddress {
    fn from(listen: SocketAddr) -> Self {
        Self(vec![LinkAddress::direct(listen)])
    }
}

impl<I: Into<IpAddr>> From<(I, u16)> for MeshAddress {
    fn from(listen: (I, u16)) -> Self {
        SocketAddr::from(listen).into()
    }
}

/// Lists the advertised addresses.
impl fmt::Display for MeshAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses: Vec<_> = self.advertised().map(DialAddress::to_string).collect();
        f.write_str(&addresses.join(", "))
    }
}

/// A node's address on one link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LinkAddress {
    /// The address that the node binds. It distinguishes a clone from an original that advertises
    /// the same address.
    pub listen: SocketAddr,
    /// The address that peers dial.
    pub advertise: DialAddress,
}

impl LinkAddress {
    /// A link on which peers dial the address that the node binds.
    pub fn direct(listen: SocketAddr) -> Self {
        Self {
            listen,
            advertise: DialAddress::Ip(listen),
        }
    }
}

/// An IP address or a host name, with a port: `10.0.0.11:7112`, `[fd00::11]:7112` or
/// `lb1.example.com:7112`.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum DialAddress {
    /// An IP address and port.
    Ip(SocketAddr),
    /// A host name and port.
    #[display("{_0}:{_1}")]
    Name(String, u16),
}

impl DialAddress {
    /// The IP address and port, unless this is a host name.
    pub fn socket_address(&self) -> Option<SocketAddr> {
        if let Self::Ip(address) = self {
            Some(*address)
        } else {
            None
        }
    }

    /// The UDP port.
    pub fn port(&self) -> u16 {
        match self {
            Self::Ip(address) => address.port(),
            Self::Name(_, port) => *port,
        }
    }
}

impl FromStr for DialAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if let Ok(address) = text.parse() {
            return Ok(Self::Ip(address));
        }

        let (host, port) = text.rsplit_once(':').ok_or(AddressError::Syntax)?;
        if !is_host_name(host) {
            return Err(AddressError::Syntax);
        }

        let port = port.parse().map_err(|_| AddressError::Syntax)?;
        Ok(Self::Name(host.to_owned(), port))
    }
}

/// Whether `text` is a host name, with an optional final dot. Underscores are allowed, because SRV
/// names have them.
///
/// A mistyped IPv4 address is rejected, because its last label is a number (RFC 3696 section 2).
pub fn is_host_name(text: &str) -> bool {
    let name = text.trim_suffix('.');
    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        (1..=MAX_LABEL_LEN).contains(&label.len()) && label.chars().all(is_allowed)
    };

    let last_label = name.rsplit('.').next().unwrap_or_default();
    let ends_with_number = last_label.chars().all(|c| c.is_ascii_digit());
    name.len() <= MAX_HOST_NAME_LEN && name.split('.').all(is_label) && !ends_with_number
}

impl TryFrom<String> for DialAddress {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<DialAddress> for String {
    fn from(address: DialAddress) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn dial_address_needs_a_valid_host_and_a_port() {
        for text in ["10.0.0.1:7112", "[fd00::1]:7112", "w.example.com:7112"] {
            assert_eq!(text.parse::<DialAddress>().unwrap().to_string(), text);
        }
        for text in [
            "",
            ":7112",
            "w.example.com",
            "w:65536",
            "10.0.0.256:7112",
            "1O.0.0.1:7112",
            "w..example.com:7112",
            "fd00::1:7112",
            "w\n:7112",
        ] {
            assert_eq!(
                text.parse::<DialAddress>(),
                Err(AddressError::Syntax),
                "{text}"
            );
        }
    }

    #[test]
    fn decoding_checks_the_number_of_links() {
        for count in 0..=MAX_LINKS + 1 {
            let links = vec![LinkAddress::direct(([10, 0, 0, 1], 7112).into()); count];
            let decoded = codec::LOG
                .decode::<MeshAddress>(&codec::LOG.encode(codec::LEVELS.newest, &links), 1024);
            assert_eq!(decoded.is_ok(), (1..=MAX_LINKS).contains(&count), "{count}");
        }
    }
}
