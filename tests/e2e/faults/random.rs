//! Random pairs of faults. The VIP must be served while they last, whenever a quorum and a usable
//! director remain.

use super::fixture::{Fixture, LB1, LB3, NODES, TRACK_FAULT, scenario};
use crate::harness::{TestCase, seed};
use FaultKind::*;
use anyhow::{Context, Result, ensure};
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::{MESH_PORT, WITNESS};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::switch::Fault;
use hamesh_lab::wait::wait_for;
use nix::sys::signal::Signal;
use std::thread::sleep;
use std::time::Duration;

const ROUNDS: u32 = 60;
/// How long one director must serve the VIP without a gap.
const STEADY_WINDOW: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    Isolated,
    CannotSend,
    LossyMesh,
    RaftPortBlocked,
    LeasePortBlocked,
    Frozen,
    Killed,
    Restarted,
    LinkDown,
    LanFailure,
    TrackerFault,
}

const MESH_FAULTS: [FaultKind; 5] = [
    Isolated,
    CannotSend,
    LossyMesh,
    RaftPortBlocked,
    LeasePortBlocked,
];
const DIRECTOR_FAULTS: [FaultKind; 6] = [
    Frozen,
    Killed,
    Restarted,
    LinkDown,
    LanFailure,
    TrackerFault,
];

impl FaultKind {
    fn prevents_voting(self) -> bool {
        matches!(
            self,
            Isolated | CannotSend | RaftPortBlocked | LeasePortBlocked | Frozen | Killed
        )
    }

    fn prevents_serving(self) -> bool {
        !matches!(self, LossyMesh | RaftPortBlocked | Restarted)
    }
}

pub fn cases() -> Vec<TestCase> {
    vec![scenario("random_fault_pairs_leave_exactly_one_owner", random_faults).full()]
}

/// Each round combines a mesh fault with a fault of a director, so one of the three directors stays
/// usable.
fn random_faults(fixture: &mut Fixture) -> Result<()> {
    fixture.add_trackers()?;
    let mut random = fastrand::Rng::with_seed(seed()?);
    let mut quorum_rounds = 0;
    for round in 0..ROUNDS {
        // A round starts before the cluster has recovered from the previous one.
        let status = fixture
            .cluster
            .wait(WITNESS, "the admin socket", |_| true)?;
        let holder = status
            .vip()
            .and_then(|vip| fixture.cluster.index_of(vip.holder.as_deref()?))
            .unwrap_or(LB1);
        let faults =
            [(&MESH_FAULTS[..], WITNESS), (&DIRECTOR_FAULTS[..], LB3)].map(|(kinds, last_node)| {
                let (kind, any_node) = (
                    kinds[random.usize(..kinds.len())],
                    random.usize(LB1..=last_node),
                );
                (kind, if random.bool() { holder } else { any_node })
            });
        println!("round {round}: {faults:?}");
        let mut switch_faults = Vec::new();
        for (kind, node) in faults {
            switch_faults.extend(inject(fixture, kind, node)?);
            sleep(Duration::from_millis(random.u64(0..1500)));
        }
        if has_quorum(fixture, &faults)? {
            wait_served(fixture, &faults)
                .with_context(|| format!("round {round}, with {faults:?}"))?;
            quorum_rounds += 1;
        }
        faults
            .into_iter()
            .try_for_each(|(kind, node)| repair(fixture, kind, node))?;
    }
    println!("{quorum_rounds} of {ROUNDS} rounds had a quorum");
    ensure!(
        quorum_rounds >= ROUNDS / 2,
        "only {quorum_rounds} rounds had a quorum"
    );
    Ok(())
}

fn has_quorum(fixture: &Fixture, faults: &[(FaultKind, usize)]) -> Result<bool> {
    let healthy = NODES
        .into_iter()
        .find(|node| faults.iter().all(|(_, victim)| victim != node));
    let status = fixture.cluster.wait(
        healthy.context("every node has a fault")?,
        "the admin socket",
        |_| true,
    )?;
    let is_lost = |name: &str| {
        faults
            .iter()
            .any(|(kind, node)| kind.prevents_voting() && fixture.cluster.name(*node) == name)
    };
    let voters = status.nodes.iter().filter(|node| node.voter);
    Ok(voters.clone().filter(|node| !is_lost(&node.name)).count() * 2 > voters.count())
}

fn wait_served(fixture: &Fixture, faults: &[(FaultKind, usize)]) -> Result<()> {
    wait_for("a usable director to serve the clients", || {
        let owner = fixture
            .topology
            .wait_stable_service(STEADY_WINDOW, Duration::ZERO)?;
        let unusable = faults
            .iter()
            .any(|(kind, node)| kind.prevents_serving() && fixture.cluster.name(*node) == owner);
        ensure!(!unusable, "the VIP is still on {owner}");
        Ok(())
    })
}

/// A fault in a switch lasts until the returned value is dropped. The others last until [`repair`].
fn inject(fixture: &mut Fixture, kind: FaultKind, node: usize) -> Result<Option<Fault>> {
    let topology = &fixture.topology;
    match kind {
        Isolated => return Ok(Some(fixture.isolate(node))),
        CannotSend => {
            return Ok(Some(topology.mesh.cut_one_way(
                &[topology.mesh_port(node)],
                &topology.mesh_ports_except(node),
                FrameFilter::Any,
            )));
        }
        LossyMesh => return Ok(Some(topology.mesh.lossy(&topology.mesh_ports(), 300))),
        RaftPortBlocked => return Ok(Some(fixture.block_port(node, MESH_PORT))),
        LeasePortBlocked => return Ok(Some(fixture.block_port(node, MESH_PORT + 1))),
        LanFailure => return Ok(Some(fixture.cut_lan(node))),
        Frozen => fixture.cluster.freeze(node)?,
        Killed => fixture.cluster.kill(node)?,
        Restarted => {
            // SIGUSR2 would end a process that has not installed its signal handlers yet.
            fixture.cluster.wait(node, "the admin socket", |_| true)?;
            fixture.cluster.process(node)?.signal(Signal::SIGUSR2)?;
        }
        LinkDown => fixture.host(node).set_link_up(LAN_NIC, false)?,
        TrackerFault => fixture.set_tracker(node, TRACK_FAULT)?,
    }
    Ok(None)
}

fn repair(fixture: &mut Fixture, kind: FaultKind, node: usize) -> Result<()> {
    match kind {
        Frozen => fixture.cluster.thaw(node),
        Killed => fixture.cluster.start(node, &[]),
        LinkDown => fixture.host(node).set_link_up(LAN_NIC, true),
        TrackerFault => fixture.set_tracker(node, 0),
        Isolated | CannotSend | LossyMesh | RaftPortBlocked | LeasePortBlocked | LanFailure
        | Restarted => Ok(()),
    }
}
