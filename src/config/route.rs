//! Routes and rules in the words of `ip route` and `ip rule`, as both kinds of file have them.

use super::diagnostic::{Diagnostic, Spanned, ParseContext};
use super::group::is_interface_name;
use super::reader::Value;
use crate::model::route::{RouteAction, NextHop, MAIN_TABLE, METRICS, PREFERENCES, Realms, Route, Routing, Rule};
use hamesh_raft::command::Family;
use ipnet::IpNet;
use std::net::IpAddr;
use std::slice::Iter;
use std::str::FromStr;

/// The kernel's own table.
const LOCAL: u32 = 255;

/// What a route may say.
const ROUTE: &str = "DESTINATION [via ROUTER] [dev INTERFACE] [src ADDRESS] [table N] [metric N] [scope S] [tos N] [pref low|medium|\
                     high] [onlink] [mtu|advmss|window|hoplimit|initcwnd|... [lock] N] [congctl [lock] NAME] [realms [FROM/]TO] \
                     [no_track] [nexthop [via ROUTER] [dev INTERFACE] [weight N] [realms [FROM/]TO] [onlink]]..., or local, blackhole, unreachable, prohibit or throw before the destination";
/// What a rule may say.
const RULE: &str = "[not] [from NETWORK] [to NETWORK] [tos N] [fwmark M[/MASK]] [iif INTERFACE] [oif INTERFACE] [ipproto P] [sport \
                    N[-N]] [dport N[-N]] [uidrange N-N] [tunnel-id N] [realms [FROM/]TO] [suppress_prefixlength N] [suppress_ifgroup N] [no_track] priority N, \
                    and lookup TABLE, l3mdev, goto N, nop, blackhole, unreachable or prohibit";
/// What keepalived has of a route beside, with what to do instead.
pub(super) const REFUSED: [(&str, &str); 8] = [
    ("add", "it stands before others to the same network: with a higher `metric` it stands behind them"),
    ("append", "it stands before others to the same network: with a higher `metric` it stands behind them"),
    ("expires", "it stands as long as its VIP is held here"),
    ("encap", "make an interface for the tunnel, and the route by that"),
    ("ttl-propagate", "it is for the labels of MPLS, and `encap` is not served"),
    ("as", "it is for the labels of MPLS, and `encap` is not served"),
    ("from", "give it a table, and that a rule with `from`"),
    ("vrf", "name the table of the VRF: `table N`"),
];
/// Where `ip` has the names of tables.
const TABLES: &str = "/etc/iproute2/rt_tables";
/// Where it has those of realms.
const REALMS: &str = "/etc/iproute2/rt_realms";
/// And those of types of service.
const DSFIELD: &str = "/etc/iproute2/rt_dsfield";
/// Protocols that a rule may name; others by number.
const PROTOCOLS: [(&str, u8); 12] = [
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

type Words<'a> = Iter<'a, Spanned<String>>;

/// Reads `vip.NAME.routes` or `rules`: a list of strings.
pub(super) fn read_list<T>(
    value: Value<'_>,
    read: impl Fn(&[Spanned<String>], &ParseContext) -> Option<T>,
    log: &ParseContext,
) -> Vec<T> {
    let line = |item: Value<'_>| {
        let Spanned { value: text, span: place } = item.string()?;
        let word = |word: &str| Spanned { value: word.to_owned(), span: place.clone() };
        let mut words: Vec<_> = text.split_whitespace().map(word).collect();
        if words.is_empty() {
            words.push(word(""));
        }
        read(&words, log)
    };
    value.list().unwrap_or_default().into_iter().filter_map(line).collect()
}

/// The lines of `[vip.NAME]` that say this.
pub(super) fn show(Routing { routes, rules }: &Routing, quoted: fn(String) -> String) -> Vec<String> {
    let list = |name: &str, lines: Vec<String>| (!lines.is_empty()).then(|| format!("{name} = [{}]", lines.join(", ")));
    let routes = list("routes", routes.iter().map(|route| quoted(route.to_string())).collect());
    let rules = list("rules", rules.iter().map(|rule| quoted(rule.to_string())).collect());
    routes.into_iter().chain(rules).collect()
}

/// Reads a route.
pub(super) fn route(words: &[Spanned<String>], log: &ParseContext) -> Option<Route> {
    let mut route = Route::new(everything(Family::V4));
    let (mut to, mut other) = (None, None);
    let mut rest = words.iter();
    while let Some(word) = rest.next() {
        match word.value.as_str() {
            "unicast" | "prepend" | "inet" | "inet6" => {}
            kind @ ("blackhole" | "unreachable" | "prohibit" | "throw" | "local") => route.action = fate_of(kind),
            "to" => to = Some(next(word, &mut rest, log)?),
            "via" | "gw" => route.via = Some(address(word, next(word, &mut rest, log)?, log)?),
            "or" => other = Some(address(word, next(word, &mut rest, log)?, log)?),
            "dev" | "oif" => route.device = Some(interface(next(word, &mut rest, log)?, log)?),
            "src" => route.source = Some(address(word, next(word, &mut rest, log)?, log)?),
            "table" => {
                let table = next(word, &mut rest, log)?;
                route.table = table_of(table, log)?;
                if route.table == LOCAL {
                    log.report(Diagnostic::error(&table.span, "the routes in the table `local` are the kernel's own"));
                    return None;
                }
            }
            "metric" | "priority" | "preference" => {
                route.metric = Some(number(word, next(word, &mut rest, log)?, log)?);
            }
            "scope" => route.scope = Some(scope_of(next(word, &mut rest, log)?, log)?),
            "tos" | "dsfield" => route.tos = tos_of(next(word, &mut rest, log)?, log)?,
            "realms" => route.realms = Some(realms_of(next(word, &mut rest, log)?, log)?),
            "congctl" => {
                let mut name = next(word, &mut rest, log)?;
                route.congestion_locked = name.value == "lock";
                if route.congestion_locked {
                    name = next(word, &mut rest, log)?;
                }
                route.congestion = Some(name.value.clone());
            }
            "pref" => {
                let word = next(word, &mut rest, log)?;
                let known = PREFERENCES.iter().find(|(name, _)| *name == word.value);
                route.preference = Some(known.or_else(|| wrong(word, "low, medium or high", log))?.1);
            }
            "onlink" => route.onlink = true,
            "nexthop" => route.hops = read_hops(&mut rest, log)?,
            "no_track" => route.untracked = true,
            "protocol" => protocol(word, next(word, &mut rest, log)?, log),
            _ if read_metric(&mut route, word, &mut rest, log)? => {}
            _ if to.is_none() => to = Some(word),
            _ => return unsupported(word, "route", ROUTE, log),
        }
    }
    if let Some(other) = other {
        // keepalived's word for a second router, which shares what goes there with the first.
        let (device, onlink) = (route.device.take(), std::mem::take(&mut route.onlink));
        let hop = |via| NextHop { via, device: device.clone(), weight: 1, onlink, realms: None };
        route.hops = vec![hop(route.via.take()), hop(Some(other))];
    }
    let Some(to) = to else {
        log.report(Diagnostic::error(&words.first()?.span, "a route needs a destination").help(ROUTE));
        return None;
    };
    let six = words.iter().any(|word| word.value == "inet6");
    let routers = [route.via, route.source].into_iter().chain(route.hops.iter().map(|hop| hop.via)).flatten();
    let of = routers.clone().next().map_or(if six { Family::V6 } else { Family::V4 }, Family::of);
    route.to = prefix(to, of, log)?;
    let family = Family::of(route.to.addr());
    let wrong = if let Some(other) = routers.into_iter().find(|other| Family::of(*other) != family) {
        format!("`{other}` is of another family than the route's destination")
    } else if family == Family::V6 && (route.realms.is_some() || route.hops.iter().any(|hop| hop.realms.is_some())) {
        "`realms` are of IPv4".to_owned()
    } else {
        let one_way = route.via.is_some() || route.device.is_some();
        match (route.action == RouteAction::Forward, one_way, route.hops.is_empty()) {
            (true, false, true) => "a route needs `via`, `dev` or `nexthop`".to_owned(),
            (false, _, false) | (true, true, false) => "a route with `nexthop` has no other way".to_owned(),
            (true, true, true) | (true, false, false) | (false, _, true) => return Some(route),
        }
    };
    log.report(Diagnostic::error(&to.span, wrong).help(ROUTE));
    None
}

/// Reads one of [`METRICS`] with its value. Whether it is one.
fn read_metric(route: &mut Route, word: &Spanned<String>, rest: &mut Words<'_>, log: &ParseContext) -> Option<bool> {
    let Some(at) = METRICS.iter().position(|(known, _)| *known == word.value) else { return Some(false) };
    let mut value = next(word, rest, log)?;
    if value.value == "lock" {
        route.locked.insert(at);
        value = next(word, rest, log)?;
    }
    route.metrics.insert(at, metric_of(word, value, log)?);
    Some(true)
}

/// What stands behind the first `nexthop`.
fn read_hops(rest: &mut Words<'_>, log: &ParseContext) -> Option<Vec<NextHop>> {
    let empty = || NextHop { via: None, device: None, weight: 1, onlink: false, realms: None };
    let (mut hops, mut hop) = (Vec::new(), empty());
    while let Some(word) = rest.next() {
        match word.value.as_str() {
            "nexthop" => hops.push(std::mem::replace(&mut hop, empty())),
            "via" => hop.via = Some(address(word, next(word, rest, log)?, log)?),
            "dev" => hop.device = Some(interface(next(word, rest, log)?, log)?),
            "weight" => {
                let word = next(word, rest, log)?;
                let weight = word.value.parse().ok().filter(|weight| (1..=256).contains(weight));
                hop.weight = weight.or_else(|| wrong(word, "a weight from 1 to 256", log))?;
            }
            "onlink" => hop.onlink = true,
            "realms" => hop.realms = Some(realms_of(next(word, rest, log)?, log)?),
            _ => return unsupported(word, "nexthop", ROUTE, log),
        }
    }
    hops.push(hop);
    Some(hops)
}

/// Reads a rule that has a priority of its own.
pub(super) fn numbered_rule(words: &[Spanned<String>], log: &ParseContext) -> Option<Rule> {
    rule(words, None, log)
}

/// Reads a rule. `usual` is the priority of one that has none.
pub(super) fn rule(words: &[Spanned<String>], usual: Option<u32>, log: &ParseContext) -> Option<Rule> {
    let family = if is_about_ipv6(words) { Family::V6 } else { Family::V4 };
    let mut rule = Rule::new(family);
    let (mut table, mut priority) = (None, usual);
    let mut rest = words.iter();
    while let Some(word) = rest.next() {
        match word.value.as_str() {
            "inet" | "inet6" => {}
            "not" => rule.invert = true,
            "from" => {
                rule.from = Some(prefix(next(word, &mut rest, log)?, family, log)?).filter(|from| from.prefix_len() > 0);
            }
            "to" => rule.to = Some(prefix(next(word, &mut rest, log)?, family, log)?).filter(|to| to.prefix_len() > 0),
            "tos" | "dsfield" => rule.tos = tos_of(next(word, &mut rest, log)?, log)?,
            "fwmark" => rule.mark = Some(mark_of(word, next(word, &mut rest, log)?, log)?),
            "iif" | "dev" => rule.iif = Some(interface(next(word, &mut rest, log)?, log)?),
            "oif" => rule.oif = Some(interface(next(word, &mut rest, log)?, log)?),
            "ipproto" => rule.protocol = Some(protocol_of(next(word, &mut rest, log)?, log)?),
            "sport" => rule.source_ports = Some(range(word, next(word, &mut rest, log)?, log)?),
            "dport" => rule.destination_ports = Some(range(word, next(word, &mut rest, log)?, log)?),
            "uidrange" => rule.users = Some(range(word, next(word, &mut rest, log)?, log)?),
            "tunnel-id" => rule.tunnel = Some(number(word, next(word, &mut rest, log)?, log)?),
            "suppress_prefixlength" | "sup_pl" => {
                rule.suppress_length = Some(number(word, next(word, &mut rest, log)?, log)?);
            }
            "suppress_ifgroup" | "sup_group" => {
                rule.suppress_group = Some(number(word, next(word, &mut rest, log)?, log)?);
            }
            "l3mdev" => rule.l3mdev = true,
            "realms" => rule.realms = Some(realms_of(next(word, &mut rest, log)?, log)?),
            "protocol" => protocol(word, next(word, &mut rest, log)?, log),
            // Before what becomes of the packets.
            "type" => {}
            "goto" => rule.action = RouteAction::Goto(number(word, next(word, &mut rest, log)?, log)?),
            "nop" => rule.action = RouteAction::Nop,
            "table" | "lookup" => table = Some(table_of(next(word, &mut rest, log)?, log)?),
            "priority" | "preference" | "order" => priority = Some(number(word, next(word, &mut rest, log)?, log)?),
            kind @ ("blackhole" | "unreachable" | "prohibit") => rule.action = fate_of(kind),
            "no_track" => rule.untracked = true,
            _ => return unsupported(word, "rule", RULE, log),
        }
    }
    let place = &words.first()?.span;
    if table.is_none() && rule.action == RouteAction::Forward && !rule.l3mdev {
        log.report(Diagnostic::error(place, "a rule needs a table to look into").help(RULE));
        return None;
    }
    let Some(priority) = priority.filter(|priority| (1..32766).contains(priority)) else {
        // The kernel would give one, and the rule be nowhere to be found again.
        log.report(Diagnostic::error(place, "a rule needs a `priority` from 1 to 32765").help(RULE));
        return None;
    };
    if let RouteAction::Goto(target) = rule.action
        && target <= priority
    {
        log.report(Diagnostic::error(
            place,
            format!("`goto` leads on: to more than {priority}, which is its own priority"),
        ));
        return None;
    }
    Some(Rule { table: table.unwrap_or(0), priority, ..rule })
}

/// keepalived's older word for `inet6 default`.
const DEFAULT6: &str = "default6";

/// Whether a rule is about packets of IPv6.
pub(super) fn is_about_ipv6(words: &[Spanned<String>]) -> bool {
    words.iter().any(|word| word.value.contains(':') || ["inet6", DEFAULT6].contains(&word.value.as_str()))
}

fn next<'a>(word: &Spanned<String>, rest: &mut Words<'a>, log: &ParseContext) -> Option<&'a Spanned<String>> {
    let mut next = rest.next();
    // keepalived lets the family stand before an address.
    if next.is_some_and(|next| ["inet", "inet6"].contains(&next.value.as_str())) {
        next = rest.next();
    }
    if next.is_none() {
        log.report(Diagnostic::error(&word.span, format!("`{}` needs a value", word.value)));
    }
    next
}

fn unsupported<T>(word: &Spanned<String>, what: &str, known: &str, log: &ParseContext) -> Option<T> {
    let message = format!("`{}` of a {what} is not supported by this version", word.value);
    let reason = REFUSED.iter().find(|(refused, _)| what != "rule" && *refused == word.value);
    let help = reason.map_or_else(|| format!("a {what} is {known}"), |(_, reason)| (*reason).to_owned());
    log.report(Diagnostic::error(&word.span, message).help(help));
    None
}

/// Ours are known by it.
fn protocol(word: &Spanned<String>, value: &Spanned<String>, log: &ParseContext) {
    if value.value != "112" {
        let warning = Diagnostic::warning(&word.span, "`protocol` changes nothing");
        log.report(warning.help("that of everything that hamesh adds is 112, VRRP's own number"));
    }
}

fn fate_of(kind: &str) -> RouteAction {
    match kind {
        "blackhole" => RouteAction::Blackhole,
        "unreachable" => RouteAction::Unreachable,
        "throw" => RouteAction::Throw,
        "local" => RouteAction::Local,
        _ => RouteAction::Prohibit,
    }
}

fn wrong<T>(word: &Spanned<String>, what: &str, log: &ParseContext) -> Option<T> {
    log.report(Diagnostic::error(&word.span, format!("`{}` is not {what}", word.value)));
    None
}

fn address(keyword: &Spanned<String>, word: &Spanned<String>, log: &ParseContext) -> Option<IpAddr> {
    word.value.parse().ok().or_else(|| wrong(word, &format!("an address, which `{}` needs", keyword.value), log))
}

fn interface(word: &Spanned<String>, log: &ParseContext) -> Option<String> {
    if is_interface_name(&word.value) {
        return Some(word.value.clone());
    }
    wrong(word, "the name of an interface", log)
}

fn number<T: FromStr>(keyword: &Spanned<String>, word: &Spanned<String>, log: &ParseContext) -> Option<T> {
    word.value.parse().ok().or_else(|| wrong(word, &format!("a number, which `{}` needs", keyword.value), log))
}

/// `7`, or `7-9`.
fn range<T: FromStr + Copy + PartialOrd>(
    keyword: &Spanned<String>,
    word: &Spanned<String>,
    log: &ParseContext,
) -> Option<(T, T)> {
    let (first, last) = word.value.split_once('-').unwrap_or((&word.value, &word.value));
    let both = first.parse().ok().zip(last.parse().ok()).filter(|(first, last)| first <= last);
    both.or_else(|| wrong(word, &format!("a number or two with `-` between, which `{}` needs", keyword.value), log))
}

/// A number as the kernel has it, or a time with `ms` or `s` behind it; `on` and `off`; `ecn`, the one feature there is.
fn metric_of(keyword: &Spanned<String>, word: &Spanned<String>, log: &ParseContext) -> Option<u32> {
    let text = word.value.as_str();
    // What the kernel counts in a millisecond.
    let steps = match keyword.value.as_str() {
        "rtt" => 8,
        "rttvar" => 4,
        _ => 1,
    };
    let time = |number: &str, unit: u32| number.parse::<u32>().ok()?.checked_mul(unit);
    let number = match text {
        "on" | "true" | "yes" => Some(1),
        "off" | "false" | "no" => Some(0),
        "ecn" if keyword.value == "features" => Some(1),
        _ => match text.strip_suffix("ms") {
            Some(milliseconds) => time(milliseconds, steps),
            None => text.strip_suffix('s').map_or_else(|| text.parse().ok(), |seconds| time(seconds, 1000 * steps)),
        },
    };
    number.or_else(|| wrong(word, &format!("a number, which `{}` needs", keyword.value), log))
}

/// `[FROM/]TO`, numbers or names.
fn realms_of(word: &Spanned<String>, log: &ParseContext) -> Option<Realms> {
    let named = |name: &str| named(&std::fs::read_to_string(REALMS).ok()?, name)?.try_into().ok();
    let realm = |text: &str| any_base(text).and_then(|number| number.try_into().ok()).or_else(|| named(text));
    let (from, to) = word.value.split_once('/').unwrap_or(("0", &word.value));
    let both = realm(from).zip(realm(to)).map(|(from, to)| Realms { from, to });
    both.or_else(|| wrong(word, &format!("a realm or two, numbers or names in {REALMS}"), log))
}

fn tos_of(word: &Spanned<String>, log: &ParseContext) -> Option<u8> {
    let number = any_base(&word.value).or_else(|| named(&std::fs::read_to_string(DSFIELD).ok()?, &word.value));
    let tos = number.and_then(|number| number.try_into().ok());
    tos.or_else(|| wrong(word, &format!("a type of service, 0 to 255, nor a name in {DSFIELD}"), log))
}

fn protocol_of(word: &Spanned<String>, log: &ParseContext) -> Option<u8> {
    let known = PROTOCOLS.iter().find(|(name, _)| *name == word.value).map(|(_, number)| *number);
    known.or_else(|| word.value.parse().ok()).or_else(|| wrong(word, "a protocol: tcp, udp, ... or a number", log))
}

/// A number, or a name: one of those that every machine has, or of `ip`'s own file.
fn table_of(word: &Spanned<String>, log: &ParseContext) -> Option<u32> {
    match word.value.as_str() {
        "default" => Some(253),
        "main" => Some(MAIN_TABLE),
        "local" => Some(LOCAL),
        text => {
            let number = any_base(text).or_else(|| named(&std::fs::read_to_string(TABLES).ok()?, text));
            number
                .filter(|table| *table != 0)
                .or_else(|| wrong(word, &format!("the number of a table, nor a name in {TABLES}"), log))
        }
    }
}

/// The number of a name in a file with `NUMBER NAME` in a line.
pub(super) fn named(names: &str, name: &str) -> Option<u32> {
    let line = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let number = words.next()?;
        (words.next()? == name).then(|| any_base(number))?
    };
    names.lines().find_map(line)
}

/// A number as `ip` reads and writes it: `0x28` is 40.
fn any_base(text: &str) -> Option<u32> {
    text.strip_prefix("0x").map_or_else(|| text.parse().ok(), |hex| u32::from_str_radix(hex, 16).ok())
}

pub(super) fn scope_of(word: &Spanned<String>, log: &ParseContext) -> Option<u8> {
    match word.value.as_str() {
        "global" | "universe" => Some(0),
        "site" => Some(200),
        "link" => Some(253),
        "host" => Some(254),
        number => number.parse().ok().or_else(|| wrong(word, "a scope: global, site, link, host or a number", log)),
    }
}

fn mark_of(keyword: &Spanned<String>, word: &Spanned<String>, log: &ParseContext) -> Option<(u32, u32)> {
    let (mark, mask) = word.value.split_once('/').unwrap_or((&word.value, "0xffffffff"));
    let both = any_base(mark).zip(any_base(mask));
    both.or_else(|| wrong(word, &format!("a mark, which `{}` needs", keyword.value), log))
}

/// `10.0.0.0/8`, an address, `default` or `all`. Bits beyond the length have no meaning, and the kernel refuses them.
fn prefix(word: &Spanned<String>, family: Family, log: &ParseContext) -> Option<IpNet> {
    match word.value.as_str() {
        "default" | "all" | "any" => return Some(everything(family)),
        DEFAULT6 => return Some(everything(Family::V6)),
        _ => {}
    }
    let (ip, length) = word.value.split_once('/').map_or((word.value.as_str(), None), |(ip, len)| (ip, Some(len)));
    let parsed = ip.parse::<IpAddr>().ok().and_then(|address| {
        let longest = if address.is_ipv4() { 32 } else { 128 };
        let length = length.map_or(Some(longest), |length| length.parse().ok())?;
        IpNet::new(address, length).ok().map(|net| net.trunc())
    });
    parsed.or_else(|| wrong(word, "a network", log))
}

fn everything(family: Family) -> IpNet {
    let address = if family == Family::V4 { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    IpNet::new_assert(address, 0)
}
