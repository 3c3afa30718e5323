//! Guard mode: an unmodified keepalived on this host runs the election, and hamesh adds the lease.
//!
//! The node requests the lease exactly while keepalived is MASTER. A closed gate blocks advertisements, so several
//! keepalived processes can be MASTER at once; the cluster then chooses by priority. Once a gate opens, advertisements
//! pass and the other processes return to BACKUP.
//!
//! [`Guard`] uses the events and actions of [`Router`], but never advertises. It does announce the VIPs, because the
//! closed gate dropped keepalived's own announcements.

use super::router::{Action, BackupState, Event, ExternalMaster, Parameters, Router, State, Status};
use super::schedule::Schedule;
use hamesh_fencing::clock::LeaseInstant;
use std::net::IpAddr;
use std::time::Duration;

/// The deadline never expires, because keepalived runs the master down timer.
const BACKUP: State = State::Backup {
    master_down_deadline: LeaseInstant::from_parts(Duration::MAX, Duration::MAX),
    substate: BackupState::StartupDelay,
};
/// Sending priority 0 is left to keepalived.
const FAULT: State = State::Fault { resign_pending: false };

/// The state machine of a VRRP instance, in either mode.
#[derive(Clone, Debug)]
pub enum Election {
    /// hamesh runs the election.
    Native(Router),
    /// The local keepalived runs the election.
    Keepalived(Guard),
}

impl Election {
    /// Processes an event and returns the actions to perform, in order.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        match self {
            Self::Native(router) => router.handle(now, event),
            Self::Keepalived(guard) => guard.handle(now, event),
        }
    }

    /// When [`Event::Tick`] is due.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        match self {
            Self::Native(router) => router.next_deadline(),
            Self::Keepalived(guard) => guard.next_deadline(),
        }
    }

    /// The current state.
    pub fn state(&self) -> State {
        match self {
            Self::Native(router) => router.state(),
            Self::Keepalived(guard) => guard.state,
        }
    }

    /// The current state and counters.
    pub fn status(&self) -> Status {
        match self {
            Self::Native(router) => router.status(),
            Self::Keepalived(guard) => guard.status(),
        }
    }

    /// See [`Router::set_source`].
    pub fn set_source(&mut self, source: IpAddr) {
        match self {
            Self::Native(router) => router.set_source(source),
            Self::Keepalived(guard) => guard.parameters.source = source,
        }
    }

    /// See [`Router::reconfigure`].
    pub fn reconfigure(&mut self, parameters: Parameters) {
        match self {
            Self::Native(router) => router.reconfigure(parameters),
            Self::Keepalived(guard) => guard.parameters = parameters,
        }
    }

    /// See [`Router::set_unfenced`]. Has no effect in guard mode.
    pub fn set_unfenced(&mut self, now: LeaseInstant, unfenced: bool) {
        match self {
            Self::Native(router) => router.set_unfenced(now, unfenced),
            Self::Keepalived(_) => {}
        }
    }

    /// See [`Router::set_priority`].
    pub fn set_priority(&mut self, priority: u8) {
        match self {
            Self::Native(router) => router.set_priority(priority),
            Self::Keepalived(guard) => guard.parameters.priority = priority,
        }
    }

    /// See [`Router::skip_startup_delay`]. Has no effect in guard mode.
    pub fn skip_startup_delay(&mut self) {
        match self {
            Self::Native(router) => router.skip_startup_delay(),
            Self::Keepalived(_) => {}
        }
    }

    /// See [`Router::inherit_counters`]. Has no effect in guard mode.
    pub fn inherit_counters(&mut self, previous: &Status) {
        match self {
            Self::Native(router) => router.inherit_counters(previous),
            Self::Keepalived(_) => {}
        }
    }
}

/// The guard mode state machine of one virtual router.
#[derive(Clone, Debug)]
pub struct Guard {
    parameters: Parameters,
    state: State,
    keepalived_is_master: bool,
    received: u64,
    external_master: Option<ExternalMaster>,
}

impl Guard {
    /// Creates a guard in INIT.
    pub fn new(parameters: Parameters) -> Self {
        Self { parameters, state: State::Init, keepalived_is_master: false, received: 0, external_master: None }
    }

    fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        if let Event::KeepalivedMaster(keepalived_is_master) = event {
            self.keepalived_is_master = keepalived_is_master;
        }
        if let Event::AdvertisementReceived { advert, source, member } = &event {
            self.received += 1;
            if advert.priority > 0 && !member && *source != self.parameters.source {
                let (source, priority) = (*source, advert.priority);
                // keepalived does not apply `legacy_peers`, so it may accept any sender.
                self.external_master = Some(ExternalMaster { source, priority, accepted: true, received_at: now });
            }
        }
        let (next, actions) = self.transition(now, &event);
        self.state = next;
        actions
    }

    fn transition(&self, now: LeaseInstant, event: &Event) -> (State, Vec<Action>) {
        use {Action::*, Event as E, State::*};
        let garp = &self.parameters.timing.garp;
        match (self.state, event) {
            // Keep the resumed lease until keepalived's state is known.
            (Init, E::Start { resumed: true }) => (Claiming, vec![RequestLease]),
            (Init, E::Start { resumed: false }) | (Fault { .. }, E::LinkUp) => self.start(),
            (Backup { .. }, E::KeepalivedMaster(true)) => (Claiming, vec![RequestLease]),
            (Claiming | Master(_), E::KeepalivedMaster(false)) => (BACKUP, vec![WithdrawRequest]),
            (Claiming, E::Granted) => self.announce(now, Schedule::start(now, garp)),
            // The grant raced with the withdrawal of the request.
            (Init | Backup { .. } | Fault { .. }, E::Granted) => (self.state, vec![ReleaseLease]),
            (Master(schedule), E::Tick) => self.announce(now, schedule),
            (Master(mut schedule), E::Announce) => {
                schedule.announce_soon(now, garp.repeat, garp.delay);
                self.announce(now, schedule)
            }
            // keepalived is still MASTER behind the closed gate.
            (Master(_), E::Revoked) => (Claiming, vec![]),
            (Claiming | Master(_), E::LinkDown) => (FAULT, vec![WithdrawRequest]),
            (Backup { .. }, E::LinkDown) => (FAULT, vec![]),
            (Claiming | Master(_), E::Stop) => (Init, vec![WithdrawRequest]),
            (Backup { .. } | Fault { .. }, E::Stop) => (Init, vec![]),

            (_, E::Start { .. } | E::Tick | E::Revoked | E::LinkUp | E::Announce | E::KeepalivedMaster(_))
            | (_, E::AdvertisementReceived { .. } | E::HolderConfirmed { .. })
            | (Init, E::LinkDown | E::Stop)
            | (Master(_), E::Granted)
            | (Fault { .. }, E::LinkDown) => (self.state, vec![]),
        }
    }

    fn start(&self) -> (State, Vec<Action>) {
        if self.keepalived_is_master { (State::Claiming, vec![Action::RequestLease]) } else { (BACKUP, vec![]) }
    }

    fn announce(&self, now: LeaseInstant, mut schedule: Schedule) -> (State, Vec<Action>) {
        let due = schedule.take_due(now, self.parameters.interval, &self.parameters.timing.garp);
        (State::Master(schedule), due.burst.map(Action::Announce).into_iter().collect())
    }

    fn next_deadline(&self) -> Option<LeaseInstant> {
        match self.state {
            State::Master(schedule) => Some(schedule.next_deadline()),
            State::Init | State::Backup { .. } | State::Claiming | State::Fault { .. } => None,
        }
    }

    fn status(&self) -> Status {
        let candidate = matches!(self.state, State::Claiming | State::Master(_));
        let Self { state, received, external_master, .. } = *self;
        let preempts = self.parameters.preempt;
        Status {
            state,
            candidate,
            preempts,
            preempt_delay_pending: false,
            sent: 0,
            received,
            ignored: 0,
            external_master,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vrrp::advert::Advert;
    use crate::vrrp::checksum::ChecksumMode;
    use crate::vrrp::timing::Timing;
    use crate::vrrp::{LegacyPeers, Version};
    use Action::{Announce, ReleaseLease, RequestLease, WithdrawRequest};

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(millis)
    }

    fn started() -> Election {
        let mut guard = Election::Keepalived(Guard::new(Parameters {
            version: Version::V3,
            priority: 150,
            interval: Duration::from_secs(1),
            preempt: true,
            legacy_peers: LegacyPeers::Any,
            source: IpAddr::from([10, 77, 0, 12]),
            timing: Timing::default(),
        }));
        assert_eq!(guard.handle(at(0), Event::Start { resumed: false }), []);
        guard
    }

    #[test]
    fn lease_is_requested_only_while_keepalived_is_master() {
        let mut guard = started();
        assert_eq!(guard.handle(at(0), Event::KeepalivedMaster(false)), []);
        assert_eq!(guard.handle(at(1), Event::KeepalivedMaster(true)), [RequestLease]);
        assert_eq!(guard.handle(at(2), Event::KeepalivedMaster(true)), []);
        assert_eq!(guard.handle(at(3), Event::Granted), [Announce(5)]);
        assert_eq!(guard.handle(at(4), Event::KeepalivedMaster(false)), [WithdrawRequest]);
        assert_eq!(guard.handle(at(5), Event::Revoked), []);
        assert_eq!(guard.handle(at(6), Event::Granted), [ReleaseLease], "the grant came too late");
        assert_eq!(guard.status().state.to_string(), "BACKUP");
    }

    #[test]
    fn master_announces_but_never_advertises() {
        let mut guard = started();
        guard.handle(at(0), Event::KeepalivedMaster(true));
        let mut actions: Vec<(u64, Action)> =
            guard.handle(at(0), Event::Granted).into_iter().map(|action| (0, action)).collect();
        for ms in 0..70_000 {
            actions.extend(guard.handle(at(ms), Event::Tick).into_iter().map(|action| (ms, action)));
        }
        assert_eq!(actions, [(0, Announce(5)), (5_000, Announce(5)), (65_000, Announce(1))]);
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
            assert_eq!(guard.handle(at(1), Event::AdvertisementReceived { advert, source, member }), []);
            assert_eq!(guard.status().external_master.is_some(), !member);
        }
        assert_eq!(guard.status().state, before);
    }
}
