//! Address conflict detection and defence (RFC 5227 section 2.4).
//!
//! On a switched LAN, a MASTER does not see the ARP replies that another host sends to clients. The
//! director therefore probes its own VIPs. A reply shows a conflict. The director logs it, and
//! defends the VIP with an announcement.
//!
//! Two routers also use a VIP for a moment when one preempts the other. A conflict is therefore
//! *confirmed* only if it outlasts the first defence.

use super::budget::{IDLE_PROBES, fits};
use super::reachability::IDLE_PERIOD;
use crate::log_limiter::LogLimiter;
use crate::schedule::MAX_BURST_GAP;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::tie_breaker::IDLE_PROBE_INTERVAL;
use hamesh_model::address::Mac;
use hamesh_state::command::GroupName;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The time between two probes of a MASTER's own VIPs. They can share the wake-up of every second
/// probe of a peer.
pub const PROBE_PERIOD: Duration = IDLE_PERIOD.saturating_mul(2);

// An idle port has room for the probes of a peer, of the VIPs and of the tie-breaker.
const _: () = assert!(fits(
    &[IDLE_PERIOD, PROBE_PERIOD, IDLE_PROBE_INTERVAL],
    IDLE_PROBES
));

/// The first gap between two announcements that defend a VIP.
///
/// The gap doubles up to [`MAX_BURST_GAP`], so that two hosts that defend the same address do not
/// flood the LAN. It is reset after [`MAX_BURST_GAP`] without a conflict.
const INITIAL_DEFENCE_GAP: Duration = Duration::from_secs(1);

/// Another host's use of a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The VIP.
    pub address: IpAddr,
    /// The other host's MAC address.
    pub mac: Mac,
    /// The time of the most recent conflict.
    pub last_seen: LeaseInstant,
    /// Whether the other host has kept the VIP after a defence, and the instance is still MASTER.
    pub is_confirmed: bool,
    /// The number of confirmed conflicts recorded for the instance.
    pub count: u64,
    /// When the conflict began, unless the instance has left MASTER since.
    started_at: Option<LeaseInstant>,
    /// When the VIPs were last announced in response.
    announced_at: LeaseInstant,
    /// The minimum time from `announced_at` to the next announcement.
    gap: Duration,
}

impl Conflict {
    /// When the conflict began, if it is confirmed.
    pub fn confirmed_since(&self) -> Option<LeaseInstant> {
        self.started_at.filter(|_| self.is_confirmed)
    }

    fn end(&mut self) {
        self.started_at = None;
        self.is_confirmed = false;
    }
}

/// The key by which conflicts are logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AddressUser {
    address: IpAddr,
    mac: Mac,
}

/// Records the address conflicts of all VRRP instances, and limits the rate of responses.
#[derive(Clone, Debug, Default)]
pub struct ConflictDetector {
    /// The most recent conflict of each instance.
    conflicts: BTreeMap<GroupName, Conflict>,
    log_limiter: LogLimiter<AddressUser>,
}

impl ConflictDetector {
    /// Records that `mac` used a VIP of `instance` at `received_at`. Returns whether to announce the
    /// VIPs now.
    pub fn record(
        &mut self,
        now: LeaseInstant,
        received_at: LeaseInstant,
        instance: &GroupName,
        address: IpAddr,
        mac: Mac,
    ) -> bool {
        let Some(conflict) = self.conflicts.get_mut(instance) else {
            let first = Conflict {
                address,
                mac,
                last_seen: now,
                is_confirmed: false,
                count: 0,
                started_at: Some(now),
                announced_at: now,
                gap: INITIAL_DEFENCE_GAP,
            };
            self.conflicts.insert(instance.clone(), first);
            return true;
        };

        let follows_quiet_period = now.since(conflict.last_seen) > MAX_BURST_GAP;
        conflict.address = address;
        conflict.mac = mac;
        conflict.last_seen = now;

        if follows_quiet_period {
            conflict.end();
        }
        let started_at = *conflict.started_at.get_or_insert(now);
        conflict.is_confirmed |= received_at.reached(started_at + INITIAL_DEFENCE_GAP);
        conflict.count += u64::from(conflict.is_confirmed);

        if !follows_quiet_period && now.since(conflict.announced_at) < conflict.gap {
            return false;
        }

        conflict.announced_at = now;
        conflict.gap = if follows_quiet_period {
            INITIAL_DEFENCE_GAP
        } else {
            MAX_BURST_GAP.min(conflict.gap * 2)
        };
        true
    }

    /// Ends the conflict of `instance`, which has entered or left MASTER. Its count continues.
    pub fn end(&mut self, instance: &str) {
        if let Some(conflict) = self.conflicts.get_mut(instance) {
            conflict.end();
        }
    }

    /// Returns whether to log that `mac` uses `address`. Each pair is logged at most once a day.
    pub fn should_log(&mut self, now: LeaseInstant, address: IpAddr, mac: Mac) -> bool {
        self.log_limiter.allow(now, AddressUser { address, mac })
    }

    /// Removes the conflicts for which `keep` returns false. Their counts restart at zero.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &Conflict) -> bool) {
        self.conflicts
            .retain(|instance, conflict| keep(instance, conflict));
    }

    /// The most recent conflict for a VIP of `instance`.
    pub fn last_conflict(&self, instance: &str) -> Option<Conflict> {
        self.conflicts.get(instance).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 77, 0, 100));

    fn at(ms: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(ms)
    }

    #[test]
    fn conflict_is_confirmed_only_by_a_packet_after_the_defence() {
        let mut detector = ConflictDetector::default();
        let web = "web".to_owned();
        let mut is_confirmed = |now, received| {
            detector.record(at(now), at(received), &web, VIP, [2; 6]);
            detector.last_conflict(&web).unwrap().is_confirmed
        };

        assert!(!is_confirmed(50, 0));
        assert!(!is_confirmed(1_200, 60), "delayed by a proxy test");
        assert!(is_confirmed(1_550, 1_500));
        assert!(!is_confirmed(20_050, 20_000), "another election");
    }

    #[test]
    fn defence_backs_off_and_resets_after_silence() {
        let mut detector = ConflictDetector::default();
        let web = "web".to_owned();
        let mut record = |ms| detector.record(at(ms), at(ms), &web, VIP, [2; 6]);
        let announced: Vec<u64> = (0..40_000).step_by(500).filter(|ms| record(*ms)).collect();
        assert_eq!(
            announced,
            [0, 1_000, 3_000, 7_000, 15_000, 23_000, 31_000, 39_000]
        );
        assert!(record(60_000));
        assert!(!record(60_500));
        assert!(record(61_000));
        assert_eq!(detector.last_conflict("web").unwrap().count, 79);
        assert_eq!(detector.last_conflict("api"), None);
    }
}
