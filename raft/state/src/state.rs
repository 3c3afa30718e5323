//! The replicated state: members, sessions, and the holder of each VIP group.
//!
//! [`State::apply`] is deterministic: it reads no clock, configuration or gossip. The leader
//! chooses each new holder and names it in the command. `apply` only checks that the choice is
//! still valid.

mod apply;
mod cluster;
mod eligibility;
mod error;
mod grants;
mod groups;
mod heirs;
mod invitations;
mod members;
mod merge;
mod releases;
mod revisions;
mod servers;
mod sessions;
mod types;

pub use crate::revision::{Revision, RevisionStatus};
pub use error::CommandError;
pub use heirs::Inheritance;
pub use revisions::Revisions;
pub use types::{
    AppliedFence, Candidate, Cluster, Grant, Group, Invitation, Member, Session, State, Succession,
};

#[cfg(test)]
mod tests;
