//! The Internet checksum (RFC 1071) of an advertisement.
//!
//! VRRPv3 implementations disagree on whether it includes a pseudo-header for IPv4. For IPv6 it
//! always does (RFC 8200 section 8.1), and in VRRPv2 it never does (RFC 3768 section 5.3.8).

use super::protocol::PROTOCOL;
use std::net::IpAddr;
use std::ops::Range;

/// The position of the checksum in a VRRP message.
pub(super) const CHECKSUM_FIELD: Range<usize> = 6..8;

/// The data that the checksum covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ChecksumMode {
    /// A pseudo-header and the message. This is the default of keepalived and FRR.
    #[default]
    Pseudo,
    /// Only the message, as in RFC 9568 section 5.2.8 and on Cisco and Juniper routers.
    Plain,
}

/// Computes the checksum of `message`, whose checksum field must be zero.
pub fn compute(mode: ChecksumMode, message: &[u8], source: IpAddr, destination: IpAddr) -> u16 {
    match mode {
        ChecksumMode::Plain => plain(message),
        ChecksumMode::Pseudo => with_pseudo_header(PROTOCOL, message, source, destination),
    }
}

/// Replaces the checksum field of the VRRP `message`.
pub(super) fn update(mode: ChecksumMode, message: &mut [u8], source: IpAddr, destination: IpAddr) {
    message[CHECKSUM_FIELD].fill(0);
    let sum = compute(mode, message, source, destination);
    message[CHECKSUM_FIELD].copy_from_slice(&sum.to_be_bytes());
}

/// Returns the mode in which the checksum of `message` is valid, if any.
pub fn verify(message: &[u8], source: IpAddr, destination: IpAddr) -> Option<ChecksumMode> {
    let modes: &[ChecksumMode] = if source.is_ipv4() {
        &[ChecksumMode::Pseudo, ChecksumMode::Plain]
    } else {
        &[ChecksumMode::Pseudo]
    };

    modes
        .iter()
        .copied()
        .find(|&mode| compute(mode, message, source, destination) == 0)
}

/// Computes the checksum without a pseudo-header.
///
/// The result is 0 if `message` includes a valid checksum.
pub fn plain(message: &[u8]) -> u16 {
    !words(message).fold(0, add)
}

/// Computes the checksum with the pseudo-header for the IP `protocol`.
pub(super) fn with_pseudo_header(
    protocol: u8,
    message: &[u8],
    source: IpAddr,
    destination: IpAddr,
) -> u16 {
    // The length fits in 16 bits, so the IPv4 and IPv6 pseudo-headers differ only in zero padding
    // and address size.
    let length = u16::try_from(message.len()).unwrap_or(u16::MAX);
    let mut sum = add(u16::from(protocol), length);
    for address in [source, destination] {
        sum = match address {
            IpAddr::V4(address) => words(&address.octets()).fold(sum, add),
            IpAddr::V6(address) => words(&address.octets()).fold(sum, add),
        };
    }

    !words(message).fold(sum, add)
}

/// Splits `bytes` into big-endian words, padding an odd last byte with zero.
fn words(bytes: &[u8]) -> impl Iterator<Item = u16> {
    bytes
        .chunks(2)
        .map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]))
}

/// One's complement addition.
fn add(a: u16, b: u16) -> u16 {
    let (sum, carry) = a.overflowing_add(b);
    sum + u16::from(carry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::address::Family;

    #[test]
    fn sum_matches_rfc_1071_example() {
        let message = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(words(&message).fold(0, add), 0xddf2);
    }

    #[test]
    fn sum_of_all_ones_does_not_overflow() {
        assert_eq!(words(&[0xff; 1028]).fold(0, add), 0xffff);
    }

    #[test]
    fn verify_detects_mode_and_corruption() {
        let (a, b) = (
            IpAddr::from([192, 0, 2, 1]),
            super::super::multicast_group(Family::V4),
        );
        let mut message = vec![0x31, 0x33, 100, 1, 0, 100, 0, 0, 192, 0, 2, 100];
        for mode in [ChecksumMode::Pseudo, ChecksumMode::Plain] {
            update(mode, &mut message, a, b);
            assert_eq!(verify(&message, a, b), Some(mode));
            message[7] ^= 1;
            assert_eq!(verify(&message, a, b), None);
        }
    }
}
