//! Log entries, votes and snapshots, as they are stored and sent.

use crate::codec::FormatLevel;
use crate::command::{Command, Leadership};
use crate::membership::Membership;
use crate::state::State;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Identifies a log entry. Two logs that contain the same ID are identical up to that entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    /// The leadership that wrote the entry.
    pub leadership: Leadership,
    /// The log index, starting at 0.
    pub index: u64,
}

/// An entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The log index, starting at 0.
    pub index: u64,
    /// The leadership that wrote the entry.
    pub leadership: Leadership,
    /// The content.
    pub payload: EntryPayload,
}

impl LogEntry {
    /// Returns the arguments for [`State::apply`], if this entry has a command.
    pub fn command(&self) -> Option<(u64, Leadership, &Command)> {
        let EntryPayload::Command(command) = &self.payload else {
            return None;
        };

        Some((self.index, self.leadership, command))
    }

    /// Returns the ID of this entry.
    pub fn log_id(&self) -> LogId {
        LogId {
            leadership: self.leadership,
            index: self.index,
        }
    }

    /// Returns the new format level of the cluster, if this entry raises it.
    pub fn raised_level(&self) -> Option<FormatLevel> {
        let EntryPayload::Command(command) = &self.payload else {
            return None;
        };

        if let Command::RaiseFormatLevel(level) = **command {
            Some(level)
        } else {
            None
        }
    }
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryPayload {
    /// The no-op that a new leader appends to commit the entries of earlier leaders.
    Blank,
    /// A command for [`State::apply`].
    Command(Arc<Command>),
    /// A change of voters or learners.
    Membership(Membership),
}

/// A Raft vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Serialize, Deserialize)]
pub struct Vote {
    /// The term and the candidate.
    pub leadership: Leadership,
    /// Whether a quorum has granted the vote.
    pub committed: bool,
}

/// The state after applying the log up to and including `last`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The last applied entry. `None` before the first one.
    pub last: Option<LogId>,
    /// The last applied membership.
    pub membership: Membership,
    /// The replicated state.
    pub state: Arc<State>,
}
