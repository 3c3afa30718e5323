//! Lengthens the lease of a director that keeps losing it.
//!
//! Some faults follow a VIP, such as a flood or a notify script that reloads the firewall. A
//! failover does not help against them, but a lease that outlasts them does. The argument is under
//! "Longer leases" in the [crate documentation](crate).

use super::renewals::LeaseTiming;
use crate::clock::{LeaseInstant, promise_duration};
use hamesh_state::state::State;
use std::time::Duration;

/// No lease is lengthened beyond this, because a crash of its holder is an outage of that length.
pub const MAX_LENGTHENED_TTL: Duration = Duration::from_secs(3);
/// The factor by which a lease is lengthened. It is large, because every step costs an outage.
const GROWTH_FACTOR: u32 = 4;

/// The longest promise that any session of the cluster can have, including a session that `state`
/// does not show yet.
///
/// `configured_ttl` and `has_power_fencing` come from the local configuration. `close_delay` is as
/// for [`promise_duration`].
pub fn longest_promise(
    state: &State,
    configured_ttl: Duration,
    has_power_fencing: bool,
    close_delay: Duration,
) -> Duration {
    // A third member may have joined without this node's knowledge, and then leases can be
    // lengthened. Only a pair with power fencing or a tie-breaker assumes that none has.
    let can_take_over = has_power_fencing || state.tie_breaker.is_some();
    let is_fixed = can_take_over && has_fixed_lease(state);
    let unseen_ttl = if is_fixed {
        configured_ttl
    } else {
        configured_ttl.max(MAX_LENGTHENED_TTL)
    };

    let known = state.sessions.values().map(|session| session.promise);
    known.fold(promise_duration(unseen_ttl, close_delay), Ord::max)
}

/// Whether the cluster is too small for lengthened leases.
///
/// In a pair, a takeover would have to wait for the longest lease. A pair also does not need them:
/// its only voter renews without the network, so a VIP settles on that node.
fn has_fixed_lease(state: &State) -> bool {
    state.members.len() <= 2
}

/// Chooses the duration of each session, and the time at which a long lease is no longer needed.
#[derive(Clone, Debug, Hash)]
pub(super) struct LeaseBackoff {
    configured: LeaseTiming,
    /// How long a lengthened lease is kept after the last stall. Losses are remembered for twice
    /// this time. Zero disables lengthening.
    damping: Duration,
    /// The lease that this director's own losses call for in its next session.
    next_ttl: Duration,
    /// When the lease was lost, until the next session opens.
    lost_at: Option<LeaseInstant>,
    /// The time of the last *stall*: a loss, the start of a lengthened lease, or a renewal so late
    /// that the configured lease might have expired.
    stalled_at: Option<LeaseInstant>,
}

impl LeaseBackoff {
    pub(super) fn new(configured: LeaseTiming, damping: Duration) -> Self {
        Self {
            configured,
            damping,
            next_ttl: configured.ttl,
            lost_at: None,
            stalled_at: None,
        }
    }

    pub(super) fn configured(&self) -> LeaseTiming {
        self.configured
    }

    /// Notes that a session with the lease duration `ttl` had to give up its groups at `lost_at`.
    pub(super) fn on_lease_lost(&mut self, lost_at: LeaseInstant, ttl: Duration) {
        if self.damping.is_zero() {
            return;
        }

        // A single loss does not lengthen the lease.
        if let Some(stalled_at) = self.stalled_at
            && lost_at.since(stalled_at) < self.damping * 2
        {
            self.next_ttl = (ttl * GROWTH_FACTOR).min(MAX_LENGTHENED_TTL);
        }

        self.lost_at = Some(lost_at);
        self.stalled_at = Some(lost_at);
    }

    /// The timing to request in an `OpenSession`.
    pub(super) fn next_timing(&mut self, now: LeaseInstant, state: &State) -> LeaseTiming {
        // Start over after an outage that no lease would have outlasted. A longer lease would only
        // have delayed the failover.
        if let Some(lost_at) = self.lost_at
            && now.since(lost_at) > MAX_LENGTHENED_TTL
        {
            *self = Self::new(self.configured, self.damping);
        }

        if self.damping.is_zero() || has_fixed_lease(state) {
            return self.configured;
        }

        let ttl = self
            .next_ttl
            .max(lengthened_ttl_of_holders(state))
            .min(MAX_LENGTHENED_TTL);
        let extension = ttl.saturating_sub(self.configured.ttl);

        LeaseTiming {
            ttl: self.configured.ttl + extension,
            promise: self.configured.promise + promise_duration(extension, Duration::ZERO),
            renew_interval: self.configured.renew_interval,
        }
    }

    /// Notes that a session with the lease duration `ttl` was opened or resumed.
    pub(super) fn on_session_started(&mut self, now: LeaseInstant, ttl: Duration) {
        self.lost_at = None;
        if ttl > self.configured.ttl {
            self.stalled_at = Some(now);
        }
    }

    /// Notes that a quorum has renewed a lease of `ttl`, of which `remaining` was left.
    pub(super) fn on_renewed(&mut self, now: LeaseInstant, ttl: Duration, remaining: Duration) {
        // A renewal counts as a stall if it would have used two thirds of the configured lease.
        // That leaves a margin, as the gate closes after about nine tenths.
        let is_stall = ttl.saturating_sub(remaining) > self.configured.ttl * 2 / 3;
        if is_stall && ttl > self.configured.ttl {
            self.stalled_at = Some(now);
        }
    }

    /// Whether the configured lease is enough again.
    pub(super) fn may_shorten(&self, now: LeaseInstant, state: &State) -> bool {
        has_fixed_lease(state)
            || self
                .stalled_at
                .is_none_or(|at| now.since(at) >= self.damping)
    }

    /// Notes that the session has returned to the configured lease.
    pub(super) fn on_shortened(&mut self) {
        self.next_ttl = self.configured.ttl;
    }
}

/// The longest lengthened lease among the sessions that hold groups, or zero.
///
/// The fault follows the group, so the next holder will need that lease too.
fn lengthened_ttl_of_holders(state: &State) -> Duration {
    state
        .sessions
        .iter()
        .filter(|(sid, session)| session.lengthened && state.held_by(**sid).next().is_some())
        .map(|(_, session)| session.ttl)
        .max()
        .unwrap_or_default()
}
