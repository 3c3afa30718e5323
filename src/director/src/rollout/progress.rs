//! Selects the next step that brings one node to the current revision, without I/O.
//!
//! A node installs each revision once. Until the next revision, an operator can edit and reload
//! its files as usual.

use hamesh_state::command::ConfigDigest;
use hamesh_state::state::{Revision, RevisionStatus, Revisions};
use serde::{Deserialize, Serialize};

/// The persistent position of a node in the list of revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The last confirmed revision that the node has installed, or 0.
    pub installed: u64,
    /// The digest of that revision.
    pub digest: Option<ConfigDigest>,
    /// Saved before a pending revision is installed, and cleared once its result has been applied.
    pub undo: Option<Undo>,
}

/// What a rollback of a pending revision restores.
///
/// Each node restores its own previous text, because the files of the nodes may have differed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undo {
    /// The pending revision.
    pub revision: u64,
    /// The digest of the text that ran before it.
    pub replaced: ConfigDigest,
}

/// The node's contact with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// The state may be older than the node's [`Progress`], because the log is being replayed.
    Starting,
    /// The node has caught up with the log.
    Current,
    /// The node has been without a quorum for a long time, perhaps because of the pending revision.
    Isolated,
}

/// The next change to the text that a node runs.
#[derive(Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// Install a pending revision.
    Try(&'a Revision),
    /// Install a confirmed revision.
    Adopt(&'a Revision),
    /// Return to the text from before a trial.
    Restore(Undo),
}

impl Progress {
    /// Returns the progress without its installed revision, if `revisions` contradict it.
    ///
    /// A node that takes over or recovers may lack the end of the log. The cluster then reuses
    /// revision numbers for other texts.
    #[must_use]
    pub fn within(self, revisions: &Revisions) -> Self {
        let is_valid = match revisions.get(self.installed) {
            Some(revision) => {
                revision.status == RevisionStatus::Confirmed
                    && self.digest.is_none_or(|digest| digest == revision.digest)
            }
            // Old revisions are no longer listed.
            None => self.installed <= revisions.last_number(),
        };

        if is_valid {
            self
        } else {
            Self {
                installed: 0,
                digest: None,
                ..self
            }
        }
    }

    /// Whether the node has yet to replace its `running` text with the current revision, or to undo
    /// a trial. A file that was edited or restored after the installation stays.
    pub fn is_to_replace(&self, running: ConfigDigest, revisions: &Revisions) -> bool {
        match self.next_step(revisions, Contact::Current, None) {
            Some(Step::Try(revision) | Step::Adopt(revision)) => revision.digest != running,
            Some(Step::Restore(undo)) => undo.replaced != running,
            None => false,
        }
    }

    /// The number up to which the node has no revision left to try or to undo. It is only valid
    /// between two steps.
    pub fn settled_revision(&self, revisions: &Revisions) -> u64 {
        let tried = self.undo.map(|undo| undo.revision);
        let pending = revisions.pending().map(|(revision, _)| revision.number);

        match tried.or(pending) {
            Some(number) => number.saturating_sub(1),
            None => revisions.last_number(),
        }
    }

    /// Returns the next step, or `None` if the node is up to date or has to wait.
    ///
    /// `attempted` is the last pending revision that this process has tried or given up.
    pub(super) fn next_step<'a>(
        &self,
        revisions: &'a Revisions,
        contact: Contact,
        attempted: Option<u64>,
    ) -> Option<Step<'a>> {
        match contact {
            Contact::Starting => return None,
            Contact::Isolated => return self.unconfirmed_undo(revisions).map(Step::Restore),
            Contact::Current => {}
        }

        // The tried revision was rolled back if the current one is older.
        let current = revisions.current();
        if let Some(undo) = self.undo
            && current.is_none_or(|current| current.number < undo.revision)
        {
            return Some(Step::Restore(undo));
        }

        let current = current?;
        if current.number <= self.within(revisions).installed {
            return None;
        }

        match current.trial() {
            Some(_) if attempted == Some(current.number) => None,
            Some(_) => Some(Step::Try(current)),
            None => Some(Step::Adopt(current)),
        }
    }

    /// Returns the progress to save before the pending `revision` replaces the `running` text.
    pub(super) fn before_trial(
        self,
        revisions: &Revisions,
        revision: u64,
        running: ConfigDigest,
    ) -> Self {
        // The running text is not worth restoring if it belongs to a trial itself.
        let replaced = self
            .unconfirmed_undo(revisions)
            .map_or(running, |undo| undo.replaced);
        Self {
            undo: Some(Undo { revision, replaced }),
            ..self
        }
    }

    /// Returns the saved [`Undo`], unless its revision has been confirmed since.
    fn unconfirmed_undo(&self, revisions: &Revisions) -> Option<Undo> {
        let undo = self.undo?;
        match revisions.get(undo.revision) {
            Some(tried) if tried.status == RevisionStatus::Confirmed => None,
            _ => Some(undo),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::command::{Command, Leadership, NewRevision, Trial, WallTime};
    use hamesh_state::state::State;

    const OWN: ConfigDigest = ConfigDigest([0xaa; 32]);

    /// Builds one revision per letter: confirmed, rolled back or pending.
    fn revisions(outcomes: &str) -> Revisions {
        let mut state = State::default();
        for (previous, outcome) in (0..).zip(outcomes.chars()) {
            let (digest, time, trial) = (
                ConfigDigest([0; 32]),
                WallTime::from_secs(previous),
                Trial::default(),
            );
            let new = NewRevision {
                previous,
                local: None,
                digest,
                author: String::new(),
                time,
                trial,
            };
            state.apply(
                0,
                Leadership::default(),
                &Command::StartTrial(Box::new(new)),
            );
            if outcome != 'p' {
                let end = Command::EndTrial {
                    revision: previous + 1,
                    failure: (outcome == 'r').then(String::new),
                };
                state.apply(0, Leadership::default(), &end);
            }
        }
        state.revisions
    }

    fn progress(installed: u64, tried: Option<u64>) -> Progress {
        Progress {
            installed,
            digest: None,
            undo: tried.map(|revision| Undo {
                revision,
                replaced: OWN,
            }),
        }
    }

    fn step(
        progress: Progress,
        outcomes: &str,
        contact: Contact,
        attempted: Option<u64>,
    ) -> String {
        match progress.next_step(&revisions(outcomes), contact, attempted) {
            None => "none".to_owned(),
            Some(Step::Try(revision)) => format!("try {}", revision.number),
            Some(Step::Adopt(revision)) => format!("adopt {}", revision.number),
            Some(Step::Restore(undo)) => format!("undo {}", undo.revision),
        }
    }

    #[test]
    fn node_reaches_the_current_revision_from_every_position() {
        for (installed, tried, outcomes, attempted, expected) in [
            (0, None, "", None, "none"),
            (1, None, "cp", None, "try 2"),
            (1, Some(2), "cp", Some(2), "none"),
            // The node was restarted during the trial.
            (1, Some(2), "cp", None, "try 2"),
            (1, Some(2), "cc", Some(2), "adopt 2"),
            (1, Some(2), "cr", Some(2), "undo 2"),
            (0, Some(1), "r", Some(1), "undo 1"),
            // The node was down.
            (1, None, "cr", None, "none"),
            (1, None, "cccr", None, "adopt 3"),
            (1, Some(2), "crc", None, "adopt 3"),
            (1, Some(2), "crp", None, "try 3"),
            (1, Some(2), &format!("c{}", "r".repeat(40)), None, "undo 2"),
        ] {
            let found = step(
                progress(installed, tried),
                outcomes,
                Contact::Current,
                attempted,
            );
            assert_eq!(found, expected, "{installed} {tried:?} {outcomes}");
        }
    }

    #[test]
    fn revision_from_a_discarded_log_does_not_hide_later_ones() {
        let lost = Progress {
            digest: Some(OWN),
            ..progress(3, None)
        };
        for (outcomes, expected) in [
            ("c", "adopt 1"),
            ("cp", "try 2"),
            ("ccp", "try 3"),
            ("ccc", "adopt 3"),
        ] {
            assert_eq!(
                step(lost, outcomes, Contact::Current, None),
                expected,
                "{outcomes}"
            );
        }
        let kept = Progress {
            digest: Some(ConfigDigest([0; 32])),
            ..lost
        };
        assert_eq!(step(kept, "ccc", Contact::Current, None), "none");
    }

    #[test]
    fn rolled_back_revision_is_settled_once_it_is_undone() {
        for (tried, outcomes, expected) in [
            // The node lags, and may still try revision 2.
            (None, "c", 1),
            (None, "cp", 1),
            (Some(2), "cp", 1),
            (Some(2), "cr", 1),
            (None, "cr", 2),
            (None, "crp", 2),
        ] {
            let settled = progress(1, tried).settled_revision(&revisions(outcomes));
            assert_eq!(settled, expected, "{tried:?} {outcomes}");
        }
    }

    #[test]
    fn replayed_log_changes_nothing() {
        assert_eq!(
            step(progress(1, None), "cp", Contact::Starting, None),
            "none"
        );
        assert_eq!(
            step(progress(1, Some(2)), "c", Contact::Starting, None),
            "none"
        );
    }

    #[test]
    fn isolated_node_undoes_only_an_unconfirmed_revision() {
        assert_eq!(
            step(progress(1, Some(2)), "cp", Contact::Isolated, Some(2)),
            "undo 2"
        );
        assert_eq!(
            step(progress(1, Some(2)), "cc", Contact::Isolated, Some(2)),
            "none"
        );
        assert_eq!(
            step(progress(1, None), "cp", Contact::Isolated, None),
            "none"
        );
    }

    #[test]
    fn unconfirmed_text_is_never_saved_for_a_rollback() {
        let running = ConfigDigest([0xbb; 32]);
        for (outcomes, revision, expected) in [("cp", 2, OWN), ("crp", 3, OWN), ("ccp", 3, running)]
        {
            let saved = progress(1, Some(2)).before_trial(&revisions(outcomes), revision, running);
            assert_eq!(
                saved.undo,
                Some(Undo {
                    revision,
                    replaced: expected
                }),
                "{outcomes}"
            );
        }
    }

    #[test]
    fn restored_file_is_to_be_replaced_only_before_the_installation() {
        assert!(!progress(2, None).is_to_replace(OWN, &revisions("cc")));
        assert!(progress(1, None).is_to_replace(OWN, &revisions("cc")));

        let tried = ConfigDigest([0; 32]);
        assert!(!progress(1, Some(2)).is_to_replace(tried, &revisions("cc")));
        assert!(progress(1, Some(2)).is_to_replace(tried, &revisions("cr")));
    }
}
