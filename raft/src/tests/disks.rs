//! Elections and replication on slow and failed disks.

use super::*;
use crate::store::tests::FaultyDisk;
use tokio::time::sleep;

/// The timing of the profile `fast`.
const FAST_TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(30),
    election_min: Duration::from_millis(100),
    election_max: Duration::from_millis(200),
};

/// Starts three voters with the given timing. Any of them may become the leader.
async fn cluster_on_faulty_disks(
    timing: Timing,
) -> (Arc<TestNetwork>, Vec<TestNode>, [FaultyDisk; 3]) {
    let network = Arc::new(TestNetwork::default());
    let disks = [(); 3].map(|()| FaultyDisk::new());
    let mut members = Vec::new();
    for (id, disk) in (1..).zip(&disks) {
        members.push(start_on(&network, id, disk.store(), TIMING).await);
    }
    form_cluster(&members).await;
    for member in members.drain(..) {
        member.stop(&network).await;
    }

    for (id, disk) in (1..).zip(&disks) {
        members.push(start_on(&network, id, disk.store(), timing).await);
    }
    (network, members, disks)
}

/// Commits a command on whichever of `members` leads, and returns the position of that member.
async fn commit_on_leader(members: &[TestNode]) -> usize {
    let propose = async {
        loop {
            let leader = members
                .iter()
                .position(|member| member.raft.status().borrow().leading.is_some());
            if let Some(leader) = leader
                && members[leader].raft.propose(invite(1)).await.is_ok()
            {
                return leader;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, propose)
        .await
        .expect("no leader has committed an entry")
}

#[tokio::test]
async fn leader_is_replaced_although_a_flush_outlasts_the_election_timeout() {
    let slow = FAST_TIMING.election_max * 2;
    // With one slow disk, the fast node has to wait for the other's vote.
    for flush_times in [[slow, slow], [slow, Duration::ZERO]] {
        let (network, mut members, disks) = cluster_on_faulty_disks(FAST_TIMING).await;
        let leader = commit_on_leader(&members).await;
        let leader = members.remove(leader);
        for (member, flush_time) in members.iter().zip(flush_times) {
            disks[usize::try_from(member.raft.me().0).unwrap() - 1].set_flush_time(flush_time);
        }

        network.isolate(leader.raft.me());
        commit_on_leader(&members).await;
        disks.iter().for_each(FaultyDisk::repair);
    }
}

#[tokio::test]
async fn failed_disks_confirm_nothing_and_resume_after_repair() {
    let (_network, members, disks) = cluster_on_faulty_disks(TIMING).await;
    let leader = commit_on_leader(&members).await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let raft = &members[leader].raft;
    let applied = raft.view().borrow().applied;
    for follower in followers {
        disks[follower].fail_after(0);
    }

    let (proposer, command) = (raft.clone(), invite(2));
    tokio::spawn(async move { proposer.propose(command).await });
    wait_until(|| raft.lagging_followers().len() == 2).await;
    assert_eq!(raft.view().borrow().applied, applied);
    assert!(
        followers
            .iter()
            .all(|follower| members[*follower].raft.disk_health().fault.is_some())
    );

    disks.iter().for_each(FaultyDisk::repair);
    let leader = commit_on_leader(&members).await;
    let applied = members[leader].raft.view().borrow().applied;
    for member in &members {
        member.wait_for_view(|view| view.applied >= applied).await;
    }
    wait_until(|| {
        members
            .iter()
            .all(|member| member.raft.lagging_followers().is_empty())
    })
    .await;
}

#[tokio::test]
async fn leader_with_failed_disk_is_replaced_and_can_stop() {
    let (network, mut members, disks) = cluster_on_faulty_disks(FAST_TIMING).await;
    let leader = commit_on_leader(&members).await;
    disks[leader].fail_after(0);
    let failed = members.remove(leader);
    timeout(Duration::from_secs(1), failed.raft.propose(invite(2)))
        .await
        .ok();

    commit_on_leader(&members).await;
    let me = failed.raft.me();
    wait_for(failed.raft.status(), |status| {
        status.leader.is_some_and(|leader| leader != me)
    })
    .await;
    timeout(TIMEOUT, failed.stop(&network)).await.unwrap();
}
