//! Forced recovery: one director continues the cluster alone, in a new epoch.
//!
//! The running daemon writes a marker and restarts in place. The next process rewrites the data directory before it
//! starts Raft, and deletes the marker last. After a crash, it begins one more epoch instead of leaving one half begun.

use super::error::DaemonError;
use crate::config::Config;
use crate::history::{EventKind, NewEvent, Severity};
use crate::mesh::pki::identity::{Identity, IdentityError, NodeRecord, write_atomically, write_record};
use crate::mesh::wall_now;
use anyhow::{Context, Result, anyhow};
use hamesh_fencing::clock::{MAX_CLOSE_DELAY, promise_duration};
use hamesh_raft::Store;
use hamesh_raft::command::ClusterEpoch;
use hamesh_raft::state::State;
use std::fs::{self, File};
use std::path::Path;
use tokio::time::sleep;

const MARKER: &str = "recover";

/// Makes the next start recover the cluster.
pub(super) fn request(data_dir: &Path) -> Result<(), IdentityError> {
    write_atomically(&data_dir.join(MARKER), b"", 0o600)
}

/// Performs a requested recovery, and returns its event for the history.
pub(super) async fn complete(config: &Config) -> Result<Option<NewEvent>> {
    let data_dir = &config.node.data_dir;
    let marker = data_dir.join(MARKER);
    if !marker.exists() {
        return Ok(None);
    }
    let record = Identity::load(data_dir)?.record;
    // The lock on the store shows that no other process of this node is running.
    let store = Store::open(data_dir)?;
    let (last_index, state) = store.latest_state();
    // A holder may have renewed its lease just before it lost its quorum.
    let promises = state.sessions.values().map(|session| session.promise);
    sleep(promises.fold(promise_duration(config.lease.ttl, MAX_CLOSE_DELAY), Ord::max)).await;
    drop(store);

    let epoch = begin_epoch(data_dir, &record, last_index, &state)?;
    // A marker that reappears after a power failure would exclude the nodes that have joined since.
    let removed = fs::remove_file(&marker).and_then(|()| File::open(data_dir)?.sync_all());
    removed.with_context(|| format!("cannot remove {}", marker.display()))?;
    tracing::warn!(epoch = epoch.counter, "cluster recovered; all other nodes must join again");
    let message = format!("recovered the cluster as its only member (epoch {})", epoch.counter);
    Ok(Some(NewEvent::new(EventKind::Node, "cluster_recovered", Severity::Warning, &record.name, message)))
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
