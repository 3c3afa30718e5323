//! The history thread: it records changes of the replicated state, stores the history and
//! replicates it.

use super::event::{Event, NewEvent, Transfer};
use super::event_code::EventCode;
use super::file::HistoryFile;
use super::handle::History;
use super::members::membership_events;
use super::replication::Replicator;
use super::transfers::{HolderChange, find_changes, is_failure, is_takeover};
use crate::cluster::delegate::Delegates;
use crate::cluster::facts::peer_links;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::lost_changes::find_lost_changes;
use crate::problem::Severity;
use hamesh_config::Config;
use hamesh_gossip::live_facts;
use hamesh_kernel::thread::{self, lock};
use hamesh_state::ClusterView;
use hamesh_state::command::public_name;
use hamesh_state::state::State;
use jiff::{SignedDuration, Timestamp};
use std::cell::LazyCell;
use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How long the leader waits for the details of a transfer before it records the event.
const LEADER_DELAY: Duration = Duration::from_millis(250);
/// The other nodes wait longer, and record the transfer only if the leader's event has not arrived.
const FOLLOWER_DELAY: Duration = Duration::from_millis(1000);
/// How long a transfer waits for an exchange with the peers, which may be paused.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// A problem that ended this long before a release can still explain it.
const REPORT_WINDOW: SignedDuration = SignedDuration::from_millis(500);
/// Written events are synced to disk after this time, so that they do not compete with Raft's
/// writes during a failover.
const SYNC_DELAY: Duration = Duration::from_secs(1);
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The time limit of each step of [`HistoryTask::flush`]. A restart in place has to finish within
/// the lease.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// The connections of the history thread to the rest of the daemon.
pub struct HistoryInputs {
    /// Provides the replicated state, the peers and their sync groups.
    pub cluster: ClusterHandle,
    /// The name of this node.
    pub name: String,
    /// Provides the data directory and the sync groups.
    pub config: watch::Receiver<Arc<Config>>,
    /// Provides the requests from the peers.
    pub delegates: Arc<Delegates>,
}

/// Controls the history thread, which exits when this is dropped.
pub struct HistoryTask {
    history: History,
    follows_crash: bool,
    runtime: Handle,
    file: Arc<Mutex<HistoryFile>>,
    flushes: mpsc::Sender<oneshot::Sender<()>>,
}

impl HistoryTask {
    /// Loads the stored history, records the start of this process, and starts the thread.
    ///
    /// `follows_hang` is true if the supervisor has killed the previous process.
    pub async fn start(inputs: HistoryInputs, follows_hang: bool) -> io::Result<Self> {
        let HistoryInputs {
            cluster,
            name,
            config,
            delegates,
        } = inputs;

        let directory = config.borrow().node.data_dir.clone();
        let (file, log) = spawn_blocking(move || HistoryFile::load(&directory)).await?;
        let file = Arc::new(Mutex::new(file));
        let history = History::new(cluster.node, &name, cluster.incarnation, log);
        let follows_crash = history.record_start(follows_hang);

        let replicator = Replicator {
            history: history.clone(),
            cluster: cluster.clone(),
        };
        let view = cluster.raft.view().borrow().clone();
        let recorder = Recorder {
            history: history.clone(),
            replicator: replicator.clone(),
            cluster,
            config,
            view,
            is_current: false,
            pending: Vec::new(),
        };

        let (flushes, flush_requests) = mpsc::channel(1);
        let runtime = thread::spawn("history", move || recorder.run(flush_requests))?;
        runtime.spawn(keep_saved(file.clone(), history.clone()));
        delegates.history.serve(
            &runtime,
            replicator.clone(),
            |replicator, from, request| async move { Ok(replicator.respond(from, &request.0)?) },
        );
        runtime.spawn(replicator.run());

        Ok(Self {
            history,
            follows_crash,
            runtime,
            file,
            flushes,
        })
    }

    /// The handle for recording and reading events.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Whether the previous process ended without a stop.
    pub fn follows_crash(&self) -> bool {
        self.follows_crash
    }

    /// The runtime of the thread, for tasks that produce events.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Records pending transfers, and sends all events to the peers and to the file. Waits for 200
    /// ms at most.
    pub async fn flush(&self) {
        let (done, completion) = oneshot::channel();
        if self.flushes.try_send(done).is_ok() {
            timeout(FLUSH_TIMEOUT, completion).await.ok();
        }

        timeout(FLUSH_TIMEOUT, save(&self.file, &self.history))
            .await
            .ok();
    }
}

async fn save(file: &Arc<Mutex<HistoryFile>>, history: &History) -> io::Result<()> {
    let file = file.clone();
    let history = history.clone();
    spawn_blocking(move || lock(&file).save(&history)).await?
}

/// Writes each event at once, so that it survives a crash of the process. A failed disk only causes
/// a log line.
async fn keep_saved(file: Arc<Mutex<HistoryFile>>, history: History) {
    let mut changes = history.subscribe();
    changes.mark_changed();

    let mut sync_at = None;
    let mut has_failed = false;
    loop {
        let result = tokio::select! {
            Ok(()) = changes.changed() => {
                sync_at.get_or_insert_with(|| Instant::now() + SYNC_DELAY);
                save(&file, &history).await
            }
            () = sleep_until(sync_at.unwrap_or_else(Instant::now)), if sync_at.is_some() => {
                sync_at = None;
                let file = file.clone();
                spawn_blocking(move || lock(&file).sync()).await.unwrap_or(Ok(()))
            }
        };

        if let Err(error) = &result {
            if !has_failed {
                tracing::warn!(
                    %error,
                    "cannot store the event history; new events are kept in memory"
                );
            }
            sleep(WRITE_RETRY_INTERVAL).await;
            changes.mark_changed();
        }
        has_failed = result.is_err();
    }
}

/// The oldest `count` pending changes, which are recorded together when `exchange` has finished.
struct Batch<F> {
    count: usize,
    exchange: Pin<Box<F>>,
}

/// Waits until `batch` is due, and returns its `count`. Returns `None` at once if there is none.
async fn wait_until_due<F: Future<Output = ()>>(batch: Option<&mut Batch<F>>) -> Option<usize> {
    let batch = batch?;
    batch.exchange.as_mut().await;
    Some(batch.count)
}

/// Turns changes of the replicated state into events.
struct Recorder {
    history: History,
    replicator: Replicator,
    cluster: ClusterHandle,
    config: watch::Receiver<Arc<Config>>,
    /// The last view that was examined.
    view: ClusterView,
    /// Whether the entries after `view` are new. Earlier ones may be old, with unknown times.
    is_current: bool,
    /// The changes that wait to be recorded, oldest first.
    pending: Vec<HolderChange>,
}

impl Recorder {
    async fn run(mut self, mut flushes: mpsc::Receiver<oneshot::Sender<()>>) {
        let mut views = self.cluster.raft.view();
        let mut status = self.cluster.raft.status();
        let replicator = self.replicator.clone();
        views.mark_changed();
        status.mark_changed();

        // The exchange fetches the previous holder's report. A node that was cut off also learns
        // that the others have recorded the transfers that it is only now applying.
        let exchange_at = async |due: Instant| {
            sleep_until(due).await;
            timeout(EXCHANGE_TIMEOUT, replicator.exchange_with_all())
                .await
                .ok();
        };

        let mut batch = None;
        let mut led_term = None;
        loop {
            tokio::select! {
                Ok(()) = views.changed() => {
                    let view = views.borrow_and_update().clone();
                    self.examine(view);
                    if batch.is_none() && !self.pending.is_empty() {
                        let due = Instant::now() + self.recording_delay();
                        batch = Some(Batch {
                            count: self.pending.len(),
                            exchange: Box::pin(exchange_at(due)),
                        });
                    }
                }
                Ok(()) = status.changed() => {
                    let term = status.borrow_and_update().term;
                    if self.is_leader() && led_term != Some(term) {
                        led_term = Some(term);
                        self.record_election(term);
                    }
                }
                Some(count) = wait_until_due(batch.as_mut()) => {
                    let due = self.take_due_changes(count);
                    self.record_transfers(due);
                    batch = None;
                    // Makes the first branch start a batch for the changes that are still pending,
                    // which get a full delay of their own.
                    views.mark_changed();
                }
                request = flushes.recv() => {
                    let Some(done) = request else { return };
                    self.examine(views.borrow().clone());
                    let all = std::mem::take(&mut self.pending);
                    self.record_transfers(all);
                    batch = None;
                    replicator.exchange_with_all().await;
                    done.send(()).ok();
                }
            }
        }
    }

    fn is_leader(&self) -> bool {
        self.cluster.raft.status().borrow().leader == Some(self.history.node())
    }

    fn recording_delay(&self) -> Duration {
        if self.is_leader() {
            LEADER_DELAY
        } else {
            FOLLOWER_DELAY
        }
    }

    fn record_election(&self, term: u64) {
        let name = self.history.node_name();
        let message = format!("became the Raft leader (term {term})");
        let event = NewEvent::new(EventCode::LeaderElected, Severity::Info, name, message);
        self.history.record(event.internal());
    }

    /// Compares `view` with the previous one. Membership events are recorded at once, and only by
    /// the leader. Changes of holders are added to `pending`.
    fn examine(&mut self, view: ClusterView) {
        let before = std::mem::replace(&mut self.view, view);

        let node = self.history.node();
        self.is_current |= before.state.includes_start(node, self.cluster.incarnation)
            || is_takeover(&before.state, &self.view.state);
        if !self.is_current {
            return;
        }

        if self.is_leader() {
            for event in membership_events(&before, &self.view) {
                self.history.record(event);
            }
            self.record_lost_changes(&before.state);
        }

        find_changes(
            &mut self.pending,
            &before.state,
            &self.view.state,
            Timestamp::now(),
        );
    }

    /// Records the changes that have been lost since the state `before`.
    fn record_lost_changes(&self, before: &State) {
        let state = &self.view.state;
        if state.lost_settings().eq(before.lost_settings()) {
            return;
        }

        let known = find_lost_changes(before);
        for change in find_lost_changes(state) {
            if !known.contains(&change) {
                self.history.record(NewEvent::new(
                    EventCode::ChangeLost,
                    Severity::Warning,
                    "cluster",
                    change.to_string(),
                ));
            }
        }
    }

    /// Removes and returns the oldest `count` pending changes, except those that may continue.
    fn take_due_changes(&mut self, count: usize) -> Vec<HolderChange> {
        let now = Timestamp::now();
        let is_due = |change: &mut HolderChange| {
            let observed_grants = self.history.observed_grants(&change.group);
            !change.awaits_grant(now)
                && !change.awaits_heir(now, &self.view.state, &observed_grants)
        };
        self.pending.extract_if(..count, is_due).collect()
    }

    /// Logs `changes`, and records those that the history lacks.
    fn record_transfers(&self, changes: Vec<HolderChange>) {
        let config = self.config.borrow().clone();
        let facts = self.cluster.gossip.facts().borrow().clone();
        let links = LazyCell::new(|| peer_links(&live_facts(&facts)));
        let mut stopping_holders = HashMap::new();
        let mut restarts = HashMap::new();

        for mut change in changes {
            let known = self.history.last_transfer(&change.group);
            if let Some(known) = &known {
                change.continue_from(known);
            }
            change.add_interruptions(&self.history.open_interruptions(&change.group));
            change.add_restart(|node| {
                *restarts
                    .entry(node)
                    .or_insert_with(|| self.history.restarted_at(node))
            });

            // This node may not have the group in its configuration, so fall back on the instances
            // that the directors gossip, and then on the group's name.
            let mut vips = config.instances_of(&change.group);
            if vips.is_empty() {
                vips.extend(links.instances_of(&change.group).cloned());
            }
            if vips.is_empty() {
                vips.push(public_name(&change.group).to_owned());
            }

            let holder = change.previous_holder().unwrap_or_default();
            change.attribute_to_stop(|| {
                *stopping_holders
                    .entry(holder)
                    .or_insert_with(|| self.history.is_stopping(holder))
            });

            let reports = self
                .history
                .reports_since(holder, change.released_at() - REPORT_WINDOW);
            let observed_grants = self.history.observed_grants(&change.group);
            let Some(event) =
                change.into_event(self.cluster.node, vips, &reports, &observed_grants)
            else {
                continue;
            };

            log_transfer(&event.0);
            let known = known.as_deref();
            if known.is_none_or(|known| known.transfer_position() < event.0.transfer_position()) {
                if is_unplanned_move(known, &event.0) {
                    self.history.count_unplanned_move(&event.0.vips);
                }
                self.history.record(event);
            }
        }
    }
}

/// Whether `event` gives a VIP to another node after a failure of its holder. If the VIP had no
/// holder in between, the `previous` transfer has that failure.
fn is_unplanned_move(previous: Option<&Event>, event: &Event) -> bool {
    let release = match (&event.code, previous) {
        (EventCode::VipMoved, _) => event,
        (EventCode::VipAcquired, Some(previous)) if previous.code == EventCode::VipLost => previous,
        _ => return false,
    };

    let transfers = release.transfer.as_ref().zip(event.transfer.as_ref());
    transfers.is_some_and(|(release, grant)| is_failure(release.cause) && release.from != grant.to)
}

fn log_transfer(event: &Event) {
    let Some(Transfer {
        from,
        to,
        token,
        reason,
        ..
    }) = &event.transfer
    else {
        return;
    };

    let vip = event.lease();
    let from = from.as_deref().unwrap_or("none");
    let to = to.as_deref().unwrap_or("none");
    if event.severity == Severity::Info {
        tracing::info!(%vip, %from, %to, token, reason, "VIP holder changed");
    } else {
        tracing::warn!(%vip, %from, %to, token, reason, "VIP holder changed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::history::TransferCause::{self, Available, Drained, Fault};
    use hamesh_config::VipMode;

    fn event(code: EventCode, from: Option<&str>, to: Option<&str>, cause: TransferCause) -> Event {
        let from = from.map(str::to_owned);
        let transfer = Transfer::new(from, to.map(str::to_owned), 1, cause, String::new());
        NewEvent::transfer(code, Severity::Info, "web", VipMode::Vrrp, transfer).0
    }

    #[test]
    fn failover_is_counted_with_and_without_a_gap() {
        for (cause, next, is_unplanned) in [
            (Fault, "db2", true),
            (Fault, "db1", false),
            (Drained, "db2", false),
        ] {
            let moved = event(EventCode::VipMoved, Some("db1"), Some(next), cause);
            assert_eq!(is_unplanned_move(None, &moved), is_unplanned);

            let lost = event(EventCode::VipLost, Some("db1"), None, cause);
            let acquired = event(EventCode::VipAcquired, None, Some(next), Available);
            assert!(!is_unplanned_move(None, &lost));
            assert_eq!(is_unplanned_move(Some(&lost), &acquired), is_unplanned);
        }
    }
}
