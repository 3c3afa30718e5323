//! Packets of a member that arrive before gossip has delivered its addresses.

use super::*;
use crate::action::SuspectedConflict;
use hamesh_vrrp::advert::Discard;
use hamesh_vrrp::log_limiter::RecentSenders;

const MEMBER: u8 = 77;
const STRANGER: u8 = 78;

fn gossip() -> Event {
    gossip_of_peer(peer_link(address(MEMBER), [MEMBER; 6]))
}

/// An advertisement with a low priority from the host `sender`, which lists the host `listed`.
fn advert(sender: u8, listed: u8, ttl: u8) -> Event {
    advert_for(&vip("a", 1, &[listed]), sender, ttl, 1)
}

/// An advertisement for the instance "a" in `cluster`.
pub(super) fn advert_for(cluster: &str, sender: u8, ttl: u8, priority: u8) -> Event {
    let codec = config(cluster).instances["a"].advert_codec();
    let header = IpHeader {
        source: address(sender),
        destination: [224, 0, 0, 18].into(),
        ttl,
    };
    let payload = codec.encode(priority, header.source, header.destination);

    Event::Packet(VrrpPacket {
        interface: "eth0".into(),
        header,
        ah_ip_header: None,
        payload,
    })
}

fn conflict(sender: u8) -> Event {
    Event::Conflict(SuspectedConflict {
        instance: "a".into(),
        address: address(1),
        mac: [sender; 6],
        received_at: LeaseInstant::default(),
    })
}

fn senders<T>(test: &Fixture, records: &RecentSenders<T>) -> Vec<IpAddr> {
    let all = records.within(test.now, Duration::MAX);
    all.map(|(sender, _)| sender).collect()
}

#[test]
fn gossip_ends_the_records_of_a_member_as_an_external_router() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    for sender in [MEMBER, STRANGER] {
        test.send(advert(sender, 1, 255));
        // After a change of addresses, a MASTER also advertises its previous list.
        test.send(advert(sender, 2, 255));
    }

    let status = test.status("a");
    let both = [address(MEMBER), address(STRANGER)];
    assert_eq!(senders(&test, &status.external_masters), both);
    assert_eq!(senders(&test, &status.recent_discards), both);

    test.send(gossip());
    let status = test.status("a");
    let stranger = [address(STRANGER)];
    assert_eq!(senders(&test, &status.external_masters), stranger);
    assert_eq!(senders(&test, &status.recent_discards), stranger);
}

#[test]
fn external_master_from_before_a_grant_is_no_conflict() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    test.send(advert(STRANGER, 1, 255));
    let recorded = |test: &Fixture| senders(test, &test.status("a").external_masters);
    assert_eq!(recorded(&test), [address(STRANGER)]);

    test.send(link_down());
    assert_eq!(recorded(&test), [address(STRANGER)]);

    test.send(Event::Link("eth0".into(), Some(link("eth0", 2))));
    assert!(test.state.holder("a").is_some());
    assert!(recorded(&test).is_empty());
}

#[test]
fn only_a_router_that_keeps_advertising_competes_with_a_new_holder() {
    let mut test = Fixture::new(&vip("a", 1, &[1]));
    while !test.status("a").gate_open {
        test.send_and_run(Event::Tick, Duration::from_millis(1));
    }

    for is_replaced in [true, false] {
        test.send_and_run(advert(STRANGER, 1, 255), SECOND);
        let status = test.status("a");
        let master = status.vrrp.external_master.unwrap();
        assert_eq!(status.has_replaced(&master, SECOND), is_replaced);
    }
}

#[test]
fn invalid_packet_of_a_member_stays_on_record() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    test.send(advert(MEMBER, 1, 64));
    test.send(gossip());

    let discards = test.status("a").recent_discards;
    let discards: Vec<_> = discards.within(test.now, Duration::MAX).collect();
    assert_eq!(discards, [(address(MEMBER), &Discard::Ttl(64))]);
}

#[test]
fn gossip_ends_only_a_conflict_with_a_member() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    test.send(conflict(MEMBER));
    assert!(test.status("a").conflict.is_some());

    test.send(gossip());
    assert_eq!(test.status("a").conflict, None);
    test.send(conflict(MEMBER));
    assert_eq!(test.status("a").conflict, None);

    test.send(conflict(STRANGER));
    test.send(gossip());
    assert!(test.status("a").conflict.is_some());
}
