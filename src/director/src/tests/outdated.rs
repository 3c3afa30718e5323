//! A director whose file is older than the current revision.

use super::*;
use hamesh_state::command::{ConfigDigest, NewRevision, Trial};

/// Starts a director with the groups `a` and `b`, in a cluster that has confirmed a revision
/// without it.
fn returning_director() -> Fixture {
    let mut test = Fixture::new(&(vip("a", 1, &[1]) + &vip("b", 2, &[2])));
    test.director
        .handle_event(Event::Revision(KnownRevision::default()));
    start_trial(&mut test, 1);
    test.commit(&Command::EndTrial {
        revision: 1,
        failure: None,
    });
    test.send(Event::Tick);
    test
}

fn start_trial(test: &mut Fixture, number: u8) {
    let new = NewRevision {
        previous: u64::from(number) - 1,
        local: None,
        digest: ConfigDigest([number; 32]),
        author: String::new(),
        time: UNIX_TIME,
        trial: Trial::default(),
    };
    test.commit(&Command::StartTrial(Box::new(new)));
}

fn first_revision(is_missing: bool) -> Event {
    Event::Revision(KnownRevision {
        number: 1,
        is_missing,
        ..KnownRevision::default()
    })
}

/// Holds both groups, and cannot install the revision. The peer defines `a` differently.
fn outdated_holder() -> Fixture {
    let mut test = returning_director();
    test.send(first_revision(true));
    test.add_peer("a");
    test.send(Event::Tick);
    test
}

fn priorities(test: &Fixture) -> [u8; 2] {
    ["a", "b"].map(|group| test.state.groups[group].candidates[&test.session()].priority)
}

#[test]
fn outdated_holder_yields_a_changed_group_and_serves_it_meanwhile() {
    let mut test = outdated_holder();
    assert_eq!(priorities(&test), [0, 100]);
    assert_eq!(test.assigned, [address(1), address(2)].into());

    test.send(first_revision(false));
    assert_eq!(priorities(&test), [100, 100]);
}

#[test]
fn outdated_holder_does_not_yield_during_a_trial() {
    let mut test = outdated_holder();
    start_trial(&mut test, 2);
    test.send(Event::Tick);
    assert_eq!(priorities(&test), [100, 100]);
}

#[test]
fn outdated_holder_does_not_yield_against_a_pin_or_to_a_drained_director() {
    let pin = Command::Pin {
        group: "a".into(),
        node: Some(NODE),
    };
    let drain = Command::Drain {
        node: PEER,
        drained: true,
    };

    for command in [pin, drain] {
        let mut test = outdated_holder();
        test.commit(&command);
        test.send(Event::Tick);
        assert_eq!(priorities(&test), [100, 100], "{command:?}");
    }
}

#[test]
fn removed_group_is_never_requested() {
    let mut test = returning_director();
    assert!(test.assigned.is_empty());
    test.send(Event::Revision(KnownRevision {
        number: 1,
        removed: ["b".to_owned()].into(),
        is_missing: true,
    }));
    assert_eq!(test.assigned, [address(1)].into());
}

#[test]
fn own_file_is_used_if_no_director_provides_the_text() {
    let mut test = returning_director();
    test.send(first_revision(false));
    assert_eq!(test.assigned, [address(1), address(2)].into());
}
