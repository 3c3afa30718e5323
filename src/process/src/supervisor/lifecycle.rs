//! The supervisor's main loop, which performs the actions of the [`Monitor`].

use super::inherited::Inherited;
use super::monitor::{Action, Ending, Monitor};
use super::ports::Ports;
use super::requests::Server;
use super::state::{LoadedConfig, State};
use super::upgrade::{self, Predecessor};
use super::{gate_socket, systemd};
use crate::daemon::restart::{RESTART_EXIT_CODE, RESTARTED_VARIABLE, is_restarted_in_place};
use crate::daemon::signals::{Signals, with_signals_blocked};
use crate::daemon::{DaemonError, TRANSIENT_EXIT_CODE, logging};
use anyhow::{Context, Result};
use futures_util::FutureExt;
use hamesh_balancer::lvs::IpvsMode;
use hamesh_config::ConfigSnapshot;
use hamesh_config::diff::{DisruptiveChange, disruptive_change};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gate::GateError;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::thread::lock;
use hamesh_kernel::timer::Timer;
use hamesh_kernel::{memory, netns};
use hamesh_model::event::Event;
use hamesh_node::failover::{self, FailoverError, fault_injection};
use hamesh_node::host::notify::{FinishReason, open_fifos};
use hamesh_node::host::privsep::Listener;
use rustix::process::{Pid, Signal, kill_process};
use std::future::pending;
use std::io;
use std::path::Path;
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;
use tokio::process::{Child, Command};
use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, spawn_blocking};

/// Runs the daemon until it is stopped or fails permanently, and returns its exit code.
pub fn run(node_file: &Path, ipvs: IpvsMode) -> Result<ExitCode, DaemonError> {
    let result = run_process(node_file, ipvs).map_err(DaemonError::from);
    if let Err(error) = &result {
        // The error is also printed to stderr.
        systemd::report_failure(&error.to_string()).ok();
    }
    result
}

fn run_process(node_file: &Path, ipvs: IpvsMode) -> Result<ExitCode> {
    memory::configure_allocator(memory::Arenas::Shared);
    let _log = logging::init();

    let loaded = LoadedConfig::load(ConfigSnapshot::new(node_file, None))?;
    // Only the log thread exists yet, and it uses no network.
    netns::enter(loaded.config.net_namespace.as_deref())?;

    let signals = Signals::install()?;
    let inherited = Inherited::take();
    let gate_socket = gate_socket::establish(loaded.config.node.role, inherited.others);
    let ports = Ports::new(inherited.ports, loaded.config.net_namespace.is_some());
    let monitor = Monitor::new(lease_now(), is_restarted_in_place());
    let state = Arc::new(State::new(node_file, loaded, monitor, gate_socket, ports));

    // The daemon runs the same file, but lacks the capability to lock it.
    memory::lock_code();

    // The daemon is killed when the thread that started it exits, so this must be the main thread.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let code = runtime.block_on(async {
        let awake = Arc::new(Notify::new());
        tokio::spawn(systemd::feed_watchdog(awake.clone()));
        tokio::spawn(run_resources(state.clone()));

        let predecessor = Arc::new(Predecessor::find());
        let supervisor = Supervisor {
            state,
            ipvs,
            signals,
            timer: Timer::default(),
            awake,
            predecessor,
            daemon: None,
            last_exit: None,
            has_killed_daemon: false,
        };
        supervisor.run().await
    });

    runtime.shutdown_background();
    Ok(code)
}

async fn run_resources(state: Arc<State>) {
    state.resources.run(|| state.process_reports()).await;
}

/// The state of the main loop.
struct Supervisor {
    state: Arc<State>,
    ipvs: IpvsMode,
    signals: Signals,
    timer: Timer,
    /// Lets the task that feeds the watchdog share the wake-ups of the main loop.
    awake: Arc<Notify>,
    predecessor: Arc<Predecessor>,
    /// `None` between the exit of one daemon and the start of the next.
    daemon: Option<Daemon>,
    /// The exit code of the previous daemon, or `None` if no daemon has exited yet.
    ///
    /// A daemon that died or could not be started counts as [`TRANSIENT_EXIT_CODE`].
    last_exit: Option<u8>,
    /// Whether the last daemon was killed as hung.
    has_killed_daemon: bool,
}

/// A running daemon, and the task that serves its requests.
struct Daemon {
    process: Child,
    server: Arc<Server>,
    server_task: JoinHandle<!>,
}

impl Daemon {
    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.process.id()?.try_into().ok()?)
    }
}

enum DaemonEvent {
    Exited(io::Result<ExitStatus>),
    /// The daemon has requested a restart in place.
    RestartRequested,
}

impl Supervisor {
    async fn run(mut self) -> ExitCode {
        loop {
            self.state.process_reports();
            let now = lease_now();
            let action = lock(&self.state.monitor).poll(now);

            match action {
                None => self.wait(now).await,
                Some(Action::Start { rereads_config }) => self.start_daemon(rereads_config).await,
                Some(Action::Kill(threads)) => {
                    tracing::error!(threads = threads.as_str(), "the daemon is hung; killing it");
                    self.signal_daemon(Signal::KILL);
                    self.has_killed_daemon = true;
                    self.state.inbox.disconnect();
                }
                Some(Action::CleanUp) => self.clean_up().await,
                Some(Action::Demote(events)) => self.demote(events).await,
                Some(Action::Exit) => {
                    self.state.resources.stop().await;
                    self.state.finish_notifier(FinishReason::Stop).await;
                    return match self.last_exit {
                        None | Some(RESTART_EXIT_CODE) => ExitCode::SUCCESS,
                        Some(code) => code.into(),
                    };
                }
            }
        }
    }

    /// Handles one signal or event, or returns when the monitor is due.
    async fn wait(&mut self, now: LeaseInstant) {
        let timeout = lock(&self.state.monitor).timeout(now);
        self.awake.notify_one();

        let has_daemon = self.daemon.is_some();
        let Signals { exit, hangup, dump } = &mut self.signals;

        tokio::select! {
            () = exit.stop.recv() => {
                lock(&self.state.monitor).on_stop_request();
                self.signal_daemon(Signal::TERM);
            }
            // Without a daemon, these signals stay pending for the next one.
            _ = hangup.recv(), if has_daemon => self.signal_daemon(Signal::HUP),
            _ = dump.recv(), if has_daemon => self.signal_daemon(Signal::USR1),
            _ = exit.restart.recv(), if has_daemon => self.signal_daemon(Signal::USR2),
            event = wait_for_daemon(self.daemon.as_mut()) => match event {
                DaemonEvent::Exited(status) => self.on_exit(status).await,
                DaemonEvent::RestartRequested => self.restart_in_place(),
            },
            () = self.state.inbox.wait() => {}
            () = self.timer.sleep(timeout) => {}
        }
    }

    /// Removes the VIPs of a daemon that is gone, and delivers the BACKUP `events` in its place.
    async fn demote(&self, events: Vec<Event>) {
        tracing::warn!(
            subjects = events.len(),
            "the previous daemon's lease has ended; notifying BACKUP"
        );
        for event in &events {
            self.state.resources.on_demotion(event);
        }
        self.clean_up().await;

        if let Err(error) = self.state.start_notifier().await {
            tracing::error!(%error, "cannot start the notification thread");
        }
        for event in events {
            self.state.notify(event);
        }
    }

    /// Removes the addresses, routes and rules that a daemon has left in the kernel.
    async fn clean_up(&self) {
        let owner = self.state.gate_socket.as_ref();
        match failover::remove_claims(&self.state.config(), owner).await {
            Ok(()) => {
                tracing::warn!("removed the addresses, routes and rules of the previous daemon");
            }
            // A new daemon holds the gate's lock, and removes them itself. If it exits before that,
            // the monitor requests another cleanup.
            Err(FailoverError::Gate(GateError::Locked | GateError::Owned(_))) => {}
            Err(error) => tracing::error!(%error, "cannot clean up after the previous daemon"),
        }
    }

    async fn start_daemon(&mut self, rereads_config: bool) {
        if rereads_config {
            self.reread_config().await;
        }

        match self.spawn_daemon() {
            Ok(daemon) => self.daemon = Some(daemon),
            Err(error) => {
                let error = io::Error::other(format!("{error:#}"));
                self.on_exit(Err(error)).await;
            }
        }
    }

    fn spawn_daemon(&mut self) -> Result<Daemon> {
        let (listener, input) = Listener::new().context("cannot create a socket")?;

        // This is the running binary even if an upgrade has replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0(upgrade::binary()).arg("daemon");
        if self.ipvs == IpvsMode::Disabled {
            command.arg("--no-ipvs");
        }
        command.stdin(input).env_remove("NOTIFY_SOCKET");

        // The first daemon inherits the variable. A later one gets it only if its predecessor has
        // requested the restart.
        match self.last_exit {
            None => {}
            Some(RESTART_EXIT_CODE) => {
                command.env(RESTARTED_VARIABLE, "");
            }
            Some(_) => {
                command.env_remove(RESTARTED_VARIABLE);
            }
        }

        let process =
            with_signals_blocked(|| command.spawn()).context("cannot execute /proc/self/exe")?;

        let server = Arc::new(Server {
            state: self.state.clone(),
            daemon_id: process.id().unwrap_or_default(),
            predecessor: self.predecessor.clone(),
            follows_hang: std::mem::take(&mut self.has_killed_daemon),
            restart_requested: Notify::new(),
        });
        Ok(Daemon {
            process,
            server_task: tokio::spawn(server.clone().run(listener)),
            server,
        })
    }

    /// Puts the files on disk into effect, unless they are invalid or need a stop or a rejoin.
    ///
    /// This lets the operator correct a configuration with which the daemon cannot start.
    async fn reread_config(&self) {
        let snapshot = ConfigSnapshot::new(&self.state.node_file, None);
        let running = self.state.config();
        let load = move || {
            let loaded = LoadedConfig::load(snapshot).ok()?;
            let change = disruptive_change(&running, &loaded.config);
            if let Some(DisruptiveChange::Rejoin(_) | DisruptiveChange::Stop(_)) = change {
                return None;
            }

            let fifos = open_fifos(&loaded.config).ok()?;
            Some((loaded, fifos))
        };

        match spawn_blocking(load).await {
            Ok(Some((loaded, fifos))) => self.state.activate(loaded, fifos).await,
            Ok(None) | Err(_) => {
                tracing::warn!("cannot apply the configuration files; keeping the one in effect");
            }
        }
    }

    /// Cancels the requests of the daemon that has exited, and reports the exit to the monitor.
    async fn on_exit(&mut self, status: io::Result<ExitStatus>) {
        let daemon = self.daemon.take();
        self.predecessor.end(&self.state).await;
        self.state.inbox.disconnect();
        self.state.process_reports();

        if let Some(Daemon { server_task, .. }) = daemon {
            server_task.abort();
            server_task.await.ok();
            // The cancelled requests remove the admin socket and kill their scripts.
            tokio::task::yield_now().await;
        }

        let code = status.as_ref().ok().and_then(exit_code);
        let ending = classify_exit(status);
        self.last_exit = Some(code.unwrap_or(TRANSIENT_EXIT_CODE));
        lock(&self.state.monitor).on_exit(lease_now(), ending);
    }

    fn signal_daemon(&self, signal: Signal) {
        let Some(id) = self.daemon.as_ref().and_then(Daemon::pid) else {
            return;
        };

        if let Err(error) = kill_process(id, signal) {
            tracing::error!(%error, "cannot signal the daemon");
        }
    }

    /// Replaces this process with the binary on disk. Returns only if that fails.
    ///
    /// The daemon has left the mesh by then. After a failure it is therefore killed, so that the
    /// monitor starts it again from the running binary.
    fn restart_in_place(&mut self) {
        let Some(daemon_id) = self.daemon.as_ref().map(|daemon| daemon.server.daemon_id) else {
            return;
        };

        let error = with_signals_blocked(|| {
            // The daemon no longer handles a stop request. Raise it again as a blocked signal,
            // which the next supervisor inherits.
            let has_stop_signal = self.signals.exit.stop.recv().now_or_never().is_some();
            if has_stop_signal || lock(&self.state.monitor).is_stop_requested() {
                nix::sys::signal::raise(nix::sys::signal::SIGTERM).ok();
            }
            upgrade::exec(daemon_id, &self.state)
        });

        tracing::error!(
            %error,
            "cannot execute the binary on disk; restarting the running version"
        );
        self.signal_daemon(Signal::KILL);
    }
}

/// Waits until `daemon` exits or requests a restart, or forever if it is `None`. Cancel safe.
async fn wait_for_daemon(daemon: Option<&mut Daemon>) -> DaemonEvent {
    let Some(daemon) = daemon else {
        return pending().await;
    };

    tokio::select! {
        status = daemon.process.wait() => DaemonEvent::Exited(status),
        () = daemon.server.restart_requested.notified() => DaemonEvent::RestartRequested,
    }
}

/// Interprets the daemon's exit `status` for the monitor, and logs an abnormal one.
fn classify_exit(status: io::Result<ExitStatus>) -> Ending {
    let status = match status {
        Ok(status) => status,
        Err(error) => {
            tracing::error!(%error, "cannot run the daemon");
            return Ending::Failed;
        }
    };

    match exit_code(&status) {
        Some(TRANSIENT_EXIT_CODE) => Ending::Failed,
        Some(RESTART_EXIT_CODE) => Ending::Interrupted,
        Some(_) => Ending::Final,
        None => {
            tracing::error!(%status, "the daemon has died");
            fault_injection::follow_kill_point();
            Ending::Interrupted
        }
    }
}

/// Returns `None` if a signal has ended the process.
fn exit_code(status: &ExitStatus) -> Option<u8> {
    u8::try_from(status.code()?).ok()
}
