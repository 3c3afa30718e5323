mod deadlines;
mod failback;
mod flapping;
mod head_start;
mod heirs;
mod other_definition;
mod reachability;
mod stalled;

use super::*;
use hamesh_state::address::{Family, MeshAddress};
use hamesh_state::cause::{FenceCause, ReleaseCause};
use hamesh_state::command::{
    ClusterEpoch, ClusterId, GateId, GroupDefinition, Handover, InvitationId, NewMember, Role,
};
use std::assert_matches;
use std::net::Ipv4Addr;

const TTL: Duration = Duration::from_secs(1);
const PROMISE: Duration = Duration::from_millis(1013);
const MAX_HOLD_DOWN: Duration = Duration::from_secs(30);
const LEADERSHIP: Leadership = Leadership {
    term: 4,
    node: NodeId(1),
};

fn at(millis: u64) -> LeaseInstant {
    let time = Duration::from_millis(10_000 + millis);
    LeaseInstant::from_parts(time, time)
}

fn voters(index: u64, ids: &[u64]) -> Membership {
    Membership {
        leadership: LEADERSHIP,
        index,
        voter_sets: vec![set(ids)],
        learners: BTreeSet::new(),
    }
}

fn set(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn activity(idle: u64, acted_index: u64, durably_fenced: bool) -> SessionActivity {
    let idle = Duration::from_millis(idle);
    SessionActivity {
        idle_time: idle,
        renewal_age: Some(idle),
        acted_index,
        gives_head_start: false,
        durably_fenced,
    }
}

/// Three directors that are candidates for `web` with priorities 101 to 103. The first holds it.
struct Fixture {
    grantor: Grantor,
    state: State,
    index: u64,
    sids: Vec<SessionId>,
    local_activity: BTreeMap<SessionId, SessionActivity>,
    now: LeaseInstant,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self {
            grantor: Grantor::new(at(0), MAX_HOLD_DOWN),
            state: State::default(),
            index: 0,
            sids: Vec::new(),
            local_activity: BTreeMap::new(),
            now: at(0),
        };
        (1..=3).for_each(|node| fixture.add_director(node));
        fixture.append(Command::Grant {
            grants: vec![("web".to_owned(), fixture.sids[0])],
        });
        fixture.deliver_state(&voters(1, &[1, 2, 3]));
        fixture
            .grantor
            .handle(at(0), Event::LeadershipChanged(Some(LEADERSHIP)));
        fixture
            .grantor
            .handle(at(0), Event::ReachableNodes(set(&[1, 2, 3])));
        fixture
    }

    /// Adds a director with a session and a candidacy for `web`.
    fn add_director(&mut self, node: u64) {
        let address = MeshAddress::from((Ipv4Addr::LOCALHOST, 1));
        let role = Role::Director;
        let member = NewMember {
            name: format!("lb{node}"),
            role,
            rack: String::new(),
            address: address.clone(),
            key: [0; 32],
        };
        if node == 1 {
            let epoch = ClusterEpoch::FIRST;
            self.append(Command::Bootstrap {
                cluster: ClusterId(1),
                name: "c".to_owned(),
                epoch,
                first_member: member,
                tie_breaker: None,
            });
        } else {
            let (id, expires_at) = (InvitationId(node), Duration::from_secs(9));
            self.append(Command::Invite {
                id,
                secret_hash: [0; 32],
                role,
                expires_at,
                count: 1,
                pins: None,
            });
            self.append(Command::Join {
                invitation: id,
                member,
                at: Duration::ZERO,
            });
        }
        let (priority, node) = (100 + u8::try_from(node).unwrap(), NodeId(node));
        self.append(Command::Register {
            node,
            incarnation: 1,
            rack: String::new(),
            address,
        });
        let gate = GateId(u128::from(node.0));
        self.append(Command::OpenSession {
            node,
            incarnation: 1,
            attempt: 1,
            ttl: TTL,
            promise: PROMISE,
            gate,
            closed_gate: None,
        });
        let sid = SessionId(self.index);
        self.sids.push(sid);
        self.local_activity.insert(sid, activity(10, 99, false));
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: 1,
            addresses: vec![Ipv4Addr::new(203, 0, 113, 1).into()],
            zones: Vec::new(),
        };
        self.append(Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group: "web".to_owned(),
                definition,
                priority,
                preempt: false,
            }],
        });
    }

    fn append(&mut self, command: Command) {
        self.index += 1;
        self.state.apply(self.index, LEADERSHIP, &command);
    }

    fn deliver_state(&mut self, membership: &Membership) -> Vec<Action> {
        self.grantor.handle(
            self.now,
            Event::Applied(Arc::new(self.state.clone()), membership.clone()),
        )
    }

    /// Ticks at `millis`, delivers `replies` to any query about the first session, and returns the
    /// proposals other than the choices of heirs.
    fn tick(&mut self, millis: u64, replies: &[(u64, SessionActivity)]) -> Vec<Command> {
        let mut proposals = self.tick_with_heirs(millis, replies);
        proposals.retain(|command| !matches!(command, Command::ChooseHeirs(_)));
        proposals
    }

    fn tick_with_heirs(&mut self, millis: u64, replies: &[(u64, SessionActivity)]) -> Vec<Command> {
        self.now = at(millis);
        let mut actions = self
            .grantor
            .handle(self.now, Event::Tick(self.local_activity.clone()));
        let queries: Vec<SessionQuery> = actions
            .iter()
            .filter_map(|action| match action {
                Action::SendQuery(_, query) if query.sid == self.sids[0] => Some(query.clone()),
                Action::SendQuery(..) | Action::Propose(..) => None,
            })
            .collect();
        for SessionQuery { sid, round } in queries {
            for (node, activity) in replies {
                let report = SessionReport {
                    sid,
                    round,
                    activity: *activity,
                };
                actions.extend(
                    self.grantor
                        .handle(self.now, Event::ReportReceived(NodeId(*node), report)),
                );
            }
        }
        let proposed = actions.into_iter().filter_map(|action| match action {
            Action::Propose(leadership, command) => {
                assert_eq!(leadership, LEADERSHIP);
                Some(command)
            }
            Action::SendQuery(..) => None,
        });
        proposed.collect()
    }

    /// Ticks at `millis`. Returns the holder and the successor if a transfer of `web` is proposed.
    fn proposed_transfer(&mut self, millis: u64) -> Option<(NodeId, SessionId)> {
        self.now = at(millis);
        let mut actions = self.deliver_state(&voters(1, &[1, 2, 3]));
        actions.extend(
            self.grantor
                .handle(self.now, Event::Tick(self.local_activity.clone())),
        );
        actions.into_iter().find_map(|action| match action {
            Action::Propose(_, Command::PrepareTransfer { sid, successors }) => {
                assert_eq!((successors.len(), successors[0].group.as_str()), (1, "web"));
                Some((self.state.sessions[&sid].node, successors[0].to))
            }
            Action::SendQuery(..) | Action::Propose(..) => None,
        })
    }

    fn fence(&mut self) {
        self.append(Command::Fence {
            sid: self.sids[0],
            cause: FenceCause::Idle,
        });
        self.deliver_state(&voters(1, &[1, 2, 3]));
    }
}

#[test]
fn fence_needs_idle_reports_that_intersect_every_quorum() {
    let mut fixture = Fixture::new();
    let fence = Command::Fence {
        sid: fixture.sids[0],
        cause: FenceCause::Idle,
    };
    let idle = activity(1020, 99, false);
    assert_eq!(
        fixture.tick(2000, &[(2, idle), (3, idle)]),
        [],
        "the leader has received a renewal"
    );
    fixture.local_activity.insert(fixture.sids[0], idle);
    assert_eq!(
        fixture.tick(2100, &[(1, idle)]),
        [],
        "one broken link must not cause a Fence"
    );
    assert_eq!(
        fixture.tick(2200, &[(1, idle), (2, activity(5, 99, false))]),
        []
    );
    assert_eq!(fixture.tick(2300, &[(1, idle), (3, idle)]), [fence]);
}

#[test]
fn standby_may_be_silent_for_longer_than_a_holder() {
    let is_suspected = |idle| {
        let mut fixture = Fixture::new();
        let standby = fixture.sids[1];
        fixture
            .local_activity
            .insert(standby, activity(idle, 99, false));
        fixture.tick(2000, &[]);
        fixture.grantor.suspects.contains_key(&standby)
    };
    assert_eq!([1020, 1590, 1620].map(is_suspected), [false, false, true]);
}

#[test]
fn standby_between_two_renewals_is_responsive() {
    let mut fixture = Fixture::new();
    for (sid, idle) in fixture.sids.clone().into_iter().zip([500, 1500, 1600]) {
        fixture
            .local_activity
            .insert(sid, activity(idle, 99, false));
    }
    fixture.tick(2000, &[]);
    assert_eq!(fixture.grantor.responsive, [fixture.sids[1]].into());
}

#[test]
fn lapsed_standby_is_skipped_only_after_a_loss_of_the_quorum() {
    let mut fixture = Fixture::new();
    let standby = fixture.sids[1];
    fixture
        .local_activity
        .get_mut(&standby)
        .unwrap()
        .gives_head_start = true;
    let is_responsive = |fixture: &mut Fixture, millis| {
        fixture.tick(millis, &[]);
        fixture.grantor.responsive.contains(&standby)
    };
    assert!(is_responsive(&mut fixture, 2000));

    for (millis, nodes) in [(2100, set(&[1])), (3000, set(&[1, 2, 3]))] {
        fixture
            .grantor
            .handle(at(millis), Event::ReachableNodes(nodes));
    }
    assert!(!is_responsive(&mut fixture, 3999));
    assert!(is_responsive(&mut fixture, 4000));
}

#[test]
fn outdated_report_does_not_count_towards_fence() {
    let mut fixture = Fixture::new();
    let idle = activity(1020, 99, false);
    fixture.local_activity.insert(fixture.sids[0], idle);
    assert_eq!(fixture.tick(2000, &[(2, idle)]), []);
    assert_eq!(
        fixture.tick(2500, &[(3, idle)]),
        [],
        "the first report is older than a quarter lease"
    );
}

#[test]
fn idle_session_is_fenced_after_lease_and_expired_after_promise() {
    let mut fixture = Fixture::new();
    let (sid, ms) = (fixture.sids[0], Duration::from_millis);
    let time_to_deadline = |fixture: &Fixture| {
        Some(
            fixture
                .now
                .until(fixture.grantor.next_deadline(fixture.now)?),
        )
    };
    fixture
        .local_activity
        .insert(sid, activity(1000, 99, false));
    assert_eq!(
        fixture.tick(2000, &[(2, activity(1000, 99, false))]),
        [],
        "the lease may still be valid"
    );
    assert_eq!(
        time_to_deadline(&fixture).map(|time_to_deadline| time_to_deadline.as_micros()),
        Some(1001),
        "the allowance for clock drift"
    );
    let dead = activity(1002, 99, false);
    fixture.local_activity.insert(sid, dead);
    assert_eq!(
        fixture.tick(2002, &[(1, dead), (2, dead)]),
        [Command::Fence {
            sid,
            cause: FenceCause::Idle
        }]
    );
    fixture.now = at(2005);
    fixture.append(Command::Fence {
        sid,
        cause: FenceCause::Idle,
    });
    let actions = fixture.deliver_state(&voters(1, &[1, 2, 3]));
    assert_matches!(
        actions.as_slice(),
        [Action::SendQuery(..)],
        "expected an immediate query: {actions:?}"
    );
    assert_eq!(
        fixture.tick(
            2015,
            &[(1, activity(1005, 0, true)), (2, activity(1006, 0, true))]
        ),
        []
    );
    assert_eq!(
        time_to_deadline(&fixture),
        Some(ms(7)),
        "until the next promise elapses"
    );
    assert_eq!(fixture.tick(2022, &[]), []);
    assert_eq!(time_to_deadline(&fixture), Some(ms(1)));
    assert_eq!(fixture.tick(2023, &[]).len(), 1);
}

#[test]
fn uncommitted_proposal_is_retried_with_backoff() {
    let mut fixture = Fixture::new();
    let dead = activity(1020, 99, false);
    fixture.local_activity.insert(fixture.sids[0], dead);
    let mut proposed = Vec::new();
    for millis in (2000..32_000).step_by(50) {
        if !fixture.tick(millis, &[(1, dead), (2, dead)]).is_empty() {
            proposed.push(millis);
        }
    }
    let intervals: Vec<u64> = proposed.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!(
        intervals,
        [100, 200, 400, 800, 1600, 3200, 5000, 5000, 5000, 5000]
    );
}

#[test]
fn expire_needs_durable_fences_and_counts_time_since_report() {
    let mut fixture = Fixture::new();
    fixture.fence();
    assert_eq!(
        fixture.tick(
            3000,
            &[(1, activity(2000, 0, true)), (2, activity(2000, 0, false))]
        ),
        []
    );
    assert_eq!(fixture.tick(3100, &[(2, activity(900, 0, true))]), []);
    assert_eq!(fixture.tick(3205, &[]), []);
    let expires = fixture.tick(3214, &[]);
    let [
        Command::Expire {
            sid,
            measured_by: leadership,
            grants,
        },
    ] = expires.as_slice()
    else {
        panic!("{expires:?}")
    };
    assert_eq!((*sid, *leadership), (fixture.sids[0], LEADERSHIP));
    assert_eq!(
        *grants,
        [("web".to_owned(), fixture.sids[2])],
        "the highest priority wins"
    );
}

#[test]
fn voter_change_delays_expire_by_one_promise() {
    let mut fixture = Fixture::new();
    fixture.fence();
    let old = activity(9000, 0, true);
    fixture.now = at(3000);
    fixture.deliver_state(&voters(9, &[1, 2, 4]));
    assert_eq!(fixture.tick(3100, &[(1, old), (2, old)]), []);
    assert_eq!(fixture.tick(4012, &[(1, old), (2, old)]), []);
    assert_eq!(fixture.tick(4014, &[(1, old), (2, old)]).len(), 1);
}

#[test]
fn expire_under_joint_consensus_needs_both_voter_sets() {
    let mut fixture = Fixture::new();
    fixture.fence();
    let old = activity(9000, 0, true);
    fixture.deliver_state(&Membership {
        voter_sets: vec![set(&[1, 2, 3]), set(&[3, 4, 5])],
        ..voters(9, &[])
    });
    assert_eq!(
        fixture.tick(3000, &[(1, old), (2, old)]),
        [],
        "4 and 5 are a quorum of the new voters"
    );
    assert_eq!(fixture.tick(3010, &[(4, old)]), []);
    assert_eq!(fixture.tick(3020, &[(3, old)]).len(), 1);
}

#[test]
fn any_membership_entry_of_another_leader_delays_expire() {
    let mut fixture = Fixture::new();
    fixture.fence();
    let old = activity(9000, 0, true);
    fixture.now = at(3000);
    fixture
        .grantor
        .handle(at(3000), Event::LeadershipChanged(None));
    let leadership = Leadership {
        term: 3,
        node: NodeId(2),
    };
    fixture.deliver_state(&Membership {
        leadership,
        ..voters(20, &[1, 2, 3])
    });
    fixture
        .grantor
        .handle(at(3000), Event::LeadershipChanged(Some(LEADERSHIP)));
    assert_eq!(fixture.tick(3100, &[(1, old), (2, old)]), []);
    let mut fixture = Fixture::new();
    fixture.fence();
    fixture.now = at(3000);
    fixture.deliver_state(&voters(20, &[1, 2, 3]));
    assert_eq!(
        fixture.tick(3100, &[(1, old), (2, old)]).len(),
        1,
        "this leader only changed learners"
    );
}

#[test]
fn reports_from_earlier_leadership_are_discarded() {
    let mut fixture = Fixture::new();
    fixture.fence();
    let old = activity(9000, 0, true);
    fixture.tick(3000, &[(1, old)]);
    fixture
        .grantor
        .handle(at(3000), Event::LeadershipChanged(None));
    fixture
        .grantor
        .handle(at(3000), Event::LeadershipChanged(Some(LEADERSHIP)));
    assert_eq!(fixture.tick(3100, &[(2, old)]), []);
}

#[test]
fn grantee_that_falls_silent_is_not_blamed_for_lagging() {
    let mut fixture = Fixture::new();
    let sid = fixture.sids[0];
    let before_grant = fixture.index - 1;

    let renewing = activity(10, before_grant, false);
    fixture.local_activity.insert(sid, renewing);
    assert_eq!(fixture.tick(500, &[(1, renewing), (2, renewing)]), []);

    let silent = activity(990, before_grant, false);
    fixture.local_activity.insert(sid, silent);
    let cause = FenceCause::Idle;
    assert_eq!(
        fixture.tick(1100, &[(1, silent), (2, silent)]),
        [Command::Fence { sid, cause }]
    );
}

#[test]
fn grantee_that_does_not_act_is_fenced() {
    let mut fixture = Fixture::new();
    let (token, fence) = (
        fixture.index,
        Command::Fence {
            sid: fixture.sids[0],
            cause: FenceCause::Lagging,
        },
    );
    let renews_only = activity(10, token - 1, false);
    fixture.local_activity.insert(fixture.sids[0], renews_only);
    assert_eq!(fixture.tick(500, &[(1, renews_only), (2, renews_only)]), []);
    assert_eq!(
        fixture.tick(1100, &[(1, renews_only), (2, activity(10, token, false))]),
        [],
        "voter 2 has seen it act"
    );
    assert_eq!(
        fixture.tick(1200, &[(1, renews_only), (2, renews_only)]),
        [fence]
    );
}

#[test]
fn leader_restart_delays_expire_by_one_promise() {
    let mut fixture = Fixture::new();
    fixture.fence();
    fixture.now = at(3000);
    fixture.grantor = Grantor::new(fixture.now, MAX_HOLD_DOWN);
    fixture.deliver_state(&voters(1, &[1, 2, 3]));
    fixture
        .grantor
        .handle(fixture.now, Event::LeadershipChanged(Some(LEADERSHIP)));
    let old = activity(9000, 0, true);
    assert_eq!(
        fixture.tick(3100, &[(1, old), (2, old)]),
        [],
        "the voters may have changed before the restart"
    );
    assert_eq!(fixture.tick(4012, &[(1, old), (2, old)]), []);
    assert_eq!(fixture.tick(4014, &[(1, old), (2, old)]).len(), 1);
}

#[test]
fn release_names_a_responsive_candidate() {
    let mut fixture = Fixture::new();
    fixture.tick(100, &[]);
    let [first, second, third] = fixture.sids.clone()[..] else {
        panic!()
    };
    let token = fixture.state.holder("web").unwrap().token;
    let release = |to| {
        Command::Release(vec![Release {
            group: "web".to_owned(),
            token,
            to,
            cause: ReleaseCause::NotRequested,
        }])
    };
    assert_eq!(
        fixture.grantor.assign_next_holders(release(None)),
        release(Some(third))
    );
    assert_eq!(
        fixture.grantor.assign_next_holders(release(Some(second))),
        release(Some(second))
    );
    for (activity, reason) in [
        (activity(1600, 99, false), "has missed two renewals"),
        (activity(10, 0, false), "has no quorum yet"),
    ] {
        fixture.local_activity.insert(third, activity);
        fixture.tick(200, &[]);
        assert_eq!(
            fixture.grantor.assign_next_holders(release(None)),
            release(Some(second)),
            "the best candidate {reason}"
        );
    }
    fixture
        .grantor
        .handle(at(300), Event::ReachableNodes(set(&[1, 3])));
    assert_eq!(
        fixture.grantor.assign_next_holders(release(Some(second))),
        release(None),
        "node 2 is unreachable"
    );
    let close = fixture.grantor.assign_next_holders(Command::CloseSession {
        sid: first,
        grants: Vec::new(),
    });
    assert_eq!(
        close,
        Command::CloseSession {
            sid: first,
            grants: Vec::new()
        }
    );
}

impl Fixture {
    /// Makes the third director a candidate that may preempt, and returns its session.
    fn declare_preemptor(&mut self) -> SessionId {
        let sid = self.sids[2];
        let definition = self.state.holder("web").unwrap().definition.clone();
        self.append(Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group: "web".to_owned(),
                definition,
                priority: 200,
                preempt: true,
            }],
        });
        sid
    }
}

#[test]
fn new_leader_counts_the_delay_of_a_preemptor_from_its_candidacy() {
    let mut fixture = Fixture::new();
    fixture.now = at(5000);
    fixture
        .grantor
        .handle(fixture.now, Event::LeadershipChanged(None));
    let preemptor = fixture.declare_preemptor();
    fixture.deliver_state(&voters(1, &[1, 2, 3]));

    let reports = BTreeMap::from([(NodeId(3), LanReachability::Holder)]);
    for event in [
        Event::LanReports(BTreeMap::from([("web".to_owned(), reports)])),
        Event::LeadershipChanged(Some(LEADERSHIP)),
    ] {
        fixture.grantor.handle(at(5600), event);
    }

    assert_eq!(fixture.proposed_transfer(5900), None);
    assert_eq!(
        fixture.proposed_transfer(6000),
        Some((NodeId(1), preemptor))
    );
}

#[test]
fn brief_silence_of_the_preemptor_does_not_restart_its_delay() {
    let mut fixture = Fixture::new();
    let preemptor = fixture.declare_preemptor();
    let reports = BTreeMap::from([(NodeId(3), LanReachability::Holder)]);
    let reports = BTreeMap::from([("web".to_owned(), reports)]);
    fixture.grantor.handle(at(0), Event::LanReports(reports));
    assert_eq!(fixture.proposed_transfer(100), None);

    let mut silent = activity(10, 99, false);
    silent.renewal_age = Some(TTL * 2);
    fixture.local_activity.insert(preemptor, silent);
    fixture.tick(1050, &[]);
    assert_eq!(fixture.proposed_transfer(1100), None);

    fixture
        .local_activity
        .insert(preemptor, activity(10, 99, false));
    assert_eq!(
        fixture.proposed_transfer(1150),
        Some((NodeId(1), preemptor))
    );
}

#[test]
fn pin_moves_group_and_prevents_preemption() {
    let mut fixture = Fixture::new();
    let [first, second, third] = fixture.sids.clone()[..] else {
        panic!()
    };
    assert_eq!(fixture.proposed_transfer(100), None);
    let pin = |node| Command::Pin {
        group: "web".to_owned(),
        node: Some(NodeId(node)),
    };
    fixture.append(pin(2));
    assert_eq!(
        fixture.proposed_transfer(200),
        Some((NodeId(1), second)),
        "the pin overrides priorities"
    );
    let token = fixture.state.holder("web").unwrap().token;
    fixture.append(Command::Release(vec![Release {
        group: "web".to_owned(),
        token,
        to: Some(second),
        cause: ReleaseCause::NotRequested,
    }]));
    for sid in [first, third] {
        let definition = fixture.state.holder("web").unwrap().definition.clone();
        let group = "web".to_owned();
        fixture.append(Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group,
                definition,
                priority: 200,
                preempt: true,
            }],
        });
    }
    let reports = |node| (NodeId(node), LanReachability::Holder);
    let reports = BTreeMap::from([("web".to_owned(), BTreeMap::from([reports(1), reports(3)]))]);
    fixture.grantor.handle(at(300), Event::LanReports(reports));
    assert!(
        [400, 1500, 3000, 9000]
            .into_iter()
            .all(|millis| fixture.proposed_transfer(millis).is_none()),
        "a pinned holder is not preempted"
    );
    fixture.append(Command::Pin {
        group: "web".to_owned(),
        node: None,
    });
    assert_eq!(fixture.proposed_transfer(10_000), None);
    assert_eq!(
        fixture.proposed_transfer(11_100),
        Some((NodeId(2), first)),
        "preemption resumes after the delay"
    );
}

#[test]
fn holder_with_priority_zero_yields_despite_pin_and_nopreempt() {
    let mut fixture = Fixture::new();
    let [first, second, third] = fixture.sids.clone()[..] else {
        panic!()
    };
    let definition = fixture.state.holder("web").unwrap().definition.clone();
    let candidacy = |sid, priority| Command::DeclareCandidacy {
        sid,
        declarations: vec![Declaration {
            group: "web".to_owned(),
            definition: definition.clone(),
            priority,
            preempt: false,
        }],
    };
    let reports = BTreeMap::from([2, 3].map(|node| (NodeId(node), LanReachability::Holder)));
    fixture.grantor.handle(
        at(0),
        Event::LanReports(BTreeMap::from([("web".to_owned(), reports)])),
    );
    fixture.append(Command::Pin {
        group: "web".to_owned(),
        node: Some(NodeId(1)),
    });
    fixture.append(candidacy(first, 1));
    assert!(
        [100, 1500, 3000]
            .into_iter()
            .all(|millis| fixture.proposed_transfer(millis).is_none()),
        "priority 1 does not yield"
    );
    fixture.append(candidacy(first, 0));
    fixture.append(candidacy(third, 0));
    assert_eq!(
        fixture.proposed_transfer(4000),
        None,
        "the preemption delay applies"
    );
    assert_eq!(
        fixture.proposed_transfer(5100),
        Some((NodeId(1), second)),
        "the only positive priority"
    );
    fixture.append(candidacy(second, 0));
    assert!(
        [6000, 7500]
            .into_iter()
            .all(|millis| fixture.proposed_transfer(millis).is_none()),
        "all priorities are zero"
    );
}

#[test]
fn unreachable_holder_is_replaced_after_grace_period() {
    let mut fixture = Fixture::new();
    let reports = BTreeMap::from([2, 3].map(|node| (NodeId(node), LanReachability::Majority)));
    fixture.grantor.handle(
        at(0),
        Event::LanReports(BTreeMap::from([("web".to_owned(), reports)])),
    );
    assert!(
        [10, 500, 1900]
            .into_iter()
            .all(|millis| fixture.proposed_transfer(millis).is_none()),
        "within the grace period"
    );
    assert_eq!(
        fixture.proposed_transfer(2100),
        Some((NodeId(1), fixture.sids[2]))
    );
}

/// Two equal sides would otherwise take the group from each other in turn.
#[test]
fn split_lan_moves_group_only_to_the_larger_side() {
    let mut fixture = Fixture::new();
    fixture.add_director(4);
    fixture
        .grantor
        .handle(at(0), Event::ReachableNodes(set(&[1, 2, 3, 4])));
    let reports = |standbys: [LanReachability; 3]| {
        let reports = [2, 3, 4].map(NodeId).into_iter().zip(standbys).collect();
        Event::LanReports(BTreeMap::from([("web".to_owned(), reports)]))
    };
    fixture.grantor.handle(
        at(0),
        reports([
            LanReachability::Holder,
            LanReachability::Majority,
            LanReachability::Majority,
        ]),
    );
    assert!(
        [2100, 5000, 9000]
            .into_iter()
            .all(|millis| fixture.proposed_transfer(millis).is_none()),
        "the sides are equal"
    );
    fixture
        .grantor
        .handle(at(9000), reports([LanReachability::Majority; 3]));
    let to = [9_100, 11_200, 13_000]
        .into_iter()
        .find_map(|millis| fixture.proposed_transfer(millis));
    assert_eq!(to, Some((NodeId(1), fixture.sids[3])));
}

#[test]
fn candidate_with_different_definition_is_not_a_successor() {
    let mut fixture = Fixture::new();
    let [_, second, third] = fixture.sids.clone()[..] else {
        panic!()
    };
    let addresses = vec![
        Ipv4Addr::new(203, 0, 113, 1).into(),
        Ipv4Addr::new(203, 0, 113, 2).into(),
    ];
    let definition = GroupDefinition {
        family: Family::V4,
        vrid: 1,
        addresses,
        zones: Vec::new(),
    };
    let (sid, group) = (third, "web".to_owned());
    fixture.append(Command::DeclareCandidacy {
        sid,
        declarations: vec![Declaration {
            group,
            definition,
            priority: 103,
            preempt: false,
        }],
    });
    fixture.append(Command::Drain {
        node: NodeId(1),
        drained: true,
    });
    assert_eq!(
        [10, 600, 2100]
            .into_iter()
            .find_map(|millis| fixture.proposed_transfer(millis)),
        Some((NodeId(1), second))
    );
}

#[test]
fn successor_is_named_only_once() {
    let mut fixture = Fixture::new();
    let [first, second, third] = fixture.sids.clone()[..] else {
        panic!()
    };
    let successors = vec![Handover {
        group: "web".to_owned(),
        to: third,
        cause: ReleaseCause::Stopped,
    }];
    fixture.tick(10, &[]);
    let transfer = |successors| Command::PrepareTransfer {
        sid: first,
        successors,
    };
    assert_eq!(
        fixture.grantor.assign_next_holders(transfer(Vec::new())),
        transfer(successors.clone()),
        "the highest priority wins"
    );
    fixture.append(Command::Drain {
        node: NodeId(1),
        drained: true,
    });
    assert_eq!(fixture.proposed_transfer(100), Some((NodeId(1), third)));
    fixture.append(transfer(successors));
    assert!(
        [1000, 2000, 9000]
            .into_iter()
            .all(|millis| fixture.proposed_transfer(millis).is_none()),
        "the successor may already be serving"
    );
    let token = fixture.state.successor("web").unwrap().token;
    let release = |to| {
        Command::Release(vec![Release {
            group: "web".to_owned(),
            token,
            to,
            cause: ReleaseCause::NotRequested,
        }])
    };
    fixture.now = at(100);
    assert_eq!(
        fixture.grantor.assign_next_holders(release(None)),
        release(Some(second)),
        "the releasing successor is skipped"
    );
}

#[test]
fn free_groups_are_granted_in_one_entry() {
    let mut fixture = Fixture::new();
    let first = fixture.sids[0];
    let mut grants = Vec::new();
    for vrid in 2..=4 {
        let addresses = vec![Ipv4Addr::new(203, 0, 113, vrid).into()];
        let (group, definition) = (
            format!("g{vrid}"),
            GroupDefinition {
                family: Family::V4,
                vrid,
                addresses,
                zones: Vec::new(),
            },
        );
        grants.push((group.clone(), first));
        fixture.append(Command::DeclareCandidacy {
            sid: first,
            declarations: vec![Declaration {
                group,
                definition,
                priority: 100,
                preempt: false,
            }],
        });
    }
    fixture.deliver_state(&voters(1, &[1, 2, 3]));
    let grant = Command::Grant { grants };
    assert_eq!(fixture.tick(1000, &[]), std::slice::from_ref(&grant));
    fixture.append(grant);
    fixture.deliver_state(&voters(1, &[1, 2, 3]));
    assert_eq!(fixture.tick(3000, &[]), []);
    assert_eq!(fixture.state.held_by(first).count(), 4);
}

#[test]
fn grant_to_another_candidate_resets_backoff() {
    let mut fixture = Fixture::new();
    let [_, second, third] = fixture.sids.clone()[..] else {
        panic!()
    };
    let token = fixture.state.holder("web").unwrap().token;
    fixture.append(Command::Release(vec![Release {
        group: "web".to_owned(),
        token,
        to: None,
        cause: ReleaseCause::NotRequested,
    }]));
    fixture.deliver_state(&voters(1, &[1, 2, 3]));
    let grant = |to| {
        vec![Command::Grant {
            grants: vec![("web".to_owned(), to)],
        }]
    };
    for millis in [1000, 1100, 1300, 1700] {
        assert_eq!(fixture.tick(millis, &[]), grant(third), "{millis}");
    }
    fixture
        .local_activity
        .insert(third, activity(1600, 99, false));
    assert_eq!(fixture.tick(1710, &[]), grant(second));
    assert_eq!(fixture.tick(1720, &[]), []);
}

#[test]
fn drain_moves_group_to_best_eligible_candidate() {
    let mut fixture = Fixture::new();
    let third = fixture.sids[2];
    let drain = |node| Command::Drain {
        node: NodeId(node),
        drained: true,
    };
    fixture.append(drain(1));
    assert_eq!(fixture.proposed_transfer(100), Some((NodeId(1), third)));
    fixture.append(drain(3));
    fixture
        .grantor
        .handle(at(200), Event::ReachableNodes(set(&[1, 3])));
    assert_eq!(
        fixture.proposed_transfer(2000),
        None,
        "without a successor the drained holder keeps the group"
    );
}

#[test]
fn silent_standby_is_queried_less_often_than_silent_holder() {
    let mut fixture = Fixture::new();
    for silent in fixture.local_activity.values_mut() {
        *silent = activity(5000, 99, false);
    }

    let mut queries = BTreeMap::<SessionId, u32>::new();
    for millis in 5000..6000 {
        let tick = Event::Tick(fixture.local_activity.clone());
        for action in fixture.grantor.handle(at(millis), tick) {
            if let Action::SendQuery(_, query) = action {
                *queries.entry(query.sid).or_default() += 1;
            }
        }
    }

    assert_eq!(queries[&fixture.sids[0]], 100, "the holder");
    assert_eq!(queries[&fixture.sids[1]], 8, "a standby");
}
