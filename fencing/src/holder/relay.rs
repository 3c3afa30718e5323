//! Paces the proposals that a holder relays.
//!
//! A holder that is cut off from the Raft log may still reach the voters on the lease port. It
//! sends its unapplied proposals there, and the leader proposes them on its behalf.

use crate::clock::LeaseInstant;
use crate::message::RelayedProposal;
use hamesh_state::codec::{LEVELS, WIRE};
use std::time::Duration;

/// How long proposals stay unapplied before they are relayed. It is also the pause between two
/// passes over the proposals.
const RELAY_DELAY: Duration = Duration::from_millis(250);
/// The time between two datagrams of one pass.
const BATCH_INTERVAL: Duration = Duration::from_millis(40);
/// A batch ends once it has this many bytes. It is small, because a full datagram would displace a
/// renewal from the send queue.
const BATCH_BYTES: usize = 256;

/// Divides the unapplied proposals into batches, and decides when to send each one.
///
/// It makes repeated passes over all of them, because a holder without the log cannot see which
/// ones took effect.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct RelayTimer {
    /// When the next batch is due. `None` while no proposal is unapplied.
    due: Option<LeaseInstant>,
    /// How many proposals the current pass has sent.
    sent: usize,
}

impl RelayTimer {
    pub(super) fn deadline(&self) -> Option<LeaseInstant> {
        self.due
    }

    /// The part of `unapplied` to send now, if any.
    pub(super) fn next_batch(
        &mut self,
        now: LeaseInstant,
        unapplied: &[RelayedProposal],
    ) -> Option<Vec<RelayedProposal>> {
        if unapplied.is_empty() {
            *self = Self::default();
            return None;
        }

        let due = *self.due.get_or_insert(now + RELAY_DELAY);
        if !now.reached(due) {
            return None;
        }

        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(proposal) = unapplied.get(self.sent)
        {
            bytes += WIRE.encode(LEVELS.newest, proposal).len();
            batch.push(proposal.clone());
            self.sent += 1;
        }

        if self.sent < unapplied.len() {
            self.due = Some(now + BATCH_INTERVAL);
        } else {
            self.due = Some(now + RELAY_DELAY);
            self.sent = 0;
        }

        (!batch.is_empty()).then_some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::GrantChange;
    use hamesh_state::cause::ReleaseCause;
    use hamesh_state::command::FencingToken;

    #[test]
    fn thousand_releases_are_relayed_within_three_seconds() {
        let (token, change) = (
            FencingToken(5000),
            GrantChange::Release {
                to: None,
                cause: ReleaseCause::NotRequested,
            },
        );
        let unapplied: Vec<_> = (0..1000)
            .map(|n| RelayedProposal {
                group: format!("VI_{n}"),
                token,
                change,
            })
            .collect();
        let (mut timer, mut now, mut sent) =
            (RelayTimer::default(), LeaseInstant::default(), Vec::new());
        while sent.len() < unapplied.len() {
            now = timer.deadline().unwrap_or(now);
            let batch = timer.next_batch(now, &unapplied).unwrap_or_default();
            assert!(WIRE.encode(LEVELS.newest, &batch).len() < BATCH_BYTES + 32);
            sent.extend(batch);
        }
        assert_eq!(sent, unapplied);
        assert!(
            now.since(LeaseInstant::default()) < Duration::from_secs(3),
            "{now:?}"
        );
    }
}
