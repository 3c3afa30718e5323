//! The notification that the health checks produce for scripts, FIFOs and mail.

use hamesh_config::ScriptCommand;
use serde::{Deserialize, Serialize};

/// A service or one of its real servers went up or down on this director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceChange {
    /// The service in keepalived's notation, such as `[203.0.113.10]:tcp:80`.
    pub service: String,
    /// The real server in the same notation, or `None` if the service itself changed.
    pub server: Option<String>,
    /// The new state.
    pub up: bool,
    /// The script to run.
    pub script: Option<ScriptCommand>,
    /// The text of the mail to send.
    pub mail: Option<String>,
}
