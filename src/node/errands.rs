//! What the lane asks of the slower world, and what that tells it of its neighbours.

use super::core::Core;
use super::flight::InFlightGuard;
use super::lan::Neighbours;
use super::lane::{LaneInput, LaneOutput};
use hamesh_fencing::gate::Gate;
use hamesh_gossip::live_facts;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::timeout;

/// One try to bring a command of the lane to the leader; the mind that wants it asks again.
const PATIENCE: Duration = Duration::from_millis(500);
/// Raft answers at once when the leadership is over; a disk may be slow meanwhile.
const FLIGHT: Duration = Duration::from_secs(5);

/// Does what the lane asks of the slower world.
pub(super) async fn run(
    core: Arc<Core>,
    mut outputs: mpsc::UnboundedReceiver<(LaneOutput, Option<InFlightGuard>)>,
    stopped: oneshot::Sender<Option<Box<Gate>>>,
) {
    let mut stopped = Some(stopped);
    let scan_requests = Arc::new(Notify::new());
    tokio::spawn(super::probe_targets::run(core.clone(), scan_requests.clone()));
    while let Some((output, flight)) = outputs.recv().await {
        let core = core.clone();
        match output {
            LaneOutput::Propose(command) => {
                tracing::trace!(?command, "proposed");
                tokio::spawn(async move {
                    // A leader that is gone answers nothing: the next attempt finds its successor.
                    match timeout(PATIENCE, core.propose(command.clone(), PATIENCE)).await {
                        Ok(Ok(_)) => {}
                        Ok(Err(trouble)) => tracing::debug!(?command, %trouble, "not proposed"),
                        Err(_) => tracing::debug!(?command, "not answered"),
                    }
                    drop(flight);
                });
            }
            LaneOutput::ProposeUnder(leadership, command) => {
                tracing::info!(?command, "as leader");
                tokio::spawn(async move {
                    let proposal = core.raft.propose_under(leadership, command);
                    if let Ok(Err(error)) = timeout(FLIGHT, proposal).await {
                        tracing::debug!(%error, "not proposed as leader");
                    }
                    drop(flight);
                });
            }
            LaneOutput::Fact(key, value) => core.gossip.set_fact(key, value),
            LaneOutput::Notice(notice) => core.notices.send(notice),
            LaneOutput::Retract(key) => core.gossip.remove_fact(key),
            LaneOutput::ScanNeighbours => scan_requests.notify_one(),
            LaneOutput::Stopped(gate) => {
                if let Some(stopped) = stopped.take() {
                    stopped.send(gate).ok();
                }
            }
        }
    }
}

/// What gossip says of the LANs goes to the lane whenever it changes.
pub(super) async fn tell_neighbours(core: Arc<Core>) {
    let mut facts = core.gossip.facts();
    let (mut read, mut told) = (BTreeMap::new(), Neighbours::default());
    loop {
        let living = live_facts(&facts.borrow_and_update());
        // Mostly somebody was heard again and has said nothing new.
        if living != read {
            let neighbours = Neighbours::from_facts(living.iter().map(|(node, values)| (*node, &**values)));
            read = living;
            if neighbours != told {
                told = neighbours.clone();
                if core.lane.send(LaneInput::Neighbours(Arc::new(neighbours))).await.is_err() {
                    return;
                }
            }
        }
        if facts.changed().await.is_err() {
            return;
        }
    }
}
