//! The combinations of VRRP options that tests run with.

use super::frame::Mac;
use super::{PREFIX, PREFIX6, VIP, VIP6, VRID};
use std::net::IpAddr;

/// The protocol options that all routers in a test share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VrrpVariant {
    /// The VRRP version, 2 or 3.
    pub version: u8,
    /// Use IPv6 instead of IPv4.
    pub ipv6: bool,
    /// Use the virtual MAC address.
    pub vmac: bool,
    /// Send advertisements by unicast instead of multicast.
    pub unicast: bool,
    /// The authentication method, for version 2 only.
    pub auth: Auth,
}

/// A VRRPv2 authentication method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Auth {
    /// No authentication.
    None,
    /// A cleartext password.
    Pass,
    /// The IP Authentication Header.
    Ah,
}

impl VrrpVariant {
    /// VRRPv3 over IPv4 multicast.
    pub const V3: Self = Self {
        version: 3,
        ipv6: false,
        vmac: false,
        unicast: false,
        auth: Auth::None,
    };
    /// VRRPv2 over IPv4 multicast, without authentication.
    pub const V2: Self = Self {
        version: 2,
        ..Self::V3
    };

    /// The password for [`Auth::Pass`] and [`Auth::Ah`].
    pub const PASSWORD: &'static str = "k4l1m3ra";

    /// The VIP of this address family.
    #[must_use]
    pub fn vip(self) -> IpAddr {
        if self.ipv6 { VIP6.into() } else { VIP.into() }
    }

    /// The prefix length of the VIP.
    #[must_use]
    pub fn prefix_len(self) -> u8 {
        if self.ipv6 { PREFIX6 } else { PREFIX }
    }

    /// The virtual MAC address (RFC 9568 section 7.3), if it is used.
    #[must_use]
    pub fn virtual_mac(self) -> Option<Mac> {
        self.vmac
            .then_some([0, 0, 0x5e, 0, if self.ipv6 { 2 } else { 1 }, VRID])
    }
}
