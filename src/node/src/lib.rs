//! A running hamesh node: the supervisor, the daemon and its API.
//!
//! This crate connects the state machines of the other crates to the kernel and the network.
//! `src/README.md` describes the architecture. It exists for the `hamesh` binary and its tests, and
//! has no stable API.

#[expect(missing_docs, reason = "public only for the commands")]
pub mod admin;
pub mod balancing;
pub mod checks;
pub mod cluster;
#[expect(missing_docs, reason = "public only for the commands")]
pub mod failover;
#[cfg(test)]
mod golden_tests;
pub mod host;
pub mod problem;
#[expect(missing_docs, reason = "public only for the commands")]
pub mod process;
#[cfg(test)]
mod testing;
