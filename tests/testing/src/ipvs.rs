//! Generates IPVS tables for property tests.

use hamesh_model::ipvs::{
    Checksum, Endpoint, Forwarding, Granularity, MAX_WEIGHT, Persistence, Protocol, RealServer,
    SchedulerFlags, Service, ServiceKey, Settings, Table, Tunnel,
};
use hamesh_state::address::Family;
use proptest::collection::btree_map;
use proptest::prelude::*;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU32;
use std::time::Duration;

/// Draws from a small set, so that two random tables often overlap.
pub fn endpoint() -> impl Strategy<Value = Endpoint> {
    let ip = prop_oneof![
        (1..4u8).prop_map(|last| IpAddr::from([10, 0, 0, last])),
        (1..4u16).prop_map(|last| IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last))),
    ];
    (ip, prop_oneof![Just(0), Just(80), Just(65_535)]).prop_map(|(ip, port)| Endpoint { ip, port })
}

fn key() -> impl Strategy<Value = ServiceKey> {
    let protocol = prop_oneof![
        Just(Protocol::Tcp),
        Just(Protocol::Udp),
        Just(Protocol::Sctp)
    ];
    let family = prop_oneof![Just(Family::V4), Just(Family::V6)];
    let mark = prop_oneof![Just(NonZeroU32::MIN), Just(NonZeroU32::MAX)];
    prop_oneof![
        3 => (protocol, endpoint()).prop_map(|(protocol, endpoint)| ServiceKey::Address(protocol, endpoint)),
        1 => (mark, family).prop_map(|(mark, family)| ServiceKey::Mark(mark, family)),
    ]
}

fn forwarding() -> impl Strategy<Value = Forwarding> {
    let checksum = || {
        prop_oneof![
            Just(Checksum::None),
            Just(Checksum::Full),
            Just(Checksum::Remote)
        ]
    };
    prop_oneof![
        Just(Forwarding::Nat),
        Just(Forwarding::Direct),
        Just(Forwarding::Tunnel(Tunnel::Ipip)),
        checksum().prop_map(|checksum| Forwarding::Tunnel(Tunnel::Gue {
            port: 6080,
            checksum
        })),
        checksum().prop_map(|checksum| Forwarding::Tunnel(Tunnel::Gre { checksum })),
    ]
}

/// A real server with a small weight.
pub fn server() -> impl Strategy<Value = RealServer> {
    (forwarding(), 0..3u32, 0..2u32).prop_map(|(forwarding, weight, upper)| RealServer {
        forwarding,
        weight,
        upper_threshold: upper * MAX_WEIGHT,
        lower_threshold: upper * 7,
    })
}

fn settings(family: Family) -> impl Strategy<Value = Settings> {
    let scheduler = prop_oneof![Just("rr"), Just("wlc"), Just("fifteenletters1")];
    let granularity = match family {
        Family::V4 => Granularity::Netmask(Ipv4Addr::new(255, 255, 255, 0)),
        Family::V6 => Granularity::Prefix(64),
    };
    let engine = proptest::option::of(Just("sip".to_owned()));
    let persistence = (1..3u64, engine).prop_map(move |(seconds, engine)| Persistence {
        timeout: Duration::from_secs(seconds),
        granularity,
        engine,
    });
    (
        scheduler,
        any::<[bool; 4]>(),
        proptest::option::of(persistence),
    )
        .prop_map(
            |(scheduler, [first, second, third, one_packet], persistence)| Settings {
                scheduler: scheduler.to_owned(),
                flags: SchedulerFlags {
                    first,
                    second,
                    third,
                },
                one_packet,
                persistence,
            },
        )
}

/// A service, with settings that suit its address family.
pub fn keyed() -> impl Strategy<Value = (ServiceKey, Settings)> {
    key().prop_flat_map(|key| (Just(key), settings(key.family())))
}

/// A table of up to five services.
pub fn table() -> impl Strategy<Value = Table> {
    proptest::collection::vec((keyed(), btree_map(endpoint(), server(), 0..5)), 0..6).prop_map(
        |services| {
            services
                .into_iter()
                .map(|((key, settings), servers)| (key, Service::new(settings, servers)))
                .collect()
        },
    )
}
