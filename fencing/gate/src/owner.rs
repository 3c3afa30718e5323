//! The socket that owns the gate's tables, in a form that other processes can keep.

use super::error::GateError;
use super::netlink::NftSocket;
use rustix::net::{AddressFamily, netlink, sockopt};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// A netlink socket for [`Gate::acquire_with`](crate::Gate::acquire_with).
///
/// Since Linux 6.9, only this socket can change the tables of that gate, for as long as any process
/// has a descriptor for it. A copy in another process therefore protects the gate of a killed
/// daemon.
///
/// All copies share one receive queue, so this type neither sends nor receives. Only the process
/// that holds the lock does.
#[derive(Debug)]
pub struct OwnerSocket(OwnedFd);

impl OwnerSocket {
    /// Opens a socket in the current network namespace.
    ///
    /// The kernel requires `CAP_NET_ADMIN` of both this process and each later sender.
    pub fn open() -> Result<Self, GateError> {
        Ok(Self(NftSocket::open_for_gate()?.into_descriptor()))
    }

    /// Wraps a copy of the socket that another process has opened. Fails if `descriptor` is not a
    /// netfilter socket.
    pub fn from_descriptor(descriptor: OwnedFd) -> io::Result<Self> {
        if sockopt::socket_domain(&descriptor)? != AddressFamily::NETLINK
            || sockopt::socket_protocol(&descriptor)? != Some(netlink::NETFILTER)
        {
            return Err(io::Error::other("the descriptor is not a netfilter socket"));
        }

        Ok(Self(descriptor))
    }

    /// Duplicates the descriptor. The copy is closed on `exec`.
    pub fn copy_descriptor(&self) -> io::Result<OwnedFd> {
        self.0.try_clone()
    }
}

impl AsFd for OwnerSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
