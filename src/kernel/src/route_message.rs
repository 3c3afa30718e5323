//! Encodes routes and rules as netlink messages, and matches them against the kernel's dumps.

use super::error::KernelError;
use super::link::Links;
use super::netlink::{ROUTE_PROTOCOL, address_family};
use hamesh_model::route::{Bounds, METRICS, MarkSelector, Realms, Route, RouteAction, Rule};
use hamesh_state::address::Family;
use netlink_packet_core::DefaultNla;
use netlink_packet_route::IpProtocol;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric,
    RouteMetricLock, RouteNextHop, RouteNextHopAttribute, RouteNextHopFlags, RoutePreference,
    RouteRealm, RouteScope, RouteType,
};
use netlink_packet_route::rule::{
    RuleAction, RuleAttribute, RuleFlags, RuleMessage, RulePortRange, RuleUidRange,
};
use std::io;

/// Builds the message that adds or removes `route`. `operation` describes the request in errors.
///
/// Fails with `ENODEV` if the route uses a missing interface.
pub(super) async fn encode_route(
    route: &Route,
    links: &Links,
    operation: &str,
) -> Result<RouteMessage, KernelError> {
    let mut message = RouteMessage::default();
    fill_route_header(&mut message.header, route);

    let mut attributes = vec![RouteAttribute::Table(route.table)];
    if route.to.prefix_len() > 0 {
        attributes.push(RouteAttribute::Destination(route.to.addr().into()));
    }
    attributes.extend(encode_source_network(route));
    if let Some(via) = route.via {
        attributes.push(RouteAttribute::Gateway(via.into()));
    }
    if let Some(source) = route.source {
        attributes.push(RouteAttribute::PrefSource(source.into()));
    }
    attributes.extend(route.metric.map(RouteAttribute::Priority));
    if let Some(device) = &route.device {
        let index = interface_index(links, device, operation).await?;
        attributes.push(RouteAttribute::Oif(index));
    }

    let hops = encode_hops(route, links, operation).await?;
    if !hops.is_empty() {
        attributes.push(RouteAttribute::MultiPath(hops));
    }
    if let Some(realms) = route.realms {
        attributes.push(RouteAttribute::Realm(encode_realms(realms)));
    }

    let metrics = encode_metrics(route);
    if !metrics.is_empty() {
        attributes.push(RouteAttribute::Metrics(metrics));
    }
    if let Some(value) = route.preference {
        attributes.push(RouteAttribute::Preference(RoutePreference::from(value)));
    }

    message.attributes = attributes;
    Ok(message)
}

/// Encodes the address of [`Route::from`]. A prefix that matches all sources has none.
fn encode_source_network(route: &Route) -> Option<RouteAttribute> {
    let from = route.from.filter(|from| from.prefix_len() > 0)?;
    Some(RouteAttribute::Source(from.addr().into()))
}

fn source_prefix_length(route: &Route) -> u8 {
    route.from.map_or(0, |from| from.prefix_len())
}

fn fill_route_header(header: &mut RouteHeader, route: &Route) {
    header.address_family = address_family(Family::of(route.to.addr()));
    header.destination_prefix_length = route.to.prefix_len();
    header.source_prefix_length = source_prefix_length(route);
    // A table above 255 fits only into the `Table` attribute.
    header.table = u8::try_from(route.table).unwrap_or(RouteHeader::RT_TABLE_UNSPEC);
    header.protocol = ROUTE_PROTOCOL;
    header.tos = route.tos;
    header.kind = match route.action {
        RouteAction::Forward | RouteAction::Goto(_) | RouteAction::Nop => RouteType::Unicast,
        RouteAction::Blackhole => RouteType::BlackHole,
        RouteAction::Unreachable => RouteType::Unreachable,
        RouteAction::Prohibit => RouteType::Prohibit,
        RouteAction::Throw => RouteType::Throw,
        RouteAction::Local => RouteType::Local,
    };
    header.scope = route_scope(route);
    header.flags.set(RouteFlags::OnLink, route.onlink);
}

/// Returns the configured scope of `route`, or else derives one as `ip route` does.
fn route_scope(route: &Route) -> RouteScope {
    if let Some(scope) = route.scope {
        return RouteScope::from(scope);
    }

    if route.action == RouteAction::Local {
        RouteScope::Host
    } else if route.is_direct() {
        RouteScope::Link
    } else {
        RouteScope::Universe
    }
}

/// Encodes the next hops of a multipath route. Other routes have none.
async fn encode_hops(
    route: &Route,
    links: &Links,
    operation: &str,
) -> Result<Vec<RouteNextHop>, KernelError> {
    let mut hops = Vec::new();
    for hop in &route.hops {
        let mut next = RouteNextHop::default();
        // The kernel stores the weight minus one.
        next.hops = u8::try_from(hop.weight.saturating_sub(1)).unwrap_or(u8::MAX);
        next.flags.set(RouteNextHopFlags::OnLink, hop.onlink);

        if let Some(via) = hop.via {
            next.attributes
                .push(RouteNextHopAttribute::Gateway(via.into()));
        }
        if let Some(realms) = hop.realms {
            next.attributes
                .push(RouteNextHopAttribute::Realm(encode_realms(realms)));
        }
        if let Some(device) = &hop.device {
            next.interface_index = interface_index(links, device, operation).await?;
        }

        hops.push(next);
    }

    Ok(hops)
}

/// Encodes the path metrics and the congestion control algorithm, with their locks.
fn encode_metrics(route: &Route) -> Vec<RouteMetric> {
    let mut metrics = Vec::new();
    for (&index, value) in &route.metrics {
        if let Some(metric) = METRICS.get(index) {
            let attribute = DefaultNla::new(metric.number, value.to_ne_bytes().to_vec());
            metrics.push(RouteMetric::Other(attribute));
        }
    }

    // `RTAX_LOCK` is a bit mask, in which each metric has the bit of its number.
    let mut locks = RouteMetricLock::empty();
    for &index in &route.locked {
        if let Some(metric) = METRICS.get(index) {
            locks |= RouteMetricLock::from_bits_retain(1 << metric.number);
        }
    }
    if route.congestion_locked {
        locks |= RouteMetricLock::CcAlgo;
    }
    if !locks.is_empty() {
        metrics.push(RouteMetric::Lock(locks));
    }

    metrics.extend(route.congestion.clone().map(RouteMetric::CcAlgo));
    metrics
}

fn encode_realms(Realms { from, to }: Realms) -> RouteRealm {
    RouteRealm::new(from, to)
}

/// Looks up the index of the interface `device`. Fails with `ENODEV` if it does not exist.
async fn interface_index(links: &Links, device: &str, operation: &str) -> Result<u32, KernelError> {
    let found = links
        .find(device)
        .await
        .map_err(|error| KernelError::new(operation, error))?;
    let found = found
        .ok_or_else(|| KernelError::new(operation, io::Error::from_raw_os_error(libc::ENODEV)))?;
    Ok(found.header.index)
}

/// Whether hamesh added `message` with the destination, source network, type of service, table,
/// metric and gateway of `route`.
pub(super) fn route_matches(route: &Route, message: &RouteMessage) -> bool {
    let mut to = None;
    let mut table = u32::from(message.header.table);
    let mut metric = 0;
    let mut via = None;
    for attribute in &message.attributes {
        if let RouteAttribute::Destination(address) = attribute {
            to = Some(address.clone());
        } else if let RouteAttribute::Table(id) = attribute {
            table = *id;
        } else if let RouteAttribute::Priority(priority) = attribute {
            metric = *priority;
        } else if let RouteAttribute::Gateway(gateway) = attribute {
            via = Some(gateway.clone());
        }
    }

    // A default route has no destination attribute.
    let expected_to = (route.to.prefix_len() > 0).then(|| RouteAddress::from(route.to.addr()));
    let same_destination = message.header.address_family
        == address_family(Family::of(route.to.addr()))
        && message.header.destination_prefix_length == route.to.prefix_len()
        && to == expected_to;
    let same_source = message.header.source_prefix_length == source_prefix_length(route)
        && encode_source_network(route).is_none_or(|from| message.attributes.contains(&from));
    let same_metric = route.metric.is_none_or(|expected| metric == expected);
    let is_multipath = !route.hops.is_empty();
    let same_gateway = is_multipath || via == route.via.map(RouteAddress::from);

    message.header.protocol == ROUTE_PROTOCOL
        && same_destination
        && same_source
        && table == route.table
        && message.header.tos == route.tos
        && same_metric
        && same_gateway
        && (!route.is_direct() || message.header.scope == route_scope(route))
}

/// The destination of a route, as `ip route` prints it.
pub(super) fn route_destination(message: &RouteMessage) -> String {
    let length = message.header.destination_prefix_length;
    for attribute in &message.attributes {
        if let RouteAttribute::Destination(RouteAddress::Inet(address)) = attribute {
            return format!("{address}/{length}");
        }
        if let RouteAttribute::Destination(RouteAddress::Inet6(address)) = attribute {
            return format!("{address}/{length}");
        }
    }

    "default".to_owned()
}

/// Builds the message that adds or removes `rule`.
pub(super) fn encode_rule(rule: &Rule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(rule.family);
    message.header.src_len = rule.from.map_or(0, |from| from.prefix_len());
    message.header.dst_len = rule.to.map_or(0, |to| to.prefix_len());
    message.header.tos = rule.tos;
    message.header.action = match rule.action {
        RouteAction::Forward | RouteAction::Throw | RouteAction::Local => RuleAction::ToTable,
        RouteAction::Blackhole => RuleAction::BlackHole,
        RouteAction::Unreachable => RuleAction::Unreachable,
        RouteAction::Prohibit => RuleAction::Prohibit,
        RouteAction::Goto(_) => RuleAction::Goto,
        RouteAction::Nop => RuleAction::Nop,
    };
    message.header.flags.set(RuleFlags::Invert, rule.invert);

    let mut attributes = vec![
        RuleAttribute::Priority(rule.priority),
        RuleAttribute::Protocol(ROUTE_PROTOCOL),
    ];
    if let RouteAction::Goto(target) = rule.action {
        attributes.push(RuleAttribute::Goto(target));
    }
    if rule.action == RouteAction::Forward && !rule.l3mdev {
        message.header.table = u8::try_from(rule.table).unwrap_or(RouteHeader::RT_TABLE_UNSPEC);
        attributes.push(RuleAttribute::Table(rule.table));
    }

    push_selectors(rule, &mut attributes);
    attributes.extend(rule.suppress_length.map(RuleAttribute::SuppressPrefixLen));
    attributes.extend(rule.suppress_group.map(RuleAttribute::SuppressIfGroup));
    if let Some(realms) = rule.realms {
        attributes.push(RuleAttribute::Realm(encode_realms(realms)));
    }

    message.attributes = attributes;
    message
}

/// Adds the attributes that select the packets to which `rule` applies.
fn push_selectors(rule: &Rule, attributes: &mut Vec<RuleAttribute>) {
    if let Some(from) = rule.from
        && from.prefix_len() > 0
    {
        attributes.push(RuleAttribute::Source(from.addr()));
    }
    if let Some(to) = rule.to
        && to.prefix_len() > 0
    {
        attributes.push(RuleAttribute::Destination(to.addr()));
    }
    if let Some(MarkSelector { mark, mask }) = rule.mark {
        attributes.extend([RuleAttribute::FwMark(mark), RuleAttribute::FwMask(mask)]);
    }
    attributes.extend(rule.iif.clone().map(RuleAttribute::IifName));
    attributes.extend(rule.oif.clone().map(RuleAttribute::OifName));

    let ports = |Bounds { start, end }| RulePortRange::new(start, end);
    if let Some(number) = rule.protocol {
        attributes.push(RuleAttribute::IpProtocol(IpProtocol::from(number)));
    }
    if let Some(range) = rule.source_ports {
        attributes.push(RuleAttribute::SourcePortRange(ports(range)));
    }
    if let Some(range) = rule.destination_ports {
        attributes.push(RuleAttribute::DestinationPortRange(ports(range)));
    }

    if let Some(Bounds { start, end }) = rule.users {
        attributes.push(RuleAttribute::UidRange(RuleUidRange::new(start, end)));
    }
    attributes.extend(rule.tunnel.map(RuleAttribute::TunId));
    if rule.l3mdev {
        attributes.push(RuleAttribute::L3MDev);
    }
}

/// Whether `message` describes `rule`. The kernel's dump may contain additional attributes.
pub(super) fn rule_matches(rule: &Rule, message: &RuleMessage) -> bool {
    let expected = encode_rule(rule);

    expected.header.src_len == message.header.src_len
        && expected.header.dst_len == message.header.dst_len
        && expected.header.tos == message.header.tos
        && expected.header.action == message.header.action
        && expected
            .attributes
            .iter()
            .all(|nla| message.attributes.contains(nla))
}

/// Returns the priority of a dumped rule. The kernel omits the attribute if the priority is 0.
pub(super) fn rule_priority(message: &RuleMessage) -> u32 {
    for attribute in &message.attributes {
        if let RuleAttribute::Priority(priority) = attribute {
            return *priority;
        }
    }

    0
}
