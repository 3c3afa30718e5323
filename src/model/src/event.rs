//! Events that the director reports to the rest of the daemon.

use derive_more::Display;
use hamesh_fencing::clock::LeaseInstant;
use serde::{Deserialize, Serialize};

/// A change of a VRRP instance or sync group on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The instance or sync group that changed.
    pub subject: Subject,
    /// The change.
    pub kind: EventKind,
    /// The effective priority of an instance, 1 to 255. Always 0 for a sync group.
    pub priority: u8,
    /// The fencing token of this node's most recent lease for the subject, if it has held one.
    pub token: Option<u64>,
}

/// Identifies a VRRP instance or sync group by name.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// `[vip.NAME]`, or keepalived's `vrrp_instance`.
    #[display("vip.{_0}")]
    Instance(String),
    /// `[sync.NAME]`, or keepalived's `vrrp_sync_group`.
    #[display("sync.{_0}")]
    SyncGroup(String),
}

/// The type of an [`Event`]. `Display` gives keepalived's name for it.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[display(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum EventKind {
    /// The subject entered MASTER.
    Master,
    /// The subject entered BACKUP. CLAIMING is also reported as BACKUP.
    Backup,
    /// The subject entered FAULT.
    Fault,
    /// The daemon is stopping, or the director has been taken out of service.
    Stop,
    /// A reload removed the subject.
    Deleted,
    /// A MASTER received an advertisement with a lower priority.
    MasterRxLowerPri,
    /// The priority of a MASTER changed.
    MasterPriority,
    /// The priority of a BACKUP changed.
    BackupPriority,
}

impl EventKind {
    /// Whether the event is a state transition.
    pub fn is_transition(self) -> bool {
        !matches!(
            self,
            Self::MasterRxLowerPri | Self::MasterPriority | Self::BackupPriority
        )
    }
}

/// A change to this node's leases.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LeaseEvent {
    /// The subject is held under this fencing token. The token is 0 for an anycast group that is
    /// served without a quorum.
    Acquired(Subject, u64),
    /// All leases are valid until this deadline.
    Renewed(LeaseInstant),
    /// A planned move of the lease with this token waits for the subject's resources to stop.
    HandingOver(Subject, u64),
    /// The subject is no longer held.
    Released(Subject),
    /// No subject is held any longer.
    ReleasedAll,
}
