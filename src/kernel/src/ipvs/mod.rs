//! Reads and programs IPVS over generic netlink.
//!
//! [`Ipvs`] is the client. `codec` converts its requests and replies to and from the attributes of
//! `attribute`, and `genetlink` carries them. `connection_resync` uses no netlink: it sends
//! messages of the connection sync protocol over UDP.

mod attribute;
mod client;
mod codec;
mod connection_resync;
mod genetlink;
mod sync_daemon;
#[cfg(test)]
mod tests;

pub use client::{BATCH_SIZE, Ipvs};
pub use codec::{ServerEntry, ServiceEntry};
pub use connection_resync::{
    count_udp_flows, resync_connections, send_connections, send_recent_closes,
};
pub use sync_daemon::{SyncDaemon, SyncRole};
