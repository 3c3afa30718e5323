//! Detects a director whose own firewall drops all IP traffic.
//!
//! ARP and beacons pass such a firewall, so the director would keep its mandate. While its peer is
//! silent, it therefore sends datagrams to its own address.

use crate::clock::LeaseInstant;
use std::time::Duration;

/// A director with a mandate counts as blocked after this long.
const SERVING_DELAY: Duration = Duration::from_secs(1);
/// Any other director does so sooner, and stays so for longer. If both are blocked and unblocked
/// together, neither therefore gives way.
const WAITING_DELAY: Duration = Duration::from_millis(200);
/// The time for which a director without a mandate stays blocked after its last lost datagram.
const WAITING_RECOVERY_TIME: Duration = Duration::from_secs(1);

/// The results of the recent datagrams.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FirewallTest {
    /// The time of the first lost datagram since one has arrived.
    lost_since: Option<LeaseInstant>,
    /// When a loss had last persisted for [`WAITING_DELAY`].
    blocked_at: Option<LeaseInstant>,
}

impl FirewallTest {
    pub(super) fn record(&mut self, now: LeaseInstant, has_arrived: bool) {
        if has_arrived {
            self.lost_since = None;
            return;
        }

        let since = *self.lost_since.get_or_insert(now);
        if now.reached(since + WAITING_DELAY) {
            self.blocked_at = Some(now);
        }
    }

    pub(super) fn is_blocked(self, now: LeaseInstant, has_mandate: bool) -> bool {
        let Some(blocked_at) = self.blocked_at else {
            return false;
        };

        if has_mandate {
            self.lost_since
                .is_some_and(|since| blocked_at.reached(since + SERVING_DELAY))
        } else {
            !now.reached(blocked_at + WAITING_RECOVERY_TIME)
        }
    }
}
