//! A director whose interface is not on the LAN of a VRRP instance.

use super::*;

const PEER_MAC: [u8; 6] = [4; 6];
const IN_VIP_SUBNET: [u8; 4] = [10, 7, 0, 2];

/// The director is in 10.0.0.0/24, and the VIP is not.
fn outside_the_subnet() -> String {
    vip("a", 1, &[1]).replace("10.0.0.1", "10.7.0.1")
}

fn gossip(address: [u8; 4], in_vip_subnet: Option<bool>) -> Event {
    gossip_of_peer(PeerLinkState {
        in_vip_subnet,
        ..peer_link(address.into(), PEER_MAC)
    })
}

fn serves(test: &Fixture) -> bool {
    let status = test.status("a");
    assert_eq!(status.off_lan, (!status.gate_open).then_some(PEER));
    status.gate_open
}

#[test]
fn director_outside_the_subnet_and_the_link_of_a_peer_stays_in_fault() {
    let mut test = Fixture::running(&outside_the_subnet());
    assert!(
        serves(&test),
        "without a peer in that subnet, the VIP may be on a second subnet of this LAN"
    );
    test.send(gossip(IN_VIP_SUBNET, Some(true)));
    assert!(!serves(&test));
    test.send(gossip(IN_VIP_SUBNET, None));
    assert!(!serves(&test), "the peer has lost its carrier");
    test.send(Event::Peers(PeerLinks::default()));
    assert!(!serves(&test), "the peer has failed");
    test.send(gossip(IN_VIP_SUBNET, Some(false)));
    assert!(serves(&test), "the peer has left the subnet");
}

#[test]
fn any_sign_of_a_shared_lan_allows_the_vip() {
    let mut test = Fixture::running(&outside_the_subnet());
    test.send(gossip([10, 0, 0, 2], Some(true)));
    assert!(
        serves(&test),
        "the peer also has an address in this director's subnet"
    );

    test.send(gossip(IN_VIP_SUBNET, Some(true)));
    let request = NeighbourPacket {
        interface: "eth0".into(),
        address: IN_VIP_SUBNET.into(),
        mac: PEER_MAC,
        reply_to: None,
        request_for: None,
        tag: None,
        arrived_after: Default::default(),
    };
    test.send(Event::Neighbour(request));
    assert!(serves(&test), "an ARP request of the peer has arrived");

    let mut test = Fixture::running(&vip("a", 1, &[1]));
    test.send(gossip(IN_VIP_SUBNET, Some(true)));
    assert!(serves(&test), "this director is in the VIP's subnet");
}

#[test]
fn missing_replies_on_a_tunnel_cause_no_fault() {
    let mut test = Fixture::running(&outside_the_subnet());
    let tunnel = Link {
        mac: None,
        ..link("eth0", 2)
    };
    test.send(Event::Link("eth0".into(), Some(tunnel)));
    test.send(gossip(IN_VIP_SUBNET, Some(true)));
    assert!(serves(&test));
}

#[test]
fn saved_off_lan_entry_applies_without_the_peer_and_only_to_its_vip() {
    let mut test = Fixture::running(&outside_the_subnet());
    test.send(gossip(IN_VIP_SUBNET, Some(true)));
    let saved = |action: &Action| {
        if let Action::SaveOffLan(vips) = action {
            Some(vips.clone())
        } else {
            None
        }
    };
    let mut test = Fixture::with_off_lan_vips(
        &outside_the_subnet(),
        test.actions.iter().find_map(saved).unwrap(),
    );
    test.send(Event::Tick);
    assert_eq!((serves(&test), test.count("Open")), (false, 0));
    test.reload(&outside_the_subnet().replace("10.7", "10.8"))
        .unwrap();
    assert!(serves(&test));
    assert_eq!(test.actions.iter().find_map(saved), Some(OffLanVips::new()));
}
