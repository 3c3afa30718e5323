//! Lengthens the lease of a director that keeps losing it.
//!
//! Some faults follow a VIP, such as a flood or a notify script that reloads the firewall. A
//! failover does not help against them, but a lease that outlasts them does. The argument is under
//! "Longer leases" in the [crate documentation](crate).

use super::renewals::LeaseTiming;
use crate::clock::{LeaseInstant, promise_duration};
use hamesh_state::state::State;
use std::time::Duration;

/// No lease is lengthened beyond this.
pub const MAX_LENGTHENED_TTL: Duration = Duration::from_secs(8);
/// Every step costs another outage, so the steps are large.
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
    // Only a pair that takes over by itself requires that no third member has joined without this
    // node's knowledge.
    let is_fixed = (has_power_fencing || state.tie_breaker.is_some()) && has_fixed_lease(state);
    let unseen_ttl = if is_fixed {
        configured_ttl
    } else {
        configured_ttl.max(MAX_LENGTHENED_TTL)
    };

    let known = state.sessions.values().map(|session| session.promise);
    known.fold(promise_duration(unseen_ttl, close_delay), Ord::max)
}

/// A pair's takeover waits for the longest lease. Its only voter renews without the network, so a
/// VIP settles there.
fn has_fixed_lease(state: &State) -> bool {
    state.members.len() <= 2
}

/// Chooses the duration of each session, and the time at which a long lease is no longer needed.
#[derive(Clone, Debug, Hash)]
pub(super) struct LeaseBackoff {
    configured: LeaseTiming,
    /// How long a long lease outlasts the last stall. Losses are remembered for twice this time.
    /// Zero disables both.
    damping: Duration,
    next_ttl: Duration,
    /// When the lease was lost, until the next session opens.
    lost_at: Option<LeaseInstant>,
    /// The last loss, the start of a long lease, or the last delay that the configured lease might
    /// not have survived.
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

        if self
            .stalled_at
            .is_some_and(|at| lost_at.since(at) < self.damping * 2)
        {
            self.next_ttl = (ttl * GROWTH_FACTOR).min(MAX_LENGTHENED_TTL);
        }

        self.lost_at = Some(lost_at);
        self.stalled_at = Some(lost_at);
    }

    /// The timing to request in an `OpenSession`.
    pub(super) fn next_timing(&mut self, now: LeaseInstant, state: &State) -> LeaseTiming {
        // No lease would have outlasted this outage, and a longer one would only have delayed the
        // failover.
        if self
            .lost_at
            .is_some_and(|at| now.since(at) > MAX_LENGTHENED_TTL)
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
        // The gate closes after about nine tenths of a lease. The rest is a margin.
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

    pub(super) fn on_shortened(&mut self) {
        self.next_ttl = self.configured.ttl;
    }
}

/// The longest lengthened lease among the sessions that hold groups, or zero. Their successor will
/// need it too.
fn lengthened_ttl_of_holders(state: &State) -> Duration {
    state
        .sessions
        .iter()
        .filter(|(sid, session)| session.lengthened && state.held_by(**sid).next().is_some())
        .map(|(_, session)| session.ttl)
        .max()
        .unwrap_or_default()
}
