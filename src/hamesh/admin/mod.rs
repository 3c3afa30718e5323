//! Shows the state of a running cluster to the operator, and carries out changes to it.

pub(crate) mod api;
pub(crate) mod rollout;
pub(crate) mod status;
