//! The severity of problems and events.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How much attention an event or a problem needs.
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Severity {
    /// Service and redundancy are unaffected.
    Info,
    /// Something has failed, or one more failure would cause an outage.
    Warning,
    /// Clients are not served, or two hosts may serve one VIP.
    Critical,
}
