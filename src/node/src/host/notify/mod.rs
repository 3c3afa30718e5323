//! Notifications about VRRP instances, sync groups, services and real servers: scripts, FIFOs and
//! mail.
//!
//! The formats are those of keepalived. Delivery has its own thread in the supervisor, so it never
//! delays a failover and survives a crash of the daemon.
//!
//! `client` is the daemon's side. In the supervisor, `notifier` turns events into actions, and
//! `task` performs them through `scripts` and `fifo`, once `leases` has confirmed that a MASTER
//! notification is still true. Mail goes back to the daemon, where `mail` sends it.
//! `transition_log` supplies the log of `keepalived.service`.

mod client;
mod fifo;
mod leases;
#[cfg(feature = "mail")]
mod mail;
mod notifier;
mod scripts;
mod task;
#[cfg(test)]
mod tests;
pub mod transition_log;

pub use client::{Notice, NotifyClient, follow_script_failures};
pub use fifo::{Fifo, FifoError, open_fifos};
pub use leases::LeaseTracker;
pub use scripts::run_lifecycle_script;
pub use task::{FinishReason, NotifyHandle};
