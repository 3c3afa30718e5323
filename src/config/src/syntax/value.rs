//! Single values: prefixes, names, durations and host addresses.

use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::schema::BFD_IDLE_TX;
use hamesh_model::ipvs::Granularity;
use ipnet::IpNet;
use std::net::{AddrParseError, IpAddr};
use std::str::FromStr;
use std::time::Duration;

/// The maximum of most VRRP delays, as in keepalived.
pub const MAX_DELAY: Duration = Duration::from_secs(1000);
/// The maximum interval between gratuitous ARP refreshes, as in keepalived.
pub const MAX_GARP_REFRESH: Duration = Duration::from_secs(u32::MAX as u64);
/// BFD packets carry intervals as 32-bit microseconds.
const MAX_BFD_INTERVAL: Duration = Duration::from_secs(4294);
/// `IFNAMSIZ` without the terminating NUL.
const MAX_INTERFACE_NAME_LEN: usize = 15;
/// The longest name of an instance or sync group, in bytes.
pub const MAX_GROUP_NAME_LEN: usize = 64;
const SMTP_PORT: u16 = 25;

/// Parses `ADDRESS/LENGTH`, or `ADDRESS` as a host prefix. Host bits are kept.
pub fn parse_prefix(text: &str) -> Option<IpNet> {
    text.parse()
        .ok()
        .or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

pub fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Whether `ip` is a multicast group that can carry advertisements.
pub fn is_advert_group(ip: IpAddr) -> bool {
    // Only IPv6 addresses have a scope field. Scope 2 is link-local (RFC 4291 section 2.7).
    ip.is_multicast() && !matches!(ip, IpAddr::V6(group) if group.octets()[1] & 0x0f != 2)
}

pub fn is_group_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')
}

pub fn is_interface_name(name: &str) -> bool {
    let forbidden = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    (1..=MAX_INTERFACE_NAME_LEN).contains(&name.len())
        && name != "."
        && name != ".."
        && !name.contains(forbidden)
}

pub fn check_interface_name(name: &str, span: &Span, cx: &ParseContext) {
    if !is_interface_name(name) {
        cx.error(span, format!("invalid interface name `{name}`"));
    }
}

/// Returns the value that a `(name, value)` table has for `name`.
pub fn lookup<T: Copy>(table: &[(&str, T)], name: &str) -> Option<T> {
    table
        .iter()
        .find(|(key, _)| *key == name)
        .map(|(_, value)| *value)
}

/// Decodes pairs of hexadecimal digits.
pub(super) fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text
        .chars()
        .map(|c| u8::try_from(c.to_digit(16)?).ok())
        .collect::<Option<_>>()?;
    if !digits.len().is_multiple_of(2) {
        return None;
    }

    let bytes = digits.chunks_exact(2).map(|pair| pair[0] << 4 | pair[1]);
    Some(bytes.collect())
}

/// Rejects a value of `key` that exceeds `max`.
pub fn limit_duration(
    max: Duration,
    duration: Spanned<Duration>,
    key: &str,
    cx: &ParseContext,
) -> Option<Duration> {
    if duration.value > max {
        return cx.fail(&duration.span, format!("`{key}` is longer than {max:?}"));
    }

    Some(duration.value)
}

/// Rejects a value of `min_tx`, `min_rx` or `idle_tx` that is out of range.
pub fn check_bfd_interval(
    interval: Spanned<Duration>,
    key: &str,
    cx: &ParseContext,
) -> Option<Duration> {
    let min = if key == "idle_tx" {
        BFD_IDLE_TX
    } else {
        Duration::from_millis(1)
    };
    if !(min..=MAX_BFD_INTERVAL).contains(&interval.value) {
        return cx.fail(
            &interval.span,
            format!("`{key}` must be between {min:?} and {MAX_BFD_INTERVAL:?}"),
        );
    }

    Some(interval.value)
}

/// An address with an optional interface, such as `fe80::1%eth0`.
pub struct BfdNeighbour {
    pub address: IpAddr,
    pub interface: Option<String>,
}

impl FromStr for BfdNeighbour {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, interface) = match text.split_once('%') {
            Some((address, name)) => (address, Some(name)),
            None => (text, None),
        };

        Ok(Self {
            address: address.parse()?,
            interface: interface.map(str::to_owned),
        })
    }
}

/// Parses a persistence granularity: an IPv4 netmask or an IPv6 prefix length.
pub fn parse_granularity(text: &Spanned<String>, cx: &ParseContext) -> Option<Granularity> {
    if let Ok(mask) = text.value.parse() {
        return Some(Granularity::Netmask(mask));
    }
    if let Ok(prefix @ 1..=128) = text.value.parse() {
        return Some(Granularity::Prefix(prefix));
    }

    let message = format!(
        "`{}` is neither a netmask nor the length of an IPv6 prefix",
        text.value
    );
    let help = "for example \"255.255.255.0\", or \"64\"";
    cx.reject(Diagnostic::error(&text.span, message).help(help))
}

/// Normalises `HOST` or `HOST:PORT` to `HOST:PORT`. A separate `port`, as in keepalived, takes
/// precedence.
pub fn smtp_server_address(text: &str, port: Option<u16>) -> String {
    let (host, inline_port) = match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            (host, port.parse().ok())
        }
        Some(_) | None => (text, None),
    };
    let port = port.or(inline_port).unwrap_or(SMTP_PORT);

    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Returns true if a mail address or host name is safe to insert into an SMTP command.
pub fn is_smtp_word(text: &str) -> bool {
    !text.is_empty()
        && !text.contains(|c: char| c.is_control() || c.is_whitespace() || matches!(c, '<' | '>'))
}

/// Parses a duration such as `200ms` or `1h`. The limit of 584 years keeps deadline arithmetic from
/// overflowing.
pub fn parse_duration(text: &str) -> Result<Duration, humantime::DurationError> {
    // humantime panics on "18446744073709551615s 1000ms", where the carry overflows the seconds.
    if text.len() > 24 {
        return Err(humantime::DurationError::NumberOverflow);
    }

    let duration = humantime::parse_duration(text)?;
    if duration > Duration::from_nanos(u64::MAX) {
        return Err(humantime::DurationError::NumberOverflow);
    }

    Ok(duration)
}
