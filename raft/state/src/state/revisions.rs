//! The revisions of the replicated `cluster.toml`. The state holds their digests, never their text.
//!
//! A new revision starts as *pending*: the nodes run it on trial. The trial ends when the revision
//! is either confirmed or rolled back.

use super::error::CommandError;
use crate::revision::{ConfigDigest, NewRevision, Revision, RevisionStatus, Trial};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How many revisions are kept. The last confirmed one and as many lost ones are kept even if they
/// are older.
const MAX_REVISIONS: usize = 16;

/// The most recent revisions, oldest first. At most one is pending. Successive states share the
/// list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revisions(Arc<Vec<Revision>>);

impl Revisions {
    /// Iterates from the oldest to the newest revision.
    pub fn iter(&self) -> std::slice::Iter<'_, Revision> {
        self.0.iter()
    }

    /// Looks up a revision by number.
    pub fn get(&self, number: u64) -> Option<&Revision> {
        self.iter().find(|revision| revision.number == number)
    }

    /// The number of the newest revision, or 0.
    pub fn last_number(&self) -> u64 {
        self.0.last().map_or(0, |revision| revision.number)
    }

    /// The revision that is on trial.
    pub fn pending(&self) -> Option<(&Revision, &Trial)> {
        self.iter()
            .find_map(|revision| Some((revision, revision.trial()?)))
    }

    /// The revision that all nodes are to install: the pending one, or else the last confirmed one.
    pub fn current(&self) -> Option<&Revision> {
        self.pending()
            .map(|(revision, _)| revision)
            .or_else(|| self.last_confirmed())
    }

    fn last_confirmed(&self) -> Option<&Revision> {
        Revision::last_confirmed(&self.0)
    }

    /// Appends `new` as the pending revision.
    ///
    /// Fails if another revision is pending, or if `new` is not based on the newest revision.
    pub(super) fn start_trial(&mut self, new: &NewRevision) -> Result<(), CommandError> {
        // The command is sent again if its response was lost.
        let is_retry = self
            .iter()
            .any(|revision| revision.digest == new.digest && revision.time == new.time);
        if is_retry {
            return Ok(());
        }

        if let Some((pending, _)) = self.pending() {
            return Err(CommandError::RevisionPending(pending.number));
        }
        if new.previous != self.last_number() {
            return Err(CommandError::RevisionConflict {
                latest: self.last_number(),
            });
        }

        if let Some(local) = new.local {
            self.push_revision(new, local, RevisionStatus::Local);
        }
        self.push_revision(new, new.digest, RevisionStatus::Pending(new.trial.clone()));
        self.forget_old_revisions();

        Ok(())
    }

    /// Appends a revision with the author and the time of `new`.
    fn push_revision(&mut self, new: &NewRevision, digest: ConfigDigest, status: RevisionStatus) {
        let revision = Revision {
            number: self.last_number() + 1,
            digest,
            author: new.author.clone(),
            time: new.time,
            status,
        };
        Arc::make_mut(&mut self.0).push(revision);
    }

    fn forget_old_revisions(&mut self) {
        let last = self.last_number();
        let is_recent = |number| last - number < MAX_REVISIONS as u64;

        let lost = self
            .iter()
            .rev()
            .filter(|revision| revision.status == RevisionStatus::Lost);
        let kept: Vec<_> = lost
            .take(MAX_REVISIONS)
            .chain(self.last_confirmed())
            .chain(self.current())
            .map(|revision| revision.number)
            .collect();

        Arc::make_mut(&mut self.0)
            .retain(|revision| is_recent(revision.number) || kept.contains(&revision.number));
    }

    /// Confirms the pending revision `number`, or rolls it back if there is a `failure`.
    ///
    /// Repeating the same outcome succeeds, so that the command can be retried.
    pub(super) fn end_trial(
        &mut self,
        number: u64,
        failure: Option<&str>,
    ) -> Result<(), CommandError> {
        let status = match failure {
            Some(reason) => RevisionStatus::RolledBack(reason.to_owned()),
            None => RevisionStatus::Confirmed,
        };

        let revision = Arc::make_mut(&mut self.0)
            .iter_mut()
            .find(|revision| revision.number == number);
        match revision {
            Some(revision) if revision.trial().is_some() || revision.status == status => {
                revision.status = status;
                Ok(())
            }
            Some(_) | None => Err(CommandError::RevisionNotPending(number)),
        }
    }
}

/// Merging the revisions of another log. They are appended, under new numbers if theirs are taken.
impl Revisions {
    /// Puts the last confirmed one of the revisions `other` into effect.
    pub(super) fn adopt(&mut self, other: &[Revision]) {
        self.abandon_trial("a returning director has brought a confirmed revision");

        for revision in self.select_unknown(other) {
            self.append(revision.clone());
        }
        if let Some(current) = Revision::last_confirmed(other)
            && !self
                .last_confirmed()
                .is_some_and(|own| own.is_copy_of(current))
        {
            self.append(current.clone());
        }

        self.forget_old_revisions();
    }

    /// Appends each confirmed revision in `lost` that this state lacks, with the status `Lost`.
    pub(super) fn record_lost(&mut self, lost: &[Revision]) {
        for revision in self.select_unknown(lost) {
            if revision.status == RevisionStatus::Confirmed {
                self.append(Revision {
                    status: RevisionStatus::Lost,
                    ..revision.clone()
                });
            }
        }

        self.forget_old_revisions();
    }

    /// Marks the last confirmed revision as lost. Another one must be adopted next.
    pub(super) fn mark_current_as_lost(&mut self) {
        let mut revisions = Arc::make_mut(&mut self.0).iter_mut();
        if let Some(current) = revisions.rfind(|it| it.status == RevisionStatus::Confirmed) {
            current.status = RevisionStatus::Lost;
        }
    }

    /// Rolls the pending revision back, if there is one.
    pub(super) fn abandon_trial(&mut self, reason: &str) {
        if let Some((pending, _)) = self.pending() {
            self.end_trial(pending.number, Some(reason)).ok();
        }
    }

    /// Returns those of `other` that this list has never had.
    fn select_unknown<'a>(&self, other: &'a [Revision]) -> Vec<&'a Revision> {
        let oldest = self.iter().next().map_or(0, |revision| revision.number);
        let current = Revision::last_confirmed(other);

        // A takeover may have rolled back a revision that the other log has confirmed.
        let is_listed = |revision: &Revision| {
            self.iter().any(|own| {
                own.is_copy_of(revision) && (own.has_run() || own.status == RevisionStatus::Lost)
            })
        };
        let is_forgotten =
            |revision: &Revision| revision.number < oldest && Some(revision) != current;

        other
            .iter()
            .filter(|revision| !is_listed(revision) && !is_forgotten(revision))
            .collect()
    }

    fn append(&mut self, revision: Revision) {
        let number = revision.number.max(self.last_number().saturating_add(1));
        Arc::make_mut(&mut self.0).push(Revision { number, ..revision });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn proposal(previous: u64, text: u8) -> NewRevision {
        let (digest, time) = (ConfigDigest([text; 32]), Duration::from_secs(previous));
        NewRevision {
            previous,
            local: None,
            digest,
            author: "root@lb1".into(),
            time,
            trial: Trial::default(),
        }
    }

    fn current(revisions: &Revisions) -> Option<u64> {
        revisions.current().map(|revision| revision.number)
    }

    #[test]
    fn proposal_needs_the_last_number_and_no_pending_revision() {
        let mut revisions = Revisions::default();
        assert_eq!(revisions.start_trial(&proposal(0, 1)), Ok(()));
        assert_eq!(revisions.start_trial(&proposal(0, 1)), Ok(()));
        assert_eq!(
            revisions.start_trial(&proposal(1, 2)),
            Err(CommandError::RevisionPending(1))
        );
        assert_eq!(revisions.end_trial(1, None), Ok(()));
        assert_eq!(
            revisions.start_trial(&proposal(0, 2)),
            Err(CommandError::RevisionConflict { latest: 1 })
        );
        assert_eq!(revisions.last_number(), 1);
    }

    #[test]
    fn ended_trial_is_final_and_local_file_is_never_current() {
        let mut revisions = Revisions::default();
        revisions
            .start_trial(&NewRevision {
                local: Some(ConfigDigest([9; 32])),
                ..proposal(0, 1)
            })
            .unwrap();
        assert_eq!(current(&revisions), Some(2));
        assert_eq!(revisions.end_trial(2, Some("no holder")), Ok(()));
        assert_eq!(revisions.end_trial(2, Some("no holder")), Ok(()));
        assert_eq!(
            revisions.end_trial(2, None),
            Err(CommandError::RevisionNotPending(2))
        );
        assert_eq!(
            revisions.end_trial(1, None),
            Err(CommandError::RevisionNotPending(1))
        );
        assert_eq!(current(&revisions), None);
    }

    #[test]
    fn confirmed_revision_outlives_any_number_of_failures() {
        let mut revisions = Revisions::default();
        for previous in 0..100 {
            revisions.start_trial(&proposal(previous, 1)).unwrap();
            revisions
                .end_trial(previous + 1, (previous > 0).then_some("no holder"))
                .unwrap();
        }
        assert_eq!(
            (current(&revisions), revisions.iter().count()),
            (Some(1), MAX_REVISIONS + 1)
        );
    }
}
