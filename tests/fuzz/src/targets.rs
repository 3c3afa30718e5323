//! One function per fuzz target. No input may cause a panic or a hang.

use crate::{sandbox, vrrp};
use hamesh_balancer::health::check::{dns, ping, smtp};
use hamesh_fencing::message::Message;
use hamesh_fencing::record::LeaseRecord;
use hamesh_gossip::observation;
use hamesh_mesh::join::JoinToken;
use hamesh_mesh::join::{JoinRequest, JoinResponse};
use hamesh_mesh::pki::authority;
use hamesh_mesh::transport::Hello;
use hamesh_model::ipvs::Scope;
use hamesh_node::checks::bfd;
use hamesh_state::LogEntry;
use hamesh_state::address::Family;
use hamesh_state::codec::{Format, HANDSHAKE, LOG, RECORD, WIRE};
use hamesh_state::command::{ClusterId, Command};
use hamesh_state::state::State;
use hamesh_vrrp::address_lists::AddressLists;
use hamesh_vrrp::arp;
use hamesh_vrrp::lan::beacon;
use hamesh_vrrp::ndp;
use hamesh_vrrp::{ah, hmac};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use tempfile::TempDir;

pub(crate) const CLUSTER: ClusterId = ClusterId(7);
pub(crate) const ECHO_REQUEST: [u8; 24] = [8; 24];
const DNS_QUERY_ID: u16 = 0x1234;
const IPV4_HEADER_LEN: usize = 20;

/// ARP, neighbour discovery and beacon frames.
pub fn arp_ndp(input: &[u8]) {
    consume(arp::parse(input));
    consume(beacon::parse(input));
    consume(ndp::parse(input));
}

/// BFD control packets.
pub fn bfd(input: &[u8]) {
    consume(bfd::packet::Packet::parse(input));
}

/// `hamesh config check` and `hamesh config convert`, on TOML and keepalived files.
pub fn config(input: &[u8]) {
    let directory = TempDir::new().expect("create a temporary directory");
    let path = directory.path().join("x.conf");
    std::fs::write(&path, input).expect("write the configuration");
    sandbox::run(directory.path(), || {
        if let Err(errors) = hamesh_config::check(&path, Some("lb2")) {
            // Rendering detects invalid spans.
            errors.iter().for_each(|error| consume(error.to_string()));
        }
        consume(hamesh_config::convert(
            &path,
            hamesh_config::ConvertOptions {
                node: Some("lb1"),
                keeps_scripts: true,
                ..Default::default()
            },
        ));
    });
}

/// Replies to DNS and ping health checks.
pub fn dns_icmp(input: &[u8]) {
    consume(dns::parse_response(DNS_QUERY_ID, input));
    for ipv6 in [false, true] {
        consume(ping::is_reply(ipv6, &ECHO_REQUEST, input));
    }
}

/// Gossip datagrams.
pub fn gossip(input: &[u8]) {
    consume(hamesh_gossip::validate_message(input));
}

/// Health check results shared through gossip. Decoded results must survive a round trip.
pub fn health_observations(input: &[u8]) {
    let text = &*String::from_utf8_lossy(input);
    let layout = (1..=3).map(observation::TargetId).collect();
    // Weights apply only to healthy servers, so one server is always up.
    let entries = [
        ("seen/00", text),
        ("seen/01", "0000000000000000 1 0400000000000001"),
        ("weight/00", text),
        ("why/00", text),
    ];
    let entries = entries
        .map(|(key, value)| (key.to_owned(), value.into()))
        .into();
    let decoded = observation::decode(&layout, &entries);
    let encoded = observation::encode(&decoded);
    assert_eq!(observation::decode(&layout, &encoded), decoded);

    let mut decoder = observation::Decoder::default();
    decoder.update(&layout, std::sync::Arc::new(entries));
    consume(decoder.reason(observation::TargetId(1)));
    assert!(
        decoder
            .update(&layout, std::sync::Arc::default())
            .keys()
            .eq(decoded.keys()),
        "not all results were withdrawn"
    );
}

/// The argument of `hamesh join`.
pub fn join_token(input: &[u8]) {
    consume(JoinToken::parse(&String::from_utf8_lossy(input)));
}

/// Lease, handshake and join messages, Raft commands, and the lease record.
pub fn mesh_message(input: &[u8]) {
    decode::<Message>(WIRE, input);
    decode::<LeaseRecord>(RECORD, input);
    decode::<Command>(WIRE, input);
    decode::<Hello>(HANDSHAKE, input);
    decode::<JoinRequest>(HANDSHAKE, input);
    decode::<JoinResponse>(HANDSHAKE, input);
}

/// Raft log entries and snapshots.
pub fn raft_log(input: &[u8]) {
    decode::<LogEntry>(LOG, input);
    decode::<State>(LOG, input);
}

/// Raft requests and responses.
pub fn raft_rpc(input: &[u8]) {
    versions_of(WIRE, input).for_each(|input| consume(hamesh_raft::validate_message(&input)));
}

/// Replies to SMTP health checks.
pub fn smtp_reply(input: &[u8]) {
    consume(smtp::parse_reply_code(input));
}

/// State outside the Raft log: VRRP address lists, the IPVS scope, and certificates.
pub fn state_files(input: &[u8]) {
    decode::<BTreeMap<String, AddressLists>>(RECORD, input);
    consume(serde_json::from_slice::<Scope>(input));
    let from_pem =
        authority::certificates_from_pem(&String::from_utf8_lossy(input)).unwrap_or_default();
    let certificate = from_pem.first().map_or(input, |certificate| certificate);
    consume(authority::node_of(certificate, CLUSTER));
    consume(authority::role_of(certificate));
}

/// The contents of a tracked file.
pub fn track_file(input: &[u8]) {
    consume(hamesh_balancer::health::check::local::parse_number(
        &String::from_utf8_lossy(input),
    ));
}

/// VRRP advertisements, both unchanged and with a correct checksum.
pub fn vrrp_advert(input: &[u8]) {
    let mut repaired = input.to_vec();
    for codec in vrrp::codecs() {
        vrrp::repair_checksum(&mut repaired, codec.family);
        for message in [input, &repaired] {
            consume(codec.decode(message, &vrrp::ip_header(codec.family)));
        }
    }
}

/// IPv4 packets with a VRRPv2 authentication header.
pub fn vrrp_ah(input: &[u8]) {
    let (ip, payload) = input.split_at(input.len().min(IPV4_HEADER_LEN));
    consume(vrrp::ah_authenticator().verify(ip, payload, &vrrp::ip_header(Family::V4)));
    consume(ah::unverified_message(payload));
}

/// VRRP advertisements with an HMAC trailer.
pub fn vrrp_hmac(input: &[u8]) {
    for family in Family::ALL {
        for mode in [hmac::Mode::Enforce, hmac::Mode::Permissive] {
            consume(vrrp::hmac_authenticator(mode).verify(
                vrrp::hmac_clock(),
                input,
                &vrrp::ip_header(family),
            ));
        }
    }
}

fn decode<T: DeserializeOwned>(format: Format, input: &[u8]) {
    for input in versions_of(format, input) {
        consume(
            format
                .decode::<T>(&input, 1 << 16)
                .map_err(|error| error.to_string()),
        );
    }
}

/// Returns `input` unchanged and with each supported version byte, so that the corpus outlasts a
/// new version.
fn versions_of(format: Format, input: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let body = input.get(1..).unwrap_or_default();
    format
        .versions
        .iter()
        .map(move |version| [&[*version], body].concat())
        .chain([input.to_vec()])
}

/// Keeps the compiler from removing the call that produced `result`.
fn consume<T>(result: T) {
    std::hint::black_box(result);
}
