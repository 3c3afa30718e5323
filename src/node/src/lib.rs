//! A running hamesh node: failover, load balancing, checks and cluster membership.
//!
//! This crate connects the state machines of the other crates to the kernel and the network.
//! `hamesh-admin` reports on it, and `hamesh-process` starts it. `src/README.md` describes the
//! architecture.

#![expect(missing_docs, reason = "an internal crate, with no stable API")]

pub mod balancing;
pub mod checks;
pub mod cluster;
pub mod failover;
pub mod host;
pub mod problem;
