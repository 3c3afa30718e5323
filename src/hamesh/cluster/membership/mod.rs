//! Keeps Raft, the mesh and gossip in line with the list of members.

pub(crate) mod manager;
pub(crate) mod peer_list;
pub(crate) mod relocation;
