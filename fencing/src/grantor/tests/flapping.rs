//! The hold-down of directors that keep losing a group.

use super::*;
use hamesh_state::cause::ReleaseCause;

/// The third director has the highest priority for `web`, preempts, and holds the group at first.
struct Flapping {
    fixture: Fixture,
    millis: u64,
}

impl Flapping {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        let definition = fixture.state.holder("web").unwrap().definition.clone();
        let (sid, group) = (fixture.sids[2], "web".to_owned());
        fixture.append(Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group,
                definition,
                priority: 200,
                preempt: true,
            }],
        });
        let reports = BTreeMap::from([(NodeId(3), LanReachability::Holder)]);
        fixture.grantor.handle(
            at(0),
            Event::LanReports(BTreeMap::from([("web".to_owned(), reports)])),
        );
        let mut flapping = Self {
            fixture,
            millis: 1000,
        };
        flapping.transfer_to(2);
        flapping
    }

    fn transfer_to(&mut self, index: usize) {
        let fixture = &mut self.fixture;
        let (from, to) = (
            fixture.state.holder("web").unwrap().clone(),
            fixture.sids[index],
        );
        let candidacy = fixture.state.groups["web"].candidates[&from.sid].clone();
        fixture.append(Command::Release(vec![Release {
            group: "web".to_owned(),
            token: from.token,
            to: Some(to),
            cause: ReleaseCause::NotRequested,
        }]));
        let (group, definition) = ("web".to_owned(), candidacy.definition);
        let (priority, preempt) = (candidacy.priority, candidacy.preempt);
        fixture.append(Command::DeclareCandidacy {
            sid: from.sid,
            declarations: vec![Declaration {
                group,
                definition,
                priority,
                preempt,
            }],
        });
        fixture.now = at(self.millis);
        fixture.deliver_state(&voters(1, &[1, 2, 3]));
    }

    /// Runs until the third director has preempted. Returns the milliseconds taken, or `None` after
    /// a minute.
    fn time_to_preempt(&mut self) -> Option<u64> {
        let lost_at = self.millis;
        while self.millis < lost_at + 60_000 {
            self.millis += 100;
            if let Some((node, to)) = self.fixture.proposed_transfer(self.millis) {
                assert_eq!((node, to), (NodeId(1), self.fixture.sids[2]));
                self.transfer_to(2);
                return Some(self.millis - lost_at);
            }
        }
        None
    }

    fn losses(&self) -> (u32, Duration) {
        let losses = self
            .fixture
            .grantor
            .losses
            .get(at(self.millis), "web", NodeId(3));
        (losses.count, losses.hold_down)
    }
}

#[test]
fn hold_down_grows_with_each_loss() {
    let mut flapping = Flapping::new();
    for (losses, seconds) in (1..).zip([1, 1, 1, 3, 5, 9, 17, 31, 31]) {
        flapping.transfer_to(0);
        assert_eq!(flapping.losses().0, losses);
        let elapsed = flapping.time_to_preempt().unwrap();
        assert!(
            elapsed.abs_diff(seconds * 1000) <= 200,
            "loss {losses}: preempted after {elapsed} ms"
        );
        assert_eq!(flapping.losses(), (losses, Duration::ZERO));
        flapping.millis += 5000;
    }
    flapping.millis += 60_000;
    assert_eq!(
        flapping.losses(),
        (0, Duration::ZERO),
        "the count expires after a minute"
    );
    flapping.transfer_to(0);
    assert_eq!(flapping.losses(), (1, Duration::ZERO));
}

#[test]
fn losses_survive_leader_change_and_do_not_affect_free_groups() {
    let mut flapping = Flapping::new();
    for _ in 0..5 {
        flapping.transfer_to(0);
        flapping.transfer_to(2);
    }
    flapping
        .fixture
        .grantor
        .handle(at(flapping.millis), Event::LeadershipChanged(None));
    flapping.fixture.grantor.handle(
        at(flapping.millis),
        Event::LeadershipChanged(Some(LEADERSHIP)),
    );
    flapping.transfer_to(0);
    assert_eq!(flapping.losses(), (6, Duration::from_secs(8)));
    let token = flapping.fixture.state.holder("web").unwrap().token;
    let release = |to| {
        Command::Release(vec![Release {
            group: "web".to_owned(),
            token,
            to,
            cause: ReleaseCause::NotRequested,
        }])
    };
    let third = flapping.fixture.sids[2];
    flapping.fixture.tick(flapping.millis, &[]);
    assert_eq!(
        flapping.fixture.grantor.assign_next_holders(release(None)),
        release(Some(third)),
        "the hold-down does not apply"
    );
}

#[test]
fn pin_drain_and_preemption_are_not_losses() {
    let mut flapping = Flapping::new();
    flapping.fixture.append(Command::Pin {
        group: "web".to_owned(),
        node: Some(NodeId(1)),
    });
    flapping.transfer_to(0);
    assert_eq!(flapping.losses().0, 0, "pinned");
    flapping.fixture.append(Command::Pin {
        group: "web".to_owned(),
        node: None,
    });
    flapping.transfer_to(2);
    assert_eq!(
        flapping
            .fixture
            .grantor
            .losses
            .get(at(flapping.millis), "web", NodeId(1))
            .count,
        0,
        "preempted"
    );
    flapping.fixture.append(Command::Drain {
        node: NodeId(3),
        drained: true,
    });
    flapping.transfer_to(0);
    assert_eq!(flapping.losses().0, 0, "drained");
}
