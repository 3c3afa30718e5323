//! The control packet (RFC 5880 section 4.1), without authentication: 24 bytes.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The length of a packet without an authentication section.
pub const PACKET_LEN: usize = UNAUTHENTICATED_LEN as usize;
/// The `Length` field of a packet without an authentication section.
const UNAUTHENTICATED_LEN: u8 = 24;
/// The smallest valid `Length` field of a packet with an authentication section.
const MIN_AUTHENTICATED_LEN: u8 = 26;
const VERSION: u8 = 1;

// The first byte holds the version and the diagnostic.
const VERSION_SHIFT: u8 = 5;
const DIAGNOSTIC_MASK: u8 = 0x1f;

// The second byte holds the state and the flags.
const STATE_SHIFT: u8 = 6;
const POLL_FLAG: u8 = 0x20;
const FINAL_FLAG: u8 = 0x10;
const AUTHENTICATION_FLAG: u8 = 0x04;
const DEMAND_FLAG: u8 = 0x02;
const MULTIPOINT_FLAG: u8 = 0x01;

/// The state of a session at one end (RFC 5880 section 6.2).
#[derive(Clone, Copy, Debug, Display, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// Administratively disabled.
    AdminDown = 0,
    /// Failed or just created.
    #[default]
    Down = 1,
    /// Packets are received, but the remote system has not confirmed the other direction.
    Init = 2,
    /// Both directions work.
    Up = 3,
}

/// `Diag`: the reason for the last state change. Values above 8 are reserved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Diagnostic(pub u8);

impl Diagnostic {
    /// No Diagnostic.
    pub const NONE: Self = Self(0);
    /// Control Detection Time Expired.
    pub const EXPIRED: Self = Self(1);
    /// Neighbor Signaled Session Down.
    pub const NEIGHBOUR_DOWN: Self = Self(3);
    /// Administratively Down.
    pub const ADMIN_DOWN: Self = Self(7);

    /// The name of the code in RFC 5880 section 4.1.
    pub fn description(self) -> &'static str {
        match self.0 {
            0 => "no diagnostic",
            1 => "control detection time expired",
            2 => "echo function failed",
            3 => "neighbour signalled session down",
            4 => "forwarding plane reset",
            5 => "path down",
            6 => "concatenated path down",
            7 => "administratively down",
            8 => "reverse concatenated path down",
            _ => "a reserved diagnostic",
        }
    }
}

/// A control packet. Intervals are whole microseconds, up to 4294 s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Packet {
    /// The reason for the sender's last state change.
    pub diagnostic: Diagnostic,
    /// The sender's session state.
    pub state: State,
    /// The Poll bit, which requests a packet with the Final bit.
    pub poll: bool,
    /// The Final bit.
    pub is_final: bool,
    /// The Demand bit, which stops periodic packets to the sender while the session is Up.
    pub demand: bool,
    /// `Detect Mult`: the receiver's detection time in transmit intervals. Not 0.
    pub multiplier: u8,
    /// The sender's identifier for the session. Not 0.
    pub my_discriminator: u32,
    /// The receiver's identifier for the session, or 0 if unknown.
    pub your_discriminator: u32,
    /// `Desired Min TX Interval`.
    pub min_tx: Duration,
    /// `Required Min RX Interval`. Zero stops periodic packets to the sender.
    pub min_rx: Duration,
}

/// The reason for discarding a received packet (RFC 5880 section 6.8.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discard {
    /// The `Length` field is below the minimum or exceeds the datagram.
    Short,
    /// Not version 1.
    Version,
    /// `Detect Mult` is 0.
    Multiplier,
    /// `Multipoint` is set.
    Multipoint,
    /// `My Discriminator` is 0.
    MyDiscriminator,
    /// `Your Discriminator` is 0 in state Init or Up.
    YourDiscriminator,
    /// The packet uses authentication, which is not supported.
    Authenticated,
    /// No session matches the discriminator or the addresses.
    NoSession,
    /// The TTL shows more hops than the session allows (RFC 5881 section 5).
    Ttl,
}

impl Packet {
    /// Parses a UDP payload, ignoring trailing bytes.
    ///
    /// # Errors
    /// The first failed check of RFC 5880 section 6.8.6, among those that need no session.
    pub fn parse(bytes: &[u8]) -> Result<Self, Discard> {
        let [first, flags, multiplier, length, rest @ ..] = bytes else {
            return Err(Discard::Short);
        };
        if first >> VERSION_SHIFT != VERSION {
            return Err(Discard::Version);
        }

        let flag = |bit: u8| flags & bit != 0;
        let authenticated = flag(AUTHENTICATION_FLAG);
        let min_len = if authenticated {
            MIN_AUTHENTICATED_LEN
        } else {
            UNAUTHENTICATED_LEN
        };
        if *length < min_len || usize::from(*length) > bytes.len() {
            return Err(Discard::Short);
        }
        if *multiplier == 0 {
            return Err(Discard::Multiplier);
        }
        if flag(MULTIPOINT_FLAG) {
            return Err(Discard::Multipoint);
        }

        // `Required Min Echo RX Interval` is ignored, because the echo function is not supported.
        let (words, _) = rest.as_chunks::<4>();
        let [my_discriminator, your_discriminator, min_tx, min_rx, ..] = words else {
            return Err(Discard::Short);
        };

        let micros = |word: &[u8; 4]| Duration::from_micros(u32::from_be_bytes(*word).into());
        let packet = Self {
            diagnostic: Diagnostic(first & DIAGNOSTIC_MASK),
            state: match flags >> STATE_SHIFT {
                0 => State::AdminDown,
                1 => State::Down,
                2 => State::Init,
                _ => State::Up,
            },
            poll: flag(POLL_FLAG),
            is_final: flag(FINAL_FLAG),
            demand: flag(DEMAND_FLAG),
            multiplier: *multiplier,
            my_discriminator: u32::from_be_bytes(*my_discriminator),
            your_discriminator: u32::from_be_bytes(*your_discriminator),
            min_tx: micros(min_tx),
            min_rx: micros(min_rx),
        };

        if packet.my_discriminator == 0 {
            return Err(Discard::MyDiscriminator);
        }
        if packet.your_discriminator == 0 && matches!(packet.state, State::Init | State::Up) {
            return Err(Discard::YourDiscriminator);
        }
        if authenticated {
            return Err(Discard::Authenticated);
        }

        Ok(packet)
    }

    /// Encodes the packet. Intervals saturate at 4294 s.
    pub fn to_bytes(&self) -> [u8; PACKET_LEN] {
        let state = self.state as u8;
        let flag = |set: bool, bit: u8| if set { bit } else { 0 };
        let flags = state << STATE_SHIFT
            | flag(self.poll, POLL_FLAG)
            | flag(self.is_final, FINAL_FLAG)
            | flag(self.demand, DEMAND_FLAG);
        let version_and_diagnostic =
            (VERSION << VERSION_SHIFT) | (self.diagnostic.0 & DIAGNOSTIC_MASK);

        let micros = |interval: Duration| u32::try_from(interval.as_micros()).unwrap_or(u32::MAX);
        let words = [
            self.my_discriminator,
            self.your_discriminator,
            micros(self.min_tx),
            micros(self.min_rx),
        ];

        // The last word, `Required Min Echo RX Interval`, stays 0.
        let mut bytes = [0; PACKET_LEN];
        bytes[..4].copy_from_slice(&[
            version_and_diagnostic,
            flags,
            self.multiplier,
            UNAUTHENTICATED_LEN,
        ]);
        let (fields, _) = bytes[4..20].as_chunks_mut();
        for (field, word) in fields.iter_mut().zip(words) {
            *field = word.to_be_bytes();
        }

        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    // `DOWN` and `FINAL` were captured from keepalived 2.2.7, and `POLL` from FRR 8.4.4.
    const DOWN: [u8; PACKET_LEN] =
        *b"\x20\x40\x05\x18\x1a\x69\x02\xc1\0\0\0\0\x00\x0f\x42\x40\0\0\x27\x10\0\0\0\0";
    const FINAL: [u8; PACKET_LEN] =
        *b"\x20\xd0\x05\x18\x1a\x69\x02\xc1\x05\x27\x6a\x14\0\0\x27\x10\0\0\x27\x10\0\0\0\0";
    const POLL: [u8; PACKET_LEN] =
        *b"\x20\xe0\x03\x18\x05\x27\x6a\x14\x1a\x69\x02\xc1\0\x04\x93\xe0\0\x04\x93\xe0\0\0\xc3\x50";

    fn packet() -> Packet {
        Packet {
            diagnostic: Diagnostic::NONE,
            state: State::Down,
            poll: false,
            is_final: false,
            demand: false,
            multiplier: 5,
            my_discriminator: 0x1a69_02c1,
            your_discriminator: 0,
            min_tx: Duration::from_secs(1),
            min_rx: Duration::from_millis(10),
        }
    }

    #[test]
    fn packets_match_captures() {
        assert_eq!(Packet::parse(&DOWN), Ok(packet()));
        assert_eq!(packet().to_bytes(), DOWN);
        let interval = Duration::from_millis(10);
        let up = Packet {
            state: State::Up,
            your_discriminator: 0x0527_6a14,
            min_tx: interval,
            ..packet()
        };
        assert_eq!(
            Packet::parse(&FINAL),
            Ok(Packet {
                is_final: true,
                ..up
            })
        );
        assert_eq!(
            Packet {
                is_final: true,
                ..up
            }
            .to_bytes(),
            FINAL
        );
        let interval = Duration::from_millis(300);
        let frr = Packet {
            poll: true,
            multiplier: 3,
            my_discriminator: up.your_discriminator,
            your_discriminator: up.my_discriminator,
            min_tx: interval,
            min_rx: interval,
            ..up
        };
        assert_eq!(Packet::parse(&POLL), Ok(frr));
        // The echo interval is not preserved.
        assert_eq!(frr.to_bytes()[..20], POLL[..20]);
    }

    #[test]
    fn malformed_packets_are_discarded() {
        let parse_with = |offset: usize, byte: u8| {
            let mut bytes = DOWN;
            bytes[offset] = byte;
            Packet::parse(&bytes).map(drop)
        };
        assert_eq!(Packet::parse(&DOWN[..23]), Err(Discard::Short));
        assert_eq!(Packet::parse(&[]), Err(Discard::Short));
        assert_eq!(parse_with(0, 0x00), Err(Discard::Version));
        assert_eq!(parse_with(0, 0x40), Err(Discard::Version));
        assert_eq!(parse_with(1, 0x41), Err(Discard::Multipoint));
        assert_eq!(parse_with(1, 0x80), Err(Discard::YourDiscriminator), "Init");
        assert_eq!(parse_with(1, 0xc0), Err(Discard::YourDiscriminator), "Up");
        assert_eq!(parse_with(1, 0x00), Ok(()), "AdminDown");
        assert_eq!(
            parse_with(1, 0x44),
            Err(Discard::Short),
            "no room for the authentication section"
        );
        assert_eq!(parse_with(2, 0), Err(Discard::Multiplier));
        assert_eq!(parse_with(3, 23), Err(Discard::Short));
        assert_eq!(
            parse_with(3, 25),
            Err(Discard::Short),
            "the length exceeds the datagram"
        );
        let mut zero_discriminator = DOWN;
        zero_discriminator[4..8].fill(0);
        assert_eq!(
            Packet::parse(&zero_discriminator),
            Err(Discard::MyDiscriminator)
        );
        let mut authenticated = [DOWN.as_slice(), &[1, 5, 1, b'a', b'b']].concat();
        (authenticated[1], authenticated[3]) = (0x44, 29);
        assert_eq!(Packet::parse(&authenticated), Err(Discard::Authenticated));
        assert_eq!(
            Packet::parse(&[DOWN.as_slice(), &[0; 9]].concat()),
            Ok(packet()),
            "padded"
        );
    }

    proptest! {
        #![proptest_config(hamesh_testing::proptest_config())]

        #[test]
        fn accepted_packet_round_trips(mut bytes in prop::collection::vec(any::<u8>(), 0..40), fix_header: bool) {
            if let (true, [first, _, multiplier, length, ..]) = (fix_header, bytes.as_mut_slice()) {
                (*first, *length) = (0x20 | *first & 0x1f, 24);
                *multiplier = (*multiplier).max(1);
            }
            if let Ok(packet) = Packet::parse(&bytes) {
                prop_assert_eq!(Packet::parse(&packet.to_bytes()), Ok(packet));
                // The Control Plane Independent bit, the length and the echo interval are not
                // preserved.
                let encoded = packet.to_bytes();
                prop_assert_eq!(encoded[0], bytes[0]);
                prop_assert_eq!(encoded[1], bytes[1] & !0x08);
                prop_assert_eq!(encoded[2], bytes[2]);
                prop_assert_eq!(&encoded[4..20], &bytes[4..20]);
            }
        }
    }
}
