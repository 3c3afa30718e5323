//! Pauses openraft's timer on a follower while the leader is alive.
//!
//! openraft polls its election timeout five times per heartbeat interval, which would cause a fifth of an idle node's
//! wake-ups. No election is due within `election_min` of an accepted append, so the timer can stop for that long.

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
    /// `enable_timer` starts or stops the timer.
    pub(crate) fn spawn(election_min: Duration, enable_timer: impl Fn(bool) + Send + 'static) -> Self {
        let (paused_until, mut changes) = watch::channel(None);
        tokio::spawn(async move {
            let mut until = None;
            loop {
                enable_timer(until.is_none());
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

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    /// Returns a paused ticker, and the timer's further states.
    async fn paused_ticker(election_min: Duration, received_at: Instant) -> (Ticker, mpsc::UnboundedReceiver<bool>) {
        let (sender, mut states) = mpsc::unbounded_channel();
        let ticker = Ticker::spawn(election_min, move |enabled| sender.send(enabled).unwrap());
        assert_eq!(states.recv().await, Some(true));
        ticker.pause(received_at);
        assert_eq!(states.recv().await, Some(false));
        (ticker, states)
    }

    #[tokio::test]
    async fn timer_restarts_when_an_election_may_be_due() {
        let (election_min, received_at) = (Duration::from_millis(20), Instant::now());
        let (_ticker, mut states) = paused_ticker(election_min, received_at).await;
        assert_eq!(states.recv().await, Some(true));
        assert!(received_at.elapsed() >= election_min);
    }

    #[tokio::test]
    async fn resume_ends_a_pause_early() {
        let (ticker, mut states) = paused_ticker(Duration::from_secs(3600), Instant::now()).await;
        ticker.resume();
        drop(ticker);
        assert_eq!(states.recv().await, Some(true));
        assert_eq!(states.recv().await, None, "the task ends with the last handle");
    }
}
