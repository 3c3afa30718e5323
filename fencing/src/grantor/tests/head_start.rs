//! A pair whose only voter has had no mandate.

use super::*;

/// The first director has held `web`, and sent its last renewal at `at(2000)`. The session of the
/// second one survives.
struct Pair {
    fixture: Fixture,
    membership: Membership,
}

impl Pair {
    /// The voter has no mandate until the holder's last renewal is `age` milliseconds old. The
    /// holder's session then ends.
    fn after_interruption(age: u64) -> Self {
        Self::after_interruption_of(NodeId(1), age)
    }

    /// Like [`Self::after_interruption`], while `voter` leads.
    fn after_interruption_of(voter: NodeId, age: u64) -> Self {
        let mut fixture = Fixture::new();
        fixture.append(Command::CloseSession {
            sid: fixture.sids[2],
            grants: Vec::new(),
        });
        fixture.append(Command::Remove { node: NodeId(3) });

        let membership = voters(1, &[1]);
        fixture.deliver_state(&membership);

        let holder = fixture.sids[0];
        let silent = activity(age, 99, false);
        fixture.local_activity.insert(holder, silent);
        fixture.tick(2000 + age, &[]);
        let leadership = fixture.grantor.leadership;
        fixture.grantor.leadership = leadership.map(|it| Leadership { node: voter, ..it });
        fixture.grantor.handle(fixture.now, Event::MandateMissing);
        fixture.grantor.leadership = leadership;

        Self {
            fixture,
            membership,
        }
    }

    /// Replaces the session of the first director, and returns the new one.
    fn reopen(&mut self) -> SessionId {
        self.fixture.append(Command::OpenSession {
            node: NodeId(1),
            incarnation: 1,
            attempt: 2,
            ttl: TTL,
            promise: PROMISE,
            gate: GateId(1),
            closed_gate: Some(GateId(1)),
        });

        let sid = SessionId(self.fixture.index);
        let renewing = activity(10, 99, false);
        self.fixture.local_activity.insert(sid, renewing);
        sid
    }

    fn declare_candidacy(&mut self, sid: SessionId) {
        let standby = &self.fixture.state.groups["web"].candidates[&self.fixture.sids[1]];
        let declarations = vec![Declaration {
            group: "web".to_owned(),
            definition: standby.definition.clone(),
            priority: 50,
            preempt: false,
        }];
        self.fixture
            .append(Command::DeclareCandidacy { sid, declarations });
    }

    /// The session to which the leader grants `web` at `millis`.
    fn grantee(&mut self, millis: u64) -> Option<SessionId> {
        self.fixture.now = at(millis);
        let mut actions = self.fixture.deliver_state(&self.membership);
        let tick = Event::Tick(self.fixture.local_activity.clone());
        actions.extend(self.fixture.grantor.handle(at(millis), tick));

        actions.into_iter().find_map(|action| match action {
            Action::Propose(_, Command::Grant { grants }) => Some(grants[0].1),
            Action::Propose(..) | Action::SendQuery(..) => None,
        })
    }
}

#[test]
fn group_returns_to_the_new_session_of_its_holder() {
    let mut pair = Pair::after_interruption(950);
    let sid = pair.reopen();
    assert_eq!(pair.grantee(3000), None);

    pair.declare_candidacy(sid);
    assert_eq!(pair.grantee(3100), Some(sid));
}

#[test]
fn expiry_names_no_other_director() {
    let pair = Pair::after_interruption(950);
    let expire = Command::Expire {
        sid: pair.fixture.sids[0],
        measured_by: LEADERSHIP,
        grants: Vec::new(),
    };
    let proposed = pair.fixture.grantor.assign_next_holders(expire.clone());
    assert_eq!(proposed, expire);
}

#[test]
fn head_start_lasts_one_lease_from_the_return_of_the_mandate() {
    let mut pair = Pair::after_interruption(950);
    pair.reopen();
    assert_eq!(pair.grantee(3500), None);
    pair.fixture.grantor.handle(at(3500), Event::MandateMissing);

    assert_eq!(pair.grantee(4499), None);
    assert_eq!(pair.fixture.grantor.next_deadline(at(4499)), Some(at(4500)));
    assert_eq!(pair.grantee(4500), Some(pair.fixture.sids[1]));
}

#[test]
fn holder_whose_last_acknowledgement_may_be_lost_gets_a_head_start() {
    let mut pair = Pair::after_interruption_of(NodeId(2), 750);
    pair.reopen();
    assert_eq!(pair.grantee(3000), None);
}

#[test]
fn voter_whose_lease_ends_with_its_mandate_gets_a_head_start() {
    let mut pair = Pair::after_interruption(650);
    pair.reopen();
    assert_eq!(pair.grantee(3000), None);
}

#[test]
fn holder_that_had_time_to_renew_gets_no_head_start() {
    let mut pair = Pair::after_interruption_of(NodeId(2), 650);
    pair.reopen();
    assert_eq!(pair.grantee(3000), Some(pair.fixture.sids[1]));
}

#[test]
fn renewal_ends_the_head_start_unless_it_may_have_come_too_late() {
    for (millis, has_ended) in [(2990, false), (3150, true)] {
        let mut pair = Pair::after_interruption(950);
        let holder = pair.fixture.sids[0];
        let renewing = activity(10, 99, false);
        pair.fixture.local_activity.insert(holder, renewing);
        pair.fixture.tick(millis, &[]);

        pair.reopen();
        let standby = pair.fixture.sids[1];
        assert_eq!(pair.grantee(millis + 10), has_ended.then_some(standby));
    }
}

#[test]
fn takeover_ends_the_head_start() {
    let mut pair = Pair::after_interruption(950);
    for leadership in [None, Some(LEADERSHIP)] {
        let event = Event::LeadershipChanged(leadership);
        pair.fixture.grantor.handle(at(2960), event);
    }

    pair.reopen();
    assert_eq!(pair.grantee(3000), Some(pair.fixture.sids[1]));
}
