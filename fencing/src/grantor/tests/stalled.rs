use super::*;
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::Handover;

impl Fixture {
    /// Reports that every node responds to heartbeats, and that `lagging` lacks the last entry.
    pub(super) fn report_lag(&mut self, millis: u64, lagging: u64) {
        let matched = (1..=3)
            .map(|node| (NodeId(node), self.index - u64::from(node == lagging)))
            .collect();
        let progress = LogProgress {
            appended: self.index,
            applied: self.index,
            matched,
        };
        self.grantor.handle(at(millis), Event::Progress(progress));
    }

    /// Names a successor at `start`, in an entry that the holder never applies. Returns the
    /// milliseconds to the Fence.
    fn time_to_fence(&mut self, start: u64, stalled: bool) -> Option<u64> {
        let (sid, activity) = (self.sids[0], activity(10, self.index, false));
        self.local_activity.insert(sid, activity);
        self.append(Command::PrepareTransfer {
            sid,
            successors: vec![Handover {
                group: "web".to_owned(),
                to: self.sids[1],
                cause: ReleaseCause::Pinned,
            }],
        });
        self.now = at(start);
        self.deliver_state(&voters(1, &[1, 2, 3]));
        (0..10_000).step_by(50).find(|elapsed| {
            self.report_lag(start + elapsed, u64::from(stalled));
            self.tick(start + elapsed, &[(2, activity), (3, activity)])
                .iter().any(|command| matches!(command, Command::Fence { sid: fenced, .. } if *fenced == sid))
        })
    }
}

#[test]
fn holder_that_misses_its_successor_is_fenced() {
    assert_eq!(Fixture::new().time_to_fence(0, false), Some(1000));
    assert_eq!(Fixture::new().time_to_fence(0, true), Some(500));
}

#[test]
fn long_lease_gives_a_stalled_holder_more_time() {
    let mut fixture = Fixture::new();
    fixture
        .state
        .sessions
        .get_mut(&fixture.sids[0])
        .unwrap()
        .ttl = Duration::from_secs(10);
    assert_eq!(fixture.time_to_fence(0, true), Some(5000));
}

#[test]
fn stalled_holder_is_fenced_only_for_a_handover() {
    let mut fixture = Fixture::new();
    let activity = activity(10, fixture.index, false);
    fixture.local_activity.insert(fixture.sids[0], activity);
    for millis in [0, 5000] {
        fixture.report_lag(millis, 1);
        assert_eq!(fixture.tick(millis, &[(2, activity), (3, activity)]), []);
    }
}

#[test]
fn slow_commits_delay_the_fence() {
    let mut fixture = Fixture::new();
    let committing = LogProgress {
        appended: fixture.index + 1,
        applied: fixture.index,
        matched: BTreeMap::new(),
    };
    fixture.grantor.handle(at(0), Event::Progress(committing));
    assert_eq!(fixture.time_to_fence(2000, true), Some(4500));
}

#[test]
fn planned_move_does_not_fence_the_only_candidate_of_another_group() {
    let mut fixture = Fixture::new();
    let (sid, definition) = (
        fixture.sids[0],
        GroupDefinition {
            family: Family::V4,
            vrid: 2,
            addresses: Vec::new(),
            zones: Vec::new(),
        },
    );
    fixture.append(Command::DeclareCandidacy {
        sid,
        declarations: vec![Declaration {
            group: "api".to_owned(),
            definition,
            priority: 100,
            preempt: false,
        }],
    });
    fixture.append(Command::Grant {
        grants: vec![("api".to_owned(), sid)],
    });
    assert_eq!(fixture.time_to_fence(0, true), None);
}

#[test]
fn stalled_node_is_not_chosen_as_successor() {
    let mut fixture = Fixture::new();
    fixture.report_lag(0, 3);
    fixture.report_lag(500, 3);
    fixture.append(Command::Drain {
        node: NodeId(1),
        drained: true,
    });
    assert_eq!(
        fixture.proposed_transfer(500),
        Some((NodeId(1), fixture.sids[1]))
    );
}

#[test]
fn relayed_change_is_proposed_only_for_its_holder_and_until_applied() {
    let mut fixture = Fixture::new();
    let token = fixture.state.holder("web").unwrap().token;
    for change in [
        GrantChange::Priority(50),
        GrantChange::Release {
            to: None,
            cause: ReleaseCause::NotRequested,
        },
    ] {
        let relayed = |from| {
            Event::Relayed(
                NodeId(from),
                vec![RelayedProposal {
                    group: "web".to_owned(),
                    token,
                    change,
                }],
            )
        };
        assert_eq!(fixture.grantor.handle(at(0), relayed(2)), []);
        let actions = fixture.grantor.handle(at(0), relayed(1));
        let [Action::Propose(_, command)] = actions.as_slice() else {
            panic!("{actions:?}")
        };
        fixture.append(command.clone());
        fixture.deliver_state(&voters(1, &[1, 2, 3]));
        assert_eq!(fixture.grantor.handle(at(0), relayed(1)), []);
    }
    assert_eq!(fixture.state.holder("web"), None);
}
