//! The state machine of a virtual router (RFC 9568 section 6.4), extended with a lease.
//!
//! A router requests the lease where the RFC would enter MASTER, and enters MASTER when the lease
//! is granted. Between cluster members the lease decides, so a member's advertisement never
//! displaces a MASTER. External routers, such as keepalived hosts, follow the RFC's rules.
//!
//! [`Router::handle`] first classifies an [`Event`] as an `Input`. The function for the current
//! state then maps that input to the next state and the actions.

pub use super::election::{
    Action, BackupState, Event, ExternalMaster, Parameters, State, StateKind, Status,
};

use super::advert::Advert;
use super::mismatch::{IncompatibleAdvert, Mismatch};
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

/// How long a MASTER listens for a router that its advertisements have silenced.
const LISTENING_TIME: Duration = Duration::from_secs(10);

/// The state machine of one virtual router.
#[derive(Clone, Debug)]
pub struct Router {
    parameters: Parameters,
    state: State,
    /// The end of the startup delay.
    startup_deadline: LeaseInstant,
    /// See [`Status::advertised_at`].
    advertised_at: Option<LeaseInstant>,
    /// See [`Status::advertised_by`].
    advertised_by: Option<IpAddr>,
    /// When the router began to listen for a MASTER. It has missed no advertisement since then.
    listening_since: LeaseInstant,
    preempt_delay: PreemptDelay,
    /// An interval that an external MASTER has kept between two advertisements. It is adopted
    /// regardless of [`MAX_INTERVAL_FACTOR`].
    observed_interval: Duration,
    /// The start of the last conflict for which the router has paused its advertisements.
    examined_conflict: Option<LeaseInstant>,

    // The statistics of `Status`.
    sent: u64,
    received: u64,
    ignored: u64,
    external_master: Option<ExternalMaster>,
}

/// The `preempt_delay` timer of a BACKUP, which an advertisement with a lower priority starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PreemptDelay {
    NotStarted,
    Running(LeaseInstant),
    Expired,
}

/// The next state, and the actions to perform in order.
type Transition = (State, Vec<Action>);

/// The router that has sent an advertisement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sender {
    address: IpAddr,
    /// The interval at which it advertises.
    interval: Duration,
}

/// An [`Event`], with advertisements classified by sender and priority.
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
    AnnounceAgain,
    /// A member is MASTER.
    Member(Sender),
    /// A member is MASTER with a higher priority than the external router that this one follows.
    MemberPreempted(Sender),
    /// A member holds the lease, and no external router has taken over from it.
    HolderConfirmed,
    /// A member sent priority 0.
    MemberResigned(Sender),
    /// An external MASTER takes precedence over this router.
    Higher(Sender),
    /// This router takes precedence over an external MASTER.
    Lower(Sender),
    /// An external router sent priority 0.
    Resigned(Sender),
    /// The event does not affect the election.
    Ignored,
}

impl Router {
    /// Creates a router in INIT.
    pub fn new(parameters: Parameters) -> Self {
        Self {
            parameters,
            state: State::Init,
            startup_deadline: LeaseInstant::default(),
            advertised_at: None,
            advertised_by: None,
            listening_since: LeaseInstant::default(),
            preempt_delay: PreemptDelay::NotStarted,
            observed_interval: Duration::ZERO,
            examined_conflict: None,
            sent: 0,
            received: 0,
            ignored: 0,
            external_master: None,
        }
    }

    /// Changes the source address of advertisements.
    pub fn set_source(&mut self, source: IpAddr) {
        self.parameters.source = source;
    }

    /// Replaces the parameters. The state and running timers are unaffected.
    pub fn reconfigure(&mut self, parameters: Parameters) {
        if parameters.legacy_peers != self.parameters.legacy_peers {
            self.examined_conflict = None;
        }
        self.parameters = parameters;
    }

    /// Changes the priority, 1 to 255. Running timers are unaffected.
    pub fn set_priority(&mut self, priority: u8) {
        self.parameters.priority = priority;
    }

    /// Continues the advertisement counters of the router that this one replaces.
    pub fn inherit_counters(&mut self, previous: &Status) {
        self.sent = previous.sent;
        self.received = previous.received;
    }

    /// Disables `startup_delay`, for an instance that is added to a running daemon.
    pub fn skip_startup_delay(&mut self) {
        self.parameters.timing.startup_delay = Duration::ZERO;
    }

    /// Processes an event and returns the actions to perform, in order.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        if let Event::AdvertisementReceived { advert, source, .. }
        | Event::IncompatibleAdvertisement {
            advert: IncompatibleAdvert { advert, .. },
            source,
        } = &event
        {
            self.advertised_at = (advert.priority > 0).then_some(now);
            self.advertised_by = Some(*source);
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
            // No advertisement will start the preempt delay, so it starts with the candidacy.
            self.update_preempt_delay(now, self.is_candidate());
        }
        self.advance_preempt_delay(now);

        // The lease request includes the preemption flag, so repeat it when the flag changes.
        let after = self.requested_preemption();
        let flag_changed = before.is_some() && after.is_some() && before != after;
        if flag_changed && !actions.contains(&Action::RequestLease) {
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
        let preempt_deadline = match self.preempt_delay {
            PreemptDelay::Running(deadline) => Some(deadline),
            PreemptDelay::NotStarted | PreemptDelay::Expired => None,
        };

        match self.state {
            // Without advertisements, the preempt delay is the only timer.
            State::Backup {
                substate: BackupState::Candidate,
                ..
            }
            | State::Master(_)
                if !self.parameters.advertises =>
            {
                preempt_deadline
            }
            State::Backup {
                master_down_deadline,
                ..
            } => match preempt_deadline {
                Some(deadline) => Some(deadline.earlier(master_down_deadline)),
                None => Some(master_down_deadline),
            },
            State::Master(schedule) => Some(schedule.next_deadline()),
            State::Init | State::Claiming | State::Fault { .. } => None,
        }
    }

    /// The current state.
    pub fn state(&self) -> State {
        self.state
    }

    /// Whether the router preempts without a delay, whatever its present state.
    pub fn preempts_at_once(&self) -> bool {
        let Parameters {
            priority,
            preempt,
            timing,
            ..
        } = &self.parameters;
        *priority == OWNER_PRIORITY || (*preempt && timing.preempt_delay.is_zero())
    }

    /// The current state and counters.
    pub fn status(&self) -> Status {
        let Self {
            state,
            sent,
            received,
            ignored,
            advertised_at,
            advertised_by,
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
            advertised_by,
            external_master,
        }
    }
}

/// Candidacy and preemption.
impl Router {
    /// Whether the router requests or holds the lease.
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

    /// Whether the router would now take over from a MASTER with a lower priority.
    fn preempts(&self) -> bool {
        if self.parameters.priority == OWNER_PRIORITY {
            // The address owner always preempts (RFC 9568 section 6.1).
            return true;
        }

        let delayed = self.preempt_delay != PreemptDelay::Expired
            && !self.parameters.timing.preempt_delay.is_zero();
        // The delay protects a running MASTER, so it applies only in BACKUP.
        self.parameters.preempt && !(delayed && matches!(self.state, State::Backup { .. }))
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

    /// Starts the preempt delay if this router `takes_precedence` over the MASTER, and otherwise
    /// resets the delay.
    fn update_preempt_delay(&mut self, now: LeaseInstant, takes_precedence: bool) {
        let delay = self.parameters.timing.preempt_delay;
        if !takes_precedence {
            self.preempt_delay = PreemptDelay::NotStarted;
        } else if self.preempt_delay == PreemptDelay::NotStarted && !delay.is_zero() {
            self.preempt_delay = PreemptDelay::Running(now + delay);
        }
    }
}

/// Classification of events.
impl Router {
    /// Converts `event` to an input. Advertisements also update counters and the preempt delay.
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
            Event::Announce => Input::AnnounceAgain,
            Event::LastingConflict(since) => {
                self.listen_for_silenced_router(now, since);
                Input::Ignored
            }
            Event::HolderConfirmed { holder, source }
                if self.is_last_master(now, holder, source) =>
            {
                Input::HolderConfirmed
            }
            Event::HolderConfirmed { .. } => Input::Ignored,
            Event::AdvertisementReceived {
                advert,
                source,
                member,
            } => {
                self.received += 1;
                if member {
                    self.classify_member(now, &advert, source)
                } else {
                    self.classify_external(now, &advert, source, None)
                }
            }
            Event::IncompatibleAdvertisement { advert, source } => {
                self.classify_external(now, &advert.advert, source, Some(advert.mismatch))
            }
        }
    }

    /// Classifies an advertisement from a cluster member.
    fn classify_member(&mut self, now: LeaseInstant, advert: &Advert, source: IpAddr) -> Input {
        let sender = Sender {
            address: source,
            interval: advert.interval,
        };
        if advert.priority == 0 {
            return Input::MemberResigned(sender);
        }

        self.update_preempt_delay(now, self.takes_precedence(advert, source));

        let followed = self.status().followed_router();
        let has_preempted = followed
            .is_some_and(|master| master.mismatch.is_none() && advert.priority > master.priority);
        if has_preempted {
            Input::MemberPreempted(sender)
        } else {
            Input::Member(sender)
        }
    }

    /// Pauses the advertisements of a MASTER, once for the conflict that has lasted `since`.
    ///
    /// keepalived restarts its timer with each packet that it discards. As MASTER beside a router
    /// with other settings, it therefore sends nothing until that router pauses.
    fn listen_for_silenced_router(&mut self, now: LeaseInstant, since: LeaseInstant) {
        // A router that still advertises needs no pause.
        let has_advertised = self
            .external_master
            .is_some_and(|master| now.since(master.received_at) < MIN_INTERVAL_LIMIT);
        let is_examined = self.examined_conflict == Some(since);
        if has_advertised || is_examined || self.parameters.legacy_peers.is_empty() {
            return;
        }

        if let State::Master(schedule) = &mut self.state {
            schedule.pause_adverts(now + LISTENING_TIME);
            self.examined_conflict = Some(since);
        }
    }

    /// Classifies an advertisement from an external router, and records that router for the status.
    fn classify_external(
        &mut self,
        now: LeaseInstant,
        advert: &Advert,
        source: IpAddr,
        mismatch: Option<Mismatch>,
    ) -> Input {
        let accepted = self.parameters.legacy_peers.accepts(source);
        if accepted {
            self.observe_interval(now, source, advert.interval);
        }
        if advert.priority > 0 {
            self.external_master = Some(ExternalMaster {
                source,
                priority: advert.priority,
                interval: advert.interval,
                accepted,
                received_at: now,
                mismatch,
            });
        }

        // A packet with the local source address was looped back or forged.
        if !accepted || source == self.parameters.source {
            self.ignored += 1;
            return Input::Ignored;
        }

        let sender = Sender {
            address: source,
            interval: advert.interval,
        };
        if advert.priority == 0 {
            return Input::Resigned(sender);
        }

        let takes_precedence = mismatch.is_none() && self.takes_precedence(advert, source);
        self.update_preempt_delay(now, takes_precedence);
        if takes_precedence {
            Input::Lower(sender)
        } else {
            Input::Higher(sender)
        }
    }

    /// Records `interval` if the previous advertisement of `source` has announced it, and has
    /// arrived about that long ago.
    fn observe_interval(&mut self, now: LeaseInstant, source: IpAddr, interval: Duration) {
        if let Some(previous) = self.external_master
            && previous.source == source
            && previous.interval == interval
            && (interval / 2..=interval * 2).contains(&now.since(previous.received_at))
        {
            self.observed_interval = interval;
        }
    }

    /// Whether this router takes precedence over the sender of `advert`.
    ///
    /// With equal priorities, a BACKUP does not preempt (RFC 9568 section 6.4.2), and of two
    /// MASTERs the one with the higher address wins (section 6.4.3).
    fn takes_precedence(&self, advert: &Advert, source: IpAddr) -> bool {
        let Parameters {
            priority,
            source: local,
            ..
        } = self.parameters;
        let wins_tie = source < local && matches!(self.state, State::Master(_));

        advert.priority < priority || (advert.priority == priority && wins_tie)
    }

    /// Whether no other router can have become MASTER after the lease holder `holder`.
    ///
    /// `source` is the source address of the holder's advertisements, if it is known.
    fn is_last_master(
        &self,
        now: LeaseInstant,
        holder: ConfirmedHolder,
        source: Option<IpAddr>,
    ) -> bool {
        // An external router may have taken over before this router began to listen.
        if holder.age > now.since(self.listening_since) {
            return false;
        }

        let Some(master) = self.state.followed_master() else {
            return true;
        };

        // The followed router, which appeared to be external, must be the holder itself.
        match source {
            Some(source) => source == master,
            // Gossip has not delivered the holder's address yet, so identify it by its priority.
            None => self.external_master.is_some_and(|last| {
                last.source == master
                    && Some(last.priority) == holder.priority
                    && holder.age <= now.since(last.received_at)
            }),
        }
    }
}

/// The transition table, with one function per state.
impl Router {
    /// Applies `input` to the current state. The tests have a table of all combinations.
    fn transition(&self, now: LeaseInstant, input: Input) -> Transition {
        match self.state {
            State::Init => self.in_init(now, input),
            State::Backup {
                master_down_deadline,
                substate,
            } => self.in_backup(now, input, master_down_deadline, substate),
            State::Claiming => self.in_claiming(now, input),
            State::Master(schedule) => self.in_master(now, input, schedule),
            State::Fault { resign_pending } => self.in_fault(now, input, resign_pending),
        }
    }

    fn in_init(&self, now: LeaseInstant, input: Input) -> Transition {
        use {Action::*, BackupState::*, Input::*};

        match input {
            Start => self.start(now),
            Resume if !self.parameters.advertises => (
                self.backup(now, self.parameters.interval, Candidate),
                vec![RequestLease],
            ),
            Resume => (State::Claiming, vec![RequestLease]),
            Granted => self.reject_grant(),
            Tick | Revoked | LinkDown | LinkUp | Stop | AnnounceAgain | Member(_)
            | MemberPreempted(_) | HolderConfirmed | MemberResigned(_) | Higher(_) | Lower(_)
            | Resigned(_) | Ignored => self.unchanged(),
        }
    }

    fn in_backup(
        &self,
        now: LeaseInstant,
        input: Input,
        master_down_deadline: LeaseInstant,
        substate: BackupState,
    ) -> Transition {
        use {Action::*, BackupState::*, Input::*};

        let follows_other =
            |sender: Sender| matches!(substate, Following(master) if master != sender.address);

        match input {
            Tick if !now.reached(master_down_deadline) => self.unchanged(),
            Tick if substate == StartupDelay => self.start(now),
            Tick if !self.parameters.advertises => self.unchanged(),
            Tick => (State::Claiming, vec![RequestLease]),

            Granted if substate == Candidate => self.enter_master(now),
            Granted => self.reject_grant(),
            LinkDown => (
                State::Fault {
                    resign_pending: false,
                },
                self.withdraw_request(),
            ),
            Stop => (State::Init, self.withdraw_request()),

            // Other routers are ignored during the startup delay.
            _ if substate == StartupDelay => self.unchanged(),
            // A member that has not preempted the external MASTER is about to yield to it.
            Member(sender) | MemberResigned(sender) if follows_other(sender) => self.unchanged(),

            HolderConfirmed => {
                let next = State::Backup {
                    master_down_deadline,
                    substate: Candidate,
                };
                (next, self.request_lease())
            }
            Member(sender) | MemberPreempted(sender) => {
                let next = self.backup(now, sender.interval, Candidate);
                (next, self.request_lease())
            }
            MemberResigned(sender) => {
                let next = self.backup_after_resign(now, sender.interval, Candidate);
                (next, self.request_lease())
            }

            Lower(_) if self.preempts() => self.unchanged(),
            Higher(sender) | Lower(sender) => (self.follow(now, sender), self.withdraw_request()),
            Resigned(sender) => (
                self.backup_after_resign(now, sender.interval, substate),
                vec![],
            ),

            Start | Resume | Revoked | LinkUp | AnnounceAgain | Ignored => self.unchanged(),
        }
    }

    fn in_claiming(&self, now: LeaseInstant, input: Input) -> Transition {
        use {Action::*, BackupState::*, Input::*};

        match input {
            Granted => self.enter_master(now),
            LinkDown => (
                State::Fault {
                    resign_pending: false,
                },
                vec![WithdrawRequest],
            ),
            Stop => (State::Init, vec![WithdrawRequest]),
            Member(sender) | MemberPreempted(sender) => {
                (self.backup(now, sender.interval, Candidate), vec![])
            }
            Lower(_) if self.preempts() => self.unchanged(),
            Higher(sender) | Lower(sender) => (self.follow(now, sender), vec![WithdrawRequest]),
            Start | Resume | Tick | Revoked | LinkUp | AnnounceAgain | HolderConfirmed
            | MemberResigned(_) | Resigned(_) | Ignored => self.unchanged(),
        }
    }

    fn in_master(&self, now: LeaseInstant, input: Input, schedule: Schedule) -> Transition {
        use {Action::*, BackupState::*, Input::*};

        match input {
            Tick => self.send_due(now, schedule),
            Lower(_) => self.respond_to_lower(now, schedule),
            // A member that resigns now has resumed from a pause, and has answered for the VIPs too.
            AnnounceAgain | MemberResigned(_) => self.announce_again(now, schedule),
            Resigned(_) => self.respond_to_resign(now, schedule),

            // Like keepalived, yield without priority 0, to which the new MASTER would respond.
            Higher(sender) => {
                let mut actions = Vec::new();
                if self.parameters.timing.higher_prio_send_advert {
                    actions.push(SendAdvert);
                }
                actions.extend([WithdrawRequest, ReleaseLease]);

                (self.follow(now, sender), actions)
            }
            Revoked => (
                self.backup(now, self.parameters.interval, Candidate),
                vec![SendPriorityZero],
            ),
            LinkDown => (
                State::Fault {
                    resign_pending: true,
                },
                vec![WithdrawRequest, ReleaseLease],
            ),
            // Release first: a peer may serve the VIPs as soon as it receives priority 0.
            Stop => (
                State::Init,
                vec![WithdrawRequest, ReleaseLease, SendPriorityZero],
            ),

            Start | Resume | Granted | LinkUp | Member(_) | MemberPreempted(_)
            | HolderConfirmed | Ignored => self.unchanged(),
        }
    }

    fn in_fault(&self, now: LeaseInstant, input: Input, resign_pending: bool) -> Transition {
        use {Action::*, Input::*};

        match input {
            LinkUp => self.start(now),
            Granted => self.reject_grant(),
            Stop => (State::Init, vec![]),
            Revoked if resign_pending => (
                State::Fault {
                    resign_pending: false,
                },
                vec![SendPriorityZero],
            ),
            Start | Resume | Tick | Revoked | LinkDown | AnnounceAgain | Member(_)
            | MemberPreempted(_) | HolderConfirmed | MemberResigned(_) | Higher(_) | Lower(_)
            | Resigned(_) | Ignored => self.unchanged(),
        }
    }
}

/// The transitions, states and timers that the table is built from.
impl Router {
    fn unchanged(&self) -> Transition {
        (self.state, vec![])
    }

    /// Releases a lease whose grant has raced with the withdrawal of the request.
    fn reject_grant(&self) -> Transition {
        (self.state, vec![Action::ReleaseLease])
    }

    /// Enters the election after the startup delay. If an external router could take precedence,
    /// the router first listens for one.
    fn start(&self, now: LeaseInstant) -> Transition {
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
        if !is_owner && !self.parameters.legacy_peers.is_empty() {
            return (backup(BackupState::Listening), vec![]);
        }

        // With a preempt delay, request the lease as a BACKUP. The router then takes a free lease,
        // but does not displace a holder.
        let delayed = !is_owner && !self.parameters.timing.preempt_delay.is_zero();
        let next = if delayed {
            backup(BackupState::Candidate)
        } else {
            State::Claiming
        };
        (next, vec![Action::RequestLease])
    }

    fn enter_master(&self, now: LeaseInstant) -> Transition {
        self.send_due(now, Schedule::start(now, &self.parameters.timing.garp))
    }

    /// Reasserts MASTER against an external MASTER, which may have changed the neighbour caches.
    fn respond_to_lower(&self, now: LeaseInstant, mut schedule: Schedule) -> Transition {
        let Timing {
            garp,
            lower_prio_no_advert,
            ..
        } = self.parameters.timing;

        if !lower_prio_no_advert {
            schedule.advertise_soon(now);
        }
        schedule.announce_soon(now, garp.lower_prio_repeat, garp.lower_prio_delay);
        self.send_due(now, schedule)
    }

    /// Advertises after another router's priority 0, so that no BACKUP takes over.
    fn respond_to_resign(&self, now: LeaseInstant, mut schedule: Schedule) -> Transition {
        schedule.advertise_soon(now);
        self.send_due(now, schedule)
    }

    /// Advertises and announces, for [`Event::Announce`].
    fn announce_again(&self, now: LeaseInstant, mut schedule: Schedule) -> Transition {
        let garp = &self.parameters.timing.garp;
        // The defence of a VIP continues during the pause that its conflict has caused.
        if !schedule.are_adverts_paused(now) {
            schedule.advertise_soon(now);
        }
        schedule.announce_soon(now, garp.repeat, garp.delay);
        self.send_due(now, schedule)
    }

    /// Stays in or enters MASTER, and sends the packets that are due in `schedule`.
    fn send_due(&self, now: LeaseInstant, mut schedule: Schedule) -> Transition {
        let Due { advert, burst } =
            schedule.take_due(now, self.parameters.interval, &self.parameters.timing.garp);

        let mut actions = Vec::new();
        if advert {
            actions.push(Action::SendAdvert);
        }
        actions.extend(burst.map(Action::Announce));

        (State::Master(schedule), actions)
    }

    /// Requests the lease, unless the router is already a candidate.
    fn request_lease(&self) -> Vec<Action> {
        if self.is_candidate() {
            vec![]
        } else {
            vec![Action::RequestLease]
        }
    }

    /// Withdraws the request for the lease, if there is one.
    fn withdraw_request(&self) -> Vec<Action> {
        if self.is_candidate() {
            vec![Action::WithdrawRequest]
        } else {
            vec![]
        }
    }

    /// Returns the BACKUP state that follows the external MASTER `sender`.
    fn follow(&self, now: LeaseInstant, sender: Sender) -> State {
        self.backup(now, sender.interval, BackupState::Following(sender.address))
    }

    /// Returns a BACKUP state whose timer is the master down interval, for a MASTER that
    /// advertises every `interval`.
    fn backup(&self, now: LeaseInstant, interval: Duration, substate: BackupState) -> State {
        let interval = self.adopted_interval(interval);
        let missed_adverts = interval * u32::from(self.parameters.timing.down_timer_adverts);
        State::Backup {
            master_down_deadline: now + missed_adverts + self.skew_time(interval),
            substate,
        }
    }

    /// Returns a BACKUP state whose timer is the skew time, so that the router with the highest
    /// priority takes over first.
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

    /// The time to wait after a start at `now`.
    fn startup_delay(&self, now: LeaseInstant) -> Duration {
        let timing = &self.parameters.timing;
        // The clock that includes suspend is the system uptime.
        let (uptime, _) = now.to_parts();
        timing
            .startup_delay
            .max(timing.delay_after_boot.saturating_sub(uptime))
    }

    /// Limits the MASTER's advertisement `interval`; see [`MAX_INTERVAL_FACTOR`].
    fn adopted_interval(&self, interval: Duration) -> Duration {
        let limit = (self.parameters.interval * MAX_INTERVAL_FACTOR)
            .max(MIN_INTERVAL_LIMIT)
            .max(self.observed_interval);
        interval.min(limit)
    }

    /// `Skew_Time` of RFC 9568 section 6.1. RFC 3768 scales one second instead of the interval.
    fn skew_time(&self, interval: Duration) -> Duration {
        let base = match self.parameters.version {
            Version::V2 => Duration::from_secs(1),
            Version::V3 => interval,
        };
        base * (256 - u32::from(self.parameters.priority)) / 256
    }
}

#[cfg(test)]
mod tests;
