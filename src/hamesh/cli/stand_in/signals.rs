//! keepalived's signals, as its `--signum` option prints them.

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

/// `SIGRTMIN + 2` of glibc.
const SIGJSON: i32 = 36;
/// `SIGRTMAX - 1`.
const SIGSTATS_CLEAR: i32 = 63;
/// keepalived stops on the first two, crashes on the others, and survives any further signal.
const FATAL: [Signal; 6] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGILL,
    Signal::SIGFPE,
    Signal::SIGSEGV,
    Signal::SIGBUS,
];

/// A signal that requests a dump.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DumpRequest {
    Data,
    Statistics,
    /// Writes the statistics, and then resets them.
    ClearStatistics,
    Json,
}

/// Blocks each signal that keepalived survives, in the calling thread.
pub fn block() -> nix::Result<()> {
    survived_signals().thread_block()
}

/// Waits for SIGHUP, which must be blocked in all threads.
pub fn wait_for_hangup() -> nix::Result<()> {
    SigSet::from(Signal::SIGHUP).wait().map(drop)
}

fn survived_signals() -> SigSet {
    let mut signals = SigSet::all();
    for signal in FATAL {
        signals.remove(signal);
    }
    signals
}

/// Yields the requests for dumps, and discards the blocked signals that have no effect.
pub struct DumpRequests(SignalFd);

impl DumpRequests {
    /// The signals must be blocked in all threads.
    pub fn open() -> nix::Result<Self> {
        let mut signals = survived_signals();
        signals.remove(Signal::SIGHUP);
        SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC).map(Self)
    }
}

impl Iterator for DumpRequests {
    type Item = DumpRequest;

    fn next(&mut self) -> Option<DumpRequest> {
        loop {
            let signal = match self.0.read_signal() {
                Ok(Some(signal)) => signal.ssi_signo.cast_signed(),
                Err(Errno::EINTR) => continue,
                Ok(None) | Err(_) => return None,
            };

            match signal {
                libc::SIGUSR1 => return Some(DumpRequest::Data),
                libc::SIGUSR2 => return Some(DumpRequest::Statistics),
                SIGSTATS_CLEAR => return Some(DumpRequest::ClearStatistics),
                SIGJSON => return Some(DumpRequest::Json),
                _ => {}
            }
        }
    }
}
