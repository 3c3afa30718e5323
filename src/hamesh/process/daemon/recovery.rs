//! Forced recovery: begins a new log in a new epoch.
//!
//! The running daemon writes a marker and restarts in place. The next process rewrites the data
//! directory before it starts Raft, and deletes the marker last. After a crash, it repeats the
//! change instead of leaving it half done.

use super::data_dir;
use crate::cluster::history::{EventKind, NewEvent, Severity};
use crate::cluster::power_fencing::record as power_record;
use anyhow::{Context, Result};
use hamesh_config::Config;
use hamesh_fencing::power::{Record, Stage};
use hamesh_kernel::files::write_atomically;
use hamesh_mesh::pki::identity::{
    Identity, NodeRecord, peers, read_members, write_members, write_record,
};
use hamesh_mesh::wall_now;
use hamesh_raft::Store;
use hamesh_state::command::{ClusterEpoch, NewMember};
use hamesh_state::state::{Cluster, State};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use tokio::time::sleep;

/// Contains the names of the members to exclude, one per line.
const RECOVER_MARKER: &str = "recover";

/// The newest state of a log, from which a new one can begin.
pub struct LastState {
    /// The index of the last entry that `state` includes.
    pub index: u64,
    pub state: State,
}

impl LastState {
    pub(super) fn last_token(&self) -> u64 {
        self.state.token_at(self.index).0
    }
}

/// A log that this process has begun.
pub(super) struct NewLog {
    /// It stays open for Raft, because closing and opening it takes ten flushes.
    pub(super) store: Store,
    /// False after a forced recovery.
    pub(super) is_takeover: bool,
    pub(super) event: NewEvent,
}

/// Makes the next start recover the cluster without the `excluded` members.
pub fn request(data_dir: &Path, excluded: &BTreeSet<String>) -> io::Result<()> {
    let names: String = excluded.iter().map(|name| format!("{name}\n")).collect();
    write_atomically(&data_dir.join(RECOVER_MARKER), names.as_bytes(), 0o600)
}

pub(super) fn is_requested(data_dir: &Path) -> bool {
    data_dir.join(RECOVER_MARKER).exists()
}

/// Performs the forced recovery that [was requested](is_requested).
pub(super) async fn recover(config: &Config) -> Result<NewLog> {
    let data_dir = &config.node.data_dir;
    let marker = data_dir.join(RECOVER_MARKER);
    let names =
        fs::read_to_string(&marker).with_context(|| format!("cannot read {}", marker.display()))?;
    let excluded: BTreeSet<_> = names.lines().map(str::to_owned).collect();

    data_dir::clear_refusal(data_dir)?;
    let identity = Identity::load(data_dir)?;
    let record = &identity.record;
    let store = data_dir::open_store(data_dir, record)?;
    let last = read_last_state(config, &identity, &store)?;

    // A holder may have renewed its lease just before it lost its quorum.
    sleep(config.longest_promise(&last.state)).await;
    let epoch = begin_epoch(data_dir, &store, record, &last, &excluded)?;

    // The operator has confirmed what a fence agent otherwise would.
    if let Some(stored) = power_record::load(data_dir)? {
        let cleared = Record {
            stage: Stage::Cleared,
            ..stored.record
        };
        power_record::store(data_dir, Some(cleared))?;
    }
    remove_marker(data_dir, RECOVER_MARKER)?;

    tracing::warn!(epoch = epoch.counter, ?excluded, "cluster recovered");
    let message = format!(
        "recovered the cluster as its only voter (epoch {})",
        epoch.counter
    );
    let event = NewEvent::new(
        EventKind::Node,
        "cluster_recovered",
        Severity::Warning,
        &record.name,
        message,
    );

    Ok(NewLog {
        store,
        is_takeover: false,
        event,
    })
}

/// The lock on `store` shows that no other process of this node is running.
pub(super) fn read_last_state(
    config: &Config,
    identity: &Identity,
    store: &Store,
) -> Result<LastState> {
    let (index, mut state) = store.latest_state();
    if store.is_catching_up() || !state.members.contains_key(&identity.record.id) {
        state = rebuild_state(config, identity)?;
    }
    Ok(LastState { index, state })
}

/// The state of a node without a complete log. Only the members are known, from `members.toml`.
fn rebuild_state(config: &Config, identity: &Identity) -> Result<State> {
    let mut members = BTreeMap::new();
    for (node, peer) in read_members(&config.node.data_dir)? {
        let member = NewMember {
            name: peer.name,
            role: peer.role,
            // Each member registers its rack when it starts.
            rack: config.node.rack.clone(),
            address: peer.address,
            key: peer.key,
        };
        members.insert(node, member);
    }

    let record = &identity.record;
    let own = NewMember {
        name: record.name.clone(),
        role: record.role,
        rack: config.node.rack.clone(),
        address: config.node.address.clone(),
        key: identity.credentials().key.hash(),
    };
    members.insert(record.id, own);

    let cluster = Cluster::new(record.cluster, record.cluster_name.clone(), record.epoch);
    Ok(State::from_members(cluster, members))
}

/// A marker that reappeared after a power failure would undo everything that has happened since.
pub(super) fn remove_marker(data_dir: &Path, name: &str) -> Result<()> {
    let marker = data_dir.join(name);
    let removed = fs::remove_file(&marker).and_then(|()| File::open(data_dir)?.sync_all());
    removed.with_context(|| format!("cannot remove {}", marker.display()))
}

/// Makes the node the only voter in an epoch that follows `last`. The other members can rejoin,
/// unless `excluded` names them.
///
/// Replaces the Raft log, and writes `node.toml` last.
pub fn begin_epoch(
    data_dir: &Path,
    store: &Store,
    record: &NodeRecord,
    last: &LastState,
    excluded: &BTreeSet<String>,
) -> Result<ClusterEpoch> {
    let epoch = record
        .current_epoch(&last.state)
        .next(last.last_token(), wall_now());
    let excluded = excluded
        .iter()
        .filter_map(|name| last.state.member_named(name))
        .collect();
    let state = last.state.recovered(record.id, &excluded, epoch);
    let state = state
        .with_context(|| format!("{} is not a member according to its own state", record.name))?;

    write_members(data_dir, &peers(&state))?;
    store.replace(state, epoch.first_token, record.id)?;
    write_record(data_dir, &record.in_new_log(epoch))?;
    Ok(epoch)
}
