//! A simulated cluster and its event loop.

use crate::checks::Checks;
use crate::clocks::Time;
use crate::environment::{Environment, node_number};
use crate::event::{Event, ExecutorEvent};
use crate::gate::GateKind;
use crate::host::Host;
use crate::kernel::Kernel;
use crate::log::{Disk, Snapshot};
use crate::networks::Networks;
use crate::node::Node;
use crate::pair::FormerDirector;
use crate::settings::Settings;
use crate::version::Version;
use hamesh_state::codec::LEVELS;
use hamesh_state::command::{
    ClusterEpoch, ClusterId, Command, GroupName, InvitationId, Leadership, NewMember, NodeId, Role,
};
use hamesh_state::membership::Membership;
use hamesh_state::state::State;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

type DeferredFault = Box<dyn FnOnce(&mut World)>;

pub struct World {
    pub env: Environment,
    pub nodes: Vec<Node>,
    /// A replaced director of a pair, which still runs.
    pub former: Option<FormerDirector>,
    /// The groups of the baseline configuration.
    pub groups: Vec<GroupName>,
    pub checks: Checks,
    /// Random faults are held back until this time, while a scripted sequence runs.
    pub scripted_until: Time,
    deferred_faults: BTreeMap<u64, DeferredFault>,
}

impl World {
    /// A random cluster whose nodes have all joined and are about to start.
    pub fn new(mut env: Environment) -> Self {
        let size = if env.pair.is_some() {
            2
        } else {
            env.pick(&[2, 3, 3, 3, 4, 5, 5, 6])
        };
        let ids: Vec<NodeId> = (1..=size).map(NodeId).collect();
        let voters = env.pick(&[1, 3, 3, 3, 5, 5]).min(max_voters(ids.len()));
        let witness = (ids.len() > 2 && env.rng.bool()).then(|| env.pick(&ids[..voters]));
        env.directors = ids
            .iter()
            .copied()
            .filter(|id| Some(*id) != witness)
            .collect();
        env.networks = Networks::new(&ids);
        let disk = initial_disk(&mut env, &ids, voters);
        let gate_kind = env.pick(&[GateKind::Nftables, GateKind::WorstCase(env.close_delay)]);
        let mixed_versions = env.one_in(4) && env.pair.is_none();
        let nodes = ids.into_iter().map(|id| {
            let version = if mixed_versions && env.rng.bool() {
                Version::Older
            } else {
                Version::Newer
            };
            let delay = env.millis(0..50);
            env.schedule(delay, Event::Start(id));
            Node {
                host: Host::new(&mut env, id, version, gate_kind, disk.clone()),
                process: None,
            }
        });
        Self {
            nodes: nodes.collect(),
            former: None,
            groups: env.baseline.groups(),
            env,
            checks: Checks::default(),
            scripted_until: Time::ZERO,
            deferred_faults: BTreeMap::new(),
        }
    }

    pub fn has_failed(&self) -> bool {
        self.env.violation.is_some()
    }

    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(self.env.now + duration);
    }

    pub fn run_until(&mut self, end: Time) {
        while self.step(end) {}
    }

    /// Handles and checks one event. Returns false at `end`, or after a violation.
    pub fn step(&mut self, end: Time) -> bool {
        let Self { env, nodes, .. } = self;
        if env.violation.is_some() {
            return false;
        }
        let Some(event) = env.next_event(end) else {
            return false;
        };
        match event {
            Event::Process(delivery) => nodes[position(delivery.node)].deliver(env, delivery),
            Event::Start(id) => nodes[position(id)].start(env),
            Event::Crash(id) => self.crash(id),
            Event::PowerOff(id) => {
                env.coverage.add("pair: powered off by the peer");
                let downtime = env.millis(500..4_000);
                self.cut_power(id, downtime);
            }
            Event::Resume(id) => {
                nodes[position(id)].host.clocks.resume(env.now);
                env.observed.gate_opened = true;
            }
            Event::GateFrame(id, frame, deadline) => {
                let Host { gate, clocks, .. } = &mut nodes[position(id)].host;
                if gate.receive(clocks, env.now, &frame, deadline) {
                    env.record(id, "kernel: delayed frame accepted");
                    env.observed.gate_opened = true;
                } else {
                    env.record(id, "kernel: stale frame ignored");
                }
            }
            Event::Repair(id) => {
                env.mesh_cuts.remove(&id);
                env.lan_cuts.remove(&id);
                env.networks.losses.remove(&id);
            }
            Event::Fault(id) => {
                if let Some(fault) = self.deferred_faults.remove(&id) {
                    fault(self);
                }
            }
            Event::Former(event) => {
                if let Some(former) = &mut self.former {
                    former.handle(env, event);
                }
            }
        }

        self.checks.run(&mut self.env, &self.nodes);
        if self.is_former_serving() && self.env.observed.any_gate_open {
            let violation = "single owner: a former director serves beside a member";
            self.env.fail(violation.to_owned());
        }
        true
    }

    /// Runs `fault` after `delay`, unless the faults have ended by then.
    pub fn defer(&mut self, delay: Duration, fault: impl FnOnce(&mut Self) + 'static) {
        self.defer_repair(delay, |world| {
            if world.env.faults_enabled {
                fault(world);
            }
        });
    }

    /// Runs `repair` after `delay`, even if the random faults have ended.
    pub fn defer_repair(&mut self, delay: Duration, repair: impl FnOnce(&mut Self) + 'static) {
        let id = self.env.new_id();
        self.deferred_faults.insert(id, Box::new(repair));
        self.env.schedule(delay, Event::Fault(id));
    }

    pub fn node(&self, id: NodeId) -> &Node {
        &self.nodes[position(id)]
    }

    /// Borrows a node together with the environment.
    pub fn node_and_env(&mut self, id: NodeId) -> (&mut Node, &mut Environment) {
        (&mut self.nodes[position(id)], &mut self.env)
    }

    pub fn host(&mut self, id: NodeId) -> &mut Host {
        &mut self.nodes[position(id)].host
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.ids_where(|_| true)
    }

    pub fn ids_where(&self, condition: impl Fn(&Node) -> bool) -> Vec<NodeId> {
        self.nodes
            .iter()
            .filter(|node| condition(node))
            .map(Node::id)
            .collect()
    }

    pub fn peers_of(&self, id: NodeId) -> Vec<NodeId> {
        self.ids_where(|node| node.id() != id)
    }

    /// The nodes in the rack of `id`, including that node.
    pub fn rack_of(&self, id: NodeId) -> Vec<NodeId> {
        let members = &self.checks.committed.members;
        let rack = |id| members.get(&id).map(|member| &member.rack);
        self.ids_where(|node| rack(node.id()) == rack(id))
    }

    pub fn is_former_serving(&self) -> bool {
        let former = self.former.as_ref();
        former.is_some_and(|former| former.serves(&self.env))
    }

    /// The nodes with an open gate.
    pub fn holders(&self) -> Vec<NodeId> {
        self.ids_where(|node| node.host.has_open_gate(self.env.now))
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.nodes
            .iter()
            .find(|node| node.is_leader())
            .map(Node::id)
    }

    /// The leader's effective membership.
    pub fn membership(&self) -> Option<Arc<Membership>> {
        Some(self.node(self.leader()?).raft()?.effective())
    }

    pub fn random_node(&mut self) -> NodeId {
        self.env.pick(&self.ids())
    }

    pub fn random_group(&mut self) -> GroupName {
        self.groups[self.env.rng.usize(..self.groups.len())].clone()
    }

    pub fn random_instance(&mut self) -> usize {
        self.env.rng.usize(..self.env.baseline.instances.len())
    }

    /// Sends SIGKILL, and starts hamesh again after `downtime`.
    pub fn kill(&mut self, id: NodeId, downtime: Duration) {
        self.nodes[position(id)].kill(&mut self.env, "process: killed");
        self.env.schedule(downtime, Event::Start(id));
    }

    pub fn cut_power(&mut self, id: NodeId, downtime: Duration) {
        let (node, env) = self.node_and_env(id);
        node.kill(env, "process: power lost");
        node.host.reboot(env);
        env.powered_off.insert(id);
        env.schedule(downtime, Event::Start(id));
    }

    fn crash(&mut self, id: NodeId) {
        if !self.env.faults_enabled {
            return;
        }

        self.env.coverage.add("pair: crash during a change of log");
        let longest = self.env.pick(&[50, 3_000]);
        let downtime = self.env.millis(1..longest);
        if self.env.rng.bool() {
            self.kill(id, downtime);
        } else {
            self.cut_power(id, downtime);
        }
    }

    /// Edits a node's configuration and sends SIGHUP.
    pub fn reload(&mut self, id: NodeId, edit: impl FnOnce(&mut Settings)) {
        self.host(id).edit_settings(edit);
        self.env.notify(id, ExecutorEvent::Reload);
    }

    /// Changes a node's interfaces or addresses from outside hamesh.
    pub fn change_links(&mut self, id: NodeId, change: impl FnOnce(&mut Kernel)) {
        change(&mut self.host(id).kernel);
        self.env.notify(id, ExecutorEvent::LinksChanged);
    }

    /// Submits an operator's command through a random node.
    pub fn submit(&mut self, command: Command) {
        let id = self.random_node();
        self.submit_at(id, command);
    }

    pub fn submit_at(&mut self, id: NodeId, command: Command) {
        self.nodes[position(id)].propose(&mut self.env, command);
    }

    pub fn set_election_timer(&mut self, id: NodeId, delay: Duration) {
        if let Some(raft) = self.nodes[position(id)].raft_mut() {
            raft.election_at = self.env.now + delay;
        }
    }
}

/// The largest odd number of voters among this many nodes.
pub fn max_voters(nodes: usize) -> usize {
    if nodes.is_multiple_of(2) {
        nodes - 1
    } else {
        nodes
    }
}

fn position(id: NodeId) -> usize {
    usize::from(node_number(id)) - 1
}

/// A disk whose snapshot lists all nodes as members, and the first `voters` of them as voters.
fn initial_disk(env: &mut Environment, ids: &[NodeId], voters: usize) -> Disk {
    let mut commands = Vec::new();
    for id in ids {
        let role = if env.directors.contains(id) {
            Role::Director
        } else {
            Role::Witness
        };
        let (name, rack) = (format!("lb{}", id.0), env.pick(&["a", "b", "c"]).to_owned());
        let member = NewMember {
            name,
            role,
            rack,
            address: env.mesh_address(),
            key: [0; 32],
        };
        if commands.is_empty() {
            let (cluster, epoch) = (ClusterId(1), ClusterEpoch::FIRST);
            commands.push(Command::Bootstrap {
                cluster,
                name: "sim".to_owned(),
                epoch,
                first_member: member,
                tie_breaker: None,
            });
        } else {
            let (invitation, expires_at) = (InvitationId(id.0), Duration::from_secs(1));
            commands.push(Command::Invite {
                id: invitation,
                secret_hash: [0; 32],
                role,
                expires_at,
                count: 1,
                pins: None,
            });
            commands.push(Command::Join {
                invitation,
                member,
                at: Duration::ZERO,
            });
        }
    }

    // Only the takeover of a pair depends on the level.
    if env.pair.is_some() && !env.one_in(4) {
        commands.push(Command::RaiseFormatLevel(LEVELS.newest));
    }

    let (leadership, mut state) = (
        Leadership {
            term: 1,
            node: ids[0],
        },
        State::default(),
    );
    for (index, command) in (1..).zip(&commands) {
        state.apply(index, leadership, command);
    }
    let index = commands.len() as u64;
    let [voters, learners] =
        [&ids[..voters], &ids[voters..]].map(|nodes| nodes.iter().copied().collect());
    let membership = Membership {
        leadership,
        index,
        voter_sets: vec![voters],
        learners,
    };
    Disk {
        vote: leadership,
        snapshot: Snapshot {
            index,
            leadership,
            state: Arc::new(state),
            membership,
        },
        ..Disk::default()
    }
}
