//! The state that the supervisor's main loop shares with the handlers of the daemon's requests.
//!
//! It has four parts: the configuration in effect, the [`Monitor`] with the reports that feed it,
//! the resources and the notification thread. All of them outlive a daemon that crashes.

use super::inbox::Inbox;
use super::monitor::{Delivery, Monitor};
use super::policy::Policy;
use super::ports::Ports;
use hamesh_admin::assessment::Programs;
use hamesh_config::{
    Config, ConfigErrors, ConfigSnapshot, MailConfig, NotifyConfig, ScriptCommand,
};
use hamesh_gate::OwnerSocket;
use hamesh_kernel::memory;
use hamesh_kernel::thread::lock;
use hamesh_model::event::{Event, LeaseEvent};
use hamesh_node::host::notify::{Fifo, FinishReason, LeaseTracker, NotifyHandle};
use hamesh_node::host::privsep::ScriptFailures;
use hamesh_node::host::privsep::{Mail, Report};
use hamesh_node::host::resources::Resources;
use hamesh_state::command::Role;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// Limits the mails that wait for the daemon to send them, for example while it restarts.
const MAX_QUEUED_MAILS: usize = 8192;
/// How long the scripts and files that a reload has removed remain permitted.
const REMOVAL_GRACE: Duration = Duration::from_mins(1);

/// A parsed configuration, reduced to the parts that the supervisor needs.
pub struct LoadedConfig {
    /// The files that were read. The daemon parses the same snapshot.
    pub snapshot: ConfigSnapshot,
    /// The configuration without its services and warnings, which can take a lot of memory.
    pub config: Arc<Config>,
    /// The scripts and files that the complete configuration names.
    policy: Arc<Policy>,
    /// The programs of the complete configuration, for the tests of a reload.
    pub programs: Arc<Programs>,
}

impl LoadedConfig {
    /// Reads the configuration files into `snapshot`, and parses them. Blocks on the disk.
    pub fn load(snapshot: ConfigSnapshot) -> Result<Self, ConfigErrors> {
        let loaded = snapshot
            .load_privileged()
            .map(|config| Self::new(snapshot, config));
        memory::release_unused();
        loaded
    }

    /// Whether both give the supervisor the same settings, scripts and files.
    pub fn has_same_contents(&self, other: &Self) -> bool {
        self.config == other.config && self.policy == other.policy
    }

    fn new(snapshot: ConfigSnapshot, mut config: Config) -> Self {
        // Both include the scripts of services, so they are derived before those are dropped.
        let policy = Arc::new(Policy::new(&config));
        let programs = Arc::new(Programs::of(&config));
        config.services.clear();
        config.warnings.clear();

        // A witness must run no notify script, even if its daemon reports a state change.
        if config.node.role == Role::Witness {
            config.notify = NotifyConfig::default();
            config.instances.clear();
        }

        Self {
            snapshot,
            config: Arc::new(config),
            policy,
            programs,
        }
    }
}

/// The supervisor's shared state.
pub struct State {
    /// The path of `hamesh.toml`.
    pub node_file: PathBuf,
    /// Decides when to start, kill and demote the daemon.
    pub monitor: Mutex<Monitor>,
    /// Receives the reports of the daemon's lease thread.
    pub inbox: Arc<Inbox>,
    /// Owns the gate's tables. `None` on a witness, or if it could not be opened.
    pub gate_socket: Option<OwnerSocket>,
    /// Keeps the daemon's ports bound.
    pub ports: Arc<Ports>,
    /// Runs the resources of the VIPs that this node holds.
    pub resources: Resources,
    /// Set by the notification thread.
    pub script_failures: watch::Sender<ScriptFailures>,
    active: Mutex<ActiveConfig>,
    /// Lets the notification thread check that a lease is still valid before it notifies MASTER.
    leases: LeaseTracker,
    /// The notification thread, while it runs.
    ///
    /// The same thread serves the daemon that follows a crash, which keeps the notifications of
    /// each instance in order.
    notifier: Mutex<Option<NotifyHandle>>,
    mails: MailQueue,
}

impl State {
    /// Creates the state with `loaded` in effect, and without a notification thread.
    pub fn new(
        node_file: &Path,
        loaded: LoadedConfig,
        monitor: Monitor,
        gate_socket: Option<OwnerSocket>,
        ports: Ports,
    ) -> Self {
        let (lease_sender, lease_events) = std::sync::mpsc::channel();
        let inbox = Arc::new(Inbox::new(lease_sender));

        // Before each check, the tracker makes the inbox forward all pending lease events.
        let tracker_inbox = inbox.clone();
        let leases = LeaseTracker::new(lease_events, move || {
            tracker_inbox.read();
        });

        let resources = Resources::default();
        resources.configure(&loaded.config);

        Self {
            resources,
            node_file: node_file.to_owned(),
            monitor: Mutex::new(monitor),
            inbox,
            gate_socket,
            ports: Arc::new(ports),
            active: Mutex::new(ActiveConfig {
                loaded: Arc::new(loaded),
                previous_policy: Arc::default(),
                since: Instant::now(),
            }),
            leases,
            notifier: Mutex::new(None),
            mails: MailQueue::new(),
            script_failures: watch::Sender::default(),
        }
    }

    /// Returns the configuration in effect, together with its snapshot.
    pub fn loaded(&self) -> Arc<LoadedConfig> {
        lock(&self.active).loaded.clone()
    }

    /// Returns the configuration in effect, without its services.
    pub fn config(&self) -> Arc<Config> {
        self.loaded().config.clone()
    }

    /// Fails unless the current configuration, or one that has just been replaced, names the script
    /// `command`.
    pub fn authorize_command(&self, command: &ScriptCommand) -> io::Result<()> {
        self.authorize(|policy| policy.permits_command(command))
    }

    /// Fails unless the current configuration, or one that has just been replaced, names the file
    /// at `path`.
    pub fn authorize_file(&self, path: &Path) -> io::Result<()> {
        self.authorize(|policy| policy.permits_file(path))
    }

    fn authorize(&self, permits: impl Fn(&Policy) -> bool) -> io::Result<()> {
        let active = lock(&self.active);
        let is_recent = active.since.elapsed() < REMOVAL_GRACE;
        if permits(&active.loaded.policy) || (is_recent && permits(&active.previous_policy)) {
            return Ok(());
        }

        Err(io::Error::other(
            "the supervisor refused, because the configuration in effect does not name it",
        ))
    }

    /// Puts `loaded` into effect. `fifos` are its notification FIFOs, which the caller has opened.
    pub async fn activate(&self, loaded: LoadedConfig, fifos: Vec<Fifo>) {
        // Pending events go first, so that a removed instance still runs its old notify scripts.
        self.process_reports();

        let config = loaded.config.clone();
        let previous_policy = self.loaded().policy.clone();
        *lock(&self.active) = ActiveConfig {
            loaded: Arc::new(loaded),
            previous_policy,
            since: Instant::now(),
        };

        self.resources.configure(&config);
        if let Some(notifier) = self.notifier() {
            notifier.reload(&config, fifos).await;
        }
    }

    /// Passes the daemon's pending reports to the monitor, the resources and the notifications.
    pub fn process_reports(&self) {
        let reports = self.inbox.take();
        let runtime_heartbeat = self.inbox.take_runtime_heartbeat();

        let mut monitor = lock(&self.monitor);
        if let Some(sent) = runtime_heartbeat {
            monitor.on_runtime_heartbeat(sent);
        }
        for report in reports {
            match report {
                Report::Heartbeat(sent) => monitor.on_lease_heartbeat(sent),
                // The inbox has already passed these to the lease tracker.
                Report::Lease(event) => {
                    if let LeaseEvent::Renewed(lease_end) = event {
                        monitor.on_renewal(lease_end);
                    }
                    self.resources.on_lease_event(&event);
                }
                Report::Event(event) => {
                    self.resources.on_event(&event);
                    match monitor.on_event(&event) {
                        Delivery::Notify => self.notify(event),
                        Delivery::Suppress => {}
                    }
                }
            }
        }
    }

    /// Returns a handle to the notification thread, or `None` if the thread is not running.
    pub fn notifier(&self) -> Option<NotifyHandle> {
        lock(&self.notifier).clone()
    }

    /// Queues `event` for the notification thread. Drops it if the thread is not running.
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
                state.mails.sender.clone(),
                state.script_failures.clone(),
            )
        };
        let notifier = spawn_blocking(start).await??;

        lock(&self.notifier).get_or_insert(notifier);
        Ok(())
    }

    /// Delivers the pending notifications, and then ends the notification thread.
    pub async fn finish_notifier(&self, reason: FinishReason) {
        self.process_reports();

        if reason == FinishReason::Stop {
            lock(&self.monitor).on_released();
        }

        let notifier = lock(&self.notifier).take();
        if let Some(notifier) = notifier {
            notifier.finish(reason).await;
        }
    }

    /// Waits for the next notification that the daemon is to send by mail. Cancel safe.
    pub async fn next_mail(&self) -> Option<OutgoingMail> {
        self.mails.receiver.lock().await.recv().await
    }
}

/// The configuration in effect.
struct ActiveConfig {
    loaded: Arc<LoadedConfig>,
    /// The policy from before the last reload.
    ///
    /// It stays valid for [`REMOVAL_GRACE`], because the daemon runs the notify scripts of removed
    /// services only after the reload.
    previous_policy: Arc<Policy>,
    /// The time of the last reload.
    since: Instant,
}

/// A message, and the settings with which to send it.
type OutgoingMail = (MailConfig, Mail);

/// Carries mail from the notification thread to the daemon.
///
/// The daemon sends the mail, because the supervisor opens no network socket.
struct MailQueue {
    sender: mpsc::Sender<OutgoingMail>,
    receiver: tokio::sync::Mutex<mpsc::Receiver<OutgoingMail>>,
}

impl MailQueue {
    fn new() -> Self {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_MAILS);
        Self {
            sender,
            receiver: tokio::sync::Mutex::new(receiver),
        }
    }
}
