//! Notifications about VRRP instances, sync groups, services and real servers: scripts, FIFOs and mail.
//!
//! The formats are those of keepalived. Delivery has its own thread, so it never delays a failover.

mod fifo;
mod leases;
#[cfg(feature = "mail")]
mod mail;
mod notifier;
mod scripts;
mod task;
#[cfg(test)]
mod tests;

pub use fifo::{Fifo, FifoError, open_fifos};
pub use notifier::ServiceChange;
pub use scripts::{is_cold_start, run_lifecycle_script};
pub use task::NotifyHandle;
