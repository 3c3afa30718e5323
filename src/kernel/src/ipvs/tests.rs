//! Tests of the codec. The tests against a real IPVS are in `tests/e2e/vm`.

use super::attribute::{Attributes, Writer};
use super::codec::{self, ServerEntry, ServiceEntry};
use super::genetlink::Request;
use hamesh_model::ipvs::{Change, Connections, Protocol, ServiceKey, Settings, Traffic};
use hamesh_testing::ipvs::{endpoint, keyed, server};
use proptest::prelude::*;

/// Encodes the service or server in `change` as the kernel would dump it, with `counters` appended.
fn as_dumped(change: &Change, counters: &[u8]) -> Vec<u8> {
    let sent = codec::encode_change(change).attributes.finish();
    let attributes = Attributes::parse(&sent).unwrap();
    let mut dumped = Writer::default();
    let (kind, inner) = match attributes.nested(2) {
        Ok(_) => (2, attributes.get(2).unwrap()),
        Err(_) => (1, attributes.get(1).unwrap()),
    };
    dumped.put(kind, &[inner, counters].concat());
    dumped.finish()
}

fn counters(connections: bool) -> Vec<u8> {
    let mut writer = Writer::default();
    if connections {
        writer.u32(7, 70);
        writer.u32(8, 80);
        writer.u32(9, 90);
    }
    writer = writer.nested(12, |stats| {
        for kind in 1..=5u16 {
            stats.put(kind, &(u64::from(kind) << 33).to_ne_bytes());
        }
    });
    writer.finish()
}

const TRAFFIC: Traffic = Traffic {
    connections: 1 << 33,
    packets_in: 2 << 33,
    packets_out: 3 << 33,
    bytes_in: 4 << 33,
    bytes_out: 5 << 33,
};

proptest! {
    #![proptest_config(hamesh_testing::proptest_config())]

    #[test]
    fn service_round_trips((key, settings) in keyed()) {
        let dumped = as_dumped(&Change::AddService(key, settings.clone()), &counters(false));
        prop_assert_eq!(codec::decode_service(&dumped).unwrap(), ServiceEntry { key, settings, traffic: TRAFFIC });
    }

    #[test]
    fn server_round_trips((key, _) in keyed(), endpoint in endpoint(), server in server()) {
        let dumped = as_dumped(&Change::AddServer(key, endpoint, server), &counters(true));
        let connections = Connections { active: 70, inactive: 80, persistent: 90 };
        prop_assert_eq!(codec::decode_server(&dumped, key.family()).unwrap(), ServerEntry { endpoint, server, connections, traffic: TRAFFIC });
    }

    #[test]
    fn arbitrary_reply_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let reply = |kind| {
            let mut writer = Writer::default();
            writer.put(kind, &bytes);
            writer.finish()
        };
        codec::decode_service(&reply(1)).ok();
        codec::decode_server(&reply(2), hamesh_state::address::Family::V4).ok();
        codec::decode_sync_daemon(&reply(3)).ok();
        codec::decode_service(&bytes).ok();
    }
}

/// The expected bytes follow `include/uapi/linux/ip_vs.h`.
#[test]
fn service_encoding_matches_kernel_header() {
    let key = ServiceKey::Address(
        Protocol::Tcp,
        "10.1.2.3:80"
            .parse::<std::net::SocketAddr>()
            .unwrap()
            .into(),
    );
    let Request {
        command,
        attributes: writer,
    } = codec::encode_change(&Change::AddService(key, Settings::new("rr")));
    assert_eq!(command, 1);
    if cfg!(target_endian = "big") {
        return;
    }
    let expected: [&[u8]; 9] = [
        &[84, 0, 1, 0x80],
        &[6, 0, 1, 0, 2, 0, 0, 0],
        &[6, 0, 2, 0, 6, 0, 0, 0],
        &[20, 0, 3, 0, 10, 1, 2, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        &[6, 0, 4, 0, 0, 80, 0, 0],
        &[7, 0, 6, 0, b'r', b'r', 0, 0],
        &[12, 0, 7, 0, 0, 0, 0, 0, 255, 255, 255, 255],
        &[8, 0, 8, 0, 0, 0, 0, 0],
        &[8, 0, 9, 0, 255, 255, 255, 255],
    ];
    assert_eq!(writer.finish(), expected.concat());
}
