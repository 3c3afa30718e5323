//! Decides whether a forced recovery may proceed on this node, and exports the state for backups.

use super::conclusions::is_advertised;
use super::snapshot::Snapshot;
use crate::status::collector::StatusCollector;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hamesh_state::codec::{LOG, STORED_LEVELS};
use hamesh_state::command::Role;
use hamesh_state::state::State;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long to wait for an obstacle to end, because the other nodes may have failed a moment ago.
/// This covers the connection timeouts and VRRP's default master down interval.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// How long to listen for advertisements before a recovery, because the daemon may have just
/// started. This covers VRRP's default interval.
const LISTENING_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a forced recovery is refused.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("a witness cannot serve VIPs. Run the command on a director")]
    Witness,
    #[error(
        "this node reaches a majority of the voters. \
         To remove a failed node, use `hamesh node remove`, in a pair with --force"
    )]
    HasQuorum,
    #[error(
        "another router seems to advertise vip.{0} on the LAN, so only the mesh may have failed. \
         Repair the mesh. If all other members are off, add --force"
    )]
    StillAdvertised(String),
}

/// Checks that this node may start a forced recovery, and waits briefly for any obstacle to end.
///
/// `force` overrides [`Obstacle::StillAdvertised`].
pub async fn check(collector: &StatusCollector, force: bool) -> Result<(), Obstacle> {
    let start = Instant::now();
    loop {
        match find_obstacle(&collector.snapshot().await, force) {
            Some(Obstacle::HasQuorum | Obstacle::StillAdvertised(_))
                if start.elapsed() < SETTLING_TIME =>
            {
                sleep(POLL_INTERVAL).await;
            }
            None if !force && start.elapsed() < LISTENING_TIME => sleep(POLL_INTERVAL).await,
            None => return Ok(()),
            Some(obstacle) => return Err(obstacle),
        }
    }
}

fn find_obstacle(snapshot: &Snapshot, force: bool) -> Option<Obstacle> {
    if snapshot.config.node.role == Role::Witness {
        return Some(Obstacle::Witness);
    }
    if has_working_majority(snapshot) {
        return Some(Obstacle::HasQuorum);
    }
    if force {
        return None;
    }

    let instances = &snapshot.failover.director.instances;
    let (name, _) = instances
        .iter()
        .find(|(name, instance)| is_advertised(snapshot, name, instance))?;
    Some(Obstacle::StillAdvertised(name.clone()))
}

/// Whether the cluster could continue without a recovery, even if it has no leader at present.
fn has_working_majority(snapshot: &Snapshot) -> bool {
    let waits_alone = snapshot.waits_for_peer() && snapshot.reachable.len() == 1;
    !waits_alone && snapshot.is_quorum(&snapshot.followers())
}

/// Encodes `state`, and the `index` of the last log entry that it includes, as base64.
pub fn export_state(index: u64, state: &State) -> String {
    STANDARD.encode(LOG.encode(state.format_level(), &(index, state)))
}

/// Decodes the result of [`export_state`] into the log index and the state.
pub fn import_state(text: &str) -> anyhow::Result<(u64, State)> {
    let (index, state): (u64, State) = LOG.decode(&STANDARD.decode(text)?, text.len())?;
    let level = state.format_level();
    anyhow::ensure!(
        STORED_LEVELS.contains(level),
        "it has format level {level}, but this binary supports {STORED_LEVELS}"
    );

    Ok((index, state))
}
