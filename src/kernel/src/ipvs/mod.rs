//! Reads and programs IPVS over generic netlink.

mod attribute;
mod client;
mod codec;
mod connection_resync;
mod genetlink;
mod sync_daemon;
#[cfg(test)]
mod tests;

pub use client::{BATCH_SIZE, Ipvs};
pub use connection_resync::{resync_connections, send_connections};
pub use sync_daemon::{SyncDaemon, SyncRole};
