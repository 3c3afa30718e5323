//! Distinguishes the failures that need an operator from those that a restart may resolve.

use hamesh_config::ConfigErrors;
use hamesh_gate::GateError;
use hamesh_mesh::pki::identity::IdentityError;
use hamesh_node::failover::FailoverError;
use hamesh_node::host::privsep::display_with_paths;
use hamesh_raft::StoreError;
use std::io::ErrorKind::PermissionDenied;

/// The daemon's exit code after a [`DaemonError::Transient`]. The supervisor then starts it again.
pub const TRANSIENT_EXIT_CODE: u8 = 1;

/// Why the daemon has exited.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The cluster does not accept this node.
    #[error("the cluster refused this node: {}", display_with_paths(.0))]
    Refused(String),
    /// The configuration, the data directory or the host must be changed before the daemon can run.
    #[error("{}", display_with_paths(.0))]
    Unusable(anyhow::Error),
    /// Another start may succeed.
    #[error("{}", display_with_paths(.0))]
    Transient(anyhow::Error),
}

impl From<anyhow::Error> for DaemonError {
    /// Classifies `error`. An unknown error counts as transient, because a needless restart does
    /// less harm than a missing one.
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(classified) => classified,
            Err(error) if is_permanent(&error) => Self::Unusable(error),
            Err(error) => Self::Transient(error),
        }
    }
}

/// Whether `error` will recur until an operator changes the configuration, the data or the host.
fn is_permanent(error: &anyhow::Error) -> bool {
    let is_identity_unusable = matches!(
        error.downcast_ref(),
        Some(
            IdentityError::NotAMember(_)
                | IdentityError::Exposed { .. }
                | IdentityError::Corrupt { .. }
        )
    );
    let is_store_unsupported = matches!(
        error.downcast_ref(),
        Some(StoreError::UnsupportedVersion { .. })
    );
    let is_host_unsuitable = error.downcast_ref().is_some_and(is_caused_by_host);

    error.is::<ConfigErrors>() || is_identity_unusable || is_store_unsupported || is_host_unsuitable
}

/// Whether `error` shows another MASTER on this host, or a missing kernel feature or capability.
fn is_caused_by_host(error: &FailoverError) -> bool {
    if let FailoverError::Gate(GateError::Io { cause, .. }) = error {
        return cause.kind() == PermissionDenied;
    }

    matches!(
        error,
        FailoverError::OtherMaster(_) | FailoverError::Gate(GateError::NoNfTables)
    )
}
