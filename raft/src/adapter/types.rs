//! The type parameters of openraft.

use crate::command::{Command, Outcome};
use openraft::EmptyNode;
use std::fmt;
use std::sync::Arc;

openraft::declare_raft_types!(
    /// Uses the default leader ID, (term, node), which allows successive leaders in one term.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Outcome,
        NodeId = u64,
        Node = EmptyNode,
);

/// A command, with the `Display` implementation that openraft requires.
#[derive(Clone, Debug)]
pub(crate) struct Proposal(pub(crate) Arc<Command>);

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}
