//! BFD session settings (RFC 5880).

use std::net::IpAddr;
use std::time::Duration;

/// The value of [`BfdConfig::max_hops`] that disables the TTL check.
pub const ANY_HOPS: u8 = 255;
/// The default and minimum of [`BfdConfig::idle_tx`] (RFC 5880 section 6.8.3).
pub(crate) const BFD_IDLE_TX: Duration = Duration::from_secs(1);
/// The default of [`BfdConfig::ttl`] (RFC 5881 section 5).
pub(crate) const BFD_TTL: u8 = 255;

/// A BFD session (`[bfd.NAME]`, keepalived's `bfd_instance`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BfdConfig {
    /// The remote address.
    pub neighbour: IpAddr,
    /// The interface of a link-local neighbour.
    pub interface: Option<String>,
    /// The local address. By default the kernel selects it.
    pub source: Option<IpAddr>,
    /// The desired minimum transmit interval, 1 ms to 4294 s.
    pub min_tx: Duration,
    /// The required minimum receive interval, 1 ms to 4294 s.
    pub min_rx: Duration,
    /// Replaces `min_tx` while the session is not up. At least 1 s.
    pub idle_tx: Duration,
    /// The number of missed packets, at least 1, after which the neighbour declares a failure.
    pub multiplier: u8,
    /// Whether to wait for the neighbour's first packet before sending.
    pub passive: bool,
    /// The TTL or hop limit of outgoing packets. At least 1.
    pub ttl: u8,
    /// The number of routers that a received packet may have crossed. Packets that arrive with a
    /// TTL below `ttl - max_hops` are discarded.
    pub max_hops: u8,
    /// Whether to use multihop BFD (RFC 5883).
    pub multihop: bool,
}

impl BfdConfig {
    /// Returns the settings that distinguish this session from others. A reload keeps a session
    /// whose endpoints are unchanged.
    pub fn endpoints(&self) -> BfdEndpoints<'_> {
        BfdEndpoints {
            neighbour: self.neighbour,
            interface: self.interface.as_deref(),
            source: self.source,
            multihop: self.multihop,
        }
    }
}

/// The path that a BFD session monitors.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BfdEndpoints<'a> {
    neighbour: IpAddr,
    interface: Option<&'a str>,
    source: Option<IpAddr>,
    multihop: bool,
}
