//! The values that both the commands and their payloads are made of.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Identifies a node. Never reused: a machine that loses its disk joins again with a new ID.
#[derive(
    Clone,
    Copy,
    Debug,
    Display,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
)]
#[display("n{_0}")]
pub struct NodeId(pub u64);

/// One period of Raft leadership. It includes the node because openraft allows successive leaders
/// in one term.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// The leader.
    pub node: NodeId,
}

/// Time since the Unix epoch. Used for certificates and invitations, never for leases.
pub type WallTime = Duration;

/// Formats each byte as two lower-case hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
