//! Keeps the peer lists of the mesh and of gossip up to date.
//!
//! The list normally comes from the replicated state. A node that is new or was offline has an old
//! state, which may not contain the current leader. It would refuse that leader and never catch up.
//! A node without a state therefore starts with the list in `members.toml`, and any node requests a
//! newer list when an unknown peer connects.
//!
//! A node whose disk was reverted to an old copy may know none of the current members. It requests
//! the list from a director that has joined since that copy was made.

use super::relocation::Relocations;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::rpc::{self, GetMembers, MemberList};
use hamesh_mesh::peers;
use hamesh_mesh::pki::identity::{Peer, write_members};
use hamesh_mesh::transport::{HandshakeRefusal, Mesh, PeerConnectivity, RefusedPeer};
use hamesh_raft::Raft;
use hamesh_state::LogFault;
use hamesh_state::command::{NodeId, Role};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

/// The minimum time between two requests for a newer member list.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Installs the newest known member list in the mesh and in gossip, and saves it to `data_dir`.
///
/// `received` is the list to start with, and is later replaced by lists from peers. It is used
/// until the local state is at least as new.
pub async fn maintain(
    cluster: ClusterHandle,
    data_dir: PathBuf,
    relocations: Relocations,
    mut received: MemberList,
) {
    let mut views = cluster.raft.view();
    let mut refusals = cluster.mesh.refused();
    let (unsaved, lists) = watch::channel(BTreeMap::new());
    tokio::spawn(save_lists(data_dir, lists));
    let mut relocated = relocations.subscribe();

    let mut installer = Installer {
        relocations,
        registered: BTreeMap::new(),
        installed: BTreeMap::new(),
        unsaved,
    };
    let mut next_request = Instant::now();
    let is_rejoining = !views.borrow().log_status.is_usable();

    loop {
        let view = views.borrow_and_update().clone();
        let refused = refusals.borrow_and_update().clone();

        // The state of an unusable log is out of date, so it cannot supply the list.
        let fault = view.log_status.fault();
        if fault == Some(LogFault::Reverted) {
            add_later_directors(&mut received, &refused, cluster.mesh.log().last_node);
        }
        let local = if is_rejoining && fault.is_some() {
            received.clone()
        } else {
            MemberList {
                applied: view.applied,
                members: peers(&view.state),
            }
        };

        let newest = newer_list(cluster.node, &local, &received).members.clone();
        cluster.mesh.set_removed_keys(view.state.removed_keys());
        installer.install(&cluster, newest);

        let has_unknown_peer = refused.iter().any(|(peer, refusal)| {
            let is_known = installer.is_installed(*peer) || view.state.was_removed(*peer);
            refusal.reason == HandshakeRefusal::Unknown && !is_known
        });

        tokio::select! {
            Ok(()) = views.changed() => {}
            Ok(()) = refusals.changed() => {}
            Ok(()) = relocated.changed() => {}
            () = sleep_until(next_request), if has_unknown_peer => {
                next_request = Instant::now() + REQUEST_INTERVAL;
                let applied = local.applied.max(received.applied);
                if let Some(list) = request_list(&cluster.mesh, applied).await {
                    tracing::info!(members = list.members.len(), "received a newer member list");
                    received = list;
                }
            }
            else => return,
        }
    }
}

/// Passes a member list to the mesh, to gossip and to [`save_lists`].
struct Installer {
    relocations: Relocations,
    /// The members with their registered addresses.
    registered: BTreeMap<NodeId, Peer>,
    /// The list in use: `registered`, with the new address of each member that has moved.
    installed: BTreeMap<NodeId, Peer>,
    /// Passes the installed list to [`save_lists`].
    unsaved: watch::Sender<BTreeMap<NodeId, Peer>>,
}

impl Installer {
    /// Applies the relocations to `registered`, and installs the result if it is new and not empty.
    fn install(&mut self, cluster: &ClusterHandle, registered: BTreeMap<NodeId, Peer>) {
        let previous = std::mem::replace(&mut self.registered, registered);
        let members = self.relocations.apply(&previous, &self.registered);
        if members == self.installed || members.is_empty() {
            return;
        }

        cluster.mesh.set_members(members.clone());
        cluster
            .gossip
            .set_members(members.keys().copied().collect());
        self.installed.clone_from(&members);
        self.unsaved.send_replace(members);
    }

    fn is_installed(&self, node: NodeId) -> bool {
        self.installed.contains_key(&node)
    }
}

/// Adds to `list` the refused directors whose IDs are above `last_node`, the highest in
/// the local log.
///
/// This lets a reverted node connect to them and request their list. Does nothing once a member has
/// sent its list.
fn add_later_directors(
    list: &mut MemberList,
    refused: &BTreeMap<NodeId, RefusedPeer>,
    last_node: NodeId,
) {
    if list.applied > 0 {
        return;
    }

    for (&node, refusal) in refused {
        let RefusedPeer {
            address,
            role,
            key,
            ref reason,
        } = *refusal;
        if node > last_node && role == Role::Director && *reason == HandshakeRefusal::Unknown {
            let peer = Peer {
                name: format!("node {node}"),
                role,
                address: address.into(),
                key,
                incarnation: 0,
            };
            list.members.entry(node).or_insert(peer);
        }
    }
}

/// Returns the newer of the two lists. A local list without `node` predates that node's join, and
/// is never selected.
fn newer_list<'a>(node: NodeId, local: &'a MemberList, received: &'a MemberList) -> &'a MemberList {
    if local.applied >= received.applied && local.members.contains_key(&node) {
        local
    } else {
        received
    }
}

/// Requests the list of each connected peer, until one is from a log index above `newer_than`.
async fn request_list(mesh: &Mesh, newer_than: u64) -> Option<MemberList> {
    let connectivity = mesh.connectivity().borrow().clone();
    for (node, peer) in connectivity {
        if peer.outgoing.is_some()
            && let Ok(list) = rpc::call(mesh, node, GetMembers, REQUEST_TIMEOUT).await
            && list.applied > newer_than
        {
            return Some(list);
        }
    }

    None
}

/// Keeps `members.toml` current, so that the node finds its peers after it has lost its log.
async fn save_lists(data_dir: PathBuf, mut lists: watch::Receiver<BTreeMap<NodeId, Peer>>) {
    while lists.changed().await.is_ok() {
        let members = lists.borrow_and_update().clone();
        let directory = data_dir.clone();
        if let Ok(Err(error)) = spawn_blocking(move || write_members(&directory, &members)).await {
            tracing::debug!(%error, "cannot save the member list; retrying");
            sleep(WRITE_RETRY_INTERVAL).await;
            lists.mark_changed();
        }
    }
}

/// Wakes Raft when a connection changes, and makes it contact a peer as soon as that reconnects.
pub async fn report_connections_to_raft(mesh: Mesh, raft: Raft) {
    let mut connectivity = mesh.connectivity();
    let mut previous = BTreeMap::<NodeId, PeerConnectivity>::new();
    while connectivity.changed().await.is_ok() {
        let current = connectivity.borrow_and_update().clone();
        for (node, peer) in &current {
            // Another error of a peer that stays absent needs no leader.
            let old = previous.remove(node).unwrap_or_default();
            if (old.outgoing, old.incoming) != (peer.outgoing, peer.incoming) {
                raft.wake();
            }
            if peer.is_up() && !old.is_up() {
                raft.reset_backoff(*node);
            }
        }
        previous = current;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(applied: u64, nodes: &[u64]) -> MemberList {
        let peer = Peer {
            name: String::new(),
            role: Role::Director,
            address: ([10, 0, 0, 1], 7112).into(),
            key: [0; 32],
            incarnation: 1,
        };
        MemberList {
            applied,
            members: nodes
                .iter()
                .map(|node| (NodeId(*node), peer.clone()))
                .collect(),
        }
    }

    #[test]
    fn join_response_is_used_until_local_state_contains_the_node() {
        let at_join = list(0, &[1, 2, 3, 4]);
        for local in [list(0, &[]), list(2, &[1]), list(20, &[1, 2, 3])] {
            assert_eq!(newer_list(NodeId(4), &local, &at_join), &at_join);
        }
        let local = list(21, &[1, 2, 4]);
        assert_eq!(newer_list(NodeId(4), &local, &at_join), &local);
    }

    #[test]
    fn only_later_directors_are_added_and_only_to_the_own_list() {
        let address = ([10, 0, 0, 2], 7112).into();
        let unknown = |role| RefusedPeer {
            address,
            role,
            key: [0; 32],
            reason: HandshakeRefusal::Unknown,
        };
        let removed = (NodeId(2), unknown(Role::Director));
        let refused = [
            removed,
            (NodeId(3), unknown(Role::Witness)),
            (NodeId(4), unknown(Role::Director)),
        ]
        .into();

        for (mut members, expected) in
            [(list(0, &[1]), vec![1, 4]), (list(50, &[1, 5]), vec![1, 5])]
        {
            add_later_directors(&mut members, &refused, NodeId(2));
            assert_eq!(
                members
                    .members
                    .keys()
                    .map(|node| node.0)
                    .collect::<Vec<_>>(),
                expected
            );
        }
    }

    #[test]
    fn received_list_is_used_until_local_state_catches_up() {
        let received = list(50, &[1, 2, 3, 4, 5]);
        assert_eq!(
            newer_list(NodeId(2), &list(30, &[1, 2]), &received),
            &received
        );
        let local = list(50, &[2, 3, 4, 5]);
        assert_eq!(newer_list(NodeId(2), &local, &received), &local);
    }
}
