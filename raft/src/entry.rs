//! What stands in the log, in our own words: on disk, on the wire and towards an observer.

use crate::command::{Command, Leadership};
use crate::membership::Membership;
use crate::state::State;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::sync::Arc;

/// A place in the log: the entry that `by` put at `index`. Two logs that share a position share all before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    /// The leadership that wrote the entry.
    pub leadership: Leadership,
    /// Counted from 0.
    pub index: u64,
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Its place in the log, counted from 0.
    pub index: u64,
    /// The leadership that wrote it.
    pub leadership: Leadership,
    /// What it says.
    pub payload: EntryPayload,
}

/// What an entry says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryPayload {
    /// Nothing: a new leader finds out with it what is committed.
    Blank,
    /// Something for [`State::apply`].
    Command(Arc<Command>),
    /// Who votes from here on.
    Membership(Membership),
}

/// The vote of this node: for whom, and whether that one is known to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vote {
    pub(crate) leadership: Leadership,
    pub(crate) committed: bool,
}

/// The state after `last`, in place of the entries up to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) last: Option<LogId>,
    pub(crate) membership: Membership,
    pub(crate) state: Arc<State>,
}

impl LogEntry {
    /// Where it stands.
    pub fn log_id(&self) -> LogId {
        LogId { leadership: self.leadership, index: self.index }
    }
}

impl PartialOrd for Vote {
    /// A later leadership is greater; of the same one, the won ballot.
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some((self.leadership, self.committed).cmp(&(other.leadership, other.committed)))
    }
}
