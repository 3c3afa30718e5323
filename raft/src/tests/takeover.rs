//! A node of a pair without its peer: its start, and a new log that reaches the disk later.

use super::*;
use crate::store::tests::FaultyDisk;
use futures_util::future::poll_immediate;
use hamesh_state::command::{ClusterEpoch, ClusterId, NewMember, Outcome};
use hamesh_state::{LogFault, LogStatus};

const EPOCH: ClusterEpoch = ClusterEpoch {
    counter: 2,
    first_token: 1_000_000,
};

/// Starts node 1 as the only voter of a cluster, and node 2 as its learner.
async fn pair() -> (Arc<TestNetwork>, Vec<TestNode>, [FaultyDisk; 2]) {
    let network = Arc::new(TestNetwork::default());
    let disks = [(); 2].map(|()| FaultyDisk::new());
    let voter = start_on(&network, 1, disks[0].store(), TIMING).await;
    let learner = start_on(&network, 2, disks[1].store(), TIMING).await;

    voter.raft.bootstrap().await.unwrap();
    voter.wait_until_leader().await;
    voter.raft.add_learner(NodeId(2)).await.unwrap();
    let bootstrap = Command::Bootstrap {
        cluster: ClusterId(1),
        name: "pair".to_owned(),
        epoch: ClusterEpoch::FIRST,
        first_member: NewMember {
            name: "lb1".to_owned(),
            role: Role::Director,
            rack: String::new(),
            address: ([192, 0, 2, 1], 7112).into(),
            key: [0; 32],
        },
        tie_breaker: None,
    };
    let index = voter.raft.propose(bootstrap).await.unwrap().index;
    learner.wait_for_view(|view| view.applied >= index).await;

    (network, vec![voter, learner], disks)
}

fn has_invitation(view: &ClusterView, id: u64) -> bool {
    view.state.invitations.contains_key(&InvitationId(id))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_commits_without_the_disk_but_confirms_only_what_is_stored() {
    for position in 0..2 {
        let (network, mut members, disks) = pair().await;
        let node = members.remove(position);
        let me = node.raft.me();
        network.isolate(me);
        disks[position].fail_after(0);

        node.raft.take_over(EPOCH).await.unwrap();
        // The status can still show the leadership of the old log.
        node.wait_for_view(|view| view.applied > EPOCH.first_token)
            .await;
        let proposer = node.raft.clone();
        let mut proposal = tokio::spawn(async move { proposer.propose(invite(1)).await });
        let view = node.wait_for_view(|view| has_invitation(view, 1)).await;
        assert_eq!(view.log_status, LogStatus::Unstored);
        assert_eq!(view.effective.voters(), [me].into());

        assert!(poll_immediate(node.raft.store_new_log()).await.is_none());
        wait_until(|| node.raft.disk_health().fault.is_some()).await;
        assert!(poll_immediate(&mut proposal).await.is_none());

        disks[position].repair();
        node.raft.store_new_log().await;
        assert_eq!(proposal.await.unwrap().unwrap().outcome, Outcome::Done);
        assert_eq!(node.raft.view().borrow().log_status, LogStatus::Intact);

        node.stop(&network).await;
        let restarted = start_on(&network, me.0, disks[position].store(), TIMING).await;
        let view = restarted
            .wait_for_view(|view| has_invitation(view, 1))
            .await;
        assert_eq!(view.state.cluster.as_ref().unwrap().epoch, EPOCH);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_passes_a_pending_write_and_does_not_confirm_it() {
    let (network, members, disks) = pair().await;
    let voter = &members[0];
    network.isolate(NodeId(1));
    disks[0].fail_after(0);
    let proposer = voter.raft.clone();
    let pending = tokio::spawn(async move { proposer.propose(invite(1)).await });
    wait_until(|| voter.raft.disk_health().fault.is_some()).await;

    voter.raft.take_over(EPOCH).await.unwrap();
    voter
        .wait_for_view(|view| view.applied > EPOCH.first_token)
        .await;

    disks[0].repair();
    voter.raft.store_new_log().await;
    pending.await.unwrap().unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_makes_an_unusable_log_usable() {
    let (network, mut members, disks) = pair().await;
    let learner = members.remove(1);
    network.isolate(NodeId(2));
    learner.raft.abandon_log(LogFault::Superseded);

    learner.raft.take_over(EPOCH).await.unwrap();
    learner.wait_until_leader().await;
    learner.raft.store_new_log().await;
    learner.stop(&network).await;

    assert_eq!(disks[1].store().status(), LogStatus::Intact);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_starts_alone_applies_the_entries_of_a_stored_commit_index() {
    let (_network, members, disks) = pair().await;
    let index = members[0].raft.propose(invite(1)).await.unwrap().index;
    members[1].raft.store_commit_index(index).await.unwrap();

    // A stop would flush the store.
    let after_crash = disks[1].copy().store();
    let alone = start_on(&Arc::default(), 2, after_crash, TIMING).await;
    assert!(has_invitation(&alone.raft.view().borrow(), 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_index_is_not_stored_without_the_entry_or_the_disk() {
    let (network, members, disks) = pair().await;
    let learner = &members[1].raft;
    network.isolate(NodeId(2));
    let index = members[0].raft.propose(invite(1)).await.unwrap().index;

    let mut stored = std::pin::pin!(learner.store_commit_index(index));
    assert!(poll_immediate(&mut stored).await.is_none());
    learner.store_commit_index(0).await.unwrap();
    assert!(poll_immediate(&mut stored).await.is_none());

    disks[1].fail_after(0);
    network.heal();
    wait_until(|| learner.disk_health().fault.is_some()).await;
    assert!(poll_immediate(&mut stored).await.is_none());
    learner.store_commit_index(index).await.unwrap_err();

    disks[1].repair();
    stored.await.unwrap();
}
