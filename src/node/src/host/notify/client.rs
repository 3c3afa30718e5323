//! The daemon's side of notifications.
//!
//! The daemon sends its notices to the supervisor, which runs the scripts and writes to the FIFOs.
//! The supervisor hands mail back to the daemon, so that SMTP replies are not parsed as root.

use crate::host::privsep::{self, Connection, Reply, Request, ScriptFailures};
use hamesh_balancer::ServiceChange;
use hamesh_config::Config;
use hamesh_model::event::{Event, EventKind, Subject};
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

/// The most notices that wait to be sent. It is large because many real servers can fail at once.
const QUEUE_CAPACITY: usize = 8192;
/// How long to wait for the reply to the last notice. This is longer than the supervisor waits for
/// the queued scripts.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// A message that follows [`Request::Notifications`]. The lease thread sends its events as reports
/// instead.
#[derive(Debug, Serialize, Deserialize)]
pub enum Notice {
    /// An instance has changed.
    Event(Event),
    /// A service or real server has changed.
    Service(ServiceChange),
    /// The last notice.
    Finish {
        /// Whether to notify STOP first.
        is_stopped: bool,
        /// Follows when the queued scripts have run.
        reply: Reply<()>,
    },
}

/// Sends notices to the supervisor.
#[derive(Clone, Debug)]
pub struct NotifyClient(mpsc::Sender<QueuedNotice>);

#[derive(Debug)]
enum QueuedNotice {
    Next(Notice),
    /// Becomes a [`Notice::Finish`].
    Last {
        is_stopped: bool,
        /// Signalled when the supervisor has replied.
        done: oneshot::Sender<()>,
    },
}

impl NotifyClient {
    /// Makes the supervisor start its notification thread, and starts sending its mail.
    #[cfg_attr(
        not(feature = "mail"),
        expect(unused_variables, reason = "only mail names the node")
    )]
    pub async fn connect(node: &str) -> io::Result<Self> {
        let mut connection = privsep::connect().await?;
        connection.call(Request::Notifications).await?;

        let (sender, notices) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(async move {
            if let Err(error) = forward_notices(notices, connection).await {
                tracing::warn!(%error, "cannot send notifications to the supervisor");
            }
        });

        #[cfg(feature = "mail")]
        {
            let node = node.to_owned();
            hamesh_kernel::thread::spawn("mail", move || super::mail::deliver_all(node))?;
        }

        Ok(Self(sender))
    }

    /// Before a restart in place, reports the instances that the `next` configuration no longer
    /// has.
    pub async fn send_deleted(&self, current: &Config, next: &Config) {
        for (name, instance) in &current.instances {
            if next.local_instance(name).is_none()
                && let Some(priority) = instance.priority
            {
                let event = Event {
                    subject: Subject::Instance(name.clone()),
                    kind: EventKind::Deleted,
                    priority,
                    token: None,
                };
                self.send(Notice::Event(event)).await;
            }
        }
    }

    /// Queues a service change, waiting for space.
    pub async fn send_service_change(&self, change: ServiceChange) {
        self.send(Notice::Service(change)).await;
    }

    /// Ends the notifications, and waits a few seconds for the queued scripts.
    pub async fn finish(&self) {
        self.send_last(false).await;
    }

    /// Like [`Self::finish`], but first reports STOP for all instances and sync groups.
    pub async fn finish_with_stop(&self) {
        self.send_last(true).await;
    }

    /// Sends the last notice, and waits for the supervisor's reply.
    async fn send_last(&self, is_stopped: bool) {
        let (done, finished) = oneshot::channel();
        let last = QueuedNotice::Last { is_stopped, done };
        let finish = async {
            if self.0.send(last).await.is_err() {
                return false;
            }
            finished.await.is_ok()
        };

        if timeout(FINISH_TIMEOUT, finish).await != Ok(true) {
            tracing::warn!("the supervisor has not confirmed the last notifications");
        }
    }

    async fn send(&self, notice: Notice) {
        if self.0.send(QueuedNotice::Next(notice)).await.is_err() {
            tracing::warn!("notification dropped: notifications have ended");
        }
    }
}

/// Receives the failed notify scripts from the supervisor.
pub async fn follow_script_failures() -> io::Result<watch::Receiver<ScriptFailures>> {
    let mut connection = privsep::connect().await?;
    let updates = connection.subscribe(Request::FollowScripts).await?;

    let (sender, receiver) = watch::channel(ScriptFailures::new());
    tokio::spawn(async move {
        while let Ok(failures) = connection.receive_update(&updates).await {
            sender.send_replace(failures);
        }
    });
    Ok(receiver)
}

/// Writes the queued notices to `connection`, until the last one has been answered.
async fn forward_notices(
    mut notices: mpsc::Receiver<QueuedNotice>,
    mut connection: Connection,
) -> io::Result<()> {
    while let Some(queued) = notices.recv().await {
        match queued {
            QueuedNotice::Next(notice) => connection.send(&notice).await?,
            QueuedNotice::Last { is_stopped, done } => {
                let finish = |reply| Notice::Finish { is_stopped, reply };
                connection.call(finish).await?;
                done.send(()).ok();
                break;
            }
        }
    }

    Ok(())
}
