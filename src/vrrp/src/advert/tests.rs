//! Tests against packets captured from keepalived 2.2.7, and of each discard reason.

use super::super::unicast::Peer;
use super::super::{Password, multicast_group};
use super::*;
use proptest::prelude::*;

const SOURCE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 11));
const GROUP: IpAddr = multicast_group(Family::V4);
const HEADER: IpHeader = IpHeader {
    source: SOURCE,
    destination: GROUP,
    ttl: 255,
};

fn vips(count: u8) -> Vec<IpAddr> {
    (100..100 + count)
        .map(|host| IpAddr::from([10, 77, 0, host]))
        .collect()
}

fn v2(auth: Auth) -> AdvertCodec {
    let interval = Duration::from_secs(1);
    let family = Family::V4;
    AdvertCodec {
        family,
        version: Version::V2,
        vrid: 51,
        interval,
        auth,
        checksum: ChecksumMode::Pseudo,
        addresses: vips(1),
        unicast: None,
    }
}

fn v3(interval_ms: u64) -> AdvertCodec {
    AdvertCodec {
        version: Version::V3,
        interval: Duration::from_millis(interval_ms),
        ..v2(Auth::None)
    }
}

fn pass(text: &str) -> Auth {
    Auth::Pass(Password::truncated(text))
}

fn bytes(hex: &str) -> Vec<u8> {
    (0..hex.len())
        .step_by(2)
        .map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap())
        .collect()
}

/// Label, codec, priority and message of advertisements that 10.77.0.11 sent to the multicast
/// group.
fn golden() -> Vec<(&'static str, AdvertCodec, u8, String)> {
    let zeros = "0000000000000000";
    let ten = "0a4d00640a4d00650a4d00660a4d00670a4d00680a4d00690a4d006a0a4d006b0a4d006c0a4d006d";
    let (v2_ten, v2_ten_stop) = (
        format!("2133960a0001dda9{ten}{zeros}"),
        format!("2133000a000173aa{ten}{zeros}"),
    );
    let (v3_ten, v3_ten_stop) = (
        format!("3133960a0064e23b{ten}"),
        format!("3133000a0064783c{ten}"),
    );
    let many = |codec: AdvertCodec| AdvertCodec {
        addresses: vips(10),
        ..codec
    };
    vec![
        (
            "v2 none",
            v2(Auth::None),
            150,
            "2133960100013e190a4d00640000000000000000".into(),
        ),
        (
            "v2 none, stop",
            v2(Auth::None),
            0,
            "213300010001d4190a4d00640000000000000000".into(),
        ),
        (
            "v2 pass",
            v2(pass("hunter22")),
            150,
            "213396010101ce8a0a4d006468756e7465723232".into(),
        ),
        (
            "v2 pass, stop",
            v2(pass("hunter22")),
            0,
            "213300010101648b0a4d006468756e7465723232".into(),
        ),
        (
            "v2 short pass",
            v2(pass("abc")),
            150,
            "21339601010178b60a4d00646162630000000000".into(),
        ),
        (
            "v2 short pass, stop",
            v2(pass("abc")),
            0,
            "2133000101010eb70a4d00646162630000000000".into(),
        ),
        (
            "v2 long pass",
            v2(pass("averylongpassword")),
            150,
            "2133960101018d550a4d006461766572796c6f6e".into(),
        ),
        (
            "v2 long pass, stop",
            v2(pass("averylongpassword")),
            0,
            "21330001010123560a4d006461766572796c6f6e".into(),
        ),
        ("v2 ten VIPs", many(v2(Auth::None)), 150, v2_ten),
        ("v2 ten VIPs, stop", many(v2(Auth::None)), 0, v2_ten_stop),
        ("v3", v3(1000), 150, "31339601006442cf0a4d0064".into()),
        ("v3, stop", v3(1000), 0, "313300010064d8cf0a4d0064".into()),
        ("v3 ten VIPs", many(v3(1000)), 150, v3_ten),
        ("v3 ten VIPs, stop", many(v3(1000)), 0, v3_ten_stop),
        ("v3 10 ms", v3(10), 150, "31339601000143320a4d0064".into()),
        (
            "v3 10 ms, stop",
            v3(10),
            0,
            "313300010001d9320a4d0064".into(),
        ),
        (
            "v3 40.95 s",
            v3(40_950),
            255,
            "3133ff010fffca330a4d0064".into(),
        ),
        (
            "v3 40.95 s, stop",
            v3(40_950),
            0,
            "313300010fffc9340a4d0064".into(),
        ),
    ]
}

#[test]
fn ipv4_adverts_match_keepalived_captures() {
    for (label, codec, priority, hex) in golden() {
        let captured = bytes(&hex);
        assert_eq!(codec.encode(priority, SOURCE, GROUP), captured, "{label}");
        let advert = codec.decode(&captured, &HEADER).unwrap();
        assert_eq!(
            (advert.priority, advert.interval),
            (priority, codec.interval),
            "{label}"
        );
        assert_eq!(advert.addresses, codec.addresses, "{label}");
        assert!(codec.has_same_addresses(&advert), "{label}");
    }
}

fn v6(addresses: &[&str]) -> AdvertCodec {
    let addresses = addresses
        .iter()
        .map(|address| address.parse().unwrap())
        .collect();
    AdvertCodec {
        family: Family::V6,
        addresses,
        ..v3(1000)
    }
}

#[test]
fn ipv6_adverts_match_keepalived_captures() {
    let source: IpAddr = "fe80::ff:fe00:1".parse().unwrap();
    let header = IpHeader {
        source,
        destination: multicast_group(Family::V6),
        ttl: 255,
    };
    let (one, two) = (v6(&["fd77::100"]), v6(&["fe80::100", "fd77::100"]));
    let link = "fe800000000000000000000000000100";
    let global = "fd770000000000000000000000000100";
    let captures = [
        (&one, 150, format!("3133960100643cd0{global}")),
        (&one, 0, format!("313300010064d2d0{global}")),
        (&two, 150, format!("3133960200643d3e{link}{global}")),
        (&two, 0, format!("313300020064d33e{link}{global}")),
    ];
    for (codec, priority, hex) in captures {
        let captured = bytes(&hex);
        assert_eq!(
            codec.encode(priority, source, multicast_group(Family::V6)),
            captured
        );
        let advert = codec.decode(&captured, &header).unwrap();
        assert_eq!(
            (advert.priority, &advert.addresses),
            (priority, &codec.addresses)
        );
        let plain = AdvertCodec {
            checksum: ChecksumMode::Plain,
            ..codec.clone()
        };
        assert_eq!(
            plain.encode(priority, source, multicast_group(Family::V6)),
            captured,
            "IPv6 ignores the checksum mode"
        );
        assert_eq!(
            codec.decode(&captured, &IpHeader { ttl: 64, ..header }),
            Err(Discard::Ttl(64))
        );
        assert_eq!(
            codec.decode(&captured[..captured.len() - 4], &header),
            Err(Discard::Length {
                expected: captured.len(),
                actual: captured.len() - 4
            })
        );
    }
    let mut plain = one.encode(150, source, multicast_group(Family::V6));
    checksum::update(
        ChecksumMode::Plain,
        &mut plain,
        source,
        multicast_group(Family::V6),
    );
    assert_eq!(
        one.decode(&plain, &header),
        Err(Discard::Checksum),
        "without the pseudo-header"
    );
}

#[test]
fn plain_v3_checksum_is_sent_if_configured_and_always_accepted() {
    // keepalived 2.4 with v3_checksum_as_v2: VRID 51, priority 100, 500 ms, 192.0.2.100.
    let addresses = vec![IpAddr::from([192, 0, 2, 100])];
    let codec = AdvertCodec {
        checksum: ChecksumMode::Plain,
        addresses,
        ..v3(500)
    };
    let captured = bytes("313364010032a834c0000264");
    assert_eq!(codec.encode(100, SOURCE, GROUP), captured);
    let by_default = AdvertCodec {
        checksum: ChecksumMode::Pseudo,
        ..codec
    };
    assert_eq!(
        by_default.decode(&captured, &HEADER).unwrap().checksum,
        ChecksumMode::Plain
    );
}

#[test]
fn unicast_checksum_covers_peer_address() {
    let peer = IpAddr::from([10, 77, 0, 12]);
    let captured = bytes("31339601006418890a4d0064");
    assert_eq!(v3(1000).encode(150, SOURCE, peer), captured);
    assert_eq!(
        v3(1000).decode(&captured, &HEADER),
        Err(Discard::Checksum),
        "wrong destination"
    );
    let unicast_header = IpHeader {
        destination: peer,
        ttl: 64,
        ..HEADER
    };
    let unicast = AdvertCodec {
        unicast: Some(Unicast::new([Peer::from(SOURCE)])),
        ..v3(1000)
    };
    assert_eq!(
        unicast.decode(&captured, &unicast_header).unwrap().priority,
        150
    );
    assert_eq!(
        unicast.decode(&captured, &HEADER),
        Err(Discard::Destination)
    );
    assert_eq!(
        unicast.decode(
            &captured,
            &IpHeader {
                source: peer,
                ..unicast_header
            }
        ),
        Err(Discard::Source)
    );
    assert_eq!(
        v3(1000).decode(
            &captured,
            &IpHeader {
                ttl: 255,
                ..unicast_header
            }
        ),
        Err(Discard::Destination)
    );
}

#[test]
fn unicast_source_and_ttl_are_checked_per_peer() {
    let ip = |host| IpAddr::from([10, 0, 0, host]);
    let header = |host, ttl| IpHeader {
        source: ip(host),
        destination: ip(1),
        ttl,
    };
    let near = Peer {
        min_ttl: 255,
        ..Peer::from(ip(2))
    };
    let far = Peer {
        min_ttl: 250,
        max_ttl: 253,
        ..Peer::from(ip(3))
    };
    let mut codec = AdvertCodec {
        unicast: Some(Unicast::new([near, far, Peer::from(ip(4))])),
        ..v3(1000)
    };
    for (host, ttl, expected) in [
        (2, 255, Ok(())),
        (2, 254, Err(Discard::Ttl(254))),
        (3, 254, Err(Discard::Ttl(254))),
        (3, 250, Ok(())),
        (3, 249, Err(Discard::Ttl(249))),
        (4, 1, Ok(())),
        (5, 255, Err(Discard::Source)),
    ] {
        assert_eq!(
            codec.validate_header(&header(host, ttl)),
            expected,
            "10.0.0.{host} with TTL {ttl}"
        );
    }
    assert_eq!(
        codec.validate_header(&IpHeader {
            destination: GROUP,
            ..header(2, 255)
        }),
        Err(Discard::Destination)
    );
    codec.unicast.as_mut().unwrap().check_source = false;
    assert_eq!(codec.validate_header(&header(5, 1)), Ok(()));
    assert_eq!(codec.validate_header(&header(2, 1)), Err(Discard::Ttl(1)));
}

#[test]
fn empty_list_is_accepted_only_by_instance_without_addresses() {
    let none = AdvertCodec {
        addresses: Vec::new(),
        ..v3(1000)
    };
    let advert = none.encode(150, SOURCE, GROUP);
    assert_eq!(
        none.decode(&advert, &HEADER).unwrap().addresses,
        [] as [IpAddr; 0]
    );
    assert_eq!(
        v3(1000).decode(&advert, &HEADER),
        Err(Discard::Empty),
        "RFC 9568 section 5.2.5"
    );
}

/// Changes one byte and repairs the checksum, so that the later checks are reached.
fn with_byte(codec: &AdvertCodec, offset: usize, to: u8) -> Vec<u8> {
    let mut message = codec.encode(150, SOURCE, GROUP);
    message[offset] = to;
    checksum::update(ChecksumMode::Plain, &mut message, SOURCE, GROUP);
    message
}

#[test]
fn each_defect_has_its_own_discard_reason() {
    let (version_2, version_3, with_password) = (v2(Auth::None), v3(1000), v2(pass("hunter22")));
    let forwarded = IpHeader { ttl: 254, ..HEADER };
    assert_eq!(
        version_3.decode(&version_3.encode(150, SOURCE, GROUP), &forwarded),
        Err(Discard::Ttl(254))
    );
    assert_eq!(
        version_3.decode(&[0x31; 7], &HEADER),
        Err(Discard::Short(7))
    );
    assert_eq!(
        version_3.decode(&with_byte(&version_3, 0, 0x21), &HEADER),
        Err(Discard::Version(2))
    );
    assert_eq!(
        version_2.decode(&version_3.encode(150, SOURCE, GROUP), &HEADER),
        Err(Discard::Version(3))
    );
    assert_eq!(
        version_3.decode(&with_byte(&version_3, 0, 0x32), &HEADER),
        Err(Discard::Type(2))
    );
    assert_eq!(
        version_3.decode(&with_byte(&version_3, 1, 52), &HEADER),
        Err(Discard::Vrid(52))
    );
    assert_eq!(
        version_3.decode(&with_byte(&version_3, 3, 2), &HEADER),
        Err(Discard::Length {
            expected: 16,
            actual: 12
        }),
        "a count without its address"
    );
    let mut trailer = version_3.encode(150, SOURCE, GROUP);
    trailer.extend([0; 28]);
    assert_eq!(
        version_3.decode(&trailer, &HEADER),
        Err(Discard::Length {
            expected: 12,
            actual: 40
        })
    );
    let mut corrupt = with_password.encode(150, SOURCE, GROUP);
    corrupt[19] ^= 1;
    assert_eq!(
        with_password.decode(&corrupt, &HEADER),
        Err(Discard::Checksum),
        "corruption is reported first"
    );
    let mut corrupt = version_3.encode(150, SOURCE, GROUP);
    corrupt[2] = 255;
    assert_eq!(version_3.decode(&corrupt, &HEADER), Err(Discard::Checksum));
    assert_eq!(
        version_2.decode(&with_password.encode(150, SOURCE, GROUP), &HEADER),
        Err(Discard::AuthType(1))
    );
    assert_eq!(
        with_password.decode(&version_2.encode(150, SOURCE, GROUP), &HEADER),
        Err(Discard::AuthType(0))
    );
    let other = v2(pass("hunter23"));
    assert_eq!(
        with_password.decode(&other.encode(150, SOURCE, GROUP), &HEADER),
        Err(Discard::Password)
    );
    assert_eq!(
        version_2.decode(&with_byte(&version_2, 5, 2), &HEADER),
        Err(Discard::Interval(Duration::from_secs(2)))
    );
    assert_eq!(
        version_3.decode(&with_byte(&version_3, 5, 0), &HEADER),
        Err(Discard::Interval(Duration::ZERO))
    );
}

#[test]
fn unused_fields_are_ignored() {
    let (version_2, version_3) = (v2(Auth::None), v3(1000));
    assert!(
        version_2
            .decode(&with_byte(&version_2, 19, 7), &HEADER)
            .is_ok(),
        "authentication data without authentication"
    );
    assert!(
        version_3
            .decode(&with_byte(&version_3, 4, 0xf0), &HEADER)
            .is_ok(),
        "the reserved bits"
    );
}

#[test]
fn address_comparison_ignores_order() {
    let codec = AdvertCodec {
        addresses: vips(3),
        ..v3(1000)
    };
    let mut reversed = codec.clone();
    reversed.addresses.reverse();
    let advert = codec
        .decode(&reversed.encode(1, SOURCE, GROUP), &HEADER)
        .unwrap();
    assert!(codec.has_same_addresses(&advert));
    assert!(
        !AdvertCodec {
            addresses: vips(2),
            ..codec
        }
        .has_same_addresses(&advert)
    );
}

#[test]
fn debug_output_hides_password() {
    assert_eq!(format!("{:?}", pass("hunter22")), "Pass(Password(..))");
}

fn any_codec() -> impl Strategy<Value = AdvertCodec> {
    let auth = prop_oneof![Just(Auth::None), "[a-z]{1,12}".prop_map(|text| pass(&text))];
    let mode = prop_oneof![Just(ChecksumMode::Pseudo), Just(ChecksumMode::Plain)];
    let addresses = prop::collection::vec(any::<[u8; 16]>(), 1..=MAX_ADDRESSES);
    (
        any::<bool>(),
        any::<bool>(),
        any::<u8>(),
        1..=4095u64,
        auth,
        mode,
        addresses,
    )
        .prop_map(|(is_v3, is_ipv6, vrid, step, auth, checksum, addresses)| {
            let family = if is_v3 && is_ipv6 {
                Family::V6
            } else {
                Family::V4
            };
            let address = |octets: [u8; 16]| match family {
                Family::V4 => IpAddr::from([octets[0], octets[1], octets[2], octets[3]]),
                Family::V6 => IpAddr::from(octets),
            };
            let addresses = addresses.into_iter().map(address).collect();
            let (version, interval, auth) = if is_v3 {
                (Version::V3, Duration::from_millis(10 * step), Auth::None)
            } else {
                (Version::V2, Duration::from_secs(step % 255 + 1), auth)
            };
            AdvertCodec {
                family,
                version,
                vrid,
                interval,
                auth,
                checksum,
                addresses,
                unicast: None,
            }
        })
}

fn encode_packet(codec: &AdvertCodec, priority: u8) -> (IpHeader, Vec<u8>) {
    let source = match codec.family {
        Family::V4 => SOURCE,
        Family::V6 => "fe80::1".parse().unwrap(),
    };
    let header = IpHeader {
        source,
        destination: multicast_group(codec.family),
        ttl: 255,
    };
    (header, codec.encode(priority, source, header.destination))
}

proptest! {
    #![proptest_config(hamesh_testing::proptest_config())]

    #[test]
    fn advert_round_trips(codec in any_codec(), priority: u8) {
        let (header, message) = encode_packet(&codec, priority);
        let advert = codec.decode(&message, &header).unwrap();
        prop_assert_eq!(advert.priority, priority);
        prop_assert_eq!(advert.interval, codec.interval);
        prop_assert_eq!(&advert.addresses, &codec.addresses);
    }

    #[test]
    fn corrupt_byte_is_detected(codec in any_codec(), offset: prop::sample::Index, flip in 1..=255u8) {
        let (header, mut message) = encode_packet(&codec, 100);
        let offset = offset.index(message.len());
        message[offset] ^= flip;
        prop_assert!(codec.decode(&message, &header).is_err());
    }

    #[test]
    fn decoder_never_panics(codec in any_codec(), bytes: Vec<u8>, cut: prop::sample::Index) {
        prop_assert_eq!(vrid(&bytes), bytes.get(1).copied());
        let (header, whole) = encode_packet(&codec, 100);
        prop_assert!(codec.decode(&bytes, &header).is_err() || bytes.len() >= HEADER_LEN);
        let part = &whole[..cut.index(whole.len())];
        prop_assert!(codec.decode(part, &header).is_err());
    }
}
