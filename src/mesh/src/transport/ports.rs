//! The relation between the two UDP ports of a node.

use std::net::SocketAddr;

/// Returns `listen` with the next port. Port 65535 wraps to the unreachable port 0.
pub fn lease_address(listen: SocketAddr) -> SocketAddr {
    SocketAddr::new(listen.ip(), listen.port().wrapping_add(1))
}
