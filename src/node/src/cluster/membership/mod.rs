//! Keeps Raft, the mesh and gossip in line with the list of members.
//!
//! [`manager`] adjusts Raft's voters and learners, and [`peer_list`] updates the mesh and gossip.
//! [`relocation`] supplies the addresses that members have not been able to register yet, and
//! [`discovery`] searches for them.

pub(crate) mod discovery;
pub(crate) mod manager;
pub(crate) mod peer_list;
pub(crate) mod relocation;
