//! The rows of the benchmark. Each is a configuration and a function that runs unchanged on both
//! programs.

mod changes;
mod disks;
mod gaps;
mod guests;
mod load;
mod network;
mod one_network;
mod pairs;
mod processes;
mod two_links;

use super::config::Config;
use super::rating::Exception;
use super::site::Site;
use anyhow::Result;
use std::time::Duration;

/// The length of a fault, unless the situation states another. It exceeds the failover time of both
/// programs, which for hamesh is at most two leases and 1 s.
const FAULT_DURATION: Duration = Duration::from_secs(8);

/// Causes of a miss that several rows share.
const TIE_BREAKER_WAIT: &str = "A pair's standby waits for a lease.";
const PROCESS_POLL: &str = "hamesh counts a tracked process twice a second.";
const SILENT_PORT_WAIT: &str =
    "A silent port is tolerated for a lease, and the probes can take 0.5 s more.";

/// The steps of a situation. They begin with lb1 as the stable holder.
pub type Play = fn(&mut Site) -> Result<()>;

/// Why the VIP leaves its holder, in a situation whose clients keep a connection open.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MoveKind {
    /// The holder releases it: a planned move or a FAULT.
    Handover,
    Crash,
}

pub struct Situation {
    pub name: &'static str,
    pub description: &'static str,
    pub play: Play,
    pub config: Config,
    pub exception: Option<Exception>,
    /// A target for hamesh's outage that does not depend on keepalived's.
    pub max_outage: Option<Duration>,
    /// Set if the situation measures the wait of an open connection.
    pub move_kind: Option<MoveKind>,
    /// Whether the steps would disturb a situation that is played at the same time.
    pub is_cpu_bound: bool,
    /// Published if the row misses, as complete sentences.
    pub cause_of_miss: Option<&'static str>,
    /// Published instead if hamesh has had two owners.
    pub cause_of_two_owners: Option<&'static str>,
}

impl Situation {
    const fn new(name: &'static str, description: &'static str, play: Play) -> Self {
        Self {
            name,
            description,
            play,
            config: Config::DEFAULT,
            exception: None,
            max_outage: None,
            move_kind: None,
            is_cpu_bound: false,
            cause_of_miss: None,
            cause_of_two_owners: None,
        }
    }

    const fn config(self, config: Config) -> Self {
        Self { config, ..self }
    }

    const fn exception(self, exception: Exception) -> Self {
        Self {
            exception: Some(exception),
            ..self
        }
    }

    const fn majority_unreachable(self, time: Duration) -> Self {
        self.exception(Exception::MajorityUnreachable(time))
    }

    const fn max_outage(self, time: Duration) -> Self {
        Self {
            max_outage: Some(time),
            ..self
        }
    }

    const fn with_waiting_client(self, kind: MoveKind) -> Self {
        Self {
            move_kind: Some(kind),
            ..self
        }
    }

    const fn cpu_bound(self) -> Self {
        Self {
            is_cpu_bound: true,
            ..self
        }
    }

    const fn cause_of_miss(self, cause: &'static str) -> Self {
        Self {
            cause_of_miss: Some(cause),
            ..self
        }
    }

    const fn cause_of_two_owners(self, cause: &'static str) -> Self {
        Self {
            cause_of_two_owners: Some(cause),
            ..self
        }
    }
}

/// In the order of the table.
pub fn all() -> impl Iterator<Item = &'static Situation> {
    [
        processes::SITUATIONS,
        network::SITUATIONS,
        load::SITUATIONS,
        disks::SITUATIONS,
        changes::SITUATIONS,
        one_network::SITUATIONS,
        pairs::SITUATIONS,
        gaps::SITUATIONS,
        two_links::SITUATIONS,
        guests::SITUATIONS,
    ]
    .into_iter()
    .flatten()
}
