//! Begins a new log at startup, if a forced [`recovery`] is pending.

use super::data_dir::{DataDir, Marker};
use super::recovery::{self, LastState};
use anyhow::Result;
use hamesh_config::Config;
use hamesh_mesh::pki::identity::{Identity, read_members};
use hamesh_node::cluster::history::NewEvent;
use hamesh_raft::Store;
use hamesh_state::command::NewMember;
use hamesh_state::state::{Cluster, State};
use std::collections::BTreeMap;
use std::time::Duration;

/// A log that this process has begun.
pub(super) struct NewLog {
    /// The store with the new log. It stays open for Raft, because reopening it takes ten flushes.
    pub(super) store: Store,
    /// The event for the history.
    pub(super) event: NewEvent,
}

impl NewLog {
    /// Completes a requested recovery. Returns `None` if the node keeps its log.
    ///
    /// Calls `sleep` to wait for the end of the leases that the previous log has granted.
    pub(super) async fn begin(
        config: &Config,
        sleep: impl AsyncFn(Duration),
    ) -> Result<Option<Self>> {
        let data_dir = DataDir::new(&config.node.data_dir);
        let Some(excluded) = data_dir.requested_recovery()? else {
            return Ok(None);
        };

        // A forced recovery overrides a refusal.
        if data_dir.has(Marker::Refused) {
            data_dir.remove(Marker::Refused)?;
        }

        let identity = Identity::load(data_dir.path())?;
        let store = data_dir.open_store(&identity.record)?;
        let last = read_last_state(config, &identity, &store)?;

        // A holder may have renewed its lease just before it lost its quorum.
        sleep(config.recovery_wait(&last.state)).await;

        let event = recovery::recover(config, &store, &identity.record, &last, &excluded)?;
        Ok(Some(Self { store, event }))
    }
}

/// Returns the state from which a new log begins.
///
/// The lock on `store` shows that no other process of this node is running.
fn read_last_state(config: &Config, identity: &Identity, store: &Store) -> Result<LastState> {
    let (index, mut state) = store.latest_state();
    if !state.members.contains_key(&identity.record.id) {
        state = rebuild_state(config, identity)?;
    }
    Ok(LastState { index, state })
}

/// Builds the state of a node that has lost its log. It contains only the members, which are
/// read from `members.toml`.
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
    let local_member = NewMember {
        name: record.name.clone(),
        role: record.role,
        rack: config.node.rack.clone(),
        address: config.node.address.clone(),
        key: identity.credentials().key.hash(),
    };
    members.insert(record.id, local_member);

    let cluster = Cluster::new(record.cluster, record.cluster_name.clone(), record.epoch);
    Ok(State::from_members(cluster, members))
}

#[cfg(test)]
mod tests;
