//! Resources: the systemd units, commands and OCF agents that run on the holder of a VIP.
//!
//! The supervisor runs them, so that they outlive a crash of the daemon, and stop when the lease
//! ends even if the daemon is frozen. Nothing fences them. Instead, a new holder waits until the
//! other directors have stopped them, and every director checks them periodically.
//!
//! ```text
//! lease thread --lease events--> manager --> group --> agent     (supervisor)
//!      ^                          |   ^
//!      |                  statuses|   |replies
//!      |                          v   |
//!      +---------------------- client, peers <--> other directors (daemon)
//! ```
//!
//! All decisions are made by the `manager`, which performs no I/O. It derives the goal of each
//! `group` from the lease events. A group selects the next `command`, records the result in a
//! `resource`, and delays the first start with a `barrier`. `task` runs the commands through
//! `agent`, which uses `ocf` and `unit`.

mod agent;
mod barrier;
mod client;
mod command;
mod group;
mod history;
mod manager;
mod ocf;
mod peers;
mod resource;
mod task;
#[cfg(test)]
mod tests;
mod unit;

pub use agent::{AgentFlaw, find_flaw, find_ocf_flaw, find_start_error};
pub use client::{follow_resources, stop_changed_resources, stop_resources};
pub use peers::{DeposedPeer, prepare_move, query_phase, serve_peers, survey_peers};
pub use resource::FAILURE_THRESHOLD;
pub use task::Resources;
