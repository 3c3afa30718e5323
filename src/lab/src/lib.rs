//! Test networks on one Linux machine, isolated from the machine's own network.
//!
//! Hosts are network namespaces ([`host`]) connected by user-space Ethernet switches ([`switch`])
//! that inject and count faults. An [`observer`] in the LAN switch and UDP clients ([`client`])
//! record which hosts answer for the VIP, so results do not depend on the logs of the system under
//! test. The end-to-end tests, the benchmarks and the [`demo`] use this crate. It starts the hamesh
//! binary and does not link the daemon. [`racks`] is a second, routed network.

pub mod bridge;
pub mod busy_connection;
pub mod client;
pub mod cluster;
pub mod container;
pub mod demo;
pub mod disk;
pub mod frame;
pub mod frr;
pub mod gate_fixture;
pub mod guest;
pub mod host;
pub mod idle_connections;
pub mod keepalived;
mod lateness;
pub mod metrics;
pub mod neighbours;
pub mod observer;
mod pcap;
pub mod push_stream;
pub mod racks;
pub mod ruleset;
pub mod sandbox;
pub mod status;
pub mod switch;
pub mod sys;
pub mod tcp_client;
pub mod topology;
pub mod usage;
pub mod variant;
pub mod vm;
pub mod wait;
pub mod workdir;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The name of the VIP group.
pub const GROUP: &str = "web";
/// The VIP of IPv4 tests.
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
/// The IPv4 prefix length of the LAN and the mesh network.
pub const PREFIX: u8 = 24;
/// The VIP of IPv6 tests.
pub const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x100);
/// The IPv6 prefix length of the LAN.
pub const PREFIX6: u8 = 64;
/// The VIP's virtual router ID.
pub const VRID: u8 = 51;
/// The advertisement interval.
pub const ADVERT_SECONDS: u8 = 1;
/// Every host's interface on the LAN.
pub const LAN_NIC: &str = "eth0";
/// A director's interface on the mesh network.
pub const MESH_NIC: &str = "eth1";
/// A director's second interface on the LAN.
pub const SECOND_NIC: &str = "eth2";

/// Ignores poisoning, because the recorded data helps to diagnose the panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
