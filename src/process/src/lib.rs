//! The two processes of `hamesh run`: the supervisor, which stays root, and its child, the daemon.
//!
//! The daemon sends the requests and reports of [`hamesh_node::host::privsep`] to the supervisor.
//! Both processes parse the same snapshot of the configuration files, and the supervisor limits the
//! requests to it. The supervisor also delivers notifications, on its `notify` thread.

#![expect(missing_docs, reason = "an internal crate, with no stable API")]

pub mod daemon;
#[cfg(test)]
mod golden_tests;
pub mod supervisor;
