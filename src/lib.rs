//! Failover for virtual IPs and load balancers: VRRP on the LAN, fenced by quorum leases.
//!
//! `src/README.md` describes the architecture. The library exists for the binary and its tests, and
//! has no stable API.

mod api;
pub mod bfd;
pub mod cli;
pub mod cluster;
pub mod config;
mod daemon;
pub mod director;
mod doctor;
mod failover;
#[cfg(test)]
mod golden_tests;
pub mod health;
pub mod history;
pub mod kernel;
pub mod lvs;
pub mod mesh;
pub mod model;
pub mod notify;
mod privsep;
pub mod rollout;
mod setup;
mod supervisor;
#[cfg(test)]
mod testing;
pub mod track;
pub mod vrrp;
