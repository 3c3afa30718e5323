//! The differences between IPVS tables, checked against a model of the kernel.
#![cfg(test)]

use hamesh_model::ipvs::*;
use hamesh_state::address::Family;
use hamesh_testing::ipvs::{endpoint, server, table};
use proptest::collection::btree_map;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;

/// A reference model of the kernel, including its errors.
fn apply(table: &mut Table, change: &Change) -> Result<(), &'static str> {
    match change {
        Change::AddService(key, settings) => {
            let service = Service::new(settings.clone(), BTreeMap::new());
            table
                .insert(*key, service)
                .map_or(Ok(()), |_| Err("EEXIST"))
        }
        Change::SetService(key, settings) => table
            .get_mut(key)
            .map(|service| service.settings = settings.clone())
            .ok_or("ESRCH"),
        Change::RemoveService(key) => table.remove(key).map(|_| ()).ok_or("ESRCH"),
        Change::AddServer(key, endpoint, server) => {
            let servers = table.get_mut(key).ok_or("ESRCH")?.servers_mut();
            servers
                .insert(*endpoint, *server)
                .map_or(Ok(()), |_| Err("EEXIST"))
        }
        Change::SetServer(key, endpoint, server) => {
            let servers = table.get_mut(key).ok_or("ESRCH")?.servers_mut();
            servers
                .get_mut(endpoint)
                .map(|current| *current = *server)
                .ok_or("ENOENT")
        }
        Change::RemoveServer(key, endpoint) => table
            .get_mut(key)
            .ok_or("ESRCH")?
            .servers_mut()
            .remove(endpoint)
            .map(|_| ())
            .ok_or("ENOENT"),
    }
}

/// The minimum number of commands that turn one table into the other.
fn distance(current: &Table, desired: &Table) -> usize {
    let keys: std::collections::BTreeSet<_> = current.keys().chain(desired.keys()).collect();
    let count = |key| match (current.get(key), desired.get(key)) {
        (Some(current), Some(desired)) => {
            let endpoints: std::collections::BTreeSet<_> = current
                .servers
                .keys()
                .chain(desired.servers.keys())
                .collect();
            let differing = endpoints
                .into_iter()
                .filter(|endpoint| current.servers.get(endpoint) != desired.servers.get(endpoint))
                .count();
            usize::from(current.settings != desired.settings) + differing
        }
        (None, Some(desired)) => 1 + desired.servers.len(),
        (Some(_), None) => 1,
        (None, None) => 0,
    };
    keys.into_iter().map(count).sum()
}

const MAGLEV_KEY: ServiceKey = ServiceKey::Mark(NonZeroU32::MIN, Family::V4);

/// One `mh` service with a layout, as an anycast service has.
fn maglev_table() -> impl Strategy<Value = Table> {
    btree_map(endpoint(), (server(), 1..3u32), 0..8).prop_map(|servers| {
        let last_weight = |server: &RealServer, former| {
            if server.weight > 0 {
                server.weight
            } else {
                former
            }
        };
        let layout = servers
            .iter()
            .map(|(endpoint, (server, former))| MaglevEntry {
                endpoint: *endpoint,
                last_weight: last_weight(server, *former),
            });
        let layout = Some(MaglevLayout(layout.collect()));
        let servers = servers
            .into_iter()
            .map(|(endpoint, (server, _))| (endpoint, server))
            .collect();
        Table::from([(
            MAGLEV_KEY,
            Service {
                layout,
                ..Service::new(Settings::new(MAGLEV), servers)
            },
        )])
    })
}

/// A reference model of the kernel's list of servers, with the `last_weight` of each.
fn apply_to_list(list: &mut Vec<MaglevEntry>, change: &Change) {
    match *change {
        Change::AddServer(_, endpoint, server) => list.push(MaglevEntry {
            endpoint,
            last_weight: server.weight,
        }),
        Change::SetServer(_, endpoint, server) if server.weight > 0 => {
            list.iter_mut()
                .find(|entry| entry.endpoint == endpoint)
                .unwrap()
                .last_weight = server.weight;
        }
        Change::RemoveServer(_, endpoint) => list.retain(|entry| entry.endpoint != endpoint),
        Change::SetServer(..)
        | Change::AddService(..)
        | Change::SetService(..)
        | Change::RemoveService(_) => {}
    }
}

proptest! {
    #![proptest_config(hamesh_testing::proptest_config())]

    #[test]
    fn diff_is_valid_complete_and_minimal(
        current in table(), desired in table(),
    ) {
        let changes = diff(&current, &desired);
        let (mut table, mut applied) = (current.clone(), current.clone());
        for change in &changes {
            prop_assert_eq!(apply(&mut table, change), Ok(()), "{}", change);
            change.apply_to(&mut applied);
            prop_assert_eq!(&applied, &table, "{}", change);
        }
        prop_assert_eq!(&table, &desired);
        prop_assert_eq!(changes.len(), distance(&current, &desired));
    }

    #[test]
    fn retained_service_is_never_missing_or_empty(current in table(), desired in table()) {
        let mut table = current.clone();
        for change in diff(&current, &desired) {
            prop_assert_eq!(apply(&mut table, &change), Ok(()));
            for (key, service) in &desired {
                let Some(before) = current.get(key) else { continue };
                let now = table.get(key);
                prop_assert!(now.is_some(), "{} is missing after {}", key, change);
                if !before.servers.is_empty() && !service.servers.is_empty() {
                    prop_assert!(now.is_some_and(|now| !now.servers.is_empty()), "{} is empty after {}", key, change);
                }
            }
        }
    }

    #[test]
    fn maglev_layout_is_independent_of_history(
        mut history in proptest::collection::vec((maglev_table(), 0..3), 0..4), desired in maglev_table(),
    ) {
        for (table, kind) in history.iter_mut().filter(|(_, kind)| *kind > 0) {
            let service = table.get_mut(&MAGLEV_KEY).unwrap();
            (service.layout, service.settings) = (None, Settings::new(if *kind == 1 { MAGLEV } else { "rr" }));
        }
        let (mut kernel, mut list, mut copy) = (Table::new(), Vec::new(), Table::new());
        for table in history.iter().map(|(table, _)| table).chain([&desired]) {
            for change in diff(&copy, table) {
                prop_assert_eq!(apply(&mut kernel, &change), Ok(()), "{}", change);
                apply_to_list(&mut list, &change);
                change.apply_to(&mut copy);
            }
        }
        prop_assert_eq!(&Some(MaglevLayout(list)), &desired[&MAGLEV_KEY].layout);
        prop_assert_eq!(&copy, &desired);
        prop_assert_eq!(diff(&copy, &desired), Vec::new());
    }

    #[test]
    fn failure_and_recovery_change_one_maglev_server_in_place(up in maglev_table(), index in 0..8usize) {
        let mut down = up.clone();
        down.get_mut(&MAGLEV_KEY).unwrap().servers_mut().values_mut().skip(index).take(1).for_each(|server| server.weight = 0);
        for changes in [diff(&up, &down), diff(&down, &up)] {
            prop_assert!(matches!(changes[..], [] | [Change::SetServer(..)]), "{:?}", changes);
        }
    }

    #[test]
    fn equal_tables_have_empty_diff(current in table()) {
        prop_assert_eq!(diff(&current, &current), Vec::new());
    }
}

#[test]
fn services_are_removed_before_others_are_added() {
    let endpoint = |last, port| Endpoint {
        ip: IpAddr::from([10, 0, 0, last]),
        port,
    };
    let (old, new) = (
        ServiceKey::Address(Protocol::Tcp, endpoint(9, 80)),
        ServiceKey::Address(Protocol::Tcp, endpoint(1, 80)),
    );
    let service = Service::new(Settings::new("wrr"), BTreeMap::new());
    let changes = diff(
        &Table::from([(old, service.clone())]),
        &Table::from([(new, service.clone())]),
    );
    assert_eq!(
        changes,
        [
            Change::RemoveService(old),
            Change::AddService(new, service.settings)
        ]
    );
}

#[test]
fn scope_contains_only_its_addresses_and_keys() {
    let address = IpAddr::from([10, 0, 0, 1]);
    let scope = Scope {
        addresses: [address].into(),
        keys: [ServiceKey::Mark(NonZeroU32::MIN, Family::V6)].into(),
    };
    let service = |ip, port| ServiceKey::Address(Protocol::Udp, Endpoint { ip, port });
    assert!(scope.contains(&service(address, 53)) && scope.contains(&service(address, 0)));
    assert!(!scope.contains(&service(IpAddr::from([10, 0, 0, 2]), 53)));
    assert!(scope.contains(&ServiceKey::Mark(NonZeroU32::MIN, Family::V6)));
    assert!(!scope.contains(&ServiceKey::Mark(NonZeroU32::MIN, Family::V4)));
}

#[test]
fn keys_are_displayed_like_ipvsadm() {
    let endpoint = |text: &str| Endpoint::from(text.parse::<SocketAddr>().unwrap());
    assert_eq!(
        ServiceKey::Address(Protocol::Sctp, endpoint("[fd00::1]:80")).to_string(),
        "SCTP [fd00::1]:80"
    );
    assert_eq!(
        ServiceKey::Mark(NonZeroU32::MIN, Family::V6).to_string(),
        "FWM 1 IPv6"
    );
}
