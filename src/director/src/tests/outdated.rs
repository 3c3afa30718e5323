//! A director whose file is older than the current revision.

use super::*;
use hamesh_state::command::{ConfigDigest, NewRevision, Trial};

/// Starts a director with the groups `a` and `b`, in a cluster that has confirmed a revision
/// without it.
fn returning_director() -> Fixture {
    let mut test = Fixture::new(&(vip("a", 1, &[1]) + &vip("b", 2, &[2])));
    test.director
        .handle_event(Event::Revision(KnownRevision::default()));
    let (digest, trial) = (ConfigDigest([1; 32]), Trial::default());
    let new = NewRevision {
        previous: 0,
        local: None,
        digest,
        author: String::new(),
        time: UNIX_TIME,
        trial,
    };
    test.commit(&Command::StartTrial(Box::new(new)));
    test.commit(&Command::EndTrial {
        revision: 1,
        failure: None,
    });
    test.send(Event::Tick);
    test
}

#[test]
fn removed_group_is_never_requested() {
    let mut test = returning_director();
    assert!(test.assigned.is_empty());
    test.send(Event::Revision(KnownRevision {
        number: 1,
        removed: ["b".to_owned()].into(),
    }));
    assert_eq!(test.assigned, [address(1)].into());
}

#[test]
fn own_file_is_used_if_no_director_provides_the_text() {
    let mut test = returning_director();
    test.send(Event::Revision(KnownRevision {
        number: 1,
        ..KnownRevision::default()
    }));
    assert_eq!(test.assigned, [address(1), address(2)].into());
}
