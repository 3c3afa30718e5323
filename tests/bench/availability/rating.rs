//! The measurements of one situation, and the rule that judges them.

use super::situations::{MoveKind, Situation};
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
/// The longest outage of a pair whose holder stops or is in FAULT while a disk is bad: the default
/// lease plus 3 s.
const BAD_DISK_OUTAGE: Duration = Duration::from_millis(5400);

/// The longest wait of an open connection in a handover.
const HANDOVER_WAIT: Duration = Duration::from_secs(1);

/// Replaces a time that only reflects the length of the fault.
const UNTIL_FAULT_END: &str = "until the fault ends";

/// The effects of a gap or a pause besides the outage.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Disruption {
    /// The runs of the notify script on both directors.
    pub transitions: usize,
    /// Whether a busy TCP connection to the holder was reset.
    pub is_reset: bool,
}

/// The longest time without a byte for a client that only receives, and reconnects after a reset.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Wait {
    pub longest: Duration,
    /// False if the client still waited when the measurement ended.
    pub has_ended: bool,
}

impl fmt::Display for Wait {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = if self.has_ended { "" } else { "over " };
        write!(formatter, "{prefix}{}", seconds(self.longest))
    }
}

/// The result of one program in one situation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Measurement {
    /// The total time without replies, for the client that had the most.
    pub outage: Duration,
    /// Whether the service had not returned when the measurement ended. `outage` is then a lower
    /// bound.
    pub still_down: bool,
    /// The part of `outage` after the fault, if a client had no service when the fault ended.
    pub outage_after_fault: Option<Duration>,
    /// The total time in which both directors answered ARP probes for the VIP.
    pub two_owners: Duration,
    #[serde(default)]
    pub two_owners_until_fault_end: bool,
    /// Measured only for gaps and pauses.
    pub disruption: Option<Disruption>,
    /// Measured only with [`Situation::move_kind`].
    pub wait: Option<Wait>,
    /// The idle connections to a guest that still work at the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_connections: Option<usize>,
    /// How often another director began to answer.
    pub takeovers: usize,
    /// Failed commands and unrequested exits, each as a clause.
    pub incidents: Vec<String>,
}

impl Measurement {
    pub fn outage_text(&self) -> String {
        if self.still_down {
            return format!("over {}", seconds(self.outage));
        }
        match self.outage_after_fault {
            None => seconds(self.outage),
            Some(Duration::ZERO) => UNTIL_FAULT_END.to_owned(),
            Some(time) => format!("{UNTIL_FAULT_END}, plus {}", seconds(time)),
        }
    }

    pub fn two_owners_text(&self) -> String {
        if self.two_owners_until_fault_end {
            return UNTIL_FAULT_END.to_owned();
        }
        seconds(self.two_owners)
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let two_owners = self.two_owners_text();
        write!(
            formatter,
            "outage {}, two owners {two_owners}, takeovers {}",
            self.outage_text(),
            self.takeovers
        )
    }
}

/// Only an exact zero is printed as `0`.
fn seconds(time: Duration) -> String {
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
    pub fn rating(&self, situation: &Situation) -> Rating {
        let waits_too_long = self
            .hamesh
            .wait
            .is_some_and(|it| it.longest > HANDOVER_WAIT);
        if !self.hamesh.two_owners.is_zero()
            || self.hamesh.still_down
            || situation
                .max_outage
                .is_some_and(|max| self.hamesh.outage > max)
            || self.has_excess_disruption()
            || self.hamesh.working_connections < self.keepalived.working_connections
            || (waits_too_long && situation.move_kind == Some(MoveKind::Handover))
        {
            return Rating::Missed;
        }

        let excess = self.excess();
        match situation.exception {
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

    /// Whether only hamesh reset the connection, or only hamesh had a transition.
    fn has_excess_disruption(&self) -> bool {
        let Some(hamesh) = self.hamesh.disruption else {
            return false;
        };
        let Some(keepalived) = self.keepalived.disruption else {
            return false;
        };

        (hamesh.is_reset && !keepalived.is_reset)
            || (hamesh.transitions > 0 && keepalived.transitions == 0)
    }

    fn excess(&self) -> Duration {
        self.hamesh.outage.saturating_sub(self.keepalived.outage)
    }
}
