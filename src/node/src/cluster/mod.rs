//! This node's participation in the cluster: Raft proposals, requests between members, membership,
//! certificates and the history of events.
//!
//! Most modules reach Raft, the mesh and gossip through a `ClusterHandle`. They change the
//! replicated state through `proposer`, and send the requests in `rpc`, which `rpc_server`
//! dispatches on the receiving node.

pub(crate) mod admission;
mod applicants;
mod authorisation;
pub(crate) mod ca_rotation;
pub(crate) mod certificate;
pub(crate) mod delegate;
pub(crate) mod durability;
pub(crate) mod facts;
pub(crate) mod formats;
pub(crate) mod handle;
pub mod history;
pub(crate) mod leases;
pub(crate) mod log_observer;
pub(crate) mod lost_changes;
pub(crate) mod membership;
pub mod power_fencing;
pub(crate) mod proposer;
pub(crate) mod quorum;
pub(crate) mod refusals;
pub(crate) mod registration;
pub mod report;
// Public for the end-to-end test of a hostile witness.
#[doc(hidden)]
pub mod rpc;
pub(crate) mod rpc_server;
pub(crate) mod settings;
pub(crate) mod stored_members;
mod third_member;
pub(crate) mod timestamp;
pub(crate) mod token_defect;
