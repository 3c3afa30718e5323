//! An external router that discards the director's advertisements.

use super::late_gossip::advert_for;
use super::*;
use hamesh_vrrp::Version;

const MEMBER: u8 = 77;
const STRANGER: u8 = 78;
const LOWER: u8 = 50;

/// An advertisement of VRRPv2 with a lower priority, which lists the host `listed`.
fn advert(sender: u8, listed: u8, ttl: u8) -> Event {
    let cluster = vip("a", 1, &[listed]) + "version = 2";
    advert_for(&cluster, sender, ttl, LOWER)
}

/// Sends `event` once a second, and returns whether the gate was open after each.
fn repeat(test: &mut Fixture, count: usize, event: impl Fn() -> Event) -> Vec<bool> {
    let mut is_open = Vec::new();
    for _ in 0..count {
        test.send_and_run(event(), SECOND);
        is_open.push(test.status("a").gate_open);
    }
    is_open
}

#[test]
fn group_stays_backup_until_the_router_falls_silent() {
    let mut test = Fixture::running(&vip("a", 1, &[1, 2]));
    assert_eq!(
        repeat(&mut test, 9, || advert(STRANGER, 1, 255)),
        [false; 9]
    );

    let status = test.status("a");
    let mismatch = status.vrrp.followed_router().unwrap().mismatch.unwrap();
    assert_eq!(mismatch.version, Some(Version::V2));
    assert_eq!(status.unadvertised, [address(2)]);
    assert_eq!(status.discard_counts["version"], 9);

    test.send(Event::Tick);
    assert!(test.status("a").gate_open);
}

#[test]
fn last_advertisement_of_a_member_preempts_nothing() {
    let cluster = vip("a", 1, &[1]);
    let mut test = Fixture::running(&cluster);
    test.send(gossip_of_peer(peer_link(address(MEMBER), [MEMBER; 6])));

    test.send_and_run(advert(STRANGER, 1, 255), SECOND);
    test.send_and_run(advert_for(&cluster, MEMBER, 255, 200), SECOND);
    assert!(!test.status("a").vrrp.candidate);
}

#[test]
fn other_packets_and_protected_groups_keep_the_vip() {
    let hmac = "authentication = { hmac_files = { 1 = '/key' }, active_key = 1 }";
    for (keys, sender, listed, ttl) in [
        ("", STRANGER, 1, 254),
        ("", STRANGER, 2, 255),
        ("", MEMBER, 1, 255),
        ("legacy_peers = []", STRANGER, 1, 255),
        ("legacy_peers = ['10.0.0.99']", STRANGER, 1, 255),
        (hmac, STRANGER, 1, 255),
    ] {
        let mut test = Fixture::running(&(vip("a", 1, &[1]) + keys));
        test.send(gossip_of_peer(peer_link(address(MEMBER), [MEMBER; 6])));

        let is_open = repeat(&mut test, 3, || advert(sender, listed, ttl));
        assert_eq!(is_open, [true; 3], "{keys} {sender} {listed} {ttl}");
    }
}

#[test]
fn keepalived_on_the_host_of_an_absent_member_gets_the_vip() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    test.send(gossip_of_peer(peer_link(address(MEMBER), [MEMBER; 6])));
    test.send(Event::Peers(PeerLinks::default()));

    let is_open = repeat(&mut test, 5, || advert(MEMBER, 1, 255));
    assert_eq!(is_open, [true, false, false, false, false]);
}

#[test]
fn lasting_conflict_pauses_the_advertisements_once() {
    let hmac = "authentication = { hmac_files = { 1 = '/key' }, active_key = 1 }";
    for (keys, pauses) in [("", true), ("legacy_peers = []", false), (hmac, false)] {
        let mut test = Fixture::running(&(vip("a", 1, &[1]) + keys));

        let mut is_silent = Vec::new();
        for _ in 0..20 {
            let before = test.status("a").vrrp.sent;
            let conflict = SuspectedConflict {
                instance: "a".into(),
                address: address(1),
                mac: [STRANGER; 6],
                received_at: test.now,
            };
            test.send_and_run(Event::Conflict(conflict), SECOND * 3 / 2);
            is_silent.push(test.status("a").vrrp.sent == before);
        }

        // The second conflict confirms the first.
        let expected: Vec<bool> = (0..20).map(|i| pauses && (1..7).contains(&i)).collect();
        assert_eq!(is_silent, expected, "{keys}");
    }
}

#[test]
fn yielding_master_redirects_the_listed_vip() {
    for (age, expected) in [(SECOND, Some([STRANGER; 6])), (SECOND * 20, None)] {
        let mut test = Fixture::running(&vip("a", 1, &[1, 2]));
        let conflict = SuspectedConflict {
            instance: "a".into(),
            address: address(1),
            mac: [STRANGER; 6],
            received_at: test.now,
        };
        test.send_and_run(Event::Conflict(conflict), age);

        test.send(advert(STRANGER, 1, 255));

        let mut redirected = Vec::new();
        for action in &test.actions {
            if let Action::Redirect(it) = action {
                redirected.push((it.address.into(), it.owner));
            }
        }
        assert_eq!(redirected, [(address(1), expected)]);
    }
}
