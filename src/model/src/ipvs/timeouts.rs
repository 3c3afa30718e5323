//! The idle timeouts of connections, which apply to a whole network namespace.

use std::time::Duration;

/// Idle timeouts in whole seconds. Zero keeps the kernel's current value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IpvsTimeouts {
    /// For established TCP connections.
    pub tcp: Duration,
    /// For TCP connections after a FIN.
    pub tcp_fin: Duration,
    /// For UDP flows.
    pub udp: Duration,
}
