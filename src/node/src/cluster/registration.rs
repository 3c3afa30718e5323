//! Records a starting or rejoining node in the replicated state, and removes a leaving one.
//!
//! The first node of a new cluster calls [`bootstrap`], and every node announces its start with
//! [`register`]. A node whose Raft log is unusable must first give up its vote with
//! [`request_demotion`]. A node that leaves the cluster permanently calls [`deregister`].
//!
//! Each start of a node is identified by its *incarnation*, a number that grows with every start.

use super::handle::ClusterHandle;
use super::proposer::{ProposalError, Proposer};
use hamesh_config::NodeConfig;
use hamesh_mesh::pki::authority::KeyHash;
use hamesh_mesh::pki::identity::Identity;
use hamesh_mesh::wall_now;
use hamesh_raft::{BootstrapError, ProposeError, Raft};
use hamesh_state::ClusterView;
use hamesh_state::address::MeshAddress;
use hamesh_state::codec::LEVELS;
use hamesh_state::command::{
    ClusterEpoch, Command, FencingToken, NewMember, NodeId, Outcome, TieBreakerChoice,
};
use hamesh_state::rejoin::Demotion;
use hamesh_state::state::State;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time for which one call of the proposer retries its command.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time to wait for a command to take effect in the replicated state.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two requests for demotion. It is long because each request adds a log entry.
const DEMOTION_POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The time between two attempts while the leadership is changing.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The `retry_for` argument that makes the proposer try only once.
const SINGLE_ATTEMPT: Duration = Duration::ZERO;

/// Writes the first log entries of a new cluster. It is safe to repeat this after a crash.
pub async fn bootstrap(
    raft: &Raft,
    identity: &Identity,
    config: &NodeConfig,
    tie_breaker: Option<TieBreakerChoice>,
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
        tie_breaker,
    };

    // The format level comes first, because it determines which fields later entries can store.
    propose_until(raft, Command::RaiseFormatLevel(LEVELS.newest), |state| {
        state.format_level() >= LEVELS.newest
    })
    .await?;
    propose_until(raft, command, |state| state.cluster.is_some()).await
}

/// Makes the fencing tokens of a new cluster begin at the clock. It is safe to repeat this.
pub async fn begin_tokens_at_clock(raft: &Raft) -> Result<(), ProposeError> {
    let command = Command::AdvanceEpoch {
        epoch: ClusterEpoch {
            counter: ClusterEpoch::FIRST.counter,
            ..ClusterEpoch::FIRST.next(0, wall_now())
        },
        foreign_token: FencingToken(0),
    };
    propose_until(raft, command, |state| state.is_superseded(FencingToken(0))).await
}

/// Proposes `command` to the local Raft node until `is_applied` holds for the state.
///
/// This node must be the only voter. The proposal is repeated while it has not elected itself yet.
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

/// Records the incarnation, rack and address of this node. Retries until the cluster accepts them.
///
/// Even a refusal is retried, because the leader may be a witness, which is not trusted to stop a
/// director. If this node really is stale or removed, the mesh handshake detects that instead.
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
    let is_registered = |view: &ClusterView| view.state.is_registered(node, incarnation);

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
            Err(error) => proposer.log_failure("register", &error),
        }
    }

    tracing::info!("registered with the cluster");
}

/// Registers the present key of `node`, unless the cluster has it.
///
/// The cluster has an earlier key if the rotation was interrupted, or was part of a log that has
/// ended. It would otherwise keep accepting that key.
pub async fn register_key(raft: &Raft, proposer: &Proposer, node: NodeId, key: KeyHash) {
    let state = raft.view().borrow().state.clone();
    if state.members.get(&node).is_some_and(|own| own.key == key) {
        return;
    }

    loop {
        let command = Command::ReplaceKey { node, key };
        match proposer.propose(command, PROPOSAL_TIMEOUT).await {
            // A refusal means that a later rotation has revoked the key.
            Ok(_) | Err(ProposalError::Refused(_)) => return,
            Err(error) => proposer.log_failure("register the key", &error),
        }
    }
}

/// Reports this node's log as unusable, and waits until the other voters have demoted the node.
///
/// Demotion removes the node from the Raft membership, after which it can safely replace its log.
pub async fn request_demotion(
    proposer: &Proposer,
    node: NodeId,
    incarnation: u64,
    address: &MeshAddress,
) -> Demotion {
    let command = Command::Rejoin {
        node,
        incarnation,
        address: address.clone(),
    };

    loop {
        match proposer.propose(command.clone(), SINGLE_ATTEMPT).await {
            Ok(Outcome::Rejoining(index, leadership)) => {
                return Demotion { index, leadership };
            }
            Ok(outcome) => tracing::debug!(?outcome, "not demoted yet; retrying"),
            Err(error) => proposer.log_failure("rejoin", &error),
        }
        sleep(DEMOTION_POLL_INTERVAL).await;
    }
}

/// Moves the cluster to the epoch after `current`, whose fencing tokens begin above `last_token`.
///
/// This is needed when another copy of the log may have issued tokens up to `last_token`.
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

/// Removes this node from the cluster.
///
/// The node must have closed its lease session, and must not be the leader.
pub async fn deregister(cluster: &ClusterHandle, proposer: &Proposer) -> Result<(), ProposalError> {
    let node = cluster.node;
    if cluster.raft.view().borrow().effective.voters() == [node].into() {
        return Err(ProposalError::Refused(
            "this node is the only voter".to_owned(),
        ));
    }

    tokio::select! {
        result = propose_removal(proposer, node) => result,
        // The leader disconnects a removed node, often before it has sent the reply. Being refused
        // as a non-member therefore also confirms the removal.
        () = cluster.mesh.refused_as_non_member() => Ok(()),
    }
}

/// Proposes the removal of `node`, and retries any error for [`APPLY_TIMEOUT`].
async fn propose_removal(proposer: &Proposer, node: NodeId) -> Result<(), ProposalError> {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    loop {
        let command = Command::Remove { node };
        match proposer.propose(command, SINGLE_ATTEMPT).await {
            Ok(_) => return Ok(()),
            // The end of the node's session or leadership may not have been applied yet.
            Err(_) if Instant::now() < deadline => sleep(ELECTION_POLL_INTERVAL).await,
            Err(error) => return Err(error),
        }
    }
}
