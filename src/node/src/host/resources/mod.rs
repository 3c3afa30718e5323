//! Resources: the systemd units, commands and OCF agents that run on the holder of a VIP.
//!
//! The supervisor runs them, so that they outlive a crash of the daemon, and stop when the lease
//! ends even if the daemon is frozen. Nothing fences them. They converge on the holder, because the
//! holder checks and repairs them.
//!
//! ```text
//! lease thread --lease events--> manager --> group --> agent     (supervisor)
//!      ^                            |
//!      +---------- client <--status-+                            (daemon)
//! ```
//!
//! `group` decides the next command for one instance, and `manager` derives each group's goal from
//! the lease events. Neither performs I/O. `task` runs their commands through `agent`.

mod agent;
mod client;
mod group;
mod manager;
mod status;
mod task;
#[cfg(test)]
mod tests;

pub use agent::check_installed;
pub use client::{follow_resources, stop_changed_resources, stop_resources};
pub use group::FAILURES_BEFORE_YIELD;
pub use status::{GroupStatus, ResourceFailure, ResourceState, ResourceStatus, Statuses};
pub use task::Resources;
