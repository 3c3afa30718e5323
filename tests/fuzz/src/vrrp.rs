//! Router settings shared by the VRRP targets and their seeds.

use hamesh_state::address::Family;
use hamesh_vrrp::advert::{AdvertCodec, IpHeader};
use hamesh_vrrp::ah::AhAuthenticator;
use hamesh_vrrp::checksum::{self, ChecksumMode};
use hamesh_vrrp::{Auth, Password, TTL, Version, hmac, multicast_group};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

pub fn source(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(10, 0, 0, 2).into(),
        Family::V6 => Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 2).into(),
    }
}

pub fn ip_header(family: Family) -> IpHeader {
    IpHeader {
        source: source(family),
        destination: multicast_group(family),
        ttl: TTL,
    }
}

pub fn codecs() -> [AdvertCodec; 4] {
    [
        codec(Version::V2, Family::V4, Auth::None),
        codec(
            Version::V2,
            Family::V4,
            Auth::Pass(Password::truncated("secret")),
        ),
        codec(Version::V3, Family::V4, Auth::None),
        codec(Version::V3, Family::V6, Auth::None),
    ]
}

fn codec(version: Version, family: Family, auth: Auth) -> AdvertCodec {
    let addresses = match family {
        Family::V4 => vec![
            Ipv4Addr::new(10, 0, 0, 1).into(),
            Ipv4Addr::new(10, 0, 0, 9).into(),
        ],
        Family::V6 => vec![Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1).into()],
    };
    let (interval, checksum) = (Duration::from_secs(1), ChecksumMode::Pseudo);
    AdvertCodec {
        family,
        version,
        vrid: 51,
        interval,
        auth,
        checksum,
        addresses,
        unicast: None,
    }
}

pub fn advert(codec: &AdvertCodec) -> Vec<u8> {
    codec.encode(100, source(codec.family), multicast_group(codec.family))
}

pub fn ah_authenticator() -> AhAuthenticator {
    AhAuthenticator::new(Password::truncated("secret"), 0)
}

pub fn hmac_authenticator(mode: hmac::Mode) -> hmac::HmacAuthenticator {
    let keys = BTreeMap::from([(1, hmac::Key(vec![7; 32]))]);
    hmac::HmacAuthenticator::new(hmac::Settings {
        keys,
        active: 1,
        mode,
        window: None,
    })
}

pub fn hmac_clock() -> hmac::Timestamp {
    hmac::Timestamp::at(Duration::from_secs(9))
}

pub fn repair_checksum(message: &mut [u8], family: Family) {
    if message.len() < 8 {
        return;
    }
    message[6..8].fill(0);
    // Version 2 has no pseudo-header.
    let v2 = message[0] >> 4 == 2;
    let form = if v2 {
        ChecksumMode::Plain
    } else {
        ChecksumMode::Pseudo
    };
    let sum = checksum::compute(form, message, source(family), multicast_group(family));
    message[6..8].copy_from_slice(&sum.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutated_advert_is_accepted_only_after_checksum_repair() {
        for codec in codecs() {
            let header = ip_header(codec.family);
            let mut message = advert(&codec);
            message[2] = 200;
            assert!(codec.decode(&message, &header).is_err());
            repair_checksum(&mut message, codec.family);
            assert_eq!(codec.decode(&message, &header).unwrap().priority, 200);
        }
    }
}
