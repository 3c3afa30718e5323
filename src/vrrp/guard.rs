//! A virtual router whose election is somebody else's: keepalived elects, on this host and untouched, and this machine
//! only says what that means for the lease.
//!
//! While keepalived is MASTER here, this node wants the lease; while it is not, it does not. Two keepaliveds behind shut
//! gates do not hear each other and are both MASTER, so whose priority is higher is for the mesh to decide and to preempt
//! by. Where a gate is open adverts pass, and keepalived's own election settles the rest.
//!
//! It speaks [`router`](super::router)'s grammar and never advertises: that is keepalived's. It announces, because what
//! keepalived announced at its shut gate was dropped.

use super::router::{Action, Event, ExternalMaster, Parameters, Router, BackupState, State, Status};
use super::schedule::Schedule;
use hamesh_fencing::clock::LeaseInstant;
use std::net::IpAddr;
use std::time::Duration;

/// keepalived has the timers.
const BACKUP: State = State::Backup { master_down_deadline: LeaseInstant::from_parts(Duration::MAX, Duration::MAX), substate: BackupState::StartupDelay };
/// What is said of a router is said by keepalived.
const FAULT: State = State::Fault { resign_pending: false };

/// Whose election a virtual router is.
#[derive(Clone, Debug)]
pub enum Election {
    /// Ours.
    Native(Router),
    /// That of the keepalived on this host.
    Keepalived(Guard),
}

impl Election {
    /// Decides; touches nothing.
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

    /// Where the machine is.
    pub fn state(&self) -> State {
        match self {
            Self::Native(router) => router.state(),
            Self::Keepalived(guard) => guard.state,
        }
    }

    /// What to tell a person.
    pub fn status(&self) -> Status {
        match self {
            Self::Native(router) => router.status(),
            Self::Keepalived(guard) => guard.status(),
        }
    }

    /// As [`Router::speak_from`].
    pub fn speak_from(&mut self, source: IpAddr) {
        match self {
            Self::Native(router) => router.set_source(source),
            Self::Keepalived(guard) => guard.parameters.source = source,
        }
    }

    /// As [`Router::reconfigure`].
    pub fn reconfigure(&mut self, parameters: Parameters) {
        match self {
            Self::Native(router) => router.reconfigure(parameters),
            Self::Keepalived(guard) => guard.parameters = parameters,
        }
    }

    /// As [`Router::stand_alone`]; a guard is never asked to.
    pub fn stand_alone(&mut self, now: LeaseInstant, alone: bool) {
        match self {
            Self::Native(router) => router.set_unfenced(now, alone),
            Self::Keepalived(_) => {}
        }
    }

    /// As [`Router::set_priority`].
    pub fn set_priority(&mut self, priority: u8) {
        match self {
            Self::Native(router) => router.set_priority(priority),
            Self::Keepalived(guard) => guard.parameters.priority = priority,
        }
    }

    /// As [`Router::join_in`]; a guard delays nothing.
    pub fn join_in(&mut self) {
        match self {
            Self::Native(router) => router.skip_startup_delay(),
            Self::Keepalived(_) => {}
        }
    }

    /// As [`Router::count_on`]; a guard counts nothing.
    pub fn count_on(&mut self, before: &Status) {
        match self {
            Self::Native(router) => router.inherit_counters(before),
            Self::Keepalived(_) => {}
        }
    }
}

/// The guard of one virtual router.
#[derive(Clone, Debug)]
pub struct Guard {
    parameters: Parameters,
    state: State,
    /// What keepalived said last of itself.
    elected: bool,
    heard: u64,
    foreign: Option<ExternalMaster>,
}

impl Guard {
    /// One that has not started.
    pub fn new(parameters: Parameters) -> Self {
        Self { parameters, state: State::Init, elected: false, heard: 0, foreign: None }
    }

    fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        if let Event::KeepalivedMaster(elected) = event {
            self.elected = elected;
        }
        if let Event::AdvertisementReceived { advert, source, member } = &event {
            self.heard += 1;
            if advert.priority > 0 && !member && *source != self.parameters.source {
                let (source, priority) = (*source, advert.priority);
                // keepalived may obey it; no guard is behind it.
                self.foreign = Some(ExternalMaster { source, priority, accepted: true, received_at: now });
            }
        }
        let (next, actions) = self.step(now, &event);
        self.state = next;
        actions
    }

    #[rustfmt::skip] // a table: the columns are the point
    fn step(&self, now: LeaseInstant, event: &Event) -> (State, Vec<Action>) {
        use {Action::*, Event as E, State::*};
        match (self.state, event) {
            // Claiming, as a router: the lease is known to be ours, and keepalived has not been asked yet.
            (Init, E::Start { resumed: true })                 => (Claiming, vec![RequestLease]),
            (Init, E::Start { resumed: false }) | (Fault { .. }, E::LinkUp)
                                                               => self.begin(),
            (Backup { .. }, E::KeepalivedMaster(true))                  => (Claiming, vec![RequestLease]),
            (Claiming | Master(_), E::KeepalivedMaster(false))          => (BACKUP, vec![WithdrawRequest]),
            (Claiming, E::Granted)                             => self.announce(now, Schedule::start(now, &self.parameters.timing.garp)),
            // The grant and our refusal have crossed.
            (Init | Backup { .. } | Fault { .. }, E::Granted)         => (self.state, vec![ReleaseLease]),
            (Master(schedule), E::Tick)                        => self.announce(now, schedule),
            (Master(mut schedule), E::Announce)                => {
                let garp = &self.parameters.timing.garp;
                schedule.announce_soon(now, garp.repeat, garp.delay);
                self.announce(now, schedule)
            }
            // keepalived is MASTER still, behind the shut gate.
            (Master(_), E::Revoked)                            => (Claiming, vec![]),
            (Claiming | Master(_), E::LinkDown)                => (FAULT, vec![WithdrawRequest]),
            (Backup { .. }, E::LinkDown)                       => (FAULT, vec![]),
            (Claiming | Master(_), E::Stop)                    => (Init, vec![WithdrawRequest]),
            (Backup { .. } | Fault { .. }, E::Stop)                   => (Init, vec![]),

            // Nothing to do.
            (_, E::HolderConfirmed { .. })
            | (Init, E::Tick | E::AdvertisementReceived { .. } | E::Revoked | E::LinkDown | E::LinkUp | E::Stop | E::Announce | E::KeepalivedMaster(_))
            | (Backup { .. }, E::Start { .. } | E::Tick | E::AdvertisementReceived { .. } | E::Revoked | E::LinkUp | E::Announce | E::KeepalivedMaster(false))
            | (Claiming, E::Start { .. } | E::Tick | E::AdvertisementReceived { .. } | E::Revoked | E::LinkUp | E::Announce | E::KeepalivedMaster(true))
            | (Master(_), E::Start { .. } | E::AdvertisementReceived { .. } | E::Granted | E::LinkUp | E::KeepalivedMaster(true))
            | (Fault { .. }, E::Start { .. } | E::Tick | E::AdvertisementReceived { .. } | E::Revoked | E::LinkDown | E::Announce | E::KeepalivedMaster(_))
                                                               => (self.state, vec![]),
        }
    }

    fn begin(&self) -> (State, Vec<Action>) {
        if self.elected { (State::Claiming, vec![Action::RequestLease]) } else { (BACKUP, vec![]) }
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
        let Self { state, heard, foreign, .. } = *self;
        let preempts = self.parameters.preempt;
        Status { state, candidate, preempts, preempt_delay_pending: false, sent: 0, received: heard, ignored: 0, external_master: foreign }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vrrp::advert::Advert;
    use crate::vrrp::checksum::ChecksumMode;
    use crate::vrrp::timing::Timing;
    use crate::vrrp::{LegacyPeers, Version};
    use Action::{Announce, WithdrawRequest, RequestLease, ReleaseLease};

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
    fn the_lease_is_wanted_while_keepalived_is_master_and_no_longer() {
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
    fn a_master_never_advertises_and_announces_as_a_router_does() {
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
    fn a_lease_that_moves_leaves_a_candidate_and_a_link_that_was_down_one_again() {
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
    fn what_others_advertise_moves_nothing_and_a_stranger_is_shown() {
        let mut guard = started();
        guard.handle(at(0), Event::KeepalivedMaster(true));
        guard.handle(at(0), Event::Granted);
        let before = guard.status().state;
        for member in [true, false] {
            let advert =
                Advert { priority: 255, interval: Duration::from_secs(1), addresses: vec![], checksum: ChecksumMode::Pseudo };
            let source = IpAddr::from([10, 77, 0, 99]);
            assert_eq!(guard.handle(at(1), Event::AdvertisementReceived { advert, source, member }), []);
            assert_eq!(guard.status().external_master.is_some(), !member);
        }
        assert_eq!(guard.status().state, before);
    }
}
