//! Reconnects members after so many have changed their addresses that none can register its new
//! one.
//!
//! An operator names one new address. The certificate there identifies the member, and the two
//! nodes then dial each other at their new addresses until these are in the log.

use crate::cluster::rpc::{self, GetRelocations, Relocate};
use hamesh_mesh::pki::identity::Peer;
use hamesh_mesh::transport::{Mesh, PeerConnectivity};
use hamesh_state::address::MeshAddress;
use hamesh_state::command::NodeId;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// A member accepts a connection from a new address only after it has tried the old one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum RelocationError {
    #[error(
        "no other member answers at {0}. Check that hamesh runs there, and that its UDP ports \
         are open"
    )]
    NoMember(SocketAddr),
    #[error(
        "cannot connect to {node}: {reason}. Run this command on {node} instead, with this \
         node's address"
    )]
    NotConnected { node: String, reason: String },
}

/// The addresses at which members have been found, but which they have not registered yet.
#[derive(Clone, Default)]
pub struct Relocations(watch::Sender<BTreeMap<NodeId, MeshAddress>>);

impl Relocations {
    /// Connects to the member at `address`, and to those that it has found. Returns its name.
    pub async fn connect(
        &self,
        mesh: &Mesh,
        address: SocketAddr,
        own: &MeshAddress,
    ) -> Result<String, RelocationError> {
        let node = mesh
            .identify(address)
            .await
            .ok_or(RelocationError::NoMember(address))?;

        let is_connected = mesh
            .connectivity()
            .borrow()
            .get(&node)
            .is_some_and(PeerConnectivity::is_up);
        if !is_connected {
            self.introduce(mesh, node, address.into(), own).await?;
        }

        // The member with the longest log may be any of them, and must reach a majority.
        if let Ok(others) = rpc::call(mesh, node, GetRelocations, REQUEST_TIMEOUT).await {
            let peers = mesh.connectivity().borrow().clone();
            for (other, address) in others {
                if peers.get(&other).is_some_and(|peer| !peer.is_up()) {
                    self.introduce(mesh, other, address, own).await.ok();
                }
            }
        }

        Ok(mesh.node_name(node))
    }

    async fn introduce(
        &self,
        mesh: &Mesh,
        node: NodeId,
        address: MeshAddress,
        own: &MeshAddress,
    ) -> Result<(), RelocationError> {
        self.insert(node, address);
        wait_for_peer(mesh, node, CONNECT_TIMEOUT, |peer| peer.outgoing.is_some()).await?;

        // The member reconnects when it has the address, so its reply may be lost.
        rpc::call(mesh, node, Relocate(own.clone()), REQUEST_TIMEOUT)
            .await
            .ok();
        wait_for_peer(mesh, node, CONNECT_TIMEOUT, PeerConnectivity::is_up).await
    }

    pub fn insert(&self, node: NodeId, address: MeshAddress) {
        self.0
            .send_modify(|relocations| drop(relocations.insert(node, address)));
    }

    pub fn list(&self) -> BTreeMap<NodeId, MeshAddress> {
        self.0.borrow().clone()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeMap<NodeId, MeshAddress>> {
        self.0.subscribe()
    }

    /// Returns `members` with their new addresses. A relocation ends when its member registers
    /// another address than in the `previous` list.
    pub(super) fn apply(
        &self,
        previous: &BTreeMap<NodeId, Peer>,
        members: &BTreeMap<NodeId, Peer>,
    ) -> BTreeMap<NodeId, Peer> {
        let is_unchanged = |node: &NodeId| match (previous.get(node), members.get(node)) {
            (Some(before), Some(after)) => before.address == after.address,
            _ => false,
        };
        self.0.send_if_modified(|relocations| {
            relocations.retain(|node, _| is_unchanged(node));
            false
        });

        let mut members = members.clone();
        for (node, address) in self.list() {
            members
                .entry(node)
                .and_modify(|member| member.address = address);
        }
        members
    }
}

async fn wait_for_peer(
    mesh: &Mesh,
    node: NodeId,
    limit: Duration,
    condition: fn(&PeerConnectivity) -> bool,
) -> Result<(), RelocationError> {
    let mut connectivity = mesh.connectivity();
    let reached = connectivity.wait_for(|peers| peers.get(&node).is_some_and(condition));
    if timeout(limit, reached).await.is_ok() {
        return Ok(());
    }

    let reason = connectivity
        .borrow()
        .get(&node)
        .and_then(|peer| peer.last_error.clone());
    Err(RelocationError::NotConnected {
        node: mesh.node_name(node),
        reason: reason.unwrap_or_else(|| "timed out".to_owned()),
    })
}
