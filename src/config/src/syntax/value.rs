//! Parsers and checks for single values, such as prefixes, names, durations and host addresses.
//!
//! Functions that take a [`ParseContext`] report an invalid value to it. The others leave the
//! error message to their caller.

use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::schema::BFD_IDLE_TX;
use data_encoding::HEXLOWER_PERMISSIVE;
use hamesh_model::address::is_ipv6_link_local;
use hamesh_model::ipvs::Granularity;
use hamesh_model::text::escape_controls;
use ipnet::IpNet;
use std::net::{AddrParseError, IpAddr};
use std::str::FromStr;
use std::time::Duration;

/// The longest value of most VRRP delays, such as `preempt_delay`, as in keepalived.
pub const MAX_DELAY: Duration = Duration::from_secs(1000);
/// The maximum interval between gratuitous ARP refreshes, as in keepalived.
pub const MAX_GARP_REFRESH: Duration = Duration::from_secs(u32::MAX as u64);
/// The longest text that [`parse_duration`] accepts, in bytes.
const MAX_DURATION_TEXT_LEN: usize = 24;
/// The longest duration that [`parse_duration`] accepts, about 584 years.
const MAX_DURATION: Duration = Duration::from_nanos(u64::MAX);

/// The shortest value of a BFD session's `min_tx` and `min_rx`.
const MIN_BFD_INTERVAL: Duration = Duration::from_millis(1);
/// The longest BFD interval. Packets carry intervals as 32-bit numbers of microseconds.
const MAX_BFD_INTERVAL: Duration = Duration::from_secs(4294);

/// The longest interface name, in bytes: the kernel's `IFNAMSIZ` without the terminating NUL.
const MAX_INTERFACE_NAME_LEN: usize = 15;
/// The longest name of an instance or sync group, in bytes.
pub const MAX_GROUP_NAME_LEN: usize = 64;

/// The port of an SMTP server that is configured without one.
const DEFAULT_SMTP_PORT: u16 = 25;

/// The bits of an IPv6 multicast address's second byte that hold its scope (RFC 4291 section 2.7).
const MULTICAST_SCOPE_MASK: u8 = 0x0f;
/// The scope of an IPv6 multicast group that routers do not forward.
const LINK_LOCAL_SCOPE: u8 = 2;

/// Parses `ADDRESS/LENGTH`, or `ADDRESS` as a host prefix. Host bits are kept.
pub fn parse_prefix(text: &str) -> Option<IpNet> {
    if let Ok(prefix) = text.parse() {
        return Some(prefix);
    }

    let address: IpAddr = text.parse().ok()?;
    Some(IpNet::from(address))
}

/// An address on an interface. Two uses of an address conflict if these values are equal.
///
/// A link-local address may be used once on each interface, and any other address once on a host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScopedAddress<'a> {
    ip: IpAddr,
    /// The interface, if the address is link-local.
    zone: Option<&'a String>,
}

impl<'a> ScopedAddress<'a> {
    /// `interface` is `None` if the file has not named one.
    pub fn new(ip: IpAddr, interface: Option<&'a String>) -> Self {
        let zone = if is_ipv6_link_local(ip) {
            interface
        } else {
            None
        };
        Self { ip, zone }
    }
}

/// Whether VRRP advertisements can be sent to `ip`: any IPv4 multicast group, or an IPv6 multicast
/// group with link-local scope.
pub fn is_advert_group(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(group) => group.is_multicast(),
        IpAddr::V6(group) => {
            let scope = group.octets()[1] & MULTICAST_SCOPE_MASK;
            group.is_multicast() && scope == LINK_LOCAL_SCOPE
        }
    }
}

/// Whether `c` may appear in the name of an instance or sync group.
pub fn is_group_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')
}

/// Checks a name that may be any text without control characters. Returns whether it is valid.
pub fn check_free_name(name: &Spanned<String>, cx: &ParseContext) -> bool {
    if !name.value.contains(char::is_control) {
        return true;
    }

    let message = format!(
        "the name `{}` contains a control character",
        escape_controls(&name.value)
    );
    cx.report(Diagnostic::error(&name.span, message).help("remove that character"));
    false
}

/// Whether `name` is a valid name for a Linux network interface.
pub fn is_interface_name(name: &str) -> bool {
    let forbidden = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    (1..=MAX_INTERFACE_NAME_LEN).contains(&name.len())
        && name != "."
        && name != ".."
        && !name.contains(forbidden)
}

/// Reports an error at `span` unless `name` is a valid interface name.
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

/// Decodes pairs of hexadecimal digits. Returns `None` for an odd length or any other character.
pub(super) fn decode_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

/// Parses a duration such as `200ms` or `1h`.
///
/// Durations above about 584 years are rejected, so that deadline arithmetic cannot overflow.
pub fn parse_duration(text: &str) -> Result<Duration, humantime::DurationError> {
    // humantime panics on "18446744073709551615s 1000ms", where the carry overflows the seconds.
    if text.len() > MAX_DURATION_TEXT_LEN {
        return Err(humantime::DurationError::NumberOverflow);
    }

    let duration = humantime::parse_duration(text)?;
    if duration > MAX_DURATION {
        return Err(humantime::DurationError::NumberOverflow);
    }

    Ok(duration)
}

/// Returns `duration` if it is at most `max`. Otherwise reports an error that names `key`.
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

/// Returns `interval` if it is in the range of `key`, and otherwise reports an error.
///
/// `key` is a BFD session's `min_tx`, `min_rx` or `idle_tx`.
pub fn check_bfd_interval(
    interval: Spanned<Duration>,
    key: &str,
    cx: &ParseContext,
) -> Option<Duration> {
    let min = if key == "idle_tx" {
        BFD_IDLE_TX
    } else {
        MIN_BFD_INTERVAL
    };
    if !(min..=MAX_BFD_INTERVAL).contains(&interval.value) {
        return cx.fail(
            &interval.span,
            format!("`{key}` must be between {min:?} and {MAX_BFD_INTERVAL:?}"),
        );
    }

    Some(interval.value)
}

/// The remote end of a BFD session, written as `ADDRESS[%INTERFACE]`, such as `fe80::1%eth0`.
pub struct BfdNeighbour {
    pub address: IpAddr,
    /// The interface through which a link-local `address` is reached.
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

/// Converts `HOST` or `HOST:PORT` to `HOST:PORT`, with brackets around an IPv6 address.
///
/// keepalived's `smtp_server` takes the port as a separate word. If `port` is given, it overrides
/// the port in `text`.
pub fn smtp_server_address(text: &str, port: Option<u16>) -> String {
    let mut host = text;
    let mut port_in_text = None;
    if let Some((before_colon, after_colon)) = text.rsplit_once(':') {
        // The last colon of an IPv6 address without brackets does not start a port.
        let is_bare_ipv6 = before_colon.contains(':') && !before_colon.ends_with(']');
        if !is_bare_ipv6 {
            host = before_colon;
            port_in_text = after_colon.parse().ok();
        }
    }

    let port = port.or(port_in_text).unwrap_or(DEFAULT_SMTP_PORT);
    let needs_brackets = host.contains(':') && !host.starts_with('[');
    if needs_brackets {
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
