//! Distinguishes the failures that need an operator from those that a restart may resolve.

use crate::failover::FailoverError;
use hamesh_config::ConfigErrors;
use hamesh_gate::GateError;
use hamesh_mesh::pki::identity::IdentityError;
use hamesh_raft::StoreError;
use std::io::ErrorKind::PermissionDenied;

/// Why the daemon has exited.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The cluster does not accept this node.
    #[error("the cluster refused this node: {0}")]
    Refused(String),
    /// The configuration, the data directory or the host must be changed before the daemon can run.
    #[error("{0:#}")]
    Unusable(anyhow::Error),
    /// Another start may succeed.
    #[error("{0:#}")]
    Transient(anyhow::Error),
}

impl DaemonError {
    pub(super) fn map_message(self, map: fn(String) -> String) -> Self {
        match self {
            Self::Refused(reason) => Self::Refused(map(reason)),
            Self::Unusable(error) => Self::Unusable(anyhow::Error::msg(map(format!("{error:#}")))),
            Self::Transient(error) => {
                Self::Transient(anyhow::Error::msg(map(format!("{error:#}"))))
            }
        }
    }
}

impl From<anyhow::Error> for DaemonError {
    /// An unknown error counts as transient, because a needless restart does less harm than a
    /// missing one.
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(classified) => classified,
            Err(error) if is_permanent(&error) => Self::Unusable(error),
            Err(error) => Self::Transient(error),
        }
    }
}

fn is_permanent(error: &anyhow::Error) -> bool {
    use FailoverError::{Gate, GuardUnsupported, OtherMaster};
    use IdentityError::{Corrupt, Exposed, NotAMember};

    error.is::<ConfigErrors>()
        || matches!(
            error.downcast_ref(),
            Some(NotAMember(_) | Exposed { .. } | Corrupt { .. })
        )
        || matches!(
            error.downcast_ref(),
            Some(StoreError::UnsupportedVersion { .. })
        )
        || matches!(
            error.downcast_ref(),
            Some(OtherMaster(_) | GuardUnsupported | Gate(GateError::NoNfTables))
        )
        || matches!(
            error.downcast_ref(),
            Some(Gate(GateError::Io { source, .. })) if source.kind() == PermissionDenied
        )
}
