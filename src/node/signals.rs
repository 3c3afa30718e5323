//! The signals that a node is told by.
//!
//! A program that takes over in place has its session from the first moment, and catches signals some time later: they are
//! blocked meanwhile, and wait for it. One that found nobody would end the process, and leave the VIPs to the lease's end.

use futures_util::FutureExt;
use nix::sys::signal::{SigSet, Signal as Number, raise};
use std::io;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

const ALL: [Number; 5] = [Number::SIGTERM, Number::SIGINT, Number::SIGUSR1, Number::SIGUSR2, Number::SIGHUP];

pub(super) struct Signals {
    pub(super) ends: Ends,
    /// Reload.
    pub(super) hup: Signal,
    /// See [`ignore_dump_requests`].
    pub(super) usr1: Signal,
}

/// What ends a run.
#[derive(Debug)]
pub(super) struct Ends {
    pub(super) term: Signal,
    pub(super) int: Signal,
    /// Restart in place.
    pub(super) usr2: Signal,
}

impl Signals {
    /// Catches them, and those that wait since [`Ends::leave`]. To be called before there are threads that start other programs:
    /// these would inherit what is blocked.
    pub(super) fn catch() -> io::Result<Self> {
        // Signals are the process's: whichever runtime lives hears of them.
        let runtime = Builder::new_current_thread().enable_io().build()?;
        let _inside = runtime.enter();
        let ends = Ends {
            term: signal(SignalKind::terminate())?,
            int: signal(SignalKind::interrupt())?,
            usr2: signal(SignalKind::user_defined2())?,
        };
        let signals = Self { ends, hup: signal(SignalKind::hangup())?, usr1: signal(SignalKind::user_defined1())? };
        SigSet::from_iter(ALL).thread_unblock()?;
        Ok(signals)
    }
}

impl Ends {
    /// Leaves the signals to the program that this thread runs next, and among them a stop that nobody has looked at.
    pub(super) fn leave(mut self) -> io::Result<()> {
        SigSet::from_iter(ALL).thread_block()?;
        if self.term.recv().now_or_never().is_some() || self.int.recv().now_or_never().is_some() {
            raise(Number::SIGTERM)?;
        }
        Ok(())
    }
}

/// keepalived dumps its state on SIGUSR1, so existing monitoring may still send it. The default action is to terminate.
pub(super) async fn ignore_dump_requests(mut usr1: Signal) {
    while usr1.recv().await.is_some() {
        tracing::warn!("SIGUSR1 ignored: hamesh writes no dump file. Use `hamesh status`");
    }
}
