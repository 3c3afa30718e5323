//! Load balancing: decides which real servers receive traffic, and programs IPVS accordingly.
//!
//! ```text
//! configuration ─┐            results of other directors
//!                ▼                       ▼
//!              pools ── real servers ─► health ── desired services ─► lvs ─► kernel
//!                ▲                       ▲
//! commands, DNS ─┘                 check results
//! ```
//!
//! - [`pools`] combines the configured real servers with those from commands and DNS.
//! - [`health`] checks these servers. It combines the results of all directors into one *verdict*
//!   on each server, and derives the desired IPVS services from the verdicts.
//! - [`lvs`] keeps the kernel's IPVS table equal to the desired services whose lease this node
//!   holds.
//!
//! This crate has no connection to the cluster. Its caller, the module `balancing` of
//! `hamesh-node`, passes in the replicated state and the gossip of the other directors, and
//! publishes the results. The caller also delivers each [`ServiceChange`], and provides the
//! [`HostAccess`] of script, file and process checks.

pub mod health;
mod host_access;
pub mod lvs;
pub mod pools;
mod service_change;
#[cfg(test)]
mod testing;

pub use host_access::{DirectAccess, HostAccess};
pub use service_change::ServiceChange;
