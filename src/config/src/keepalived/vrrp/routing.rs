//! The `virtual_routes` and `virtual_rules` of an instance, and the `static_*` blocks.

use super::addresses::split_address;
use super::track_group::{self, TrackedEntry};
use crate::diagnostic::{Diagnostic, ParseContext};
use crate::keepalived::globals::Globals;
use crate::keepalived::lexer::{Statement, Word};
use crate::schema::StaticConfig;
use crate::syntax::{
    AddressLine, UNSUPPORTED_ROUTE_OPTIONS, is_ipv6_rule, parse_route, parse_rule,
    parse_static_address, warn_static_no_track,
};
use hamesh_model::address::Vip;
use hamesh_model::route::{Route, Routing, Rule};

/// The kernel's `RT_SCOPE_UNIVERSE`.
const GLOBAL_SCOPE: u8 = 0;

/// The priority of the first rule of each family that has none. Later rules count down from it.
const FIRST_DEFAULT_PRIORITY: u32 = 16_384;
/// The interface of a static address that has neither `dev` nor a global `default_interface`.
const DEFAULT_INTERFACE: &str = "eth0";

/// Parses rules and, like keepalived, gives descending priorities to those that have none.
#[derive(Default)]
pub(super) struct RuleParser {
    /// The number of IPv4 rules that have received a default priority.
    assigned_ipv4: u32,
    /// The same for IPv6.
    assigned_ipv6: u32,
}

impl RuleParser {
    fn parse(&mut self, words: &[Word], cx: &ParseContext) -> Option<Rule> {
        let has_priority = words
            .iter()
            .any(|word| matches!(word.value.as_str(), "priority" | "preference" | "order"));
        if has_priority {
            return parse_rule(words, None, cx);
        }

        let assigned = if is_ipv6_rule(words) {
            &mut self.assigned_ipv6
        } else {
            &mut self.assigned_ipv4
        };
        let priority = FIRST_DEFAULT_PRIORITY.saturating_sub(*assigned);
        let rule = parse_rule(words, Some(priority), cx)?;
        *assigned += 1;

        let message =
            format!("this rule has no `priority` and is assigned {priority}, as in keepalived");
        let help = "set a priority, so that adding other rules does not change it";
        cx.report(Diagnostic::warning(&words.first()?.span, message).help(help));

        Some(rule)
    }
}

/// Parses a route, after handling the options that hamesh does not support.
///
/// Such an option is an error if it affects which packets take the route, or how they are sent.
/// Otherwise it is removed with a warning.
fn supported_route(mut words: Vec<Word>, cx: &ParseContext) -> Option<Route> {
    for (option, help) in UNSUPPORTED_ROUTE_OPTIONS {
        let Some(index) = words.iter().position(|word| word.value == option) else {
            continue;
        };

        let span = &words[index].span;
        // The number of words to remove: the option, and its value if it has one.
        let length = match option {
            "add" | "append" => 1,
            "expires" | "ttl-propagate" => 2,
            _ => {
                let message = format!("unsupported route option `{option}`");
                return cx.refuse(Diagnostic::error(span, message).help(help));
            }
        };

        let message = format!("the route option `{option}` has no effect");
        cx.report(Diagnostic::warning(span, message).help(help));
        words.drain(index..words.len().min(index + length));
    }

    // `ip route` would give such a route the scope `link`.
    let mut route = parse_route(&words, cx)?;
    if route.is_direct() {
        route.scope.get_or_insert(GLOBAL_SCOPE);
    }
    Some(route)
}

/// Parses `virtual_routes` or `virtual_rules`.
pub(super) fn parse_virtual(
    block: &Statement,
    rules: &mut RuleParser,
    routing: &mut Routing,
    cx: &ParseContext,
) {
    for line in block.children() {
        match block.keyword() {
            "virtual_routes" => routing.routes.extend(supported_route(line.words(), cx)),
            // Only `virtual_rules` remains.
            _ => routing.rules.extend(rules.parse(&line.words(), cx)),
        }
    }
}

/// Adds the entries of `static_ipaddress`, `static_routes` or `static_rules` to `statics`.
///
/// Returns the entries that name a `track_group`.
pub(super) fn parse_static(
    block: &Statement,
    globals: &Globals,
    rules: &mut RuleParser,
    statics: &mut StaticConfig,
    cx: &ParseContext,
) -> Vec<TrackedEntry> {
    let default_interface = globals
        .default_interface
        .as_deref()
        .unwrap_or(DEFAULT_INTERFACE);
    let mut tracked = Vec::new();
    for line in block.children() {
        let mut words = line.words();
        let no_track = warn_static_no_track(&words, cx);
        let group = track_group::take_option(&mut words, cx);

        let interface = match block.keyword() {
            "static_ipaddress" => {
                let Some((interface, vip)) = static_address(&words, default_interface, cx) else {
                    continue;
                };
                statics
                    .addresses
                    .entry(interface.clone())
                    .or_default()
                    .push(vip);
                Some(interface)
            }
            "static_routes" => {
                let Some(route) = supported_route(words, cx) else {
                    continue;
                };
                let interface = route.device.clone();
                statics.routing.routes.push(route);
                interface
            }
            // Only `static_rules` remains.
            _ => {
                let Some(rule) = rules.parse(&words, cx) else {
                    continue;
                };
                let interface = rule.iif.clone();
                statics.routing.rules.push(rule);
                interface
            }
        };

        if !no_track && let Some(group) = group {
            tracked.push(TrackedEntry { group, interface });
        }
    }

    tracked
}

/// Parses a line of `static_ipaddress` into the name of an interface and the address to add to it.
fn static_address(
    words: &[Word],
    default_interface: &str,
    cx: &ParseContext,
) -> Option<(String, Vip)> {
    let (address, mut options) = cx.read_address(|| split_address(words, cx))?;
    options.retain(|word| word.value != "use_vmac");

    cx.recover("it is ignored", || {
        let line = AddressLine::new(&address, &options, cx);
        parse_static_address(&line, Some(default_interface), cx)
    })
}
