//! Encodes, decodes and validates advertisements.
//!
//! ```text
//! v2 |2|1| vrid | priority | count | auth type | interval, s     | checksum | IPv4 x count | 8 bytes of auth data |
//! v3 |3|1| vrid | priority | count | 0 |  interval, 12 bits of cs | checksum | IPv4 or IPv6 x count |
//! ```
//!
//! A discarded packet never reaches the [router](super::router), so it changes no state and no
//! timer. [`mismatch`](super::mismatch) has the one exception.

use super::address_lists;
use super::checksum::{self, ChecksumMode};
use super::protocol::{Auth, TTL, Version};
use super::unicast::Unicast;
use hamesh_state::address::Family;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;
use thiserror::Error;

/// The only defined packet type (RFC 9568 section 5.2.2).
const ADVERTISEMENT: u8 = 1;
pub(super) const HEADER_LEN: usize = 8;
/// VRRPv2 messages end with authentication data, even if it is unused (RFC 3768 section 5.3.10).
pub(super) const AUTH_DATA_LEN: usize = 8;
/// The unit of VRRPv3's interval field.
const CENTISECOND: Duration = Duration::from_millis(10);
/// The largest interval of VRRPv3 in centiseconds, and the mask of its 12-bit field.
const MAX_CENTISECONDS: u16 = 0x0fff;
/// The largest value of the address count field.
pub const MAX_ADDRESSES: usize = 255;

/// The settings needed to encode and validate the advertisements of one virtual router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertCodec {
    /// The address family of the packets and the VIPs. IPv6 requires VRRPv3.
    pub family: Family,
    /// The VRRP version.
    pub version: Version,
    /// The virtual router identifier, 1 to 255.
    pub vrid: u8,
    /// The advertisement interval. VRRPv2: 1 to 255 whole seconds. VRRPv3: 10 ms to 40.95 s in
    /// steps of 10 ms.
    pub interval: Duration,
    /// The VRRPv2 authentication.
    pub auth: Auth,
    /// The checksum mode for sending VRRPv3 over IPv4. Both modes are accepted.
    pub checksum: ChecksumMode,
    /// The VIPs in configuration order. At most [`MAX_ADDRESSES`] are sent.
    pub addresses: Vec<IpAddr>,
    /// The unicast settings, or `None` for multicast.
    pub unicast: Option<Unicast>,
}

/// The IP header fields of a received packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpHeader {
    /// The source address.
    pub source: IpAddr,
    /// The destination address.
    pub destination: IpAddr,
    /// TTL or hop limit, as received.
    pub ttl: u8,
}

/// A validated advertisement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advert {
    /// The sender's priority. 0 means that it is leaving MASTER, and 255 that it is the address
    /// owner.
    pub priority: u8,
    /// The sender's advertisement interval.
    pub interval: Duration,
    /// The sender's VIPs, which may differ from the configured ones (RFC 9568 section 7.1).
    pub addresses: Vec<IpAddr>,
    /// The checksum mode that the sender used.
    pub checksum: ChecksumMode,
}

/// The reason for discarding a received packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Discard {
    /// The TTL or hop limit is not 255, or is outside the range configured for a unicast peer.
    #[error("unexpected TTL {0}")]
    Ttl(u8),
    #[error("unicast/multicast mismatch")]
    Destination,
    #[error("sender is not a configured unicast peer")]
    Source,
    #[error("packet too short ({0} bytes)")]
    Short(usize),
    #[error("length is {actual} bytes, but the address count requires {expected}")]
    Length { expected: usize, actual: usize },
    /// A VRRPv3 advertisement has an address count of zero (RFC 9568 section 5.2.5).
    #[error("no addresses")]
    Empty,
    #[error("unexpected VRRP version {0}")]
    Version(u8),
    #[error("unknown packet type {0}")]
    Type(u8),
    #[error("unexpected VRID {0}")]
    Vrid(u8),
    #[error("invalid checksum")]
    Checksum,
    #[error("unexpected authentication type {0}")]
    AuthType(u8),
    #[error("authentication header or trailer is malformed")]
    AuthHeader,
    /// The keys differ or the packet was modified.
    #[error("invalid authentication digest")]
    Digest,
    #[error("replayed sequence number {0}")]
    Replay(u32),
    #[error("no authentication trailer")]
    Unsigned,
    #[error("unknown authentication key {0}")]
    Key(u8),
    /// The HMAC timestamp is outside the window. The value is its age in seconds, negative if it is
    /// in the future.
    #[error("the sender's clock is {0} s behind the local clock")]
    Clock(i32),
    /// The sender probably belongs to another cluster with the same VRID.
    #[error("advertisement lists none of our addresses")]
    DisjointAddresses,
    #[error("wrong password")]
    Password,
    /// The interval of a VRRPv3 packet is zero, or that of a VRRPv2 packet differs from the
    /// configured one (RFC 3768 section 7.1).
    #[error("unexpected advertisement interval {0:?}")]
    Interval(Duration),
}

impl Discard {
    /// A stable name for use as a metric label.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Ttl(_) => "ttl",
            Self::Destination => "destination",
            Self::Source => "source",
            Self::AuthHeader => "auth_header",
            Self::Digest => "digest",
            Self::Replay(_) => "replay",
            Self::Unsigned => "unsigned",
            Self::Key(_) => "key",
            Self::Clock(_) => "clock",
            Self::DisjointAddresses => "disjoint_addresses",
            Self::Short(_) => "short",
            Self::Length { .. } => "length",
            Self::Empty => "empty",
            Self::Version(_) => "version",
            Self::Type(_) => "type",
            Self::Vrid(_) => "vrid",
            Self::Checksum => "checksum",
            Self::AuthType(_) => "auth_type",
            Self::Password => "password",
            Self::Interval(_) => "interval",
        }
    }
}

/// Reads the VRID without validation, in order to select the [`AdvertCodec`].
pub fn vrid(message: &[u8]) -> Option<u8> {
    message.get(1).copied()
}

impl AdvertCodec {
    /// Encodes an advertisement. The IP addresses are needed for the checksum.
    pub fn encode(&self, priority: u8, source: IpAddr, destination: IpAddr) -> Vec<u8> {
        let addresses = &self.addresses[..self.addresses.len().min(MAX_ADDRESSES)];
        let count = u8::try_from(addresses.len()).unwrap_or(u8::MAX);

        let max_len = HEADER_LEN + addresses.len() * size_of::<Ipv6Addr>() + AUTH_DATA_LEN;
        let mut message = Vec::with_capacity(max_len);
        message.extend([
            self.version.number() << 4 | ADVERTISEMENT,
            self.vrid,
            priority,
            count,
        ]);
        match self.version {
            Version::V2 => message.extend([auth_type(&self.auth), seconds(self.interval)]),
            Version::V3 => message.extend(centiseconds(self.interval).to_be_bytes()),
        }
        message.extend([0, 0]); // Checksum

        for address in addresses {
            match address {
                IpAddr::V4(address) => message.extend(address.octets()),
                IpAddr::V6(address) => message.extend(address.octets()),
            }
        }

        let mode = match (self.version, self.family) {
            (Version::V2, _) => {
                message.extend(auth_data(&self.auth));
                ChecksumMode::Plain
            }
            (Version::V3, Family::V4) => self.checksum,
            (Version::V3, Family::V6) => ChecksumMode::Pseudo,
        };
        checksum::update(mode, &mut message, source, destination);

        message
    }

    /// Validates the addresses and the TTL.
    pub fn validate_header(&self, header: &IpHeader) -> Result<(), Discard> {
        let Some(unicast) = &self.unicast else {
            if header.ttl != TTL {
                return Err(Discard::Ttl(header.ttl));
            }
            if !header.destination.is_multicast() {
                return Err(Discard::Destination);
            }
            return Ok(());
        };

        if header.destination.is_multicast() {
            return Err(Discard::Destination);
        }

        let peer = unicast
            .peers
            .iter()
            .find(|peer| peer.address == header.source);
        match peer {
            None if unicast.check_source => Err(Discard::Source),
            Some(peer) if !(peer.min_ttl..=peer.max_ttl).contains(&header.ttl) => {
                Err(Discard::Ttl(header.ttl))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Decodes an IP payload and validates it according to section 7.1 of RFC 9568 and RFC 3768.
    ///
    /// The checksum is verified before the password and the interval, so that corruption is not
    /// reported as a configuration mismatch.
    pub fn decode(&self, message: &[u8], header: &IpHeader) -> Result<Advert, Discard> {
        self.validate_header(header)?;

        let (fixed, rest) = message
            .split_first_chunk::<HEADER_LEN>()
            .ok_or(Discard::Short(message.len()))?;
        let [
            version_and_type,
            vrid,
            priority,
            count,
            version_specific @ ..,
            _,
            _,
        ] = *fixed;

        let version = version_and_type >> 4;
        if version != self.version.number() {
            return Err(Discard::Version(version));
        }
        let packet_type = version_and_type & 0x0f;
        if packet_type != ADVERTISEMENT {
            return Err(Discard::Type(packet_type));
        }
        if vrid != self.vrid {
            return Err(Discard::Vrid(vrid));
        }

        let list_len = self.validate_length(count, message.len())?;
        let (list, tail) = rest.split_at(list_len);
        let (interval, checksum) = match self.version {
            Version::V2 => {
                let [auth, seconds] = version_specific;
                let interval = self.check_v2(message, auth, seconds, tail)?;
                (interval, ChecksumMode::Plain)
            }
            Version::V3 => {
                let centiseconds = u16::from_be_bytes(version_specific) & MAX_CENTISECONDS;
                check_v3(message, header, centiseconds)?
            }
        };

        Ok(Advert {
            priority,
            interval,
            addresses: decode_addresses(self.family, list),
            checksum,
        })
    }

    /// Whether `advert` lists exactly the configured VIPs, in any order.
    pub fn has_same_addresses(&self, advert: &Advert) -> bool {
        address_lists::same_addresses(&self.addresses, &advert.addresses)
    }

    /// Checks the message length against the address count. Returns the size of the address list.
    fn validate_length(&self, count: u8, actual: usize) -> Result<usize, Discard> {
        let address_len = match self.family {
            Family::V4 => size_of::<Ipv4Addr>(),
            Family::V6 => size_of::<Ipv6Addr>(),
        };
        let list_len = address_len * usize::from(count);
        let tail_len = match self.version {
            Version::V2 => AUTH_DATA_LEN,
            Version::V3 => 0,
        };

        let expected = HEADER_LEN + list_len + tail_len;
        if actual != expected {
            return Err(Discard::Length { expected, actual });
        }
        // A virtual router without VIPs sends a count of zero itself.
        if count == 0 && self.version == Version::V3 && !self.addresses.is_empty() {
            return Err(Discard::Empty);
        }

        Ok(list_len)
    }

    /// Verifies the checksum, authentication and interval of a VRRPv2 message, and returns the
    /// interval. `auth` is the Auth Type field, and `data` is the authentication data.
    fn check_v2(
        &self,
        message: &[u8],
        auth: u8,
        interval: u8,
        data: &[u8],
    ) -> Result<Duration, Discard> {
        if checksum::plain(message) != 0 {
            return Err(Discard::Checksum);
        }

        if auth != auth_type(&self.auth) {
            return Err(Discard::AuthType(auth));
        }
        match &self.auth {
            Auth::Pass(password) if data != password.bytes() => return Err(Discard::Password),
            // Without authentication the data is ignored on receipt (RFC 3768 section 5.3.10).
            Auth::Pass(_) | Auth::Ah(_) | Auth::None => {}
        }

        if interval != seconds(self.interval) {
            return Err(Discard::Interval(Duration::from_secs(interval.into())));
        }

        Ok(Duration::from_secs(interval.into()))
    }
}

/// Verifies the checksum and interval of a VRRPv3 message. Returns the interval, and the mode in
/// which the checksum is valid.
fn check_v3(
    message: &[u8],
    header: &IpHeader,
    centiseconds: u16,
) -> Result<(Duration, ChecksumMode), Discard> {
    let mode =
        checksum::verify(message, header.source, header.destination).ok_or(Discard::Checksum)?;

    let interval = CENTISECOND * u32::from(centiseconds);
    // A zero interval would make the master down timer expire immediately.
    if interval.is_zero() {
        return Err(Discard::Interval(interval));
    }

    Ok((interval, mode))
}

fn decode_addresses(family: Family, list: &[u8]) -> Vec<IpAddr> {
    match family {
        Family::V4 => {
            let (addresses, _) = list.as_chunks::<4>();
            addresses.iter().copied().map(IpAddr::from).collect()
        }
        Family::V6 => {
            let (addresses, _) = list.as_chunks::<16>();
            addresses.iter().copied().map(IpAddr::from).collect()
        }
    }
}

/// Returns the Auth Type field of VRRPv2 (RFC 2338 section 5.3.6).
fn auth_type(auth: &Auth) -> u8 {
    match auth {
        Auth::None => 0,
        Auth::Pass(_) => 1,
        Auth::Ah(_) => 2,
    }
}

fn auth_data(auth: &Auth) -> [u8; AUTH_DATA_LEN] {
    match auth {
        // AH carries its digest in its own header.
        Auth::None | Auth::Ah(_) => [0; AUTH_DATA_LEN],
        Auth::Pass(password) => *password.bytes(),
    }
}

/// Converts `interval` to VRRPv2's field, clamping it to the valid range.
fn seconds(interval: Duration) -> u8 {
    u8::try_from(interval.as_secs()).unwrap_or(u8::MAX).max(1)
}

/// Converts `interval` to VRRPv3's field, clamping it to the valid range.
fn centiseconds(interval: Duration) -> u16 {
    u16::try_from(interval.as_millis() / CENTISECOND.as_millis())
        .unwrap_or(u16::MAX)
        .clamp(1, MAX_CENTISECONDS)
}

#[cfg(test)]
mod tests;
