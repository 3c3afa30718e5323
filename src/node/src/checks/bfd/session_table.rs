//! The set of BFD sessions: packet demultiplexing, timers and reconfiguration, without I/O.

use super::packet::{Discard, PACKET_LEN, Packet, State};
use super::session::{Event, Session};
use fastrand::Rng;
use hamesh_config::{ANY_HOPS, BfdConfig};
use hamesh_fencing::clock::LeaseInstant;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::iter;
use std::net::IpAddr;

/// The number of AdminDown packets for a removed session.
///
/// RFC 5880 section 6.8.16 recommends sending them for a detection time. That would delay a
/// restart, and take down a successor with the same endpoints, so they are sent at once.
const ADMIN_DOWN_COPIES: usize = 3;

/// A UDP datagram received on a BFD port.
#[derive(Clone, Copy, Debug)]
pub(super) struct Datagram<'a> {
    /// Whether it arrived on the multihop port.
    pub multihop: bool,
    pub source: IpAddr,
    /// The receiving interface, if `source` is link-local.
    pub interface: Option<&'a str>,
    pub destination: IpAddr,
    pub ttl: u8,
    pub payload: &'a [u8],
}

impl Datagram<'_> {
    /// Whether this datagram is for `session`, according to `your_discriminator` from its packet.
    ///
    /// That field is 0 until the sender has learned the discriminator. The addresses then decide.
    fn belongs_to(&self, session: &Session, your_discriminator: u32) -> bool {
        let config = session.config();
        if config.multihop != self.multihop {
            return false;
        }

        // A link-local address is unique only on its interface.
        if config.interface.is_some() && config.interface.as_deref() != self.interface {
            return false;
        }

        match your_discriminator {
            0 => {
                config.neighbour == self.source
                    && config.source.is_none_or(|local| local == self.destination)
            }
            discriminator => session.discriminator() == discriminator,
        }
    }
}

/// A packet to send from the socket of the named session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Transmit {
    pub session: String,
    pub packet: [u8; PACKET_LEN],
}

/// A snapshot of one session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SessionStatus {
    /// The name in `[bfd.NAME]`.
    pub name: String,
    /// The address of the remote system.
    #[schema(value_type = String)]
    pub neighbour: IpAddr,
    /// The local session state: `AdminDown`, `Down`, `Init` or `Up`.
    #[schema(value_type = String)]
    pub state: State,
    /// The result for trackers and health checks, or `None` before the first one. It does not
    /// change while the neighbour is administratively down.
    pub up: Option<bool>,
    /// The reason why the session is not Up.
    pub reason: Option<String>,
    /// The negotiated detection time in milliseconds.
    pub detection_ms: f64,
}

impl SessionStatus {
    /// Whether the path counts as up although the session is not Up. Only AdminDown causes that.
    pub fn has_outdated_result(&self) -> bool {
        self.up == Some(true) && self.state != State::Up
    }
}

/// All sessions of this node, by name.
#[derive(Debug)]
pub(super) struct SessionTable {
    sessions: BTreeMap<String, Session>,
    rng: Rng,
}

impl SessionTable {
    /// Creates an empty table. `seed` determines the discriminators and the jitter.
    pub fn new(seed: u64) -> Self {
        Self {
            sessions: BTreeMap::new(),
            rng: Rng::with_seed(seed),
        }
    }

    /// Adds, updates and removes sessions. A session keeps its state unless its endpoints change.
    ///
    /// Returns the AdminDown packets of the removed sessions, to be sent to their old endpoints.
    pub fn configure(
        &mut self,
        now: LeaseInstant,
        configs: &BTreeMap<String, BfdConfig>,
    ) -> Vec<Transmit> {
        let removed = self.sessions.extract_if(.., |name, session| {
            configs
                .get(name)
                .is_none_or(|new| new.endpoints() != session.config().endpoints())
        });

        let mut transmits = Vec::new();
        for (name, session) in removed {
            if let Some(packet) = session.shut_down() {
                let transmit = Transmit {
                    session: name,
                    packet: packet.to_bytes(),
                };
                transmits.extend(iter::repeat_n(transmit, ADMIN_DOWN_COPIES));
            }
        }

        for (name, config) in configs {
            if let Some(session) = self.sessions.get_mut(name) {
                session.reconfigure(now, config.clone());
            } else {
                let discriminator = self.unused_discriminator();
                let session = Session::new(now, config.clone(), discriminator, self.rng.u64(..));
                self.sessions.insert(name.clone(), session);
            }
        }

        transmits
    }

    /// Passes a datagram to its session (RFC 5880 section 6.8.6) and returns the reply, if any.
    /// A discarded datagram changes no state.
    pub fn receive(
        &mut self,
        now: LeaseInstant,
        datagram: &Datagram<'_>,
    ) -> Result<Option<Transmit>, Discard> {
        let packet = Packet::parse(datagram.payload)?;
        let (name, session) = self
            .sessions
            .iter_mut()
            .find(|(_, session)| datagram.belongs_to(session, packet.your_discriminator))
            .ok_or(Discard::NoSession)?;

        // Reject a packet that has crossed more than `max_hops` routers (RFC 5881 section 5).
        let config = session.config();
        if config.max_hops != ANY_HOPS && datagram.ttl.saturating_add(config.max_hops) < config.ttl
        {
            return Err(Discard::Ttl);
        }

        let reply = session.handle(now, Event::Received(packet));
        Ok(reply.map(|packet| Transmit {
            session: name.clone(),
            packet: packet.to_bytes(),
        }))
    }

    /// Handles expired timers and returns the packets to send.
    pub fn tick(&mut self, now: LeaseInstant) -> Vec<Transmit> {
        let mut transmits = Vec::new();
        for (name, session) in &mut self.sessions {
            let is_due = session
                .next_deadline()
                .is_some_and(|deadline| now.reached(deadline));
            if !is_due {
                continue;
            }

            if let Some(packet) = session.handle(now, Event::Tick) {
                transmits.push(Transmit {
                    session: name.clone(),
                    packet: packet.to_bytes(),
                });
            }
        }

        transmits
    }

    /// When to call [`Self::tick`].
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        self.sessions
            .values()
            .filter_map(Session::next_deadline)
            .reduce(LeaseInstant::earlier)
    }

    pub fn status(&self) -> Vec<SessionStatus> {
        let status = |(name, session): (&String, &Session)| SessionStatus {
            name: name.clone(),
            neighbour: session.config().neighbour,
            state: session.state(),
            up: session.path_up(),
            reason: session.down_reason().map(str::to_owned),
            detection_ms: session.detection_time().as_secs_f64() * 1000.0,
        };

        self.sessions.iter().map(status).collect()
    }

    /// Draws a random, non-zero discriminator that no session has.
    fn unused_discriminator(&mut self) -> u32 {
        loop {
            let candidate = self.rng.u32(1..);
            let in_use = self
                .sessions
                .values()
                .any(|session| session.discriminator() == candidate);
            if !in_use {
                return candidate;
            }
        }
    }
}
