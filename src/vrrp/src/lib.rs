//! VRRPv3 (RFC 9568) and VRRPv2 (RFC 3768) with keepalived's extensions.
//!
//! This crate performs no I/O and reads no clock.
//!
//! [`advert`] validates received packets. [`router`] runs the election and decides when to request
//! the lease that a node needs in order to become MASTER. [`lan`] is not part of VRRP: it tests the
//! LAN with ARP and NDP probes.
//!
//! MASTER and BACKUP are keepalived's names for the Active and Backup states of RFC 9568. A
//! *member* is a node of this cluster; any other VRRP router is *external*.

pub mod address_lists;
pub mod advert;
pub mod ah;
pub mod arp;
pub mod checksum;
mod election;
pub mod hmac;
pub mod lan;
pub mod log_limiter;
pub mod mismatch;
pub mod ndp;
pub mod neighbour;
mod protocol;
#[cfg(test)]
mod rfc_tests;
pub mod router;
pub mod schedule;
pub mod statistics;
pub mod timing;
pub mod unicast;

pub use protocol::{
    Auth, LegacyPeers, MULTICAST_V4, MULTICAST_V6, OWNER_PRIORITY, PROTOCOL, Password, TTL,
    Version, multicast_group,
};
