use super::*;

const LOCAL: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);

fn membership(index: u64, voters: &[NodeId]) -> Membership {
    Membership {
        index,
        voter_sets: vec![voters.iter().copied().collect()],
        ..Membership::default()
    }
}

/// A node whose peer has answered under the membership with index 1, and whose agent works.
fn ready() -> PowerFencing {
    let mut fencing = PowerFencing::new(LOCAL, Record::NEW);
    fencing.on_answer(Answer::Active, 1);
    assert_eq!(fencing.agent_task(), Some(AgentTask::Test));
    fencing.on_agent_exit(Some(Power::On));
    fencing
}

fn lose_peer(fencing: &mut PowerFencing, membership: &Membership) -> Option<AgentTask> {
    (0..4).for_each(|_| fencing.on_missed(FAILURE_TIMEOUT, membership, true));
    assert_eq!(fencing.agent_task(), None);
    fencing.on_missed(FAILURE_TIMEOUT, membership, true);
    fencing.agent_task()
}

#[test]
fn only_a_node_without_a_vote_powers_off_its_peer() {
    assert_eq!(
        lose_peer(&mut ready(), &membership(1, &[PEER])),
        Some(AgentTask::PowerOff)
    );
    assert_eq!(
        lose_peer(&mut ready(), &membership(1, &[LOCAL, PEER])),
        Some(AgentTask::Query)
    );
    assert_eq!(lose_peer(&mut ready(), &membership(1, &[LOCAL])), None);
    assert_eq!(
        lose_peer(&mut ready(), &membership(2, &[PEER])),
        Some(AgentTask::Query),
        "no answer since the change"
    );
}

#[test]
fn useless_takeover_powers_nothing_off() {
    let mut fencing = ready();
    fencing.on_missed(Duration::ZERO, &membership(1, &[PEER]), false);
    assert_eq!(fencing.agent_task(), Some(AgentTask::Query));

    let mut fencing = ready();
    lose_peer(&mut fencing, &membership(1, &[PEER]));
    fencing.on_missed(FAILURE_TIMEOUT, &membership(1, &[PEER]), false);
    assert_eq!(
        fencing.agent_task(),
        Some(AgentTask::Query),
        "the node has become unable to serve meanwhile"
    );
}

#[test]
fn booted_node_waits_until_its_peer_answers_or_is_off() {
    for voter in [LOCAL, PEER] {
        let mut fencing = PowerFencing::new(LOCAL, ready().record().after_boot());
        assert!(fencing.on_heartbeat());
        for power in [None, Some(Power::On), Some(Power::Off)] {
            assert_eq!(
                lose_peer(&mut fencing, &membership(1, &[voter])),
                Some(AgentTask::Query)
            );
            assert_eq!(fencing.record().stage, Stage::Booted);
            fencing.on_agent_exit(power);
        }
        assert_eq!(fencing.record().stage, Stage::PeerOff);
    }
}

#[test]
fn returning_peer_cancels_the_agent_but_not_a_confirmation() {
    let mut fencing = ready();
    lose_peer(&mut fencing, &membership(1, &[PEER]));
    assert!(fencing.on_heartbeat());
    assert_eq!(
        (fencing.agent_task(), fencing.record().stage),
        (None, Stage::Cleared)
    );
    lose_peer(&mut fencing, &membership(1, &[PEER]));
    fencing.on_agent_exit(Some(Power::Off));
    fencing.on_answer(Answer::Active, 1);
    assert!(!fencing.on_heartbeat());
    assert_eq!(fencing.record().stage, Stage::PeerOff);
}

#[test]
fn next_process_continues_to_power_off() {
    let mut fencing = ready();
    let mut restarted = PowerFencing::new(LOCAL, fencing.record());
    assert_eq!(
        lose_peer(&mut restarted, &membership(1, &[PEER])),
        Some(AgentTask::Query)
    );
    lose_peer(&mut fencing, &membership(1, &[PEER]));
    let mut restarted = PowerFencing::new(LOCAL, fencing.record());
    assert_eq!(
        lose_peer(&mut restarted, &membership(1, &[PEER])),
        Some(AgentTask::PowerOff)
    );
}

#[test]
fn peer_without_power_fencing_is_not_replaced() {
    let mut fencing = ready();
    fencing.on_answer(Answer::Inactive, 1);
    assert_eq!(lose_peer(&mut fencing, &membership(1, &[PEER])), None);
}

#[test]
fn agent_that_reports_a_running_peer_as_off_is_not_used() {
    for (answers, task) in [(1, Some(AgentTask::PowerOff)), (2, None)] {
        let mut fencing = ready();
        fencing.request_test();
        fencing.on_answer(Answer::Active, 1);
        fencing.on_agent_exit(Some(Power::Off));
        (0..answers).for_each(|_| fencing.on_answer(Answer::Active, 1));
        assert_eq!(lose_peer(&mut fencing, &membership(1, &[PEER])), task);
    }
}

#[test]
fn late_answer_does_not_postpone_the_refutation_of_an_agent() {
    let mut fencing = ready();
    fencing.request_test();
    fencing.on_answer(Answer::Active, 1);
    fencing.on_agent_exit(Some(Power::Off));
    fencing.on_missed(FAILURE_TIMEOUT, &membership(1, &[PEER]), true);
    fencing.on_answer(Answer::Active, 1);
    assert_eq!(fencing.agent_task(), Some(AgentTask::Test));
}

#[test]
fn nodes_with_equal_logs_and_clocks_choose_different_epochs() {
    let epoch = |node, peer| takeover_epoch(ClusterEpoch::FIRST, 7, Duration::ZERO, node, peer);
    assert!(epoch(PEER, LOCAL).supersedes(epoch(LOCAL, PEER)));
}
