//! One test for each mandatory requirement of RFC 9568 and RFC 3768 on the codec and the state
//! machine. [`table`] also lists the requirements that are tested elsewhere.

mod table;

use super::advert::{Advert, AdvertCodec, Discard, IpHeader};
use super::checksum::{self, ChecksumMode};
use super::router::{Action, Event, Parameters, Router, State};
use super::timing::Timing;
use super::{Auth, LegacyPeers, Password, Version, multicast_group};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_state::address::Family;
use std::assert_matches;
use std::net::IpAddr;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

fn ip(last: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, last])
}

fn at(ms: u64) -> LeaseInstant {
    LeaseInstant::default() + Duration::from_millis(ms)
}

fn codec(version: Version) -> AdvertCodec {
    let (auth, checksum, addresses) = (Auth::None, ChecksumMode::Plain, vec![ip(100)]);
    AdvertCodec {
        family: Family::V4,
        version,
        vrid: 51,
        interval: SECOND,
        auth,
        checksum,
        addresses,
        unicast: None,
    }
}

fn ipv6_codec() -> AdvertCodec {
    let addresses = vec!["fe80::100".parse().unwrap()];
    AdvertCodec {
        family: Family::V6,
        addresses,
        ..codec(Version::V3)
    }
}

fn endpoints(codec: &AdvertCodec) -> (IpAddr, IpAddr) {
    match codec.family {
        Family::V4 => (ip(1), multicast_group(Family::V4)),
        Family::V6 => ("fe80::1".parse().unwrap(), multicast_group(Family::V6)),
    }
}

/// Encodes an advertisement with priority 150, applies `change`, repairs the checksum and decodes
/// the result.
fn decode_modified(
    codec: &AdvertCodec,
    change: impl FnOnce(&mut Vec<u8>),
) -> Result<Advert, Discard> {
    let (source, destination) = endpoints(codec);
    let mut message = codec.encode(150, source, destination);
    change(&mut message);
    let mode = if codec.family == Family::V6 {
        ChecksumMode::Pseudo
    } else {
        ChecksumMode::Plain
    };
    checksum::update(mode, &mut message, source, destination);
    codec.decode(
        &message,
        &IpHeader {
            source,
            destination,
            ttl: 255,
        },
    )
}

fn with_ttl(codec: &AdvertCodec, ttl: u8) -> Result<Advert, Discard> {
    let (source, destination) = endpoints(codec);
    codec.decode(
        &codec.encode(150, source, destination),
        &IpHeader {
            source,
            destination,
            ttl,
        },
    )
}

fn parameters(priority: u8, version: Version) -> Parameters {
    let (legacy_peers, timing) = (LegacyPeers::Any, Timing::default());
    Parameters {
        advertises: true,
        version,
        priority,
        interval: SECOND,
        preempt: true,
        legacy_peers,
        source: ip(50),
        timing,
    }
}

fn router(priority: u8, version: Version) -> Router {
    let mut router = Router::new(parameters(priority, version));
    router.handle(at(0), Event::Start { resumed: false });
    router
}

fn master() -> Router {
    let mut router = router(100, Version::V3);
    router.handle(at(4_000), Event::Tick);
    router.handle(at(4_000), Event::Granted);
    assert_matches!(router.state(), State::Master(_));
    router
}

fn advert(priority: u8, from: u8, interval: Duration) -> Event {
    let advert = Advert {
        priority,
        interval,
        addresses: vec![ip(100)],
        checksum: ChecksumMode::Plain,
    };
    Event::AdvertisementReceived {
        advert,
        source: ip(from),
        member: false,
    }
}

/// RFC 9568 5.1.1.3, 7.1; RFC 3768 5.2.3, 7.1.
#[test]
fn ttl_other_than_255_is_discarded() {
    for ttl in [0, 1, 64, 254] {
        assert_eq!(with_ttl(&codec(Version::V3), ttl), Err(Discard::Ttl(ttl)));
        assert_eq!(with_ttl(&codec(Version::V2), ttl), Err(Discard::Ttl(ttl)));
    }
    assert!(
        with_ttl(&codec(Version::V3), 255).is_ok() && with_ttl(&codec(Version::V2), 255).is_ok()
    );
}

/// RFC 9568 5.1.2.3.
#[test]
fn hop_limit_other_than_255_is_discarded() {
    assert_eq!(with_ttl(&ipv6_codec(), 254), Err(Discard::Ttl(254)));
    assert!(with_ttl(&ipv6_codec(), 255).is_ok());
}

/// RFC 9568 7.1; RFC 3768 7.1.
#[test]
fn wrong_version_is_discarded() {
    for (codec, other) in [
        (codec(Version::V3), 2),
        (codec(Version::V2), 3),
        (ipv6_codec(), 4),
    ] {
        assert_eq!(
            decode_modified(&codec, |message| message[0] = other << 4 | 1),
            Err(Discard::Version(other))
        );
    }
}

/// RFC 9568 5.2.2; RFC 3768 5.3.2.
#[test]
fn unknown_type_is_discarded() {
    for kind in (0..16).filter(|kind| *kind != 1) {
        assert_eq!(
            decode_modified(&codec(Version::V3), |message| message[0] = 0x30 | kind),
            Err(Discard::Type(kind))
        );
        assert_eq!(
            decode_modified(&codec(Version::V2), |message| message[0] = 0x20 | kind),
            Err(Discard::Type(kind))
        );
    }
}

/// RFC 9568 7.1; RFC 3768 7.1.
#[test]
fn wrong_vrid_is_discarded() {
    assert_eq!(
        decode_modified(&codec(Version::V3), |message| message[1] = 52),
        Err(Discard::Vrid(52))
    );
}

/// RFC 9568 5.2.5.
#[test]
fn empty_address_list_is_discarded() {
    for codec in [codec(Version::V3), ipv6_codec()] {
        let empty = decode_modified(&codec, |message| {
            message.truncate(8);
            message[3] = 0;
        });
        assert_eq!(empty, Err(Discard::Empty));
    }
}

/// RFC 9568 7.1; RFC 3768 7.1.
#[test]
fn truncated_advert_is_discarded() {
    for codec in [codec(Version::V3), codec(Version::V2), ipv6_codec()] {
        let (source, destination) = endpoints(&codec);
        let whole = codec.encode(150, source, destination);
        for length in 0..whole.len() {
            let result = codec.decode(
                &whole[..length],
                &IpHeader {
                    source,
                    destination,
                    ttl: 255,
                },
            );
            assert_matches!(
                result,
                Err(Discard::Short(_) | Discard::Length { .. }),
                "{length} bytes: {result:?}"
            );
        }
    }
}

/// RFC 9568 5.2.8, 7.1; RFC 3768 5.3.8, 7.1.
#[test]
fn wrong_checksum_is_discarded() {
    for codec in [codec(Version::V3), codec(Version::V2), ipv6_codec()] {
        let (source, destination) = endpoints(&codec);
        let valid = codec.encode(150, source, destination);
        for at in 2..valid.len() {
            // A corrupt address count is reported as a length error.
            if at != 3 {
                let mut corrupt = valid.clone();
                corrupt[at] ^= 0x10;
                let result = codec.decode(
                    &corrupt,
                    &IpHeader {
                        source,
                        destination,
                        ttl: 255,
                    },
                );
                assert_eq!(result, Err(Discard::Checksum), "byte {at}");
            }
        }
    }
}

/// RFC 9568 5.2.6.
#[test]
fn reserved_bits_are_sent_as_zero_and_ignored() {
    let (source, destination) = endpoints(&codec(Version::V3));
    let longest = AdvertCodec {
        interval: Duration::from_millis(40_950),
        ..codec(Version::V3)
    };
    assert_eq!(longest.encode(150, source, destination)[4..6], [0x0f, 0xff]);
    let reserved = decode_modified(&codec(Version::V3), |message| message[4] |= 0xf0).unwrap();
    assert_eq!(reserved.interval, SECOND);
}

/// RFC 9568 5.2.8.
#[test]
fn ipv4_checksum_covers_only_message() {
    let (source, destination) = endpoints(&codec(Version::V3));
    assert_eq!(
        checksum::plain(&codec(Version::V3).encode(150, source, destination)),
        0
    );
}

/// RFC 9568 5.2.8.
#[test]
fn ipv6_checksum_covers_pseudo_header() {
    let (source, destination) = endpoints(&ipv6_codec());
    let message = ipv6_codec().encode(150, source, destination);
    assert_ne!(checksum::plain(&message), 0);
    assert_eq!(
        checksum::verify(&message, source, destination),
        Some(ChecksumMode::Pseudo)
    );
}

/// RFC 3768 5.3.6, 7.1.
#[test]
fn wrong_authentication_type_is_discarded() {
    for kind in [1, 2, 255] {
        assert_eq!(
            decode_modified(&codec(Version::V2), |message| message[4] = kind),
            Err(Discard::AuthType(kind))
        );
    }
    let pass = AdvertCodec {
        auth: Auth::Pass(Password::truncated("x")),
        ..codec(Version::V2)
    };
    assert_eq!(
        decode_modified(&pass, |message| message[4] = 0),
        Err(Discard::AuthType(0))
    );
}

/// RFC 3768 5.3.10.
#[test]
fn authentication_data_is_sent_as_zero_and_ignored() {
    let (source, destination) = endpoints(&codec(Version::V2));
    let message = codec(Version::V2).encode(150, source, destination);
    assert_eq!((message.len(), &message[12..]), (20, &[0; 8][..]));
    assert!(decode_modified(&codec(Version::V2), |message| message[12..].fill(7)).is_ok());
}

/// RFC 9568 5.2, 7.2; RFC 3768 5.3, 7.2.
#[test]
fn encoder_fills_every_field() {
    let (source, destination) = endpoints(&codec(Version::V3));
    let addresses = vec![ip(100), ip(7)];
    let version_3 = AdvertCodec {
        interval: SECOND * 5 / 2,
        addresses: addresses.clone(),
        ..codec(Version::V3)
    };
    let message = version_3.encode(150, source, destination);
    assert_eq!(
        message[..6],
        [0x31, 51, 150, 2, 0, 250],
        "version and type, VRID, priority, count, centiseconds"
    );
    assert_eq!(
        message[8..],
        [192, 0, 2, 100, 192, 0, 2, 7],
        "in the order of the configuration"
    );
    let version_2 = AdvertCodec {
        interval: SECOND * 3,
        addresses,
        ..codec(Version::V2)
    };
    let message = version_2.encode(255, source, destination);
    assert_eq!(
        message[..6],
        [0x21, 51, 255, 2, 0, 3],
        "version and type, VRID, priority, count, no authentication, seconds"
    );
    assert_eq!(message[8..16], [192, 0, 2, 100, 192, 0, 2, 7]);
    let (source, destination) = endpoints(&ipv6_codec());
    let message = ipv6_codec().encode(1, source, destination);
    assert_eq!(
        (message[3], &message[8..10], message[23]),
        (1, &[0xfe, 0x80][..], 0)
    );
}

/// RFC 3768 7.1.
#[test]
fn wrong_v2_interval_is_discarded() {
    assert_eq!(
        decode_modified(&codec(Version::V2), |message| message[5] = 2),
        Err(Discard::Interval(2 * SECOND))
    );
}

/// RFC 9568 6.4.2.
#[test]
fn v3_backup_adopts_master_interval() {
    let mut router = router(100, Version::V3);
    router.handle(at(1_000), advert(150, 1, 2 * SECOND));
    assert_eq!(
        at(1_000).until(router.next_deadline().unwrap()),
        Duration::from_micros(7_218_750)
    );
}

/// RFC 9568 7.1.
#[test]
fn different_address_list_is_accepted() {
    let local = AdvertCodec {
        addresses: vec![ip(100), ip(7)],
        ..codec(Version::V3)
    };
    let other = decode_modified(&local, |message| message[11] = 101).unwrap();
    assert!(!local.has_same_addresses(&other));
}

/// A router with priority 255, at ip(50).
fn owner() -> Router {
    Router::new(parameters(255, Version::V3))
}

/// RFC 9568 6.4.1; RFC 3768 6.4.1.
#[test]
fn owner_starts_as_master() {
    let mut owner = owner();
    assert_eq!(
        owner.handle(at(0), Event::Start { resumed: false }),
        [Action::RequestLease]
    );
    assert_eq!(
        owner.handle(at(0), Event::Granted),
        [Action::SendAdvert, Action::Announce(5)]
    );
}

/// RFC 9568 6.4.1; RFC 3768 6.4.1.
#[test]
fn non_owner_starts_as_backup() {
    let router = router(100, Version::V3);
    assert_matches!(router.state(), State::Backup { .. });
    assert_eq!(
        router.next_deadline(),
        Some(at(0) + Duration::from_micros(3_609_375))
    );
}

/// RFC 9568 6.4.2; RFC 3768 6.4.2.
#[test]
fn backup_takes_over_on_timeout() {
    let mut router = router(100, Version::V3);
    assert_eq!(router.handle(at(3_609), Event::Tick), []);
    assert_eq!(
        router.handle(at(3_610), Event::Tick),
        [Action::RequestLease]
    );
    assert_eq!(
        router.handle(at(3_610), Event::Granted),
        [Action::SendAdvert, Action::Announce(5)]
    );
}

/// RFC 9568 6.4.2; RFC 3768 6.4.2.
#[test]
fn priority_zero_sets_timer_to_skew_time() {
    let mut router = router(100, Version::V3);
    router.handle(at(1_000), advert(0, 1, SECOND));
    assert_eq!(
        at(1_000).until(router.next_deadline().unwrap()),
        Duration::from_micros(609_375)
    );
}

/// RFC 9568 6.4.2; RFC 3768 6.4.2.
#[test]
fn equal_or_higher_priority_restarts_timer() {
    for (priority, from) in [(100, 1), (100, 99), (101, 1), (255, 99)] {
        let mut router = router(100, Version::V3);
        router.handle(at(3_000), advert(priority, from, SECOND));
        assert_eq!(
            router.next_deadline(),
            Some(at(3_000) + Duration::from_micros(3_609_375)),
            "{priority}"
        );
    }
}

/// RFC 9568 6.4.2; RFC 3768 6.4.2.
#[test]
fn backup_discards_lower_priority() {
    let mut router = router(100, Version::V3);
    router.handle(at(3_000), advert(99, 99, SECOND));
    assert_eq!(
        router.next_deadline(),
        Some(at(0) + Duration::from_micros(3_609_375))
    );
}

/// RFC 9568 6.4.2; RFC 3768 6.4.2.
#[test]
fn any_priority_restarts_timer_without_preemption() {
    let mut router = Router::new(Parameters {
        preempt: false,
        ..parameters(100, Version::V3)
    });
    router.handle(at(0), Event::Start { resumed: false });
    router.handle(at(3_000), advert(1, 1, SECOND));
    assert_eq!(
        router.next_deadline(),
        Some(at(3_000) + Duration::from_micros(3_609_375))
    );
}

/// RFC 9568 6.4.2; RFC 3768 6.4.2.
#[test]
fn stopping_backup_sends_nothing() {
    let mut router = router(100, Version::V3);
    assert_eq!(router.handle(at(1_000), Event::Stop), []);
    assert_eq!(
        (router.state(), router.next_deadline()),
        (State::Init, None)
    );
}

/// RFC 9568 6.4.3; RFC 3768 6.4.3.
#[test]
fn master_advertises_periodically() {
    let mut master = master();
    for second in 5..9 {
        assert_eq!(master.next_deadline(), Some(at(second * 1_000)));
        assert_eq!(
            master.handle(at(second * 1_000), Event::Tick)[0],
            Action::SendAdvert
        );
    }
}

/// RFC 9568 6.4.3; RFC 3768 6.4.3.
#[test]
fn stopping_master_sends_priority_zero() {
    let mut master = master();
    assert_eq!(
        master.handle(at(4_500), Event::Stop).last(),
        Some(&Action::SendPriorityZero)
    );
    assert_eq!(master.status().state, State::Init);
}

/// RFC 9568 6.4.3; RFC 3768 6.4.3.
#[test]
fn master_responds_to_priority_zero() {
    let mut master = master();
    assert_eq!(
        master.handle(at(4_500), advert(0, 99, SECOND)),
        [Action::SendAdvert]
    );
    assert_eq!(
        master.next_deadline(),
        Some(at(5_500)),
        "the timer restarts"
    );
}

/// RFC 9568 6.4.3; RFC 3768 6.4.3.
#[test]
fn master_yields_to_higher_priority() {
    let mut master = master();
    assert_eq!(
        master.handle(at(4_500), advert(101, 1, SECOND)),
        [
            Action::SendAdvert,
            Action::WithdrawRequest,
            Action::ReleaseLease
        ]
    );
    assert_matches!(master.status().state, State::Backup { .. });
}

/// RFC 9568 6.4.3.
#[test]
fn yielding_master_adopts_sender_interval() {
    let mut master = master();
    master.handle(at(5_000), advert(101, 1, 2 * SECOND));
    assert_eq!(
        at(5_000).until(master.next_deadline().unwrap()),
        Duration::from_micros(7_218_750)
    );
}

/// RFC 9568 6.4.1, 6.4.3. Between two owners, the higher address wins.
#[test]
fn owner_yields_only_to_another_owner() {
    let mut owner = owner();
    owner.handle(at(0), Event::Start { resumed: false });
    owner.handle(at(0), Event::Granted);
    for (priority, from) in [(254, 99), (1, 1), (255, 49)] {
        owner.handle(at(9_000), advert(priority, from, SECOND));
        assert_matches!(
            owner.status().state,
            State::Master(_),
            "{priority} from {from}"
        );
    }
    assert_eq!(
        owner.handle(at(20_000), advert(255, 51, SECOND)),
        [
            Action::SendAdvert,
            Action::WithdrawRequest,
            Action::ReleaseLease
        ]
    );
}

/// RFC 9568 6.4.3; RFC 3768 6.4.3.
#[test]
fn master_yields_to_equal_priority_from_higher_address() {
    assert_eq!(
        master().handle(at(4_500), advert(100, 51, SECOND)),
        [
            Action::SendAdvert,
            Action::WithdrawRequest,
            Action::ReleaseLease
        ]
    );
}

/// RFC 9568 6.4.3.
#[test]
fn master_responds_to_equal_priority_from_lower_address() {
    assert_eq!(
        master().handle(at(4_500), advert(100, 49, SECOND)),
        [Action::SendAdvert, Action::Announce(5)]
    );
}

/// RFC 9568 6.4.3.
#[test]
fn master_responds_to_lower_priority() {
    assert_eq!(
        master().handle(at(4_500), advert(99, 99, SECOND)),
        [Action::SendAdvert, Action::Announce(5)]
    );
}
