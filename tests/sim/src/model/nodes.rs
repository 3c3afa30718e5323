//! The directors and voters of the model, and their fixed parameters.

use hamesh_fencing::clock::{LeaseInstant, MAX_CLOSE_DELAY, promise_duration};
use hamesh_fencing::holder::{self, Holder, Identity, LeaseTiming};
use hamesh_fencing::record::LeaseRecord;
use hamesh_fencing::voter::{self, Voter};
use hamesh_state::address::Family;
use hamesh_state::command::{
    Command, FencingToken, GateId, GroupDefinition, Leadership, NodeId, SessionId,
};
use hamesh_state::membership::Membership;
use hamesh_state::state::{Candidate, State};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

/// The unit of time, which is also the renewal interval.
pub const TICK: Duration = Duration::from_millis(100);
pub const LEASE: Duration = Duration::from_millis(200);
pub const VOTERS: usize = 3;
pub const GROUP: &str = "web";

pub fn instant(tick: u32) -> LeaseInstant {
    let uptime = Duration::from_secs(1000) + TICK * tick;
    LeaseInstant::from_parts(uptime, uptime)
}

/// Nodes 1 and 2 are the directors.
pub fn voter_id(voter: usize) -> NodeId {
    NodeId(voter as u64 + 3)
}

/// The membership never changes.
pub fn membership() -> Membership {
    let leadership = Leadership {
        term: 1,
        node: voter_id(0),
    };
    Membership {
        leadership,
        index: 1,
        voter_sets: vec![(0..VOTERS).map(voter_id).collect()],
        learners: BTreeSet::new(),
    }
}

/// A log entry. A leader's first entry has no command.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    pub leadership: Leadership,
    pub command: Option<Command>,
}

/// A director's lease holder, lease record and gate.
#[derive(Clone, Debug, Hash)]
pub struct Director {
    pub holder: Holder,
    pub process: u64,
    pub incarnation: u64,
    pub record: Option<LeaseRecord>,
    /// The log offset that this node has applied.
    pub applied: usize,
    /// The gate's deadline.
    pub armed: Option<LeaseInstant>,
    /// The token under which the gate holds the VIP.
    pub open: Option<FencingToken>,
    /// The sequence number of the latest renewal.
    pub sent: u64,
    /// Proposals in flight. They may never arrive.
    pub proposed: Vec<Command>,
    pub next_failure: Option<Failure>,
}

/// A fencing operation that fails once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Failure {
    WriteRecord,
    CloseGroup,
}

impl Director {
    pub fn new(at: usize) -> Self {
        let mut director = Self {
            holder: Holder::new(identity(at, 1, at as u64 + 1), lease_timing()),
            process: at as u64 + 1,
            incarnation: 1,
            record: None,
            applied: 0,
            armed: None,
            open: None,
            sent: 0,
            proposed: Vec::new(),
            next_failure: None,
        };
        director.campaign(at, instant(0));
        director
    }

    pub fn arm(&mut self, deadline: LeaseInstant) {
        self.armed = Some(deadline);
        if let Some(record) = &mut self.record {
            record.deadline = deadline;
        }
    }

    pub fn take_failure(&mut self, failure: Failure) -> bool {
        self.next_failure.take_if(|next| *next == failure).is_some()
    }

    pub fn campaign(&mut self, at: usize, now: LeaseInstant) {
        let addresses = vec![Ipv4Addr::new(203, 0, 113, 1).into()];
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: 1,
            addresses,
            zones: Vec::new(),
        };
        let priority = if at == 0 { 200 } else { 100 };
        let candidate = Candidate {
            definition,
            priority,
            preempt: false,
        };
        // A new holder has no acks yet, so there are no actions to perform.
        self.holder
            .handle(now, holder::Event::Campaign(GROUP.to_owned(), candidate));
    }
}

pub fn identity(at: usize, incarnation: u64, process: u64) -> Identity {
    Identity {
        node: NodeId(at as u64 + 1),
        incarnation,
        process,
        gate: gate_id(at),
    }
}

pub fn gate_id(at: usize) -> GateId {
    GateId(at as u128 + 1)
}

/// The promise is slightly longer than the lease, so it ends one tick later.
pub fn lease_timing() -> LeaseTiming {
    LeaseTiming {
        ttl: LEASE,
        promise: promise_duration(LEASE, MAX_CLOSE_DELAY),
        renew_interval: TICK,
    }
}

/// A voter and its disk. All positions are log offsets.
#[derive(Clone, Debug, Hash)]
pub struct Member {
    pub log: Vec<Arc<Entry>>,
    pub flushed: usize,
    pub applied: usize,
    pub voter: Voter,
    /// The last entry that the snapshot on disk includes.
    pub snapshot: usize,
    /// The round of the leader's latest unanswered query about each session.
    pub pending_queries: BTreeMap<SessionId, u64>,
}

impl Member {
    /// A voter with a snapshot at the index `base` and an empty log.
    pub fn new(at: usize, base: u64, state: &State) -> Self {
        let voter = start_voter(at, instant(0), base, state);
        Self {
            log: Vec::new(),
            flushed: 0,
            applied: 0,
            voter,
            snapshot: 0,
            pending_queries: BTreeMap::new(),
        }
    }
}

pub fn start_voter(at: usize, now: LeaseInstant, index: u64, state: &State) -> Voter {
    let mut voter = Voter::new(voter_id(at), now);
    voter.handle(now, voter::Event::Applied(index, state, &membership()));
    voter.handle(now, voter::Event::Flushed(index));
    voter
}
