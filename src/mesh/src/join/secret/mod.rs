//! Founds or joins a cluster with a secret that the operator has put on every host.
//!
//! A host that is not a member yet, an *applicant*, surveys the listed hosts with [`meet_peers`].
//! A director of an existing cluster responds with a short-lived token, with which the applicant
//! [joins](super::join) as usual. If all listed hosts are applicants, the lowest director among them
//! founds the cluster after [`collect_promises`]. The module `applicant` has these decisions, and
//! the argument why they found no second cluster.

mod applicant;
mod exchange;
mod key;
mod member;
mod message;
mod promise;
mod rendezvous;

pub use applicant::{Candidacy, Disagreement, Obstacle};
pub use exchange::{ExchangeError, Responder, serve};
pub use key::{ClusterSecret, SecretError};
pub use member::{check_applicant, name_digest};
pub use message::{Refusal, Request, Response, Standing};
pub use promise::Promise;
pub use rendezvous::{Meeting, MeetingError, Rendezvous, collect_promises, meet_peers};
