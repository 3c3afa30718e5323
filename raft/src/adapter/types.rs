//! The type parameters of openraft.

use derive_more::Display;
use hamesh_state::command::{Command, Outcome};
use openraft::EmptyNode;
use std::sync::Arc;

openraft::declare_raft_types!(
    /// The types that openraft works with.
    ///
    /// The leader ID is the default, (term, node), which allows successive leaders in one term.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Outcome,
        NodeId = u64,
        Node = EmptyNode,
);

/// A command, with the `Display` implementation that openraft requires.
#[derive(Clone, Debug, Display)]
#[display("{_0:?}")]
pub(crate) struct Proposal(pub(crate) Arc<Command>);
