//! Flap damping: a director that keeps losing a VIP group must wait before it preempts again.
//!
//! This wait is the *hold-down*. It only applies to preemption: a free group always goes to the
//! best candidate. Every node counts losses from the applied state, so the counts survive a change
//! of leader.

use crate::clock::LeaseInstant;
use hamesh_state::command::{FencingToken, GroupName, NodeId};
use hamesh_state::state::State;
use std::collections::BTreeMap;
use std::time::Duration;

/// This many losses cause no hold-down, which allows for a crash or for maintenance.
const TOLERATED_LOSSES: u32 = 3;
/// The first hold-down. It doubles with each further loss.
const MIN_HOLD_DOWN: Duration = Duration::from_secs(2);

/// The recent losses per group and node.
#[derive(Clone, Debug, Hash)]
pub(super) struct LossHistory {
    max_hold_down: Duration,
    /// The current grant of each group, which the next update is compared with.
    grants: BTreeMap<GroupName, ObservedGrant>,
    counts: BTreeMap<(GroupName, NodeId), LossCount>,
}

/// How often one node has recently lost one group to a failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// The number of losses.
    pub count: u32,
    /// The time until the node may preempt again.
    pub hold_down: Duration,
}

impl Losses {
    /// Whether the node must not preempt yet.
    pub fn is_held_down(self) -> bool {
        !self.hold_down.is_zero()
    }
}

/// A grant at the time when this node applied it.
#[derive(Clone, Debug, Hash)]
struct ObservedGrant {
    token: FencingToken,
    node: NodeId,
    priority: u8,
    applied_at: LeaseInstant,
}

#[derive(Clone, Debug, Hash)]
struct LossCount {
    losses: u32,
    /// The time of the latest loss, at which the hold-down starts.
    last_at: LeaseInstant,
}

impl LossHistory {
    pub(super) fn new(max_hold_down: Duration) -> Self {
        Self {
            max_hold_down,
            grants: BTreeMap::new(),
            counts: BTreeMap::new(),
        }
    }

    /// Counts each ended grant as a loss, unless the cause was a pin, a drain or a candidate with a
    /// higher priority.
    ///
    /// The comparison uses the holder's priority at the time of the grant, so a flapping priority
    /// does cause losses.
    pub(super) fn update(
        &mut self,
        now: LeaseInstant,
        state: &State,
        changed_groups: &[GroupName],
    ) {
        let retention = self.retention();
        self.counts
            .retain(|_, count| now.since(count.last_at) < retention);

        for group in changed_groups {
            let old = self.grants.get(group);
            let new = observe_grant(now, state, group);
            if old.map(|old| old.token) == new.as_ref().map(|new| new.token) {
                continue;
            }

            if let Some(old) = old
                && is_loss(state, group, old, new.as_ref())
            {
                self.count_loss(now, group, old.node);
            }

            match new {
                Some(new) => self.grants.insert(group.clone(), new),
                None => self.grants.remove(group),
            };
        }
    }

    fn count_loss(&mut self, now: LeaseInstant, group: &str, node: NodeId) {
        let count = self
            .counts
            .entry((group.to_owned(), node))
            .or_insert(LossCount {
                losses: 0,
                last_at: now,
            });
        count.losses = count.losses.saturating_add(1);
        count.last_at = now;
    }

    /// A count is forgotten after this long without a loss.
    fn retention(&self) -> Duration {
        self.max_hold_down * 2
    }

    /// When this node applied the current grant of `group`, whether or not it was the leader then.
    pub(super) fn granted_at(&self, group: &str) -> Option<LeaseInstant> {
        self.grants.get(group).map(|grant| grant.applied_at)
    }

    /// The result of [`Self::get`] for every group and node that has a count.
    pub(super) fn all(&self, now: LeaseInstant) -> BTreeMap<(GroupName, NodeId), Losses> {
        self.counts
            .keys()
            .map(|(group, node)| ((group.clone(), *node), self.get(now, group, *node)))
            .collect()
    }

    /// The time at which each hold-down ends. Some may be in the past.
    pub(super) fn hold_down_ends(&self) -> impl Iterator<Item = LeaseInstant> {
        self.counts
            .values()
            .map(|count| count.last_at + hold_down(count.losses, self.max_hold_down))
    }

    /// The number of times that `node` has recently lost `group`, and its remaining hold-down.
    pub(super) fn get(&self, now: LeaseInstant, group: &str, node: NodeId) -> Losses {
        let Some(count) = self.counts.get(&(group.to_owned(), node)) else {
            return Losses::default();
        };

        let elapsed = now.since(count.last_at);
        if elapsed >= self.retention() {
            return Losses::default();
        }

        let remaining = hold_down(count.losses, self.max_hold_down).saturating_sub(elapsed);
        Losses {
            count: count.losses,
            hold_down: remaining,
        }
    }
}

/// Whether the end of the grant `old` counts against its node. `new` is the grant that followed.
fn is_loss(state: &State, group: &str, old: &ObservedGrant, new: Option<&ObservedGrant>) -> bool {
    let is_kept_or_preempted =
        new.is_some_and(|new| new.node == old.node || new.priority > old.priority);

    let pinned = state.groups.get(group).and_then(|group| group.pinned);
    let is_pinned_elsewhere = pinned.is_some_and(|node| node != old.node);

    let is_drained_or_removed = state
        .members
        .get(&old.node)
        .is_none_or(|member| member.drained);

    !is_kept_or_preempted && !is_pinned_elsewhere && !is_drained_or_removed
}

/// The grant of `group` in `state`, if it has a holder.
fn observe_grant(now: LeaseInstant, state: &State, group: &str) -> Option<ObservedGrant> {
    let holder = state.holder(group)?;
    let node = state.holder_node(group)?;
    let priority = state
        .groups
        .get(group)?
        .candidates
        .get(&holder.sid)
        .map_or(0, |candidate| candidate.priority);

    Some(ObservedGrant {
        token: holder.token,
        node,
        priority,
        applied_at: now,
    })
}

/// The length of the hold-down after this many `losses`.
fn hold_down(losses: u32, max_hold_down: Duration) -> Duration {
    let Some(doublings) = losses.checked_sub(TOLERATED_LOSSES + 1) else {
        return Duration::ZERO;
    };

    MIN_HOLD_DOWN
        .saturating_mul(2u32.saturating_pow(doublings))
        .min(max_hold_down)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_down_doubles_up_to_its_limit() {
        let max_hold_down = Duration::from_secs(30);
        let seconds = [0, 0, 0, 0, 2, 4, 8, 16, 30, 30];
        for (losses, expected) in (0..).zip(seconds) {
            assert_eq!(
                hold_down(losses, max_hold_down),
                Duration::from_secs(expected),
                "{losses}"
            );
        }
        assert_eq!(hold_down(u32::MAX, max_hold_down), max_hold_down);
        assert_eq!(hold_down(u32::MAX, Duration::ZERO), Duration::ZERO);
    }
}
