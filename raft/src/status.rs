//! Leadership and replication status, derived from openraft's metrics.
//!
//! The metrics change with every heartbeat. The values published here contain no timestamps, so an
//! idle cluster does not wake their watchers.

use crate::adapter::{OpenRaft, TypeConfig, from_openraft};
use crate::election::Election;
use crate::error::fatal_cause;
use hamesh_state::command::{Leadership, NodeId};
use openraft::async_runtime::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep;

/// How often the status is recomputed to notice a change in the disk's health. The metrics cannot
/// trigger that update, because they stop changing when the disk hangs.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Metrics = RaftMetrics<TypeConfig>;

/// The leadership as known to this node. A newer leader may already exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The last known leader.
    pub leader: Option<NodeId>,
    /// The highest known term.
    pub term: u64,
    /// This node's leadership, for [`crate::Raft::propose_under`].
    ///
    /// It is set once the leader has applied an entry of its own, and therefore all earlier
    /// commits. It is `None` while the disk does not work.
    pub leading: Option<Leadership>,
    /// The reason why Raft has stopped on this node. Recovery requires a restart.
    pub fatal: Option<String>,
}

impl RaftStatus {
    /// Derives the status from `metrics`. `running` is false once openraft has shut down.
    fn new(metrics: &Metrics, running: bool, election: &Election) -> Self {
        let fatal = match &metrics.running_state {
            Err(error) => Some(fatal_cause(error)),
            Ok(()) if !running => Some("shut down".into()),
            Ok(()) => None,
        };

        if !election.store.can_write() {
            // openraft receives no requests, so its leader may be outdated.
            return Self {
                leader: election.remote_leader(),
                term: metrics.current_term,
                leading: None,
                fatal,
            };
        }

        let is_leader =
            metrics.state == ServerState::Leader && metrics.vote.committed && fatal.is_none();
        let leadership = from_openraft::leadership(&metrics.vote.leader_id);
        let last_applied = metrics.last_applied.as_ref().map(from_openraft::log_id);
        let has_applied_own_entry = last_applied.is_some_and(|id| id.leadership == leadership);
        let leader = if fatal.is_none() {
            metrics.current_leader.map(NodeId)
        } else {
            None
        };

        Self {
            leader,
            term: metrics.current_term,
            leading: (is_leader && has_applied_own_entry).then_some(leadership),
            fatal,
        }
    }
}

/// The progress of the followers, including learners.
///
/// It has the default value unless this node is the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The index of the last entry in the leader's log.
    pub last_log_index: u64,
    /// The index of the last entry that the leader has applied.
    pub applied: u64,
    /// The index up to which each follower's log matches the leader's, or 0 if unknown.
    pub matched: BTreeMap<NodeId, u64>,
    /// The followers that have acknowledged an RPC sent within the last four heartbeat intervals,
    /// or the last heartbeat of an idle leader.
    pub responsive: BTreeSet<NodeId>,
}

impl ReplicationStatus {
    fn new(metrics: &Metrics, responsive: &BTreeMap<NodeId, Duration>) -> Self {
        let Some(replication) = &metrics.replication else {
            return Self::default();
        };

        let matched = replication
            .iter()
            .filter(|(node, _)| **node != metrics.id)
            .map(|(node, id)| (NodeId(*node), id.map_or(0, |id| id.index)))
            .collect();

        Self {
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied: metrics.last_applied.map_or(0, |id| id.index),
            matched,
            responsive: responsive.keys().copied().collect(),
        }
    }
}

/// The channels on which both statuses are published.
#[derive(Clone)]
pub(crate) struct StatusWatches {
    pub(crate) status: watch::Receiver<RaftStatus>,
    pub(crate) replication: watch::Receiver<ReplicationStatus>,
}

impl StatusWatches {
    /// Spawns the task that updates both watches.
    pub(crate) fn spawn(raft: &OpenRaft, election: Arc<Election>) -> Self {
        let mut contact_changes = election.contact_changes();
        let mut updates = raft.metrics();
        let mut running = true;

        let initial = RaftStatus::new(&updates.borrow_watched(), running, &election);
        let (status_tx, status) = watch::channel(initial);
        let (replication_tx, replication) = watch::channel(ReplicationStatus::default());

        tokio::spawn(async move {
            loop {
                // Cloned because openraft blocks while its metrics are borrowed.
                let metrics = updates.borrow_watched().clone();
                let responsive = responsive_followers(&metrics, &election);
                let next_timeout = next_check(&metrics, &responsive, &election);

                // Replication comes first, so that it is already current when a watcher sees a
                // new leadership.
                send_if_changed(
                    &replication_tx,
                    ReplicationStatus::new(&metrics, &responsive),
                );
                send_if_changed(&status_tx, RaftStatus::new(&metrics, running, &election));
                if !running {
                    break;
                }

                tokio::select! {
                    changed = updates.changed() => running = changed.is_ok(),
                    Ok(()) = contact_changes.changed() => {}
                    () = sleep(next_timeout.unwrap_or_default()), if next_timeout.is_some() => {}
                }
            }

            // Keep the channels open, because watchers detect a stop through `fatal`.
            tokio::join!(status_tx.closed(), replication_tx.closed());
        });

        Self {
            status,
            replication,
        }
    }
}

/// The time after which the status must be computed again, even if the metrics do not change.
fn next_check(
    metrics: &Metrics,
    responsive: &BTreeMap<NodeId, Duration>,
    election: &Election,
) -> Option<Duration> {
    let until_unresponsive = responsive.values().copied().min();
    let checks_disk = metrics.state == ServerState::Leader || !election.store.can_write();

    until_unresponsive.or(checks_disk.then_some(DISK_CHECK_INTERVAL))
}

/// The responsive followers, each with the time until it becomes unresponsive. Empty unless this
/// node is the leader.
fn responsive_followers(metrics: &Metrics, election: &Election) -> BTreeMap<NodeId, Duration> {
    let now = Instant::now();
    let members = metrics.replication.iter().flatten();

    let responsive = election.read_followers(|followers| {
        members
            .filter_map(|(node, _)| {
                let until = followers.responsive_until(NodeId(*node))?;
                (now < until).then(|| (NodeId(*node), until - now))
            })
            .collect()
    });
    responsive.unwrap_or_default()
}

fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let changed = *current != value;
        *current = value;
        changed
    });
}
