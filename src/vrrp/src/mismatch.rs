//! Recognises the advertisements of a router whose settings differ from the local ones.
//!
//! Two routers with different versions, VRRPv2 intervals or authentication discard each other's
//! advertisements, so both become MASTER. One of them can prevent that by staying BACKUP.

use super::advert::{Advert, AdvertCodec, HEADER_LEN, IpHeader};
use super::protocol::{Auth, Password, Version};
use hamesh_state::address::Family;
use std::time::Duration;

/// The settings of another router that differ from the local ones. At least one field is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mismatch {
    /// Its VRRP version.
    pub version: Option<Version>,
    /// Its advertisement interval. VRRPv3 routers may differ in that, so it is set only for VRRPv2.
    pub interval: Option<Duration>,
    /// Its kind of VRRPv2 authentication.
    pub auth: Option<AuthKind>,
}

/// An [`Auth`] that has a password, without that password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthKind {
    /// See [`Auth::Pass`].
    Pass,
    /// See [`Auth::Ah`].
    Ah,
}

/// An advertisement that is valid under its sender's settings, but not under the local ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncompatibleAdvert {
    /// Its contents. No password has been verified.
    pub advert: Advert,
    /// The sender's settings.
    pub mismatch: Mismatch,
}

/// Decodes `message` with the version, interval and authentication that it states.
///
/// `local` must have no authentication. Returns `None` if the message agrees with `local`, or fails
/// any other validation, such as that of the TTL or the checksum.
pub fn decode(
    local: &AdvertCodec,
    message: &[u8],
    header: &IpHeader,
) -> Option<IncompatibleAdvert> {
    let sender = infer_codec(local, message)?;
    let advert = sender.decode(message, header).ok()?;

    let mismatch = Mismatch {
        version: (sender.version != local.version).then_some(sender.version),
        interval: (sender.interval != local.interval).then_some(sender.interval),
        auth: match sender.auth {
            Auth::None => None,
            Auth::Pass(_) => Some(AuthKind::Pass),
            Auth::Ah(_) => Some(AuthKind::Ah),
        },
    };
    (mismatch != Mismatch::default()).then_some(IncompatibleAdvert { advert, mismatch })
}

/// Changes `local` as far as needed to agree with the sender of `message`.
fn infer_codec(local: &AdvertCodec, message: &[u8]) -> Option<AdvertCodec> {
    let [version_and_type, _, _, _, auth_type, seconds, ..] =
        *message.first_chunk::<HEADER_LEN>()?;

    match (version_and_type >> 4, local.family) {
        (3, _) => Some(AdvertCodec {
            version: Version::V3,
            ..local.clone()
        }),
        (2, Family::V4) => {
            let password = Password::from(*message.last_chunk()?);
            // RFC 2338 section 5.3.6.
            let auth = match auth_type {
                0 => Auth::None,
                1 => Auth::Pass(password),
                2 => Auth::Ah(password),
                _ => return None,
            };
            Some(AdvertCodec {
                version: Version::V2,
                interval: Duration::from_secs(seconds.into()),
                auth,
                ..local.clone()
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::ChecksumMode;
    use crate::{MULTICAST_V4, TTL};
    use std::net::{IpAddr, Ipv4Addr};

    const HEADER: IpHeader = IpHeader {
        source: IpAddr::V4(Ipv4Addr::new(10, 0, 0, 5)),
        destination: IpAddr::V4(MULTICAST_V4),
        ttl: TTL,
    };

    fn codec(version: Version, seconds: u64, auth: Auth) -> AdvertCodec {
        AdvertCodec {
            family: Family::V4,
            version,
            vrid: 51,
            interval: Duration::from_secs(seconds),
            auth,
            checksum: ChecksumMode::Pseudo,
            addresses: vec![IpAddr::from([10, 0, 0, 100])],
            unicast: None,
        }
    }

    fn encode(codec: &AdvertCodec) -> Vec<u8> {
        codec.encode(100, HEADER.source, HEADER.destination)
    }

    #[test]
    fn mismatch_has_each_setting_that_must_change() {
        use Version::{V2, V3};
        let mismatch = |local, sender: AdvertCodec| {
            let decoded = decode(&codec(local, 1, Auth::None), &encode(&sender), &HEADER)?;
            let Mismatch {
                version,
                interval,
                auth,
            } = decoded.mismatch;
            Some((version, interval.map(|it| it.as_secs()), auth))
        };
        let pass = Auth::Pass(Password::truncated("secret"));

        for (local, sender, expected) in [
            (V3, codec(V2, 1, Auth::None), Some((Some(V2), None, None))),
            (V2, codec(V3, 5, Auth::None), Some((Some(V3), None, None))),
            (V2, codec(V2, 5, Auth::None), Some((None, Some(5), None))),
            (
                V3,
                codec(V2, 5, pass),
                Some((Some(V2), Some(5), Some(AuthKind::Pass))),
            ),
            (V2, codec(V2, 1, Auth::None), None),
            (V3, codec(V3, 5, Auth::None), None),
        ] {
            assert_eq!(mismatch(local, sender), expected);
        }
    }

    #[test]
    fn damaged_or_routed_advertisement_is_not_recognised() {
        let local = codec(Version::V3, 1, Auth::None);
        let message = encode(&codec(Version::V2, 1, Auth::None));
        assert!(decode(&local, &message, &HEADER).is_some());

        let routed = IpHeader { ttl: 254, ..HEADER };
        assert_eq!(decode(&local, &message, &routed), None);

        for index in 0..message.len() {
            assert_eq!(decode(&local, &message[..index], &HEADER), None);

            for bit in 0..8 {
                let mut damaged = message.clone();
                damaged[index] ^= 1 << bit;
                assert_eq!(decode(&local, &damaged, &HEADER), None, "{index} {bit}");
            }
        }
    }
}
