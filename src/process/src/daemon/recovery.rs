//! Forced recovery: begins a new log in a new epoch.
//!
//! The running daemon writes a marker and restarts in place. The next process rewrites the data
//! directory before it starts Raft, and deletes the marker last. After a crash, it repeats the
//! change instead of leaving it half done.

use super::data_dir::{DataDir, Marker};
use anyhow::{Context, Result};
use hamesh_config::Config;
use hamesh_mesh::pki::identity::{NodeRecord, peers, write_members, write_record};
use hamesh_mesh::wall_now;
use hamesh_node::cluster::history::{EventCode, NewEvent, Severity};
use hamesh_node::cluster::power_fencing::record::RecordFiles;
use hamesh_raft::Store;
use hamesh_state::command::ClusterEpoch;
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::path::Path;

/// The newest state of a log, from which a new one can begin.
pub struct LastState {
    /// The index of the last entry that `state` includes.
    pub index: u64,
    pub state: State,
}

impl LastState {
    /// Returns the next epoch and its first state, in which the node of `record` is the only voter.
    /// The other members can rejoin, unless `excluded` names them.
    pub fn continued(
        &self,
        record: &NodeRecord,
        excluded: &BTreeSet<String>,
    ) -> Result<(ClusterEpoch, State)> {
        let last_token = self.state.token_at(self.index).0;
        let epoch = record
            .current_epoch(&self.state)
            .next(last_token, wall_now());

        let excluded = excluded
            .iter()
            .filter_map(|name| self.state.member_named(name))
            .collect();
        let state = self.state.recovered(record.id, &excluded, epoch);
        let state = state.with_context(|| {
            format!("{} is not a member according to its own state", record.name)
        })?;

        Ok((epoch, state))
    }
}

/// Performs a forced recovery, and returns its event.
///
/// The caller must first wait until all leases of the `last` state have ended.
pub(super) fn recover(
    config: &Config,
    store: &Store,
    record: &NodeRecord,
    last: &LastState,
    excluded: &BTreeSet<String>,
) -> Result<NewEvent> {
    let data_dir = DataDir::new(&config.node.data_dir);
    let (epoch, state) = last.continued(record, excluded)?;
    store_new_log(data_dir.path(), store, record, epoch, state)?;

    let files = RecordFiles::new(config);
    if let Some(stored) = files.load()? {
        files.store_current(None)?;
        files.store_durable(Some(stored.after_recovery()))?;
    }
    data_dir.remove_durably(Marker::Recover)?;

    tracing::warn!(epoch = epoch.counter, ?excluded, "cluster recovered");
    Ok(NewEvent::new(
        EventCode::ClusterRecovered,
        Severity::Warning,
        &record.name,
        "recovered the cluster, and continues it alone",
    ))
}

/// Replaces the Raft log with one that begins in `epoch` with `state`. Writes `node.toml` last.
pub fn store_new_log(
    data_dir: &Path,
    store: &Store,
    record: &NodeRecord,
    epoch: ClusterEpoch,
    state: State,
) -> Result<()> {
    write_members(data_dir, &peers(&state))?;
    store.replace(state, epoch.first_token, record.id)?;
    Ok(write_record(data_dir, &record.in_new_log(epoch))?)
}
