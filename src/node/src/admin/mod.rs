//! Shows the state of a running cluster to the operator, and carries out changes to it.

pub mod api;
pub mod rollout;
pub mod status;
pub mod tie_breaker_choice;
