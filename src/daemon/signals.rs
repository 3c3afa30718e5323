//! Signal handling.
//!
//! Signals stay blocked from just before a restart in place until the new process has installed its handlers.
//! Otherwise they would terminate it without a handover.

use futures_util::FutureExt;
use nix::sys::signal::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2, SigSet, raise};
use std::io;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub struct Signals {
    pub exit: ExitSignals,
    pub hangup: Signal,
    /// SIGUSR1; see [`ignore_dump_requests`].
    pub dump: Signal,
}

pub struct ExitSignals {
    pub stop: StopSignals,
    /// SIGUSR2.
    pub restart: Signal,
}

pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the handlers and unblocks the signals. Call it before starting threads that run scripts, because
    /// the scripts would inherit the signal mask.
    pub fn install() -> io::Result<Self> {
        // tokio's handlers are global, so the streams keep working with later runtimes.
        let runtime = Builder::new_current_thread().enable_io().build()?;
        let _context = runtime.enter();
        let (terminate, interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let (dump, restart) = (signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?);
        let hangup = signal(SignalKind::hangup())?;
        handled_signals().thread_unblock()?;
        Ok(Self { exit: ExitSignals { stop: StopSignals { terminate, interrupt }, restart }, hangup, dump })
    }
}

impl ExitSignals {
    /// Blocks the signals on this thread. An unhandled stop request is left pending for the next process.
    pub fn block_for_exec(mut self) -> io::Result<()> {
        handled_signals().thread_block()?;
        if self.stop.recv().now_or_never().is_some() {
            raise(SIGTERM)?;
        }
        Ok(())
    }
}

impl StopSignals {
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// keepalived dumps its state on SIGUSR1, so existing monitoring may still send it. The default action is to terminate.
pub async fn ignore_dump_requests(mut signal: Signal) {
    while signal.recv().await.is_some() {
        tracing::warn!("SIGUSR1 ignored: hamesh writes no dump file. Use `hamesh status`");
    }
}

fn handled_signals() -> SigSet {
    SigSet::from_iter([SIGTERM, SIGINT, SIGUSR1, SIGUSR2, SIGHUP])
}
