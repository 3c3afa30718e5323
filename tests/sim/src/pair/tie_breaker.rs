//! Runs the real [`TieBreaker`] on the simulated LAN, whose gateway is [`NO_NODE`].

use super::{Inputs, promise, send};
use crate::environment::NO_NODE;
use crate::event::{Message, PairEvent, ProcessEvent};
use crate::executor::Context;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::message::{Carrier, Message as LeaseMessage, Ping};
use hamesh_fencing::pair::EpochChange;
use hamesh_fencing::tie_breaker::{Beacon, Conditions, ProbeKind, Responder, Stage, TieBreaker};
use hamesh_fencing::voter;
use hamesh_state::command::NodeId;
use std::time::Duration;

pub(super) struct TieBreakerDriver {
    peer: NodeId,
    /// `None` until the first [`Self::update`].
    machine: Option<TieBreaker>,
}

impl TieBreakerDriver {
    pub(super) fn new(peer: NodeId) -> Self {
        Self {
            peer,
            machine: None,
        }
    }

    pub(super) fn is_ready(&self, now: LeaseInstant) -> bool {
        self.machine.as_ref().is_some_and(|machine| {
            let status = machine.status(now);
            status.stage == Stage::Connected
                && status.is_answering
                && matches!(status.last_rehearsal, Some(Ok(_)))
        })
    }

    pub(super) fn epoch_change(&self, now: LeaseInstant) -> Option<EpochChange> {
        self.machine.as_ref()?.epoch_change(now)
    }

    pub(super) fn next_delay(&self, now: LeaseInstant) -> Duration {
        let deadline = self.machine.as_ref().map(TieBreaker::next_deadline);
        deadline.map_or(Duration::ZERO, |deadline| now.until(deadline))
    }

    /// Updates the conditions, stores the mandate, and passes it to the voter.
    pub(super) fn update(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>) {
        let is_drained = cx.replica.raft.state.is_drained(cx.host.id);
        let is_connected = cx.env.connected_peers(cx.host.id).contains(&self.peer);
        let conditions = Conditions {
            log: inputs.log,
            fitness: inputs.director.lan_view().fitness(is_drained),
            has_usable_peer: is_connected && !cx.env.rejoining.contains(&self.peer),
            ttl: cx.host.settings().profile.ttl,
            promise: promise(cx),
        };

        let files = &mut cx.host.pair_files;
        let machine = self
            .machine
            .get_or_insert_with(|| TieBreaker::new(inputs.now, conditions, files.mandate));
        machine.set_conditions(conditions);
        files.mandate = machine.stored_mandate().or(files.mandate);

        let deadline = machine.promises_until().unwrap_or_default();
        cx.replica
            .voter
            .handle(inputs.now, voter::Event::PromisesUntil(deadline));
    }

    /// Sends the ping and the probe that are due.
    pub(super) fn on_timer(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>) {
        let Some(machine) = &mut self.machine else {
            return;
        };
        let id = cx.host.id;

        // The budget of the port delays a probe at times.
        if cx.env.fault_occurs(20) {
            machine.postpone_probe(inputs.now + cx.env.millis(0..130));
        }
        let round = machine.poll(inputs.now);

        if round.ping && inputs.log.status.is_usable() {
            let ping = LeaseMessage::Ping(Ping {
                incarnation: cx.host.incarnation,
                sent_at: inputs.now,
            });
            cx.env.send(id, self.peer, Message::Lease(ping));
        }

        let Some(probe) = round.probe else { return };
        let beacon = match probe {
            ProbeKind::Beacon(beacon) => Some(PairEvent::Beacon(beacon)),
            ProbeKind::Rehearsal => Some(PairEvent::RehearsalBeacon),
            ProbeKind::Idle => None,
        };
        if let Some(beacon) = beacon
            && !cx.env.is_lan_cut(id, self.peer)
        {
            send(cx.env, self.peer, beacon);
        }
        if !cx.env.is_lan_cut(id, NO_NODE) && !cx.env.is_lan_cut(NO_NODE, id) {
            // Longer than a beacon takes, even to a process that is resuming from a pause.
            let round_trip = cx.env.micros(1_000..5_000);
            let answer = ProcessEvent::Pair(PairEvent::GatewayAnswer(inputs.now));
            cx.env.deliver(round_trip, id, None, answer);
        }
    }

    pub(super) fn receive(&mut self, cx: &mut Context<'_>, now: LeaseInstant, message: &Message) {
        let (Some(machine), Message::Lease(message)) = (&mut self.machine, message) else {
            return;
        };
        let id = cx.host.id;
        if !cx.host.log_status().is_usable() {
            return;
        }

        if let LeaseMessage::BeaconEcho(carrier) = message
            && let Some(rehearsal) = machine.rehearsal()
        {
            rehearsal.on_echo(now, *carrier);
        }

        if let LeaseMessage::Ping(ping) = message {
            if let Some(pong) = machine.on_ping(now, *ping) {
                let pong = Message::Lease(LeaseMessage::Pong(pong));
                cx.env.send(id, self.peer, pong);
            }
        } else if let LeaseMessage::Pong(pong) = message
            && pong.ping.incarnation == cx.host.incarnation
        {
            machine.on_pong(now, *pong);
        } else {
            machine.on_message(now, cx.env.connected_peers(id).contains(&self.peer));
        }
    }

    pub(super) fn on_beacon(&mut self, now: LeaseInstant, beacon: Beacon) {
        if let Some(machine) = &mut self.machine {
            machine.on_beacon(now, beacon);
        }
    }

    pub(super) fn on_answer(&mut self, now: LeaseInstant, sent_at: LeaseInstant) {
        let Some(machine) = &mut self.machine else {
            return;
        };

        if let Some(rehearsal) = machine.rehearsal() {
            let gateway = Responder {
                mac: [2; 6],
                is_on_director: false,
            };
            rehearsal.on_answer(now, gateway);
        }
        machine.on_answer(now, sent_at);
    }

    /// Reports a beacon of the peer's rehearsal.
    pub(super) fn send_echo(&self, cx: &mut Context<'_>) {
        let echo = Message::Lease(LeaseMessage::BeaconEcho(Carrier::Probe));
        cx.env.send(cx.host.id, self.peer, echo);
    }
}
