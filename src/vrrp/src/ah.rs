//! The IPsec authentication header for VRRPv2 (RFC 2402, RFC 2338 section 5.3.6.3), compatible with
//! keepalived.
//!
//! ```text
//! | 112 | 4 | 0 0 | SPI: the source address | sequence number | HMAC-MD5-96, 12 bytes | VRRP |
//! ```
//!
//! All routers of a virtual router share one sequence: a new MASTER continues from the last number
//! that it received. After a start, any received number is accepted, because keepalived counts
//! from 1. Sent numbers start from the wall clock, so that peers do not mistake a restarted router
//! for a replay.

use super::advert::{Discard, IpHeader};
use super::protocol::{PROTOCOL, Password};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;
use subtle::ConstantTimeEq;

/// The IP protocol number.
pub const AH: u8 = 51;
const HEADER_LEN: usize = 24;
const DIGEST_LEN: usize = 12;
/// The header length in 32-bit words, minus two.
const PAYLOAD_LEN_FIELD: u8 = 4;
/// The position of the digest in the authentication header, which it ends.
const DIGEST_OFFSET: usize = HEADER_LEN - DIGEST_LEN;

const IP_HEADER_LEN: usize = 20;
/// The first byte of the IP header: version 4, and a length of five words.
const IP_VERSION_AND_LEN: u8 = 0x45;
/// The IP header bytes that the digest omits: type of service, flags, fragment offset and checksum.
const MUTABLE_IP_OFFSETS: [usize; 5] = [1, 6, 7, 10, 11];
const TTL_OFFSET: usize = 8;
/// DSCP CS6 (network control).
const TRAFFIC_CLASS: u8 = 0xc0;

/// Derives a sequence number that exceeds all those sent before a restart.
///
/// The result grows by four per second, which is faster than advertisements are sent. It saturates
/// in the year 2060.
pub fn initial_sequence(unix_time: Duration) -> u32 {
    const START_OF_2026: u64 = 1_767_225_600;
    const NUMBERS_PER_SECOND: u64 = 4;

    let seconds = unix_time.as_secs().saturating_sub(START_OF_2026);
    u32::try_from(seconds.saturating_mul(NUMBERS_PER_SECOND)).unwrap_or(u32::MAX)
}

/// Returns the message that follows the authentication header in `payload`, without verifying it.
pub fn unverified_message(payload: &[u8]) -> Option<&[u8]> {
    payload.get(HEADER_LEN..)
}

/// Signs and verifies the advertisements of one virtual router.
#[derive(Clone, Debug)]
pub struct AhAuthenticator {
    key: Password,
    /// The highest sequence number sent or received.
    last_sequence: u32,
    /// Sent sequence numbers are above this value.
    initial_sequence: u32,
}

impl AhAuthenticator {
    /// Creates an authenticator that sends sequence numbers above `initial_sequence`.
    pub fn new(key: Password, initial_sequence: u32) -> Self {
        Self {
            key,
            last_sequence: 0,
            initial_sequence,
        }
    }

    /// Builds a signed IPv4 packet around `message`. The kernel fills in the IP header checksum.
    pub fn sign(
        &mut self,
        source: Ipv4Addr,
        destination: Ipv4Addr,
        ttl: u8,
        message: &[u8],
    ) -> Vec<u8> {
        // The sequence number must not wrap (RFC 2402 section 3.3.2).
        self.last_sequence = self
            .last_sequence
            .max(self.initial_sequence)
            .saturating_add(1);
        let sequence = self.last_sequence.to_be_bytes();

        let total_len = u16::try_from(IP_HEADER_LEN + HEADER_LEN + message.len())
            .unwrap_or(u16::MAX)
            .to_be_bytes();
        // The digest covers the IP identification, so avoid zero, which the kernel would replace.
        let identification = match [sequence[2], sequence[3]] {
            [0, 0] => [0xff, 0xff],
            other => other,
        };

        // The IPv4 header.
        let mut packet = vec![IP_VERSION_AND_LEN, TRAFFIC_CLASS];
        packet.extend(total_len);
        packet.extend(identification);
        packet.extend([0, 0]); // Flags and fragment offset
        packet.extend([ttl, AH]);
        packet.extend([0, 0]); // Header checksum
        packet.extend(source.octets());
        packet.extend(destination.octets());

        // The authentication header, and the message.
        packet.extend([PROTOCOL, PAYLOAD_LEN_FIELD, 0, 0]);
        packet.extend(source.octets());
        packet.extend(sequence);
        packet.extend([0; DIGEST_LEN]);
        packet.extend(message);

        let (ip, payload) = packet.split_at(IP_HEADER_LEN);
        let digest = self.digest(ip, payload, destination.into());
        let offset = IP_HEADER_LEN + DIGEST_OFFSET;
        packet[offset..offset + DIGEST_LEN].copy_from_slice(&digest);

        packet
    }

    /// Verifies the digest and sequence number, and returns the VRRP message.
    ///
    /// `ip` is the raw IPv4 header, and `header` has its parsed fields.
    pub fn verify<'a>(
        &mut self,
        ip: &[u8],
        payload: &'a [u8],
        header: &IpHeader,
    ) -> Result<&'a [u8], Discard> {
        let (ah, message) = payload
            .split_first_chunk::<HEADER_LEN>()
            .ok_or(Discard::Short(payload.len()))?;
        let [next_protocol, length_field, _, _, rest @ ..] = *ah;
        let [i0, i1, i2, i3, s0, s1, s2, s3, digest @ ..] = rest;
        let spi = IpAddr::from([i0, i1, i2, i3]);
        if next_protocol != PROTOCOL
            || length_field != PAYLOAD_LEN_FIELD
            || spi != header.source
            || ip.len() < IP_HEADER_LEN
        {
            return Err(Discard::AuthHeader);
        }

        let expected = self.digest(ip, payload, header.destination);
        if !bool::from(expected.ct_eq(&digest)) {
            return Err(Discard::Digest);
        }

        let sequence = u32::from_be_bytes([s0, s1, s2, s3]);
        if sequence <= self.last_sequence {
            return Err(Discard::Replay(sequence));
        }

        self.last_sequence = sequence;
        Ok(message)
    }

    /// Computes HMAC-MD5-96 (RFC 2403) with the digest and the mutable IP fields set to zero.
    /// keepalived treats the TTL as mutable only for unicast.
    fn digest(&self, ip: &[u8], payload: &[u8], destination: IpAddr) -> [u8; DIGEST_LEN] {
        let mut packet = ip.to_vec();
        for offset in MUTABLE_IP_OFFSETS {
            packet[offset] = 0;
        }
        if !destination.is_multicast() {
            packet[TTL_OFFSET] = 0;
        }

        packet.extend(&payload[..DIGEST_OFFSET]);
        packet.extend([0; DIGEST_LEN]);
        packet.extend(&payload[HEADER_LEN..]);

        let mut digest = [0; DIGEST_LEN];
        digest.copy_from_slice(&hmac_md5(&self.key, &packet)[..DIGEST_LEN]);
        digest
    }
}

/// Computes HMAC (RFC 2104) with MD5.
fn hmac_md5(key: &Password, data: &[u8]) -> [u8; 16] {
    const BLOCK_LEN: usize = 64;
    const INNER_PAD: u8 = 0x36;
    const OUTER_PAD: u8 = 0x5c;

    let keyed_hash = |pad: u8, text: &[u8]| {
        let mut block = [pad; BLOCK_LEN];
        for (slot, byte) in block.iter_mut().zip(key.bytes()) {
            *slot ^= byte;
        }
        md5::compute([&block[..], text].concat()).0
    };

    let inner = keyed_hash(INNER_PAD, data);
    keyed_hash(OUTER_PAD, &inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    const GROUP: Ipv4Addr = super::super::MULTICAST_V4;
    const HEADER: IpHeader = IpHeader {
        source: IpAddr::V4(SOURCE),
        destination: IpAddr::V4(GROUP),
        ttl: 255,
    };
    const MESSAGE: &str = "213364020201f3fec0000264c00002650000000000000000";

    /// IP and authentication headers captured from keepalived 2.2.7 with the password "s3cr".
    const CAPTURED: [(&str, &str); 2] = [
        (
            "45c0004400010000ff3318b2c0000201e0000012",
            "70040000c000020100000001d393596f363fad97abfb3d8b",
        ),
        (
            "45c0004400020000ff3318b1c0000201e0000012",
            "70040000c000020100000002e61e8011723ad2dcb5d7d18c",
        ),
    ];

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len())
            .step_by(2)
            .map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap())
            .collect()
    }

    fn authenticator() -> AhAuthenticator {
        AhAuthenticator::new(Password::truncated("s3cr"), 0)
    }

    #[test]
    fn headers_match_keepalived_captures() {
        let (mut signer, mut verifier, message) =
            (authenticator(), authenticator(), bytes(MESSAGE));
        for (ip, ah) in CAPTURED {
            let (mut ip, payload) = (bytes(ip), [bytes(ah), message.clone()].concat());
            assert_eq!(verifier.verify(&ip, &payload, &HEADER), Ok(&message[..]));
            assert_eq!(unverified_message(&payload), Some(&message[..]));
            ip[10..12].fill(0); // The kernel fills in the checksum.
            assert_eq!(
                signer.sign(SOURCE, GROUP, 255, &message),
                [ip, payload].concat()
            );
        }
    }

    #[test]
    fn replay_is_rejected_and_new_master_continues_sequence() {
        let (mut router, message) = (authenticator(), bytes(MESSAGE));
        let packets = CAPTURED.map(|(ip, ah)| (bytes(ip), [bytes(ah), message.clone()].concat()));
        for (index, accepted) in [(1, true), (1, false), (0, false)] {
            let (ip, payload) = &packets[index];
            assert_eq!(router.verify(ip, payload, &HEADER).is_ok(), accepted);
            assert_eq!(router.last_sequence, 2);
        }
        assert_eq!(
            router.verify(&packets[0].0, &packets[0].1, &HEADER),
            Err(Discard::Replay(1))
        );
        assert_eq!(
            router.verify(&packets[1].0, &packets[1].1, &HEADER),
            Err(Discard::Replay(2))
        );
        let next = router.sign(SOURCE, GROUP, 255, &message);
        assert_eq!(next[28..32], [0, 0, 0, 3]);
    }

    #[test]
    fn initial_sequence_applies_only_to_sending() {
        let (mut router, message) = (
            AhAuthenticator::new(Password::truncated("s3cr"), 1_800_000_000),
            bytes(MESSAGE),
        );
        for (ip, ah) in CAPTURED {
            assert_eq!(
                router.verify(&bytes(ip), &[bytes(ah), message.clone()].concat(), &HEADER),
                Ok(&message[..])
            );
        }
        let next = router.sign(SOURCE, GROUP, 255, &message);
        assert_eq!(next[28..32], 1_800_000_001u32.to_be_bytes());
    }

    #[test]
    fn modified_or_truncated_packet_is_rejected() {
        let (ip, payload) = (
            bytes(CAPTURED[0].0),
            [bytes(CAPTURED[0].1), bytes(MESSAGE)].concat(),
        );
        let verify = |ip: &[u8], payload: &[u8]| {
            authenticator()
                .verify(ip, payload, &HEADER)
                .map(<[u8]>::len)
        };
        assert_eq!(verify(&ip, &payload), Ok(24));
        for offset in 0..payload.len() {
            let mut changed = payload.clone();
            changed[offset] ^= 1;
            let expected = match offset {
                0 | 1 | 4..8 => Discard::AuthHeader,
                _ => Discard::Digest,
            };
            assert_eq!(verify(&ip, &changed), Err(expected), "byte {offset}");
        }
        for (offset, covered) in [
            (1, false),
            (2, true),
            (5, true),
            (6, false),
            (8, true),
            (11, false),
            (15, true),
            (19, true),
        ] {
            let mut changed = ip.clone();
            changed[offset] ^= 1;
            assert_eq!(
                verify(&changed, &payload).is_err(),
                covered,
                "byte {offset} of the IP header"
            );
        }
        for length in 0..HEADER_LEN {
            assert_eq!(verify(&ip, &payload[..length]), Err(Discard::Short(length)));
        }
        assert_eq!(
            AhAuthenticator::new(Password::truncated("other"), 0).verify(&ip, &payload, &HEADER),
            Err(Discard::Digest)
        );
    }

    #[test]
    fn unicast_ttl_is_not_authenticated() {
        let peer = Ipv4Addr::new(192, 0, 2, 7);
        let header = IpHeader {
            destination: IpAddr::V4(peer),
            ..HEADER
        };
        let mut packet = authenticator().sign(SOURCE, peer, 255, &bytes(MESSAGE));
        packet[8] = 60;
        assert_eq!(
            authenticator().verify(&packet[..20], &packet[20..], &header),
            Ok(&bytes(MESSAGE)[..])
        );
    }

    #[test]
    fn ip_identification_is_never_zero() {
        let mut router = AhAuthenticator::new(Password::truncated("s3cr"), 0x0001_fffe);
        let ids: Vec<_> = (0..3)
            .map(|_| router.sign(SOURCE, GROUP, 255, &[])[4..6].to_vec())
            .collect();
        assert_eq!(ids, [[0xff, 0xff], [0xff, 0xff], [0, 1]]);
    }
}
