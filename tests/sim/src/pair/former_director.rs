//! A director that was replaced during its absence. It runs the real tie-breaker, beside the gateway.
//!
//! It never reaches a member on the mesh, so it needs no Raft and no gate: it counts as serving while
//! its mandate would allow that.

use super::send;
use super::tie_breaker::{gateway_reply, mac_of, round_trip};
use crate::clocks::Time;
use crate::environment::{Environment, NO_NODE, Timer};
use crate::event::{Event, FormerEvent, PairEvent};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::message::{Carrier, Message, Ping, Pong, Service};
use hamesh_fencing::pair::EpochChange;
use hamesh_fencing::tie_breaker::driver::{
    Action, Driver, Inputs, PeerContact, Setup, TaggedPacket,
};
use hamesh_fencing::tie_breaker::{Fitness, Responder, Standing};
use hamesh_state::ClusterView;
use hamesh_state::command::{ClusterEpoch, ClusterId, NodeId};
use std::sync::Arc;

const INCARNATION: u64 = u64::MAX;

pub struct FormerDirector {
    /// Whether its cable is connected.
    pub is_on_lan: bool,
    /// Its events wait until this time.
    pub paused_until: Time,
    setup: Setup,
    mac: [u8; 6],
    view: ClusterView,
    driver: Driver,
    timer: Timer,
    promises_until: LeaseInstant,
}

impl FormerDirector {
    /// An unplugged copy of `node`, whose log is `view`. Its peer has just answered a ping.
    pub fn new(env: &mut Environment, node: NodeId, view: ClusterView) -> Self {
        let setup = Setup {
            node,
            incarnation: INCARNATION,
            cluster: ClusterId(1),
            followed_epoch: ClusterEpoch::FIRST,
            stored_mandate: None,
            ttl: env.longest_ttl(),
            close_delay: env.close_delay,
        };
        let peer = view.state.peer_of(node).expect("the cluster is a pair");
        let mut former = Self {
            is_on_lan: false,
            paused_until: Time::ZERO,
            setup,
            mac: [2, 0, 0, 0, env.pick(&[0, 9]), 0],
            view,
            driver: Driver::new(setup),
            timer: Timer::default(),
            promises_until: LeaseInstant::default(),
        };
        former.reboot(env);

        let pong = Message::Pong(Pong::new(Ping {
            incarnation: INCARNATION,
            sent_at: clock(env),
        }));
        let _filter = former.driver.on_message(clock(env), peer, &pong);
        former
    }

    /// Starts a new process with the same log.
    pub fn reboot(&mut self, env: &mut Environment) {
        self.driver = Driver::new(self.setup);
        self.promises_until = LeaseInstant::default();
        self.driver.on_view(clock(env), &self.view, inputs(env));
        self.finish_event(env);
    }

    /// Whether clients could reach a VIP on this host.
    pub fn serves(&self, env: &Environment) -> bool {
        self.is_on_lan && !clock(env).reached(self.promises_until)
    }

    pub fn handle(&mut self, env: &mut Environment, event: FormerEvent) {
        if env.now < self.paused_until {
            return env.schedule(self.paused_until - env.now, Event::Former(event));
        }

        let now = clock(env);
        match event {
            FormerEvent::Timer if self.timer.fire(env.now) => {
                self.driver.on_timer(now, inputs(env), |_| now);
            }
            FormerEvent::Beacon(tag, from) if self.is_on_lan => {
                let packet = TaggedPacket {
                    tag,
                    carrier: Carrier::Probe,
                    sender: Responder {
                        mac: mac_of(from),
                        is_on_director: from != self.setup.node,
                    },
                    own_mac: self.mac,
                };
                self.driver.on_tag(now, packet, || inputs(env).standing);
            }
            FormerEvent::GatewayAnswer(sent_at) => {
                self.driver.on_reply(now, gateway_reply(sent_at));
            }
            FormerEvent::Timer | FormerEvent::Beacon(..) => {}
        }
        self.finish_event(env);
    }

    fn finish_event(&mut self, env: &mut Environment) {
        let now = clock(env);
        while let Some(action) = self.driver.poll_action(now) {
            if let Action::Probe { beacon, .. } = action {
                self.probe(env, beacon);
            } else if let Action::LimitPromises(deadline) = action {
                self.promises_until = deadline;
            } else if let Action::RequestEpochChange(Some(EpochChange::TakeOver(it))) = action {
                self.take_over(env, it.epoch);
            }
        }

        if let Some(deadline) = self.driver.next_deadline()
            && let Some(delay) = self.timer.set(env, now.until(deadline))
        {
            env.schedule(delay, Event::Former(FormerEvent::Timer));
        }
    }

    fn probe(&self, env: &mut Environment, beacon: Option<[u8; 6]>) {
        if !self.is_on_lan {
            return;
        }

        for node in env.directors.clone() {
            if let Some(tag) = beacon
                && !env.is_lan_cut(NO_NODE, node)
            {
                send(env, node, PairEvent::Beacon(tag, self.mac));
            }
        }

        let delay = round_trip(env);
        env.schedule(delay, Event::Former(FormerEvent::GatewayAnswer(clock(env))));
    }

    fn take_over(&mut self, env: &mut Environment, epoch: ClusterEpoch) {
        env.coverage.add("pair: takeover by a former director");
        env.trace(NO_NODE, || "the former director takes over".to_owned());

        let state = self.view.state.continued(epoch);
        self.view.state = Arc::new(state.expect("the cluster exists"));
        self.view.effective.voter_sets = vec![[self.setup.node].into()];
        self.driver.on_view(clock(env), &self.view, inputs(env));
    }
}

fn clock(env: &Environment) -> LeaseInstant {
    LeaseInstant::default() + env.now
}

fn inputs(env: &Environment) -> Inputs {
    Inputs {
        standing: Standing {
            fitness: Fitness::Ready,
            service: Service::Standby,
            awaits_grant: false,
            has_lease: false,
        },
        peer: PeerContact::Absent,
        other_epoch: None,
        is_joining_lan: false,
        wall_time: env.wall_time(),
    }
}
