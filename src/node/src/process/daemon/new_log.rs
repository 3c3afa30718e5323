//! Begins a new log at startup, if a [`takeover`] or a forced [`recovery`] is pending.

use super::data_dir::{DataDir, Marker, StartTask};
use super::recovery::{self, LastState};
use super::takeover;
use crate::cluster::history::NewEvent;
use crate::failover::has_lease_record;
use anyhow::Result;
use hamesh_config::Config;
use hamesh_mesh::pki::identity::{Identity, read_members};
use hamesh_raft::Store;
use hamesh_state::command::NewMember;
use hamesh_state::state::{Cluster, State};
use std::collections::BTreeMap;
use std::time::Duration;

/// A log that this process has begun.
pub(super) struct NewLog {
    /// The store with the new log. It stays open for Raft, because reopening it takes ten flushes.
    pub(super) store: Store,
    /// Whether the node has taken over from its peer. A forced recovery may have followed.
    pub(super) is_takeover: bool,
    /// One event per completed task.
    pub(super) events: Vec<NewEvent>,
}

impl NewLog {
    /// Completes the pending [`StartTask`]s. Returns `None` if the node keeps its log.
    ///
    /// Calls `sleep` to wait for the end of the leases that the previous log has granted.
    pub(super) async fn begin(
        config: &Config,
        sleep: impl AsyncFn(Duration),
    ) -> Result<Option<Self>> {
        let data_dir = DataDir::new(&config.node.data_dir);
        let tasks = data_dir.pending_tasks()?;
        if tasks.is_empty() {
            return Ok(None);
        }

        // A forced recovery overrides a refusal.
        let is_recovery = matches!(tasks.last(), Some(StartTask::Recover { .. }));
        if is_recovery && data_dir.has(Marker::Refused) {
            data_dir.remove(Marker::Refused)?;
        }

        let mut identity = Identity::load(data_dir.path())?;
        let store = data_dir.open_store(&identity.record)?;
        let mut is_takeover = false;
        let mut events = Vec::new();

        for task in tasks {
            let last = read_last_state(config, &identity, &store)?;
            let record = &mut identity.record;

            match task {
                StartTask::TakeOver(evidence) => {
                    // The peer's gate is closed, so only a lease of this node can still be in use.
                    // Without a lease record, the local gate is closed during this start.
                    if has_lease_record(config) {
                        sleep(config.longest_promise(&last.state)).await;
                    }

                    let event = takeover::complete(&data_dir, &store, record, &last, evidence)?;
                    is_takeover = event.is_some();
                    events.extend(event);
                }
                StartTask::Recover { excluded } => {
                    // A holder may have renewed its lease just before it lost its quorum.
                    sleep(config.longest_promise(&last.state)).await;

                    let event = recovery::recover(&data_dir, &store, record, &last, &excluded)?;
                    events.push(event);
                }
            }
        }

        if events.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            store,
            is_takeover,
            events,
        }))
    }
}

/// Returns the state from which a new log begins.
///
/// The lock on `store` shows that no other process of this node is running.
fn read_last_state(config: &Config, identity: &Identity, store: &Store) -> Result<LastState> {
    let (index, mut state) = store.latest_state();
    if store.is_catching_up() || !state.members.contains_key(&identity.record.id) {
        state = rebuild_state(config, identity)?;
    }
    Ok(LastState { index, state })
}

/// Builds the state of a node that has no complete log. It contains only the members, which are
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
