//! Moves the node into a new epoch: by forced recovery, by taking over from a peer that is off, or by following a peer
//! that has taken over.
//!
//! The running daemon writes a marker and restarts in place. The next process rewrites the data directory before it
//! starts Raft, and deletes the marker last. After a crash, it repeats the change instead of leaving it half done.

use super::error::DaemonError;
use crate::cluster::power_fencing::record as power_record;
use crate::config::Config;
use crate::history::{EventKind, NewEvent, Severity};
use crate::kernel::files::write_atomically;
use crate::mesh::pki::identity::{Identity, NodeRecord, write_record};
use crate::mesh::wall_now;
use anyhow::{Context, Result, anyhow};
use hamesh_fencing::power::{Record, Stage, takeover_epoch};
use hamesh_raft::Store;
use hamesh_raft::command::{ClusterEpoch, NodeId};
use hamesh_raft::state::State;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use tokio::time::sleep;

const RECOVER_MARKER: &str = "recover";
/// Contains the peer that has taken over and its epoch, as JSON.
const REJOIN_MARKER: &str = "rejoin";

/// Makes the next start recover the cluster.
pub(super) fn request(data_dir: &Path) -> io::Result<()> {
    write_atomically(&data_dir.join(RECOVER_MARKER), b"", 0o600)
}

/// Makes the next start discard the log and follow `leader` in `epoch`.
pub(super) fn request_rejoin(data_dir: &Path, leader: NodeId, epoch: ClusterEpoch) -> Result<()> {
    Ok(write_atomically(&data_dir.join(REJOIN_MARKER), &serde_json::to_vec(&(leader, epoch))?, 0o600)?)
}

/// Performs the requested changes of epoch, and returns their events for the history.
pub(super) async fn complete(config: &Config) -> Result<Vec<NewEvent>> {
    let events = [take_over(config).await?, rejoin(config).await?, recover(config).await?];
    Ok(events.into_iter().flatten().collect())
}

async fn recover(config: &Config) -> Result<Option<NewEvent>> {
    let data_dir = &config.node.data_dir;
    if !data_dir.join(RECOVER_MARKER).exists() {
        return Ok(None);
    }
    let (record, last_index, state) = outwait_leases(config).await?;
    let epoch = begin_epoch(data_dir, &record, last_index, &state)?;
    remove_marker(data_dir, RECOVER_MARKER)?;
    tracing::warn!(epoch = epoch.counter, "cluster recovered; all other nodes must join again");
    let message = format!("recovered the cluster as its only member (epoch {})", epoch.counter);
    Ok(Some(NewEvent::new(EventKind::Node, "cluster_recovered", Severity::Warning, &record.name, message)))
}

/// The marker is the record of power fencing.
async fn take_over(config: &Config) -> Result<Option<NewEvent>> {
    let data_dir = &config.node.data_dir;
    let Some(stored) = power_record::load(data_dir)?.filter(|stored| stored.record.stage == Stage::PeerOff) else {
        return Ok(None);
    };
    let (record, last_index, state) = outwait_leases(config).await?;
    let current = state.cluster.as_ref().map_or(record.epoch, |cluster| cluster.epoch);
    let power = stored.current()?;
    if power.stage != Stage::PeerOff {
        // The peer may have taken over while this machine was off. The log may already have been replaced.
        write_record(data_dir, &NodeRecord { epoch: current, ..record })?;
        return power_record::store(data_dir, Some(power)).map(|()| None);
    }
    let peer = state.members.keys().copied().find(|node| *node != record.id).unwrap_or(record.id);
    let epoch = takeover_epoch(current, last_index, wall_now(), record.id, peer);
    Store::replace(data_dir, continue_state(&state, epoch)?, epoch.first_index, record.id)?;
    write_record(data_dir, &NodeRecord { epoch, ..record.clone() })?;
    power_record::store(data_dir, Some(Record { stage: Stage::Cleared, ..power }))?;
    let peer = state.node_name(peer);
    tracing::warn!(peer, epoch = epoch.counter, "took over from the peer, which is off");
    let message = format!("took over from {peer}, which the fence agent reports as off (epoch {})", epoch.counter);
    Ok(Some(NewEvent::new(EventKind::Node, "peer_fenced", Severity::Warning, &record.name, message)))
}

async fn rejoin(config: &Config) -> Result<Option<NewEvent>> {
    let data_dir = &config.node.data_dir;
    let marker = data_dir.join(REJOIN_MARKER);
    if !marker.exists() {
        return Ok(None);
    }
    let read = || anyhow::Ok(serde_json::from_slice::<(NodeId, ClusterEpoch)>(&fs::read(&marker)?)?);
    let (leader, epoch) = read().with_context(|| format!("cannot read {}", marker.display()))?;
    let (record, _, state) = outwait_leases(config).await?;
    Store::replace_as_learner(data_dir, continue_state(&state, epoch)?, epoch.first_index, leader, record.id)?;
    write_record(data_dir, &NodeRecord { epoch, ..record.clone() })?;
    remove_marker(data_dir, REJOIN_MARKER)?;
    let peer = state.node_name(leader);
    tracing::warn!(peer, epoch = epoch.counter, "discarded the log to follow the peer, which has taken over");
    let message = format!("rejoined {peer}, which had taken over (epoch {})", epoch.counter);
    Ok(Some(NewEvent::new(EventKind::Node, "node_rejoined", Severity::Info, &record.name, message)))
}

/// Waits until the leases of the old epoch have ended. Returns `node.toml`, the last log index and the state.
async fn outwait_leases(config: &Config) -> Result<(NodeRecord, u64, State)> {
    let record = Identity::load(&config.node.data_dir)?.record;
    // The lock on the store shows that no other process of this node is running.
    let store = Store::open(&config.node.data_dir)?;
    let (last_index, state) = store.latest_state();
    // A holder may have renewed its lease just before it lost its quorum.
    sleep(config.longest_promise(&state)).await;
    Ok((record, last_index, state))
}

fn continue_state(state: &State, epoch: ClusterEpoch) -> Result<State> {
    let unusable = || anyhow!("the Raft log is empty. Erase the data directory and run `hamesh join` again");
    Ok(state.continued(epoch).ok_or_else(|| DaemonError::Unusable(unusable()))?)
}

/// A marker that reappeared after a power failure would undo everything that has happened since.
fn remove_marker(data_dir: &Path, name: &str) -> Result<()> {
    let marker = data_dir.join(name);
    let removed = fs::remove_file(&marker).and_then(|()| File::open(data_dir)?.sync_all());
    removed.with_context(|| format!("cannot remove {}", marker.display()))
}

/// Makes the node the only member in an epoch that follows `state`. Replaces the Raft log, and then writes `node.toml`.
pub fn begin_epoch(data_dir: &Path, record: &NodeRecord, last_index: u64, state: &State) -> Result<ClusterEpoch> {
    let epoch = state.cluster.as_ref().map_or(record.epoch, |cluster| cluster.epoch).next(last_index, wall_now());
    let state = state.recovered(record.id, epoch).ok_or_else(|| {
        DaemonError::Unusable(anyhow!(
            "{} is not a member according to its own log. Move {} away, and recover another director",
            record.name,
            data_dir.display()
        ))
    })?;
    Store::replace(data_dir, state, epoch.first_index, record.id)?;
    write_record(data_dir, &NodeRecord { epoch, ..record.clone() })?;
    Ok(epoch)
}
