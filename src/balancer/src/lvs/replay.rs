//! The thread that sends this director's IPVS connections to the other directors.
//!
//! Reading a large connection table takes seconds, and must not delay the reconciler.

use hamesh_kernel::ipvs::{SyncDaemon, send_connections, send_recent_closes};
use hamesh_model::ipvs::Table;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{Builder, sleep};
use std::time::Duration;
use tokio::sync::oneshot;

/// When a former holder sends its closed connections again.
pub(super) const SECOND_PASS_DELAY: Duration = Duration::from_millis(400);

/// A request to send the connections of `services`.
pub(super) struct ReplayRequest {
    /// The settings of connection sync, which determine where the connections are sent.
    pub(super) master: SyncDaemon,
    pub(super) services: Table,
    /// Dropped when the connections have been sent, or cannot be.
    pub(super) done: oneshot::Sender<()>,
}

/// The handle of the replay thread, which is started by the first request.
#[derive(Default)]
pub(super) struct Replayer(Option<Sender<ReplayRequest>>);

impl Replayer {
    /// Queues `request`. It is dropped if the thread cannot be started.
    pub(super) fn send(&mut self, request: ReplayRequest) {
        if self.0.is_none() {
            let (sender, requests) = channel();
            let spawned = Builder::new()
                .name("ipvs-replay".to_owned())
                .spawn(move || run(&requests));
            match spawned {
                Ok(_) => self.0 = Some(sender),
                Err(error) => {
                    tracing::warn!(%error, "cannot start the replay of the IPVS connections");
                }
            }
        }

        if let Some(sender) = &self.0 {
            sender.send(request).ok();
        }
    }
}

/// Starts a thread that sends the connections of `services` which have just closed. The next holder
/// would count them as established until their timeout.
pub(super) fn send_closes(master: SyncDaemon, services: Table, fin_timeout: Duration) {
    let send = move || {
        // The next holder's resync can undo the first pass, and a stop can prevent the second.
        for delay in [Duration::ZERO, SECOND_PASS_DELAY] {
            sleep(delay);
            if let Err(error) = send_recent_closes(&master, &services, fin_timeout) {
                tracing::warn!(%error, "closed IPVS connections may delay a drain");
            }
        }
    };

    if let Err(error) = Builder::new().name("ipvs-closes".to_owned()).spawn(send) {
        tracing::warn!(%error, "cannot start to send the closed IPVS connections");
    }
}

/// Serves requests until the handle is dropped. All queued requests share one pass over
/// the connection table.
fn run(requests: &Receiver<ReplayRequest>) {
    for first in requests {
        let mut master = first.master;
        let mut services = first.services;
        let mut waiters = vec![first.done];
        for request in requests.try_iter() {
            master = request.master;
            services.extend(request.services);
            waiters.push(request.done);
        }

        match send_connections(&master, &services) {
            Ok(connections) => {
                tracing::info!(connections, "IPVS connections sent to the other directors");
            }
            Err(error) => {
                tracing::warn!(%error, "IPVS connection replay failed; idle connections may break");
            }
        }

        // Signals completion to the senders of the requests.
        drop(waiters);
    }
}
