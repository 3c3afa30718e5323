use super::*;
use crate::pair::tests::{LOCAL, PEER, pair_view};
use crate::power::Readiness;
use hamesh_state::LogStatus;
use hamesh_state::state::Member;
use std::assert_matches;
use std::net::Ipv4Addr;
use std::sync::Arc;

const SETTINGS: Settings<'static> = Settings {
    peer: "lb2",
    failure_timeout: Duration::from_secs(1),
};
const ANSWERED: Event = Event::Answered {
    answer: Answer {
        waits_after_boot: true,
        is_sole_voter: true,
        readiness: Readiness::Cleared,
    },
    membership: 1,
};
const POWER_OFF: Action = Action::StartAgent(AgentTask::PowerOff);
const QUERY: Action = Action::StartAgent(AgentTask::Query);

/// The director without the vote.
struct Standby {
    driver: Driver,
    view: ClusterView,
    settings: Option<Settings<'static>>,
    /// Whether writes to the runtime directory succeed.
    can_store: bool,
}

impl Standby {
    fn new() -> Self {
        Self {
            driver: Driver::new(LOCAL, ClusterEpoch::FIRST, None),
            view: pair_view(PEER),
            settings: Some(SETTINGS),
            can_store: true,
        }
    }

    /// A director whose peer has answered, and whose agent works.
    fn ready() -> Self {
        let mut standby = Self::new();
        standby.handle(ANSWERED);
        standby.handle(Event::AgentExited(Some(Power::On)));
        standby
    }

    fn handle(&mut self, event: Event) -> Vec<Action> {
        let inputs = Inputs {
            view: &self.view,
            settings: self.settings,
            has_record_on_disk: true,
            other_epoch: None,
            wall_time: WallTime::ZERO,
        };

        let mut actions = self.driver.handle(inputs, event);
        for action in actions.clone() {
            if let Action::Store(record) = action
                && self.can_store
            {
                actions.extend(self.driver.handle(inputs, Event::Stored(record)));
            }
        }
        actions
    }

    fn lose_peer(&mut self) -> Vec<Action> {
        let missed = Event::Missed {
            could_restore_vip: true,
        };
        (0..5).flat_map(|_| self.handle(missed)).collect()
    }

    fn member(&mut self, node: NodeId) -> &mut Member {
        let state = Arc::make_mut(&mut self.view.state);
        state.members.get_mut(&node).unwrap()
    }

    fn answers_heartbeat(&mut self) -> bool {
        let actions = self.handle(Event::HeartbeatReceived);
        actions.iter().any(|it| matches!(it, Action::Answer(_)))
    }
}

#[test]
fn power_fencing_applies_only_to_the_configured_peer_and_without_a_tie_breaker() {
    let mut standby = Standby::ready();
    assert_eq!(standby.driver.peer(), Some(PEER));

    standby.member(PEER).name = "lb3".to_owned();
    let actions = standby.handle(Event::Changed);
    assert_eq!(actions, [Action::Store(None), Action::StoreOnDisk(None)]);

    let mut standby = Standby::ready();
    Arc::make_mut(&mut standby.view.state).tie_breaker = Some(Ipv4Addr::LOCALHOST.into());
    standby.handle(Event::Changed);
    assert_eq!(standby.driver.peer(), None);
}

#[test]
fn node_without_power_fencing_answers_that_it_would_not_wait() {
    let mut standby = Standby::new();
    standby.settings = None;

    let answer = Action::Answer(Answer::inactive(LogStatus::Intact));
    assert_eq!(standby.handle(Event::HeartbeatReceived), [answer]);
}

#[test]
fn peer_is_not_powered_off_after_its_stop_or_by_a_drained_director() {
    assert!(Standby::ready().lose_peer().contains(&POWER_OFF));

    let mut standby = Standby::ready();
    standby.member(PEER).stopping = true;
    assert_eq!(standby.lose_peer(), [QUERY]);

    let mut standby = Standby::ready();
    standby.member(LOCAL).drained = true;
    assert_eq!(standby.lose_peer(), [QUERY]);
}

#[test]
fn peer_is_powered_off_only_once_that_decision_is_stored() {
    let mut standby = Standby::ready();
    standby.can_store = false;
    assert!(!standby.lose_peer().contains(&POWER_OFF));

    standby.can_store = true;
    assert!(standby.handle(Event::Changed).contains(&POWER_OFF));
}

#[test]
fn takeover_is_requested_only_once_the_confirmation_is_stored() {
    let mut standby = Standby::ready();
    standby.lose_peer();

    standby.can_store = false;
    standby.handle(Event::AgentExited(Some(Power::Off)));
    assert_eq!(standby.driver.epoch_change(), None);

    standby.can_store = true;
    standby.handle(Event::Changed);
    assert!(standby.driver.epoch_change().is_some());
}

#[test]
fn confirmation_does_not_reach_the_disk() {
    let mut standby = Standby::ready();
    standby.lose_peer();

    let actions = standby.handle(Event::AgentExited(Some(Power::Off)));
    assert_eq!(actions, [Action::Store(standby.driver.record())]);
}

#[test]
fn heartbeat_is_not_answered_while_a_confirmation_is_stored() {
    let mut standby = Standby::ready();
    standby.lose_peer();
    standby.handle(Event::AgentExited(Some(Power::Off)));

    standby.settings = None;
    standby.can_store = false;
    assert!(!standby.answers_heartbeat());

    standby.can_store = true;
    standby.handle(Event::Changed);
    assert!(standby.answers_heartbeat());
}

#[test]
fn agent_is_killed_before_a_heartbeat_is_answered() {
    let mut standby = Standby::ready();
    standby.lose_peer();

    let actions = standby.handle(Event::HeartbeatReceived);
    assert_matches!(actions[..], [Action::KillAgent, Action::Answer(_), ..]);
}

#[test]
fn new_options_restart_the_agent() {
    let mut standby = Standby::ready();
    standby.lose_peer();

    let actions = standby.handle(Event::Reconfigured);
    assert_eq!(actions, [Action::KillAgent, POWER_OFF]);
}
