//! The fields of `hamesh status --json` that tests use.

use super::GROUP;
use anyhow::{Context, Result};
use serde::Deserialize;

/// The status as one node reports it.
#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    /// Quorum and leadership.
    pub cluster: ClusterStatus,
    /// The cluster's members.
    pub nodes: Vec<NodeStatus>,
    /// The VIP groups.
    pub vips: Vec<VipStatus>,
    /// Conditions that need an operator's attention.
    pub warnings: Vec<String>,
}

/// The `cluster` object.
#[derive(Clone, Debug, Deserialize)]
pub struct ClusterStatus {
    /// Whether the node reaches a quorum.
    pub quorum: bool,
    /// How many more voters can fail. `None` if too few are in service already.
    pub failure_margin: Option<usize>,
    /// The Raft leader's name.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// The index of the last log entry that the node has applied.
    pub applied: u64,
}

/// An entry of `nodes`.
#[derive(Clone, Debug, Deserialize)]
pub struct NodeStatus {
    /// The member's name.
    pub name: String,
    /// Whether the reporting node can reach the member.
    pub reachable: bool,
    /// Whether the reporting node can also reach the member's lease port.
    pub lease_port_reachable: bool,
    /// Why the member is unreachable or cannot vote.
    pub reason: Option<String>,
    /// Whether the member counts towards the quorum.
    pub voter: bool,
    /// The number of times that the member's daemon has started.
    pub incarnation: u64,
    /// The links between the reporting node and the member.
    pub links: Vec<LinkStatus>,
}

/// An entry of `nodes[].links`.
#[derive(Clone, Debug, Deserialize)]
pub struct LinkStatus {
    /// Whether the reporting node receives from the member on this link.
    pub up: bool,
}

/// An entry of `vips`.
#[derive(Clone, Debug, Deserialize)]
pub struct VipStatus {
    /// The group's name.
    pub name: String,
    /// The sync group whose lease it shares.
    pub sync: Option<String>,
    /// The VRRP state of the reporting node.
    pub state: String,
    /// The holder's name.
    pub holder: Option<String>,
    /// The heir's name.
    pub heir: Option<String>,
    /// The holder's fencing token.
    pub token: Option<u64>,
    /// The session that holds the lease.
    pub session: Option<u64>,
    /// The state of the reporting node's gate, such as `open`.
    pub gate: String,
    /// The addresses in the lease, or the configured addresses if there is no lease.
    pub addresses: Vec<String>,
    /// The directors that could hold the group.
    pub candidates: Vec<CandidateStatus>,
}

/// An entry of a VIP group's `candidates`.
#[derive(Clone, Debug, Deserialize)]
pub struct CandidateStatus {
    /// The director's name.
    pub node: String,
}

impl Status {
    /// The incarnation of the member `name`.
    ///
    /// # Errors
    /// There is no such member.
    pub fn incarnation(&self, name: &str) -> Result<u64> {
        let node = self.nodes.iter().find(|node| node.name == name);
        Ok(node
            .with_context(|| format!("{name} is not a member"))?
            .incarnation)
    }

    /// The status of the VIP group [`GROUP`].
    #[must_use]
    pub fn vip(&self) -> Option<&VipStatus> {
        self.vips.iter().find(|vip| vip.name == GROUP)
    }
}
