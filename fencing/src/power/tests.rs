use super::*;
use crate::pair::Suffrage::{JointVoter, NonVoter, SoleVoter};
use crate::pair::tests::{NEXT_EPOCH, first_log, new_log};
use hamesh_state::LogFault;

const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
const CLEARED_VOTER: Answer = Answer {
    waits_after_boot: true,
    is_sole_voter: true,
    readiness: Readiness::Cleared,
};

fn receive(fencing: &mut PowerFencing, answer: Answer) {
    fencing.on_answer(answer, 1, FAILURE_TIMEOUT);
}

/// A node whose peer has answered under the membership with index 1, and whose agent works.
fn ready(log: PairLog) -> PowerFencing {
    let mut fencing = PowerFencing::new(Record::NEW, log);
    receive(&mut fencing, CLEARED_VOTER);
    assert_eq!(fencing.agent_task(), Some(AgentTask::Test));
    fencing.on_agent_exit(Some(Power::On));
    fencing
}

fn standby() -> PowerFencing {
    ready(first_log(NonVoter))
}

fn booted(log: PairLog) -> PowerFencing {
    PowerFencing::new(standby().record().after_boot(), log)
}

fn lose_peer(fencing: &mut PowerFencing) -> Option<AgentTask> {
    for _ in 0..4 {
        fencing.on_missed(FAILURE_TIMEOUT, true);
    }
    assert_eq!(fencing.agent_task(), None);

    fencing.on_missed(FAILURE_TIMEOUT, true);
    fencing.agent_task()
}

fn unusable_log(fault: LogFault) -> PairLog {
    PairLog {
        status: LogStatus::Unusable(fault),
        ..first_log(NonVoter)
    }
}

#[test]
fn only_a_node_without_a_vote_powers_off_its_peer() {
    let task_of = |suffrage| lose_peer(&mut ready(first_log(suffrage)));
    assert_eq!(task_of(NonVoter), Some(AgentTask::PowerOff));
    assert_eq!(task_of(JointVoter), Some(AgentTask::Query));
    assert_eq!(task_of(SoleVoter), None);

    let mut fencing = standby();
    fencing.set_log(PairLog {
        membership: 2,
        ..first_log(NonVoter)
    });
    assert_eq!(
        lose_peer(&mut fencing),
        Some(AgentTask::Query),
        "no answer since the change"
    );
}

#[test]
fn rejoining_node_powers_off_only_the_sole_voter_of_its_pair() {
    let task_with = |fault, is_sole_voter| {
        let mut fencing = ready(unusable_log(fault));
        let answer = Answer {
            is_sole_voter,
            ..CLEARED_VOTER
        };
        receive(&mut fencing, answer);
        lose_peer(&mut fencing).unwrap()
    };

    assert_eq!(task_with(LogFault::Superseded, true), AgentTask::PowerOff);
    assert_eq!(task_with(LogFault::Superseded, false), AgentTask::Query);
    assert_eq!(task_with(LogFault::PairEnded, true), AgentTask::Query);
}

#[test]
fn useless_takeover_powers_nothing_off() {
    let mut fencing = standby();
    fencing.on_missed(Duration::ZERO, false);
    assert_eq!(fencing.agent_task(), Some(AgentTask::Query));

    let mut fencing = standby();
    lose_peer(&mut fencing);
    fencing.on_missed(FAILURE_TIMEOUT, false);
    assert_eq!(
        fencing.agent_task(),
        Some(AgentTask::Query),
        "the node has become unable to serve meanwhile"
    );
}

#[test]
fn recovered_node_does_not_wait_for_its_peer() {
    let log = first_log(SoleVoter);
    let waiting = booted(log);
    assert!(!waiting.may_serve());

    let recovered = PowerFencing::new(waiting.record().after_recovery(), log);
    assert!(recovered.may_serve());
}

#[test]
fn booted_node_waits_until_its_peer_answers_or_is_off() {
    for suffrage in [SoleVoter, NonVoter] {
        let mut fencing = booted(first_log(suffrage));
        assert!(fencing.on_heartbeat(true).is_some());
        for power in [None, Some(Power::On), Some(Power::Off)] {
            assert_eq!(lose_peer(&mut fencing), Some(AgentTask::Query));
            assert_eq!(fencing.record().stage, Stage::Booted);
            fencing.on_agent_exit(power);
        }
        assert_eq!(fencing.record().stage, Stage::PeerOff);
    }
}

#[test]
fn booted_pair_is_cleared_only_in_a_new_epoch() {
    let log = first_log(SoleVoter);
    let mut voter = booted(log);
    let mut standby = booted(first_log(NonVoter));
    receive(&mut voter, standby.on_heartbeat(true).unwrap());
    receive(&mut standby, voter.on_heartbeat(true).unwrap());
    assert!(!voter.may_serve() && !standby.may_serve());
    assert_eq!(voter.epoch_change(), log.advance_to(NEXT_EPOCH));
    assert_eq!(standby.epoch_change(), None);

    voter.set_log(PairLog {
        epoch: NEXT_EPOCH,
        ..log
    });
    receive(&mut standby, voter.on_heartbeat(true).unwrap());
    assert!(voter.may_serve() && standby.may_serve());
}

#[test]
fn returning_peer_cancels_the_agent_but_not_a_confirmation() {
    let mut fencing = standby();
    lose_peer(&mut fencing);
    assert!(fencing.on_heartbeat(true).is_some());
    assert_eq!(
        (fencing.agent_task(), fencing.record().stage),
        (None, Stage::Cleared)
    );

    lose_peer(&mut fencing);
    fencing.on_agent_exit(Some(Power::Off));
    receive(&mut fencing, CLEARED_VOTER);
    assert_eq!(fencing.on_heartbeat(true), None);
    assert_eq!(fencing.record().stage, Stage::PeerOff);
}

#[test]
fn confirmation_lasts_until_the_new_log_is_stored() {
    let mut fencing = standby();
    lose_peer(&mut fencing);
    fencing.on_agent_exit(Some(Power::Off));
    let takeover = Some(first_log(NonVoter).take_over_in(NEXT_EPOCH, TakeoverCause::PeerOff));
    assert_eq!(fencing.epoch_change(), takeover);
    assert!(!fencing.may_serve());

    fencing.set_log(new_log(LogStatus::Unstored));
    assert!(fencing.may_serve());
    assert_eq!(fencing.epoch_change(), None);
    assert_eq!(fencing.on_heartbeat(true), None);
    assert_eq!(fencing.record().for_disk(), None);

    let restarted = PowerFencing::new(fencing.record(), first_log(NonVoter));
    assert_eq!(restarted.epoch_change(), takeover);

    fencing.set_log(new_log(LogStatus::Intact));
    assert_eq!(fencing.record().stage, Stage::Cleared);
}

#[test]
fn confirmation_does_not_apply_to_a_log_that_the_node_follows_later() {
    let mut fencing = standby();
    lose_peer(&mut fencing);
    fencing.on_agent_exit(Some(Power::Off));

    let record = fencing.record().after_following();
    let rejoining = PowerFencing::new(record, unusable_log(LogFault::Superseded));
    assert_eq!(rejoining.epoch_change(), None);
    assert!(!rejoining.may_serve());
}

#[test]
fn voter_with_unusable_log_is_replaced_without_the_agent() {
    let mut fencing = standby();
    let answer = Answer::inactive(LogStatus::Unusable(LogFault::Lost));

    let mut answers = 0;
    while fencing.epoch_change().is_none() {
        assert_eq!(fencing.agent_task(), None);
        receive(&mut fencing, answer);
        answers += 1;
    }
    assert!(HEARTBEAT_INTERVAL * (answers - 1) > FAILURE_TIMEOUT * 2);
}

#[test]
fn next_process_continues_to_power_off() {
    let log = first_log(NonVoter);
    let mut fencing = standby();
    let mut restarted = PowerFencing::new(fencing.record(), log);
    assert_eq!(lose_peer(&mut restarted), Some(AgentTask::Query));

    lose_peer(&mut fencing);
    let mut restarted = PowerFencing::new(fencing.record(), log);
    assert_eq!(lose_peer(&mut restarted), Some(AgentTask::PowerOff));
}

#[test]
fn peer_without_power_fencing_is_not_replaced() {
    let mut fencing = standby();
    receive(&mut fencing, Answer::inactive(LogStatus::Intact));
    assert_eq!(lose_peer(&mut fencing), None);
}

#[test]
fn agent_that_reports_a_running_peer_as_off_is_not_used() {
    for (answers, task) in [(1, Some(AgentTask::PowerOff)), (2, None)] {
        let mut fencing = standby();
        fencing.request_test();
        receive(&mut fencing, CLEARED_VOTER);
        fencing.on_agent_exit(Some(Power::Off));
        for _ in 0..answers {
            receive(&mut fencing, CLEARED_VOTER);
        }
        assert_eq!(lose_peer(&mut fencing), task);
    }
}

#[test]
fn late_answer_does_not_postpone_the_refutation_of_an_agent() {
    let mut fencing = standby();
    fencing.request_test();
    receive(&mut fencing, CLEARED_VOTER);
    fencing.on_agent_exit(Some(Power::Off));
    fencing.on_missed(FAILURE_TIMEOUT, true);
    receive(&mut fencing, CLEARED_VOTER);
    assert_eq!(fencing.agent_task(), Some(AgentTask::Test));
}
