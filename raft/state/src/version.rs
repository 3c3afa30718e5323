//! Orders the changes of one setting, also across logs.
//!
//! A [`Version`] is a version vector (Parker et al., "Detection of Mutual Inconsistency in
//! Distributed Systems", 1983). Its writers are the Raft leaders, because the entries of one leader
//! in one epoch form a single sequence.

use crate::primitives::Leadership;
use serde::{Deserialize, Serialize};

/// How many writers a version remembers. A change by a forgotten writer counts as concurrent, so
/// the limit can cause a needless warning, but never a silent loss.
const MAX_WRITERS: usize = 16;

/// The place of a log entry. Of two concurrent changes, the one with the greater position wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The first token of the entry's epoch.
    pub epoch: u64,
    /// The leadership that wrote the entry.
    pub leadership: Leadership,
    /// The log index.
    pub index: u64,
}

impl Position {
    /// Stands for the restore of a backup that began the epoch `first_token`. No leader has term 0,
    /// so this precedes every entry.
    pub(crate) fn of_restore(first_token: u64) -> Self {
        Self {
            epoch: 0,
            leadership: Leadership::default(),
            index: first_token,
        }
    }

    fn has_writer_of(self, other: Self) -> bool {
        self.epoch == other.epoch && self.leadership == other.leadership
    }
}

/// The last change of a setting by each writer. The change that is in effect comes last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Version(Vec<Position>);

impl Version {
    /// The position of the change that is in effect, or `None` if there has been no change.
    pub fn current(&self) -> Option<Position> {
        self.0.last().copied()
    }

    /// Whether the change at `position` is in effect, or has been replaced knowingly.
    pub fn includes(&self, position: Position) -> bool {
        self.0
            .iter()
            .any(|known| known.has_writer_of(position) && known.index >= position.index)
    }

    /// Records a change at `position`.
    pub(crate) fn advance(&mut self, position: Position) {
        self.0.retain(|known| !known.has_writer_of(position));
        self.0.push(position);

        let excess = self.0.len().saturating_sub(MAX_WRITERS);
        self.0.drain(..excess);
    }

    /// Records that the changes of `replaced` are no longer in effect.
    pub(crate) fn absorb(&mut self, replaced: &Self) {
        for &position in replaced.0.iter().rev() {
            if !self.includes(position) {
                self.0.retain(|known| !known.has_writer_of(position));
                self.0.insert(0, position);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(epoch: u64, term: u64, index: u64) -> Position {
        Position {
            epoch,
            leadership: Leadership {
                term,
                ..Leadership::default()
            },
            index,
        }
    }

    #[test]
    fn version_includes_only_earlier_entries_of_its_writers() {
        let mut version = Version::default();
        version.advance(position(0, 2, 10));
        version.advance(position(100, 3, 105));

        assert!(version.includes(position(0, 2, 7)));
        assert!(!version.includes(position(0, 2, 11)));
        assert!(!version.includes(position(0, 1, 7)));
    }

    #[test]
    fn full_version_absorbs_an_old_change_and_keeps_its_own_in_effect() {
        let mut version = Version::default();
        for term in 1..100 {
            version.advance(position(100, term, 100 + term));
        }
        assert_eq!(version.0.len(), MAX_WRITERS);

        let old = position(0, 1, 5);
        version.absorb(&Version(vec![old]));
        assert!(version.includes(old));
        assert_eq!(version.current(), Some(position(100, 99, 199)));
    }
}
