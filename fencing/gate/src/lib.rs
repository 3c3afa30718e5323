//! The gate: nftables rules that pass a VIP's traffic only while its lease is valid.
//!
//! A frozen or killed process cannot remove its VIPs, so the kernel has to enforce the lease. The
//! gate *guards* all configured VIPs. It is open for one of them while three conditions hold:
//!
//! 1. The VIP is *held* ([`Gate::hold`]).
//! 2. The wall clock is in one of the slots that [`Gate::arm`] has written. This covers a suspend,
//!    and a process that was paused while arming.
//! 3. The timeout of that slot has not expired. This covers a step of the wall clock.
//!
//! A closed gate drops:
//!
//! - packets for a VIP that this host would deliver, balance or translate;
//! - packets that get a VIP as their source on this host;
//! - ARP and neighbour discovery for a VIP, and VRRP advertisements with a priority above 0;
//! - all traffic of a device with a virtual MAC.
//!
//! IPVS services that belong to no VIP group need only conditions 2 and 3. The gate matches them by
//! address, protocol and port, or by firewall mark ([`GateConfig`]).
//!
//! For a VIP that is not held, the gate passes traffic to and from the holder, including routed and
//! bridged traffic. For a held VIP whose lease has ended, it drops that traffic too. It always
//! passes the packets that other directors forward to a local real server
//! ([`GateConfig::local_services`]). Once a VIP is released, it also passes the TCP resets of local
//! sockets, except on a virtual MAC device. `chains.rs` explains the rules.
//!
//! Limits: another process can change the tables before Linux 6.9 ([`Gate::is_intact`]), and on any
//! kernel once their [`OwnerSocket`] is closed. [`unfenced_flowtables`], XDP and tc programs bypass
//! the gate. So do packet sockets before Linux 5.16.

mod arming;
mod chains;
mod config;
mod conntrack;
mod datatype;
mod devices;
mod dump;
mod error;
mod expression;
mod flowtable;
mod frame;
mod handle;
mod host_firewall;
mod kube_proxy;
mod lock;
mod netlink;
mod owner;
mod requests;
mod sets;
mod table;
#[cfg(test)]
mod tests;
mod usage;
mod wall_clock;

pub use config::{GateConfig, ServiceEndpoint, VirtualMac};
pub use conntrack::delete_nat_mappings;
pub use dump::{is_mesh_untracked, unfenced_flowtables};
pub use error::{GateError, MAX_CHAIN_DEVICES};
pub use handle::{Gate, LockedRuleset};
pub use host_firewall::{ClientTraffic, HostChain, find_fin_dropper, find_translated};
pub use kube_proxy::find_service_addresses;
pub use owner::OwnerSocket;
pub use table::TABLE_NAME;
