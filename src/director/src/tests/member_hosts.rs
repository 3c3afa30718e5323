//! Advertisements from the address of a member that has failed.

use super::late_gossip::advert_for;
use super::*;

const MEMBER: u8 = 77;
const HIGHER: u8 = 200;
const LOWER: u8 = 50;

fn gossip(up: bool) -> Event {
    gossip_of_peer(PeerLinkState {
        up,
        ..peer_link(address(MEMBER), [MEMBER; 6])
    })
}

/// A holder with priority 100, whose peer has disconnected.
fn survivor(keys: &str) -> Fixture {
    let mut test = Fixture::running(&(vip("a", 1, &[1]) + keys));
    test.send(gossip(true));
    test.send(Event::Peers(PeerLinks::default()));
    test
}

fn advert(priority: u8) -> Event {
    advert_for(&vip("a", 1, &[1]), MEMBER, 255, priority)
}

/// Sends `count` advertisements, and returns whether the gate was open after each.
fn advertise(test: &mut Fixture, priority: u8, count: usize) -> Vec<bool> {
    let mut is_open = Vec::new();
    for _ in 0..count {
        test.send_and_run(advert(priority), SECOND);
        is_open.push(test.status("a").gate_open);
    }
    is_open
}

#[test]
fn higher_priority_keeps_the_vip_until_it_falls_silent() {
    let mut test = survivor("");
    for _ in 0..2 {
        assert_eq!(advertise(&mut test, HIGHER, 2), [true, false]);
        test.assert_order(&["Advertise", "Close"]);

        test.director
            .handle_event(Event::Peers(PeerLinks::default()));
        assert_eq!(advertise(&mut test, HIGHER, 10), [false; 10]);
        assert!(test.state.holder("a").is_none());

        test.send(Event::Tick);
        assert!(test.status("a").gate_open);
    }
}

#[test]
fn lower_priority_is_answered_with_announcements() {
    let mut test = survivor("");
    assert_eq!(advertise(&mut test, LOWER, 1), [true]);
    assert!(test.count("Announce") > 0);
    assert_eq!(advertise(&mut test, LOWER, 3), [true; 3]);
}

#[test]
fn sender_outside_legacy_peers_moves_nothing() {
    let mut test = survivor("legacy_peers = []");
    assert_eq!(advertise(&mut test, HIGHER, 3), [true; 3]);
}

#[test]
fn late_advertisements_move_nothing() {
    let mut test = survivor("");
    test.director.handle_event(advert(HIGHER));
    assert_eq!(advertise(&mut test, HIGHER, 1), [true]);
    assert_eq!(advertise(&mut test, 0, 1), [true]);
}

#[test]
fn handshake_delays_the_verdict_by_one_lease() {
    let mut test = survivor("[lease]\nttl = '2s'");
    assert_eq!(advertise(&mut test, HIGHER, 1), [true]);

    test.director.handle_event(Event::Handshake(PEER));
    assert_eq!(advertise(&mut test, HIGHER, 3), [true, true, false]);
}

#[test]
fn advertisements_of_a_member_that_has_just_resumed_move_nothing() {
    let mut test = survivor("");
    for _ in 0..3 {
        test.send_and_run(advert(HIGHER), SECOND / 10);
    }
    assert!(test.status("a").gate_open);
}

#[test]
fn resignation_of_a_resumed_member_is_answered_with_an_announcement() {
    let mut test = survivor("");
    test.send(gossip(true));

    test.send_and_run(advert(0), SECOND / 2);
    assert!(test.count("Announce") > 0);
}

#[test]
fn connected_member_in_fault_is_no_keepalived() {
    let mut test = survivor("");
    test.send(gossip(false));
    assert_eq!(advertise(&mut test, HIGHER, 3), [true; 3]);
}

#[test]
fn reconnected_member_is_no_keepalived() {
    let mut test = survivor("");
    advertise(&mut test, HIGHER, 2);

    test.director.handle_event(gossip(true));
    assert_eq!(advertise(&mut test, HIGHER, 2), [true; 2]);
    assert!(test.status("a").absent_members.is_empty());
}

#[test]
fn director_that_is_cut_off_takes_the_new_holder_for_a_member() {
    let mut test = survivor("");
    test.is_cut_off = true;
    test.send(Event::Tick);

    advertise(&mut test, HIGHER, 3);
    assert!(test.status("a").vrrp.candidate);
}

#[test]
fn peer_that_sends_beacons_is_no_keepalived() {
    let own_mac = link("eth0", 2).mac.unwrap();
    for (mac, keeps_vip) in [([MEMBER; 6], true), (own_mac, false)] {
        let mut test = survivor("");
        for _ in 0..3 {
            test.director
                .handle_event(Event::Neighbour(NeighbourPacket {
                    interface: "eth0".into(),
                    address: Ipv4Addr::UNSPECIFIED.into(),
                    mac,
                    reply_to: None,
                    request_for: None,
                    tag: Some([1, 0, 0, 0, 0x80, 0]),
                    arrived_after: test.now,
                }));
            advertise(&mut test, HIGHER, 1);
        }
        assert_eq!(test.status("a").gate_open, keeps_vip);
    }
}

#[test]
fn keepalived_restarts_the_wait_of_a_tie_breaker() {
    let mut test = survivor("");
    advertise(&mut test, HIGHER, 2);

    let sent_at = test.now;
    advertise(&mut test, HIGHER, 1);
    assert_eq!(test.director.lan_view().peer_advertised_at(), Some(sent_at));
}

#[test]
fn whole_sync_group_follows_keepalived() {
    let mut test = Fixture::running(&(vip("a", 1, &[1]) + &vip("b", 2, &[2]) + SYNC));
    let mut links = PeerLinks::default();
    for name in ["a", "b"] {
        links.insert(name, PEER, peer_link(address(MEMBER), [MEMBER; 6]));
    }
    test.send(Event::Peers(links));
    test.send(Event::Peers(PeerLinks::default()));

    for vrid in [1, 2, 1, 2] {
        let advert = advert_for(&vip("a", vrid, &[vrid]), MEMBER, 255, HIGHER);
        test.send_and_run(advert, SECOND / 2);
    }
    for name in ["a", "b"] {
        assert_eq!(
            test.status(name).vrrp.state.followed_master(),
            Some(address(MEMBER))
        );
    }
}

#[test]
fn address_that_the_followed_master_lacks_is_reported() {
    let cluster = vip("a", 1, &[1, 2]) + "excluded_addresses = [\"10.0.0.3/24\"]\n";
    let mut test = Fixture::running(&cluster);

    advertise(&mut test, LOWER, 2);
    assert!(
        test.status("a").unadvertised.is_empty(),
        "this node serves all"
    );

    advertise(&mut test, HIGHER, 2);
    assert_eq!(test.status("a").unadvertised, [address(2)]);

    test.send_and_run(advert_for(&cluster, MEMBER, 255, HIGHER), SECOND);
    assert!(test.status("a").vrrp.state.followed_master().is_some());
    assert!(test.status("a").unadvertised.is_empty());
}
