//! How the group does, out of what openraft measures.

use crate::command::{Leadership, NodeId};
use crate::group::{self, Group, OpenRaft};
use openraft::alias::SerdeInstantOf;
use openraft::async_runtime::WatchReceiver;
use openraft::{RaftMetrics, ServerState, TokioInstant};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How the group does, as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The leader, as far as this node knows. It may be over.
    pub leader: Option<NodeId>,
    /// The greatest term this node has seen.
    pub term: u64,
    /// This node's leadership, once it has applied an entry of its own in it: from then on its state holds all that
    /// was committed before. It may be over without this node knowing: propose under it.
    pub leading: Option<Leadership>,
    /// While leading: when the last call that a quorum has answered was sent. `CLOCK_MONOTONIC`; no lease rests on it.
    pub quorum_heard: Option<Instant>,
    /// While leading: all other members.
    pub followers: BTreeMap<NodeId, FollowerProgress>,
    /// The index of the last entry in the log; 0 for none too.
    pub last_log_index: u64,
    /// Why the group does not run any more on this node. Nothing heals it but a restart of the process.
    pub fatal: Option<String>,
}

impl RaftStatus {
    /// Whether `node` has answered a call that was sent less than `span` ago. Only a leader calls, and never itself.
    pub fn responded_within(&self, node: &NodeId, span: Duration) -> bool {
        self.followers.get(node).and_then(|progress| progress.last_acked).is_some_and(|at| at.elapsed() < span)
    }
}

/// How far a follower or learner is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FollowerProgress {
    /// The index up to which its log is known to be the leader's; 0 for none too.
    pub matched: u64,
    /// When the last call that it answered was sent.
    pub last_acked: Option<Instant>,
}

/// Keeps a [`Standing`] up to date for as long as the group runs.
pub(crate) fn follow(raft: &OpenRaft) -> watch::Receiver<RaftStatus> {
    let clock = Clock { theirs: <TokioInstant as openraft::Instant>::now(), ours: Instant::now() };
    let mut metrics = raft.metrics();
    // Cloned at once: openraft waits while its metrics are borrowed.
    let first = metrics.borrow_watched().clone();
    let (sender, receiver) = watch::channel(standing(&first, &clock));
    tokio::spawn(async move {
        let mut runs = true;
        while runs {
            runs = metrics.changed().await.is_ok();
            let current = metrics.borrow_watched().clone();
            let mut standing = standing(&current, &clock);
            if !runs && standing.fatal.is_none() {
                standing.fatal = Some("it has ended".into());
            }
            if standing.fatal.is_some() {
                (standing.leader, standing.leading) = (None, None);
            }
            sender.send_if_modified(|before| {
                let news = *before != standing;
                *before = standing;
                news
            });
        }
        // Whoever waits for news waits on: that Raft has stopped is the last of it.
        sender.closed().await;
    });
    receiver
}

/// One moment on openraft's clock and on std's, which are the same clock in different types.
struct Clock {
    theirs: TokioInstant,
    ours: Instant,
}

fn standing(metrics: &RaftMetrics<Group>, clock: &Clock) -> RaftStatus {
    let leads = metrics.state == ServerState::Leader && metrics.vote.committed;
    let own = group::leadership(&metrics.vote.leader_id);
    let applied_by = metrics.last_applied.as_ref().map(|last| group::position(last).leadership);
    let instant = |at: SerdeInstantOf<Group>| clock.ours + (at.into_inner() - clock.theirs);
    let followers = metrics.replication.iter().flatten().map(|(node, matched)| {
        let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(node).copied().flatten());
        let matched = matched.as_ref().map_or(0, |matched| matched.index);
        (NodeId(*node), FollowerProgress { matched, last_acked: heard.map(instant) })
    });
    RaftStatus {
        leader: metrics.current_leader.map(NodeId),
        term: metrics.current_term,
        leading: (leads && applied_by == Some(own)).then_some(own),
        quorum_heard: metrics.last_quorum_acked.map(instant),
        followers: followers.filter(|(node, _)| node.0 != metrics.id).collect(),
        last_log_index: metrics.last_log_index.unwrap_or(0),
        fatal: metrics.running_state.as_ref().err().map(ToString::to_string),
    }
}
