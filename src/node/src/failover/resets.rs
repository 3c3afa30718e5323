//! Selects and aborts the TCP sockets of a [`Reset`].

use hamesh_director::{Reset, ResetScope};
use hamesh_kernel::address::{Addresses, is_local};
use hamesh_kernel::tcp::{TcpSocket, TcpSockets};
use hamesh_model::address::{Interface, Vip, is_ipv6_link_local};
use hamesh_model::link::LOOPBACK;
use hamesh_model::text::list_first;
use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;
use tokio::runtime::Handle;

/// The time in which a claim completes. A client that reconnects sooner would lose its SYN.
const CLAIM_TIME: Duration = Duration::from_millis(50);
/// How long an expired VIP returns for its resets, if this process dies before it removes the VIP.
const SOURCE_LIFETIME: Duration = Duration::from_secs(1);
/// The same in every network namespace (`LOOPBACK_IFINDEX`).
const LOOPBACK_INDEX: u32 = 1;
const MAX_LOGGED_VIPS: usize = 4;

/// Performs `reset`, and logs the result. This blocks for about 30 µs per connection.
///
/// Another thread must run the current runtime, which serves `addresses`.
pub(super) fn perform(reset: &Reset, addresses: &Addresses) {
    let tally = match abort_sockets(reset, addresses) {
        Ok(tally) => tally,
        Err(error) => {
            tracing::warn!(%error, "cannot reset the TCP connections of moved VIPs");
            return;
        }
    };

    let vips = || list_first(MAX_LOGGED_VIPS, reset.vips.iter().map(|(vip, _)| vip));
    if tally.destroyed > 0 {
        tracing::info!(
            count = tally.destroyed,
            vips = vips(),
            "TCP connections reset"
        );
    }
    if let Some(error) = &tally.last_error {
        tracing::warn!(count = tally.failed, vips = vips(), %error, "TCP connections not reset");
    }
}

/// The results of destroying sockets. Those that had ended are not counted.
#[derive(Default)]
struct Tally {
    destroyed: usize,
    failed: usize,
    last_error: Option<io::Error>,
}

impl FromIterator<io::Result<bool>> for Tally {
    fn from_iter<I: IntoIterator<Item = io::Result<bool>>>(results: I) -> Self {
        let mut tally = Self::default();
        for result in results {
            match result {
                Ok(has_existed) => tally.destroyed += usize::from(has_existed),
                Err(error) => {
                    tally.failed += 1;
                    tally.last_error = Some(error);
                }
            }
        }
        tally
    }
}

fn abort_sockets(reset: &Reset, addresses: &Addresses) -> io::Result<Tally> {
    let mut kernel = TcpSockets::open()?;
    let sockets = kernel.list()?;
    let mut selected = select(reset, &sockets);

    // The first list may lack the other end of a connection that has just been opened.
    if reset.scope == ResetScope::StaleClients && !selected.is_empty() {
        sleep(CLAIM_TIME);
        let later = Connections::new(&kernel.list()?);
        selected.retain(|socket| !later.has_other_end(socket));
    }

    let expired = list_expired_sources(reset, &selected);
    let loopback = Interface {
        index: LOOPBACK_INDEX,
        name: LOOPBACK.to_owned(),
    };
    let runtime = Handle::current();
    if let Err(error) = runtime.block_on(addresses.set(&loopback, &expired, SOURCE_LIFETIME)) {
        tracing::warn!(%error, "the clients of an expired VIP get no reset");
    }

    let tally = selected.iter().map(|it| kernel.destroy(it)).collect();

    // An address that cannot be removed expires.
    runtime.block_on(addresses.remove(&loopback, &expired)).ok();
    Ok(tally)
}

/// Lists the [gated](Reset::gated) IPv4 addresses of `sockets` that this host no longer has. They get
/// the scope `host`, so that they attract no traffic.
fn list_expired_sources(reset: &Reset, sockets: &[&TcpSocket]) -> Vec<Vip> {
    let sources: BTreeSet<_> = sockets.iter().map(|socket| socket.local.ip()).collect();

    let mut expired = Vec::new();
    for &source in sources.intersection(&reset.gated) {
        if source.is_ipv4() && !is_local(source) {
            let mut vip = Vip::new(source, 32);
            vip.attributes.scope = libc::RT_SCOPE_HOST;
            expired.push(vip);
        }
    }
    expired
}

/// Returns those of the host's `sockets` that `reset` ends.
fn select<'a>(reset: &Reset, sockets: &'a [TcpSocket]) -> Vec<&'a TcpSocket> {
    let connections = Connections::new(sockets);
    let is_selected = |socket: &&TcpSocket| {
        if socket.is_remnant || is_spared(reset, socket.local) || is_spared(reset, socket.peer) {
            return false;
        }

        let is_on_vip = is_vip(reset, socket.local, socket.interface);
        let is_to_vip = is_vip(reset, socket.peer, socket.interface);
        let is_internal = || connections.has_other_end(socket);
        match reset.scope {
            ResetScope::RemoteClients => is_on_vip && !is_to_vip && !is_internal(),
            ResetScope::Remaining => {
                is_on_vip || (is_to_vip && socket.is_receiving && is_internal())
            }
            ResetScope::StaleClients => is_to_vip && socket.is_receiving && !is_internal(),
        }
    };
    sockets.iter().filter(is_selected).collect()
}

/// Whether `endpoint` of a socket on `interface` has one of the VIPs.
fn is_vip(reset: &Reset, endpoint: SocketAddr, interface: u32) -> bool {
    let ip = endpoint.ip();
    if is_ipv6_link_local(ip) {
        reset.vips.contains(&(ip, interface))
    } else {
        reset.vips.range((ip, 0)..=(ip, u32::MAX)).next().is_some()
    }
}

fn is_spared(reset: &Reset, endpoint: SocketAddr) -> bool {
    let all_ports = SocketAddr::new(endpoint.ip(), 0);
    reset.spared.contains(&endpoint) || reset.spared.contains(&all_ports)
}

/// The local and the peer address of each socket.
struct Connections(HashSet<(SocketAddr, SocketAddr)>);

impl Connections {
    fn new(sockets: &[TcpSocket]) -> Self {
        Self(sockets.iter().map(|it| (it.local, it.peer)).collect())
    }

    /// Whether the peer of `socket` is on this host too.
    fn has_other_end(&self, socket: &TcpSocket) -> bool {
        self.0.contains(&(socket.peer, socket.local))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The host has 10.0.0.1, the VIP is 10.0.0.100, and its port 443 is a service.
    const SOCKETS: [(&str, &str, &str); 9] = [
        ("server", "10.0.0.100:80", "10.0.0.7:1"),
        ("localnode", "10.0.0.100:443", "10.0.0.7:2"),
        ("other address", "10.0.0.1:80", "10.0.0.7:3"),
        ("local server", "10.0.0.100:80", "10.0.0.1:4"),
        ("local client", "10.0.0.1:4", "10.0.0.100:80"),
        ("client from the VIP", "10.0.0.100:5", "10.0.0.100:80"),
        ("client of another host", "10.0.0.1:6", "10.0.0.100:80"),
        ("client of the service", "10.0.0.1:7", "10.0.0.100:443"),
        ("outgoing", "10.0.0.100:8", "10.0.0.9:5432"),
    ];

    fn socket(local: &str, peer: &str) -> TcpSocket {
        TcpSocket::new(local.parse().unwrap(), peer.parse().unwrap())
    }

    fn reset(scope: ResetScope, vip: &str) -> Reset {
        Reset {
            scope,
            vips: [(vip.parse().unwrap(), 2)].into(),
            spared: ["10.0.0.100:443".parse().unwrap()].into(),
            gated: BTreeSet::new(),
        }
    }

    fn selected(scope: ResetScope) -> Vec<&'static str> {
        let sockets = SOCKETS.map(|(_, local, peer)| socket(local, peer));
        let selected = select(&reset(scope, "10.0.0.100"), &sockets);

        let named = SOCKETS.iter().zip(&sockets);
        let matching = named.filter(|(_, socket)| selected.contains(socket));
        matching.map(|((name, ..), _)| *name).collect()
    }

    #[test]
    fn local_clients_are_reset_only_after_the_removal() {
        assert_eq!(selected(ResetScope::RemoteClients), ["server", "outgoing"]);
        assert_eq!(
            selected(ResetScope::Remaining),
            [
                "server",
                "local server",
                "local client",
                "client from the VIP",
                "outgoing"
            ]
        );
    }

    #[test]
    fn new_holder_resets_only_clients_without_a_local_server() {
        assert_eq!(
            selected(ResetScope::StaleClients),
            ["client from the VIP", "client of another host"]
        );
    }

    #[test]
    fn socket_that_cannot_be_destroyed_spares_no_other() {
        let refusal = Err(io::ErrorKind::Unsupported.into());
        let tally = Tally::from_iter([Ok(true), refusal, Ok(false), Ok(true)]);
        assert_eq!((tally.destroyed, tally.failed), (2, 1));
    }

    #[test]
    fn link_local_vip_matches_only_on_its_interface() {
        let sockets = [2, 3].map(|interface| {
            let mut socket = socket("[fe80::1]:22", "[fe80::7]:1");
            socket.interface = interface;
            socket
        });

        let reset = reset(ResetScope::RemoteClients, "fe80::1");
        assert_eq!(select(&reset, &sockets), [&sockets[0]]);
    }
}
