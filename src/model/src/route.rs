//! Routes and policy rules. They are displayed in the syntax of `ip-route(8)` and `ip-rule(8)`.

use super::link::LOOPBACK;
use derive_more::Display;
use hamesh_state::address::Family;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// The number of the `main` routing table.
pub const MAIN_TABLE: u32 = 254;
/// The number of the `local` routing table.
pub const LOCAL_TABLE: u8 = 255;
/// The metric of a [`Route::local`]. The kernel's route for an assigned address has metric 0, and
/// therefore takes precedence.
const LOCAL_METRIC: u32 = 7112;

/// Routing realms, which classify IPv4 packets for accounting and for `tc` filters.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
#[display("{from}/{to}")]
pub struct Realms {
    /// The source realm, or 0 if unspecified.
    pub from: u16,
    /// The destination realm.
    pub to: u16,
}

/// The type of a route, or the action of a rule.
#[derive(Clone, Copy, Debug, Display, Default, PartialEq, Eq)]
#[display(rename_all = "lowercase")]
pub enum RouteAction {
    /// A unicast route, or a rule that looks up a table.
    #[default]
    #[display("unicast")]
    Forward,
    /// Drops packets silently.
    Blackhole,
    /// Rejects packets with ICMP "unreachable".
    Unreachable,
    /// Rejects packets with ICMP "administratively prohibited".
    Prohibit,
    /// Ends the lookup in this table as if no route matched. Routes only.
    Throw,
    /// Delivers packets to this host. Routes only.
    Local,
    /// Continues at the rule with this priority. Rules only.
    #[display("goto {_0}")]
    Goto(u32),
    /// Does nothing. Rules only.
    Nop,
}

/// Routes and rules that are added and removed together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// The routes, in the order in which they are added.
    pub routes: Vec<Route>,
    /// The rules, which are added after the routes.
    pub rules: Vec<Rule>,
}

impl Routing {
    /// Whether there are neither routes nor rules.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty() && self.rules.is_empty()
    }

    /// The interfaces that must be up for a node to hold these routes and rules.
    pub fn tracked_interfaces(&self) -> impl Iterator<Item = &String> {
        let routes = self
            .routes
            .iter()
            .filter(|route| !route.untracked)
            .filter_map(|route| route.device.as_ref());
        let rules = self
            .rules
            .iter()
            .filter(|rule| !rule.untracked)
            .flat_map(|rule| rule.iif.iter().chain(&rule.oif));

        routes.chain(rules)
    }

    /// Whether a route has a gateway on `device`.
    pub fn has_gateway_on(&self, device: &str) -> bool {
        self.routes.iter().any(|route| {
            let hops = route.hops.iter().map(|hop| (&hop.device, hop.via));
            let mut paths = hops.chain([(&route.device, route.via)]);
            paths.any(|(name, gateway)| name.as_deref() == Some(device) && gateway.is_some())
        })
    }

    /// Returns each route and each rule on its own, in the order in which they are added.
    pub fn split(&self) -> impl Iterator<Item = Self> {
        let routes = self.routes.iter().map(|route| Self {
            routes: vec![route.clone()],
            rules: Vec::new(),
        });
        let rules = self.rules.iter().map(|rule| Self {
            routes: Vec::new(),
            rules: vec![rule.clone()],
        });
        routes.chain(rules)
    }

    /// Whether this has all routes and rules of `other`.
    pub fn includes(&self, other: &Self) -> bool {
        other.without(self).is_empty()
    }

    /// Returns the routes and rules that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let routes = self
            .routes
            .iter()
            .filter(|route| !other.routes.contains(route));
        let rules = self.rules.iter().filter(|rule| !other.rules.contains(rule));

        Self {
            routes: routes.cloned().collect(),
            rules: rules.cloned().collect(),
        }
    }
}

/// A route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// The route type.
    pub action: RouteAction,
    /// The destination, without host bits.
    pub to: IpNet,
    /// The source network to match, without host bits. IPv6 only.
    pub from: Option<IpNet>,
    /// The type of service to match; 0 matches any.
    pub tos: u8,
    /// The gateway, in the same family as the destination.
    pub via: Option<IpAddr>,
    /// The output interface.
    pub device: Option<String>,
    /// The next hops of a multipath route.
    pub hops: Vec<NextHop>,
    /// The preferred source address for locally generated packets.
    pub source: Option<IpAddr>,
    /// The routing table.
    pub table: u32,
    /// The priority; the lowest wins. `None` uses the kernel's default.
    pub metric: Option<u32>,
    /// The scope. `None` derives it as `ip route` does.
    pub scope: Option<u8>,
    /// Treats the gateway as directly connected even if no prefix of the interface contains it.
    pub onlink: bool,
    /// Path metrics, keyed by their index in [`METRICS`].
    pub metrics: BTreeMap<usize, u32>,
    /// The keys in `metrics` that the kernel must not update, for example by path MTU discovery.
    pub locked: BTreeSet<usize>,
    /// The TCP congestion control algorithm.
    pub congestion: Option<String>,
    /// Prevents applications from selecting another algorithm.
    pub congestion_locked: bool,
    /// The realms. IPv4 only.
    pub realms: Option<Realms>,
    /// The IPv6 router preference (RFC 4191), one of [`PREFERENCES`].
    pub preference: Option<u8>,
    /// keepalived's `no_track`: the instance does not enter FAULT when `device` is down.
    pub untracked: bool,
}

/// One path of a multipath route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// The gateway.
    pub via: Option<IpAddr>,
    /// The output interface.
    pub device: Option<String>,
    /// The relative share of traffic, 1 to 256.
    pub weight: u16,
    /// See [`Route::onlink`].
    pub onlink: bool,
    /// The realms. IPv4 only.
    pub realms: Option<Realms>,
}

/// A numeric path metric of a route, such as its MTU.
#[derive(Clone, Copy, Debug)]
pub struct PathMetric {
    /// The keyword in `ip route`.
    pub keyword: &'static str,
    /// The kernel's `RTAX_*` number.
    pub number: u16,
}

impl PathMetric {
    const fn new(keyword: &'static str, number: u16) -> Self {
        Self { keyword, number }
    }
}

/// All supported path metrics.
pub const METRICS: [PathMetric; 15] = [
    PathMetric::new("mtu", 2),
    PathMetric::new("advmss", 8),
    PathMetric::new("window", 3),
    PathMetric::new("reordering", 9),
    PathMetric::new("cwnd", 7),
    PathMetric::new("ssthresh", 6),
    PathMetric::new("hoplimit", 10),
    PathMetric::new("initcwnd", 11),
    PathMetric::new("initrwnd", 14),
    PathMetric::new("quickack", 15),
    PathMetric::new("rto_min", 13),
    PathMetric::new("fastopen_no_cookie", 17),
    PathMetric::new("rtt", 4),
    PathMetric::new("rttvar", 5),
    PathMetric::new("features", 12),
];

/// The keywords and values of [`Route::preference`].
pub const PREFERENCES: [(&str, u8); 3] = [("low", 3), ("medium", 0), ("high", 1)];

impl Route {
    /// Whether this is an IPv4 route that forwards without a gateway.
    pub fn is_direct(&self) -> bool {
        self.action == RouteAction::Forward
            && self.via.is_none()
            && self.hops.is_empty()
            && self.to.addr().is_ipv4()
    }

    /// Creates a unicast route in the main table, without a next hop.
    #[must_use]
    pub fn new(to: IpNet) -> Self {
        Self {
            to,
            table: MAIN_TABLE,
            ..Self::default()
        }
    }

    /// Creates a route that delivers the packets for `address` to this host, although no interface
    /// has the address.
    #[must_use]
    pub fn local(address: IpAddr) -> Self {
        Self {
            action: RouteAction::Local,
            table: LOCAL_TABLE.into(),
            metric: Some(LOCAL_METRIC),
            device: Some(LOOPBACK.to_owned()),
            ..Self::new(address.into())
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.action, self.to)?;
        write_option(f, "from", self.from)?;
        write_option(f, "tos", (self.tos > 0).then_some(self.tos))?;
        write_option(f, "via", self.via)?;
        write_option(f, "dev", self.device.as_ref())?;
        write_option(f, "src", self.source)?;
        write_option(f, "table", (self.table != MAIN_TABLE).then_some(self.table))?;
        write_option(f, "metric", self.metric)?;
        write_option(f, "scope", self.scope)?;
        write_option(f, "realms", self.realms)?;

        for (index, value) in &self.metrics {
            if let Some(metric) = METRICS.get(*index) {
                write!(f, " {}", metric.keyword)?;
                write_flag(f, "lock", self.locked.contains(index))?;
                write!(f, " {value}")?;
            }
        }

        if let Some(algorithm) = &self.congestion {
            f.write_str(" congctl")?;
            write_flag(f, "lock", self.congestion_locked)?;
            write!(f, " {algorithm}")?;
        }

        let preference = PREFERENCES
            .iter()
            .find(|(_, number)| Some(*number) == self.preference);
        write_option(f, "pref", preference.map(|(keyword, _)| keyword))?;
        write_flag(f, "onlink", self.onlink)?;
        write_flag(f, "no_track", self.untracked)?;

        for hop in &self.hops {
            write!(f, " nexthop{hop}")?;
        }
        Ok(())
    }
}

impl fmt::Display for NextHop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_option(f, "via", self.via)?;
        write_option(f, "dev", self.device.as_ref())?;
        write_option(f, "realms", self.realms)?;
        write!(f, " weight {}", self.weight)?;
        write_flag(f, "onlink", self.onlink)
    }
}

/// Selects the packets whose firewall mark equals `mark` in the bits of `mask`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkSelector {
    /// The expected value.
    pub mark: u32,
    /// The bits that are compared.
    pub mask: u32,
}

/// An inclusive range of ports or user IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds<T> {
    /// The lowest value.
    pub start: T,
    /// The highest value.
    pub end: T,
}

/// A policy routing rule. It applies to packets that match all its selectors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// The address family.
    pub family: Family,
    /// Inverts the match.
    pub invert: bool,
    /// The source network.
    pub from: Option<IpNet>,
    /// The destination network.
    pub to: Option<IpNet>,
    /// The type of service; 0 matches any.
    pub tos: u8,
    /// The firewall mark and its mask.
    pub mark: Option<MarkSelector>,
    /// The input interface.
    pub iif: Option<String>,
    /// The interface that the sending socket is bound to.
    pub oif: Option<String>,
    /// The IP protocol number.
    pub protocol: Option<u8>,
    /// The source port range.
    pub source_ports: Option<Bounds<u16>>,
    /// The destination port range.
    pub destination_ports: Option<Bounds<u16>>,
    /// The range of user IDs that own the sending socket.
    pub users: Option<Bounds<u32>>,
    /// The tunnel ID.
    pub tunnel: Option<u64>,
    /// Looks up the table of the packet's VRF instead of `table`.
    pub l3mdev: bool,
    /// Ignores routes with this prefix length or less.
    pub suppress_length: Option<u32>,
    /// Ignores routes through interfaces in this group.
    pub suppress_group: Option<u32>,
    /// The realms assigned to matching packets. IPv4 only.
    pub realms: Option<Realms>,
    /// The action for matching packets.
    pub action: RouteAction,
    /// The table that [`RouteAction::Forward`] looks up.
    pub table: u32,
    /// Rules are evaluated in ascending priority. The kernel's default rules use 0, 32766 and
    /// 32767.
    pub priority: u32,
    /// keepalived's `no_track`: the instance does not enter FAULT when `iif` or `oif` is down.
    pub untracked: bool,
}

impl Rule {
    /// Creates a rule that matches every packet of `family`, with table and priority 0.
    #[must_use]
    pub fn new(family: Family) -> Self {
        Self {
            family,
            ..Self::default()
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.invert {
            f.write_str("not ")?;
        }
        match (self.from, self.family) {
            (Some(from), _) => write!(f, "from {from}")?,
            (None, Family::V4) => f.write_str("from 0.0.0.0/0")?,
            (None, Family::V6) => f.write_str("from ::/0")?,
        }

        write_option(f, "to", self.to)?;
        write_option(f, "tos", (self.tos > 0).then_some(self.tos))?;
        if let Some(MarkSelector { mark, mask }) = self.mark {
            write!(f, " fwmark {mark:#x}/{mask:#x}")?;
        }
        write_option(f, "iif", self.iif.as_ref())?;
        write_option(f, "oif", self.oif.as_ref())?;
        write_option(f, "ipproto", self.protocol)?;
        write_range(f, "sport", self.source_ports)?;
        write_range(f, "dport", self.destination_ports)?;
        write_range(f, "uidrange", self.users)?;
        write_option(f, "tunnel-id", self.tunnel)?;

        if self.action != RouteAction::Forward {
            write!(f, " {}", self.action)?;
        } else if self.l3mdev {
            write!(f, " l3mdev")?;
        } else {
            write!(f, " lookup {}", self.table)?;
        }

        write_option(f, "realms", self.realms)?;
        write_option(f, "suppress_prefixlength", self.suppress_length)?;
        write_option(f, "suppress_ifgroup", self.suppress_group)?;
        write!(f, " priority {}", self.priority)?;
        write_flag(f, "no_track", self.untracked)
    }
}

/// Writes ` KEYWORD VALUE` if there is a value.
fn write_option(
    f: &mut fmt::Formatter<'_>,
    keyword: &str,
    value: Option<impl fmt::Display>,
) -> fmt::Result {
    match value {
        Some(value) => write!(f, " {keyword} {value}"),
        None => Ok(()),
    }
}

fn write_range<T: fmt::Display>(
    f: &mut fmt::Formatter<'_>,
    keyword: &str,
    range: Option<Bounds<T>>,
) -> fmt::Result {
    match range {
        Some(Bounds { start, end }) => write!(f, " {keyword} {start}-{end}"),
        None => Ok(()),
    }
}

fn write_flag(f: &mut fmt::Formatter<'_>, keyword: &str, is_set: bool) -> fmt::Result {
    if is_set {
        write!(f, " {keyword}")?;
    }
    Ok(())
}
