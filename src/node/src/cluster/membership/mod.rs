//! Keeps Raft, the mesh and gossip in line with the list of members.
//!
//! [`manager`] adjusts Raft's voters and learners, and [`peer_list`] updates the mesh and gossip.
//! [`relocation`] supplies the addresses that members have not been able to register yet, and
//! [`discovery`] searches for them.

pub mod discovery;
pub mod manager;
pub mod peer_list;
pub mod relocation;
