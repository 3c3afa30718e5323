//! Shows the state of a running cluster to the operator, and carries out changes to it.

#![expect(missing_docs, reason = "an internal crate, with no stable API")]

pub mod api;
pub mod assessment;
pub mod rollout;
pub mod status;
pub mod tie_breaker_choice;
