//! The state machine of one BFD session in asynchronous mode (RFC 5880 section 6).

use super::packet::{Diagnostic, Packet, State};
use fastrand::Rng;
use hamesh_config::BfdConfig;
use hamesh_fencing::clock::LeaseInstant;
use std::time::Duration;

/// How long a new session has to come Up before it reports its path as down. The handshake is slow,
/// because it sends only one packet per second.
const STARTUP_GRACE: Duration = Duration::from_secs(3);
/// The shortest transmit interval of a session that is not Up (section 6.8.3).
const MIN_IDLE_TX: Duration = Duration::from_secs(1);
/// One percent of the transmit interval, in the units in which the jitter is drawn.
const JITTER_PERCENT: u32 = 1000;
/// The largest reduction of the transmit interval (section 6.8.7).
const MAX_JITTER: u32 = 25 * JITTER_PERCENT;
/// The smallest reduction if the multiplier is 1, where a single late packet ends the session.
const MIN_SINGLE_PACKET_JITTER: u32 = 10 * JITTER_PERCENT;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Received(Packet),
    /// [`Session::next_deadline`] was reached.
    Tick,
}

/// A session with one neighbour.
#[derive(Debug)]
pub(super) struct Session {
    config: BfdConfig,
    rng: Rng,
    /// `bfd.LocalDiscr`: non-zero and unique on this node.
    discriminator: u32,
    state: State,
    diagnostic: Diagnostic,
    /// The most recently received packet. Its `my_discriminator` is `bfd.RemoteDiscr`, or 0 if
    /// unknown.
    remote: Packet,
    /// Whether a Poll Sequence is in progress (section 6.5).
    polling: bool,
    /// The intervals before a reload, which still apply during the Poll Sequence (section 6.8.3).
    previous_intervals: Option<Intervals>,
    /// The last packet sent, without the Poll and Final bits.
    last_sent: Option<Packet>,
    /// When the next periodic packet is due.
    next_tx: LeaseInstant,
    /// The interval, before jitter, from which `next_tx` was computed.
    tx_interval: Duration,
    /// When the session expires unless another packet arrives.
    detection_deadline: Option<LeaseInstant>,
    /// See [`Self::path_up`].
    path_up: Option<bool>,
    /// The path is not reported as down before this time.
    grace_deadline: Option<LeaseInstant>,
}

#[derive(Clone, Copy, Debug)]
struct Intervals {
    min_tx: Duration,
    min_rx: Duration,
}

impl Session {
    /// Creates a session in state Down. `seed` determines the jitter of its packets.
    pub fn new(now: LeaseInstant, config: BfdConfig, discriminator: u32, seed: u64) -> Self {
        // The initial values required by section 6.8.1.
        let remote = Packet {
            min_rx: Duration::from_micros(1),
            ..Packet::default()
        };

        Self {
            config,
            rng: Rng::with_seed(seed),
            discriminator,
            state: State::Down,
            diagnostic: Diagnostic::NONE,
            remote,
            polling: false,
            previous_intervals: None,
            last_sent: None,
            next_tx: now,
            tx_interval: Duration::ZERO,
            detection_deadline: None,
            path_up: None,
            grace_deadline: Some(now + STARTUP_GRACE),
        }
    }

    /// Applies new settings for the same endpoints, without leaving the current state.
    pub fn reconfigure(&mut self, now: LeaseInstant, config: BfdConfig) {
        if config == self.config {
            return;
        }

        if self.state == State::Up {
            self.previous_intervals = Some(self.effective_intervals());
            self.polling = true;
        }

        // The remote system may slow down as soon as it receives a longer `min_rx`.
        let detection_time = self.detection_time();
        self.config = config;
        let extension = self.detection_time().saturating_sub(detection_time);
        self.detection_deadline = self.detection_deadline.map(|deadline| deadline + extension);

        self.next_tx = now;
    }

    /// Processes an event and returns the packet to send, if any.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Option<Packet> {
        let must_reply = match event {
            Event::Received(packet) => {
                self.receive(now, packet);
                packet.poll
            }
            Event::Tick => {
                self.expire(now);
                false
            }
        };

        self.update_path_state(now);
        self.next_packet(now, must_reply)
    }

    /// Ends the session, and returns the AdminDown packet to send, if any (section 6.8.16).
    pub fn shut_down(mut self) -> Option<Packet> {
        self.state = State::AdminDown;
        self.diagnostic = Diagnostic::ADMIN_DOWN;

        // The remote system uses this session's discriminator for one more detection time. A
        // passive successor cannot come Up until then, so that time is made as short as possible.
        self.config.multiplier = 1;
        self.config.idle_tx = MIN_IDLE_TX;

        self.may_send().then(|| self.packet())
    }

    /// When [`Event::Tick`] is due.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        let next_tx = self.may_send().then_some(self.next_tx);
        [self.grace_deadline, next_tx, self.detection_deadline]
            .into_iter()
            .flatten()
            .reduce(LeaseInstant::earlier)
    }

    /// Whether trackers and checks should treat the path as up. `None` before the first result.
    pub fn path_up(&self) -> Option<bool> {
        self.path_up
    }

    pub fn config(&self) -> &BfdConfig {
        &self.config
    }

    pub fn discriminator(&self) -> u32 {
        self.discriminator
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// The reason why the session is not Up.
    pub fn down_reason(&self) -> Option<&'static str> {
        match (self.state, self.remote.state) {
            (State::Up, _) => None,
            (_, State::AdminDown) => Some("neighbour is administratively down"),
            (State::Down, _) if self.diagnostic == Diagnostic::NONE => {
                Some("no packet received yet")
            }
            (..) => Some(self.diagnostic.description()),
        }
    }

    /// The detection time of section 6.8.4. Zero before the first packet.
    pub fn detection_time(&self) -> Duration {
        let interval = self.effective_intervals().min_rx.max(self.remote.min_tx);
        interval * u32::from(self.remote.multiplier)
    }

    /// The intervals that the timers use.
    ///
    /// After a reload, sending more slowly and timing out sooner are safe only once the remote
    /// system has confirmed the change. Until then, the more cautious of each pair applies.
    fn effective_intervals(&self) -> Intervals {
        let configured = Intervals {
            min_tx: self.min_tx(),
            min_rx: self.config.min_rx,
        };
        let Some(previous) = self.previous_intervals else {
            return configured;
        };

        Intervals {
            min_tx: configured.min_tx.min(previous.min_tx),
            min_rx: configured.min_rx.max(previous.min_rx),
        }
    }

    /// Applies the steps of section 6.8.6 that follow the session lookup.
    fn receive(&mut self, now: LeaseInstant, packet: Packet) {
        // Allow a full grace period after the remote system leaves AdminDown.
        if self.remote.state == State::AdminDown && self.path_up.is_some() {
            self.grace_deadline = Some(now + STARTUP_GRACE);
        }

        let previous = self.state;
        self.remote = packet;
        self.state = next_state(previous, packet.state);

        match (previous, self.state) {
            (State::Init | State::Up, State::Down) => self.diagnostic = Diagnostic::NEIGHBOUR_DOWN,
            (_, State::Init | State::Up) => self.diagnostic = Diagnostic::NONE,
            (_, State::AdminDown | State::Down) => {}
        }

        self.polling = match (previous, self.state) {
            (State::Up, State::Up) => self.polling && !packet.is_final,
            // Changing from the idle interval to `min_tx` requires a Poll Sequence (section 6.8.3).
            (_, State::Up) => self.config.min_tx != self.idle_tx(),
            (..) => false,
        };
        if !self.polling {
            self.previous_intervals = None;
        }

        self.detection_deadline = Some(now + self.detection_time());
    }

    /// Takes the session Down if the detection time has passed.
    fn expire(&mut self, now: LeaseInstant) {
        let expired = self
            .detection_deadline
            .is_some_and(|deadline| now.reached(deadline));
        if !expired {
            return;
        }

        self.detection_deadline = None;
        self.previous_intervals = None;
        // The remote system may return with a new discriminator (section 6.8.1).
        self.remote.my_discriminator = 0;
        self.remote.demand = false;

        if matches!(self.state, State::Init | State::Up) {
            self.state = State::Down;
            self.diagnostic = Diagnostic::EXPIRED;
            self.polling = false;
            self.remote.state = State::Down;
        }
    }

    /// Derives [`Self::path_up`] from the state of the session.
    ///
    /// AdminDown at the remote system is not a path failure (RFC 5882 section 3.2), so it leaves
    /// the previous result in place.
    fn update_path_state(&mut self, now: LeaseInstant) {
        match (self.state, self.remote.state) {
            (State::Up, _) => {
                self.path_up = Some(true);
                self.grace_deadline = None;
            }
            (State::AdminDown | State::Down, State::AdminDown) if self.path_up.is_some() => {
                self.grace_deadline = None;
            }
            (State::AdminDown | State::Down | State::Init, _) => {
                if self
                    .grace_deadline
                    .is_none_or(|deadline| now.reached(deadline))
                {
                    self.path_up = Some(false);
                    self.grace_deadline = None;
                }
            }
        }
    }

    /// Returns the packet to send now, if any, and schedules the next one.
    fn next_packet(&mut self, now: LeaseInstant, must_reply: bool) -> Option<Packet> {
        let tx_interval = self.effective_intervals().min_tx.max(self.remote.min_rx);

        // Changed contents and replies to a poll are sent immediately (section 6.8.7).
        let changed = self
            .last_sent
            .is_some_and(|last_sent| last_sent != self.packet());
        let is_due = self.may_send() && (changed || now.reached(self.next_tx));
        if must_reply || is_due {
            let packet = self.packet();
            self.last_sent = Some(packet);
            self.tx_interval = tx_interval;
            self.next_tx = now + self.jittered_interval();

            // A packet must not have both the Poll and the Final bit (section 6.5).
            return Some(Packet {
                poll: self.polling && !must_reply,
                is_final: must_reply,
                ..packet
            });
        }

        if tx_interval < self.tx_interval {
            // A shorter interval also applies to the packet already scheduled (section 6.8.3).
            self.tx_interval = tx_interval;
            self.next_tx = self.next_tx.earlier(now + self.jittered_interval());
        }

        None
    }

    /// Whether section 6.8.7 permits periodic packets.
    fn may_send(&self) -> bool {
        let awaits_remote = self.config.passive && self.remote.my_discriminator == 0;
        let demand_mode =
            self.remote.demand && self.state == State::Up && self.remote.state == State::Up;

        !awaits_remote && !self.remote.min_rx.is_zero() && (!demand_mode || self.polling)
    }

    /// `bfd.DesiredMinTxInterval`: at least one second unless the session is Up (section 6.8.3).
    fn min_tx(&self) -> Duration {
        if self.state == State::Up {
            self.config.min_tx
        } else {
            self.idle_tx()
        }
    }

    /// The transmit interval while the session is not Up.
    fn idle_tx(&self) -> Duration {
        self.config.idle_tx.max(self.config.min_tx)
    }

    /// Returns the transmit interval, reduced by a random jitter (section 6.8.7).
    fn jittered_interval(&mut self) -> Duration {
        let min_jitter = if self.config.multiplier == 1 {
            MIN_SINGLE_PACKET_JITTER
        } else {
            0
        };
        let jitter = self.rng.u32(min_jitter..=MAX_JITTER);
        self.tx_interval
            .saturating_sub(self.tx_interval * jitter / (100 * JITTER_PERCENT))
    }

    /// The packet that describes the current state, without the Poll and Final bits.
    fn packet(&self) -> Packet {
        Packet {
            diagnostic: self.diagnostic,
            state: self.state,
            poll: false,
            is_final: false,
            demand: false,
            multiplier: self.config.multiplier,
            my_discriminator: self.discriminator,
            your_discriminator: self.remote.my_discriminator,
            min_tx: self.min_tx(),
            min_rx: self.config.min_rx,
        }
    }
}

/// The local state after receiving a packet with state `remote` (sections 6.2 and 6.8.6).
pub(super) fn next_state(local: State, remote: State) -> State {
    match (local, remote) {
        (State::AdminDown, State::AdminDown | State::Down | State::Init | State::Up) => {
            State::AdminDown
        }
        (State::Down, State::Down) => State::Init,
        (State::Down | State::Init, State::Init) | (State::Init, State::Up) => State::Up,
        (State::Down, State::AdminDown | State::Up) => State::Down,
        (State::Init, State::Down) => State::Init,
        (State::Up, State::Init | State::Up) => State::Up,
        (State::Init | State::Up, State::AdminDown) | (State::Up, State::Down) => State::Down,
    }
}
