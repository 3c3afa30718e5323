//! A group whose leader is idle.

use super::*;
use std::time::Instant;
use tokio::time::sleep;

/// The leader becomes idle after 4 s. A busy machine does not delay a heartbeat by a whole lease.
const IDLE_TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_millis(900),
    election_max: Duration::from_secs(1),
};

/// Three voters, of which the first is an idle leader. The second has received its announcement.
async fn idle_cluster(dir: &Path) -> (Arc<TestNetwork>, Vec<TestNode>) {
    let network = Arc::new(TestNetwork::default());
    let mut members = Vec::new();
    for id in 1..=3 {
        let store = Store::open(&dir.join(id.to_string())).unwrap();
        members.push(start_on(&network, id, store, IDLE_TIMING).await);
    }
    form_cluster(&members).await;

    // Only an idle leader has a lease that is longer than `election_max`.
    let follower = &members[1].raft;
    wait_until(|| follower.leader_lease_end() > Some(Instant::now() + IDLE_TIMING.election_max))
        .await;

    (network, members)
}

async fn wait_until_idle(leader: &TestNode, is_idle: bool) {
    wait_until(|| leader.raft.is_idle() == is_idle).await;
}

/// Checks that an idle leader still commits in its term after three election timeouts.
async fn assert_leader_keeps_its_role(response_delay: Duration) {
    let dir = tempfile::tempdir().unwrap();
    let (network, members) = idle_cluster(dir.path()).await;
    let leader = &members[0];
    let leadership = leader.wait_until_leader().await;

    *network.response_delay.lock().unwrap() = response_delay;
    sleep(IDLE_TIMING.election_max * 3).await;
    leader
        .raft
        .propose_under(leadership, invite(1))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_leader_keeps_its_role_and_commits() {
    assert_leader_keeps_its_role(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_its_role_if_responses_outlast_a_heartbeat_interval() {
    assert_leader_keeps_its_role(IDLE_TIMING.heartbeat * 3 / 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_wakes_alone_wakes_the_leader_instead_of_deposing_it() {
    let dir = tempfile::tempdir().unwrap();
    let (_network, members) = idle_cluster(dir.path()).await;
    let leadership = members[0].wait_until_leader().await;

    members[1].raft.wake();
    wait_until_idle(&members[0], false).await;
    wait_until_idle(&members[0], true).await;
    assert_eq!(members[0].raft.status().borrow().leading, Some(leadership));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_idle_leader_is_replaced_without_a_wake() {
    let dir = tempfile::tempdir().unwrap();
    let (network, members) = idle_cluster(dir.path()).await;

    network.isolate(NodeId(1));
    wait_for(members[1].raft.status(), |status| {
        status.leader.is_some_and(|leader| leader != NodeId(1))
    })
    .await;
    members[0]
        .wait_for_replication(|replication| replication.responsive.is_empty())
        .await;
}
