//! Failover for virtual IPs and load balancers: VRRP on the LAN, fenced by quorum leases.
//!
//! This crate connects the state machines of the other crates to the kernel, the network and the
//! operator. `src/README.md` describes the architecture. The library exists for the binary and its
//! tests, and has no stable API.

mod admin;
pub mod checks;
pub mod cluster;
pub mod commands;
mod failover;
#[cfg(test)]
mod golden_tests;
pub mod host;
mod process;
#[cfg(test)]
mod testing;
