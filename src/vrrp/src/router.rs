//! The state machine of a virtual router (RFC 9568 section 6.4), extended with a lease.
//!
//! A router requests the lease where the RFC would enter MASTER, and enters MASTER when the lease
//! is granted. Between cluster members the lease decides, so a member's advertisement never
//! displaces a MASTER. External routers, such as keepalived hosts, are treated according to the
//! RFC.

pub use super::election::{
    Action, BackupState, Event, ExternalMaster, Parameters, State, StateKind, Status,
};

use super::advert::Advert;
use super::guard::Guard;
use super::protocol::{OWNER_PRIORITY, Version};
use super::schedule::{Due, Schedule};
use super::timing::Timing;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder::ConfirmedHolder;
use std::net::IpAddr;
use std::time::Duration;

/// A BACKUP adopts the MASTER's interval up to this multiple of its own. Without a limit, one
/// forged advertisement with an interval of 40.95 s would delay failover by two minutes.
const MAX_INTERVAL_FACTOR: u32 = 3;
/// Intervals up to this value are always adopted, so that a fast router can follow one with the
/// default of 1 s.
const MIN_INTERVAL_LIMIT: Duration = Duration::from_secs(3);

/// The state machine of one virtual router.
#[derive(Clone, Debug)]
pub struct Router {
    parameters: Parameters,
    state: State,
    /// Replaces the election in [guard mode](super::guard).
    guard: Option<Guard>,
    startup_deadline: LeaseInstant,
    /// See [`Self::skip_listening`].
    skips_listening_until: LeaseInstant,
    /// See [`Status::advertised_at`].
    advertised_at: Option<LeaseInstant>,
    /// Since when no advertisement has been missed or ignored.
    listening_since: LeaseInstant,
    preempt_delay: PreemptDelay,
    sent: u64,
    received: u64,
    ignored: u64,
    external_master: Option<ExternalMaster>,
}

/// The `preempt_delay` timer of a BACKUP. It starts with the first advertisement that has a lower
/// priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PreemptDelay {
    NotStarted,
    Running(LeaseInstant),
    Expired,
}

/// An [`Event`] with advertisements classified by sender and priority. The fields are the sender's
/// advertisement interval and source address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Input {
    Start,
    Resume,
    Tick,
    Granted,
    Revoked,
    LinkDown,
    LinkUp,
    Stop,
    Announce,
    /// A member is MASTER.
    Member(Duration, IpAddr),
    /// A member holds the lease, and no external router has taken over from it.
    HolderConfirmed,
    /// A member sent priority 0.
    MemberResigned(Duration, IpAddr),
    /// An external MASTER takes precedence over this router.
    Higher(Duration, IpAddr),
    /// This router takes precedence over an external MASTER.
    Lower(Duration, IpAddr),
    /// An external router sent priority 0.
    Resigned(Duration),
    /// The event does not affect the election.
    Ignored,
}

impl Router {
    /// Creates a router in INIT.
    pub fn new(parameters: Parameters) -> Self {
        Self {
            parameters,
            state: State::Init,
            guard: None,
            startup_deadline: LeaseInstant::default(),
            skips_listening_until: LeaseInstant::default(),
            advertised_at: None,
            listening_since: LeaseInstant::default(),
            preempt_delay: PreemptDelay::NotStarted,
            sent: 0,
            received: 0,
            ignored: 0,
            external_master: None,
        }
    }

    /// Creates a router in [guard mode](super::guard), in INIT.
    pub fn new_guard(parameters: Parameters) -> Self {
        Self {
            guard: Some(Guard::default()),
            ..Self::new(parameters)
        }
    }

    /// Whether the local keepalived runs the election.
    pub fn is_guard(&self) -> bool {
        self.guard.is_some()
    }

    /// Changes the source address of advertisements.
    pub fn set_source(&mut self, source: IpAddr) {
        self.parameters.source = source;
    }

    /// Replaces the parameters. The state and running timers are unaffected.
    pub fn reconfigure(&mut self, parameters: Parameters) {
        self.parameters = parameters;
    }

    /// Changes the priority, 1 to 255. Running timers are unaffected.
    pub fn set_priority(&mut self, priority: u8) {
        self.parameters.priority = priority;
    }

    /// Continues the advertisement counters of the router that this one replaces.
    pub fn inherit_counters(&mut self, previous: &Status) {
        if !self.is_guard() {
            self.sent = previous.sent;
            self.received = previous.received;
        }
    }

    /// Disables `startup_delay`, for an instance that is added to a running daemon.
    pub fn skip_startup_delay(&mut self) {
        self.parameters.timing.startup_delay = Duration::ZERO;
    }

    /// Lets the router enter the election without listening first, because the previous process has
    /// found no MASTER. That knowledge lasts for a master down interval, during which the router
    /// may still be in FAULT.
    pub fn skip_listening(&mut self, now: LeaseInstant) {
        let Parameters {
            interval, timing, ..
        } = &self.parameters;
        self.skips_listening_until = now + *interval * u32::from(timing.down_timer_adverts);
    }

    /// Processes an event and returns the actions to perform, in order.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        if let Event::AdvertisementReceived { advert, .. } = &event {
            self.advertised_at = (advert.priority > 0).then_some(now);
        }

        if let Some(guard) = &mut self.guard {
            self.received += u64::from(matches!(event, Event::AdvertisementReceived { .. }));
            self.external_master =
                Guard::external_master(now, &self.parameters, &event).or(self.external_master);

            let (next, actions) = guard.transition(now, &self.parameters, self.state, &event);
            self.state = next;
            return actions;
        }

        let before = self.requested_preemption();
        let input = self.classify(now, event);
        if input == Input::Start {
            self.startup_deadline = now + self.startup_delay(now);
        }

        let (next, mut actions) = self.transition(now, input);
        if next.awaits_member() && !self.state.awaits_member() {
            self.listening_since = now;
        }
        self.state = next;

        if !self.parameters.advertises {
            actions.retain(|action| {
                !matches!(
                    action,
                    Action::SendAdvert | Action::SendPriorityZero | Action::Announce(_)
                )
            });
            // No advertisement will start the delay, so it runs from the beginning of the
            // candidacy.
            self.update_preempt_delay(now, self.is_candidate());
        }
        self.advance_preempt_delay(now);

        // The lease request includes the preemption flag, so repeat it when the flag changes.
        let after = self.requested_preemption();
        if before.is_some()
            && after.is_some()
            && before != after
            && !actions.contains(&Action::RequestLease)
        {
            actions.push(Action::RequestLease);
        }

        let adverts = actions
            .iter()
            .filter(|action| matches!(action, Action::SendAdvert | Action::SendPriorityZero))
            .count();
        self.sent += u64::try_from(adverts).unwrap_or(0);

        actions
    }

    /// When [`Event::Tick`] is due.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        match self.state {
            State::Backup { .. } if self.is_guard() => None,
            State::Backup {
                substate: BackupState::Candidate,
                ..
            }
            | State::Master(_)
                if !self.parameters.advertises =>
            {
                if let PreemptDelay::Running(deadline) = self.preempt_delay {
                    Some(deadline)
                } else {
                    None
                }
            }
            State::Backup {
                master_down_deadline,
                ..
            } => match self.preempt_delay {
                PreemptDelay::Running(deadline) => Some(deadline.earlier(master_down_deadline)),
                PreemptDelay::NotStarted | PreemptDelay::Expired => Some(master_down_deadline),
            },
            State::Master(schedule) => Some(schedule.next_deadline()),
            State::Init | State::Claiming | State::Fault { .. } => None,
        }
    }

    /// The current state.
    pub fn state(&self) -> State {
        self.state
    }

    /// The current state and counters.
    pub fn status(&self) -> Status {
        let Self {
            state,
            sent,
            received,
            ignored,
            advertised_at,
            external_master,
            ..
        } = *self;

        let candidate = self.is_candidate();
        let preempts = self.preempts();
        let preempt_delay_pending =
            !preempts && self.parameters.preempt && self.preempt_delay == PreemptDelay::NotStarted;

        Status {
            state,
            candidate,
            preempts,
            preempt_delay_pending,
            sent,
            received,
            ignored,
            advertised_at,
            external_master,
        }
    }

    fn is_candidate(&self) -> bool {
        match self.state {
            State::Backup { substate, .. } => substate == BackupState::Candidate,
            State::Claiming | State::Master(_) => true,
            State::Init | State::Fault { .. } => false,
        }
    }

    /// The preemption flag of the lease request, or `None` if there is no request.
    fn requested_preemption(&self) -> Option<bool> {
        self.is_candidate().then(|| self.preempts())
    }

    fn preempts(&self) -> bool {
        if self.is_guard() {
            return self.parameters.preempt;
        }
        if self.parameters.priority == OWNER_PRIORITY {
            // The address owner always preempts (RFC 9568 section 6.1).
            return true;
        }

        let delayed = self.preempt_delay != PreemptDelay::Expired
            && !self.parameters.timing.preempt_delay.is_zero();
        // The delay protects a running MASTER, so it applies only in BACKUP.
        self.parameters.preempt && !(delayed && matches!(self.state, State::Backup { .. }))
    }

    /// The time to wait after a start at `now`.
    fn startup_delay(&self, now: LeaseInstant) -> Duration {
        let timing = &self.parameters.timing;
        // The clock that includes suspend is the system uptime.
        let uptime = now.to_parts().0;
        timing
            .startup_delay
            .max(timing.delay_after_boot.saturating_sub(uptime))
    }

    /// Resets the preempt delay outside BACKUP, and expires it at its deadline.
    fn advance_preempt_delay(&mut self, now: LeaseInstant) {
        if !matches!(self.state, State::Backup { .. }) {
            self.preempt_delay = PreemptDelay::NotStarted;
        } else if let PreemptDelay::Running(deadline) = self.preempt_delay
            && now.reached(deadline)
        {
            self.preempt_delay = PreemptDelay::Expired;
        }
    }

    /// Starts the preempt delay on an advertisement with a lower priority, and resets it on any
    /// other.
    fn update_preempt_delay(&mut self, now: LeaseInstant, lower: bool) {
        let delay = self.parameters.timing.preempt_delay;
        self.preempt_delay = match (lower, self.preempt_delay) {
            (false, _) => PreemptDelay::NotStarted,
            (true, PreemptDelay::NotStarted) if !delay.is_zero() => {
                PreemptDelay::Running(now + delay)
            }
            (true, preempt_delay) => preempt_delay,
        };
    }

    fn classify(&mut self, now: LeaseInstant, event: Event) -> Input {
        match event {
            Event::Start { resumed: false } => Input::Start,
            Event::Start { resumed: true } => Input::Resume,
            Event::Tick => Input::Tick,
            Event::Granted => Input::Granted,
            Event::Revoked => Input::Revoked,
            Event::LinkDown => Input::LinkDown,
            Event::LinkUp => Input::LinkUp,
            Event::Stop => Input::Stop,
            Event::Announce => Input::Announce,
            Event::HolderConfirmed { holder, source }
                if self.is_last_master(now, holder, source) =>
            {
                Input::HolderConfirmed
            }
            Event::HolderConfirmed { .. } | Event::KeepalivedMaster(_) => Input::Ignored,
            Event::AdvertisementReceived {
                advert,
                source,
                member,
            } => {
                self.received += 1;
                let lower = self.is_lower(&advert, source);
                match (member, advert.priority) {
                    (true, 0) => Input::MemberResigned(advert.interval, source),
                    (true, 1..) => {
                        self.update_preempt_delay(now, lower);
                        Input::Member(advert.interval, source)
                    }
                    (false, _) => self.classify_external(now, &advert, source),
                }
            }
        }
    }

    /// Whether no other router can have become MASTER after `holder`.
    fn is_last_master(
        &self,
        now: LeaseInstant,
        holder: ConfirmedHolder,
        source: Option<IpAddr>,
    ) -> bool {
        if holder.age > now.since(self.listening_since) {
            return false;
        }

        let State::Backup {
            substate: BackupState::Following(master),
            ..
        } = self.state
        else {
            return true;
        };

        match source {
            Some(source) => source == master,
            // The advertisement arrived before gossip delivered the holder's address.
            None => self.external_master.is_some_and(|last| {
                last.source == master
                    && Some(last.priority) == holder.priority
                    && holder.age <= now.since(last.received_at)
            }),
        }
    }

    /// Whether this router takes precedence over the sender. With equal priorities, a BACKUP does
    /// not preempt (RFC 9568 section 6.4.2), and of two MASTERs the higher address wins (section
    /// 6.4.3).
    fn is_lower(&self, advert: &Advert, source: IpAddr) -> bool {
        let Parameters {
            priority,
            source: local,
            ..
        } = self.parameters;
        let wins_tie = source < local && matches!(self.state, State::Master(_));

        advert.priority < priority || (advert.priority == priority && wins_tie)
    }

    fn classify_external(&mut self, now: LeaseInstant, advert: &Advert, source: IpAddr) -> Input {
        let accepted = self.parameters.legacy_peers.accepts(source);
        if advert.priority > 0 {
            self.external_master = Some(ExternalMaster {
                source,
                priority: advert.priority,
                accepted,
                received_at: now,
            });
        }

        // A packet with the local source address was looped back or forged.
        if !accepted || source == self.parameters.source {
            self.ignored += 1;
            return Input::Ignored;
        }
        if advert.priority == 0 {
            return Input::Resigned(advert.interval);
        }

        let lower = self.is_lower(advert, source);
        self.update_preempt_delay(now, lower);
        if lower {
            Input::Lower(advert.interval, source)
        } else {
            Input::Higher(advert.interval, source)
        }
    }

    /// Returns the next state and the actions. The tests list every pair of state and event as a
    /// table.
    fn transition(&self, now: LeaseInstant, input: Input) -> (State, Vec<Action>) {
        use {Action::*, BackupState::*, Input as I, State::*};

        let timing = &self.parameters.timing;
        let withdraw = || {
            if self.is_candidate() {
                vec![WithdrawRequest]
            } else {
                vec![]
            }
        };
        let request = || {
            if self.is_candidate() {
                vec![]
            } else {
                vec![RequestLease]
            }
        };
        let unchanged = (self.state, vec![]);

        match (self.state, input) {
            (Init, I::Start) | (Fault { .. }, I::LinkUp) => self.start(now),
            (Init, I::Resume) if !self.parameters.advertises => (
                self.backup(now, self.parameters.interval, Candidate),
                vec![RequestLease],
            ),
            (Init, I::Resume) => (Claiming, vec![RequestLease]),

            (
                Backup {
                    master_down_deadline,
                    ..
                },
                I::Tick,
            ) if !now.reached(master_down_deadline) => unchanged,
            (
                Backup {
                    substate: StartupDelay,
                    ..
                },
                I::Tick,
            ) => self.start(now),
            (Backup { .. }, I::Tick) if !self.parameters.advertises => unchanged,
            (Backup { .. }, I::Tick) => (Claiming, vec![RequestLease]),
            (
                Backup {
                    substate: Candidate,
                    ..
                }
                | Claiming,
                I::Granted,
            ) => self.send_due(now, Schedule::start(now, &timing.garp)),
            // The grant raced with the withdrawal of the request.
            (Init | Backup { .. } | Fault { .. }, I::Granted) => (self.state, vec![ReleaseLease]),
            (Backup { .. } | Claiming, I::LinkDown) => (
                Fault {
                    resign_pending: false,
                },
                withdraw(),
            ),
            (Backup { .. } | Claiming | Fault { .. }, I::Stop) => (Init, withdraw()),
            (
                Backup {
                    substate: StartupDelay,
                    ..
                },
                _,
            ) => unchanged,

            // While an external router is MASTER, advertisements from members are ignored.
            (
                Backup {
                    substate: Following(master),
                    ..
                },
                I::Member(_, source) | I::MemberResigned(_, source),
            ) if master != source => unchanged,
            (
                Backup {
                    master_down_deadline,
                    ..
                },
                I::HolderConfirmed,
            ) => (
                Backup {
                    master_down_deadline,
                    substate: Candidate,
                },
                request(),
            ),
            (Backup { .. } | Claiming, I::Member(interval, _)) => {
                (self.backup(now, interval, Candidate), request())
            }
            (Backup { .. }, I::MemberResigned(interval, _)) => (
                self.backup_after_resign(now, interval, Candidate),
                request(),
            ),
            (Backup { .. } | Claiming, I::Lower(..)) if self.preempts() => unchanged,
            (
                Backup { .. } | Claiming,
                I::Higher(interval, source) | I::Lower(interval, source),
            ) => (self.backup(now, interval, Following(source)), withdraw()),
            (Backup { substate, .. }, I::Resigned(interval)) => {
                (self.backup_after_resign(now, interval, substate), vec![])
            }

            (Master(schedule), I::Tick) => self.send_due(now, schedule),
            (
                Master(schedule),
                I::Lower(..) | I::Announce | I::Resigned(_) | I::MemberResigned(..),
            ) => self.respond(now, schedule, input),
            // Like keepalived, yield without sending priority 0, to which the new MASTER would have
            // to respond.
            (Master(_), I::Higher(interval, source)) => {
                let mut actions = Vec::new();
                if timing.higher_prio_send_advert {
                    actions.push(SendAdvert);
                }
                actions.extend([WithdrawRequest, ReleaseLease]);

                (self.backup(now, interval, Following(source)), actions)
            }
            (Master(_), I::Revoked) => (
                self.backup(now, self.parameters.interval, Candidate),
                vec![SendPriorityZero],
            ),
            (Master(_), I::LinkDown) => (
                Fault {
                    resign_pending: true,
                },
                vec![WithdrawRequest, ReleaseLease],
            ),
            (
                Fault {
                    resign_pending: true,
                },
                I::Revoked,
            ) => (
                Fault {
                    resign_pending: false,
                },
                vec![SendPriorityZero],
            ),
            // Release first: a peer may serve the VIPs as soon as it receives priority 0.
            (Master(_), I::Stop) => (Init, vec![WithdrawRequest, ReleaseLease, SendPriorityZero]),

            (Init | Fault { .. }, _)
            | (_, I::Start | I::Resume | I::LinkUp | I::HolderConfirmed | I::Ignored)
            | (Backup { .. } | Claiming, I::Revoked | I::Announce)
            | (Claiming, I::Tick | I::MemberResigned(..) | I::Resigned(_))
            | (Master(_), I::Granted | I::Member(..)) => unchanged,
        }
    }

    /// Enters the election. The router listens first, unless no external router could take
    /// precedence.
    fn start(&self, now: LeaseInstant) -> (State, Vec<Action>) {
        if !now.reached(self.startup_deadline) {
            let delayed = State::Backup {
                master_down_deadline: self.startup_deadline,
                substate: BackupState::StartupDelay,
            };
            return (delayed, vec![]);
        }

        let backup = |substate| self.backup(now, self.parameters.interval, substate);
        if !self.parameters.advertises {
            return (backup(BackupState::Candidate), vec![Action::RequestLease]);
        }

        let is_owner = self.parameters.priority == OWNER_PRIORITY;
        let has_listened = !now.reached(self.skips_listening_until);
        if !is_owner && !self.parameters.legacy_peers.is_empty() && !has_listened {
            return (backup(BackupState::Listening), vec![]);
        }

        // With a preempt delay, stay in BACKUP: that takes a free lease but does not displace its
        // holder.
        let delayed = !is_owner && !self.parameters.timing.preempt_delay.is_zero();
        let next = if delayed {
            backup(BackupState::Candidate)
        } else {
            State::Claiming
        };
        (next, vec![Action::RequestLease])
    }

    /// BACKUP with the timer set to the master down interval. `interval` is the MASTER's
    /// advertisement interval.
    fn backup(&self, now: LeaseInstant, interval: Duration, substate: BackupState) -> State {
        let interval = self.adopted_interval(interval);
        let missed_adverts = interval * u32::from(self.parameters.timing.down_timer_adverts);
        State::Backup {
            master_down_deadline: now + missed_adverts + self.skew_time(interval),
            substate,
        }
    }

    /// BACKUP with the timer set to the skew time, so that the highest priority takes over first.
    fn backup_after_resign(
        &self,
        now: LeaseInstant,
        interval: Duration,
        substate: BackupState,
    ) -> State {
        let interval = self.adopted_interval(interval);
        State::Backup {
            master_down_deadline: now + self.skew_time(interval),
            substate,
        }
    }

    fn adopted_interval(&self, interval: Duration) -> Duration {
        interval.min((self.parameters.interval * MAX_INTERVAL_FACTOR).max(MIN_INTERVAL_LIMIT))
    }

    /// `Skew_Time` of RFC 9568 section 6.1. RFC 3768 scales one second instead of the interval.
    fn skew_time(&self, interval: Duration) -> Duration {
        let base = match self.parameters.version {
            Version::V2 => Duration::from_secs(1),
            Version::V3 => interval,
        };
        base * (256 - u32::from(self.parameters.priority)) / 256
    }

    /// Reasserts MASTER with an advertisement, and with announcements if neighbour caches may be
    /// wrong.
    fn respond(
        &self,
        now: LeaseInstant,
        mut schedule: Schedule,
        input: Input,
    ) -> (State, Vec<Action>) {
        let Timing {
            garp,
            lower_prio_no_advert,
            ..
        } = self.parameters.timing;

        let lower = matches!(input, Input::Lower(..));
        if !(lower && lower_prio_no_advert) {
            schedule.advertise_soon(now);
        }

        if lower {
            schedule.announce_soon(now, garp.lower_prio_repeat, garp.lower_prio_delay);
        } else if input == Input::Announce {
            schedule.announce_soon(now, garp.repeat, garp.delay);
        }

        self.send_due(now, schedule)
    }

    fn send_due(&self, now: LeaseInstant, mut schedule: Schedule) -> (State, Vec<Action>) {
        let Due { advert, burst } =
            schedule.take_due(now, self.parameters.interval, &self.parameters.timing.garp);

        let mut actions = Vec::new();
        if advert {
            actions.push(Action::SendAdvert);
        }
        actions.extend(burst.map(Action::Announce));

        (State::Master(schedule), actions)
    }
}

#[cfg(test)]
mod tests;
