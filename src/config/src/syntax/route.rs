//! Routes and rules in the syntax of `ip route` and `ip rule`.
//!
//! [`parse_route`] and [`parse_rule`] walk over the words of one line with an [`OptionParser`].
//! They report the first error to the [`ParseContext`], and return `None`.

use super::value::{is_interface_name, lookup, parse_prefix};
use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use hamesh_model::route::{
    Bounds, MAIN_TABLE, METRICS, MarkSelector, NextHop, PREFERENCES, Realms, Route, RouteAction,
    Rule,
};
use hamesh_state::address::Family;
use ipnet::IpNet;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

/// The kernel's `RT_TABLE_DEFAULT`.
const DEFAULT_TABLE: u32 = 253;
/// The kernel's `RT_TABLE_LOCAL`.
const LOCAL_TABLE: u32 = 255;
/// The table of a rule that does not name one, the kernel's `RT_TABLE_UNSPEC`.
const UNSPECIFIED_TABLE: u32 = 0;
/// The `protocol` that marks hamesh's routes and rules.
const OWN_PROTOCOL: &str = "112";
const DEFAULT_HOP_WEIGHT: u16 = 1;
/// The kernel stores a next hop's weight minus one in a byte.
const MAX_HOP_WEIGHT: u16 = 256;

/// The names of scopes, with the kernel's `RT_SCOPE_*` values.
const SCOPES: [(&str, u8); 5] = [
    ("global", 0),
    ("universe", 0),
    ("site", 200),
    ("link", 253),
    ("host", 254),
];

// The files in which iproute2 assigns names to numbers.
const TABLE_NAMES_FILE: &str = "/etc/iproute2/rt_tables";
const REALM_NAMES_FILE: &str = "/etc/iproute2/rt_realms";
const TOS_NAMES_FILE: &str = "/etc/iproute2/rt_dsfield";

const ROUTE_USAGE: &str = "syntax: [local|blackhole|unreachable|prohibit|throw] DESTINATION [from \
    NETWORK] [via ROUTER] [dev INTERFACE] [src ADDRESS] [table N] [metric N] [scope S] [tos N] [pref \
    low|medium|high] [onlink] [mtu|advmss|window|hoplimit|initcwnd|... [lock] N] [congctl [lock] \
    NAME] [realms [FROM/]TO] [no_track] [nexthop [via ROUTER] [dev INTERFACE] [weight N] [realms \
    [FROM/]TO] [onlink]]...";
const RULE_USAGE: &str = "syntax: [not] [from NETWORK] [to NETWORK] [tos N] [fwmark M[/MASK]] \
    [iif INTERFACE] [oif INTERFACE] [ipproto P] [sport N[-N]] [dport N[-N]] [uidrange N-N] \
    [tunnel-id N] [realms [FROM/]TO] [suppress_prefixlength N] [suppress_ifgroup N] [no_track] \
    priority N (lookup TABLE|l3mdev|goto N|nop|blackhole|unreachable|prohibit)";

/// Route options of keepalived that hamesh rejects, each with a help text.
pub const UNSUPPORTED_ROUTE_OPTIONS: [(&str, &str); 7] = [
    (
        "add",
        "routes are always prepended; use a higher `metric` to prefer existing routes",
    ),
    (
        "append",
        "routes are always prepended; use a higher `metric` to prefer existing routes",
    ),
    (
        "expires",
        "a route stays installed while the node holds its VIP",
    ),
    ("encap", "create a tunnel interface and route through it"),
    ("ttl-propagate", "MPLS routes are not supported"),
    ("as", "MPLS routes are not supported"),
    ("vrf", "use `table N` with the table of the VRF"),
];

/// The names that a rule's `ipproto` accepts, with their IANA protocol numbers.
const IP_PROTOCOLS: [(&str, u8); 12] = [
    ("icmp", 1),
    ("igmp", 2),
    ("tcp", 6),
    ("udp", 17),
    ("gre", 47),
    ("esp", 50),
    ("ah", 51),
    ("ipv6-icmp", 58),
    ("ospf", 89),
    ("vrrp", 112),
    ("sctp", 132),
    ("udplite", 136),
];

/// Parses the arguments of `ip route add`, such as `10.0.0.0/8 via 192.0.2.1 dev eth0`.
pub fn parse_route(words: &[Spanned<String>], cx: &ParseContext) -> Option<Route> {
    let mut route = Route::new(default_prefix(Family::V4));
    let mut destination = None;
    let mut second_gateway = None;

    let mut parser = OptionParser::new(words, cx)?;
    while let Some(keyword) = parser.next_keyword() {
        match keyword {
            "unicast" | "prepend" | "inet" | "inet6" => {}
            "blackhole" => route.action = RouteAction::Blackhole,
            "unreachable" => route.action = RouteAction::Unreachable,
            "prohibit" => route.action = RouteAction::Prohibit,
            "throw" => route.action = RouteAction::Throw,
            "local" => route.action = RouteAction::Local,
            "to" => destination = Some(parser.value()?),
            "from" => route.from = Some(parse_network(parser.value()?, Family::V6, cx)?),
            "via" | "gw" => route.via = Some(parser.address()?),
            "or" => second_gateway = Some(parser.address()?),
            "dev" | "oif" => route.device = Some(parser.interface()?),
            "src" => route.source = Some(parser.address()?),
            "table" => route.table = parser.route_table()?,
            "metric" | "priority" | "preference" => route.metric = Some(parser.number()?),
            "scope" => route.scope = Some(parse_scope(parser.value()?, cx)?),
            "tos" | "dsfield" => route.tos = parser.tos()?,
            "realms" => route.realms = Some(parser.realms()?),
            "congctl" => {
                route.congestion_locked = parser.skip(&["lock"]);
                route.congestion = Some(parser.value()?.value.clone());
            }
            "pref" => {
                let parse_preference = |text: &str| lookup(&PREFERENCES, text);
                route.preference = Some(parser.parse("low, medium or high", parse_preference)?);
            }
            "onlink" => route.onlink = true,
            "nexthop" => route.hops = parse_next_hops(&mut parser)?,
            "no_track" => route.untracked = true,
            "protocol" => parser.ignore_protocol()?,
            _ => match METRICS.iter().position(|metric| metric.keyword == keyword) {
                Some(index) => parse_route_metric(&mut parser, &mut route, index)?,
                None if destination.is_none() => destination = Some(parser.keyword),
                None => return parser.reject_route_option("route"),
            },
        }
    }

    if let Some(gateway) = second_gateway {
        add_second_gateway(&mut route, gateway);
    }

    let Some(destination) = destination else {
        return cx.reject(
            Diagnostic::error(&words[0].span, "a route needs a destination").help(ROUTE_USAGE),
        );
    };

    route.to = parse_network(destination, route_family(&route, words), cx)?;
    if let Some(message) = find_route_error(&route) {
        return cx.reject(Diagnostic::error(&destination.span, message).help(ROUTE_USAGE));
    }

    Some(route)
}

/// Parses `[lock] VALUE` after the name of the metric at `index` in [`METRICS`].
fn parse_route_metric(
    parser: &mut OptionParser<'_>,
    route: &mut Route,
    index: usize,
) -> Option<()> {
    let is_locked = parser.skip(&["lock"]);
    if is_locked {
        route.locked.insert(index);
    }

    let name = METRICS[index].keyword;
    let value = parser.parse("a number", |text| parse_metric_value(name, text))?;
    route.metrics.insert(index, value);
    Some(())
}

/// Infers a route's family from its gateways and source, or else from the word `inet6`.
fn route_family(route: &Route, words: &[Spanned<String>]) -> Family {
    if let Some(address) = route_addresses(route).next() {
        Family::of(address)
    } else if words.iter().any(|word| word.value == "inet6") {
        Family::V6
    } else {
        Family::V4
    }
}

/// Converts `route` to an equal-cost multipath route, for keepalived's `via A or B`.
fn add_second_gateway(route: &mut Route, gateway: IpAddr) {
    let device = route.device.take();
    let onlink = std::mem::take(&mut route.onlink);
    let hop = |via| NextHop {
        via,
        device: device.clone(),
        weight: DEFAULT_HOP_WEIGHT,
        onlink,
        realms: None,
    };

    route.hops = vec![hop(route.via.take()), hop(Some(gateway))];
}

/// Returns the gateways and the source addresses.
fn route_addresses(route: &Route) -> impl Iterator<Item = IpAddr> {
    [route.via, route.source, route.from.map(|from| from.addr())]
        .into_iter()
        .chain(route.hops.iter().map(|hop| hop.via))
        .flatten()
}

/// Describes an invalid combination of options, if there is one.
fn find_route_error(route: &Route) -> Option<String> {
    let family = Family::of(route.to.addr());
    if let Some(ip) = route_addresses(route).find(|ip| Family::of(*ip) != family) {
        return Some(format!(
            "`{ip}` has a different address family than the route's destination"
        ));
    }

    let has_realms = route.realms.is_some() || route.hops.iter().any(|hop| hop.realms.is_some());
    if family == Family::V6 && has_realms {
        return Some("`realms` is only valid for IPv4".into());
    }

    if family == Family::V4 && route.from.is_some() {
        return Some("`from` is only valid for IPv6; use a separate table and a rule".into());
    }

    let forwards = route.action == RouteAction::Forward;
    let has_single_hop = route.via.is_some() || route.device.is_some();
    let is_multipath = !route.hops.is_empty();
    if !is_multipath && forwards && !has_single_hop {
        return Some("a route needs `via`, `dev` or `nexthop`".into());
    }
    if is_multipath && (!forwards || has_single_hop) {
        return Some("`nexthop` cannot follow `via`, `dev` or a route type".into());
    }

    None
}

/// Parses the rest of the line after the first `nexthop`.
fn parse_next_hops(parser: &mut OptionParser<'_>) -> Option<Vec<NextHop>> {
    let empty = || NextHop {
        via: None,
        device: None,
        weight: DEFAULT_HOP_WEIGHT,
        onlink: false,
        realms: None,
    };
    let parse_weight = |text: &str| {
        text.parse()
            .ok()
            .filter(|weight| (1..=MAX_HOP_WEIGHT).contains(weight))
    };

    let mut hops = Vec::new();
    let mut hop = empty();
    while let Some(keyword) = parser.next_keyword() {
        match keyword {
            "nexthop" => hops.push(std::mem::replace(&mut hop, empty())),
            "via" => hop.via = Some(parser.address()?),
            "dev" => hop.device = Some(parser.interface()?),
            "weight" => hop.weight = parser.parse("a weight from 1 to 256", parse_weight)?,
            "onlink" => hop.onlink = true,
            "realms" => hop.realms = Some(parser.realms()?),
            _ => return parser.reject_route_option("nexthop"),
        }
    }

    hops.push(hop);
    Some(hops)
}

/// Parses the arguments of `ip rule add`, such as `from 10.0.0.0/8 lookup 7 priority 100`.
///
/// A rule without `priority` gets `default_priority`, or is rejected if that is `None`.
pub fn parse_rule(
    words: &[Spanned<String>],
    default_priority: Option<u32>,
    cx: &ParseContext,
) -> Option<Rule> {
    let family = if is_ipv6_rule(words) {
        Family::V6
    } else {
        Family::V4
    };
    let mut rule = Rule::new(family);
    let mut table = None;
    let mut priority = default_priority;

    let mut parser = OptionParser::new(words, cx)?;
    while let Some(keyword) = parser.next_keyword() {
        match keyword {
            "inet" | "inet6" | "type" => {}
            "not" => rule.invert = true,
            "from" => {
                let network = parse_network(parser.value()?, family, cx)?;
                rule.from = (network.prefix_len() > 0).then_some(network);
            }
            "to" => {
                let network = parse_network(parser.value()?, family, cx)?;
                rule.to = (network.prefix_len() > 0).then_some(network);
            }
            "tos" | "dsfield" => rule.tos = parser.tos()?,
            "fwmark" => rule.mark = Some(parser.parse("a firewall mark", parse_mark)?),
            "iif" | "dev" => rule.iif = Some(parser.interface()?),
            "oif" => rule.oif = Some(parser.interface()?),
            "ipproto" => rule.protocol = Some(parser.ip_protocol()?),
            "sport" => rule.source_ports = Some(parser.range()?),
            "dport" => rule.destination_ports = Some(parser.range()?),
            "uidrange" => rule.users = Some(parser.range()?),
            "tunnel-id" => rule.tunnel = Some(parser.number()?),
            "suppress_prefixlength" | "sup_pl" => rule.suppress_length = Some(parser.number()?),
            "suppress_ifgroup" | "sup_group" => rule.suppress_group = Some(parser.number()?),
            "l3mdev" => rule.l3mdev = true,
            "realms" => rule.realms = Some(parser.realms()?),
            "protocol" => parser.ignore_protocol()?,
            "goto" => rule.action = RouteAction::Goto(parser.number()?),
            "nop" => rule.action = RouteAction::Nop,
            "blackhole" => rule.action = RouteAction::Blackhole,
            "unreachable" => rule.action = RouteAction::Unreachable,
            "prohibit" => rule.action = RouteAction::Prohibit,
            "table" | "lookup" => table = Some(parse_table(parser.value()?, cx)?),
            "priority" | "preference" | "order" => priority = Some(parser.number()?),
            "no_track" => rule.untracked = true,
            _ => return parser.reject_option("rule", RULE_USAGE),
        }
    }

    finish_rule(rule, table, priority, &words[0].span, cx)
}

/// Sets the table and the priority of `rule`, after checking them against its action.
fn finish_rule(
    rule: Rule,
    table: Option<u32>,
    priority: Option<u32>,
    span: &Span,
    cx: &ParseContext,
) -> Option<Rule> {
    if table.is_none() && rule.action == RouteAction::Forward && !rule.l3mdev {
        return cx
            .reject(Diagnostic::error(span, "a rule needs a table or an action").help(RULE_USAGE));
    }

    // If the kernel chose the priority, hamesh could not identify the rule later. Priority 0
    // belongs to the kernel's rule for the table `local`.
    let Some(priority) = priority.filter(|priority| *priority > 0) else {
        return cx.reject(
            Diagnostic::error(span, "a rule needs a `priority` of at least 1").help(RULE_USAGE),
        );
    };

    if matches!(rule.action, RouteAction::Goto(target) if target <= priority) {
        return cx.fail(
            span,
            format!("the `goto` target must be greater than the rule's priority, {priority}"),
        );
    }

    Some(Rule {
        table: table.unwrap_or(UNSPECIFIED_TABLE),
        priority,
        ..rule
    })
}

/// Whether a rule is for IPv6, because it contains an IPv6 address, `inet6` or `default6`.
pub fn is_ipv6_rule(words: &[Spanned<String>]) -> bool {
    words.iter().any(|word| {
        word.value.contains(':') || ["inet6", "default6"].contains(&word.value.as_str())
    })
}

/// A cursor over a line of `KEYWORD [VALUE]` options.
struct OptionParser<'a> {
    /// The most recent keyword.
    keyword: &'a Spanned<String>,
    remaining: &'a [Spanned<String>],
    cx: &'a ParseContext,
}

impl<'a> OptionParser<'a> {
    /// Returns `None` if the line is empty.
    fn new(words: &'a [Spanned<String>], cx: &'a ParseContext) -> Option<Self> {
        Some(Self {
            keyword: words.first()?,
            remaining: words,
            cx,
        })
    }

    fn next_keyword(&mut self) -> Option<&'a str> {
        self.keyword = self.remaining.split_off_first()?;
        Some(&self.keyword.value)
    }

    /// Consumes the next word and returns true if it is one of `optional`.
    fn skip(&mut self, optional: &[&str]) -> bool {
        match self.remaining {
            [word, rest @ ..] if optional.contains(&word.value.as_str()) => {
                self.remaining = rest;
                true
            }
            _ => false,
        }
    }

    /// Consumes the value of the current keyword, and reports an error if the line ends instead.
    fn value(&mut self) -> Option<&'a Spanned<String>> {
        // keepalived allows an address family before an address.
        self.skip(&["inet", "inet6"]);

        let Spanned {
            value: keyword,
            span,
        } = self.keyword;
        self.remaining
            .split_off_first()
            .or_else(|| self.cx.fail(span, format!("`{keyword}` needs a value")))
    }

    /// Consumes a value and converts it with `parse`. `expected` describes it in the error.
    fn parse<T>(&mut self, expected: &str, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        parse_word(self.value()?, expected, self.cx, parse)
    }

    fn address(&mut self) -> Option<IpAddr> {
        self.parse("an address", |text| text.parse().ok())
    }

    fn interface(&mut self) -> Option<String> {
        self.parse("a valid interface name", |text| {
            is_interface_name(text).then(|| text.to_owned())
        })
    }

    fn number<T: FromStr>(&mut self) -> Option<T> {
        self.parse("a number", |text| text.parse().ok())
    }

    /// Parses `N` or `FIRST-LAST`, and returns the first and last number.
    fn range<T: FromStr + PartialOrd>(&mut self) -> Option<Bounds<T>> {
        self.parse("a number or a range such as 7-9", |text| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let first: T = first.parse().ok()?;
            let last: T = last.parse().ok()?;
            (first <= last).then_some(Bounds {
                start: first,
                end: last,
            })
        })
    }

    fn ip_protocol(&mut self) -> Option<u8> {
        self.parse("an IP protocol name or number", |text| {
            lookup(&IP_PROTOCOLS, text).or_else(|| text.parse().ok())
        })
    }

    /// Parses `[FROM/]TO`.
    fn realms(&mut self) -> Option<Realms> {
        let cx = self.cx;
        let expected = format!("a realm number or a name in {REALM_NAMES_FILE}");
        self.parse(&expected, |text| {
            let (from, to) = text.split_once('/').unwrap_or(("0", text));
            Some(Realms {
                from: parse_id(from, REALM_NAMES_FILE, cx)?,
                to: parse_id(to, REALM_NAMES_FILE, cx)?,
            })
        })
    }

    /// Parses the table of a route, which cannot be `local`.
    fn route_table(&mut self) -> Option<u32> {
        let word = self.value()?;
        let table = parse_table(word, self.cx)?;
        if table == LOCAL_TABLE {
            return self
                .cx
                .fail(&word.span, "the table `local` is reserved for the kernel");
        }

        Some(table)
    }

    /// Parses a type of service, as a number or a name.
    fn tos(&mut self) -> Option<u8> {
        let cx = self.cx;
        let expected = format!("a number up to 255 or a name in {TOS_NAMES_FILE}");
        self.parse(&expected, |text| parse_id(text, TOS_NAMES_FILE, cx))
    }

    /// Consumes the value of `protocol`, and warns unless it is the number that hamesh always uses.
    fn ignore_protocol(&mut self) -> Option<()> {
        let protocol = self.value()?;
        if protocol.value != OWN_PROTOCOL {
            let warning = Diagnostic::warning(&self.keyword.span, "`protocol` is ignored");
            self.cx
                .report(warning.help("hamesh identifies its routes and rules by protocol 112"));
        }

        Some(())
    }

    /// Rejects the current keyword of a `route` or `nexthop`, with specific help if there is any.
    fn reject_route_option<T>(&self, object: &str) -> Option<T> {
        let help = lookup(&UNSUPPORTED_ROUTE_OPTIONS, &self.keyword.value).unwrap_or(ROUTE_USAGE);
        self.reject_option(object, help)
    }

    /// Rejects the current keyword as an unsupported option of `object`.
    fn reject_option<T>(&self, object: &str, help: &str) -> Option<T> {
        let Spanned {
            value: keyword,
            span,
        } = self.keyword;
        let message = format!("unsupported {object} option `{keyword}`");
        self.cx.reject(Diagnostic::error(span, message).help(help))
    }
}

/// Applies `parse`, and reports "`word` is not `expected`" if it fails.
fn parse_word<T>(
    word: &Spanned<String>,
    expected: &str,
    cx: &ParseContext,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Option<T> {
    parse(&word.value)
        .or_else(|| cx.fail(&word.span, format!("`{}` is not {expected}", word.value)))
}

/// Converts the value of a route metric to the kernel's unit.
///
/// Accepts a raw number, a time in `ms` or `s`, or a boolean.
fn parse_metric_value(metric: &str, text: &str) -> Option<u32> {
    match text {
        "on" | "true" | "yes" => return Some(1),
        "off" | "false" | "no" => return Some(0),
        "ecn" if metric == "features" => return Some(1),
        _ => {}
    }

    // The kernel stores `rtt` in eighths of a millisecond, and `rttvar` in quarters.
    let units_per_ms = match metric {
        "rtt" => 8,
        "rttvar" => 4,
        _ => 1,
    };

    if let Some(milliseconds) = text.strip_suffix("ms") {
        milliseconds.parse::<u32>().ok()?.checked_mul(units_per_ms)
    } else if let Some(seconds) = text.strip_suffix('s') {
        seconds
            .parse::<u32>()
            .ok()?
            .checked_mul(1000 * units_per_ms)
    } else {
        text.parse().ok()
    }
}

/// Parses the number or the name of a routing table.
fn parse_table(word: &Spanned<String>, cx: &ParseContext) -> Option<u32> {
    let expected = format!("a table number or a name in {TABLE_NAMES_FILE}");
    parse_word(word, &expected, cx, |text| match text {
        "default" => Some(DEFAULT_TABLE),
        "main" => Some(MAIN_TABLE),
        "local" => Some(LOCAL_TABLE),
        _ => parse_id(text, TABLE_NAMES_FILE, cx).filter(|table| *table != UNSPECIFIED_TABLE),
    })
}

/// Parses a number, or looks up a name in an iproute2 file of `NUMBER NAME` lines.
fn parse_id<T: TryFrom<u32>>(text: &str, names_file: &str, cx: &ParseContext) -> Option<T> {
    let match_line = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let number = words.next()?;
        let name = words.next()?;
        if name == text {
            parse_integer(number)
        } else {
            None
        }
    };

    let id = parse_integer(text).or_else(|| {
        // The name may stand for any number.
        if cx.ignores_files {
            return Some(1);
        }

        let file = cx.read(Path::new(names_file)).ok()?;
        file.text.lines().find_map(match_line)
    })?;
    id.try_into().ok()
}

/// Parses a decimal number, or a hexadecimal one with the prefix `0x`.
fn parse_integer(text: &str) -> Option<u32> {
    match text.strip_prefix("0x") {
        Some(hex) => u32::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    }
}

pub(super) fn parse_scope(word: &Spanned<String>, cx: &ParseContext) -> Option<u8> {
    let expected = "a scope: global, site, link, host or a number";
    parse_word(word, expected, cx, |text| {
        lookup(&SCOPES, text).or_else(|| text.parse().ok())
    })
}

/// Parses `MARK[/MASK]`.
fn parse_mark(text: &str) -> Option<MarkSelector> {
    let (mark, mask) = text.split_once('/').unwrap_or((text, "0xffffffff"));
    Some(MarkSelector {
        mark: parse_integer(mark)?,
        mask: parse_integer(mask)?,
    })
}

/// Parses a prefix and clears its host bits, which the kernel would reject.
///
/// `family` decides whether `default`, `all` and `any` mean IPv4 or IPv6.
fn parse_network(word: &Spanned<String>, family: Family, cx: &ParseContext) -> Option<IpNet> {
    parse_word(word, "a network", cx, |text| match text {
        "default" | "all" | "any" => Some(default_prefix(family)),
        "default6" => Some(default_prefix(Family::V6)),
        _ => parse_prefix(text).map(|net| net.trunc()),
    })
}

/// Returns `0.0.0.0/0` or `::/0`.
fn default_prefix(family: Family) -> IpNet {
    IpNet::new_assert(family.unspecified(), 0)
}
