//! Records a starting node in the replicated state, removes a leaving one, and rejects clones of a running member.

use super::proposer::{ProposalError, Proposer};
use crate::config::NodeConfig;
use crate::mesh::peers;
use crate::mesh::pki::identity::{Identity, Peer};
use crate::mesh::transport::{HandshakeRefusal, Mesh};
use hamesh_raft::address::MeshAddress;
use hamesh_raft::codec::LEVELS;
use hamesh_raft::command::{Command, NewMember, NodeId};
use hamesh_raft::state::State;
use hamesh_raft::{BootstrapError, ClusterView, LogEntry, ProposeError, Raft, Store};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a node with a new address probes its previous one.
const PROBE_DURATION: Duration = Duration::from_secs(2);
/// How long the start of Raft waits for a member that is down. A crashed holder can still resume the default lease.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_millis(250);
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes the first log entries of a new cluster. It is safe to repeat this after a crash.
pub async fn bootstrap(raft: &Raft, identity: &Identity, config: &NodeConfig) -> Result<(), ProposeError> {
    if let Err(BootstrapError::Stopped(error)) = raft.bootstrap().await {
        return Err(error.into());
    }
    let record = &identity.record;
    let command = Command::Bootstrap {
        cluster: record.cluster,
        name: record.cluster_name.clone(),
        epoch: record.epoch,
        first_member: NewMember {
            name: record.name.clone(),
            role: record.role,
            rack: config.rack.clone(),
            address: config.address.clone(),
            key: identity.credentials().key.hash(),
        },
    };
    // The level comes first, because it determines which fields the other entries keep.
    propose_until(raft, Command::RaiseFormatLevel(LEVELS.newest), |state| state.format_level() >= LEVELS.newest)
        .await?;
    propose_until(raft, command, |state| state.cluster.is_some()).await
}

/// Proposes `command` on the only voter, unless or until `is_applied` holds.
async fn propose_until(raft: &Raft, command: Command, is_applied: fn(&State) -> bool) -> Result<(), ProposeError> {
    while !is_applied(&raft.view().borrow().state) {
        match timeout(APPLY_TIMEOUT, raft.propose(command.clone())).await {
            Ok(Ok(_)) => {}
            Ok(Err(ProposeError::NotLeader(_))) | Err(_) => sleep(ELECTION_POLL_INTERVAL).await,
            Ok(Err(error)) => return Err(error),
        }
    }
    Ok(())
}

/// Registers this start of the node. Retries until the cluster accepts or refuses it.
pub async fn register(
    raft: &Raft,
    proposer: &Proposer,
    node: NodeId,
    incarnation: u64,
    config: &NodeConfig,
) -> Result<(), ProposalError> {
    let command = Command::Register { node, incarnation, rack: config.rack.clone(), address: config.address.clone() };
    let is_registered =
        |view: &ClusterView| view.state.members.get(&node).is_some_and(|member| member.incarnation == incarnation);
    let mut view = raft.view();
    while !is_registered(&view.borrow()) {
        match proposer.propose(command.clone(), Duration::from_secs(1)).await {
            Ok(_) => break,
            Err(refusal @ ProposalError::Refused(_)) => {
                // A retry is also refused if an earlier attempt succeeded and its reply was lost.
                if !matches!(timeout(APPLY_TIMEOUT, view.wait_for(is_registered)).await, Ok(Ok(_))) {
                    return Err(refusal);
                }
            }
            Err(error) => tracing::debug!(%error, "registration failed; retrying"),
        }
    }
    tracing::info!("registered with the cluster");
    Ok(())
}

/// Removes this node from the cluster. It must have closed its session and must not be the leader.
pub async fn deregister(raft: &Raft, proposer: &Proposer, mesh: &Mesh, node: NodeId) -> Result<(), ProposalError> {
    if raft.view().borrow().effective.voters() == [node].into() {
        return Err(ProposalError::Refused("this node is the only voter".to_owned()));
    }
    let deadline = Instant::now() + APPLY_TIMEOUT;
    let propose = async {
        loop {
            match proposer.propose(Command::Remove { node }, Duration::ZERO).await {
                // The end of the session or of the leadership may not have been applied yet.
                Err(_) if Instant::now() < deadline => sleep(ELECTION_POLL_INTERVAL).await,
                result => return result.map(drop),
            }
        }
    };
    tokio::select! {
        result = propose => result,
        // The leader disconnects a removed node, often before its reply is sent.
        () = mesh.refused_as_non_member() => Ok(()),
    }
}

/// Checks that no member refuses this node, and that it is not still running at an address that it has vacated.
///
/// Must finish before Raft starts. A clone of the only voter could grant itself leases, and so could the nodes that a
/// forced recovery has excluded.
pub async fn check_start(
    node: NodeId,
    address: &MeshAddress,
    members: &BTreeMap<NodeId, Peer>,
    mesh: &Mesh,
) -> Result<(), HandshakeRefusal> {
    let registered = members.get(&node).into_iter().flat_map(|member| member.address.links());
    let vacated = Vec::from_iter(registered.filter(|link| address.listen().all(|listen| listen != link.listen)));
    for link in &vacated {
        tracing::info!(previous = %link.advertise, %address, "address changed; probing the previous address");
    }
    mesh.check_accepted(&vacated, if vacated.is_empty() { FIRST_CONTACT_TIMEOUT } else { PROBE_DURATION }).await
}

/// The members as of the last committed entry in `store`, or `at_join` if that entry predates the join of `node`.
pub fn last_known_members(node: NodeId, store: &Store, at_join: &BTreeMap<NodeId, Peer>) -> BTreeMap<NodeId, Peer> {
    use Command::{Bootstrap, Invite, Join, Register, Remove, ReplaceKey, RevokeInvitation};
    let (snapshot, entries) = store.history();
    // Skips the lease entries, which would delay a daemon that resumes its lease.
    let state = snapshot.replayed(entries.iter().filter_map(LogEntry::command).filter(|(_, _, command)| {
        matches!(
            command,
            Bootstrap { .. }
                | Invite { .. }
                | RevokeInvitation { .. }
                | Join { .. }
                | Register { .. }
                | ReplaceKey { .. }
                | Remove { .. }
        )
    }));
    if state.members.contains_key(&node) { peers(&state) } else { at_join.clone() }
}
