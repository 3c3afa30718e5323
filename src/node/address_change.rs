//! Prevents a clone of a running member from registering its own address.

use super::core::Core;
use super::restart;
use super::service::peers;
use crate::mesh::transport::HandshakeRefusal;
use crate::mesh::pki::identity::Peer;
use crate::mesh::transport::Mesh;
use hamesh_raft::Store;
use hamesh_raft::command::{Command, NodeId};
use hamesh_raft::entry::EntryPayload;
use hamesh_raft::state::State;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a node with a new address probes its previous one.
const PROBE_DURATION: Duration = Duration::from_secs(2);

/// If `listen` is not the registered address, checks that this node is not still running there.
///
/// Must finish before Raft starts, because a clone of the only voter could grant itself leases.
pub(super) async fn check_at_start(
    me: NodeId,
    listen: SocketAddr,
    store: &Store,
    members_at_join: &BTreeMap<NodeId, Peer>,
    mesh: &Mesh,
) -> Result<(), HandshakeRefusal> {
    // A restart in place has replaced the process at the previous address.
    if restart::is_restarted_in_place() {
        return Ok(());
    }
    let stored = stored_members(store);
    let members = if stored.contains_key(&me) { &stored } else { members_at_join };
    let Some(previous) = members.get(&me).map(|member| member.address).filter(|address| *address != listen) else {
        return Ok(());
    };
    tracing::info!(%previous, %listen, "address changed; probing the previous address");
    mesh.set_members(members.clone());
    mesh.check_address_change(previous, PROBE_DURATION).await
}

fn stored_members(store: &Store) -> BTreeMap<NodeId, Peer> {
    use Command::{Bootstrap, Invite, Join, Register, Remove};
    let (snapshot, entries) = store.history();
    let mut state = State::clone(&snapshot);
    for entry in entries {
        // Skips the lease entries, which would delay a daemon that resumes its lease.
        if let EntryPayload::Command(command) = &entry.payload
            && matches!(**command, Bootstrap { .. } | Invite { .. } | Join { .. } | Register { .. } | Remove { .. })
        {
            state.apply(entry.index, entry.leadership, command);
        }
    }
    peers(&state)
}

/// Whether `command` would change the address of a member that this node is still connected to.
///
/// A voter that cannot reach the original may forward the registration of a clone to the leader.
pub(super) fn evicts_connected_member(core: &Core, command: &Command) -> bool {
    let Command::Register { node, incarnation, address, .. } = command else { return false };
    let running = if *node == core.me {
        Some(core.incarnation)
    } else {
        core.mesh.connectivity().borrow().get(node).and_then(|reach| reach.outgoing).map(|link| link.incarnation)
    };
    running.is_some_and(|running| running != *incarnation)
        && core.state().members.get(node).is_some_and(|member| member.address != *address)
}
