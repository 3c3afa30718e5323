//! The state that the supervisor's main loop shares with the handlers of requests.

use super::inbox::Inbox;
use super::monitor::Monitor;
use super::policy::Policy;
use crate::host::notify::{Fifo, LeaseTracker, Mail, NotifyHandle};
use crate::host::privsep::Report;
use hamesh_config::{Config, ConfigErrors, ConfigSnapshot, MailConfig, NotifyConfig};
use hamesh_gate::lease_now;
use hamesh_kernel::memory;
use hamesh_kernel::thread::lock;
use hamesh_model::event::{Event, LeaseEvent};
use hamesh_state::command::Role;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

/// Mail waits here while no daemon runs.
const MAX_QUEUED_MAILS: usize = 8192;

/// The parts of a configuration that the supervisor needs.
pub struct LoadedConfig {
    pub snapshot: ConfigSnapshot,
    /// Has no services, because they can take a lot of memory.
    pub config: Arc<Config>,
    policy: Arc<Policy>,
}

impl LoadedConfig {
    /// Blocks.
    pub fn load(snapshot: ConfigSnapshot) -> Result<Self, ConfigErrors> {
        let loaded = snapshot
            .load_privileged()
            .map(|config| Self::new(snapshot, config));
        memory::release_unused();
        loaded
    }

    fn new(snapshot: ConfigSnapshot, mut config: Config) -> Self {
        let policy = Arc::new(Policy::new(&config));

        config.services.clear();
        config.warnings.clear();

        // A witness starts no script, whatever its daemon reports.
        if config.node.role == Role::Witness {
            config.notify = NotifyConfig::default();
            config.instances.clear();
        }

        Self {
            snapshot,
            config: Arc::new(config),
            policy,
        }
    }
}

pub struct State {
    pub node_file: PathBuf,
    pub monitor: Mutex<Monitor>,
    pub inbox: Arc<Inbox>,
    /// The configuration in effect, and the policy of the previous one.
    loaded: Mutex<(Arc<LoadedConfig>, Arc<Policy>)>,
    leases: LeaseTracker,
    /// Outlives a daemon that crashes, so that the notifications of one subject stay in order.
    notifier: Mutex<Option<NotifyHandle>>,
    mail_sender: mpsc::Sender<(MailConfig, Mail)>,
    mails: tokio::sync::Mutex<mpsc::Receiver<(MailConfig, Mail)>>,
}

impl State {
    pub fn new(node_file: &Path, loaded: LoadedConfig, monitor: Monitor) -> Self {
        let (lease_sender, lease_events) = std::sync::mpsc::channel();
        let (mail_sender, mails) = mpsc::channel(MAX_QUEUED_MAILS);
        let inbox = Arc::new(Inbox::new(lease_sender));
        let source = inbox.clone();

        Self {
            node_file: node_file.to_owned(),
            monitor: Mutex::new(monitor),
            inbox,
            loaded: Mutex::new((Arc::new(loaded), Arc::default())),
            leases: LeaseTracker::new(lease_events, move || {
                source.read();
            }),
            notifier: Mutex::new(None),
            mail_sender,
            mails: mails.into(),
        }
    }

    pub fn loaded(&self) -> Arc<LoadedConfig> {
        lock(&self.loaded).0.clone()
    }

    pub fn config(&self) -> Arc<Config> {
        self.loaded().config.clone()
    }

    /// Also applies the previous policy, because the daemon still notifies the removal of old
    /// services after a reload.
    pub fn permits(&self, check: impl Fn(&Policy) -> bool) -> io::Result<()> {
        let (current, previous) = &*lock(&self.loaded);
        if check(&current.policy) || check(previous) {
            return Ok(());
        }

        Err(io::Error::other(
            "the supervisor refused, because the configuration in effect does not name it",
        ))
    }

    pub async fn activate(&self, loaded: LoadedConfig, fifos: Vec<Fifo>) {
        // Instances that the reload has removed still run their old notify scripts.
        self.process_reports();

        let config = loaded.config.clone();
        let previous = self.loaded().policy.clone();
        *lock(&self.loaded) = (Arc::new(loaded), previous);

        if let Some(notifier) = self.notifier() {
            notifier.reload(&config, fifos).await;
        }
    }

    /// Passes the lease thread's reports to the monitor and the notification thread.
    pub fn process_reports(&self) {
        let reports = self.inbox.take();
        let now = lease_now();

        let mut monitor = lock(&self.monitor);
        for report in reports {
            match report {
                Report::Heartbeat => monitor.on_lease_heartbeat(now),
                Report::Lease(LeaseEvent::Renewed(lease_end)) => monitor.on_renewal(lease_end),
                Report::Lease(_) => {}
                Report::Event(event) => {
                    let should_notify = monitor.on_event(&event);
                    if should_notify {
                        self.notify(event);
                    }
                }
            }
        }
    }

    pub fn notifier(&self) -> Option<NotifyHandle> {
        lock(&self.notifier).clone()
    }

    pub fn notify(&self, event: Event) {
        if let Some(notifier) = &*lock(&self.notifier) {
            notifier.send(event);
        }
    }

    /// Starts the notification thread, unless it is running.
    pub async fn start_notifier(self: &Arc<Self>) -> io::Result<()> {
        if self.notifier().is_some() {
            return Ok(());
        }

        let state = self.clone();
        let start = move || {
            NotifyHandle::start(
                &state.config(),
                state.leases.clone(),
                state.mail_sender.clone(),
            )
        };
        let notifier = spawn_blocking(start).await??;

        lock(&self.notifier).get_or_insert(notifier);
        Ok(())
    }

    /// Ends the notification thread after its queued scripts. If `is_stopped` is set, STOP is
    /// notified first.
    pub async fn finish_notifier(&self, is_stopped: bool) {
        self.process_reports();
        if is_stopped {
            lock(&self.monitor).on_released();
        }

        let notifier = lock(&self.notifier).take();
        if let Some(notifier) = notifier {
            notifier.finish(is_stopped).await;
        }
    }

    /// Cancel safe.
    pub async fn next_mail(&self) -> Option<(MailConfig, Mail)> {
        self.mails.lock().await.recv().await
    }
}
