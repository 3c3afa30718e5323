//! Records a starting or rejoining node in the replicated state, and removes a leaving one.

use super::handle::ClusterHandle;
use super::proposer::{ProposalError, Proposer};
use super::rpc::MemberList;
use hamesh_config::NodeConfig;
use hamesh_mesh::pki::identity::{Identity, Peer};
use hamesh_mesh::{peers, wall_now};
use hamesh_raft::{BootstrapError, ProposeError, Raft, Store};
use hamesh_state::address::MeshAddress;
use hamesh_state::codec::LEVELS;
use hamesh_state::command::{ClusterEpoch, Command, FencingToken, NewMember, NodeId, Outcome};
use hamesh_state::state::State;
use hamesh_state::{ClusterView, LogEntry, LogStatus};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Each request adds a log entry.
const DEMOTION_POLL_INTERVAL: Duration = Duration::from_millis(150);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes the first log entries of a new cluster. It is safe to repeat this after a crash.
pub async fn bootstrap(
    raft: &Raft,
    identity: &Identity,
    config: &NodeConfig,
) -> Result<(), ProposeError> {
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
    propose_until(raft, Command::RaiseFormatLevel(LEVELS.newest), |state| {
        state.format_level() >= LEVELS.newest
    })
    .await?;
    propose_until(raft, command, |state| state.cluster.is_some()).await
}

/// Proposes `command` on the only voter, unless or until `is_applied` holds.
async fn propose_until(
    raft: &Raft,
    command: Command,
    is_applied: fn(&State) -> bool,
) -> Result<(), ProposeError> {
    while !is_applied(&raft.view().borrow().state) {
        match timeout(APPLY_TIMEOUT, raft.propose(command.clone())).await {
            Ok(Ok(_)) => {}
            Ok(Err(ProposeError::NotLeader(_))) | Err(_) => sleep(ELECTION_POLL_INTERVAL).await,
            Ok(Err(error)) => return Err(error),
        }
    }

    Ok(())
}

/// Registers this start of the node. Retries until the cluster accepts it.
///
/// A refusal is not final, because the leader may be a witness. The handshakes detect a stale or
/// removed node.
pub async fn register(
    raft: &Raft,
    proposer: &Proposer,
    node: NodeId,
    incarnation: u64,
    config: &NodeConfig,
) {
    let command = Command::Register {
        node,
        incarnation,
        rack: config.rack.clone(),
        address: config.address.clone(),
    };
    let is_registered = |view: &ClusterView| {
        view.state
            .members
            .get(&node)
            .is_some_and(|member| member.incarnation == incarnation)
    };

    let mut view = raft.view();
    while !is_registered(&view.borrow()) {
        match proposer.propose(command.clone(), PROPOSAL_TIMEOUT).await {
            Ok(_) => break,
            Err(error @ ProposalError::Refused(_)) => {
                // A retry is also refused if an earlier attempt succeeded and its reply was lost.
                let registered = timeout(APPLY_TIMEOUT, view.wait_for(is_registered)).await;
                if !matches!(registered, Ok(Ok(_))) {
                    tracing::warn!(%error, "registration refused; retrying");
                }
            }
            Err(error) => tracing::debug!(%error, "registration failed; retrying"),
        }
    }

    tracing::info!("registered with the cluster");
}

/// Reports this node's log as unusable, until the other voters have demoted the node. Returns
/// [`LogStatus::Demoted`].
pub async fn request_demotion(
    proposer: &Proposer,
    node: NodeId,
    incarnation: u64,
    address: &MeshAddress,
) -> LogStatus {
    let command = Command::Rejoin {
        node,
        incarnation,
        address: address.clone(),
    };

    loop {
        match proposer.propose(command.clone(), Duration::ZERO).await {
            Ok(Outcome::Rejoining(index, leadership)) => {
                return LogStatus::Demoted { index, leadership };
            }
            result => tracing::debug!(?result, "not demoted yet; retrying"),
        }
        sleep(DEMOTION_POLL_INTERVAL).await;
    }
}

/// Moves the cluster to an epoch that follows `current`, and begins above `last_token`.
pub async fn advance_epoch(
    proposer: &Proposer,
    current: ClusterEpoch,
    last_token: u64,
) -> Result<(), ProposalError> {
    let epoch = current.next(last_token, wall_now());
    let command = Command::AdvanceEpoch {
        epoch,
        foreign_token: FencingToken(last_token),
    };
    proposer.propose(command, PROPOSAL_TIMEOUT).await.map(drop)
}

/// Removes this node from the cluster. It must have closed its session and must not be the leader.
pub async fn deregister(cluster: &ClusterHandle, proposer: &Proposer) -> Result<(), ProposalError> {
    let node = cluster.node;
    if cluster.raft.view().borrow().effective.voters() == [node].into() {
        return Err(ProposalError::Refused(
            "this node is the only voter".to_owned(),
        ));
    }

    let deadline = Instant::now() + APPLY_TIMEOUT;
    let propose = async {
        loop {
            match proposer
                .propose(Command::Remove { node }, Duration::ZERO)
                .await
            {
                // The end of the session or of the leadership may not have been applied yet.
                Err(_) if Instant::now() < deadline => sleep(ELECTION_POLL_INTERVAL).await,
                result => return result.map(drop),
            }
        }
    };

    tokio::select! {
        result = propose => result,
        // The leader disconnects a removed node, often before its reply is sent.
        () = cluster.mesh.refused_as_non_member() => Ok(()),
    }
}

/// The members that a starting node contacts: those in the `state` of `store`, or else the `saved`
/// list from `members.toml`.
pub fn last_known_members(
    node: NodeId,
    store: &Store,
    state: &State,
    mut saved: BTreeMap<NodeId, Peer>,
) -> MemberList {
    if store.is_catching_up() {
        // The log is being replayed from its start, and passes through lists that are long out of
        // date.
        forget_incarnations(&mut saved);
        return MemberList {
            applied: store.status().votes_from(),
            members: saved,
        };
    }

    if state.members.contains_key(&node) {
        return MemberList {
            applied: 0,
            members: peers(state),
        };
    }

    if store.status().fault().is_some() {
        forget_incarnations(&mut saved);
    }
    MemberList {
        applied: 0,
        members: saved,
    }
}

/// The list may be from another log, and a member that was restored from a backup counts its starts
/// anew.
fn forget_incarnations(members: &mut BTreeMap<NodeId, Peer>) {
    for peer in members.values_mut() {
        peer.incarnation = 0;
    }
}

/// The state as of the last committed entry in `store`. Only the members and the epoch are up to
/// date.
pub fn replay_membership(store: &Store) -> State {
    use Command::{
        AdvanceEpoch, Bootstrap, Invite, Join, Register, Rejoin, Remove, ReplaceKey,
        RevokeInvitation,
    };

    let (snapshot, entries) = store.history();
    // Skips the lease entries, which would delay a daemon that resumes its lease.
    let commands = entries
        .iter()
        .filter_map(LogEntry::command)
        .filter(|(_, _, command)| {
            matches!(
                command,
                Bootstrap { .. }
                    | Invite { .. }
                    | RevokeInvitation { .. }
                    | Join { .. }
                    | Register { .. }
                    | Rejoin { .. }
                    | AdvanceEpoch { .. }
                    | ReplaceKey { .. }
                    | Remove { .. }
            )
        });

    snapshot.replayed(commands)
}
