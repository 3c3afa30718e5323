//! Pauses openraft's timer on a follower while the leader is alive.
//!
//! openraft polls its election timeout five times per heartbeat interval, which would cause a fifth of an idle node's
//! wake-ups. No election is due within `election_min` of an accepted append, so the timer can stop for that long.

use crate::adapter::OpenRaft;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// A handle to the task that pauses the timer. The task ends when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Ticker {
    paused_until: watch::Sender<Option<Instant>>,
    election_min: Duration,
}

impl Ticker {
    pub(crate) fn spawn(raft: OpenRaft, election_min: Duration) -> Self {
        let (paused_until, mut changes) = watch::channel(None);
        tokio::spawn(async move {
            let mut until = None;
            loop {
                raft.runtime_config().tick(until.is_none());
                let changed = match until {
                    Some(deadline) => timeout_at(deadline, changes.changed()).await,
                    None => Ok(changes.changed().await),
                };
                until = match changed {
                    Ok(Ok(())) => *changes.borrow_and_update(),
                    Ok(Err(_closed)) => return,
                    Err(_elapsed) => None,
                };
            }
        });
        Self { paused_until, election_min }
    }

    /// Call this after accepting an append that arrived at `received_at`.
    pub(crate) fn pause(&self, received_at: Instant) {
        self.paused_until.send_replace(Some(received_at + self.election_min));
    }

    /// Call this if the node may be about to lead, because a leader needs the timer for its heartbeats.
    pub(crate) fn resume(&self) {
        self.paused_until.send_replace(None);
    }
}
