//! The naming and the dismissal of heirs.

use super::*;
use std::assert_matches;

impl Fixture {
    /// Makes the director at position `heir` the heir of `web`.
    pub(super) fn name_heir(&mut self, heir: usize) {
        self.append(self.naming(heir));
        self.deliver_state(&voters(1, &[1, 2, 3]));
    }

    fn naming(&self, heir: usize) -> Command {
        Command::ChooseHeirs(vec![HeirChoice {
            group: "web".to_owned(),
            token: self.state.holder("web").unwrap().token,
            heir: Some(self.sids[heir]),
        }])
    }

    fn dismissal(&self) -> Command {
        Command::ChooseHeirs(vec![HeirChoice {
            group: "web".to_owned(),
            token: self.state.heir("web").unwrap().token,
            heir: None,
        }])
    }

    /// Returns the proposals of a tick and of a scan at `millis`.
    fn scan(&mut self, millis: u64) -> Vec<Command> {
        self.now = at(millis);
        let actions = self.deliver_state(&voters(1, &[1, 2, 3]));
        let mut proposals = Vec::new();
        for action in actions {
            if let Action::Propose(_, command) = action {
                proposals.push(command);
            }
        }

        proposals.extend(self.tick_with_heirs(millis, &[]));
        proposals
    }

    /// Whether the director at `position` is fenced at `millis`, if it has acted up to `index`.
    fn is_fenced(&mut self, millis: u64, position: usize, index: u64) -> bool {
        let sid = self.sids[position];
        let activity = activity(10, index, false);
        self.local_activity.insert(sid, activity);

        // The fixture answers the queries about its first session.
        self.sids.swap(0, position);
        let proposals = self.tick(millis, &[(1, activity), (2, activity)]);
        self.sids.swap(0, position);

        let cause = FenceCause::Lagging;
        proposals.contains(&Command::Fence { sid, cause })
    }

    /// Grants `api` to the director at position `holder`, with the one at `standby` as a candidate.
    fn grant_api(&mut self, holder: usize, standby: usize) {
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: 2,
            addresses: Vec::new(),
            zones: Vec::new(),
        };
        for position in [standby, holder] {
            self.append(Command::DeclareCandidacy {
                sid: self.sids[position],
                declarations: vec![Declaration {
                    group: "api".to_owned(),
                    definition: definition.clone(),
                    priority: 100,
                    preempt: false,
                }],
            });
        }

        self.append(Command::Grant {
            grants: vec![("api".to_owned(), self.sids[holder])],
        });
    }

    fn pin(&mut self, node: u64) {
        self.append(Command::Pin {
            group: "web".to_owned(),
            node: Some(NodeId(node)),
        });
    }
}

#[test]
fn best_standby_is_named_once_the_holder_has_reported_its_grant() {
    let mut fixture = Fixture::new();
    let holder = fixture.sids[0];
    let granted_index = fixture.index;

    let unreported = activity(10, granted_index - 1, false);
    fixture.local_activity.insert(holder, unreported);
    assert_eq!(fixture.scan(100), []);

    let reported = activity(10, granted_index, false);
    fixture.local_activity.insert(holder, reported);
    assert_eq!(fixture.tick_with_heirs(200, &[]), [fixture.naming(2)]);

    fixture.name_heir(2);
    assert_eq!(fixture.scan(5000), []);
}

#[test]
fn promoted_heir_gets_an_heir_only_after_it_has_applied_the_promotion() {
    let mut fixture = Fixture::new();
    fixture.name_heir(2);
    let named_index = fixture.index;
    fixture.append(Command::CloseSession {
        sid: fixture.sids[0],
        grants: Vec::new(),
    });

    let heir = fixture.sids[2];
    let stalled = activity(10, named_index, false);
    fixture.local_activity.insert(heir, stalled);
    assert_eq!(fixture.scan(100), []);

    let current = activity(10, fixture.index, false);
    fixture.local_activity.insert(heir, current);
    assert_eq!(fixture.scan(200), [fixture.naming(1)]);
}

#[test]
fn heirs_of_two_holders_are_named_in_separate_entries() {
    let mut fixture = Fixture::new();
    fixture.grant_api(1, 2);

    let proposals = fixture.scan(100);
    assert_eq!(proposals.len(), 2, "{proposals:?}");
    assert!(proposals.contains(&fixture.naming(2)));
}

#[test]
fn pair_has_no_heir() {
    let mut fixture = Fixture::new();
    fixture.append(Command::CloseSession {
        sid: fixture.sids[2],
        grants: Vec::new(),
    });
    fixture.append(Command::Remove { node: NodeId(3) });
    assert_eq!(fixture.scan(100), []);
}

#[test]
fn outranked_or_drained_heir_is_dismissed() {
    let mut fixture = Fixture::new();
    fixture.name_heir(1);
    assert_eq!(fixture.scan(100), [fixture.dismissal()]);

    let mut fixture = Fixture::new();
    fixture.name_heir(2);
    fixture.append(Command::Drain {
        node: NodeId(3),
        drained: true,
    });
    assert_eq!(fixture.scan(100), [fixture.dismissal()]);
}

#[test]
fn heir_is_dismissed_for_an_amendment() {
    let mut fixture = Fixture::new();
    fixture.name_heir(2);

    let mut definition = fixture.state.holder("web").unwrap().definition.clone();
    definition.addresses.push([203, 0, 113, 2].into());
    fixture.append(Command::DeclareCandidacy {
        sid: fixture.sids[0],
        declarations: vec![Declaration {
            group: "web".to_owned(),
            definition,
            priority: 101,
            preempt: false,
        }],
    });
    assert_eq!(fixture.scan(100), [fixture.dismissal()]);
}

#[test]
fn heir_stays_while_the_holder_is_silent() {
    let mut fixture = Fixture::new();
    fixture.name_heir(1);
    let silent = activity(500, 99, false);
    fixture.local_activity.insert(fixture.sids[0], silent);
    assert_eq!(fixture.scan(100), []);

    fixture.pin(2);
    assert_eq!(fixture.scan(200), [], "a transfer would replace its token");
}

#[test]
fn holder_that_renews_with_other_voters_gets_an_heir() {
    let mut fixture = Fixture::new();
    let silent = activity(5000, 0, false);
    fixture.local_activity.insert(fixture.sids[0], silent);

    let renewing = [(2, activity(10, 99, false))];
    assert_eq!(fixture.tick_with_heirs(100, &renewing), []);
    assert_eq!(fixture.tick_with_heirs(200, &renewing), [fixture.naming(2)]);
}

#[test]
fn stalled_heir_that_holds_groups_is_fenced_only_if_it_blocks_one() {
    let mut fixture = Fixture::new();
    fixture.grant_api(1, 0);
    fixture.name_heir(1);
    let named_index = fixture.index;

    fixture.append(fixture.dismissal());
    fixture.scan(100);
    assert!(!fixture.is_fenced(5000, 1, named_index));

    fixture.pin(3);
    fixture.scan(5100);
    assert!(fixture.is_fenced(5200, 1, named_index));
}

#[test]
fn move_to_the_heir_needs_no_dismissal() {
    let mut fixture = Fixture::new();
    fixture.name_heir(2);
    fixture.pin(3);
    assert_matches!(fixture.scan(100)[..], [Command::PrepareTransfer { .. }]);
}

#[test]
fn stalled_heir_is_kept_until_it_blocks_a_move() {
    let mut fixture = Fixture::new();
    fixture.name_heir(2);
    let named_index = fixture.index;
    fixture.report_lag(0, 3);
    fixture.report_lag(5000, 3);
    assert_eq!(fixture.scan(5000), []);
    assert!(!fixture.is_fenced(5100, 2, named_index));

    fixture.pin(2);
    assert_eq!(fixture.scan(5200), [fixture.dismissal()]);
    fixture.append(fixture.dismissal());
    assert_eq!(fixture.scan(5210), []);
    assert!(fixture.is_fenced(5400, 2, named_index));
}

/// The third director is the heir of `web`, and applies no entry after its naming.
struct StalledHeir {
    fixture: Fixture,
    token: FencingToken,
    named_index: u64,
}

impl StalledHeir {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        fixture.name_heir(2);
        Self {
            token: fixture.state.heir("web").unwrap().token,
            named_index: fixture.index,
            fixture,
        }
    }

    fn apply(&mut self, command: Command) {
        self.fixture.append(command);
        self.fixture.deliver_state(&voters(1, &[1, 2, 3]));
    }

    fn release_holder(&mut self) {
        self.apply(Command::Release(vec![Release {
            group: "web".to_owned(),
            token: self.fixture.state.holder("web").unwrap().token,
            to: None,
            cause: ReleaseCause::NotRequested,
        }]));
    }

    fn close_holder(&mut self) {
        self.apply(Command::CloseSession {
            sid: self.fixture.sids[0],
            grants: Vec::new(),
        });
    }

    fn report_claim(&mut self) {
        self.handle(Event::Claimed(NodeId(3), self.token));
    }

    fn handle(&mut self, event: Event) {
        self.fixture.grantor.handle(self.fixture.now, event);
    }

    fn is_fenced(&mut self, millis: u64) -> bool {
        self.fixture.is_fenced(millis, 2, self.named_index)
    }
}

#[test]
fn stalled_heir_without_a_claim_is_fenced_unless_the_voters_can_report_its_promotion() {
    let mut heir = StalledHeir::new();
    heir.close_holder();
    assert!(!heir.is_fenced(5000));

    let mut heir = StalledHeir::new();
    heir.release_holder();
    assert!(heir.is_fenced(5000));
}

#[test]
fn serving_heir_is_not_fenced_for_missing_the_release() {
    let mut heir = StalledHeir::new();
    heir.report_claim();
    heir.release_holder();
    assert!(!heir.is_fenced(5000));
}

#[test]
fn serving_heir_is_not_fenced_for_missing_the_transfer_of_a_stop() {
    let mut heir = StalledHeir::new();
    heir.apply(Command::PrepareTransfer {
        sid: heir.fixture.sids[0],
        successors: vec![Handover {
            group: "web".to_owned(),
            to: heir.fixture.sids[2],
            cause: ReleaseCause::Stopped,
        }],
    });
    heir.close_holder();
    heir.report_claim();
    assert!(!heir.is_fenced(5000));
}

#[test]
fn serving_heir_is_not_fenced_by_a_later_leader() {
    let mut heir = StalledHeir::new();
    heir.handle(Event::LeadershipChanged(None));
    heir.report_claim();
    heir.release_holder();
    heir.handle(Event::LeadershipChanged(Some(LEADERSHIP)));
    assert!(!heir.is_fenced(5000));
}

#[test]
fn heir_that_is_known_to_be_stalled_has_time_to_report_its_claim() {
    for has_claimed in [true, false] {
        let mut heir = StalledHeir::new();
        heir.fixture.report_lag(0, 3);
        heir.fixture.now = at(5000);
        heir.release_holder();
        assert!(!heir.is_fenced(5400));

        if has_claimed {
            heir.report_claim();
        }
        assert_eq!(heir.is_fenced(5500), !has_claimed);
    }
}

#[test]
fn claim_of_another_node_or_token_does_not_count() {
    let mut heir = StalledHeir::new();
    heir.handle(Event::Claimed(NodeId(2), heir.token));
    heir.handle(Event::Claimed(NodeId(3), FencingToken(heir.token.0 + 1)));
    heir.release_holder();
    assert!(heir.is_fenced(5000));
}

#[test]
fn serving_heir_is_fenced_for_missing_an_amendment() {
    let mut heir = StalledHeir::new();
    heir.report_claim();
    heir.release_holder();

    let mut grant = heir.fixture.state.holder("web").unwrap().clone();
    grant.definition.addresses.push([203, 0, 113, 2].into());
    heir.apply(Command::Amend {
        group: "web".to_owned(),
        since: grant.since,
        definition: grant.definition,
    });
    assert!(heir.is_fenced(5000));
}
