//! Begins a new log in a new epoch: by forced recovery, or by taking over from the peer in a pair.
//!
//! The running daemon writes a marker and restarts in place. The next process rewrites the data directory before it
//! starts Raft, and deletes the marker last. After a crash, it repeats the change instead of leaving it half done.

use super::cluster_setup::Cluster;
use super::data_dir;
use crate::cluster::power_fencing::record as power_record;
use crate::config::Config;
use crate::failover::{Failover, has_lease_record};
use crate::history::{EventKind, History, NewEvent, Severity};
use crate::kernel::files::write_atomically;
use crate::mesh::pki::identity::{Identity, NodeRecord, Peer, peers, read_members, write_members, write_record};
use crate::mesh::wall_now;
use anyhow::{Context, Result};
use hamesh_fencing::power::{Record, Stage, takeover_epoch};
use hamesh_raft::Store;
use hamesh_raft::command::{ClusterEpoch, Command, FencingToken, NewMember, NodeId};
use hamesh_raft::state::{self, State};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::future::pending;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Contains the names of the members to exclude, one per line.
const RECOVER_MARKER: &str = "recover";
/// Exists from a decision of the tie-breaker until the new log is complete.
const TAKEOVER_MARKER: &str = "takeover";
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);
const TAKEOVER_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The newest state of a log, from which a new one can begin.
pub struct LastState {
    /// The index of the last entry that `state` includes.
    pub index: u64,
    pub state: State,
}

impl LastState {
    fn last_token(&self) -> u64 {
        self.state.token_at(self.index).0
    }
}

/// Makes the next start recover the cluster without the `excluded` members.
pub fn request(data_dir: &Path, excluded: &BTreeSet<String>) -> io::Result<()> {
    let names = String::from_iter(excluded.iter().map(|name| format!("{name}\n")));
    write_atomically(&data_dir.join(RECOVER_MARKER), names.as_bytes(), 0o600)
}

/// Performs a requested forced recovery, and returns its event for the history.
pub(super) async fn recover(config: &Config) -> Result<Option<NewEvent>> {
    let data_dir = &config.node.data_dir;
    let marker = data_dir.join(RECOVER_MARKER);
    if !marker.exists() {
        return Ok(None);
    }
    let names = fs::read_to_string(&marker).with_context(|| format!("cannot read {}", marker.display()))?;
    let excluded = BTreeSet::from_iter(names.lines().map(str::to_owned));

    data_dir::clear_refusal(data_dir)?;
    let (record, last) = read_last_state(config)?;
    // A holder may have renewed its lease just before it lost its quorum.
    sleep(config.longest_promise(&last.state)).await;
    let epoch = begin_epoch(data_dir, &record, &last, &excluded)?;
    // The operator has confirmed what a fence agent otherwise would.
    if let Some(stored) = power_record::load(data_dir)? {
        power_record::store(data_dir, Some(Record { stage: Stage::Cleared, ..stored.record }))?;
    }
    remove_marker(data_dir, RECOVER_MARKER)?;

    tracing::warn!(epoch = epoch.counter, ?excluded, "cluster recovered");
    let message = format!("recovered the cluster as its only voter (epoch {})", epoch.counter);
    Ok(Some(NewEvent::new(EventKind::Node, "cluster_recovered", Severity::Warning, &record.name, message)))
}

/// Carries out each takeover that the tie-breaker allows. Returns when one needs a new log, which the next process begins.
///
/// The only voter keeps its log, and just moves it to the new epoch.
pub(super) async fn wait_for_takeover(cluster: &Cluster, failover: &Failover, data_dir: &Path, history: &History) {
    let mut takeover = failover.takeover();
    loop {
        let Ok(Some(epoch)) = takeover.wait_for(Option::is_some).await.map(|epoch| *epoch) else {
            return pending().await;
        };

        let view = cluster.raft.view().borrow().clone();
        if view.effective.is_quorum(&[cluster.node].into()) && cluster.mesh.log().fault.is_none() {
            let command = Command::AdvanceEpoch { epoch, foreign_token: FencingToken(epoch.first_token - 1) };
            match cluster.proposer.propose(command, TAKEOVER_TIMEOUT).await {
                Ok(_) => history.record(takeover_event(&view.state, cluster.node, Evidence::TieBreaker, epoch)),
                Err(error) => tracing::debug!(%error, "cannot advance the epoch; retrying"),
            }
        } else {
            let marker = data_dir.join(TAKEOVER_MARKER);
            match spawn_blocking(move || write_atomically(&marker, b"", 0o600)).await.map_err(io::Error::from).flatten()
            {
                Ok(()) => return,
                Err(error) => tracing::error!(%error, "cannot store the decision to take over; retrying"),
            }
        }
        sleep(TAKEOVER_RETRY_INTERVAL).await;
    }
}

/// Why a director may continue without its peer.
#[derive(Clone, Copy)]
enum Evidence {
    /// The record of power fencing is the marker.
    PowerOff(Record),
    /// The new log grants no lease without a mandate, so an outdated marker is safe.
    TieBreaker,
}

/// Completes a takeover that the previous process has decided on, and returns the event for the history.
pub(super) async fn take_over(config: &Config) -> Result<Option<NewEvent>> {
    let data_dir = &config.node.data_dir;
    let evidence = match power_record::load(data_dir)? {
        Some(stored) if stored.record.stage == Stage::PeerOff => Evidence::PowerOff(stored.current()?),
        _ if data_dir.join(TAKEOVER_MARKER).exists() => Evidence::TieBreaker,
        _ => return Ok(None),
    };
    let (record, last) = read_last_state(config)?;
    let state = &last.state;
    // The peer's gate is closed. Without a lease record, this process closes the local one.
    if has_lease_record(config) {
        sleep(config.longest_promise(state)).await;
    }

    if let Evidence::PowerOff(power) = evidence
        && power.stage != Stage::PeerOff
    {
        // The peer may have taken over while this machine was off. The log may already have been replaced.
        if let Some(cluster) = &state.cluster {
            write_record(data_dir, &NodeRecord { log_origin: cluster.log_origin, epoch: cluster.epoch, ..record })?;
        }
        return power_record::store(data_dir, Some(power)).map(|()| None);
    }
    // A log that was lost meanwhile has no tie-breaker, and its successor would serve without a mandate.
    if matches!(evidence, Evidence::TieBreaker) && state.active_tie_breaker().is_none() {
        return remove_marker(data_dir, TAKEOVER_MARKER).map(|()| None);
    }

    let peer = state.peer_of(record.id).unwrap_or(record.id);
    let epoch = takeover_epoch(record.current_epoch(state), last.last_token(), wall_now(), record.id, peer);
    let continued = state.continued(epoch).context("the state names no cluster")?;
    Store::replace(data_dir, continued, epoch.first_token, record.id)?;
    write_record(data_dir, &record.in_new_log(epoch))?;
    match evidence {
        Evidence::PowerOff(power) => power_record::store(data_dir, Some(Record { stage: Stage::Cleared, ..power }))?,
        Evidence::TieBreaker => remove_marker(data_dir, TAKEOVER_MARKER)?,
    }
    Ok(Some(takeover_event(state, record.id, evidence, epoch)))
}

/// Logs a takeover by `node`, and returns its event.
fn takeover_event(state: &State, node: NodeId, evidence: Evidence, epoch: ClusterEpoch) -> NewEvent {
    let peer = state.node_name(state.peer_of(node).unwrap_or(node));
    let (code, reason) = match evidence {
        Evidence::PowerOff(_) => ("peer_fenced", "the fence agent reports as off"),
        Evidence::TieBreaker => ("peer_silent", "was silent while the tie-breaker answered"),
    };
    tracing::warn!(peer, epoch = epoch.counter, cause = code, "took over from the peer");
    let message = format!("took over from {peer}, which {reason} (epoch {})", epoch.counter);
    NewEvent::new(EventKind::Node, code, Severity::Warning, &state.node_name(node), message)
}

/// Returns `node.toml` and the last state.
fn read_last_state(config: &Config) -> Result<(NodeRecord, LastState)> {
    let identity = Identity::load(&config.node.data_dir)?;
    // The lock on the store shows that no other process of this node is running.
    let store = data_dir::open_store(&config.node.data_dir, &identity.record)?;
    let (index, mut state) = store.latest_state();
    if store.is_catching_up() || !state.members.contains_key(&identity.record.id) {
        state = rebuild_state(config, &identity)?;
    }
    Ok((identity.record, LastState { index, state }))
}

/// The state of a node without a complete log. Only the members are known, from `members.toml`.
fn rebuild_state(config: &Config, identity: &Identity) -> Result<State> {
    let mut members = BTreeMap::new();
    for (node, Peer { name, role, address, key, .. }) in read_members(&config.node.data_dir)? {
        // Each member registers its rack when it starts.
        members.insert(node, NewMember { name, role, rack: config.node.rack.clone(), address, key });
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
    Ok(State::from_members(state::Cluster::new(record.cluster, record.cluster_name.clone(), record.epoch), members))
}

/// A marker that reappeared after a power failure would undo everything that has happened since.
fn remove_marker(data_dir: &Path, name: &str) -> Result<()> {
    let marker = data_dir.join(name);
    let removed = fs::remove_file(&marker).and_then(|()| File::open(data_dir)?.sync_all());
    removed.with_context(|| format!("cannot remove {}", marker.display()))
}

/// Makes the node the only voter in an epoch that follows `last`. The other members can rejoin, unless `excluded` names them.
///
/// Replaces the Raft log, and writes `node.toml` last.
pub fn begin_epoch(
    data_dir: &Path,
    record: &NodeRecord,
    last: &LastState,
    excluded: &BTreeSet<String>,
) -> Result<ClusterEpoch> {
    let epoch = record.current_epoch(&last.state).next(last.last_token(), wall_now());
    let excluded = excluded.iter().filter_map(|name| last.state.member_named(name)).collect();
    let state = last.state.recovered(record.id, &excluded, epoch);
    let state = state.with_context(|| format!("{} is not a member according to its own state", record.name))?;

    write_members(data_dir, &peers(&state))?;
    Store::replace(data_dir, state, epoch.first_token, record.id)?;
    write_record(data_dir, &record.in_new_log(epoch))?;
    Ok(epoch)
}
