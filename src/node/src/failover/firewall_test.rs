//! Sends datagrams to the node's own address, to find out whether its firewall drops all IP traffic.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, UdpSocket};

/// A socket that is connected to itself, and is opened at its first use.
pub(super) struct FirewallTest {
    address: IpAddr,
    socket: Option<UdpSocket>,
}

impl FirewallTest {
    pub(super) fn new(address: IpAddr) -> Self {
        Self {
            address,
            socket: None,
        }
    }

    /// Sends a datagram, and returns whether any has arrived since the previous call.
    ///
    /// A test that cannot be made counts as passed, for example after the address was deleted.
    pub(super) fn run(&mut self) -> bool {
        match self.exchange() {
            Ok(has_arrived) => has_arrived,
            // The kernel reports this for a rule in an output chain.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => false,
            Err(error) => {
                tracing::debug!(%error, "cannot test the firewall");
                self.socket = None;
                true
            }
        }
    }

    fn exchange(&mut self) -> io::Result<bool> {
        let socket = match &self.socket {
            Some(socket) => socket,
            None => self.socket.insert(open_socket(self.address)?),
        };
        socket.send(&[])?;

        let mut has_arrived = false;
        while socket.recv(&mut []).is_ok() {
            has_arrived = true;
        }
        Ok(has_arrived)
    }
}

fn open_socket(address: IpAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((address, 0))?;
    socket.connect(socket.local_addr()?)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
