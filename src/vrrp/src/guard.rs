//! Guard mode: an unmodified keepalived on this host runs the election, and hamesh adds the lease.
//!
//! The node requests the lease exactly while keepalived is MASTER. A closed gate blocks
//! advertisements, so several keepalived processes can be MASTER at once; the cluster then chooses
//! by priority. Once a gate opens, advertisements pass and the other processes return to BACKUP.
//!
//! A router in guard mode never advertises. It does announce the VIPs, because the closed gate
//! dropped keepalived's own announcements.

use super::election::{Action, BackupState, Event, ExternalMaster, Parameters, State};
use super::schedule::Schedule;
use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// BACKUP in guard mode. Its deadline never expires, because keepalived runs the timer.
/// `StartupDelay` is the only substate that neither awaits a member nor requests the lease.
const BACKUP: State = State::Backup {
    master_down_deadline: LeaseInstant::from_parts(Duration::MAX, Duration::MAX),
    substate: BackupState::StartupDelay,
};
/// FAULT in guard mode. No resignation is pending, because keepalived sends priority 0 itself.
const FAULT: State = State::Fault {
    resign_pending: false,
};

/// Follows the local keepalived for one virtual router.
#[derive(Clone, Debug, Default)]
pub(super) struct Guard {
    keepalived_is_master: bool,
}

impl Guard {
    /// Returns the sender if `event` is an advertisement from an external MASTER.
    pub(super) fn external_master(
        now: LeaseInstant,
        parameters: &Parameters,
        event: &Event,
    ) -> Option<ExternalMaster> {
        let Event::AdvertisementReceived {
            advert,
            source,
            member: false,
        } = event
        else {
            return None;
        };
        if advert.priority == 0 || *source == parameters.source {
            return None;
        }

        // keepalived does not apply `legacy_peers`, so it may accept any sender.
        Some(ExternalMaster {
            source: *source,
            priority: advert.priority,
            accepted: true,
            received_at: now,
        })
    }

    /// Returns the next state and the actions.
    pub(super) fn transition(
        &mut self,
        now: LeaseInstant,
        parameters: &Parameters,
        state: State,
        event: &Event,
    ) -> (State, Vec<Action>) {
        use {Action::*, Event as E, State::*};

        if let E::KeepalivedMaster(is_master) = event {
            self.keepalived_is_master = *is_master;
        }

        let garp = &parameters.timing.garp;
        // Stays in or enters MASTER, and sends the announcements that are due.
        let announce = |mut schedule: Schedule| {
            let due = schedule.take_due(now, parameters.interval, garp);
            let actions = due.burst.into_iter().map(Announce).collect();
            (Master(schedule), actions)
        };

        match (state, event) {
            // Keep the resumed lease until keepalived's state is known.
            (Init, E::Start { resumed: true }) => (Claiming, vec![RequestLease]),
            (Init, E::Start { resumed: false }) | (Fault { .. }, E::LinkUp) => self.start(),
            (Backup { .. }, E::KeepalivedMaster(true)) => (Claiming, vec![RequestLease]),
            (Claiming | Master(_), E::KeepalivedMaster(false)) => (BACKUP, vec![WithdrawRequest]),
            (Claiming, E::Granted) => announce(Schedule::start(now, garp)),
            // The grant raced with the withdrawal of the request.
            (Init | Backup { .. } | Fault { .. }, E::Granted) => (state, vec![ReleaseLease]),
            (Master(schedule), E::Tick) => announce(schedule),
            (Master(mut schedule), E::Announce) => {
                schedule.announce_soon(now, garp.repeat, garp.delay);
                announce(schedule)
            }
            // keepalived is still MASTER behind the closed gate.
            (Master(_), E::Revoked) => (Claiming, vec![]),
            (Claiming | Master(_), E::LinkDown) => (FAULT, vec![WithdrawRequest]),
            (Backup { .. }, E::LinkDown) => (FAULT, vec![]),
            (Claiming | Master(_), E::Stop) => (Init, vec![WithdrawRequest]),
            (Backup { .. } | Fault { .. }, E::Stop) => (Init, vec![]),

            // All other combinations change nothing.
            (
                _,
                E::Start { .. }
                | E::Tick
                | E::Revoked
                | E::LinkUp
                | E::Announce
                | E::KeepalivedMaster(_),
            )
            | (_, E::AdvertisementReceived { .. } | E::HolderConfirmed { .. })
            | (Init, E::LinkDown | E::Stop)
            | (Master(_), E::Granted)
            | (Fault { .. }, E::LinkDown) => (state, vec![]),
        }
    }

    /// Leaves INIT or FAULT for the state that matches keepalived's.
    fn start(&self) -> (State, Vec<Action>) {
        if self.keepalived_is_master {
            (State::Claiming, vec![Action::RequestLease])
        } else {
            (BACKUP, vec![])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::advert::Advert;
    use crate::checksum::ChecksumMode;
    use crate::router::Router;
    use crate::timing::Timing;
    use crate::{LegacyPeers, Version};
    use Action::{Announce, ReleaseLease, RequestLease, WithdrawRequest};
    use std::net::IpAddr;

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    fn started() -> Router {
        let mut guard = Router::new_guard(Parameters {
            advertises: true,
            version: Version::V3,
            priority: 150,
            interval: Duration::from_secs(1),
            preempt: true,
            legacy_peers: LegacyPeers::Any,
            source: IpAddr::from([10, 77, 0, 12]),
            timing: Timing::default(),
        });
        assert_eq!(guard.handle(at(0), Event::Start { resumed: false }), []);
        guard
    }

    #[test]
    fn lease_is_requested_only_while_keepalived_is_master() {
        let mut guard = started();
        assert_eq!(guard.handle(at(0), Event::KeepalivedMaster(false)), []);
        assert_eq!(
            guard.handle(at(1), Event::KeepalivedMaster(true)),
            [RequestLease]
        );
        assert_eq!(guard.handle(at(2), Event::KeepalivedMaster(true)), []);
        assert_eq!(guard.handle(at(3), Event::Granted), [Announce(5)]);
        assert_eq!(
            guard.handle(at(4), Event::KeepalivedMaster(false)),
            [WithdrawRequest]
        );
        assert_eq!(guard.handle(at(5), Event::Revoked), []);
        assert_eq!(
            guard.handle(at(6), Event::Granted),
            [ReleaseLease],
            "the grant came too late"
        );
        assert_eq!(guard.status().state.to_string(), "BACKUP");
    }

    #[test]
    fn master_announces_but_never_advertises() {
        let mut guard = started();
        guard.handle(at(0), Event::KeepalivedMaster(true));
        let mut actions: Vec<(u64, Action)> = guard
            .handle(at(0), Event::Granted)
            .into_iter()
            .map(|action| (0, action))
            .collect();
        for ms in 0..70_000 {
            actions.extend(
                guard
                    .handle(at(ms), Event::Tick)
                    .into_iter()
                    .map(|action| (ms, action)),
            );
        }
        assert_eq!(
            actions,
            [
                (0, Announce(5)),
                (5_000, Announce(5)),
                (65_000, Announce(1))
            ]
        );
    }

    #[test]
    fn candidacy_survives_revocation_and_returns_after_link_up() {
        let mut guard = started();
        guard.handle(at(0), Event::KeepalivedMaster(true));
        guard.handle(at(0), Event::Granted);
        assert_eq!(guard.handle(at(1), Event::Revoked), []);
        assert!(guard.status().candidate);
        assert_eq!(guard.handle(at(2), Event::LinkDown), [WithdrawRequest]);
        assert_eq!(guard.handle(at(3), Event::KeepalivedMaster(true)), []);
        assert_eq!(guard.handle(at(4), Event::LinkUp), [RequestLease]);
    }

    #[test]
    fn external_advert_is_reported_without_state_change() {
        let mut guard = started();
        guard.handle(at(0), Event::KeepalivedMaster(true));
        guard.handle(at(0), Event::Granted);
        let before = guard.status().state;
        for member in [true, false] {
            let advert = Advert {
                priority: 255,
                interval: Duration::from_secs(1),
                addresses: vec![],
                checksum: ChecksumMode::Pseudo,
            };
            let source = IpAddr::from([10, 77, 0, 99]);
            assert_eq!(
                guard.handle(
                    at(1),
                    Event::AdvertisementReceived {
                        advert,
                        source,
                        member
                    }
                ),
                []
            );
            assert_eq!(guard.status().external_master.is_some(), !member);
        }
        assert_eq!(guard.status().state, before);
    }
}
