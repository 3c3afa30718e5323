//! A holder that is replaced while its lease is valid by its own clocks.

use super::*;
use hamesh_state::cause::FenceCause;

fn fence(sid: SessionId) -> Command {
    Command::Fence {
        sid,
        cause: FenceCause::Idle,
    }
}

#[test]
fn end_notice_closes_the_gate_and_reports_the_clocks() {
    let (mut fixture, sid, token) = Fixture::holding();
    assert_eq!(
        fixture.handle(at(100), Event::EndNotice(sid)),
        [
            Action::WriteRecord(None),
            Action::CloseGate,
            Action::Unclaim(web(), token),
            Action::ReportStoppedClocks
        ]
    );
}

#[test]
fn end_notice_after_the_deadline_blames_no_clock() {
    let (mut fixture, sid, _) = Fixture::holding();
    let actions = fixture.handle(at(1000), Event::EndNotice(sid));

    assert!(actions.contains(&Action::CloseGate));
    assert!(!actions.contains(&Action::ReportStoppedClocks));
}

#[test]
fn end_notice_for_an_earlier_session_ends_nothing() {
    let (mut fixture, sid, _) = Fixture::holding();
    fixture.handle(at(100), Event::EndNotice(SessionId(sid.0 - 1)));
    assert!(fixture.holder.has_lease(at(100)));
}

fn expire(sid: SessionId) -> Command {
    Command::Expire {
        sid,
        measured_by: LEADERSHIP,
        grants: Vec::new(),
    }
}

#[test]
fn expiry_within_the_lease_shows_stopped_clocks() {
    for is_fence_applied_first in [false, true] {
        let (mut fixture, sid, _) = Fixture::holding();
        fixture.append(&fence(sid));
        if is_fence_applied_first {
            let actions = fixture.deliver_state(at(100));
            assert!(!actions.contains(&Action::ReportStoppedClocks));
        }

        fixture.append(&expire(sid));
        let actions = fixture.deliver_state(at(110));
        assert!(actions.contains(&Action::ReportStoppedClocks));
    }
}

#[test]
fn fenced_session_that_the_next_one_ends_blames_no_clock() {
    let (mut fixture, sid, _) = Fixture::holding();
    fixture.append(&fence(sid));
    fixture.deliver_state(at(100));

    let open = fixture.handle(at(101), Event::GateClosed);
    fixture.commit(&open);
    assert!(!fixture.state.sessions.contains_key(&sid));

    let actions = fixture.deliver_state(at(110));
    assert!(!actions.contains(&Action::ReportStoppedClocks));
}

#[test]
fn later_log_closes_the_gate() {
    let (mut fixture, ..) = Fixture::holding();
    let actions = fixture.handle(at(100), Event::Superseded);

    assert!(actions.contains(&Action::CloseGate));
    assert_eq!(fixture.holder.live_session(), None);
}
