//! The lock that permits one director per network namespace.
//!
//! It is an NFLOG group to which nothing logs. A group has one subscriber, belongs to the
//! namespace, and is released when the process exits. Unlike an abstract socket, it needs
//! `CAP_NET_ADMIN`. Unlike an owned table, it exists on all kernels and is not part of a saved
//! ruleset.
//!
//! The lock has a socket of its own, which is never passed to another process. It thereby also
//! decides which process may use the shared [`OwnerSocket`](crate::OwnerSocket).

use super::error::{GateError, LOCK_GROUP};
use super::netlink::{encode, request};
use libc::NETLINK_NETFILTER;
use netlink_packet_core::NLM_F_ACK;
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nflog::{ConfigCmd, ULogMessage};
use netlink_sys::Socket;
use std::io::ErrorKind;

/// Holds the lock until it is dropped.
#[derive(Debug)]
pub(super) struct Lock(#[expect(dead_code, reason = "the subscribed socket is the lock")] Socket);

impl Lock {
    /// Takes the lock, or fails with [`GateError::Locked`] if another process holds it.
    ///
    /// The caller must have `CAP_NET_ADMIN`. The kernel reports both a missing capability and a
    /// group in use as `EPERM`.
    pub(super) fn take() -> Result<Self, GateError> {
        let bind = ULogMessage::Config(vec![ConfigCmd::Bind.into()]);
        let bind = encode(NetfilterProtoFamily::Unspec, LOCK_GROUP, bind, NLM_F_ACK);

        let socket = Socket::new(NETLINK_NETFILTER).map_err(GateError::LockUnavailable)?;
        match request(&socket, &bind) {
            Ok(()) => Ok(Self(socket)),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(GateError::Locked),
            Err(error) => Err(GateError::LockUnavailable(error)),
        }
    }
}
