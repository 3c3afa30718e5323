//! The target of a health check, and the result of one attempt.

use super::encoding::encode_target;
use hamesh_config::{Check, CheckMethod};
use hamesh_gossip::observation::{TargetId, WeightAdjustment};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// A check applied to one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The real server's address and port, unless the check overrides them.
    pub address: SocketAddr,
    /// The method, its timing and its thresholds.
    pub check: Arc<Check>,
}

impl Target {
    /// Applies `check` to the real server at `server`.
    pub fn new(server: SocketAddr, check: Arc<Check>) -> Self {
        let ip = check.connect.address.unwrap_or(server.ip());
        let port = check.connect.port.unwrap_or(server.port());
        Self {
            address: SocketAddr::new(ip, port),
            check,
        }
    }

    /// Returns the identifier under which the directors gossip their results for this target.
    ///
    /// The identifier excludes the source address and port, which differ between directors.
    /// `source_index` numbers the targets that differ only in their source, in configuration order.
    pub(super) fn id(&self, source_index: usize) -> TargetId {
        TargetId::from_description(&encode_target(self.address, &self.check, source_index))
    }

    /// Whether every director runs this check, because it sends no additional traffic.
    pub(super) fn runs_on_every_director(&self) -> bool {
        self.is_local() || matches!(self.check.method, CheckMethod::Bfd(_))
    }

    /// Whether the result applies only to this host, and is therefore not gossiped.
    pub(super) fn is_local(&self) -> bool {
        matches!(
            self.check.method,
            CheckMethod::File { .. } | CheckMethod::Process(_)
        )
    }
}

/// The result and duration of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckReport {
    /// Whether the attempt succeeded, failed or was skipped.
    pub result: CheckResult,
    /// The response time.
    pub elapsed: Duration,
    /// Whether the server was not reached: a connection, a datagram or a BFD session has timed out,
    /// or a route or an ICMP error has rejected it.
    pub is_unreachable: bool,
}

/// The result of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The attempt succeeded. Script and file checks can also adjust the server's weight.
    Up(WeightAdjustment),
    /// The attempt failed or timed out, for the given reason.
    Down(String),
    /// A local problem prevented the attempt. This counts neither for nor against the server.
    Skipped(String),
}
