//! Demands service from a healthy pair during one incident, whatever its disks do.
//!
//! The only exceptions are the [`Limit`]s, which the manual lists.

use super::observe::{expect_within, extra_close_delay, owner, owners, standbys, watch};
use crate::disk::DiskFault;
use crate::environment::{NO_NODE, links_between};
use crate::event::ExecutorEvent;
use crate::faults::set_fault;
use crate::pair::{AGENT_TIME, Mechanism};
use crate::persistent_fault::PersistentFault::{Killed, Stopped};
use crate::world::World;
use hamesh_state::command::{Command, GroupName, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest outage after a loss of power with a tie-breaker, in addition to the lease duration.
const TIE_BREAKER_TIME: Duration = Duration::from_millis(1_650);
/// The same with power fencing, in addition to the agent's run. A director does not power off a
/// peer that has advertised within two intervals.
const POWER_FENCING_TIME: Duration = Duration::from_millis(2_000);
/// The longest outage while a failover waits for a disk, in addition to the lease duration.
const STALL_TIME: Duration = Duration::from_secs(3);
/// The longest outage of a handover in the log.
const HANDOVER_TIME: Duration = Duration::from_millis(300);
/// After a slow disk, a director may wait this long before it opens a session again.
const REOPEN_TIME: Duration = Duration::from_secs(20);
/// After an earlier fault, the standby may still leave the groups to their previous holder.
const HEAD_START_TIME: Duration = Duration::from_secs(1);
/// How long the service is watched after the longest outage could have ended.
const OBSERVATION_TIME: Duration = Duration::from_secs(3);
/// Outlasts any incident.
const FOR_GOOD: Duration = Duration::from_mins(10);

/// The failure or command that the affected director, the victim, undergoes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incident {
    PowerLoss,
    /// Both directors lose their power, and only the victim's peer boots.
    PowerCut,
    Stop,
    Pause(Duration),
    /// All groups are in FAULT for this long.
    Fault(Duration),
    /// One of several groups is in FAULT.
    PartialFault,
    /// An operator moves a group to the peer.
    Move,
    Drain,
}

/// A fault of the network that precedes the incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    TieBreakerSilent,
    MeshBlocked,
    /// The survivor was cut off before, so it may have to rejoin. Its disk stalls during that.
    Rejoin,
}

/// A case in which a VIP may be down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`Self::case` describes them")]
pub enum Limit {
    TieBreakerFails,
    MeshBlocked,
    BothHold,
    PartialFault,
    PlannedMove,
    Restart,
    PowerFencing,
}

impl Limit {
    /// The case, in the words of the manual.
    pub fn case(self) -> &'static str {
        match self {
            Self::TieBreakerFails => "The tie-breaker fails while one host is off or a disk stalls",
            Self::MeshBlocked => "UDP 7112 and 7113 are blocked",
            Self::BothHold => "Each host serves some VIPs",
            Self::PartialFault => "If only some of the MASTER's VIP groups are in FAULT",
            Self::PlannedMove => {
                "A planned move, a failback or a move for a tracker's `weight` waits"
            }
            Self::Restart => "If the MASTER fails while the BACKUP starts, or restarts to rejoin",
            Self::PowerFencing => {
                "With power fencing, the VIPs stay down if the MASTER stops, pauses, is in FAULT"
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    mechanism: Mechanism,
    incident: Incident,
    obstacle: Option<Obstacle>,
    victim: NodeId,
    survivor: NodeId,
    victim_disk: Option<DiskFault>,
    survivor_disk: Option<DiskFault>,
}

/// Plays a random scenario, and leaves its faults in force.
pub fn run(world: &mut World) {
    let scenario = Scenario::random(world);
    world.env.trace(NO_NODE, || format!("{scenario:?}"));
    scenario.prepare(world);

    let logs = world.env.logs.clone();
    let demands = scenario.demands(world);
    let awaits_restart = scenario.find_limit(world) == Some(Limit::Restart);
    let forbids_takeover = scenario.forbids_takeover(world);

    scenario.begin(world);
    let duration = scenario.longest_outage(world) + OBSERVATION_TIME;
    let outages = watch(world, duration, |_| false).outages;

    for (group, bound) in demands {
        let outage = outages.get(&group).copied().unwrap_or_default();
        if outage > bound {
            world.env.fail(format!(
                "bounded failover: {group} is down for {outage:?} instead of {bound:?} in {scenario:?}"
            ));
        }
    }

    if forbids_takeover && world.env.logs != logs {
        world
            .env
            .fail(format!("needless takeover: in {scenario:?}"));
    }

    if awaits_restart {
        scenario.expect_service_with_working_disks(world);
    }
}

/// The faults.
impl Scenario {
    fn random(world: &mut World) -> Self {
        let mechanism = world.env.pair.expect("the cluster is a pair");
        let holders: Vec<_> = owners(world).into_iter().flatten().collect();
        let victim = match world.env.rng.choice(holders) {
            Some(holder) if !world.env.one_in(4) => holder,
            Some(_) | None => world.random_node(),
        };

        let incidents = [
            Incident::PowerLoss,
            Incident::PowerLoss,
            Incident::PowerCut,
            Incident::Stop,
            Incident::Pause(world.env.lease_percent(80..250)),
            Incident::Fault(world.env.millis(1..4_000)),
            Incident::Fault(FOR_GOOD),
            Incident::PartialFault,
            Incident::Move,
            Incident::Drain,
        ];
        let incident = world.env.pick(&incidents);

        let slow = Some(DiskFault::Slow(world.env.millis(100..2_500)));
        let disks = [
            None,
            None,
            slow,
            Some(DiskFault::Fails),
            Some(DiskFault::Hangs),
        ];
        // A daemon does not start on a disk that completes no write.
        let survivor_disks = if incident == Incident::PowerCut {
            &disks[..3]
        } else {
            &disks
        };
        let survivor_disk = world.env.pick(survivor_disks);

        let mut obstacles = vec![Obstacle::TieBreakerSilent, Obstacle::MeshBlocked];
        if matches!(survivor_disk, Some(DiskFault::Fails | DiskFault::Hangs)) {
            obstacles.extend([Obstacle::Rejoin; 2]);
        }
        let has_obstacle = mechanism == Mechanism::TieBreaker && world.env.one_in(4);

        Self {
            mechanism,
            incident,
            obstacle: has_obstacle.then(|| world.env.pick(&obstacles)),
            victim,
            survivor: world.peers_of(victim)[0],
            victim_disk: world.env.pick(&disks),
            survivor_disk,
        }
    }

    /// Injects the faults that precede the incident.
    fn prepare(self, world: &mut World) {
        expect_within(world, REOPEN_TIME, "a standby for each group", has_standbys);
        world.run_for(HEAD_START_TIME);

        let settling_time = world.env.longest_ttl() + STALL_TIME;
        match self.obstacle {
            Some(Obstacle::TieBreakerSilent) => {
                let links = links_between(NO_NODE, world.ids());
                world.env.cut_lan(links, FOR_GOOD);
                world.run_for(settling_time);
            }
            Some(Obstacle::MeshBlocked) => {
                let links = links_between(self.victim, [self.survivor]);
                world.env.cut_mesh(links, FOR_GOOD);
                world.run_for(settling_time);
            }
            Some(Obstacle::Rejoin) => {
                let links = links_between(self.survivor, [self.victim, NO_NODE]);
                world.env.cut_mesh(links.clone(), settling_time);
                world.env.cut_lan(links, settling_time);
                world.run_for(settling_time);

                let is_rejoining = |world: &World| world.env.rejoining.contains(&self.survivor);
                watch(world, REOPEN_TIME, is_rejoining);
            }
            None => {}
        }

        world.host(self.victim).faults.disk = self.victim_disk;
        world.host(self.survivor).faults.disk = self.survivor_disk;

        // After some time, a node has noticed the fault of its disk.
        let longest = world.env.pick(&[250, 250, 16_000]);
        let delay = world.env.millis(0..longest);
        if !watch(world, delay, |_| false).outages.is_empty() {
            world.env.fail(format!(
                "bounded failover: a disk alone interrupts a VIP in {self:?}"
            ));
        }
    }

    fn begin(self, world: &mut World) {
        let victim = self.victim;
        let now = world.env.now;

        match self.incident {
            Incident::PowerLoss | Incident::PowerCut => {
                world.env.persistent_faults.add(Killed, victim, now);
                world.cut_power(victim, Duration::ZERO);
                if self.incident == Incident::PowerCut {
                    world.cut_power(self.survivor, Duration::ZERO);
                }
            }
            Incident::Stop => {
                world.env.persistent_faults.add(Stopped, victim, now);
                world.env.notify(victim, ExecutorEvent::Stop);
            }
            Incident::Pause(duration) => world.host(victim).paused_until = now + duration,
            Incident::Fault(duration) => {
                set_all_faults(world, victim, true);
                world.defer_repair(duration, move |world| set_all_faults(world, victim, false));
            }
            Incident::PartialFault => {
                let instance = world.random_instance();
                set_fault(world, victim, instance, true);
            }
            Incident::Move => {
                let group = world.random_group();
                let node = Some(self.survivor);
                world.submit(Command::Pin { group, node });
            }
            Incident::Drain => world.submit(Command::Drain {
                node: victim,
                drained: true,
            }),
        }
    }
}

/// The demands.
impl Scenario {
    /// Returns the longest outage of each group that has a bound.
    fn demands(self, world: &mut World) -> BTreeMap<GroupName, Duration> {
        let mut demands = BTreeMap::new();
        if let Some(limit) = self.find_limit(world) {
            world.env.coverage.add(limit.case());
            return demands;
        }

        let has_voter_failed = self.is_failure() && !self.is_survivor_voter(world);
        for group in &world.groups {
            let is_kept =
                owner(world, group) == Some(self.survivor) && self.incident != Incident::PowerCut;
            let bound = if !is_kept {
                self.longest_outage(world)
            } else if has_voter_failed || self.has_bad_disk() {
                world.env.coverage.add(Limit::BothHold.case());
                self.longest_outage(world)
            } else {
                Duration::ZERO
            };
            demands.insert(group.clone(), bound);
        }

        world.env.coverage.add("pair: service demanded");
        demands
    }

    /// Bounds [`Limit::Restart`]: the survivor needs only its disk, and the time to listen.
    fn expect_service_with_working_disks(self, world: &mut World) {
        for node in [self.victim, self.survivor] {
            world.host(node).faults.disk = None;
        }

        let bound = listening_time(world) + self.longest_outage(world);
        let goal = format!("service after the disks were repaired in {self:?}");
        expect_within(world, bound, &goal, |world| {
            owners(world).iter().all(Option::is_some)
        });
    }

    fn find_limit(self, world: &World) -> Option<Limit> {
        let is_victim_off = matches!(
            self.incident,
            Incident::PowerLoss | Incident::PowerCut | Incident::Stop | Incident::Pause(_)
        );
        let is_partial = self.incident == Incident::PartialFault;

        match self.obstacle {
            Some(Obstacle::TieBreakerSilent) if is_victim_off || self.has_bad_disk() => {
                return Some(Limit::TieBreakerFails);
            }
            Some(Obstacle::MeshBlocked) if is_partial => return Some(Limit::MeshBlocked),
            Some(Obstacle::Rejoin) if is_starting(world, self.survivor) => {
                return Some(Limit::Restart);
            }
            Some(_) | None => {}
        }

        if !self.has_bad_disk() {
            return None;
        }
        if is_partial {
            return Some(Limit::PartialFault);
        }
        if self.is_planned() {
            return Some(Limit::PlannedMove);
        }

        // The voter replaces the other director in its present log.
        let powers_off = self.incident == Incident::PowerLoss && !self.is_survivor_voter(world);
        let takes_over = self.mechanism == Mechanism::TieBreaker
            || powers_off
            || self.incident == Incident::PowerCut;
        (!takes_over).then_some(Limit::PowerFencing)
    }

    fn longest_outage(self, world: &World) -> Duration {
        let lease = world.env.longest_ttl() + extra_close_delay(world);
        let takeover = match self.mechanism {
            Mechanism::PowerFencing => lease + POWER_FENCING_TIME + AGENT_TIME,
            Mechanism::TieBreaker => lease + TIE_BREAKER_TIME,
        };
        let failover = if self.has_bad_disk() || self.obstacle == Some(Obstacle::MeshBlocked) {
            lease + STALL_TIME
        } else {
            HANDOVER_TIME
        };

        match self.incident {
            Incident::PowerLoss => takeover,
            Incident::PowerCut => takeover.max(listening_time(world)) + HANDOVER_TIME,
            Incident::Pause(duration) => takeover.max(failover) + duration,
            Incident::Stop
            | Incident::Fault(_)
            | Incident::PartialFault
            | Incident::Move
            | Incident::Drain => failover,
        }
    }

    /// A takeover ends pins and pending revisions.
    fn forbids_takeover(self, world: &World) -> bool {
        if self.obstacle == Some(Obstacle::MeshBlocked) {
            return false;
        }
        if !self.is_planned() {
            return !self.is_failure() && !self.has_bad_disk();
        }

        // The leader fences a holder that cannot follow the log. That is a failure of its own.
        let (follower, disk) = if self.is_survivor_voter(world) {
            (self.victim, self.victim_disk)
        } else {
            (self.survivor, self.survivor_disk)
        };
        disk.is_none() || !owners(world).contains(&Some(follower))
    }

    fn is_planned(self) -> bool {
        matches!(self.incident, Incident::Move | Incident::Drain)
    }

    /// Whether the victim cannot hand over its groups and its vote.
    fn is_failure(self) -> bool {
        matches!(
            self.incident,
            Incident::PowerLoss | Incident::PowerCut | Incident::Pause(_)
        )
    }

    fn has_bad_disk(self) -> bool {
        self.victim_disk.is_some() || self.survivor_disk.is_some()
    }

    fn is_survivor_voter(self, world: &World) -> bool {
        let raft = world.node(self.survivor).raft();
        raft.is_some_and(|raft| raft.effective().is_voter(self.survivor))
    }
}

/// How long the routers of a new process listen for a MASTER, at most.
fn listening_time(world: &World) -> Duration {
    world.env.baseline.advert_interval * 4
}

fn is_starting(world: &World, node: NodeId) -> bool {
    let process = world.node(node).process.as_ref();
    process.is_none_or(|process| world.env.now < process.started_at + listening_time(world))
}

fn has_standbys(world: &World) -> bool {
    world.groups.iter().all(|group| {
        owner(world, group).is_some_and(|holder| !standbys(world, group, holder).is_empty())
    })
}

fn set_all_faults(world: &mut World, victim: NodeId, is_faulty: bool) {
    for instance in 0..world.env.baseline.instances.len() {
        set_fault(world, victim, instance, is_faulty);
    }
}
