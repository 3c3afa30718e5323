//! The addresses and firewall marks that a `virtual_server` matches, given directly or in a `virtual_server_group`.

use crate::config::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::config::keepalived::lexer::{Statement, Word, with_keyword};
use crate::config::keepalived::value;
use crate::config::raw::{Mark, RawConfig, RawInstance};
use crate::config::syntax::{FAMILIES, parse_prefix};
use hamesh_raft::command::Family;
use ipnet::{IpAddrRange, Ipv4AddrRange, Ipv6AddrRange};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

const MAX_RANGE_SIZE: usize = 4096;

#[derive(Clone, Debug)]
pub(super) struct ServiceAddresses {
    /// `IP:PORT`, `fwmark N` or the name of the group.
    pub name: Word,
    pub listen: Vec<Spanned<SocketAddr>>,
    pub marks: Vec<Spanned<Mark>>,
}

impl ServiceAddresses {
    /// Parses the arguments of `virtual_server`: `IP [PORT]`, `fwmark N` or `group NAME`.
    pub fn parse(block: &Statement, groups: &BTreeMap<String, Self>, cx: &ParseContext) -> Option<Self> {
        Some(match block.arguments.as_slice() {
            [kind, name] if kind.value == "group" => {
                Self { name: name.clone(), ..value::lookup("virtual_server_group", name, groups, cx)?.clone() }
            }
            [kind, number] if kind.value == "fwmark" => {
                let mark = parse_mark(number, None, cx)?;
                let name = mark.clone().map(|(number, _)| format!("fwmark {number}"));
                Self { name, listen: Vec::new(), marks: vec![mark] }
            }
            _ => {
                let address = value::endpoint(block, cx)?;
                let name = address.clone().map(|address| address.to_string());
                Self { name, listen: vec![address], marks: Vec::new() }
            }
        })
    }

    /// Returns the name of the instance that has these addresses. keepalived runs a service on every director, but
    /// hamesh only on the holder of this instance.
    pub fn find_instance(&self, config: &RawConfig, cx: &ParseContext) -> Option<Word> {
        let Some(first_ip) = self.listen.first().map(|first| first.value.ip()) else {
            return self.find_instance_for_marks(config, cx);
        };
        let owner = |ip| instance_with(&config.instances, |address| address == ip);
        let first_owner = owner(first_ip);
        for address in &self.listen {
            let ip = address.value.ip();
            let error = |message: String| Diagnostic::error(&address.span, message);
            match owner(ip) {
                None => {
                    let help = suggest_instance(ip, &config.instances);
                    cx.report(error(format!("`{ip}` is not a VIP of any `vrrp_instance`")).help(help));
                }
                Some(other) if first_owner.is_some_and(|first| first.value != other.value) => {
                    let help = "put all addresses of a virtual server in one `vrrp_instance`";
                    cx.report(error(format!("`{first_ip}` and `{ip}` belong to different instances")).help(help));
                }
                Some(_) => {}
            }
        }
        first_owner.cloned()
    }

    /// A mark identifies no instance, so there must be only one instance, or all must fail over together.
    fn find_instance_for_marks(&self, config: &RawConfig, cx: &ParseContext) -> Option<Word> {
        let names: Vec<_> = config.instances.iter().map(|instance| instance.name.value.as_str()).collect();
        let in_one_sync_group = config
            .sync_groups
            .iter()
            .any(|group| names.iter().all(|name| group.instances.iter().any(|member| member.value == *name)));
        let message = match config.instances.first() {
            Some(first) if names.len() == 1 || in_one_sync_group => return Some(first.name.clone()),
            Some(_) => format!("the instance of this `fwmark` service is ambiguous: `{}`", names.join("` or `")),
            None => "a `fwmark` service needs a `vrrp_instance`".to_owned(),
        };
        let help = "put all instances in one `vrrp_sync_group`, or define the service in cluster.toml";
        cx.reject(Diagnostic::error(&self.name.span, message).help(help))
    }
}

/// Returns the name of the first instance that has a matching address.
fn instance_with(instances: &[RawInstance], matches: impl Fn(IpAddr) -> bool) -> Option<&Word> {
    let found = instances.iter().find(|instance| instance.all_addresses().any(|vip| matches(vip.value.addr())));
    found.map(|instance| &instance.name)
}

fn suggest_instance(ip: IpAddr, instances: &[RawInstance]) -> String {
    let same_family = instance_with(instances, |vip| vip.is_ipv4() == ip.is_ipv4());
    match same_family.or(instances.first().map(|first| &first.name)) {
        Some(name) => {
            format!("add it to `virtual_ipaddress_excluded` of `{}`; advertisements will not change", name.value)
        }
        None => "add a `vrrp_instance` with this address".to_owned(),
    }
}

fn parse_mark(word: &Word, family: Option<Family>, cx: &ParseContext) -> Option<Spanned<Mark>> {
    let number = value::parse_word(word, "a non-zero firewall mark", cx)?;
    Some(Spanned { value: (number, family), span: word.span.clone() })
}

/// Returns all `virtual_server_group` blocks by name.
pub(super) fn parse_groups(statements: &[Statement], cx: &ParseContext) -> BTreeMap<String, ServiceAddresses> {
    let mut groups = BTreeMap::new();
    for group in with_keyword(statements, "virtual_server_group").filter_map(|block| parse_group(block, cx)) {
        let Word { value: name, span } = group.name.clone();
        if let Some(previous) = groups.insert(name.clone(), group) {
            let error = Diagnostic::error(&span, format!("duplicate `virtual_server_group {name}`"));
            cx.report(error.related(&previous.name.span, "previously defined here"));
        }
    }
    groups
}

fn parse_group(block: &Statement, cx: &ParseContext) -> Option<ServiceAddresses> {
    const SYNTAX: &str = "expected `IP[-LAST] [PORT]`, `NETWORK/LENGTH [PORT]` or `fwmark N [inet|inet6]`";
    let name = value::argument(block, cx)?;
    if block.require_block(cx).is_empty() {
        cx.error(&name.span, format!("`virtual_server_group {}` is empty", name.value));
    }
    let (mut listen, mut marks) = (Vec::new(), Vec::new());
    for line in block.children() {
        let port = line.arguments.first().map_or(Some(0), |port| port.value.parse().ok());
        match (line.keyword(), line.arguments.as_slice(), port) {
            ("fwmark", [number], _) => marks.extend(parse_mark(number, None, cx)),
            ("fwmark", [number, word], _) => match FAMILIES.iter().find(|(name, _)| *name == word.value) {
                Some((_, family)) => marks.extend(parse_mark(number, Some(*family), cx)),
                None => cx.error(&word.span, "the family must be inet or inet6"),
            },
            (range, [] | [_], Some(port)) => match expand_range(range) {
                Some(ips) => listen.extend(ips.into_iter().map(|ip| line.spanned(SocketAddr::new(ip, port)))),
                None => {
                    let help =
                        format!("use the form 10.0.0.3-10 or 10.0.0.8/29, with at most {MAX_RANGE_SIZE} addresses");
                    cx.report(Diagnostic::error(line.span(), format!("invalid address range `{range}`")).help(help));
                }
            },
            _ => cx.error(line.span(), SYNTAX),
        }
        line.forbid_block(cx);
    }
    Some(ServiceAddresses { name, listen, marks })
}

/// Lists the addresses of `10.0.0.3`, `10.0.0.3-10`, `10.0.0.3-10.0.1.5` or `10.0.0.8/29`. As in keepalived, a prefix
/// must have no host bits set, and includes its network and broadcast addresses.
fn expand_range(text: &str) -> Option<Vec<IpAddr>> {
    let bounds = if let Some((first, last)) = text.split_once('-') {
        let first = first.parse().ok()?;
        (first, last.parse().ok().or_else(|| replace_last_segment(first, last))?)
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
    (1..=MAX_RANGE_SIZE).contains(&addresses.len()).then_some(addresses)
}

/// Replaces the last octet of an IPv4 address (decimal), or the last group of an IPv6 address (hexadecimal).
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
            Some((found.first()?.to_string(), found.last()?.to_string(), found.len()))
        };
        let expected = |first: &str, last: &str, count| Some((first.to_owned(), last.to_owned(), count));
        assert_eq!(summary("10.0.0.3"), expected("10.0.0.3", "10.0.0.3", 1));
        assert_eq!(summary("10.0.0.3-10"), expected("10.0.0.3", "10.0.0.10", 8));
        assert_eq!(summary("10.0.0.250-10.0.1.5"), expected("10.0.0.250", "10.0.1.5", 12));
        assert_eq!(summary("192.168.202.8/29"), expected("192.168.202.8", "192.168.202.15", 8));
        assert_eq!(summary("10.0.0.7/32"), expected("10.0.0.7", "10.0.0.7", 1));
        assert_eq!(summary("10.0.0.0/20"), expected("10.0.0.0", "10.0.15.255", 4096));
        assert_eq!(summary("2001:db8::2-9"), expected("2001:db8::2", "2001:db8::9", 8));
        assert_eq!(summary("2001:db8::10/124"), expected("2001:db8::10", "2001:db8::1f", 16));
        assert_eq!(summary("2001:db8::1/128"), expected("2001:db8::1", "2001:db8::1", 1));
        for invalid in [
            "10.0.0.9-3",
            "10.0.0.9/29",
            "10.0.0.0/19",
            "10.0.0.0/33",
            "0.0.0.0/0",
            "2001:db8::/64",
            "::/129",
            "::/0",
            "10.0.0.1-::2",
            "/24",
        ] {
            assert_eq!(summary(invalid), None, "{invalid}");
        }
    }
}
