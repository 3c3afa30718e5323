//! The daemon's side of notifications. The supervisor delivers them, but returns mail, because SMTP
//! is network input.

use super::notifier::ServiceChange;
use crate::config::Config;
use crate::model::event::{Event, EventKind, Subject};
use crate::privsep::{self, Connection, Request};
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Any number of real servers can fail at once.
const QUEUE_CAPACITY: usize = 8192;
/// Longer than the supervisor waits for the queued scripts.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// A message that follows [`Request::Notifications`]. The lease thread sends its events as reports
/// instead.
#[derive(Debug, Serialize, Deserialize)]
pub enum Notice {
    /// An instance has changed.
    Event(Event),
    /// A service or real server has changed.
    Service(ServiceChange),
    /// The last notice. The reply follows when the queued scripts have run.
    Finish {
        /// Whether to notify STOP first.
        is_stopped: bool,
    },
}

/// Sends notices to the supervisor.
#[derive(Clone, Debug)]
pub struct NotifyClient(mpsc::Sender<(Notice, Option<oneshot::Sender<()>>)>);

impl NotifyClient {
    /// Makes the supervisor start its notification thread, and starts sending its mail.
    #[cfg_attr(
        not(feature = "mail"),
        expect(unused_variables, reason = "only mail names the node")
    )]
    pub async fn connect(node: &str) -> io::Result<Self> {
        let mut connection = privsep::connect().await?;
        connection.call::<()>(&Request::Notifications).await?;
        let (sender, notices) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(forward_notices(notices, connection));
        #[cfg(feature = "mail")]
        {
            let node = node.to_owned();
            crate::kernel::thread::spawn("mail", move || super::mail::deliver_all(node))?;
        }
        Ok(Self(sender))
    }

    /// Before a restart in place, reports the instances that the `next` configuration no longer
    /// has.
    pub async fn send_deleted(&self, current: &Config, next: &Config) {
        for (name, instance) in current
            .instances
            .iter()
            .filter(|(name, _)| next.local_instance(name).is_none())
        {
            if let Some(priority) = instance.priority {
                let subject = Subject::Instance(name.clone());
                self.send(Notice::Event(Event {
                    subject,
                    kind: EventKind::Deleted,
                    priority,
                    token: None,
                }))
                .await;
            }
        }
    }

    /// Queues a service change, waiting for space.
    pub async fn send_service_change(&self, change: ServiceChange) {
        self.send(Notice::Service(change)).await;
    }

    /// Waits a few seconds for queued scripts. If `is_stopped` is set, STOP is reported first.
    pub async fn finish(&self, is_stopped: bool) {
        let (done, finished) = oneshot::channel();
        let finish = async {
            self.0
                .send((Notice::Finish { is_stopped }, Some(done)))
                .await
                .is_ok()
                && finished.await.is_ok()
        };
        if timeout(FINISH_TIMEOUT, finish).await != Ok(true) {
            tracing::warn!("the supervisor has not confirmed the last notifications");
        }
    }

    async fn send(&self, notice: Notice) {
        if self.0.send((notice, None)).await.is_err() {
            tracing::warn!("notification dropped: notifications have ended");
        }
    }
}

async fn forward_notices(
    mut notices: mpsc::Receiver<(Notice, Option<oneshot::Sender<()>>)>,
    mut connection: Connection,
) -> io::Result<()> {
    while let Some((notice, done)) = notices.recv().await {
        match done {
            None => connection.send(&notice).await?,
            Some(done) => {
                return connection
                    .call::<()>(&notice)
                    .await
                    .map(|()| done.send(()).unwrap_or_default());
            }
        }
    }
    Ok(())
}
