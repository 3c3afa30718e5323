//! Why grants end.
//!
//! The node that decides to end a grant writes its reason into the log entry, and
//! [`crate::state::State::release_cause`] returns it afterwards. Recorded causes explain events to
//! operators, and no decision may depend on them.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Why a holder lost a group.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReleaseCause {
    /// An operator pinned the group to another node.
    #[display("pinned to another node")]
    Pinned,
    /// An operator drained the holder.
    #[display("drained")]
    Drained,
    /// A candidate had a higher priority.
    #[display("preempted by priority {successor}")]
    Preempted {
        /// The priority of the holder when the leader decided.
        holder: u8,
        /// The priority of the candidate at that time.
        successor: u8,
    },
    /// The holder requested a transfer by lowering its priority to 0.
    #[display("priority 0")]
    PriorityZero,
    /// The other directors could not reach the holder on the group's LAN.
    #[display("unreachable on the LAN")]
    LanUnreachable,

    /// An instance of the group entered FAULT.
    #[display("FAULT ({_0})")]
    Fault(Fault),
    /// The holder could not add the addresses, program IPVS or open the gate.
    #[display("claim failed")]
    ClaimFailed,
    /// The holder followed a VRRP router outside the cluster.
    #[display("yielded to {source}")]
    ExternalMaster {
        /// The source address of the router's advertisements.
        source: IpAddr,
        /// The priority that it advertised.
        priority: u8,
    },
    /// A reload removed the group, or changed it in a way that needs a new grant.
    #[display("reconfigured")]
    Reconfigured,
    /// The grant arrived, or survived a restart, while the holder did not request the group.
    #[display("not requested")]
    NotRequested,
    /// The holder exchanged a token that it could not use for a newer one.
    #[display("token exchanged")]
    TokenExchanged,

    /// The holder's process stopped on request.
    #[display("stopped")]
    Stopped,
    /// A new process on the holder could not resume the session.
    #[display("restarted")]
    Restarted,
    /// The holder replaced a session that it had failed to renew.
    #[display("renewal failed")]
    RenewalFailed,
    /// The leader fenced the holder's session.
    #[display("fenced ({_0})")]
    Fenced(FenceCause),
}

/// Why an instance is in FAULT.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[display(rename_all = "snake_case")]
pub enum Fault {
    /// An interface is down, missing or without an address.
    LinkDown,
    /// The interface is not connected to the LAN of the other directors.
    OffLan,
    /// A tracker without a weight has failed.
    Tracker,
    /// The health checks of the instance's services have no result yet.
    ServicesPending,
    /// An operator has stopped `keepalived.service`, which stands for this director.
    OutOfService,
}

/// Why the leader fenced a session.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[display(rename_all = "snake_case")]
pub enum FenceCause {
    /// The renewals of the session stopped reaching a quorum.
    Idle,
    /// The session did not act on a grant or a transfer in time, although it had missed no renewal.
    Lagging,
}
