//! The fields that ARP and NDP messages have in common.

use hamesh_model::address::Mac;
use std::net::IpAddr;

/// Six bytes in a request, which its target ignores and all other hosts on the LAN can read.
pub type Tag = [u8; 6];

/// A received ARP packet, neighbour solicitation or neighbour advertisement.
///
/// None of its fields is authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeighbourMessage {
    /// The sender's IP address. It is 0.0.0.0 in an ARP probe (RFC 5227).
    pub sender: IpAddr,
    /// The address that the message maps to `mac`: the target of a neighbour advertisement,
    /// otherwise `sender`.
    pub claimed: IpAddr,
    /// The sender's MAC address.
    pub mac: Mac,
    /// The address of the requester, if the message is a reply.
    pub reply_to: Option<IpAddr>,
    /// The address to resolve, if the message is a request that is not gratuitous.
    pub request_for: Option<IpAddr>,
    /// The tag of a request. In an ARP request from another program, it is arbitrary.
    pub tag: Option<Tag>,
}

/// Formats a MAC address as `00:00:5e:00:01:33`.
pub fn format_mac(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}
