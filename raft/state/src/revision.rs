//! One revision of the replicated `cluster.toml`, from its proposal to the end of its trial.

use crate::primitives::{NodeId, WallTime, to_hex};
use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The SHA-256 of the text of a `cluster.toml`. It is displayed in hexadecimal.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[display("{}", to_hex(_0))]
pub struct ConfigDigest(pub [u8; 32]);

impl ConfigDigest {
    /// Returns the first eight hexadecimal digits.
    pub fn abbreviated(self) -> String {
        self.to_string().chars().take(8).collect()
    }
}

/// A revision of `cluster.toml` that is being added.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NewRevision {
    /// Must equal the number of the newest revision, or 0, so that concurrent changes cannot
    /// overwrite each other.
    pub previous: u64,
    /// The text that the proposer runs, unless it is a revision already. It is recorded before the
    /// new revision.
    pub local: Option<ConfigDigest>,
    /// Identifies the new text.
    pub digest: ConfigDigest,
    /// The user and the node, as `root@lb1`.
    pub author: String,
    /// The proposer's wall clock.
    pub time: WallTime,
    /// The conditions for keeping the revision.
    pub trial: Trial,
}

/// The conditions under which the leader confirms a pending revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Trial {
    /// The directors that validated the text. Each must install it and keep responding.
    pub directors: Vec<NodeId>,
    /// The instances of the new text that were served before. Each must be served again.
    pub vips: Vec<String>,
    /// For how long, in total, these conditions may be violated.
    pub tolerance: Duration,
    /// For how long they must hold without interruption.
    pub settle_time: Duration,
    /// If set, only an operator confirms the revision, and must do so within this time.
    pub confirm_within: Option<Duration>,
}

/// One version of `cluster.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revision {
    /// Starts at 1 and increases.
    pub number: u64,
    /// Identifies the text.
    pub digest: ConfigDigest,
    /// The user and node that created the revision, as `root@lb1`.
    pub author: String,
    /// The time of creation, by the wall clock of the author's node.
    pub time: WallTime,
    /// Whether the revision is in effect.
    pub status: RevisionStatus,
}

/// The stage of a revision.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RevisionStatus {
    /// A record of the local file that was in effect when the next revision was created. The file
    /// is never distributed.
    Local,
    /// In effect, and rolled back unless it passes this trial.
    Pending(Trial),
    /// Has passed its trial.
    Confirmed,
    /// Has failed its trial, for this reason.
    RolledBack(String),
    /// Was confirmed in one log, while another log confirmed a later revision.
    Lost,
}

impl Revision {
    /// Returns the trial if the revision is pending.
    pub fn trial(&self) -> Option<&Trial> {
        if let RevisionStatus::Pending(trial) = &self.status {
            Some(trial)
        } else {
            None
        }
    }

    /// Whether the revision has been in effect outside a trial, and was not lost.
    pub fn has_run(&self) -> bool {
        matches!(
            self.status,
            RevisionStatus::Local | RevisionStatus::Confirmed
        )
    }

    /// Whether both stem from the same command. Their numbers and stages can differ between logs.
    pub fn is_copy_of(&self, other: &Self) -> bool {
        self.digest == other.digest && self.time == other.time
    }

    /// Returns the last confirmed one of `revisions`.
    pub fn last_confirmed(revisions: &[Self]) -> Option<&Self> {
        revisions
            .iter()
            .rfind(|revision| revision.status == RevisionStatus::Confirmed)
    }
}
