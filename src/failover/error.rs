//! The error type of this module.

use crate::director::ReloadError;
use crate::kernel::KernelError;
use crate::lvs::LvsError;
use crate::mesh::transport::BindError;
use crate::model::address::Vip;
use hamesh_fencing::gate::GateError;
use std::fmt::Display;
use std::io;

/// A failure to start, reconfigure or clean up a director.
#[derive(Debug, thiserror::Error)]
pub enum FailoverError {
    /// A system call failed. The string describes the operation.
    #[error("cannot {0}: {1}")]
    Io(String, io::Error),
    /// An address, route or device could not be changed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The gate could not be changed.
    #[error(transparent)]
    Gate(#[from] GateError),
    /// IPVS could not be set up.
    #[error(transparent)]
    Lvs(#[from] LvsError),
    /// The lease port could not be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The director rejected a configuration.
    #[error(transparent)]
    Reload(#[from] ReloadError),
    /// Another VRRP daemon on this host appears to be MASTER for this VIP.
    #[error(
        "{0} is already on this host, and another process has a VRRP socket open. Stop keepalived first, or set \
         `guard = true` in [node]. If keepalived is not running, run `ip address del {0} dev INTERFACE`"
    )]
    OtherMaster(Vip),
    /// The kernel has no nftables egress hook.
    #[error(
        "guard mode needs Linux 5.16 or newer: this kernel cannot block keepalived's gratuitous ARP. keepalived is left \
         unguarded"
    )]
    GuardUnsupported,
    /// The lease thread has exited.
    #[error("the lease thread has stopped")]
    Stopped,
}

impl FailoverError {
    /// For `map_err`. `operation` completes the sentence "cannot ...".
    pub(super) fn io(operation: impl Display) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::Io(operation.to_string(), cause)
    }

    pub(super) fn netlink(cause: io::Error) -> Self {
        Self::io("open a route netlink socket")(cause)
    }
}
