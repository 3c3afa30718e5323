//! Checks that a VIP is served within 2L + 1 s of a fault, or a pair of faults, that is never repaired.

use super::{MOVE, RECOVERY, TAKEOVER, failover_bound};
use crate::clocks::Time;
use crate::net::Msg;
use crate::world::World;
use Fault::*;
use hamesh::vrrp::LegacyPeers;
use hamesh_fencing::clock::MAX_CLOSE_DELAY;
use hamesh_fencing::grantor::LanReachability;
use hamesh_fencing::holder;
use hamesh_raft::command::{Command, GroupName, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Longer than any schedule.
const FOREVER: Duration = Duration::from_secs(3600);
/// The leader ignores LAN reports about a new holder for this long.
const WARM_UP: Duration = Duration::from_secs(2);
/// A better candidate waits for this long before a handover is due.
const PREEMPTION_DELAY: Duration = Duration::from_secs(1);
/// The daemon gives up leadership this long after its lease port is blocked, at the latest.
const LEADER_TRANSFER_DELAY: Duration = Duration::from_millis(1500);
/// How often the operator, the LAN reports and the leadership transfer are simulated.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PRIORITY: u8 = 100;

/// A fault of one node, or another reason for the VIP to leave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    DiskFails,
    DiskHangs,
    RaftPortBlocked,
    RaftPortCannotSend,
    LeasePortCannotSend,
    LeasePortCannotReceive,
    Isolated,
    CannotReceive,
    Killed,
    Frozen,
    Stopped,
    Restarted,
    LinkDown,
    LanDropsFrames,
    PriorityLowered,
    BetterCandidate,
    Moved,
    Drained,
}

/// These cut a node off from the log but not from its lease.
const LOG_FAULTS: [Fault; 4] = [DiskFails, DiskHangs, RaftPortBlocked, RaftPortCannotSend];
/// These end a node's lease and its vote.
const NODE_FAULTS: [Fault; 7] =
    [LeasePortCannotSend, LeasePortCannotReceive, Isolated, CannotReceive, Killed, Frozen, Stopped];
const HANDOVER_REASONS: [Fault; 6] = [LinkDown, LanDropsFrames, PriorityLowered, BetterCandidate, Moved, Drained];

/// The faults in force, each with its node and start time.
#[derive(Clone, Debug, Default)]
pub struct PersistentFaults(Vec<(Fault, NodeId, Time)>);

impl PersistentFaults {
    pub fn has(&self, node: NodeId, faults: &[Fault]) -> bool {
        self.0.iter().any(|(fault, victim, _)| *victim == node && faults.contains(fault))
    }

    /// Whether a fault drops this message. A node that cannot receive Raft messages sends none either. This stands in
    /// for QUIC's flow control and openraft's pre-vote, which the model lacks.
    pub fn drops(&self, from: NodeId, to: NodeId, msg: &Msg) -> bool {
        if matches!(msg, Msg::Lease(_)) {
            self.has(from, &[Isolated, LeasePortCannotSend])
                || self.has(to, &[Isolated, CannotReceive, LeasePortCannotReceive])
        } else {
            let blocked = |node| self.has(node, &[Isolated, CannotReceive, RaftPortBlocked, DiskFails]);
            blocked(from) || blocked(to) || self.has(from, &[RaftPortCannotSend])
        }
    }

    fn can_vote(&self, node: NodeId) -> bool {
        !self.has(node, &LOG_FAULTS) && !self.has(node, &NODE_FAULTS)
    }

    fn may_serve(&self, node: NodeId) -> bool {
        !self.has(node, &NODE_FAULTS) && !self.has(node, &HANDOVER_REASONS)
    }

    fn includes(&self, faults: &[Fault]) -> bool {
        self.0.iter().any(|(fault, ..)| faults.contains(fault))
    }
}

/// The cluster before the first fault.
struct Trial {
    group: GroupName,
    holder: NodeId,
    /// A director that stays usable.
    standby: NodeId,
}

impl World {
    /// Runs a whole schedule: forms a healthy cluster, injects the faults and checks the result.
    pub fn run_persistent_faults(&mut self) {
        let new_standby = self.net.rng.u8(0..8) == 0;
        if new_standby {
            (self.net.lan.legacy, self.net.lan.interval) = (LegacyPeers::Any, Duration::from_secs(1));
        }
        self.net.quorum_loss = None;
        self.heal();
        for node in self.net.directors.clone() {
            for group in self.groups.clone() {
                self.set_priority(node, &group, PRIORITY);
            }
        }
        if !self.becomes_well(RECOVERY + self.net.lan.patience()) {
            return self.fails("L1: the cluster does not form".to_owned());
        }
        let warm_up = WARM_UP.max(self.longest_ttl()) + self.net.millis(0..1000);
        self.run_until(self.net.now + warm_up);
        let Some((group, holder, standby)) = self.any_move() else { return };
        let trial = Trial { group, holder, standby };
        if new_standby { self.check_new_standby(&trial) } else { self.check_fault_pair(&trial) }
    }

    fn check_fault_pair(&mut self, trial: &Trial) {
        let all = [&LOG_FAULTS[..], &NODE_FAULTS, &HANDOVER_REASONS, &[Restarted]].concat();
        let first = if self.net.rng.bool() { &LOG_FAULTS[..] } else { &all };
        self.inject_one_of(first, trial);
        if self.net.rng.u8(0..8) > 0 {
            let gap = if self.net.rng.bool() { self.net.millis(0..50) } else { self.net.leases(0..300) };
            self.advance(gap, trial);
            self.inject_one_of(&all, trial);
        }
        let faults = self.net.persistent.clone();
        let mut bound = failover_bound(self.effective_ttl());
        if faults.includes(&[PriorityLowered, BetterCandidate]) {
            bound += PREEMPTION_DELAY;
        }
        if faults.includes(&[LeasePortCannotSend, LeasePortCannotReceive]) {
            bound += LEADER_TRANSFER_DELAY;
        }
        // To a leader that has just restarted, every holder is new.
        if faults.includes(&[Restarted]) && faults.includes(&[LanDropsFrames]) {
            bound = bound.max(WARM_UP + TAKEOVER * 2);
        }
        self.advance(bound, trial);
        let is_served = |world: &Self| world.owner(&trial.group).is_some_and(|owner| faults.may_serve(owner));
        // A planned move may be in progress at this instant.
        self.watch(MOVE + self.net.latency * 12, is_served);
        let (group, owner) = (&trial.group, self.owner(&trial.group));
        if !is_served(self) {
            return self.fails(format!("L1: vip.{group} is on {owner:?} {bound:?} after {faults:?}"));
        }
        let must_stay = faults.may_serve(trial.holder) && !faults.includes(&[Restarted]);
        if must_stay && owner != Some(trial.holder) {
            return self.fails(format!("L2: vip.{group} left {} without a reason after {faults:?}", trial.holder));
        }
        self.net.count(if faults.0.len() == 2 { "persistent: pair of faults" } else { "persistent: single fault" });
        if faults.has(trial.holder, &LOG_FAULTS) && owner == Some(trial.holder) {
            self.net.count("persistent: holder without the log stays");
        } else if faults.has(trial.holder, &LOG_FAULTS) {
            self.net.count("persistent: holder without the log is replaced");
        }
    }

    /// The holder crashes just after the only standby has restarted or left FAULT.
    fn check_new_standby(&mut self, trial @ Trial { group, holder, standby }: &Trial) {
        if !self.has_quorum_without(*holder) {
            return;
        }
        for node in self.net.directors.clone().into_iter().filter(|node| node != holder) {
            self.wish(node, group, false);
        }
        self.advance(TAKEOVER, trial);
        // The only voter would lose all knowledge of the holder's renewals.
        let restarts = self.net.rng.bool() && self.has_quorum_without(*standby);
        if restarts {
            self.inject(Restarted, *standby, trial);
        }
        self.wish(*standby, group, true);
        let gap = self.net.millis(0..300);
        self.advance(gap, trial);
        self.inject(Killed, *holder, trial);
        let elections = self.nodes.iter().map(|node| node.profile.raft.election_max * 2).max().unwrap_or_default();
        // A restarted voter counts the lease from when it has replayed its log, which may need a leader.
        let ttl = self.effective_ttl();
        let bound = TAKEOVER + if restarts { ttl + elections } else { ttl.max(elections) };
        self.watch(bound, |world| world.owner(group) == Some(*standby));
        if self.owner(group) != Some(*standby) {
            self.fails(format!("L1: the new standby {standby} did not take vip.{group} within {bound:?}"));
        }
        self.net.count("persistent: crash with a new standby");
    }

    /// Additional gate lateness lengthens the promise, and so every failover.
    fn effective_ttl(&self) -> Duration {
        self.longest_ttl() + self.net.lateness.saturating_sub(MAX_CLOSE_DELAY)
    }

    /// Injects a random fault that leaves a quorum and the standby. Most faults hit the holder.
    fn inject_one_of(&mut self, faults: &[Fault], trial: &Trial) {
        let Some(membership) = self.node(trial.standby).and_then(|n| Some(n.process.as_ref()?.raft.effective())) else {
            return;
        };
        let mut choices = Vec::new();
        for node in self.nodes.iter().map(|node| node.id).filter(|node| *node != trial.standby) {
            let current = &self.net.persistent;
            let others: BTreeSet<_> =
                membership.voters().into_iter().filter(|voter| *voter != node && current.can_vote(*voter)).collect();
            let is_possible = |fault: &&Fault| {
                if HANDOVER_REASONS.contains(fault) {
                    return node == trial.holder;
                }
                let cannot_start = **fault == Restarted && current.has(node, &[DiskFails, DiskHangs]);
                membership.is_quorum(&others) && !cannot_start
            };
            let weight = if node == trial.holder { self.nodes.len() } else { 1 };
            choices.extend(faults.iter().filter(is_possible).flat_map(|fault| vec![(*fault, node); weight]));
        }
        if let Some((fault, node)) = self.net.rng.choice(choices) {
            self.inject(fault, node, trial);
        }
    }

    fn inject(&mut self, fault: Fault, victim: NodeId, trial: &Trial) {
        let Self { net, nodes, .. } = self;
        net.trace(victim, || format!("PERSISTENT FAULT: {fault:?}"));
        net.persistent.0.push((fault, victim, net.now));
        let Some(node) = nodes.iter_mut().find(|node| node.id == victim) else { return };
        match fault {
            Killed => node.kill(net, "killed"),
            Frozen => node.frozen_until = FOREVER,
            Stopped => node.hold(net, node.clocks.read(net.now), holder::Event::Stop),
            Restarted => {
                node.kill(net, "killed");
                self.start(victim);
            }
            LinkDown => self.wish(victim, &trial.group, false),
            PriorityLowered => self.set_priority(victim, &trial.group, PRIORITY - 1),
            BetterCandidate => self.set_priority(trial.standby, &trial.group, PRIORITY + 1),
            // The models of the network and the disk apply these.
            DiskFails
            | DiskHangs
            | RaftPortBlocked
            | RaftPortCannotSend
            | LeasePortCannotSend
            | LeasePortCannotReceive
            | Isolated
            | CannotReceive => {}
            // `advance` applies these.
            LanDropsFrames | Moved | Drained => {}
        }
    }

    fn set_priority(&mut self, id: NodeId, group: &str, priority: u8) {
        let Self { net, nodes, .. } = self;
        if let Some(node) = nodes.iter_mut().find(|node| node.id == id)
            && let Some((_, candidate)) = node.wishes.get_mut(group)
        {
            (candidate.priority, candidate.preempt) = (priority, true);
            node.reweigh(net, node.clocks.read(net.now), group);
        }
    }

    fn advance(&mut self, span: Duration, trial: &Trial) {
        let end = self.net.now + span;
        while self.checks.violation.is_none() && self.net.now < end {
            self.report_lan(&trial.group);
            self.repeat_commands(trial);
            self.transfer_leadership();
            self.run_until(end.min(self.net.now + POLL_INTERVAL));
        }
    }

    /// LAN failures are reported at once. The simulator does not model their detection.
    fn report_lan(&mut self, group: &GroupName) {
        let is_cut = |node| self.net.persistent.has(node, &[LanDropsFrames]);
        let holder_is_cut = self.checks.truth.holder_node(group).is_some_and(is_cut);
        let others = if holder_is_cut { LanReachability::Majority } else { LanReachability::Holder };
        let reports = self.net.directors.iter().map(|id| (*id, if is_cut(*id) { LanReachability::Isolated } else { others }));
        for node in &mut self.nodes {
            node.hears.insert(group.clone(), reports.clone().collect());
        }
    }

    /// The admin API retries a command until it is applied.
    fn repeat_commands(&mut self, Trial { group, holder, standby }: &Trial) {
        let Self { net, nodes, checks, .. } = self;
        let Some(node) = nodes.iter_mut().find(|node| node.id == *standby) else { return };
        if net.persistent.includes(&[Moved]) && !checks.truth.is_pinned(group, *standby) {
            node.propose(net, Command::Pin { group: group.clone(), node: Some(*standby) });
        }
        if net.persistent.includes(&[Drained]) && !checks.truth.members[holder].drained {
            node.propose(net, Command::Drain { node: *holder, drained: true });
        }
    }

    fn transfer_leadership(&mut self) {
        let faults = &self.net.persistent;
        let is_due = |(fault, victim, since): &(Fault, NodeId, Time)| {
            matches!(fault, LeasePortCannotSend | LeasePortCannotReceive)
                && self.net.now >= *since + LEADER_TRANSFER_DELAY
                && self.nodes.iter().any(|node| node.id == *victim && node.leads())
        };
        if !faults.0.iter().any(is_due) {
            return;
        }
        let next = self.nodes.iter().map(|node| node.id).find(|id| faults.can_vote(*id) && self.votes(*id));
        let now = self.net.now;
        if let Some(node) = next.and_then(|id| self.node(id))
            && let Some(process) = node.process.as_mut().filter(|process| process.raft.leader.is_some())
        {
            process.raft.election_at = now;
            process.raft.tick(now, node.profile.raft.election_max);
        }
    }
}
