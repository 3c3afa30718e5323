//! Returns each group to its previous holder after a loss of the quorum.
//!
//! All leases end together then, and the first candidate to open a new session would receive every
//! group. A director whose lease has expired therefore delays its candidacy for the groups that
//! other directors held, which gives them a head start.
//!
//! A standby's session can outlast its lease, and then keeps its candidacies. Its renewals report
//! the lapse instead, and a leader that has just regained its quorum skips it.

use crate::clock::LeaseInstant;
use crate::pace::head_start_time;
use hamesh_state::command::{GroupName, NodeId};
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::time::Duration;

/// Decides which candidacies this director delays after its lease has expired, and for how long.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct HeadStart {
    /// The groups whose last known holder is another director.
    groups: BTreeSet<GroupName>,
    /// A lease has expired, and the next session has not opened yet.
    has_expired: bool,
    /// The end of the head start. `None` from an expiry until the next session opens.
    until: Option<LeaseInstant>,
    /// The applied log index at which this director lost groups of its own. It is cleared when any
    /// director opens a session.
    lost_index: Option<u64>,
    /// The end of the head start after a standby has renewed a lease that had lapsed.
    lapse_until: Option<LeaseInstant>,
}

impl HeadStart {
    /// Records which groups other directors hold in `state`. Call this once the lease of the local
    /// `node` has run out.
    ///
    /// A standby's session ends later than its lease. By then the leader may have expired the other
    /// sessions, so that the state no longer names the previous holders.
    pub(super) fn on_lapse(&mut self, now: LeaseInstant, node: NodeId, state: &State) {
        // If the last head start did not run to its end, the next one includes its groups.
        if self.until.is_some_and(|until| now.reached(until)) {
            self.groups.clear();
            self.until = None;
        }

        for group in state.groups.keys() {
            self.note_holder(node, state, group);
        }
    }

    /// Notes that the lease of `node` has expired. `state` is the applied state at the log index
    /// `applied`.
    pub(super) fn on_lease_expired(
        &mut self,
        now: LeaseInstant,
        node: NodeId,
        applied: u64,
        state: &State,
    ) {
        self.on_lapse(now, node, state);
        self.until = None;
        self.has_expired = true;

        let held_any = state
            .groups
            .keys()
            .any(|group| state.holder_node(group) == Some(node));
        if held_any {
            self.lost_index = Some(applied);
        }
    }

    /// Begins the head start if the previous lease of `node` has expired. `ttl` is the configured
    /// lease.
    pub(super) fn on_session_opened(
        &mut self,
        now: LeaseInstant,
        node: NodeId,
        state: &State,
        ttl: Duration,
    ) {
        self.lost_index = None;
        self.lapse_until = None;
        if !self.has_expired {
            return;
        }

        self.has_expired = false;

        // A group may have moved while this director was cut off. An heir is no evidence of that,
        // because the log promotes it even if it has lost its lease too.
        for group in state.groups.keys() {
            if state.holder(group).is_some_and(|it| !it.is_inherited()) {
                self.note_holder(node, state, group);
            }
        }
        self.until = Some(now + head_start_time(ttl));
    }

    /// Notes that a standby has renewed its lease after the end. `ttl` is the configured lease.
    pub(super) fn on_lapse_ended(&mut self, now: LeaseInstant, ttl: Duration) {
        self.lapse_until = Some(now + head_start_time(ttl));

        // The session continues with its candidacies, so the noted holders are not needed.
        if self.until.is_none() {
            self.groups.clear();
        }
    }

    /// Whether the head start that [`Self::on_lapse_ended`] has begun is still running.
    pub(super) fn follows_lapse(&self, now: LeaseInstant) -> bool {
        self.lapse_until.is_some_and(|until| !now.reached(until))
    }

    /// Updates `groups` from the holder of `group`. A group without a holder is left as it was.
    fn note_holder(&mut self, node: NodeId, state: &State, group: &str) {
        match state.holder_node(group) {
            Some(holder) if holder == node => {
                self.groups.remove(group);
            }
            Some(_) => {
                self.groups.insert(group.to_owned());
            }
            None => {}
        }
    }

    /// Whether the quorum has returned since `node` lost its groups, so that other directors wait
    /// for `node`. Returns true only once per loss.
    pub(super) fn take_waiting_peer(&mut self, node: NodeId, state: &State) -> bool {
        let Some(lost_index) = self.lost_index else {
            return false;
        };

        // A session's id is the log index at which it was opened.
        let has_new_peer = state
            .sessions
            .iter()
            .any(|(sid, session)| sid.0 > lost_index && session.node != node);
        // A standby may have kept its session, so the Fence of this node's can be the only sign.
        let is_fenced = state
            .sessions
            .values()
            .all(|session| session.node != node || session.is_fenced());

        let is_waiting = has_new_peer || is_fenced;
        if is_waiting {
            self.lost_index = None;
        }

        is_waiting
    }

    /// Whether the candidacy for `group` must still wait.
    pub(super) fn delays(&self, now: LeaseInstant, group: &str) -> bool {
        self.until.is_some_and(|until| !now.reached(until)) && self.groups.contains(group)
    }

    pub(super) fn deadline(&self) -> Option<LeaseInstant> {
        self.until
    }
}
