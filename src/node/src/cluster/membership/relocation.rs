//! Reconnects members after so many have changed their addresses that there is no quorum.
//!
//! Without a quorum, no member can register its new address. A node therefore learns the new
//! address of another from `discovery`, or from an operator. The certificate there identifies the
//! member, and the two nodes dial each other at their new addresses until these are in the log.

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

/// The time to wait for a connection. It allows for the member trying the old address of this node
/// before it accepts the new one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A failure of [`Relocations::connect`].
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
    /// Connects to the member at `address`, and to the members whose new addresses it knows.
    ///
    /// `local_address` is this node's current address. Returns the name of the member at `address`.
    pub async fn connect(
        &self,
        mesh: &Mesh,
        address: SocketAddr,
        local_address: &MeshAddress,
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
            self.introduce(mesh, node, address.into(), local_address)
                .await?;
        }

        // Connect to the other relocated members too. Only a member with an up-to-date log can be
        // elected, and it must reach a majority. That member may be this node.
        if let Ok(others) = rpc::call(mesh, node, GetRelocations, REQUEST_TIMEOUT).await {
            let peers = mesh.connectivity().borrow().clone();
            for (other, address) in others {
                if peers.get(&other).is_some_and(|peer| !peer.is_up()) {
                    self.introduce(mesh, other, address, local_address)
                        .await
                        .ok();
                }
            }
        }

        Ok(mesh.node_name(node))
    }

    /// Dials `node` at `address`, sends it this node's address, and waits until it connects back.
    async fn introduce(
        &self,
        mesh: &Mesh,
        node: NodeId,
        address: MeshAddress,
        local_address: &MeshAddress,
    ) -> Result<(), RelocationError> {
        self.insert(node, address);
        wait_for_peer(mesh, node, |peer| peer.outgoing.is_some()).await?;

        Self::send_address(mesh, node, local_address).await;
        wait_for_peer(mesh, node, PeerConnectivity::is_up).await
    }

    /// Makes `node` dial this node at `local_address`.
    pub(super) async fn send_address(mesh: &Mesh, node: NodeId, local_address: &MeshAddress) {
        // The member reconnects when it has the address, so its reply may be lost.
        rpc::call(mesh, node, Relocate(local_address.clone()), REQUEST_TIMEOUT)
            .await
            .ok();
    }

    /// Records that `node` is now at `address`.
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

    /// Returns `members`, with the relocated addresses in place of the registered ones.
    ///
    /// First drops the relocation of each member whose registered address differs between
    /// `previous` and `members`, or that is missing from either list.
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
            // The caller receives the result, so the subscribers need no notification.
            false
        });

        let mut members = members.clone();
        for (node, address) in self.list() {
            if let Some(member) = members.get_mut(&node) {
                member.address = address;
            }
        }
        members
    }
}

/// Waits up to [`CONNECT_TIMEOUT`] until the connectivity of `node` meets `condition`.
async fn wait_for_peer(
    mesh: &Mesh,
    node: NodeId,
    condition: fn(&PeerConnectivity) -> bool,
) -> Result<(), RelocationError> {
    let mut connectivity = mesh.connectivity();
    let reached = connectivity.wait_for(|peers| peers.get(&node).is_some_and(condition));
    if timeout(CONNECT_TIMEOUT, reached).await.is_ok() {
        return Ok(());
    }

    let reason = connectivity
        .borrow()
        .get(&node)
        .and_then(|peer| Some(peer.last_error.as_ref()?.to_string()));
    Err(RelocationError::NotConnected {
        node: mesh.node_name(node),
        reason: reason.unwrap_or_else(|| "timed out".to_owned()),
    })
}
