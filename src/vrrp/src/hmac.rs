//! keepalived's `auth_hmac` trailer, in the format of keepalived 2.4.2 and later.
//!
//! ```text
//! advert | 1 | key id | 0 0 | seconds, 4 bytes | 1/65536 s, 2 | counter, 2 | HMAC-SHA-256, the first 16 bytes |
//! ```
//!
//! The HMAC covers the address family, version, VRID, source address, advertisement and trailer,
//! with the checksum and digest set to zero. The VRRP checksum includes the trailer only for IPv6.
//!
//! The seconds, fraction and counter form a 64-bit sequence number that follows the wall clock. A
//! receiver rejects numbers that do not increase or that lie outside its time window.

use super::advert::{AUTH_DATA_LEN, Discard, HEADER_LEN, IpHeader};
use super::checksum::{self, CHECKSUM_FIELD, ChecksumMode};
use ring::hmac::{self, Context, HMAC_SHA256};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;
use subtle::ConstantTimeEq;

/// The permitted key lengths in bytes.
pub const KEY_LEN: RangeInclusive<usize> = 32..=64;
const TRAILER_TYPE: u8 = 1;
/// The length of the trailer without its digest.
const PREFIX_LEN: usize = 12;
const DIGEST_LEN: usize = 16;
const TRAILER_LEN: usize = PREFIX_LEN + DIGEST_LEN;
const CHECKSUM_LEN: usize = CHECKSUM_FIELD.end - CHECKSUM_FIELD.start;
/// The version is the upper half of an advertisement's first byte.
const VERSION_SHIFT: u32 = 4;
const IPV4_LEN: usize = 4;
const IPV6_LEN: usize = 16;
/// The size of the replay table. Only authenticated senders are entered.
const MAX_SENDERS: usize = 16;

// The layout of a sequence number: 32 bits of seconds, 16 of fraction and 16 of counter.
const SECONDS_SHIFT: u32 = 32;
const FRACTION_SHIFT: u32 = 16;
const FRACTIONS_PER_SECOND: u64 = 1 << 16;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A secret key with a length in [`KEY_LEN`].
#[derive(Clone, PartialEq, Eq)]
pub struct Key(pub Vec<u8>);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// The three steps of enabling authentication on a running LAN.
///
/// A received trailer is verified in every mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Sends and accepts unsigned advertisements.
    ReceiveOnly,
    /// Signs advertisements, and accepts unsigned ones.
    Permissive,
    /// Signs advertisements, and rejects unsigned ones.
    Enforce,
}

/// The HMAC configuration of a virtual router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The accepted keys by id, 1 to 255. Not empty.
    pub keys: BTreeMap<u8, Key>,
    /// The id of the signing key.
    pub active: u8,
    /// Whether trailers are sent and required.
    pub mode: Mode,
    /// The maximum clock offset of a sender, in whole seconds. With `None`, sequence numbers only
    /// have to increase.
    pub window: Option<Duration>,
}

/// The wall clock as a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamp(u64);

impl Timestamp {
    /// Converts a time since the Unix epoch.
    pub fn at(time: Duration) -> Self {
        let fraction = u64::from(time.subsec_nanos()) * FRACTIONS_PER_SECOND / NANOS_PER_SECOND;
        Self(time.as_secs() << SECONDS_SHIFT | fraction << FRACTION_SHIFT)
    }
}

/// The fields of a received trailer.
struct Trailer {
    key_id: u8,
    sequence: u64,
    digest: [u8; DIGEST_LEN],
}

impl Trailer {
    /// Fails if the type is unknown or the reserved bytes are not zero.
    fn parse(bytes: &[u8; TRAILER_LEN]) -> Result<Self, Discard> {
        let [TRAILER_TYPE, key_id, 0, 0, rest @ ..] = *bytes else {
            return Err(Discard::AuthHeader);
        };
        let [s0, s1, s2, s3, s4, s5, s6, s7, digest @ ..] = rest;

        Ok(Self {
            key_id,
            sequence: u64::from_be_bytes([s0, s1, s2, s3, s4, s5, s6, s7]),
            digest,
        })
    }
}

/// The last sequence number that was accepted from one sender.
#[derive(Clone, Copy, Debug)]
struct ReplayEntry {
    sequence: u64,
    /// The value of [`HmacAuthenticator::accepted`] at the last update. A full table evicts the
    /// entry with the lowest value.
    recency: u64,
}

/// Signs and verifies the advertisements of one virtual router.
#[derive(Clone, Debug)]
pub struct HmacAuthenticator {
    settings: Settings,
    /// The sequence number of the last signed advertisement.
    last_sent: Option<u64>,
    /// The replay table, by source address.
    senders: BTreeMap<IpAddr, ReplayEntry>,
    /// The number of signed advertisements accepted so far.
    accepted: u64,
}

impl HmacAuthenticator {
    /// Creates an authenticator with an empty replay table.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            last_sent: None,
            senders: BTreeMap::new(),
            accepted: 0,
        }
    }

    /// Replaces the settings, keeping all sequence numbers.
    pub fn reconfigure(&mut self, settings: Settings) {
        self.settings = settings;
    }

    /// Appends the trailer to `advert`, unless the mode is [`Mode::ReceiveOnly`].
    pub fn sign(
        &mut self,
        now: Timestamp,
        advert: Vec<u8>,
        source: IpAddr,
        destination: IpAddr,
    ) -> Vec<u8> {
        if self.settings.mode == Mode::ReceiveOnly {
            return advert;
        }
        let Some(key) = self.settings.keys.get(&self.settings.active).cloned() else {
            return advert;
        };

        let sequence = self.next_sequence(now);
        let mut message = advert;
        message.extend([TRAILER_TYPE, self.settings.active, 0, 0]);
        message.extend(sequence.to_be_bytes());

        let digest = digest(&key, source, &message);
        message.extend(digest);
        if source.is_ipv6() {
            checksum::update(ChecksumMode::Pseudo, &mut message, source, destination);
        }

        message
    }

    /// Returns the sequence number to send: the clock, or the previous number plus one if the clock
    /// has not advanced past it.
    fn next_sequence(&mut self, Timestamp(now): Timestamp) -> u64 {
        let next = match self.last_sent {
            // Also follow a large backward step of the clock, or receivers would reject the number.
            Some(last_sent)
                if is_after(now, last_sent) || self.is_outside_window(now, last_sent) =>
            {
                now
            }
            Some(last_sent) => last_sent.wrapping_add(1),
            None => now,
        };

        self.last_sent = Some(next);
        next
    }

    /// Verifies the trailer and returns the advertisement without it.
    pub fn verify<'a>(
        &mut self,
        now: Timestamp,
        message: &'a [u8],
        header: &IpHeader,
    ) -> Result<Cow<'a, [u8]>, Discard> {
        let Some((advert, trailer)) = split_trailer(message, header.source) else {
            return match self.settings.mode {
                Mode::Enforce => Err(Discard::Unsigned),
                Mode::ReceiveOnly | Mode::Permissive => Ok(Cow::Borrowed(message)),
            };
        };

        let Trailer {
            key_id,
            sequence,
            digest: received,
        } = Trailer::parse(trailer)?;

        // Check the window first, because the digest is more expensive.
        if self.is_outside_window(now.0, sequence) {
            return Err(Discard::Clock(age_in_seconds(now.0, sequence)));
        }

        let key = self
            .settings
            .keys
            .get(&key_id)
            .ok_or(Discard::Key(key_id))?;
        let expected = digest(key, header.source, &message[..advert.len() + PREFIX_LEN]);
        if !bool::from(expected.ct_eq(&received)) {
            return Err(Discard::Digest);
        }

        if header.source.is_ipv6()
            && checksum::verify(message, header.source, header.destination).is_none()
        {
            return Err(Discard::Checksum);
        }
        self.check_replay(now, header.source, sequence)?;

        let mut advert = Cow::Borrowed(advert);
        if header.source.is_ipv6() {
            // The received checksum includes the trailer.
            checksum::update(
                ChecksumMode::Pseudo,
                advert.to_mut().as_mut_slice(),
                header.source,
                header.destination,
            );
        }

        Ok(advert)
    }

    /// Checks that `sequence` is later than the last one from `source`, and records it.
    fn check_replay(
        &mut self,
        now: Timestamp,
        source: IpAddr,
        sequence: u64,
    ) -> Result<(), Discard> {
        // An entry outside the window is ignored, so that a sender is accepted again once its clock
        // has been corrected.
        if let Some(last) = self.senders.get(&source)
            && !self.is_outside_window(now.0, last.sequence)
            && !is_after(sequence, last.sequence)
        {
            return Err(Discard::Replay(seconds(sequence)));
        }

        self.accepted += 1;
        let entry = ReplayEntry {
            sequence,
            recency: self.accepted,
        };
        self.senders.insert(source, entry);

        if self.senders.len() > MAX_SENDERS
            && let Some((&oldest, _)) = self.senders.iter().min_by_key(|(_, entry)| entry.recency)
        {
            self.senders.remove(&oldest);
        }

        Ok(())
    }

    /// Whether the time in `sequence` differs from `now` by more than [`Settings::window`].
    fn is_outside_window(&self, now: u64, sequence: u64) -> bool {
        let offset = age_in_seconds(now, sequence).unsigned_abs();
        self.settings
            .window
            .is_some_and(|window| u64::from(offset) > window.as_secs())
    }
}

/// Splits `message` into the advertisement and the trailer. Returns `None` unless exactly one
/// trailer follows the advertisement.
fn split_trailer(message: &[u8], source: IpAddr) -> Option<(&[u8], &[u8; TRAILER_LEN])> {
    let [version_and_type, _, _, count, ..] = message else {
        return None;
    };

    let address_len = if source.is_ipv6() { IPV6_LEN } else { IPV4_LEN };
    let is_v2 = version_and_type >> VERSION_SHIFT == 2;
    let auth_len = if is_v2 { AUTH_DATA_LEN } else { 0 };
    let advert_len = HEADER_LEN + address_len * usize::from(*count) + auth_len;

    let (advert, trailer) = message.split_at_checked(advert_len)?;
    Some((advert, trailer.try_into().ok()?))
}

/// Computes the truncated HMAC. `message` ends just before the digest field.
fn digest(Key(key): &Key, source: IpAddr, message: &[u8]) -> [u8; DIGEST_LEN] {
    let ip_version = if source.is_ipv4() { 4 } else { 6 };
    let vrrp_version = message[0] >> VERSION_SHIFT;
    let vrid = message[1];

    // keepalived's pseudo-header consists of these two parts.
    let identifiers = [ip_version, vrrp_version, vrid, 0];
    let mut padded_source = [0; IPV6_LEN];
    match source {
        IpAddr::V4(source) => padded_source[..IPV4_LEN].copy_from_slice(&source.octets()),
        IpAddr::V6(source) => padded_source = source.octets(),
    }

    let mut context = Context::with_key(&hmac::Key::new(HMAC_SHA256, key));
    for part in [
        &identifiers[..],
        &padded_source[..],
        &message[..CHECKSUM_FIELD.start],
        &[0; CHECKSUM_LEN],
        &message[HEADER_LEN..],
        &[0; DIGEST_LEN],
    ] {
        context.update(part);
    }

    let mut digest = [0; DIGEST_LEN];
    digest.copy_from_slice(&context.sign().as_ref()[..DIGEST_LEN]);
    digest
}

/// Returns how long before `now` the `sequence` was generated. Negative if it is in the future.
fn age_in_seconds(now: u64, sequence: u64) -> i32 {
    seconds(now).wrapping_sub(seconds(sequence)).cast_signed()
}

/// Whether `one` is later than `other` in serial number arithmetic (RFC 1982).
fn is_after(one: u64, other: u64) -> bool {
    one.wrapping_sub(other).cast_signed() > 0
}

fn seconds(sequence: u64) -> u32 {
    u32::try_from(sequence >> SECONDS_SHIFT).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::TTL;
    use super::*;
    use std::net::Ipv4Addr;

    const SOURCE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const HEADER_V4: IpHeader = IpHeader {
        source: SOURCE,
        destination: IpAddr::V4(super::super::MULTICAST_V4),
        ttl: TTL,
    };
    /// Captured from keepalived 2.4.3, versions 3 and 2, with the key 00 01 .. 1f and the id 1.
    const CAPTURED: [&str; 2] = [
        "31336401003205a4c0000264010100006b01f66c836800002a5bb445ec41a4932196df5ab1044dbc",
        "213364010001b865c00002640000000000000000010100006b01f66f092400004fbc8298c4448ec2d7c1d7ce7112c55c",
    ];
    /// Computed with Python's hmac module and key 2: from 192.0.2.1, and from fe80::1 to ff02::12.
    const REFERENCE_V4: &str =
        "3133c80100644402c0000264010200006800000080000007c78d874c9265ec8c197ad9b024aff6e3";
    const REFERENCE_V6: &str = "313364010064756afe800000000000000000000000000100010200006800000080000007\
                          229dde00712e78158d7b75ce0ef71214";

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len())
            .step_by(2)
            .map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap())
            .collect()
    }

    fn settings(active: u8, mode: Mode, window: Option<u64>) -> Settings {
        let second = b"a key of forty bytes, in plain ASCII....".to_vec();
        let keys = BTreeMap::from([(1, Key((0..32).collect())), (2, Key(second))]);
        Settings {
            keys,
            active,
            mode,
            window: window.map(Duration::from_secs),
        }
    }

    fn authenticator(active: u8) -> HmacAuthenticator {
        HmacAuthenticator::new(settings(active, Mode::Enforce, None))
    }

    fn header_v6() -> IpHeader {
        let [source, destination] = ["fe80::1", "ff02::12"].map(|address| address.parse().unwrap());
        IpHeader {
            source,
            destination,
            ttl: TTL,
        }
    }

    fn sequence(message: &[u8]) -> u64 {
        let at = message.len() - TRAILER_LEN + 4;
        u64::from_be_bytes(message[at..at + 8].try_into().unwrap())
    }

    #[test]
    fn signatures_match_reference_vectors() {
        for (hex, active, header, length) in [
            (CAPTURED[0], 1, HEADER_V4, 12),
            (CAPTURED[1], 1, HEADER_V4, 20),
            (REFERENCE_V4, 2, HEADER_V4, 12),
            (REFERENCE_V6, 2, header_v6(), 24),
        ] {
            let message = bytes(hex);
            let advert = authenticator(active)
                .verify(Timestamp(0), &message, &header)
                .map(Cow::into_owned)
                .unwrap();
            assert_eq!(
                (advert.len(), &advert[..6], &advert[8..]),
                (length, &message[..6], &message[8..length])
            );
            if header.source.is_ipv6() {
                let form = checksum::verify(&advert, header.source, header.destination);
                assert_eq!(
                    form,
                    Some(ChecksumMode::Pseudo),
                    "the checksum must exclude the removed trailer"
                );
            }
            let now = Timestamp(sequence(&message));
            let signed = authenticator(active).sign(now, advert, header.source, header.destination);
            assert_eq!(signed, message);
        }
    }

    #[test]
    fn modified_or_truncated_message_is_rejected() {
        for (hex, header) in [(CAPTURED[0], HEADER_V4), (REFERENCE_V6, header_v6())] {
            let message = bytes(hex);
            let trailer = message.len() - TRAILER_LEN;
            for at in 0..message.len() {
                let mut changed = message.clone();
                changed[at] ^= 0x11;
                let result = authenticator(1)
                    .verify(Timestamp(0), &changed, &header)
                    .map(Cow::into_owned);
                let expected = match at {
                    // The version and the address count determine where the trailer is expected.
                    0 | 3 => Discard::Unsigned,
                    6 | 7 if header.source.is_ipv6() => Discard::Checksum,
                    // The IPv4 checksum is verified later, by the decoder.
                    6 | 7 => {
                        assert!(result.is_ok());
                        continue;
                    }
                    _ if at == trailer || at == trailer + 2 || at == trailer + 3 => {
                        Discard::AuthHeader
                    }
                    _ if at == trailer + 1 => Discard::Key(message[at] ^ 0x11),
                    _ => Discard::Digest,
                };
                assert_eq!(result, Err(expected), "byte {at}");
            }
            let other_source = IpHeader {
                source: "192.0.2.2".parse().unwrap(),
                ..HEADER_V4
            };
            assert_eq!(
                authenticator(1).verify(Timestamp(0), &bytes(CAPTURED[0]), &other_source),
                Err(Discard::Digest)
            );
            for length in 0..message.len() {
                let result = authenticator(1).verify(Timestamp(0), &message[..length], &header);
                assert_eq!(result, Err(Discard::Unsigned), "{length} bytes");
            }
        }
    }

    #[test]
    fn mode_controls_signing_and_enforcement() {
        let advert = bytes(&CAPTURED[0][..24]);
        for (mode, signs, accepts_unsigned) in [
            (Mode::ReceiveOnly, false, true),
            (Mode::Permissive, true, true),
            (Mode::Enforce, true, false),
        ] {
            let mut authenticator = HmacAuthenticator::new(settings(1, mode, None));
            let sent = authenticator.sign(
                Timestamp(7),
                advert.clone(),
                HEADER_V4.source,
                HEADER_V4.destination,
            );
            assert_eq!(sent.len() > advert.len(), signs, "{mode:?}");
            assert_eq!(
                authenticator
                    .verify(Timestamp(7), &advert, &HEADER_V4)
                    .is_ok(),
                accepts_unsigned,
                "{mode:?}"
            );
            let mut forged = bytes(CAPTURED[0]);
            forged[2] = 255;
            assert_eq!(
                authenticator.verify(Timestamp(7), &forged, &HEADER_V4),
                Err(Discard::Digest),
                "{mode:?}"
            );
        }
    }

    #[test]
    fn sequence_increases_and_replays_are_rejected() {
        let advert = bytes(&CAPTURED[0][..24]);
        let (mut sender, mut receiver) = (authenticator(1), authenticator(1));
        let time = Timestamp::at(Duration::new(1_700_000_000, 500_000_000));
        assert_eq!(time.0, 1_700_000_000 << 32 | 0x8000_0000);
        let mut sign =
            |now| sender.sign(now, advert.clone(), HEADER_V4.source, HEADER_V4.destination);
        let (first, second, third) = (sign(time), sign(time), sign(Timestamp(time.0 - 9)));
        assert_eq!(
            [&first, &second, &third].map(|sent| sequence(sent)),
            [time.0, time.0 + 1, time.0 + 2]
        );
        for (message, fresh) in [
            (&second, true),
            (&second, false),
            (&first, false),
            (&third, true),
        ] {
            assert_eq!(receiver.verify(time, message, &HEADER_V4).is_ok(), fresh);
        }
        assert_eq!(
            receiver.verify(time, &third, &HEADER_V4),
            Err(Discard::Replay(1_700_000_000))
        );
    }

    #[test]
    fn timestamp_outside_window_is_rejected() {
        let advert = bytes(&CAPTURED[0][..24]);
        let at = |second: u64| Timestamp::at(Duration::from_secs(second));
        let windowed = || HmacAuthenticator::new(settings(1, Mode::Enforce, Some(5)));
        let (mut sender, mut receiver) = (windowed(), windowed());
        let message = sender.sign(
            at(1000),
            advert.clone(),
            HEADER_V4.source,
            HEADER_V4.destination,
        );
        assert_eq!(
            receiver.verify(at(1006), &message, &HEADER_V4),
            Err(Discard::Clock(6))
        );
        assert_eq!(
            receiver.verify(at(994), &message, &HEADER_V4),
            Err(Discard::Clock(-6))
        );
        assert!(receiver.verify(at(1005), &message, &HEADER_V4).is_ok());
        // The sender's clock steps back by more than the window.
        let message = sender.sign(at(900), advert, HEADER_V4.source, HEADER_V4.destination);
        assert_eq!(sequence(&message), at(900).0);
        assert!(receiver.verify(at(901), &message, &HEADER_V4).is_ok());
    }

    #[test]
    fn replay_table_evicts_least_recent_sender() {
        let advert = bytes(&CAPTURED[0][..24]);
        let (mut sender, mut receiver) = (authenticator(1), authenticator(1));
        for last in 1..=u8::try_from(MAX_SENDERS).unwrap() + 4 {
            let source = IpAddr::from([192, 0, 2, last]);
            let message = sender.sign(Timestamp(9), advert.clone(), source, HEADER_V4.destination);
            assert!(
                receiver
                    .verify(
                        Timestamp(9),
                        &message,
                        &IpHeader {
                            source,
                            ..HEADER_V4
                        }
                    )
                    .is_ok()
            );
        }
        assert_eq!(receiver.senders.len(), MAX_SENDERS);
        assert!(!receiver.senders.contains_key(&SOURCE));
    }
}
