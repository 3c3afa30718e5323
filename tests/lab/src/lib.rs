//! Test networks on one Linux machine, isolated from the machine's own network.
//!
//! Hosts are network namespaces ([`host`]) connected by user-space Ethernet switches ([`switch`]) that inject and count
//! faults. An [`observer`] in the LAN switch and UDP clients ([`client`]) record which hosts answer for the VIP, so
//! results do not depend on the logs of the system under test. The end-to-end tests, the benchmarks and the [`demo`]
//! use this crate. It starts the hamesh binary and does not link the daemon.

pub mod client;
pub mod cluster;
pub mod demo;
pub mod frame;
pub mod frr;
pub mod gated;
pub mod host;
mod lateness;
pub mod legacy;
pub mod metrics;
pub mod observer;
mod pcap;
pub mod sandbox;
pub mod scene;
pub mod status;
pub mod switch;
pub mod sys;
pub mod vm;
pub mod wait;
pub mod workdir;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The address all of it is about.
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
/// Prefix length of both networks.
pub const PREFIX: u8 = 24;
/// The address all of it is about where IPv6 is looked at.
pub const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x100);
/// Prefix length of the LAN's IPv6 network.
pub const PREFIX6: u8 = 64;
/// The VIP's virtual router.
pub const VRID: u8 = 51;
/// Advertisement interval in whole seconds, as keepalived's file wants it.
pub const ADVERT_SECONDS: u8 = 1;
/// Every host's interface on the LAN.
pub const LAN_NIC: &str = "eth0";
/// A director's interface on the mesh network.
pub const MESH_NIC: &str = "eth1";
/// A director's second interface on the LAN.
pub const SECOND_NIC: &str = "eth2";

/// A panic elsewhere leaves records that are still worth reading.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
