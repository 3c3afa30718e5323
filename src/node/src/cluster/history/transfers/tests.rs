//! Applies real commands to a cluster of lb1 (priority 200) and lb2 (priority 100), in which lb1
//! holds `web`.

use super::*;
use crate::cluster::history::event::{Event, TransferPhase};
use hamesh_state::address::Family;
use hamesh_state::command::{
    ClusterEpoch, ClusterId, Command, Declaration, GateId, GroupDefinition, Handover, HeirChoice,
    InvitationId, Leadership, NewMember, Outcome, Release, Role, SessionId, anycast_group,
};
use std::assert_matches;
use std::time::Duration;

const LB1: NodeId = NodeId(1);
const LB2: NodeId = NodeId(2);
const TRACKER_FAULT: ReleaseCause = ReleaseCause::Fault(Fault::Tracker);

#[derive(Default)]
struct Cluster {
    state: Arc<State>,
    index: u64,
    vrid: u8,
    pending: Vec<HolderChange>,
    time: Timestamp,
    /// The report of the previous holder.
    report: ProblemReport,
    last_service: Option<LastService>,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self::without_vips(1);
        cluster.elect_lb1();
        assert_eq!(
            cluster.messages(),
            ["none -> lb1: lb1 was the best available director"]
        );
        cluster
    }

    /// Both directors announce `web`.
    fn anycast() -> Self {
        let mut cluster = Self::without_vips(0);
        let grants = Vec::from_iter(
            [LB1, LB2].map(|node| (cluster.anycast_group(node), cluster.session(node))),
        );
        for node in [LB1, LB2] {
            cluster.declare(node, cluster.anycast_group(node), 100);
        }
        cluster.apply(Command::Grant { grants });
        assert_eq!(cluster.lines(), ["lb1 announces web", "lb2 announces web"]);
        cluster
    }

    fn without_vips(vrid: u8) -> Self {
        let member = |name: &str| NewMember {
            name: name.to_owned(),
            role: Role::Director,
            rack: String::new(),
            address: ([10, 0, 0, 1], 7112).into(),
            key: [0; 32],
        };
        let mut cluster = Self {
            vrid,
            ..Self::default()
        };
        let (epoch, invitation) = (ClusterEpoch::FIRST, InvitationId(1));
        let first_member = member("lb1");
        cluster.apply(Command::Bootstrap {
            cluster: ClusterId(1),
            name: String::new(),
            epoch,
            first_member,
            tie_breaker: None,
        });
        let (role, expires_at) = (Role::Director, Duration::MAX);
        cluster.apply(Command::Invite {
            id: invitation,
            secret_hash: [0; 32],
            role,
            expires_at,
            count: 1,
            pins: None,
        });
        cluster.apply(Command::Join {
            invitation,
            member: member("lb2"),
            at: Duration::ZERO,
        });
        cluster.start(LB1, 1);
        cluster.start(LB2, 1);
        cluster
    }

    fn elect_lb1(&mut self) {
        self.campaign(LB1, 200);
        self.campaign(LB2, 100);
        self.grant(LB1);
    }

    fn apply(&mut self, command: Command) {
        let before = self.state.clone();
        self.index += 1;
        let outcome =
            Arc::make_mut(&mut self.state).apply(self.index, Leadership::default(), &command);
        assert!(
            !matches!(outcome, Outcome::Refused(_)),
            "{command:?}: {outcome:?}"
        );
        find_changes(&mut self.pending, &before, &self.state, self.time);
    }

    fn start(&mut self, node: NodeId, incarnation: u64) {
        self.apply(Command::Register {
            node,
            incarnation,
            rack: String::new(),
            address: ([10, 0, 0, 1], 1).into(),
        });
        let (ttl, gate) = (Duration::from_secs(1), GateId(node.0.into()));
        let closed_gate = Some(gate);
        self.apply(Command::OpenSession {
            node,
            incarnation,
            attempt: 1,
            ttl,
            promise: ttl,
            gate,
            closed_gate,
        });
    }

    fn session(&self, node: NodeId) -> SessionId {
        *self
            .state
            .sessions
            .iter()
            .rfind(|(_, session)| session.node == node)
            .unwrap()
            .0
    }

    fn campaign(&mut self, node: NodeId, priority: u8) {
        self.declare(node, "web".into(), priority);
    }

    fn declare(&mut self, node: NodeId, group: GroupName, priority: u8) {
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: self.vrid,
            addresses: vec![[10, 0, 0, 100].into()],
            zones: Vec::new(),
        };
        let sid = self.session(node);
        self.apply(Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group,
                definition,
                priority,
                preempt: true,
            }],
        });
    }

    fn anycast_group(&self, node: NodeId) -> GroupName {
        anycast_group("web", &self.state.node_name(node))
    }

    fn withdraw(&mut self, node: NodeId, cause: ReleaseCause) {
        let group = self.anycast_group(node);
        self.apply(Command::Release(vec![Release {
            token: self.state.holder(&group).unwrap().token,
            group,
            to: None,
            cause,
        }]));
    }

    fn to(&self, node: NodeId) -> Vec<(GroupName, SessionId)> {
        vec![("web".into(), self.session(node))]
    }

    fn grant(&mut self, node: NodeId) {
        self.apply(Command::Grant {
            grants: self.to(node),
        });
    }

    fn release(&mut self, cause: ReleaseCause) {
        self.apply(Command::Release(vec![Release {
            group: "web".into(),
            token: self.state.holder("web").unwrap().token,
            to: None,
            cause,
        }]));
    }

    fn transfer_to_lb2(&mut self, cause: ReleaseCause) {
        let handover = Handover {
            group: "web".into(),
            to: self.session(LB2),
            cause,
        };
        self.apply(Command::PrepareTransfer {
            sid: self.session(LB1),
            successors: vec![handover],
        });
        self.release(cause);
    }

    fn report(&mut self, code: ProblemCode, vip: &str, fault: bool, message: &str) {
        let problem = Problem {
            code,
            vips: vec![vip.to_owned()],
            fault,
            message: message.to_owned(),
            ..Problem::example()
        };
        self.report.problems.push(problem);
    }

    fn events(&mut self) -> Vec<Event> {
        let reports = [Arc::new(self.report.clone())];
        let events = self.pending.drain(..).filter_map(|change| {
            change.into_event(
                LB2,
                vec!["web".into()],
                &reports,
                self.last_service.as_slice(),
            )
        });
        events.map(|event| event.0).collect()
    }

    fn messages(&mut self) -> Vec<String> {
        self.events()
            .into_iter()
            .map(|event| event.message)
            .collect()
    }

    /// The events as `hamesh events` prints them, without the time.
    fn lines(&mut self) -> Vec<String> {
        self.events()
            .into_iter()
            .map(|event| format!("{} {}", event.subject, event.message))
            .collect()
    }

    fn cause(&mut self) -> TransferCause {
        let [event] = &self.events()[..] else {
            unreachable!("expected exactly one event")
        };
        event.transfer.as_ref().unwrap().cause
    }
}

impl Cluster {
    /// lb2 is the heir of `web`.
    fn with_heir() -> Self {
        let mut cluster = Self::new();
        cluster.apply(Command::ChooseHeirs(vec![HeirChoice {
            group: "web".into(),
            token: cluster.state.holder("web").unwrap().token,
            heir: Some(cluster.session(LB2)),
        }]));
        cluster
    }

    /// The evidence about the current grant.
    fn service_until(&self, seen_at: Timestamp, silent_since: Timestamp) -> LastService {
        let token = self.state.holder("web").unwrap().token.0;
        LastService::new(token, seen_at, silent_since)
    }

    fn expire_silent(&mut self, node: NodeId) {
        let sid = self.session(node);
        let cause = FenceCause::Idle;
        self.apply(Command::Fence { sid, cause });
        self.apply(Command::Expire {
            sid,
            measured_by: Leadership::default(),
            grants: Vec::new(),
        });
    }
}

#[test]
fn outage_ends_when_the_heir_serves_and_not_when_the_log_promotes_it() {
    assert_outage_ends_when_the_heir_serves(Cluster::with_heir());
}

#[test]
fn outage_during_a_transfer_ends_when_the_heir_serves() {
    let mut cluster = Cluster::with_heir();
    cluster.apply(Command::PrepareTransfer {
        sid: cluster.session(LB1),
        successors: vec![Handover {
            group: "web".into(),
            to: cluster.session(LB2),
            cause: ReleaseCause::Pinned,
        }],
    });
    assert_outage_ends_when_the_heir_serves(cluster);
}

/// The heir serves 1 s after the failure of lb1, and the log promotes it after 20 s.
fn assert_outage_ends_when_the_heir_serves(mut cluster: Cluster) {
    let replaced_at = cluster.time + SignedDuration::from_secs(1);
    cluster.last_service = Some(LastService {
        replaced_at: Some(replaced_at),
        ..cluster.service_until(cluster.time, cluster.time)
    });

    cluster.time += SignedDuration::from_secs(20);
    cluster.expire_silent(LB1);
    let [event] = &cluster.events()[..] else {
        panic!("expected exactly one event")
    };
    assert_eq!(event.time, replaced_at);
    assert_eq!(event.transfer.as_ref().unwrap().outage_ms, Some(1000));
}

#[test]
fn heir_that_has_failed_with_the_holder_is_not_reported_as_a_holder() {
    let mut cluster = Cluster::with_heir();
    cluster.apply(Command::Fence {
        sid: cluster.session(LB2),
        cause: FenceCause::Idle,
    });
    cluster.expire_silent(LB1);
    cluster.expire_silent(LB2);
    assert_eq!(
        cluster.messages(),
        ["lb1 -> none: no renewal from lb1 reached a quorum"]
    );
}

#[test]
fn heir_that_is_fenced_just_after_its_promotion_is_not_reported_as_a_holder() {
    let mut cluster = Cluster::with_heir();
    cluster.expire_silent(LB1);
    cluster.time += SignedDuration::from_millis(15);
    cluster.expire_silent(LB2);
    assert_eq!(
        cluster.messages(),
        ["lb1 -> none: no renewal from lb1 reached a quorum"]
    );
}

#[test]
fn heir_that_fails_after_its_promotion_is_blamed_for_that() {
    let mut cluster = Cluster::with_heir();
    cluster.expire_silent(LB1);
    cluster.time += SignedDuration::from_secs(2);
    cluster.start(LB1, 2);
    cluster.campaign(LB1, 200);
    cluster.expire_silent(LB2);
    cluster.grant(LB1);
    assert_eq!(
        cluster.messages(),
        [
            "lb1 -> lb2: no renewal from lb1 reached a quorum",
            "lb2 -> lb1: no renewal from lb2 reached a quorum"
        ]
    );
}

#[test]
fn node_that_has_missed_a_holder_continues_from_the_history() {
    let mut cluster = Cluster::with_heir();
    let frozen = cluster.state.clone();
    cluster.expire_silent(LB1);
    let known = cluster.events().remove(0);

    cluster.start(LB1, 2);
    cluster.campaign(LB1, 200);
    cluster.expire_silent(LB2);
    cluster.grant(LB1);

    cluster.pending.clear();
    cluster.time += SignedDuration::from_secs(3);
    find_changes(&mut cluster.pending, &frozen, &cluster.state, cluster.time);
    cluster.pending[0].continue_from(&known);
    let expected = "lb2 -> lb1: no renewal from lb2 reached a quorum; its service is unknown for the \
                    last 3.0 s";
    assert_eq!(cluster.messages(), [expected]);
}

#[test]
fn time_without_evidence_is_reported_as_unknown() {
    let mut cluster = Cluster::new();
    cluster.last_service =
        Some(cluster.service_until(cluster.time, cluster.time + SignedDuration::from_secs(70)));

    cluster.time += SignedDuration::from_secs(72);
    cluster.expire_silent(LB1);
    let expected = "lb1 -> none: no renewal from lb1 reached a quorum; down for at least 2.0 s, \
                    and unknown for 1m 10s before that";
    assert_eq!(cluster.messages(), [expected]);
}

/// The history has an outage from second 0. This node was off from second 35 to 45, and has seen
/// the VIP served at the second `proven_at`. The failover is at second 60.
fn fail_over_after_restart(proven_at: Option<i64>) -> Vec<String> {
    let at = |second| Timestamp::UNIX_EPOCH + SignedDuration::from_secs(second);
    let mut cluster = Cluster::with_heir();
    let transfer = Transfer::new(
        Some("lb1".to_owned()),
        None,
        cluster.service_until(at(0), at(0)).token,
        TransferCause::LeaseExpired,
        "lb1 stopped responding".to_owned(),
    );
    let code = EventCode::VipInterrupted;
    let NewEvent(recorded) =
        NewEvent::transfer(code, Severity::Critical, "web", VipMode::Vrrp, transfer).at(at(0));
    cluster.last_service = Some(LastService {
        proven_at: proven_at.map(at),
        ..cluster.service_until(at(35), at(45))
    });

    cluster.time = at(60);
    cluster.expire_silent(LB1);
    cluster.pending[0].add_interruptions(&[Arc::new(recorded)]);
    cluster.messages()
}

#[test]
fn outage_that_began_before_a_restart_is_reported_in_full() {
    assert_eq!(
        fail_over_after_restart(None),
        ["lb1 -> lb2: lb1 stopped responding; down for up to 1m"]
    );
}

#[test]
fn recorded_outage_is_ignored_if_the_vip_was_served_since() {
    let messages = fail_over_after_restart(Some(35));
    assert!(messages[0].ends_with("down for at least 15.0 s, and unknown for 10.0 s before that"));
}

#[test]
fn grant_soon_after_a_failure_has_the_whole_outage() {
    for (seconds, outage_ms) in [(1, Some(3000)), (60, None)] {
        let mut cluster = Cluster::new();
        cluster.last_service = Some(cluster.service_until(cluster.time, cluster.time));
        cluster.time += SignedDuration::from_secs(2);
        cluster.expire_silent(LB1);
        let loss = cluster.events().remove(0);

        cluster.time += SignedDuration::from_secs(seconds);
        cluster.grant(LB2);
        cluster.pending[0].continue_from(&loss);
        let transfer = cluster.events().remove(0).transfer.unwrap();
        assert_eq!(transfer.outage_ms, outage_ms);
    }
}

#[test]
fn promotion_waits_for_a_sign_of_the_heir_for_a_limited_time() {
    let mut cluster = Cluster::with_heir();
    cluster.expire_silent(LB1);
    let silent = cluster.service_until(cluster.time, cluster.time);
    let alive = LastService {
        has_sign: true,
        ..silent
    };
    let is_waiting = |seconds, heir| {
        let time = cluster.time + SignedDuration::from_secs(seconds);
        cluster.pending[0].awaits_heir(time, &cluster.state, &[heir])
    };

    assert!(is_waiting(1, silent));
    assert!(!is_waiting(1, alive));
    assert!(!is_waiting(60, silent));
}

#[test]
fn heir_that_has_withdrawn_with_the_holder_is_not_reported_as_a_holder() {
    let mut cluster = Cluster::with_heir();
    cluster.apply(Command::WithdrawCandidacy {
        sid: cluster.session(LB2),
        groups: vec!["web".into()],
    });
    cluster.release(ReleaseCause::Drained);
    cluster.release(TRACKER_FAULT);
    assert_eq!(cluster.messages(), ["lb1 -> none: an operator drained lb1"]);
}

#[test]
fn heir_that_withdraws_after_its_promotion_is_reported_as_a_holder() {
    let mut cluster = Cluster::with_heir();
    cluster.release(ReleaseCause::Drained);
    cluster.release(ReleaseCause::Drained);
    assert_eq!(
        cluster.messages(),
        [
            "lb1 -> lb2: an operator drained lb1",
            "lb2 -> none: an operator drained lb2"
        ]
    );
}

#[test]
fn cause_is_known_if_holder_and_heir_release_between_two_states() {
    let mut cluster = Cluster::with_heir();
    let before = cluster.state.clone();
    cluster.release(ReleaseCause::Drained);
    cluster.release(TRACKER_FAULT);

    cluster.pending.clear();
    find_changes(&mut cluster.pending, &before, &cluster.state, cluster.time);
    assert_eq!(cluster.messages(), ["lb1 -> none: an operator drained lb1"]);
}

#[test]
fn tracker_failure_during_a_stop_is_a_stop() {
    let mut cluster = Cluster::new();
    cluster.release(TRACKER_FAULT);
    cluster.pending[0].attribute_to_stop(|| true);

    assert_eq!(
        cluster.messages(),
        ["lb1 -> none: hamesh was stopped on lb1"]
    );
}

/// The messages of a takeover by lb2, which was off for `unknown` before it noticed a silence.
fn take_over(unknown: SignedDuration) -> Vec<String> {
    let mut cluster = Cluster::new();
    cluster.last_service = Some(cluster.service_until(cluster.time - unknown, cluster.time));

    cluster.time += SignedDuration::from_secs(2);
    let before = cluster.state.clone();
    let epoch = ClusterEpoch::FIRST.next(cluster.index, Duration::ZERO);
    cluster.state = Arc::new(before.continued(epoch).unwrap());
    cluster.index = epoch.first_token;
    find_changes(&mut cluster.pending, &before, &cluster.state, cluster.time);
    assert!(cluster.pending[0].awaits_grant(cluster.time));
    assert!(!cluster.pending[0].awaits_grant(cluster.time + TAKEOVER_GRANT_TIMEOUT));

    cluster.time += SignedDuration::from_millis(200);
    cluster.start(LB2, 2);
    cluster.campaign(LB2, 100);
    cluster.grant(LB2);
    assert!(!cluster.pending[0].awaits_grant(cluster.time));
    cluster.messages()
}

#[test]
fn takeover_is_one_move_with_its_cause_and_its_outage() {
    assert_eq!(
        take_over(SignedDuration::ZERO),
        ["lb1 -> lb2: lb1 stopped responding; down for up to 2.2 s"]
    );
}

#[test]
fn takeover_after_a_boot_claims_no_failure_of_the_peer() {
    let messages = take_over(SignedDuration::from_mins(1));
    assert!(messages[0].starts_with("lb1 -> lb2: lb1 was absent; "));
}

#[test]
fn expired_lease_names_the_holder_despite_its_outdated_report() {
    let mut cluster = Cluster::new();
    cluster.report(ProblemCode::TrackerDown, "web", false, "script old is down");
    let sid = cluster.session(LB1);
    cluster.apply(Command::Fence {
        sid,
        cause: FenceCause::Idle,
    });
    cluster.apply(Command::Expire {
        sid,
        measured_by: Leadership::default(),
        grants: cluster.to(LB2),
    });
    assert_eq!(
        cluster.messages(),
        ["lb1 -> lb2: no renewal from lb1 reached a quorum"]
    );
}

#[test]
fn release_and_grant_become_one_event_with_the_fault() {
    let mut cluster = Cluster::new();
    cluster.report(ProblemCode::TrackerDown, "db", true, "script other is down");
    cluster.report(
        ProblemCode::TrackerDown,
        "web",
        true,
        "process haproxy is down",
    );
    cluster.release(TRACKER_FAULT);
    cluster.grant(LB2);
    assert_eq!(
        cluster.messages(),
        ["lb1 -> lb2: lb1 entered FAULT: process haproxy is down"]
    );
}

#[test]
fn release_without_successor_is_critical_and_ordered_after_the_grant() {
    let mut cluster = Cluster::new();
    cluster.release(ReleaseCause::NotRequested);
    let [event] = &cluster.events()[..] else {
        unreachable!()
    };
    assert_eq!(
        (&*event.message, event.severity),
        (
            "lb1 -> none: lb1 no longer requested the lease",
            Severity::Critical
        )
    );
    assert_eq!(event.transfer_position(), Some((10, TransferPhase::Ended)));
}

#[test]
fn quick_succession_of_holders_gives_one_event_each() {
    let mut cluster = Cluster::new();
    for (old, new) in [(LB1, LB2), (LB2, LB1)] {
        cluster.release(ReleaseCause::NotRequested);
        cluster.grant(new);
        cluster.campaign(old, 100);
    }
    cluster.release(ReleaseCause::NotRequested);
    let holders = cluster
        .messages()
        .iter()
        .map(|message| message.split(':').next().unwrap().to_owned())
        .collect::<Vec<_>>();
    assert_eq!(holders, ["lb1 -> lb2", "lb2 -> lb1", "lb1 -> none"]);
}

#[test]
fn preemption_names_the_priorities_and_the_tracker() {
    let mut cluster = Cluster::new();
    cluster.report(
        ProblemCode::TrackerDown,
        "web",
        false,
        "script load is down",
    );
    cluster.campaign(LB1, 50);
    cluster.transfer_to_lb2(ReleaseCause::Preempted {
        holder: 50,
        successor: 100,
    });
    let expected =
        "lb1 -> lb2: lb2 has priority 100, higher than 50 on lb1. On lb1, script load is down";
    assert_eq!(cluster.messages(), [expected]);
}

#[test]
fn transfer_names_the_priorities_of_its_decision() {
    let mut cluster = Cluster::new();
    cluster.transfer_to_lb2(ReleaseCause::Preempted {
        holder: 50,
        successor: 100,
    });

    assert_eq!(
        cluster.messages(),
        ["lb1 -> lb2: lb2 has priority 100, higher than 50 on lb1"]
    );
}

#[test]
fn unrelated_problems_do_not_change_the_cause() {
    let external = ReleaseCause::ExternalMaster {
        source: [10, 0, 0, 9].into(),
        priority: 250,
    };
    let cases = [
        (ReleaseCause::Pinned, TransferCause::Moved),
        (ReleaseCause::Drained, TransferCause::Drained),
        (ReleaseCause::Stopped, TransferCause::Stopped),
        (ReleaseCause::LanUnreachable, TransferCause::LanUnreachable),
        (ReleaseCause::Reconfigured, TransferCause::Reloaded),
        (ReleaseCause::ClaimFailed, TransferCause::Fault),
        (ReleaseCause::NotRequested, TransferCause::Released),
        (external, TransferCause::ExternalRouter),
    ];

    for (recorded, expected) in cases {
        let mut cluster = Cluster::new();
        cluster.report(ProblemCode::TrackerDown, "web", true, "script x is down");
        cluster.report(ProblemCode::ForeignMaster, "web", false, "");
        cluster.report(ProblemCode::PathDegraded, "web", false, "");
        cluster.transfer_to_lb2(recorded);
        assert_eq!(cluster.cause(), expected);
    }
}

#[test]
fn priority_zero_is_a_degraded_path_only_if_the_holder_reports_one() {
    let mut cluster = Cluster::new();
    cluster.transfer_to_lb2(ReleaseCause::PriorityZero);
    assert_eq!(cluster.cause(), TransferCause::Released);

    let mut cluster = Cluster::new();
    cluster.report(ProblemCode::PathDegraded, "web", false, "");
    cluster.transfer_to_lb2(ReleaseCause::PriorityZero);
    assert_eq!(cluster.cause(), TransferCause::PathDegraded);
}

#[test]
fn handover_of_an_outdated_holder_names_its_revision() {
    let mut cluster = Cluster::new();
    let message = "cannot install configuration revision 5";
    cluster.report(ProblemCode::ConfigBehind, "web", false, message);
    cluster.report.problems[0].vips.clear();
    cluster.transfer_to_lb2(ReleaseCause::PriorityZero);
    assert_eq!(cluster.messages(), [format!("lb1 -> lb2: lb1 {message}")]);
}

#[test]
fn fault_that_ended_before_any_report_is_named() {
    let mut cluster = Cluster::new();
    cluster.release(ReleaseCause::Fault(Fault::LinkDown));

    assert_eq!(
        cluster.messages(),
        ["lb1 -> none: lb1 entered FAULT: an interface went down or lost its address"]
    );
}

#[test]
fn new_lease_of_the_same_holder_is_no_move() {
    let mut cluster = Cluster::new();
    cluster.start(LB1, 2);
    cluster.campaign(LB1, 200);
    cluster.grant(LB1);

    assert_eq!(
        cluster.messages(),
        ["lb1 holds it again: hamesh restarted on lb1"]
    );
}

#[test]
fn ended_session_is_a_stop_unless_a_new_one_replaces_it() {
    let mut cluster = Cluster::new();
    cluster.apply(Command::CloseSession {
        sid: cluster.session(LB1),
        grants: cluster.to(LB2),
    });
    assert_eq!(cluster.cause(), TransferCause::Stopped);
    cluster.start(LB2, 2);
    assert_eq!(cluster.cause(), TransferCause::Restarted);
}

#[test]
fn new_session_of_the_same_process_names_the_blocked_lease_port() {
    let mut cluster = Cluster::new();
    cluster.report(
        ProblemCode::LeasePortBlocked,
        "",
        false,
        "cannot reach the lease port of lb2",
    );
    let (ttl, gate) = (Duration::from_secs(1), GateId(1));
    let closed_gate = Some(gate);
    cluster.apply(Command::OpenSession {
        node: LB1,
        incarnation: 1,
        attempt: 2,
        ttl,
        promise: ttl,
        gate,
        closed_gate,
    });
    let expected =
        "lb1 -> none: lb1 could not renew its lease in time: it cannot reach the lease port of lb2";
    assert_eq!(cluster.messages(), [expected]);
}

#[test]
fn lost_and_regained_lease_advises_a_longer_one() {
    let mut cluster = Cluster::new();
    cluster.expire_silent(LB1);
    cluster.start(LB1, 2);
    cluster.elect_lb1();

    let messages = cluster.messages();
    assert_matches!(&messages[..], [only] if only.contains("use a longer lease"),
        "{messages:?}"
    );
}

#[test]
fn return_in_a_later_event_has_the_advice_unless_the_outage_was_long() {
    for (seconds, has_advice) in [(1, true), (60, false)] {
        let mut cluster = Cluster::new();
        cluster.expire_silent(LB1);
        let loss = cluster.events().remove(0);

        cluster.time += SignedDuration::from_secs(seconds);
        cluster.start(LB1, 2);
        cluster.elect_lb1();
        cluster.pending[0].continue_from(&loss);
        assert_eq!(cluster.messages()[0].contains("longer lease"), has_advice);
    }
}

#[test]
fn routed_vip_reports_its_route() {
    let mut cluster = Cluster::without_vips(0);
    cluster.elect_lb1();
    assert_eq!(
        cluster.lines(),
        ["web route announced by lb1: lb1 was the best available director"]
    );
    cluster.apply(Command::Drain {
        node: LB1,
        drained: true,
    });
    cluster.transfer_to_lb2(ReleaseCause::Drained);
    assert_eq!(
        cluster.lines(),
        ["web route moved from lb1 to lb2: an operator drained lb1"]
    );
    cluster.release(ReleaseCause::NotRequested);
    assert_eq!(
        cluster.lines(),
        ["web route withdrawn by lb2: lb2 no longer requested the lease"]
    );
}

#[test]
fn anycast_withdrawal_is_an_outage_only_on_the_last_director() {
    let summary = |cluster: &mut Cluster| {
        let [event] = &cluster.events()[..] else {
            unreachable!("expected exactly one event")
        };
        format!(
            "{} {}: {} {}",
            event.severity, event.code, event.subject, event.message
        )
    };
    let mut cluster = Cluster::anycast();
    cluster.apply(Command::Drain {
        node: LB2,
        drained: true,
    });
    cluster.withdraw(LB2, ReleaseCause::Drained);
    assert_eq!(
        summary(&mut cluster),
        "info vip_withdrawn: lb2 withdrew web: an operator drained lb2"
    );
    cluster.report(ProblemCode::TrackerDown, "web", true, "script bgp is down");
    cluster.withdraw(LB1, TRACKER_FAULT);
    assert_eq!(
        summary(&mut cluster),
        "critical vip_lost: lb1 withdrew web: lb1 entered FAULT: script bgp is down"
    );

    let mut cluster = Cluster::anycast();
    let sid = cluster.session(LB1);
    cluster.apply(Command::Fence {
        sid,
        cause: FenceCause::Idle,
    });
    cluster.apply(Command::Expire {
        sid,
        measured_by: Leadership::default(),
        grants: Vec::new(),
    });
    assert_eq!(
        summary(&mut cluster),
        "warning vip_withdrawn: lb1 withdrew web: no renewal from lb1 reached a quorum"
    );
}

#[test]
fn silent_holder_is_not_reported_as_lagging() {
    for (silence, reason) in [
        (0, "lb1 did not act on a grant"),
        (20, "no renewal from lb1"),
    ] {
        let mut cluster = Cluster::new();
        cluster.last_service = Some(cluster.service_until(cluster.time, cluster.time));
        cluster.time += SignedDuration::from_secs(silence);

        let sid = cluster.session(LB1);
        let cause = FenceCause::Lagging;
        cluster.apply(Command::Fence { sid, cause });
        cluster.apply(Command::Expire {
            sid,
            measured_by: Leadership::default(),
            grants: cluster.to(LB2),
        });
        assert!(cluster.messages()[0].contains(reason));
    }
}

#[test]
fn holder_that_returns_from_a_crash_gets_no_advice_about_the_lease() {
    for (started_at, has_advice) in [(-60, true), (5, false)] {
        let mut cluster = Cluster::new();
        let started_at = cluster.time + SignedDuration::from_secs(started_at);
        cluster.expire_silent(LB1);
        let loss = cluster.events().remove(0);

        cluster.time += SignedDuration::from_secs(8);
        cluster.start(LB1, 2);
        cluster.elect_lb1();
        cluster.pending[0].continue_from(&loss);
        cluster.pending[0].add_restart(|_| Some(started_at));
        assert_eq!(cluster.messages()[0].contains("longer lease"), has_advice);
    }
}
