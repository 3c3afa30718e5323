//! Keeps Raft, the mesh and gossip in line with the list of members.

pub mod departure;
pub(crate) mod manager;
pub(crate) mod peer_list;
pub mod planner;
pub(crate) mod relocation;
