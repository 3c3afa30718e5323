//! The parameters, states, events and actions of a virtual router.

use super::advert::Advert;
use super::mismatch::{IncompatibleAdvert, Mismatch};
use super::protocol::{LegacyPeers, Version};
use super::schedule::Schedule;
use super::timing::Timing;
use derive_more::Display;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder::ConfirmedHolder;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// The configuration of a router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameters {
    /// Whether the router sends advertisements. It is false for VIPs that are announced as host
    /// routes, whose router is elected by the lease alone.
    pub advertises: bool,
    /// The VRRP version.
    pub version: Version,
    /// The effective priority, 1 to 255.
    pub priority: u8,
    /// The advertisement interval.
    pub interval: Duration,
    /// Whether to take over from a MASTER with a lower priority.
    pub preempt: bool,
    /// The external routers that take part in the election.
    pub legacy_peers: LegacyPeers,
    /// The source address of advertisements (link-local for IPv6), which breaks priority ties.
    pub source: IpAddr,
    /// The delays and announcement settings.
    pub timing: Timing,
}

/// The states of RFC 9568 section 6.3, plus CLAIMING and keepalived's FAULT.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
#[display("{}", self.kind())]
pub enum State {
    /// Not started, or stopped.
    Init,
    /// Monitoring the MASTER.
    Backup {
        /// The expiry of the master down timer (`Active_Down_Timer` in RFC 9568), or the end of the
        /// startup delay.
        master_down_deadline: LeaseInstant,
        /// Determines whether the lease is requested.
        substate: BackupState,
    },
    /// Elected by VRRP and waiting for the lease.
    Claiming,
    /// Holding the lease and serving the VIPs.
    Master(Schedule),
    /// Ineligible, for example because the link or a tracked object is down.
    Fault {
        /// The router was MASTER, and sends priority 0 once it has stopped serving the VIPs.
        resign_pending: bool,
    },
}

impl State {
    /// The external router that a BACKUP follows.
    pub fn followed_master(self) -> Option<IpAddr> {
        if let Self::Backup {
            substate: BackupState::Following(master),
            ..
        } = self
        {
            Some(master)
        } else {
            None
        }
    }

    /// The state without its timers.
    pub fn kind(self) -> StateKind {
        match self {
            Self::Init => StateKind::Init,
            Self::Backup { .. } => StateKind::Backup,
            Self::Claiming => StateKind::Claiming,
            Self::Master(_) => StateKind::Master,
            Self::Fault { .. } => StateKind::Fault,
        }
    }

    /// Whether the router is a BACKUP that does not know yet whether there is a MASTER.
    pub fn is_listening(self) -> bool {
        matches!(
            self,
            Self::Backup {
                substate: BackupState::Listening,
                ..
            }
        )
    }

    /// Whether the router is a BACKUP that listens for a MASTER or follows an external one. Only
    /// such a router can become a candidate through [`Event::HolderConfirmed`].
    pub fn awaits_member(self) -> bool {
        matches!(
            self,
            Self::Backup {
                substate: BackupState::Listening | BackupState::Following(_),
                ..
            }
        )
    }
}

/// A [`State`] without its timers, for status output.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[expect(missing_docs, reason = "the variants are those of `State`")]
#[display(rename_all = "UPPERCASE")]
pub enum StateKind {
    Init,
    Backup,
    Claiming,
    Master,
    Fault,
}

/// The substates of BACKUP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupState {
    /// The startup delay is running. Advertisements are ignored.
    StartupDelay,
    /// Waiting to learn whether an external router is MASTER. An advertisement from a member ends
    /// the wait early.
    Listening,
    /// The external router at this address is MASTER. The lease is not requested until that router
    /// times out, a member preempts it, or gossip identifies it as a member.
    Following(IpAddr),
    /// The lease is requested, so that this router can take over as soon as it is free.
    Candidate,
}

/// An input to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The instance starts. If its link is down, [`Event::LinkDown`] must follow.
    Start {
        /// The lease and gate of the previous process are still valid, so the election is skipped.
        resumed: bool,
    },
    /// The deadline of the router was reached.
    Tick,
    /// A valid advertisement for this VRID arrived.
    AdvertisementReceived {
        /// The advertisement.
        advert: Advert,
        /// The source address.
        source: IpAddr,
        /// Whether the sender is a cluster member.
        member: bool,
    },
    /// An external router advertises some of the VIPs, and discards this router's advertisements.
    /// It cannot be preempted, so it takes precedence with any priority.
    IncompatibleAdvertisement {
        /// The advertisement.
        advert: IncompatibleAdvert,
        /// The source address.
        source: IpAddr,
    },
    /// A voter has confirmed that a member holds the lease. A BACKUP then becomes a candidate
    /// without waiting for that member's next advertisement.
    HolderConfirmed {
        /// The member.
        holder: ConfirmedHolder,
        /// The source address of its advertisements, if known.
        source: Option<IpAddr>,
    },
    /// The lease is held and the VIPs are active. A router that is not a
    /// [candidate](Status::candidate) responds with [`Action::ReleaseLease`].
    Granted,
    /// The VIPs are no longer served, because the lease ended or a kernel operation failed.
    Revoked,
    /// The instance became ineligible, for example because its interface lost carrier.
    LinkDown,
    /// The instance is eligible again.
    LinkUp,
    /// The instance stops. Should follow [`Event::Revoked`].
    Stop,
    /// Neighbour caches may be stale, for example after a partition has healed.
    Announce,
    /// Another host has kept a VIP since this time, in spite of the announcements.
    LastingConflict(LeaseInstant),
}

/// An output of the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Become a candidate for the lease. Repeated when [`Status::preempts`] changes.
    RequestLease,
    /// Stop being a candidate.
    WithdrawRequest,
    /// Stop serving the VIPs and release the lease if it is held, then send [`Event::Revoked`].
    ReleaseLease,
    /// Send an advertisement with the current priority.
    SendAdvert,
    /// Send an advertisement with priority 0, so that a BACKUP takes over before its timeout.
    SendPriorityZero,
    /// Announce every VIP this many times, by gratuitous ARP or neighbour advertisement.
    Announce(u8),
}

/// A router outside the cluster that advertised itself as MASTER.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExternalMaster {
    /// The source address of the advertisement.
    pub source: IpAddr,
    /// The advertised priority.
    pub priority: u8,
    /// The advertised interval.
    pub interval: Duration,
    /// False if `legacy_peers` excludes the router from the election.
    pub accepted: bool,
    /// The arrival time of the advertisement.
    pub received_at: LeaseInstant,
    /// Set if the router cannot understand the local one.
    pub mismatch: Option<Mismatch>,
}

/// A snapshot of a router's state and counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// The current state.
    pub state: State,
    /// Whether the router requests or holds the lease.
    pub candidate: bool,
    /// Whether the router would now take over from a MASTER with a lower priority.
    pub preempts: bool,
    /// Whether preemption is held back by a `preempt_delay` that has not started yet.
    pub preempt_delay_pending: bool,
    /// Advertisements sent, including those with priority 0.
    pub sent: u64,
    /// Valid advertisements received.
    pub received: u64,
    /// Valid advertisements that were ignored because of their source address.
    pub ignored: u64,
    /// When another router last advertised as MASTER, unless it has resigned since.
    pub advertised_at: Option<LeaseInstant>,
    /// The source address of the last advertisement from another router.
    pub advertised_by: Option<IpAddr>,
    /// The most recent external MASTER.
    pub external_master: Option<ExternalMaster>,
}

impl Status {
    /// The external router that this BACKUP follows.
    pub fn followed_router(&self) -> Option<ExternalMaster> {
        self.external_master
            .filter(|master| self.state.followed_master() == Some(master.source))
    }
}
