//! Tests with real QUIC endpoints on loopback addresses, and their fixtures.

mod join;
mod lease;
mod link;
mod redundancy;
mod rpc;
mod slow_links;
mod streams;
mod traffic_class;

use super::pki::authority::{self, Authority, PrivateKey};
use super::pki::credentials::Credentials;
use super::pki::identity::{Identity, NodeRecord, Peer};
use super::pki::tls;
use super::transport::quic;
use super::transport::{
    CallError, ConnectError, ConnectionTiming, FailureCause, HandlerError, HandshakeRefusal,
    LeaseEndpoint, Mesh, MeshHandler, MessageKind, PeerConnectivity,
};
use super::wall_now;
use futures_util::future::BoxFuture;
use hamesh_state::command::{ClusterEpoch, ClusterId, NodeId, Role};
use hamesh_testing::{TIMEOUT, wait_until};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Reserves an address, and the port after it, for one test.
pub(super) fn address() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(17112);
    // A process id has at most 22 bits, so each process has its own address in 127.64.0.0/10.
    let ip = Ipv4Addr::from_bits(0x7f40_0000 | std::process::id());
    SocketAddr::new(ip.into(), NEXT_PORT.fetch_add(2, Ordering::Relaxed))
}

/// A CA and the identities and addresses of its members. No endpoints are started.
pub(super) struct TestCluster {
    pub id: ClusterId,
    pub epoch: ClusterEpoch,
    pub authority: Authority,
    pub identities: BTreeMap<NodeId, Arc<Identity>>,
    pub members: BTreeMap<NodeId, Peer>,
}

impl TestCluster {
    pub fn new(id: u128, nodes: u64) -> Self {
        let id = ClusterId(id << 64 | 5);
        let authority = Authority::create(id).unwrap();
        let epoch = ClusterEpoch::FIRST;
        let mut cluster = Self {
            id,
            epoch,
            authority,
            identities: BTreeMap::new(),
            members: BTreeMap::new(),
        };
        for node in 1..=nodes {
            cluster.add(NodeId(node), address());
        }
        cluster
    }

    pub fn add(&mut self, node: NodeId, address: SocketAddr) {
        let identity = self.identity(node);
        self.members.insert(
            node,
            Peer {
                name: identity.record.name.clone(),
                role: Role::Director,
                address: address.into(),
                key: identity.credentials().key.hash(),
                incarnation: 0,
            },
        );
        self.identities.insert(node, identity);
    }

    /// Issues an identity with a new key.
    pub fn identity(&self, id: NodeId) -> Arc<Identity> {
        let key = PrivateKey::generate().unwrap();
        let certificate = self.authority.sign_own(&key, id, Role::Director).unwrap();
        let record = NodeRecord {
            id,
            name: format!("lb{}", id.0),
            role: Role::Director,
            cluster: self.id,
            cluster_name: "edge".into(),
            log_origin: self.epoch.log_origin(),
            epoch: self.epoch,
        };
        let ca = self.authority.certificate().clone();
        Arc::new(Identity::new(
            record,
            Credentials::new(self.id, key, certificate, ca, None).unwrap(),
        ))
    }

    pub fn address(&self, node: u64) -> SocketAddr {
        self.members[&NodeId(node)].address.first().listen
    }
}

/// The reason for which a member refuses `mesh` at the moment.
pub(super) fn refusal_of(mesh: &Mesh) -> Option<HandshakeRefusal> {
    mesh.refused_by()
        .borrow()
        .values()
        .next()
        .map(|refusal| refusal.reason.clone())
}

/// A handler that echoes calls and records everything it receives.
#[derive(Default)]
pub(super) struct Echo {
    /// The sender, kind and body length of each call.
    pub calls: Mutex<Vec<(NodeId, MessageKind, usize)>>,
    pub messages: Mutex<Vec<(NodeId, MessageKind, usize)>>,
    pub joins: Mutex<Vec<Vec<u8>>>,
}

impl Echo {
    pub fn received_nothing(&self) -> bool {
        self.calls.lock().unwrap().is_empty()
            && self.messages.lock().unwrap().is_empty()
            && self.joins.lock().unwrap().is_empty()
    }
}

impl MeshHandler for Echo {
    fn handle_call(
        &self,
        from: NodeId,
        kind: MessageKind,
        body: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, HandlerError>> {
        self.calls.lock().unwrap().push((from, kind, body.len()));
        Box::pin(async move {
            match body.as_slice() {
                b"fail" => Err("no such thing".into()),
                b"sleep" => std::future::pending().await,
                _ => Ok(body),
            }
        })
    }

    fn handle_message(&self, from: NodeId, kind: MessageKind, body: Vec<u8>) {
        self.messages.lock().unwrap().push((from, kind, body.len()));
    }

    fn handle_join(&self, _from: SocketAddr, body: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        self.joins.lock().unwrap().push(body);
        Box::pin(std::future::ready(b"answer".to_vec()))
    }
}

/// Waits until `condition` holds and returns the connectivity. Panics after [`TIMEOUT`].
pub(super) async fn wait_for_peers(
    mut peers: watch::Receiver<BTreeMap<NodeId, PeerConnectivity>>,
    description: &str,
    mut condition: impl FnMut(&BTreeMap<NodeId, PeerConnectivity>) -> bool,
) -> BTreeMap<NodeId, PeerConnectivity> {
    let result = timeout(TIMEOUT, peers.wait_for(|peers| condition(peers)))
        .await
        .map(|result| result.unwrap().clone());
    result.unwrap_or_else(|_| panic!("{description}: {:#?}", *peers.borrow()))
}

pub(super) fn all_connected(peers: &BTreeMap<NodeId, PeerConnectivity>) -> bool {
    peers.values().all(PeerConnectivity::is_up)
}

/// The idle timeout is far longer than [`TIMEOUT`], so it never ends a connection during a test.
pub(super) const TEST_TIMING: ConnectionTiming = ConnectionTiming {
    connect_timeout: Duration::from_secs(2),
    idle_timeout: Duration::from_mins(10),
    ..ConnectionTiming::MESH
};
