//! Records why a member is unreachable, and tests the path to a member that does not respond.

use super::ConnectionManager;
use crate::pki::identity::Peer;
use crate::transport::connectivity::PeerConnectivity;
use crate::transport::failure::{ConnectFailure, FailureCause};
use crate::transport::path_test::test_path;
use hamesh_state::command::NodeId;
use quinn::Connection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// The shortest pause between two tests of the path to a member that does not respond.
const PATH_TEST_INTERVAL: Duration = Duration::from_secs(3);
/// A test sends until it has a result, so its pause is at least this multiple of its duration.
const PATH_TEST_PAUSE_FACTOR: u32 = 4;
/// The most repeats of a test whose result changes. A member that stops causes two changes.
const PATH_TEST_REPEATS: usize = 2;

impl ConnectionManager {
    pub(super) fn set_last_error(&self, node: NodeId, error: ConnectFailure) {
        self.connectivity.send_if_modified(|connectivity| {
            let Some(entry) = connectivity.get_mut(&node) else {
                return false;
            };

            if is_explained(&error, entry) || entry.last_error.as_ref() == Some(&error) {
                return false;
            }

            tracing::debug!(%node, %error, endpoint = self.options.label, "peer connection failed");
            entry.last_error = Some(error);
            true
        });
    }

    /// Adds the dialed address to `cause`, or reports that the member's name is unresolved.
    pub(super) fn describe_failure(
        &self,
        peer: &Peer,
        alias: SocketAddr,
        cause: FailureCause,
    ) -> ConnectFailure {
        match self.paths.read().to_network(alias) {
            Some(address) => ConnectFailure {
                address: address.to_string(),
                cause,
            },
            None => ConnectFailure {
                address: peer.address.to_string(),
                cause: FailureCause::Unresolved,
            },
        }
    }

    /// Tests the path to one member while it does not respond, and publishes the reason as its
    /// last error.
    pub(super) async fn explain_timeouts(
        self: Arc<Self>,
        node: NodeId,
        peer: Peer,
        alias: SocketAddr,
    ) {
        let mut connectivity = self.connectivity.subscribe();
        let is_silent = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
            peers.get(&node).is_some_and(needs_path_test)
        };

        while connectivity.wait_for(is_silent).await.is_ok() {
            let started = Instant::now();
            let mut cause = self.find_path_fault(node, alias).await;
            let pause = PATH_TEST_INTERVAL.max(started.elapsed() * PATH_TEST_PAUSE_FACTOR);

            // A member that is stopping, or whose gap has just ended, responds to the test too.
            // One that stops during the test responds only to the small datagrams.
            for _ in 0..PATH_TEST_REPEATS {
                if !matches!(cause, FailureCause::OneWay | FailureCause::SmallMtu { .. }) {
                    break;
                }

                sleep(PATH_TEST_INTERVAL).await;
                let repeated = self.find_path_fault(node, alias).await;
                if repeated == cause {
                    break;
                }
                cause = repeated;
            }

            // The member may have responded during the test.
            if is_silent(&connectivity.borrow()) {
                self.set_last_error(node, self.describe_failure(&peer, alias, cause));
            }

            let has_responded = connectivity.wait_for(|peers| !is_silent(peers));
            timeout(pause, has_responded).await.ok();
        }
    }

    /// Determines why the connections to `node` time out.
    async fn find_path_fault(&self, node: NodeId, alias: SocketAddr) -> FailureCause {
        let address = self.network_address(alias);
        let source = self.endpoint.local_addr().ok().map(|local| local.ip());
        let source = source.filter(|source| source.is_ipv4() == address.is_ipv4());
        let cause = test_path(source, address).await;

        // A connection from the member shows that it is running, and where.
        let state = self.state();
        let origin = state.incoming.get(&node).map(Connection::remote_address);
        match origin {
            Some(origin) if origin != alias && origin.ip() != address.ip() => {
                FailureCause::Moved(origin)
            }
            Some(_) | None => cause,
        }
    }
}

/// Whether this node cannot connect to `peer`, and has received no response that states the reason.
fn needs_path_test(peer: &PeerConnectivity) -> bool {
    let error = peer.last_error.as_ref();
    peer.outgoing.is_none() && error.is_some_and(|error| error.cause.is_on_path())
}

/// Whether `error` only follows from the last error of `peer`, which is the better one to report.
fn is_explained(error: &ConnectFailure, peer: &PeerConnectivity) -> bool {
    // Another timeout adds nothing to the result of a path test.
    let is_repeated_timeout = error.cause == FailureCause::TimedOut && needs_path_test(peer);

    // A daemon exits if its key is refused, and then no longer responds.
    let was_refused = peer.last_error.as_ref().is_some_and(|last| {
        matches!(last.cause, FailureCause::PeerKeyRefused(_)) && last.address == error.address
    });

    is_repeated_timeout || (was_refused && error.cause.is_on_path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_key_explains_only_the_silence_of_the_same_address() {
        let failure = |address: &str, cause| ConnectFailure {
            address: address.to_owned(),
            cause,
        };
        let refusal = FailureCause::PeerKeyRefused(String::new());
        let peer = PeerConnectivity {
            last_error: Some(failure("10.0.0.12:7112", refusal)),
            ..PeerConnectivity::default()
        };

        for cause in [FailureCause::TimedOut, FailureCause::PortClosed] {
            assert!(is_explained(
                &failure("10.0.0.12:7112", cause.clone()),
                &peer
            ));
            assert!(!is_explained(&failure("10.0.0.13:7112", cause), &peer));
        }

        let response = failure("10.0.0.12:7112", FailureCause::OtherCa);
        assert!(!is_explained(&response, &peer));
    }
}
