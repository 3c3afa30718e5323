//! Recognises an ARP or NDP proxy, which replies for addresses that it does not use.
//!
//! A proxy's reply for a VIP looks like that of a host which uses the VIP. A second probe
//! distinguishes them: it is broadcast for an address whose owner is known, and any other device
//! that replies to it is a proxy.
//!
//! The second probe must resemble the first, because a proxy may ignore some probes, such as those
//! without a sender (RFC 5227 section 2.1.1). The caller therefore sends both.

use hamesh_model::address::Mac;
use std::net::IpAddr;

/// A probe for an address whose owner is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxyTest {
    /// The address to probe. It belongs to a director, and is no VIP.
    pub address: IpAddr,
    /// The MAC address of the interface that has `address`.
    pub owner: Mac,
}

impl ProxyTest {
    /// Whether a reply that maps `address` to `mac` shows that `mac` is a proxy.
    pub fn reveals_proxy(self, address: IpAddr, mac: Mac) -> bool {
        address == self.address && mac != self.owner
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reply_in_the_name_of_the_owner_reveals_a_proxy() {
        let test = ProxyTest {
            address: [10, 0, 0, 1].into(),
            owner: [2; 6],
        };

        assert!(test.reveals_proxy(test.address, [4; 6]));
        assert!(!test.reveals_proxy(test.address, test.owner));
        assert!(!test.reveals_proxy([10, 0, 0, 100].into(), [4; 6]));
    }
}
