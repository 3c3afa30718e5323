//! Adds and removes routes and policy rules. Only entries marked with hamesh's protocol number are
//! ever removed.

use super::error::KernelError;
use super::link::Links;
use super::netlink::{Netlink, ROUTE_PROTOCOL, address_family};
use super::route_message::{
    encode_route, encode_rule, route_destination, route_matches, rule_matches, rule_priority,
};
use hamesh_model::route::{LOCAL_TABLE, MAIN_TABLE, Route, Routing, Rule};
use hamesh_state::address::Family;
use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteScope};
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use std::net::IpAddr;

/// A netlink client for routes and rules.
#[derive(Clone, Debug)]
pub struct Routes {
    links: Links,
}

impl Routes {
    /// Shares the connection of `links`.
    pub fn new(links: Links) -> Self {
        Self { links }
    }

    /// Adds the missing routes and rules. Tries all of them, then returns the first error.
    ///
    /// A foreign route with the same destination, table and metric is kept. For IPv4 the new route
    /// takes precedence. For IPv6 this is an error, because the kernel would balance traffic
    /// between both routes.
    pub async fn set(&self, routing: &Routing) -> Result<(), KernelError> {
        let mut result = Ok(());
        for route in &routing.routes {
            let added = self.add(route).await;
            result = result.and(added);
        }

        for rule in &routing.rules {
            let message = RouteNetlinkMessage::NewRule(encode_rule(rule));
            let flags = NLM_F_CREATE | NLM_F_EXCL;
            let operation = format!("add the rule {rule}");
            let added = self
                .links
                .netlink()
                .request(message, flags, operation)
                .await;
            result = result.and(added.or_else(|error| error.ignore(&[libc::EEXIST])));
        }

        result
    }

    /// Removes the routes and rules that exist. Tries all of them, then returns the first error.
    pub async fn remove(&self, routing: &Routing) -> Result<(), KernelError> {
        /// The errors for a route or rule that does not exist.
        const NOT_FOUND: [i32; 3] = [libc::ESRCH, libc::ENOENT, libc::ENODEV];

        let mut result = Ok(());
        for rule in &routing.rules {
            let message = RouteNetlinkMessage::DelRule(encode_rule(rule));
            let operation = format!("remove the rule {rule}");
            let removed = self.delete(message, operation).await;
            result = result.and(removed.or_else(|error| error.ignore(&NOT_FOUND)));
        }

        for route in routing.routes.iter().rev() {
            let removed = self.remove_route(route).await;
            result = result.and(removed.or_else(|error| error.ignore(&NOT_FOUND)));
        }

        result
    }

    async fn remove_route(&self, route: &Route) -> Result<(), KernelError> {
        let operation = format!("remove the route {route}");
        let mut message = match encode_route(route, &self.links, &operation).await {
            // The interface may have been renamed, in which case the route still exists.
            Err(error) if error.errno() == Some(libc::ENODEV) => {
                let on_any_device = Route {
                    device: None,
                    ..route.clone()
                };
                encode_route(&on_any_device, &self.links, &operation).await?
            }
            result => result?,
        };
        // In a deletion, this matches any scope.
        message.header.scope = RouteScope::Nowhere;

        let message = RouteNetlinkMessage::DelRoute(message);
        self.delete(message, operation).await
    }

    /// Removes every route and rule that hamesh added, except those in `kept`. Stops at the first
    /// error.
    ///
    /// The `local` table is left to [`Self::set_local`].
    pub async fn remove_all_except(&self, kept: &Routing) -> Result<(), KernelError> {
        for family in [Family::V4, Family::V6] {
            self.remove_stale_rules(family, &kept.rules).await?;
            self.remove_stale_routes(family, &kept.routes).await?;
        }
        Ok(())
    }

    /// Removes hamesh's rules of `family` that are not in `kept`.
    async fn remove_stale_rules(&self, family: Family, kept: &[Rule]) -> Result<(), KernelError> {
        let select = |reply| {
            let RouteNetlinkMessage::NewRule(rule) = reply else {
                return None;
            };
            Some(rule)
        };

        let mut query = RuleMessage::default();
        query.header.family = address_family(family);
        let rules = self
            .links
            .netlink()
            .dump(RouteNetlinkMessage::GetRule(query), select)
            .await;
        let rules = rules.map_err(|error| KernelError::new("list rules", error))?;

        for message in rules {
            let is_own = message
                .attributes
                .contains(&RuleAttribute::Protocol(ROUTE_PROTOCOL));
            let is_same = |rule: &Rule| rule.family == family && rule_matches(rule, &message);
            if !is_own || kept.iter().any(is_same) {
                continue;
            }

            tracing::info!(priority = rule_priority(&message), "removing stale rule");
            let operation = "remove a stale rule".to_owned();
            self.delete(RouteNetlinkMessage::DelRule(message), operation)
                .await?;
        }

        Ok(())
    }

    /// Removes hamesh's routes of `family` that are neither in `kept` nor in the `local` table.
    async fn remove_stale_routes(&self, family: Family, kept: &[Route]) -> Result<(), KernelError> {
        for message in self.list_own(family).await? {
            let is_same = |route: &Route| route_matches(route, &message);
            if message.header.table == LOCAL_TABLE || kept.iter().any(is_same) {
                continue;
            }

            tracing::info!(
                destination = route_destination(&message),
                "removing stale route"
            );
            let message = RouteNetlinkMessage::DelRoute(message);
            let operation = "remove a stale route".to_owned();
            let removed = self.delete(message, operation).await;
            removed.or_else(|error| error.ignore(&[libc::ESRCH]))?;
        }

        Ok(())
    }

    /// Makes hamesh's routes in the `local` table match `addresses`, with one route for each.
    ///
    /// These routes let a director that is also a real server accept packets for a VIP that
    /// another director holds.
    pub async fn set_local(&self, addresses: &[IpAddr]) -> Result<(), KernelError> {
        self.remove_local_except(addresses).await?;

        for &address in addresses {
            // Another program's local route has the same effect, and stays.
            self.add(&Route::local(address))
                .await
                .or_else(|error| error.ignore(&[libc::EEXIST]))?;
        }

        Ok(())
    }

    /// Removes hamesh's routes from the `local` table, except those to `kept`.
    pub async fn remove_local_except(&self, kept: &[IpAddr]) -> Result<(), KernelError> {
        for family in [Family::V4, Family::V6] {
            for route in self.list_own(family).await? {
                let is_needed = kept.iter().any(|ip| has_destination(&route, *ip));
                if route.header.table == LOCAL_TABLE && !is_needed {
                    let operation = "remove a local route to a VIP".to_owned();
                    self.delete(RouteNetlinkMessage::DelRoute(route), operation)
                        .await?;
                }
            }
        }

        Ok(())
    }

    /// Adds `route`, unless hamesh has already added it. [`Self::set`] describes conflicts.
    async fn add(&self, route: &Route) -> Result<(), KernelError> {
        let operation = format!("add the route {route}");
        let message =
            RouteNetlinkMessage::NewRoute(encode_route(route, &self.links, &operation).await?);
        let family = Family::of(route.to.addr());
        let flags = match family {
            Family::V4 => NLM_F_CREATE,
            Family::V6 => NLM_F_CREATE | NLM_F_EXCL,
        };

        let conflict = match self
            .links
            .netlink()
            .request(message, flags, operation)
            .await
        {
            Err(error) if error.errno() == Some(libc::EEXIST) => error,
            result => return result,
        };
        // Without NLM_F_EXCL, only an identical route causes EEXIST.
        if family == Family::V4 {
            return Ok(());
        }

        let existing = self.list_own(family).await?;
        if existing.iter().any(|message| route_matches(route, message)) {
            Ok(())
        } else {
            Err(conflict)
        }
    }

    /// Sends a deletion, which needs no flags.
    async fn delete(
        &self,
        message: RouteNetlinkMessage,
        operation: String,
    ) -> Result<(), KernelError> {
        self.links.netlink().request(message, 0, operation).await
    }

    /// Returns the routes of `family` that hamesh has added, from all tables.
    async fn list_own(&self, family: Family) -> Result<Vec<RouteMessage>, KernelError> {
        self.dump(family, |route| route.header.protocol == ROUTE_PROTOCOL)
            .await
    }

    /// Returns the best metric of the main table's routes to `network` on the interface `index`.
    pub async fn find_metric(
        &self,
        index: u32,
        network: IpNet,
    ) -> Result<Option<u32>, KernelError> {
        let interface = RouteAttribute::Oif(index);
        let select = |reply| {
            let RouteNetlinkMessage::NewRoute(route) = reply else {
                return None;
            };
            let is_wanted = u32::from(route.header.table) == MAIN_TABLE
                && route.header.destination_prefix_length == network.prefix_len()
                && has_destination(&route, network.addr())
                && route.attributes.contains(&interface);
            is_wanted.then(|| read_metric(&route))
        };

        let mut query = RouteMessage::default();
        query.header.address_family = address_family(Family::of(network.addr()));
        let request = RouteNetlinkMessage::GetRoute(query);
        let metrics = self.links.netlink().dump(request, select).await;
        let metrics = metrics.map_err(|error| KernelError::new("list routes", error))?;
        Ok(metrics.into_iter().min())
    }

    /// Dumps the routes of `family`, and returns those that `keep` accepts.
    ///
    /// Only hamesh's routes are requested, because parsing a full BGP table takes many seconds. The
    /// kernel applies this filter only on a socket with strict checking. Linux before 4.20 lacks
    /// that option, and sends all routes.
    pub(super) async fn dump(
        &self,
        family: Family,
        keep: fn(&RouteMessage) -> bool,
    ) -> Result<Vec<RouteMessage>, KernelError> {
        let netlink = Netlink::connect_strict().unwrap_or_else(|_| self.links.netlink().clone());
        let select = |reply| {
            let RouteNetlinkMessage::NewRoute(route) = reply else {
                return None;
            };
            keep(&route).then_some(route)
        };

        let mut query = RouteMessage::default();
        query.header.address_family = address_family(family);
        query.header.protocol = ROUTE_PROTOCOL;
        let routes = netlink
            .dump(RouteNetlinkMessage::GetRoute(query), select)
            .await;
        routes.map_err(|error| KernelError::new("list routes", error))
    }
}

fn read_metric(route: &RouteMessage) -> u32 {
    for attribute in &route.attributes {
        if let RouteAttribute::Priority(metric) = attribute {
            return *metric;
        }
    }
    0
}

fn has_destination(route: &RouteMessage, address: IpAddr) -> bool {
    route
        .attributes
        .contains(&RouteAttribute::Destination(address.into()))
}
