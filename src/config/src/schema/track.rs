//! Tracked conditions, which change an instance's priority or put it into FAULT.

use super::check::{Check, CheckMethod};
use super::notify::ScriptCommand;
use derive_more::Display;
use hamesh_trust::program::hide_arguments;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The maximum up or down delay of an interface, as in keepalived.
pub(crate) const MAX_INTERFACE_DELAY: Duration = Duration::from_secs(255);

/// An entry in an instance's `track` list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Track {
    /// The object to monitor.
    pub target: TrackTarget,
    /// The effect on the instance.
    ///
    /// With 0, the instance is in FAULT while the target is down. A positive weight is added to the
    /// priority while the target is up, and a negative one while it is down. For a file, the weight
    /// is multiplied by the number in the file.
    pub weight: i16,
    /// Negates the weight. With weight 0, swaps up and down.
    pub reverse: bool,
    /// Whether the target selects the one node with some role, such as a database's primary. Its
    /// failure on the other nodes is then not reported as a problem.
    pub is_role: bool,
}

impl Track {
    /// Returns the entry as keepalived applies it to an address owner, or `None` if keepalived
    /// drops the entry.
    pub(crate) fn unweighted_for_owner(self) -> Option<Self> {
        if self.weight != 0 && matches!(self.target, TrackTarget::Interface(_)) {
            return None;
        }

        self.unweighted()
    }

    /// Returns the entry as keepalived applies it to an instance that ignores weights, such as a
    /// member of a sync group by default. Returns `None` if keepalived drops the entry.
    pub(crate) fn unweighted(self) -> Option<Self> {
        match self.target {
            _ if self.weight == 0 => Some(self),
            // keepalived keeps these weights, although it logs that it ignores an interface's.
            TrackTarget::Process(_) | TrackTarget::Interface(_) => Some(self),
            // A file with the default weight of 1 stays, and causes FAULT.
            TrackTarget::File(_) => (self.weight == 1).then_some(Self { weight: 0, ..self }),
            TrackTarget::Script(_)
            | TrackTarget::Bfd(_)
            | TrackTarget::Check(_)
            | TrackTarget::Service(_) => None,
        }
    }
}

/// An object that an instance can track.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrackTarget {
    /// An interface, which must be up and have a carrier.
    Interface(String),
    /// The name of a [`TrackScript`].
    Script(String),
    /// A file that contains a number. A missing or invalid file counts as 0. An empty file may be
    /// partly written, so it counts as 0 only after 5 s.
    File(PathBuf),
    /// The name of a BFD session.
    Bfd(String),
    /// A set of local processes.
    Process(TrackProcess),
    /// A network service.
    Check(Box<TrackCheck>),
    /// The name of a service of the same anycast instance, which must have its quorum.
    Service(String),
}

/// A network check with a fixed destination: a tracked check, or a client check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TrackCheck {
    /// The destination. The port is 0 for a ping.
    pub address: SocketAddr,
    /// The method and its schedule. `retry_interval`, `warmup`, `slow` and `loss` do not apply.
    pub check: Check,
}

impl TrackCheck {
    /// The longest time from a fault until `fall` attempts have failed.
    pub fn detection_time(&self) -> Duration {
        let Check {
            interval,
            timeout,
            fall,
            ..
        } = self.check;
        let attempts = interval.max(timeout).saturating_mul(fall.into());
        attempts.saturating_add(timeout)
    }
}

impl fmt::Display for TrackCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.address;
        match &self.check.method {
            CheckMethod::Http(http) => {
                // The query can have a key, and this name is public.
                let (path, _) = http.path.split_once('?').unwrap_or((&http.path, ""));
                let scheme = if http.tls.is_some() { "https" } else { "http" };
                write!(f, "{scheme} {address}{path}")
            }
            CheckMethod::Tcp => write!(f, "tcp {address}"),
            CheckMethod::Udp { .. } => write!(f, "udp {address}"),
            CheckMethod::Dns { .. } => write!(f, "dns {address}"),
            CheckMethod::Smtp { .. } => write!(f, "smtp {address}"),
            CheckMethod::Ping => write!(f, "ping {}", address.ip()),
            CheckMethod::Script { .. }
            | CheckMethod::File { .. }
            | CheckMethod::Process(_)
            | CheckMethod::Bfd(_) => address.fmt(f),
        }
    }
}

/// A program that runs periodically. Exit status 0 is a success.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackScript {
    /// The program to run.
    pub command: ScriptCommand,
    /// The time between the starts of two runs, at least 10 ms.
    pub interval: Duration,
    /// A run that takes longer is killed and counts as a failure.
    pub timeout: Duration,
    /// Consecutive successes that mark the script up, at least 1.
    pub rise: u32,
    /// Consecutive failures that mark the script down, at least 1.
    pub fall: u32,
    /// Whether the script counts as down until its first result. `rise` does not apply to that one.
    pub init_fail: bool,
}

/// A target that is up while the number of matching processes is within a range.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord)]
#[display("{}", hide_arguments(&command.join(" ")))]
pub struct TrackProcess {
    /// The process name or the path that it was started with, followed by arguments.
    pub command: Vec<String>,
    /// How the arguments are compared.
    pub arguments: ArgumentMatch,
    /// The minimum number of processes.
    pub min_count: u32,
    /// The maximum number of processes, if limited.
    pub max_count: Option<u32>,
    /// Debouncing of state changes.
    pub delays: UpDownDelays,
}

/// How a process's arguments are compared with the configured ones (keepalived's `param_match`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ArgumentMatch {
    /// Arguments are ignored.
    Any,
    /// The arguments must be equal.
    Exact,
    /// Like `Partial`, but the last configured argument only has to be a prefix.
    Initial,
    /// The process may have further arguments after the configured ones.
    Partial,
}

/// How long a state change of an interface or process must last before it takes effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpDownDelays {
    /// The delay of a change to down.
    pub down: Duration,
    /// The delay of a change to up.
    pub up: Duration,
}
