//! The requests that nodes exchange about revisions, and their replies.

use hamesh_raft::command::{ConfigDigest, GroupName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Validates a text without keeping it. The reply is a [`NodeCheck`].
    Check(String),
    /// Delivers the text of the revision that the sender is about to propose. The reply is `()`.
    Stage(String),
    /// Requests the running text if it has this digest. The reply is a [`RunningText`].
    Running(ConfigDigest),
    /// Requests the text of any revision. The reply is an `Option<String>`.
    Stored(ConfigDigest),
    /// The reply is a [`NodeReport`].
    Report,
}

/// The effect that a valid text would have on one director.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeCheck {
    /// Whether the director already runs exactly this text.
    pub is_running: bool,
    /// A summary, as `hamesh reload` prints it.
    pub changes: String,
    /// The instances of the new text, by name.
    pub vips: BTreeMap<String, VipCheck>,
    /// The instances that the director serves, and whose name and addresses the new text lacks.
    pub removed: Vec<String>,
    /// The sync groups that the new text adds.
    pub added_sync_groups: Vec<GroupName>,
    /// The longest time in which an instance normally finds a new holder.
    pub takeover_time: Duration,
    /// The longest time in which a tracker detects a failure.
    pub detection_time: Duration,
}

/// One instance of a new text on one director.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VipCheck {
    /// The name of its lease.
    pub group: GroupName,
    /// Whether the director now serves an instance of this name, or one of its addresses.
    pub is_served: bool,
    /// Whether the running configuration gives the director a priority.
    pub had_priority: bool,
    /// Includes the current weights of the trackers that remain.
    pub priority: Option<u8>,
    pub nopreempt: bool,
    /// Why the instance would be in FAULT.
    pub fault: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RunningText {
    /// `None` if the director runs another text.
    pub text: Option<String>,
    /// The last confirmed revision that the director has installed.
    pub installed: u64,
}

/// A director's state during a trial.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeReport {
    pub attempt: Option<Attempt>,
    /// The instances that this director or an external MASTER serves.
    pub served: BTreeSet<String>,
}

/// The result of installing a pending revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    pub revision: u64,
    pub error: Option<String>,
}
