//! Initial inputs for each target. Most come from hamesh's own encoders, so they stay valid when a
//! format changes.

use crate::targets::{CLUSTER, ECHO_REQUEST};
use crate::vrrp;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::message::{Message, Renew, SessionQuery};
use hamesh_fencing::record::LeaseRecord;
use hamesh_mesh::join::JoinToken;
use hamesh_mesh::pki::authority::{self, Authority, PrivateKey};
use hamesh_model::ipvs::Scope;
use hamesh_node::checks::bfd::packet as bfd;
use hamesh_state::address::Family;
use hamesh_state::codec::{LEVELS, LOG, RECORD, WIRE};
use hamesh_state::command::{Command, FencingToken, GateId, Leadership, NodeId, Role, SessionId};
use hamesh_state::membership::Membership;
use hamesh_state::state::State;
use hamesh_state::{EntryPayload, LogEntry};
use hamesh_vrrp::address_lists::AddressLists;
use hamesh_vrrp::{TTL, hmac, multicast_group};
use hamesh_vrrp::{arp, ndp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

const KEEPALIVED: &str = "global_defs {\n router_id x\n vrrp_version 3\n}\nvrrp_instance VI_1 {\n state BACKUP\n interface eth0\n \
    virtual_router_id 51\n priority 150\n advert_int 1\n virtual_ipaddress {\n 10.0.0.1/24 dev eth0\n }\n}\n\
    virtual_server 10.0.0.1 80 {\n protocol TCP\n delay_loop 6\n real_server 10.0.1.1 80 {\n weight 1\n HTTP_GET {\n \
    url {\n path /\n status_code 200\n }\n }\n }\n}\n";

const KEEPALIVED_MACROS: &str = "$VI= \\\n vrrp_instance v${N} { \\\n interface eth0 \\\n virtual_router_id $N \\\n @^me priority 1 \\\n \
    virtual_ipaddress { 10.0.${N}.1 } \\\n }\n~SEQ(N,1,3) $VI\n~LST({A,B},{1,2},{3,4}) include none_${A}_${B}{a,b}*\n";

/// An announcement and a probe for each address family.
pub fn arp_ndp() -> Vec<Vec<u8>> {
    let mac = [2, 0, 0, 0, 0, 1];
    let v4 = Ipv4Addr::new(10, 0, 0, 1);
    let v6 = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
    vec![
        arp::gratuitous(mac, v4).to_vec(),
        arp::probe(mac, v4, v4).to_vec(),
        ndp::announcement(mac, v6, true).to_vec(),
        ndp::probe(mac, v6, v6).to_vec(),
    ]
}

/// Control packets in the states Down and Up.
pub fn bfd() -> Vec<Vec<u8>> {
    let packet = |state, your_discriminator: u32| {
        let interval = Duration::from_millis(300);
        let (diagnostic, poll, is_final, demand) =
            (bfd::Diagnostic::NONE, your_discriminator != 0, false, false);
        let (min_tx, min_rx) = (interval, interval);
        bfd::Packet {
            diagnostic,
            state,
            poll,
            is_final,
            demand,
            multiplier: 3,
            my_discriminator: 9,
            your_discriminator,
            min_tx,
            min_rx,
        }
        .to_bytes()
        .to_vec()
    };
    vec![packet(bfd::State::Down, 0), packet(bfd::State::Up, 7)]
}

/// Two keepalived configurations and the example TOML files.
pub fn config() -> Vec<Vec<u8>> {
    vec![
        KEEPALIVED.into(),
        KEEPALIVED_MACROS.into(),
        include_bytes!("../../../deploy/cluster.toml").to_vec(),
        include_bytes!("../../../deploy/hamesh.toml").to_vec(),
    ]
}

/// A DNS response, and an echo reply for each address family.
pub fn dns_icmp() -> Vec<Vec<u8>> {
    let dns = b"\x12\x34\x81\x80\x00\x01\x00\x00\x00\x00\x00\x00".to_vec();
    let echo = |kind: u8| [vec![kind, 0, 0, 0], ECHO_REQUEST[4..].to_vec()].concat();
    vec![dns, [vec![0x45; 20], echo(0)].concat(), echo(129)]
}

/// The four chitchat messages, uncompressed, with one node and one key.
pub fn gossip() -> Vec<Vec<u8>> {
    let text = |text: &[u8]| [&[u8::try_from(text.len()).unwrap_or(0), 0], text].concat();
    // Name, generation and address.
    let node = [&text(b"1")[..], &[0; 8], &[6], &[0; 16], &[1, 0]].concat();
    let digest = [&[1, 0][..], &node, &[0; 24]].concat();
    let entry = [
        &[1][..],
        &text(b"key"),
        &text(b"value"),
        &[1],
        &[0; 7],
        &[0],
    ]
    .concat();
    let operations = [&[0][..], &node, &[0; 16], &entry].concat();
    let delta = [
        &[2, u8::try_from(operations.len()).unwrap_or(0), 0][..],
        &operations,
        &[0],
    ]
    .concat();
    let message =
        |kind: u8, parts: &[&[u8]]| [&[0x53, 0xb0, 0, kind], &parts.concat()[..]].concat();
    vec![
        message(0, &[&digest, &text(b"hamesh")]),
        message(1, &[&digest, &delta]),
        message(2, &[&delta]),
        message(3, &[]),
    ]
}

/// Server states in the indexed and in the listed form, and a list of weights.
pub fn health_observations() -> Vec<Vec<u8>> {
    vec![
        // The digest is that of the fuzz target's layout.
        b"2a02ee6f470a2df4 9".to_vec(),
        b"0000000000000000 9 00000000000000010000000000000002".to_vec(),
        b"0400000000000001=7%100;0400000000000001-6%40;".to_vec(),
    ]
}

/// A director's token.
pub fn join_token() -> Vec<Vec<u8>> {
    let key = std::array::from_fn(|index| u8::try_from(index).unwrap_or(0));
    let addresses = vec![([10, 0, 0, 1], 7112).into()];
    vec![
        JoinToken::generate(Role::Director, CLUSTER, addresses, vec![key])
            .expect("create a token")
            .encode()
            .into_bytes(),
    ]
}

/// Three valid messages, and filler bytes after each enum tag.
pub fn mesh_message() -> Vec<Vec<u8>> {
    let record = LeaseRecord {
        sid: SessionId(7),
        ttl: Duration::from_secs(1),
        promise: Duration::from_millis(1100),
        gate: GateId(9),
        grants: BTreeSet::from([("web".to_owned(), FencingToken(70_000))]),
        applied: 70_001,
        deadline: LeaseInstant::default(),
    };
    let valid = [
        WIRE.encode(
            LEVELS.newest,
            &Message::SessionQuery(SessionQuery {
                sid: SessionId(3),
                round: 1,
            }),
        ),
        WIRE.encode(
            LEVELS.newest,
            &Message::Renew(Renew {
                sid: SessionId(3),
                seq: 900,
                process: u64::MAX,
                acted_index: 3,
                gives_head_start: false,
                watched: Default::default(),
                lapsed: Default::default(),
            }),
        ),
        RECORD.encode(LEVELS.newest, &record),
    ];
    let filled = (0..24).flat_map(|kind| {
        [0, 1, 4].map(|fill| [vec![LEVELS.newest, kind], vec![fill; 60]].concat())
    });
    valid.into_iter().chain(filled).collect()
}

/// One log entry of each kind, and a snapshot.
pub fn raft_log() -> Vec<Vec<u8>> {
    let entry = |payload| {
        LOG.encode(
            LEVELS.newest,
            &LogEntry {
                index: 70_000,
                leadership: Leadership::default(),
                payload,
            },
        )
    };
    let drain = Command::Drain {
        node: NodeId(2),
        drained: true,
    };
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Command(drain.into()),
        EntryPayload::Membership(Membership::default()),
    ];
    payloads
        .map(entry)
        .into_iter()
        .chain([LOG.encode(LEVELS.newest, &State::default())])
        .collect()
}

/// Filler bytes after each request and response tag.
pub fn raft_rpc() -> Vec<Vec<u8>> {
    (0..5)
        .flat_map(|kind| [0, 1].map(|fill| [vec![LEVELS.newest, kind], vec![fill; 80]].concat()))
        .collect()
}

/// A greeting of two lines.
pub fn smtp_reply() -> Vec<Vec<u8>> {
    vec![b"220-a\r\n220 b\r\n".to_vec()]
}

/// VRRP address lists, an IPVS scope, and a certificate as PEM and DER.
pub fn state_files() -> Vec<Vec<u8>> {
    let lists = BTreeMap::from([(
        "web".to_owned(),
        AddressLists::new(&[vrrp::source(Family::V4)]),
    )]);
    let scope = Scope {
        addresses: Family::ALL.map(vrrp::source).into(),
        keys: BTreeSet::new(),
    };
    let certificate = Authority::create(CLUSTER)
        .and_then(|authority| {
            authority.sign_own(&PrivateKey::generate()?, NodeId(1), Role::Director)
        })
        .expect("create a certificate");
    vec![
        RECORD.encode(LEVELS.newest, &lists),
        serde_json::to_vec(&scope).expect("encode the scope"),
        authority::certificate_to_pem(&certificate).into_bytes(),
        certificate.to_vec(),
    ]
}

/// A number followed by text.
pub fn track_file() -> Vec<Vec<u8>> {
    vec![b"12 maintenance".to_vec()]
}

/// One advertisement in each format.
pub fn vrrp_advert() -> Vec<Vec<u8>> {
    vrrp::codecs().iter().map(vrrp::advert).collect()
}

/// Authenticated packets, since the fuzzer cannot forge the digest.
pub fn vrrp_ah() -> Vec<Vec<u8>> {
    let (IpAddr::V4(from), IpAddr::V4(to)) =
        (vrrp::source(Family::V4), multicast_group(Family::V4))
    else {
        unreachable!()
    };
    let codecs = vrrp::codecs()
        .into_iter()
        .filter(|codec| codec.family == Family::V4);
    codecs
        .map(|codec| vrrp::ah_authenticator().sign(from, to, TTL, &vrrp::advert(&codec)))
        .collect()
}

/// Each advertisement with and without a valid trailer.
pub fn vrrp_hmac() -> Vec<Vec<u8>> {
    let seeds = vrrp::codecs().into_iter().flat_map(|codec| {
        let (advert, header) = (vrrp::advert(&codec), vrrp::ip_header(codec.family));
        let mut signer = vrrp::hmac_authenticator(hmac::Mode::Enforce);
        [
            signer.sign(
                vrrp::hmac_clock(),
                advert.clone(),
                header.source,
                header.destination,
            ),
            advert,
        ]
    });
    seeds.collect()
}
