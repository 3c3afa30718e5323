use super::*;
use LanReachability::{AdvertsOnly, Isolated, Majority, OneWay, ReceivesOnly, SomeHosts, Unknown};

/// The node that the leader names at its first tick after these reports. Node 1 is the holder.
fn replacement(holder: Option<LanReachability>, standbys: [LanReachability; 2]) -> Option<u64> {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.proposed_transfer(5000), None);
    let reports = [2, 3]
        .map(NodeId)
        .into_iter()
        .zip(standbys)
        .chain(holder.map(|report| (NodeId(1), report)));
    fixture.grantor.handle(
        at(5000),
        Event::LanReports(BTreeMap::from([("web".to_owned(), reports.collect())])),
    );
    fixture
        .proposed_transfer(5001)
        .map(|(_, sid)| fixture.state.sessions[&sid].node.0)
}

#[test]
fn isolated_holder_is_replaced_at_once_by_any_connected_standby() {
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
