//! This node's participation in the cluster: Raft proposals, requests between members, membership,
//! certificates and the history of events.
//!
//! Most modules reach Raft, the mesh and gossip through a `ClusterHandle`. They change the
//! replicated state through `proposer`, and send the requests in `rpc`, which `rpc_server`
//! dispatches on the receiving node.

pub mod admission;
mod applicants;
mod authorisation;
pub mod ca_rotation;
pub mod certificate;
pub mod client_report;
pub mod delegate;
pub mod durability;
pub mod facts;
pub mod formats;
pub mod handle;
pub mod history;
pub mod leases;
pub mod log_observer;
pub mod lost_changes;
pub mod membership;
pub mod power_fencing;
pub mod proposer;
pub mod quorum;
pub mod refusals;
pub mod registration;
pub mod report;
// Public for the end-to-end test of a hostile witness.
#[doc(hidden)]
pub mod rpc;
pub mod rpc_server;
pub mod settings;
pub mod stored_members;
mod third_member;
pub mod timestamp;
pub mod token_defect;
