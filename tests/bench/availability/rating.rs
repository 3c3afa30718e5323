//! The measurements of one situation, and the rule that judges them.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// hamesh's outage may exceed keepalived's by this much.
const TOLERANCE: Duration = Duration::from_millis(500);
/// The time that a majority may need to serve again after it has become reachable.
const MAJORITY_RETURN_TIME: Duration = Duration::from_secs(2);
/// The time for the flushes of a cold start, at a second each.
const SLOW_COLD_START_TIME: Duration = Duration::from_secs(35);
/// The longest outage of a pair whose holder stops or is in FAULT while a disk is bad.
const BAD_DISK_OUTAGE: Duration = Duration::from_secs(4);

/// The result of one program in one situation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Measurement {
    /// The total time without replies, for the client that had the most.
    pub outage: Duration,
    /// Whether the service had not returned when the measurement ended. `outage` is then a lower
    /// bound.
    pub still_down: bool,
    /// The total time in which both directors answered ARP probes for the VIP.
    pub two_owners: Duration,
    /// How often another director began to answer.
    pub takeovers: usize,
    /// Failed commands and unrequested exits, each as a clause.
    pub incidents: Vec<String>,
}

impl Measurement {
    pub fn outage_text(&self) -> String {
        let bound = if self.still_down { "over " } else { "" };
        format!("{bound}{}", seconds(self.outage))
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let two_owners = seconds(self.two_owners);
        write!(
            formatter,
            "outage {}, two owners {two_owners}, takeovers {}",
            self.outage_text(),
            self.takeovers
        )
    }
}

/// Only an exact zero is printed as `0`.
pub fn seconds(time: Duration) -> String {
    if time.is_zero() {
        return "0".to_owned();
    }
    format!("{:.2} s", time.as_secs_f64().max(0.01))
}

/// A circumstance of a situation in which hamesh is expected to be down for longer.
#[derive(Clone, Copy, Debug)]
pub enum Exception {
    /// The steps leave no two nodes running and connected for this long.
    MajorityUnreachable(Duration),
    /// All nodes start at once, on disks that need a second for each flush.
    SlowColdStart,
    /// A disk of a pair cannot store the handover, so the standby must wait and take over.
    PairOnBadDisk,
}

#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
pub enum Rating {
    #[display("met")]
    Met,
    #[display("exception: majority unreachable")]
    MajorityUnreachable,
    #[display("exception: keepalived has two owners")]
    SecondOwner,
    #[display("exception: cold start on slow disks")]
    SlowColdStart,
    #[display("exception: pair with a bad disk")]
    PairOnBadDisk,
    #[display("missed")]
    Missed,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Comparison {
    pub hamesh: Measurement,
    pub keepalived: Measurement,
}

impl Comparison {
    /// An exception excuses an outage only for as long as its cause lasted.
    pub fn rating(&self, exception: Option<Exception>) -> Rating {
        if !self.hamesh.two_owners.is_zero() || self.hamesh.still_down {
            return Rating::Missed;
        }

        let excess = self.excess();
        match exception {
            _ if excess <= TOLERANCE => Rating::Met,
            Some(Exception::MajorityUnreachable(time)) if excess <= time + MAJORITY_RETURN_TIME => {
                Rating::MajorityUnreachable
            }
            Some(Exception::SlowColdStart) if excess <= SLOW_COLD_START_TIME => {
                Rating::SlowColdStart
            }
            Some(Exception::PairOnBadDisk) if self.hamesh.outage <= BAD_DISK_OUTAGE => {
                Rating::PairOnBadDisk
            }
            _ if excess <= self.keepalived.two_owners + TOLERANCE => Rating::SecondOwner,
            Some(_) | None => Rating::Missed,
        }
    }

    /// The measurement that makes a row miss, as a clause.
    pub fn shortfall(&self) -> String {
        if !self.hamesh.two_owners.is_zero() {
            format!(
                "hamesh had two owners for {}",
                seconds(self.hamesh.two_owners)
            )
        } else if self.hamesh.still_down {
            "hamesh did not return to service".to_owned()
        } else {
            format!("hamesh was down {} longer", seconds(self.excess()))
        }
    }

    fn excess(&self) -> Duration {
        self.hamesh.outage.saturating_sub(self.keepalived.outage)
    }
}
