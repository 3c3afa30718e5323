//! The settings of the IPVS connection sync daemons.

use std::net::IpAddr;

/// The direction in which a sync daemon transfers connection entries.
#[derive(Clone, Copy, Debug, derive_more::Display, PartialEq, Eq)]
#[display(rename_all = "lowercase")]
pub enum SyncRole {
    /// Sends this director's connections.
    Master,
    /// Receives the connections of other directors.
    Backup,
}

/// A kernel thread that synchronises connections between directors. A namespace can have one for
/// each role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncDaemon {
    /// Whether it sends or receives.
    pub role: SyncRole,
    /// The interface for the multicast messages.
    pub interface: String,
    /// The sync ID. A backup accepts only messages with its ID, or all messages if its ID is 0.
    pub id: u8,
    /// The maximum payload in bytes. The default depends on the interface's MTU.
    pub maxlen: Option<u16>,
    /// The multicast group; 224.0.0.81 by default.
    pub group: Option<IpAddr>,
    /// The UDP port; 8848 by default.
    pub port: Option<u16>,
    /// The multicast TTL; 1 by default.
    pub ttl: Option<u8>,
}
