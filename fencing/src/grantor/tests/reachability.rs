use super::*;
use Hearing::{AdvertsOnly, Nobody, OnlyOthers, SomeHosts, Unknown};

/// The node that the leader names at its first tick after these reports. Node 1 is the holder.
fn replacement(holder: Option<Hearing>, standbys: [Hearing; 2]) -> Option<u64> {
    let mut bench = Bench::new();
    assert_eq!(bench.bequeathed(5000), None);
    let reports = [2, 3].map(NodeId).into_iter().zip(standbys).chain(holder.map(|report| (NodeId(1), report)));
    bench.grantor.handle(at(5000), Event::Hears(BTreeMap::from([("web".to_owned(), reports.collect())])));
    bench.bequeathed(5001).map(|(_, sid)| bench.state.sessions[&sid].node.0)
}

#[test]
fn isolated_holder_is_replaced_at_once_by_any_connected_standby() {
    assert_eq!(replacement(Some(Nobody), [SomeHosts, Nobody]), Some(2));
    assert_eq!(replacement(Some(Nobody), [AdvertsOnly, Unknown]), Some(2));
    assert_eq!(replacement(Some(Nobody), [Nobody, Unknown]), None);
}

#[test]
fn holder_without_report_is_replaced_only_if_unreachable() {
    assert_eq!(replacement(None, [SomeHosts, Nobody]), Some(2));
    assert_eq!(replacement(None, [SomeHosts, Hearing::Holder]), None);
    assert_eq!(replacement(None, [AdvertsOnly, AdvertsOnly]), None);
}

#[test]
fn connected_holder_is_replaced_only_by_majority() {
    assert_eq!(replacement(Some(Unknown), [SomeHosts, SomeHosts]), None);
    assert_eq!(replacement(Some(Unknown), [OnlyOthers, Nobody]), None);
    assert_eq!(replacement(Some(Unknown), [OnlyOthers, OnlyOthers]), Some(3));
}
