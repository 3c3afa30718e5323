//! Signal handling. The supervisor forwards the signals that it receives to the daemon.
//!
//! A new daemon, and a supervisor that restarts in place, begin with the signals blocked until they
//! have installed their handlers. Otherwise a signal would terminate them without a handover.

use nix::sys::signal::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2, SigSet};
use std::io;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The streams of all signals that hamesh handles.
pub struct Signals {
    pub exit: ExitSignals,
    /// SIGHUP, which requests a reload.
    pub hangup: Signal,
    /// SIGUSR1; see [`ignore_dump_requests`].
    pub dump: Signal,
}

/// The signals that end the daemon process.
pub struct ExitSignals {
    pub stop: StopSignals,
    /// SIGUSR2, which requests a restart in place.
    pub restart: Signal,
}

/// SIGTERM and SIGINT, which both request a stop.
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the handlers and unblocks the signals. Call it before starting threads that run
    /// scripts, because the scripts would inherit the signal mask.
    pub fn install() -> io::Result<Self> {
        // tokio's handlers are global, so the streams keep working with later runtimes.
        let runtime = Builder::new_current_thread().enable_io().build()?;
        let _context = runtime.enter();

        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        let dump = signal(SignalKind::user_defined1())?;
        let restart = signal(SignalKind::user_defined2())?;
        let hangup = signal(SignalKind::hangup())?;
        handled_signals().thread_unblock()?;

        Ok(Self {
            exit: ExitSignals {
                stop: StopSignals {
                    terminate,
                    interrupt,
                },
                restart,
            },
            hangup,
            dump,
        })
    }
}

impl StopSignals {
    /// Waits for either signal.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Calls `start` with the handled signals blocked.
///
/// A process that `start` spawns or executes inherits the signal mask.
pub fn with_signals_blocked<T>(start: impl FnOnce() -> T) -> T {
    // pthread_sigmask(3) fails only on an invalid argument.
    handled_signals().thread_block().ok();
    let result = start();
    handled_signals().thread_unblock().ok();
    result
}

/// Logs a warning for each SIGUSR1, which would terminate the process if it had no handler.
///
/// keepalived dumps its state on this signal, so existing monitoring may still send it.
pub async fn ignore_dump_requests(mut signal: Signal) {
    while signal.recv().await.is_some() {
        tracing::warn!("SIGUSR1 ignored: hamesh writes no dump file. Use `hamesh status`");
    }
}

fn handled_signals() -> SigSet {
    [SIGTERM, SIGINT, SIGUSR1, SIGUSR2, SIGHUP]
        .into_iter()
        .collect()
}
