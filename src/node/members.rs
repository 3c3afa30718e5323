//! Members come and go: registration, learners, voters, the CA's key, and where leadership should be.

use super::core::{Core, lock};
use super::requests::{Reply, Request};
use crate::mesh::transport::PeerConnectivity;
use crate::mesh::pki::identity;
use hamesh_raft::command::{Command, NodeId, Outcome, Role};
use hamesh_raft::{ClusterView, voters};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

/// The leader looks at the members this often.
const LOOK: Duration = Duration::from_millis(500);
/// A node this many entries behind is caught up: the rest is on its way.
const CAUGHT_UP: u64 = 100;
/// A voter unreachable for this long is replaced when another node is ready.
const GONE: Duration = Duration::from_secs(30);
/// Leadership is moved at most this often.
const TRANSFER_PAUSE: Duration = Duration::from_secs(5);
/// How long a node may be behind its own registration, whose answer was lost.
const CATCH_UP: Duration = Duration::from_secs(5);
/// A change of members may take this long.
const CHANGE: Duration = Duration::from_secs(5);
/// How long a stopping sole voter waits for another director to connect. This delays the last stop of a cluster.
const SUCCESSOR_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping sole voter waits for a connected director to become ready.
const SUCCESSOR_READY_TIMEOUT: Duration = Duration::from_secs(5);
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Registers this start, and waits until that is applied.
///
/// # Errors
/// The cluster refused: the disk is an old copy, or the node was never admitted.
pub(crate) async fn register(core: &Core) -> Result<(), String> {
    let config = core.config();
    let node = &config.node;
    loop {
        let command = Command::Register {
            node: core.me,
            incarnation: core.incarnation,
            rack: node.rack.clone(),
            address: node.listen,
        };
        if core.state().members.get(&core.me).is_some_and(|member| member.incarnation == core.incarnation) {
            return Ok(());
        }
        match core.propose(command, Duration::from_secs(1)).await {
            Ok(Outcome::Refused(why)) => {
                // An earlier attempt of this same start may have been applied, and not be known here yet.
                let is_this = |m: &hamesh_raft::state::Member| m.incarnation == core.incarnation;
                let mut view = core.raft.view();
                let known = view.wait_for(|view| view.state.members.get(&core.me).is_some_and(is_this));
                return if matches!(timeout(CATCH_UP, known).await, Ok(Ok(_))) { Ok(()) } else { Err(why) };
            }
            Ok(Outcome::Done | Outcome::Joined(_) | Outcome::Opened(_)) => return Ok(()),
            Err(trouble) => tracing::debug!(%trouble, "not registered yet"),
        }
    }
}

/// Wakes Raft when a node is back, so that nobody waits out a backoff.
pub(crate) async fn welcome_back(core: Arc<Core>) {
    let mut reach = core.mesh.connectivity();
    let mut up = BTreeSet::new();
    while reach.changed().await.is_ok() {
        let now = PeerConnectivity::connected_peers(&reach.borrow_and_update());
        for node in now.difference(&up) {
            core.raft.reset_backoff(*node);
        }
        up = now;
    }
}

/// The leader's housekeeping, and every voter's care for the CA's key.
pub(crate) async fn keep(core: Arc<Core>) {
    let mut ticks = interval(LOOK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut away: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut transferred = Instant::now();
    loop {
        ticks.tick().await;
        fetch_authority(&core).await;
        let standing = core.raft.status().borrow().clone();
        if standing.leading.is_none() {
            away.clear();
            transferred = Instant::now();
            continue;
        }
        let view = core.raft.view().borrow().clone();
        // Whoever votes is needed for leases, and its port for them may be closed.
        let leased = lock(&core.lane_status).leased.clone();
        for node in view.state.members.keys().filter(|node| **node != core.me) {
            if core.raft.responded_within(*node, LOOK * 2) && leased.contains(node) {
                away.remove(node);
            } else {
                away.entry(*node).or_insert_with(Instant::now);
            }
        }
        let ready = ready(&core, &view);
        let gone = away.iter().filter(|(_, since)| since.elapsed() >= GONE).map(|(node, _)| *node).collect();
        let members = view.effective.members();
        if let Some(newcomer) = view.state.members.keys().find(|node| !members.contains(node)) {
            tracing::info!(node = %newcomer, "adding as learner");
            report("add a learner", timeout(CHANGE, core.raft.add_learner(*newcomer)).await);
        } else if let [_, wanted] = view.effective.voter_sets.as_slice() {
            // A leader that was lost half-way left this.
            tracing::info!(to = ?wanted, "finishing a change of voters");
            report("change voters", timeout(CHANGE, core.raft.change_voters(wanted.clone(), &view.effective)).await);
        } else if let [half] = view.effective.voter_sets.as_slice()
            && let Some(next) = voters::next(&view.state, half, &(&ready & &leased), &gone, core.me)
            && view.state.may_change_voters()
        {
            tracing::info!(from = ?half, to = ?next, "changing voters");
            report("change voters", timeout(CHANGE, core.raft.change_voters(next, &view.effective)).await);
        } else if let Some(director) = voters::required_leader(&view.state, &view.effective.voters()) {
            if director != core.me && ready.contains(&director) {
                tracing::info!(to = %director, "transferring leadership to the only voting director");
                report("transfer leadership", timeout(CHANGE, core.raft.transfer_leadership(director)).await);
            }
        } else if let [_] = view.effective.voter_sets.as_slice()
            && let Some(removed) = view.effective.learners.iter().find(|node| !view.state.members.contains_key(node))
        {
            tracing::info!(node = %removed, "taking a removed node out of the group");
            report("take a node out", timeout(CHANGE, core.raft.remove_learner(*removed, &view.effective)).await);
        } else if transferred.elapsed() >= TRANSFER_PAUSE
            && let Some(better) = better_leader(&core, &ready, &leased)
        {
            transferred = Instant::now();
            tracing::info!(to = %better, "handing leadership over");
            report("hand leadership over", timeout(CHANGE, core.raft.transfer_leadership(better)).await);
        }
    }
}

/// The members that are heard and have caught up, `me` among them.
fn ready(core: &Core, view: &ClusterView) -> BTreeSet<NodeId> {
    let (me, log) = (core.me, core.raft.replication().borrow().clone());
    let followers = log.matched.iter().filter(|(node, index)| core.raft.responded_within(**node, LOOK * 2) && **index + CAUGHT_UP >= log.last_log_index);
    let ready = followers.map(|(node, _)| *node).chain([me]);
    ready.filter(|node| view.state.members.contains_key(node)).collect()
}

/// A ready voter that had better lead: one that may see who can promise leases, where this node exchanges them with nobody; that is not
/// drained; a witness, else one with fewer leases, so that no machine's loss costs both. It has answered just now: one that was killed
/// looks ready for a while.
fn better_leader(
    core: &Core,
    ready: &BTreeSet<NodeId>,
    leased: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let view = core.raft.view().borrow().clone();
    let just_now = core.config().lease.raft.heartbeat * 4;
    let answers = |node: &NodeId| *node == core.me || core.raft.responded_within(*node, just_now);
    let burden = |node: &NodeId| {
        let member = view.state.members.get(node);
        let witness = member.is_some_and(|member| member.role == Role::Witness);
        let drained = member.is_some_and(|member| member.drained);
        let leases = view.state.groups.keys().filter(|group| view.state.holder_node(group) == Some(*node));
        (*node == core.me && leased.is_empty(), drained, !witness, leases.count())
    };
    let voters = view.membership.voters();
    // A leader whose lease port is blocked receives no renewals, so it cannot choose a successor for any VIP.
    let lease_port_open = |node: &NodeId| leased.is_empty() || leased.contains(node);
    let candidates = voters.intersection(ready).filter(|node| answers(node) && lease_port_open(node));
    let best = candidates.min_by_key(|node| (burden(node), **node)).copied()?;
    (burden(&best) < burden(&core.me)).then_some(best)
}

/// A voter without the CA's key asks the others for it, for a former voter may have it: losing the founder must not close the door.
async fn fetch_authority(core: &Core) {
    let view = core.raft.view().borrow().clone();
    if lock(&core.authority).is_some() || !view.membership.is_voter(core.me) {
        return;
    }
    for node in view.state.members.keys().copied().filter(|node| *node != core.me) {
        let Ok(Reply::AuthorityKey(pem)) = core.ask(node, &Request::AuthorityKey, LOOK).await else { continue };
        match identity::install_authority(&core.config().node.data_dir, &core.identity, &pem) {
            Ok(authority) => {
                tracing::info!(from = %node, "this voter has the CA's key now");
                *lock(&core.authority) = Some(Arc::new(authority));
                return;
            }
            Err(error) => tracing::error!(%error, "the CA's key was not kept"),
        }
    }
}

/// Waits until a voter has the CA's key, or is about to stop, too.
async fn has_authority(core: &Core, voter: NodeId, serves: impl Fn(NodeId) -> bool) -> Result<(), Infallible> {
    while serves(voter) && !matches!(core.ask(voter, &Request::AuthorityKey, LOOK).await, Ok(Reply::AuthorityKey(_))) {
        sleep(LOOK / 10).await;
    }
    Ok(())
}

/// Whether it worked.
fn report<T, E: std::fmt::Display>(what: &str, result: Result<Result<T, E>, tokio::time::error::Elapsed>) -> bool {
    match &result {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::warn!(%error, "could not {what}; trying again"),
        Err(_) => tracing::warn!("could not {what} in time; trying again"),
    }
    matches!(result, Ok(Ok(_)))
}

/// Waits for a director that can take over the only vote. The timeouts count from `stop_requested`.
///
/// Returns `None` after a timeout, and immediately if this node is not the only voter or no director is eligible.
pub(crate) async fn wait_for_successor(core: &Core, stop_requested: Instant) -> Option<NodeId> {
    loop {
        let view = core.raft.view().borrow().clone();
        if view.effective.voters() != BTreeSet::from([core.me]) {
            return None;
        }
        let ready = ready(core, &view);
        let ready = &ready & &lock(&core.lane_status).leased;
        if let Some(successor) = voters::sole_voter_successor(&view.state, &ready, &BTreeSet::new(), core.me) {
            return Some(successor);
        }
        let links = core.mesh.connectivity().borrow().clone();
        let limit = view
            .state
            .members
            .iter()
            .filter(|(node, member)| **node != core.me && member.role == Role::Director && !member.drained)
            .map(|(node, _)| match links.get(node).and_then(|link| link.incoming.or(link.outgoing)) {
                Some(_) => SUCCESSOR_READY_TIMEOUT,
                None => SUCCESSOR_CONNECT_TIMEOUT,
            })
            .max()?;
        if stop_requested.elapsed() >= limit {
            return None;
        }
        sleep(SUCCESSOR_POLL_INTERVAL).await;
    }
}

/// Transfers the only vote before a stop, and logs an error if the other members are left without a quorum.
pub(crate) async fn leave_vote(core: &Core, stop_requested: Instant) {
    let successor = wait_for_successor(core, stop_requested).await;
    transfer_vote(core, successor).await;
    let view = core.raft.view().borrow().clone();
    let others: BTreeSet<NodeId> = view.state.members.keys().copied().filter(|node| *node != core.me).collect();
    if view.effective.is_voter(core.me) && !others.is_empty() && !view.effective.is_quorum(&others) {
        tracing::error!(
            "cannot transfer the only vote: no other director is ready. The cluster has no quorum until this node is started again"
        );
    }
}

/// Where one node votes, or two while the one hands its vote to the other, every lease would end with this run: another node is to
/// vote alone before. Of two that stop together the last one to lead keeps the vote: its start needs no other.
async fn transfer_vote(core: &Core, successor: Option<NodeId>) {
    let mut later = core.raft.view();
    let view = later.borrow().clone();
    let voters = view.effective.voters();
    if !voters.contains(&core.me) || voters.len() > 2 {
        return;
    }
    let serves = |heir| voters::sole_voter_successor(&core.state(), &BTreeSet::from([heir]), &BTreeSet::new(), core.me).is_some();
    let heir = if let Some(heir) = voters.iter().copied().find(|node| *node != core.me) {
        heir
    } else {
        let Some(heir) = successor else { return };
        tracing::info!(to = %heir, "handing the only vote over");
        let calm = later.wait_for(|view| view.state.may_change_voters());
        report("see the last session end", timeout(CHANGE, async { calm.await.map(|_| ()) }).await);
        let both = BTreeSet::from([core.me, heir]);
        // It may have been stopped meanwhile.
        if !serves(heir)
            || !report("have another node vote", timeout(CHANGE, core.raft.change_voters(both, &view.effective)).await)
        {
            return;
        }
        heir
    };
    if lock(&core.authority).is_some() {
        // Or it would go with this node, and nobody could join any more.
        report("see that the other has the CA's key", timeout(CHANGE, has_authority(core, heir, serves)).await);
    }
    let alone = async {
        let mut served = Instant::now();
        loop {
            let view = core.raft.view().borrow().clone();
            let (voters, next) = (view.membership.voters(), view.effective.voters());
            if voters.len() == 1 && next == voters {
                return Ok::<_, Infallible>(());
            }
            let leads = core.raft.status().borrow().leading.is_some() && next == voters;
            if serves(heir) {
                served = Instant::now();
                if leads {
                    leave_leadership(core).await;
                }
            } else if leads && served.elapsed() >= LOOK {
                // It is no session that has only to be opened anew.
                let change = core.raft.change_voters(BTreeSet::from([core.me]), &view.effective);
                report("go on as the only voter", timeout(CHANGE, change).await);
            }
            sleep(LOOK / 10).await;
        }
    };
    report("see one node vote alone", timeout(CHANGE, alone).await);
}

/// A leader that stops hands leadership over first, so that nobody waits for an election.
pub(crate) async fn leave_leadership(core: &Core) {
    let standing = core.raft.status().borrow().clone();
    if standing.leading.is_none() {
        return;
    }
    let voters = core.raft.view().borrow().membership.voters();
    if let Some(next) = voters.iter().find(|node| **node != core.me && core.raft.responded_within(**node, LOOK)) {
        report("hand leadership over", timeout(LOOK, core.raft.transfer_leadership(*next)).await);
        let mut standing = core.raft.status();
        let over = standing.wait_for(|standing| standing.leading.is_none());
        report("see the next leader", timeout(LOOK, async { over.await.map(|_| ()) }).await);
    }
}
