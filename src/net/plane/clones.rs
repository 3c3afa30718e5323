//! Distinguishes a member that changed its address from a clone of a running member.
//!
//! Both present the member's key and a new incarnation from an unregistered address. The handshake waits until the
//! registered address has responded or timed out. A refused clone disables itself permanently, so a refusal requires
//! a fresh response from the original. An open connection is not enough: it outlives a killed process.

use super::Plane;
use crate::net::hello::{Hello, HandshakeRefusal, PeerCertificate};
use hamesh_raft::command::NodeId;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long to try the registered address if there is no connection to it.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a refused clone is reported. The clone exits, so the report must outlast it.
const REPORT_DURATION: Duration = Duration::from_secs(300);

/// The process behind an incoming connection.
enum Origin {
    /// At the registered address, or with a known incarnation.
    Registered,
    /// At a new address, while the registered address does not respond.
    Moved,
    /// At a new address, while another process responds at `original`.
    Clone { original: SocketAddr },
}

impl Plane {
    /// The address of the most recently refused clone of each member.
    pub fn recent_clones(&self) -> BTreeMap<NodeId, SocketAddr> {
        let state = self.state();
        let recent = state.clones.iter().filter(|(_, (_, refused_at))| refused_at.elapsed() < REPORT_DURATION);
        recent.map(|(node, (address, _))| (*node, *address)).collect()
    }

    /// Connects to this node's own identity at `address` until cancelled. A refusal appears in [`Self::outlived`].
    pub async fn probe_own_identity(&self, address: SocketAddr) {
        for (limit, client) in self.tries.iter().cycle() {
            drop(timeout(*limit, self.dial(self.identity.record.id, address, client)).await);
            sleep(self.setup.timing.backoff_min).await;
        }
    }

    /// Decides on an incoming connection. The caller limits the time.
    pub(super) async fn check_incoming(
        &self,
        shown: PeerCertificate,
        hello: Hello,
        source: SocketAddr,
    ) -> Result<(), HandshakeRefusal> {
        let result = match self.find_origin(shown, &hello, source).await {
            Origin::Registered => self.state().admission.admit(shown, &hello),
            // The original may only be unreachable from here. Recording this incarnation would lock it out.
            Origin::Moved => self.state().admission.check(shown, &hello),
            Origin::Clone { original } => {
                self.state().clones.insert(shown.node, (source, Instant::now()));
                Err(HandshakeRefusal::Duplicate { node: shown.node, original, clone: source })
            }
        };
        self.record_result(shown, result)
    }

    async fn find_origin(&self, shown: PeerCertificate, hello: &Hello, source: SocketAddr) -> Origin {
        if shown.node == self.identity.record.id
            && shown.key == self.identity.key.hash()
            && hello.incarnation != self.incarnation
            && let Ok(original) = self.endpoint.local_addr()
        {
            return Origin::Clone { original };
        }
        let started = Instant::now();
        let mut baseline = None;
        loop {
            {
                let state = &mut *self.state();
                let Some(dial) = state.dials.get_mut(&shown.node).filter(|dial| dial.key == shown.key) else {
                    // Not a member, so the admission check refuses it.
                    return Origin::Moved;
                };
                let original = (self.setup.address)(dial.address);
                if (source.ip(), source.port()) == (original.ip(), original.port())
                    || state.admission.is_known_process(hello)
                {
                    return Origin::Registered;
                }
                match state.outgoing.get(&shown.node) {
                    // Packets of a process that was just killed may still be in flight.
                    Some(connection) if started.elapsed() < connection.rtt() => {}
                    // A running process acknowledges the next keep-alive.
                    Some(connection) => {
                        let acks = connection.stats().frame_rx.acks;
                        if baseline.replace(acks).is_some_and(|before| before < acks) {
                            return Origin::Clone { original };
                        }
                    }
                    // A restart in place has no time to wait: its lease is running.
                    None if dial.stopped => return Origin::Moved,
                    // The timeout spans handshakes, because a delay in each would make them all fail on a slow link.
                    None => match dial.address_change.filter(|(incarnation, _)| *incarnation == hello.incarnation) {
                        Some((_, since)) if since.elapsed() >= CONNECT_TIMEOUT => return Origin::Moved,
                        Some(_) => {}
                        None => {
                            dial.address_change = Some((hello.incarnation, Instant::now()));
                            dial.heard.notify_one();
                        }
                    },
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
