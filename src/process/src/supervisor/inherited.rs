//! The sockets that one supervisor leaves to the next.
//!
//! A supervisor receives them from systemd's descriptor store, or on its standard input after a
//! restart in place.

use crate::daemon::restart::is_restarted_in_place;
use hamesh_kernel::inherit;
use hamesh_node::host::privsep::unbundle;
use socket2::Socket;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The sockets of the previous supervisor.
#[derive(Default)]
pub struct Inherited {
    /// The UDP and TCP sockets.
    pub ports: Vec<Socket>,
    /// All remaining descriptors. After a restart, these include the netlink socket that owns the
    /// gate's nftables table.
    pub others: Vec<OwnedFd>,
}

impl Inherited {
    /// Takes the descriptors, so that no child inherits them. Call this before starting any
    /// process.
    pub fn take() -> Self {
        let mut descriptors = inherit::take_descriptors();
        if is_restarted_in_place() {
            descriptors.extend(take_from_standard_input().unwrap_or_default());
        }

        let mut inherited = Self::default();
        for socket in descriptors.into_iter().map(Socket::from) {
            let address = socket.local_addr();
            if address.is_ok_and(|address| address.as_socket().is_some()) {
                inherited.ports.push(socket);
            } else {
                inherited.others.push(socket.into());
            }
        }
        inherited
    }
}

/// Returns the descriptors in standard input, and replaces that with `/dev/null`.
fn take_from_standard_input() -> io::Result<Vec<OwnedFd>> {
    let descriptors = unbundle(io::stdin().as_fd());
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    Ok(descriptors)
}
