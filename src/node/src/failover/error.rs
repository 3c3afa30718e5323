//! The error type of this module.

use hamesh_balancer::lvs::LvsError;
use hamesh_director::ReloadError;
use hamesh_gate::GateError;
use hamesh_kernel::KernelError;
use hamesh_mesh::transport::BindError;
use hamesh_model::address::Vip;
use std::fmt::Display;
use std::io;
use std::net::IpAddr;

/// A failure to start, reconfigure or clean up a director.
#[derive(Debug, thiserror::Error)]
pub enum FailoverError {
    /// A system call failed. The string names the operation.
    #[error("cannot {0}: {1}")]
    Io(String, io::Error),
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error(transparent)]
    Gate(#[from] GateError),
    #[error(transparent)]
    Lvs(#[from] LvsError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Reload(#[from] ReloadError),
    #[error(
        "{0} is already on this host, and another process has a VRRP socket open. Stop \
         keepalived first. If keepalived is not running, run `ip address del {0} dev INTERFACE`"
    )]
    OtherMaster(Vip),
    #[error(
        "{address} is this host's own address on {device}, so it cannot become a VIP. Choose \
         another address, or remove it from {device} first"
    )]
    AddressTaken { address: IpAddr, device: String },
    #[error(
        "the interface {0} already exists and hamesh did not create it. Give the virtual MAC \
         device another name"
    )]
    DeviceTaken(String),
    #[error("the lease thread has stopped")]
    Stopped,
}

impl FailoverError {
    /// Returns a function for `map_err` that builds [`Self::Io`]. `operation` completes the
    /// sentence "cannot ...".
    pub(super) fn io(operation: impl Display) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::Io(operation.to_string(), cause)
    }

    /// Whether a socket has failed because of its interface. A missing capability affects all.
    pub(super) fn is_socket_failure(&self) -> bool {
        matches!(self, Self::Io(_, cause) if cause.kind() != io::ErrorKind::PermissionDenied)
    }

    /// Wraps a failure to connect to route netlink.
    pub(super) fn netlink(cause: io::Error) -> Self {
        Self::io("open a route netlink socket")(cause)
    }
}
