//! The steps of a search, their limits, and the events that a search must cover.

use super::nodes::{Failure, VOTERS};
use hamesh_state::command::FencingToken;
use std::fmt;

/// A transition of the model. A leading `usize` selects a voter, unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick passes while lb1 is paused.
    Freeze,
    /// A tick passes and lb1 renews its lease, with one outcome per voter.
    Run([Delivery; VOTERS]),
    /// A delayed message arrives: the voter, the renewal's sequence number, and whether the message
    /// is the ack.
    Arrive(usize, u64, bool),
    Append(usize),
    Flush(usize),
    Apply(usize),
    /// A follower replies to the leader's pending queries.
    Report(usize),
    /// A follower installs a snapshot.
    Install(usize),
    /// A follower reboots. If the flag is set, it takes a snapshot first.
    Crash(usize, bool),
    Elect(usize),
    /// The leader fences lb1's session.
    Fence,
    /// lb1 applies one more entry.
    CatchUp,
    /// The leader receives the proposal at this position of lb1's proposals in flight.
    Deliver(usize),
    /// lb1 is killed and restarts.
    Kill,
    /// lb1's next operation of this kind will fail.
    Fail(Failure),
    /// The leader names lb2 as the successor.
    PrepareTransfer,
    /// lb2 receives the message that lb1 has closed its gate.
    TransferReady(FencingToken),
}

/// The outcome of one renewal and its ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    Immediate,
    Lost,
    RenewDelayed,
    AckDelayed,
}

/// How many more times each event may occur on a path.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct FaultBudget {
    /// Delayed messages between lb1 and a voter. Lost messages are not limited.
    pub delays: u8,
    /// Power losses of a voter, which erase its promises and unflushed entries.
    pub crashes: u8,
    pub elections: u8,
    /// Snapshot installations on a follower.
    pub installs: u8,
    /// Fences of lb1's session. Safety must not depend on their reason.
    pub fences: u8,
    /// Log entries that lb1 applies.
    pub catch_ups: u8,
    /// Restarts of lb1 after SIGKILL.
    pub kills: u8,
    /// Planned transfers from lb1 to lb2.
    pub moves: u8,
    /// Failed fencing operations on lb1.
    pub failures: u8,
    /// lb2 is the heir.
    pub heir: bool,
}

impl fmt::Debug for FaultBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            delays,
            crashes,
            elections,
            installs,
            fences,
            catch_ups,
            kills,
            moves,
            failures,
            heir,
        } = self;
        let all = [
            (delays, "delayed messages"),
            (crashes, "crashes"),
            (elections, "elections"),
            (installs, "snapshots installed"),
            (fences, "fences"),
            (catch_ups, "entries for lb1"),
            (kills, "kills"),
            (moves, "moves"),
            (failures, "failed operations"),
            (&u8::from(*heir), "heir"),
        ];
        let parts: Vec<_> = all
            .iter()
            .filter(|(count, _)| **count > 0)
            .map(|(count, name)| format!("{count} {name}"))
            .collect();
        f.write_str(&parts.join(", "))
    }
}

/// An event that must occur in some search. All but the last four count only while lb1's gate is
/// open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CoveragePoint {
    Renewed,
    NoQuorum,
    RenewDelayed,
    AckDelayed,
    Frozen,
    Fenced,
    QueriedBeforeFlush,
    Crashed,
    TailLost,
    FreshSnapshot,
    Installed,
    Elected,
    Truncated,
    FencingFailed,
    Killed,
    Resumed,
    TransferPrepared,
    ClosedByHolder,
    ClosedByTimeout,
    TransferReady,
    TakenOver,
    Inherited,
    NewSession,
}

impl CoveragePoint {
    pub const ALL: [(Self, &'static str); 23] = [
        (Self::Renewed, "lease renewed"),
        (Self::NoQuorum, "renewal without a quorum"),
        (Self::RenewDelayed, "renewal delayed"),
        (Self::AckDelayed, "ack delayed"),
        (Self::Frozen, "holder paused for a tick"),
        (Self::Fenced, "fence committed"),
        (
            Self::QueriedBeforeFlush,
            "voter queried between apply and flush",
        ),
        (Self::Crashed, "voter rebooted"),
        (Self::TailLost, "unflushed entries lost"),
        (Self::FreshSnapshot, "voter started from a recent snapshot"),
        (Self::Installed, "snapshot installed"),
        (Self::Elected, "leader changed"),
        (Self::Truncated, "log truncated"),
        (Self::FencingFailed, "record or gate operation failed"),
        (Self::Killed, "holder killed"),
        (Self::Resumed, "session resumed"),
        (Self::TransferPrepared, "successor named"),
        (Self::ClosedByHolder, "gate closed by the holder"),
        (Self::ClosedByTimeout, "gate closed by its timeout"),
        (Self::TransferReady, "successor received TransferReady"),
        (Self::TakenOver, "lb2 took over"),
        (Self::Inherited, "lb2 served before its promotion"),
        (Self::NewSession, "lb1 opened a new session"),
    ];
}
