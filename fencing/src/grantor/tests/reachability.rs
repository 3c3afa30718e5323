use super::*;
use LanReachability::{AdvertsOnly, Isolated, Majority, OneWay, ReceivesOnly, SomeHosts, Unknown};
use hamesh_state::address::LinkAddress;

/// Delivers the reports of the holder, node 1, and of the standbys.
fn report(
    fixture: &mut Fixture,
    millis: u64,
    holder: Option<LanReachability>,
    standbys: [LanReachability; 2],
) {
    let reports = [2, 3]
        .map(NodeId)
        .into_iter()
        .zip(standbys)
        .chain(holder.map(|report| (NodeId(1), report)));
    fixture.grantor.handle(
        at(millis),
        Event::LanReports(BTreeMap::from([("web".to_owned(), reports.collect())])),
    );
    assert_eq!(fixture.proposed_transfer(millis), None);
}

/// A leader that has received these reports at 5 s.
fn reported(holder: Option<LanReachability>, standbys: [LanReachability; 2]) -> Fixture {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.proposed_transfer(4000), None);
    report(&mut fixture, 5000, holder, standbys);
    fixture
}

/// The node that the leader names once these reports have lasted.
fn replacement(holder: Option<LanReachability>, standbys: [LanReachability; 2]) -> Option<u64> {
    let mut fixture = reported(holder, standbys);
    assert_eq!(fixture.proposed_transfer(5900), None);
    fixture
        .proposed_transfer(6000)
        .map(|(_, sid)| fixture.state.sessions[&sid].node.0)
}

#[test]
fn separate_gaps_do_not_add_up() {
    let mut fixture = reported(Some(Isolated), [SomeHosts; 2]);
    report(&mut fixture, 5600, Some(Unknown), [Unknown; 2]);
    report(&mut fixture, 5800, Some(Isolated), [SomeHosts; 2]);

    assert_eq!(fixture.proposed_transfer(6700), None);
    assert!(fixture.proposed_transfer(6800).is_some());
}

#[test]
fn holder_with_two_links_may_be_isolated_for_longer_than_its_short_lease() {
    let mut fixture = Fixture::new();
    let links = [1, 2].map(|port| LinkAddress::direct((Ipv4Addr::LOCALHOST, port).into()));
    let holder = fixture.state.members.get_mut(&NodeId(1)).unwrap();
    holder.address = links.to_vec().try_into().unwrap();
    fixture.deliver_state(&voters(1, &[1, 2, 3]));

    assert_eq!(fixture.proposed_transfer(4000), None);
    report(&mut fixture, 5000, Some(Isolated), [SomeHosts; 2]);
    assert_eq!(fixture.proposed_transfer(6500), None);
    assert!(fixture.proposed_transfer(6600).is_some());
}

#[test]
fn delay_begins_again_when_a_silent_holder_renews() {
    let mut fixture = reported(None, [SomeHosts; 2]);
    let renewing = fixture.local_activity.clone();
    let holder = fixture.local_activity.get_mut(&fixture.sids[0]).unwrap();
    holder.renewal_age = Some(TTL / 2);
    assert_eq!(fixture.proposed_transfer(5500), None);

    fixture.local_activity = renewing;
    assert_eq!(fixture.proposed_transfer(5900), None);
    assert_eq!(fixture.proposed_transfer(6800), None);
    assert!(fixture.proposed_transfer(6900).is_some());
}

#[test]
fn drain_does_not_wait_for_the_delay_of_a_lan_fault() {
    let mut fixture = reported(Some(Isolated), [SomeHosts; 2]);
    fixture.append(Command::Drain {
        node: NodeId(1),
        drained: true,
    });
    assert!(fixture.proposed_transfer(5001).is_some());
}

#[test]
fn isolated_holder_is_replaced_by_any_connected_standby() {
    assert_eq!(replacement(Some(Isolated), [SomeHosts, Isolated]), Some(2));
    assert_eq!(replacement(Some(Isolated), [AdvertsOnly, Unknown]), Some(2));
    assert_eq!(replacement(Some(Isolated), [Isolated, Unknown]), None);
}

#[test]
fn holder_whose_port_works_in_both_directions_is_not_replaced() {
    assert_eq!(replacement(Some(ReceivesOnly), [OneWay, OneWay]), None);
    assert_eq!(
        replacement(Some(ReceivesOnly), [SomeHosts, Isolated]),
        Some(2)
    );
    assert_eq!(replacement(Some(Isolated), [OneWay, Isolated]), Some(2));
}

#[test]
fn holder_without_report_is_replaced_only_if_unreachable() {
    assert_eq!(replacement(None, [SomeHosts, Isolated]), Some(2));
    assert_eq!(
        replacement(None, [SomeHosts, LanReachability::Holder]),
        None
    );
    assert_eq!(replacement(None, [AdvertsOnly, AdvertsOnly]), None);
}

#[test]
fn connected_holder_is_replaced_only_by_majority() {
    assert_eq!(replacement(Some(Unknown), [SomeHosts, SomeHosts]), None);
    assert_eq!(replacement(Some(Unknown), [Majority, Isolated]), None);
    assert_eq!(replacement(Some(Unknown), [Majority, Majority]), Some(3));
}
