//! The addresses and firewall marks that a `virtual_server` matches.
//!
//! They are either its arguments, or listed in a `virtual_server_group`.

use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::keepalived::lexer::{Statement, Word, with_keyword};
use crate::keepalived::value;
use crate::raw::{Mark, RawConfig, RawInstance};
use crate::syntax::{FAMILIES, parse_prefix};
use hamesh_state::address::Family;
use ipnet::{IpAddrRange, Ipv4AddrRange, Ipv6AddrRange};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, SocketAddr};

/// The maximum number of addresses in one range of a `virtual_server_group`.
const MAX_RANGE_SIZE: usize = 4096;

/// The traffic that a virtual server matches: destination addresses, firewall marks, or both.
#[derive(Clone, Debug)]
pub(super) struct ServiceAddresses {
    /// `IP:PORT`, `fwmark N` or the name of the group.
    pub name: Word,
    pub listen: Vec<Spanned<SocketAddr>>,
    pub marks: Vec<Spanned<Mark>>,
}

impl ServiceAddresses {
    /// Parses the arguments of `virtual_server`: `IP [PORT]`, `fwmark N` or `group NAME`.
    pub fn parse(
        block: &Statement,
        groups: &BTreeMap<String, Self>,
        cx: &ParseContext,
    ) -> Option<Self> {
        Some(match block.arguments.as_slice() {
            [kind, name, ..] if kind.value == "group" => Self {
                name: name.clone(),
                ..value::lookup("virtual_server_group", name, groups, cx)?.clone()
            },
            [kind, number, ..] if kind.value == "fwmark" => {
                let mark = parse_mark(number, None, cx)?;
                let name = mark.clone().map(|mark| format!("fwmark {}", mark.number));
                Self {
                    name,
                    listen: Vec::new(),
                    marks: vec![mark],
                }
            }
            _ => {
                let address = value::endpoint(block, cx)?;
                let name = address.clone().map(|address| address.to_string());
                Self {
                    name,
                    listen: vec![address],
                    marks: Vec::new(),
                }
            }
        })
    }

    /// Returns the name of the instance that a service with only firewall marks belongs to.
    ///
    /// Unlike a VIP, a mark identifies no instance. The service therefore gets one only if all
    /// instances fail over together, and is otherwise standalone.
    pub fn instance_for_marks(&self, config: &RawConfig) -> Option<Word> {
        if !self.listen.is_empty() {
            return None;
        }

        let fail_over_together = config.instances.len() == 1
            || config
                .sync_groups
                .iter()
                .any(|group| lists_all(&group.instances, &config.instances));
        if !fail_over_together {
            return None;
        }

        Some(config.instances.first()?.name.clone())
    }
}

/// Whether `members` has the name of each of `instances`.
fn lists_all(members: &[Word], instances: &[RawInstance]) -> bool {
    instances.iter().all(|instance| {
        let name = &instance.name.value;
        members.iter().any(|member| member.value == *name)
    })
}

fn parse_mark(word: &Word, family: Option<Family>, cx: &ParseContext) -> Option<Spanned<Mark>> {
    let number = value::parse_word(word, "a non-zero firewall mark", cx)?;
    Some(word.span.attach(Mark { number, family }))
}

/// Returns all `virtual_server_group` blocks by name.
pub(super) fn parse_groups(
    statements: &[Statement],
    cx: &ParseContext,
) -> BTreeMap<String, ServiceAddresses> {
    let mut groups = BTreeMap::new();
    for block in with_keyword(statements, "virtual_server_group") {
        let Some(group) = parse_group(block, cx) else {
            continue;
        };

        match groups.entry(group.name.value.clone()) {
            Entry::Vacant(entry) => {
                entry.insert(group);
            }
            Entry::Occupied(first) => {
                let message = format!(
                    "duplicate `virtual_server_group {}`; the first is used, as in keepalived",
                    first.key()
                );
                cx.ignore(&group.name.span, message);
            }
        }
    }

    groups
}

fn parse_group(block: &Statement, cx: &ParseContext) -> Option<ServiceAddresses> {
    let name = value::argument(block, cx)?;

    let mut listen = Vec::new();
    let mut marks = Vec::new();
    for line in block.children() {
        if line.keyword() == "fwmark" {
            marks.extend(parse_mark_line(line, cx));
            continue;
        }

        match parse_range_line(line, cx) {
            Ok(addresses) => listen.extend(addresses),
            Err(RangeError::Invalid) => {}
            Err(RangeError::TooLarge) => return None,
        }
    }

    if listen.is_empty() && marks.is_empty() {
        let message = format!("`virtual_server_group {}` is empty", name.value);
        return cx.recover(value::BLOCK_IGNORED, || cx.fail(&name.span, message));
    }

    Some(ServiceAddresses {
        name,
        listen,
        marks,
    })
}

/// Parses `fwmark N [inet|inet6]`.
fn parse_mark_line(line: &Statement, cx: &ParseContext) -> Option<Spanned<Mark>> {
    match line.arguments.as_slice() {
        [] => cx.fail(line.span(), "expected `fwmark N [inet|inet6]`"),
        [number] => parse_mark(number, None, cx),
        [number, word, ..] => match FAMILIES.iter().find(|(name, _)| *name == word.value) {
            Some((_, family)) => parse_mark(number, Some(*family), cx),
            None => cx.fail(&word.span, "the family must be inet or inet6"),
        },
    }
}

/// Why a range of a `virtual_server_group` has no addresses. The cause has been reported.
enum RangeError {
    /// The range or its port is malformed. Only this line is skipped.
    Invalid,
    /// The range exceeds [`MAX_RANGE_SIZE`], which invalidates the whole group.
    TooLarge,
}

/// Parses `RANGE [PORT]`.
fn parse_range_line(
    line: &Statement,
    cx: &ParseContext,
) -> Result<Vec<Spanned<SocketAddr>>, RangeError> {
    let range = line.keyword();
    let Some(ips) = expand_range(range) else {
        let error = Diagnostic::error(line.span(), format!("invalid address range `{range}`"));
        let error = error.help("use the form 10.0.0.3-10 or 10.0.0.8/29");
        return cx
            .read_address(|| cx.reject(error))
            .ok_or(RangeError::Invalid);
    };
    if ips.len() > MAX_RANGE_SIZE {
        let message = format!("`{range}` has more than {MAX_RANGE_SIZE} addresses");
        let help = "match the range with a `fwmark`";
        let error = Diagnostic::error(line.span(), message).help(help);
        return cx.refuse(error).ok_or(RangeError::TooLarge);
    }

    let port = match line.arguments.first() {
        Some(word) => cx
            .read_address(|| value::port(word, cx))
            .ok_or(RangeError::Invalid)?,
        None => 0,
    };

    let with_port = |ip| line.spanned(SocketAddr::new(ip, port));
    Ok(ips.into_iter().map(with_port).collect())
}

/// Lists the addresses of `10.0.0.3`, `10.0.0.3-10`, `10.0.0.3-10.0.1.5` or `10.0.0.8/29`. As in
/// keepalived, a prefix must have no host bits set, and includes its network and broadcast
/// addresses. The list stops after it exceeds [`MAX_RANGE_SIZE`].
fn expand_range(text: &str) -> Option<Vec<IpAddr>> {
    let bounds = if let Some((first, last)) = text.split_once('-') {
        let first = first.parse().ok()?;
        let last = last
            .parse()
            .ok()
            .or_else(|| replace_last_segment(first, last))?;
        (first, last)
    } else {
        let prefix = parse_prefix(text).filter(|prefix| prefix.addr() == prefix.network())?;
        (prefix.network(), prefix.broadcast())
    };

    let range: IpAddrRange = match bounds {
        (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4AddrRange::new(first, last).into(),
        (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6AddrRange::new(first, last).into(),
        _ => return None,
    };

    let addresses: Vec<_> = range.take(MAX_RANGE_SIZE + 1).collect();
    (!addresses.is_empty()).then_some(addresses)
}

/// Replaces the last IPv4 octet with a decimal `segment`, or the last IPv6 group with a hex one.
fn replace_last_segment(address: IpAddr, segment: &str) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(address) => {
            let [a, b, c, _] = address.octets();
            [a, b, c, segment.parse().ok()?].into()
        }
        IpAddr::V6(address) => {
            let mut segments = address.segments();
            segments[7] = u16::from_str_radix(segment, 16).ok()?;
            segments.into()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_prefixes_are_expanded() {
        let summary = |range: &str| {
            let found = expand_range(range)?;
            Some((
                found.first()?.to_string(),
                found.last()?.to_string(),
                found.len(),
            ))
        };
        let expected =
            |first: &str, last: &str, count| Some((first.to_owned(), last.to_owned(), count));
        assert_eq!(summary("10.0.0.3"), expected("10.0.0.3", "10.0.0.3", 1));
        assert_eq!(summary("10.0.0.3-10"), expected("10.0.0.3", "10.0.0.10", 8));
        assert_eq!(
            summary("10.0.0.250-10.0.1.5"),
            expected("10.0.0.250", "10.0.1.5", 12)
        );
        assert_eq!(
            summary("192.168.202.8/29"),
            expected("192.168.202.8", "192.168.202.15", 8)
        );
        assert_eq!(summary("10.0.0.7/32"), expected("10.0.0.7", "10.0.0.7", 1));
        assert_eq!(
            summary("10.0.0.0/20"),
            expected("10.0.0.0", "10.0.15.255", 4096)
        );
        assert_eq!(
            summary("2001:db8::2-9"),
            expected("2001:db8::2", "2001:db8::9", 8)
        );
        assert_eq!(
            summary("2001:db8::10/124"),
            expected("2001:db8::10", "2001:db8::1f", 16)
        );
        assert_eq!(
            summary("2001:db8::1/128"),
            expected("2001:db8::1", "2001:db8::1", 1)
        );
        assert_eq!(
            summary("::/0"),
            expected("::", "::1000", MAX_RANGE_SIZE + 1)
        );
        for invalid in [
            "10.0.0.9-3",
            "10.0.0.9/29",
            "10.0.0.0/33",
            "::/129",
            "10.0.0.1-::2",
            "/24",
        ] {
            assert_eq!(summary(invalid), None, "{invalid}");
        }
    }
}
