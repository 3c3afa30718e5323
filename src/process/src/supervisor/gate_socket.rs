//! Keeps the socket that owns the gate's tables open while processes come and go.
//!
//! Other processes cannot flush the tables while any copy of the socket is open. The supervisor
//! passes a copy to each daemon, and another to systemd's descriptor store. The next supervisor
//! [inherits](super::inherited) the socket.
//!
//! systemd closes its copy when the unit stops or fails, so that `hamesh remove-gate` can remove
//! the gate.

use super::systemd;
use hamesh_gate::OwnerSocket;
use hamesh_kernel::inherit;
use hamesh_state::command::Role;
use std::os::fd::{AsFd, OwnedFd};

/// The name of the socket in the descriptor store.
const STORED_NAME: &str = "gate";

/// Returns the socket of the previous supervisor, or else opens and stores a new one. Returns
/// `None` on a witness, and if no socket can be opened.
///
/// Call this in the configured network namespace.
pub fn establish(role: Role, inherited: Vec<OwnedFd>) -> Option<OwnerSocket> {
    let inherited: Vec<_> = inherited
        .into_iter()
        .filter_map(|descriptor| OwnerSocket::from_descriptor(descriptor).ok())
        .collect();
    let has_inherited = !inherited.is_empty();
    if role == Role::Director
        && let Some(socket) = inherited.into_iter().find(is_in_current_namespace)
    {
        return Some(socket);
    }

    // The role or the namespace has changed. The stored socket would keep the old gate from being
    // removed, and the old namespace from being deleted.
    if has_inherited && let Err(error) = systemd::remove_descriptor(STORED_NAME) {
        tracing::warn!(%error, "cannot remove the gate's previous socket from systemd");
    }

    match role {
        Role::Director => open_and_store(),
        Role::Witness => None,
    }
}

/// Returns `false` if the kernel cannot report a socket's namespace. Such a kernel has no owned
/// tables either, so replacing the socket loses nothing.
fn is_in_current_namespace(socket: &OwnerSocket) -> bool {
    inherit::is_in_current_namespace(socket.as_fd()).unwrap_or(false)
}

fn open_and_store() -> Option<OwnerSocket> {
    // The daemon then tries for itself, and reports the cause if it fails too.
    let socket = OwnerSocket::open().ok()?;

    if let Err(error) = systemd::store_descriptor(STORED_NAME, socket.as_fd()) {
        tracing::warn!(%error, "cannot store the gate's socket in systemd");
    }
    Some(socket)
}
