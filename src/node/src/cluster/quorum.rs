//! Decides whether the nodes that this node is connected to are a majority of the voters.

use hamesh_mesh::transport::PeerConnectivity;
use hamesh_state::LogFault;
use hamesh_state::command::NodeId;
use hamesh_state::membership::{Membership, VoterSummary};
use std::collections::{BTreeMap, BTreeSet};

/// The nodes that can take part in a quorum with the local node.
pub struct Participants {
    /// The local node and its connected peers, except those that are rejoining.
    pub nodes: BTreeSet<NodeId>,
    /// The only voter, if it is another node and not among `nodes`.
    pub absent_sole_voter: Option<NodeId>,
    membership: Membership,
}

impl Participants {
    /// `membership` is the latest one in the local log. `log_fault` is set while the local node is
    /// rejoining.
    pub fn new(
        local: NodeId,
        log_fault: Option<LogFault>,
        membership: Membership,
        peers: &BTreeMap<NodeId, PeerConnectivity>,
    ) -> Self {
        let mut nodes = PeerConnectivity::participating_peers(peers);
        if log_fault.is_none() {
            nodes.insert(local);
        }

        let absent_sole_voter = find_sole_voter(&membership, peers)
            .filter(|voter| *voter != local && !nodes.contains(voter));

        Self {
            nodes,
            absent_sole_voter,
            membership,
        }
    }

    /// Whether all participants together are a quorum.
    pub fn have_majority(&self) -> bool {
        self.is_quorum(&self.nodes)
    }

    /// Whether `nodes` include a quorum of the voters.
    pub fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.absent_sole_voter.is_none() && self.membership.is_quorum(nodes)
    }

    /// How many of `nodes` can fail without ending their quorum. `None` if they have none.
    pub fn failure_margin(&self, nodes: &BTreeSet<NodeId>) -> Option<usize> {
        if self.absent_sole_voter.is_some() {
            return None;
        }
        self.membership.failure_margin(nodes)
    }
}

/// Returns the voter, if there is only one according to the latest known membership.
///
/// A peer that stopped later than this node may know a later membership than the `local` one.
fn find_sole_voter(
    local: &Membership,
    peers: &BTreeMap<NodeId, PeerConnectivity>,
) -> Option<NodeId> {
    let known = peers.values().filter_map(|peer| peer.outgoing?.voters);
    let later = known
        .filter(|voters| voters.position() > (local.leadership, local.index))
        .max_by_key(VoterSummary::position);
    later.or(local.summary())?.sole_voter
}
