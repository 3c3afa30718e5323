//! What nodes ask of each other over the mesh, beside Raft's own messages.

use crate::mesh::pki::identity::Peer;
use hamesh_raft::command::{Command, NodeId, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A question from one member to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// To the leader: complete this entry with what only you know, and propose it.
    Propose(Command),
    /// To a voter: the CA's key, for another voter.
    AuthorityKey,
    /// Who the members are.
    Members,
    /// To a voter: a certificate for the asker's own key, by this request (PKCS #10, DER).
    Certificate(Vec<u8>),
    /// To the leader, from a voter: what this member proposes, which does not reach it.
    Carried(NodeId, Command),
}

/// Its answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The entry is applied at this index, and came to this.
    Applied(u64, Outcome),
    /// Ask this one.
    NotLeader(Option<NodeId>),
    /// The CA's key in PEM.
    AuthorityKey(String),
    /// It is not proposed, and why: asking again is of no use.
    Refused(String),
    /// It did not work, and why.
    Failed(String),
    /// The members, as of this applied index.
    Members(u64, BTreeMap<NodeId, Peer>),
    /// A certificate, DER.
    Certificate(Vec<u8>),
}

impl Request {
    /// The longest request or reply, in bytes.
    pub(crate) const LIMIT: usize = 1 << 20;
}
