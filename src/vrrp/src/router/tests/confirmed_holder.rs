use super::*;
use hamesh_state::command::NodeId;

fn holder_confirmed(age_millis: u64, priority: u8, source: Option<IpAddr>) -> Event {
    let holder = ConfirmedHolder {
        node: NodeId(1),
        priority: Some(priority),
        age: Duration::from_millis(age_millis),
    };
    Event::HolderConfirmed { holder, source }
}

#[test]
fn confirmed_holder_ends_listening_only() {
    assert_eq!(
        router("listening", parameters()).handle(at(10_300), holder_confirmed(200, 200, None)),
        [RequestLease]
    );
    for state in [
        "init",
        "delayed",
        "following",
        "candidate",
        "claiming",
        "master",
        "fault",
    ] {
        let mut router = router(state, parameters());
        assert_eq!(
            router.handle(at(10_300), holder_confirmed(0, 200, Some(PEER))),
            []
        );
        assert_eq!(name(&router), state);
    }
}

#[test]
fn holder_that_died_before_listening_began_is_ignored() {
    let mut router = router("fault", parameters());
    router.handle(at(20_000), Event::LinkUp);
    assert_eq!(
        router.handle(at(20_100), holder_confirmed(200, 200, None)),
        []
    );
    assert_eq!(
        router.handle(at(20_100), holder_confirmed(0, 200, None)),
        [RequestLease]
    );
}

#[test]
fn followed_master_is_recognised_as_the_holder() {
    let handle = |event| router("following", parameters()).handle(at(10_100), event);
    assert_eq!(
        handle(holder_confirmed(0, 150, Some(EXTERNAL))),
        [RequestLease]
    );
    assert_eq!(handle(holder_confirmed(0, 200, None)), [RequestLease]);
    assert_eq!(handle(holder_confirmed(0, 150, None)), []);
}
