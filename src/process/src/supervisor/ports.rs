//! Keeps the node's ports bound while processes come and go.
//!
//! Any local user can bind a free port above 1023, which would keep the next daemon from starting.
//! The supervisor therefore binds the sockets itself, and passes a copy to each daemon. It never
//! reads from them. systemd keeps another copy while the unit restarts.

use super::systemd;
use hamesh_kernel::inherit;
use hamesh_kernel::thread::lock;
use hamesh_node::host::privsep::Port;
use socket2::{Socket, Type};
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Mutex;

/// The most sockets that are kept, which is more than any configuration needs. Together with the
/// gate's socket, they fit the unit's `FileDescriptorStoreMax=32`.
const MAX_SOCKETS: usize = 31;

/// The bound sockets. All methods block if systemd does not read its notifications.
#[derive(Default)]
pub struct Ports(Mutex<Vec<Socket>>);

impl Ports {
    /// Keeps those `inherited` sockets that belong to the current network namespace.
    ///
    /// Kernels before 5.14 cannot report a socket's namespace. The sockets are then kept, unless
    /// the configuration `has_namespace`.
    pub fn new(inherited: Vec<Socket>, has_namespace: bool) -> Self {
        let is_usable = |socket: &Socket| {
            inherit::is_in_current_namespace(socket.as_fd()).unwrap_or(!has_namespace)
        };

        let ports = Self(Mutex::new(inherited));
        ports.close_all_except(is_usable);
        ports
    }

    /// Returns a copy of the socket for `port`, and binds that first if necessary.
    pub fn bind(&self, port: Port) -> io::Result<OwnedFd> {
        let mut sockets = lock(&self.0);
        if let Some(socket) = sockets.iter().find(|socket| port.is_bound_by(socket)) {
            return Ok(socket.try_clone()?.into());
        }

        let socket = port.bind()?;
        // For port 0, the kernel has chosen a number that no daemon will request again.
        if port.is_bound_by(&socket) && sockets.len() < MAX_SOCKETS {
            if let Err(error) = systemd::store_descriptor(&stored_name(&socket), socket.as_fd()) {
                tracing::warn!(%error, address = %port.address, "cannot store a socket in systemd");
            }
            sockets.push(socket.try_clone()?);
        }
        Ok(socket.into())
    }

    /// Closes the sockets of all ports other than the `needed` ones.
    pub fn retain(&self, needed: &[Port]) {
        self.close_all_except(|socket| needed.iter().any(|port| port.is_bound_by(socket)));
    }

    /// Returns a copy of each socket, for the next supervisor.
    pub fn copy_descriptors(&self) -> io::Result<Vec<OwnedFd>> {
        let sockets = lock(&self.0);
        sockets
            .iter()
            .map(|socket| Ok(socket.try_clone()?.into()))
            .collect()
    }

    fn close_all_except(&self, is_kept: impl Fn(&Socket) -> bool) {
        for socket in lock(&self.0).extract_if(.., |socket| !is_kept(socket)) {
            if let Err(error) = systemd::remove_descriptor(&stored_name(&socket)) {
                tracing::warn!(%error, "cannot remove a socket from systemd");
            }

            // systemd closes its copy later, but the API may need the port at once for another
            // address.
            if socket.r#type().is_ok_and(|kind| kind == Type::STREAM) {
                socket.shutdown(Shutdown::Both).ok();
            }
        }
    }
}

/// The name of `socket` in systemd's descriptor store. The inode identifies it in every process.
fn stored_name(socket: &Socket) -> String {
    let inode = rustix::fs::fstat(socket).map_or(0, |status| status.st_ino);
    format!("port-{inode}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_node::host::privsep::{Protocol, bundle, unbundle};
    use std::net::TcpListener;

    #[test]
    fn port_stays_bound_across_daemons_and_supervisors_until_it_is_released() {
        // No other test uses this address.
        let address = TcpListener::bind("127.64.0.3:0")
            .and_then(|listener| listener.local_addr())
            .unwrap();
        let port = Port {
            protocol: Protocol::Http,
            address,
        };
        let is_free = || TcpListener::bind(address).is_ok();

        let first = Ports::default();
        drop(first.bind(port).unwrap());
        assert!(!is_free(), "after the daemon's exit");

        let in_transit = bundle(&first.copy_descriptors().unwrap()).unwrap();
        drop(first);
        assert!(!is_free(), "during a restart in place");

        let inherited = unbundle(in_transit.as_fd()).into_iter().map(Socket::from);
        let second = Ports::new(inherited.collect(), false);
        second.retain(&[port]);
        drop(second.bind(port).unwrap());
        assert!(!is_free());

        second.retain(&[]);
        assert!(is_free());
    }
}
