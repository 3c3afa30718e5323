//! The blocks of keepalived's VRRP subsystem: instances, their groupings, and static addresses, routes and rules.

mod addresses;
mod authentication;
mod garp_group;
mod instance;
mod notify;
mod routing;
mod sync_group;
mod track;
mod track_group;
mod transport;
mod vmac;

pub(super) use transport::KEYWORDS as TRANSPORT_KEYWORDS;

use super::globals::Globals;
use super::lexer::Statement;
use super::trackers::Trackers;
use crate::config::diagnostic::ParseContext;
use crate::config::raw::RawConfig;

/// Adds the instances, sync groups, static entries and interface delays to `config`.
pub(super) fn parse(
    statements: &[Statement],
    globals: &Globals,
    trackers: &Trackers,
    config: &mut RawConfig,
    cx: &ParseContext,
) {
    track::warn_forward_references(statements, cx);
    // One pass, because static and virtual rules get their default priorities in file order.
    let mut rules = routing::RuleParser::default();
    let mut tracked_entries = Vec::new();
    for block in statements {
        match block.keyword() {
            "vrrp_instance" => config.instances.extend(instance::parse(block, globals, trackers, &mut rules, cx)),
            "vrrp_sync_group" => config.sync_groups.extend(sync_group::parse(block, globals, trackers, cx)),
            "static_ipaddress" | "static_routes" | "static_rules" => {
                tracked_entries.extend(routing::parse_static(block, globals, &mut rules, &mut config.statics, cx));
            }
            "interface_up_down_delays" => config.interface_delays.extend(track::parse_interface_delays(block, cx)),
            _ => {}
        }
    }
    vmac::assign_names(&mut config.instances, globals);
    track_group::apply(statements, tracked_entries, &mut config.instances, cx);
    garp_group::apply(statements, &mut config.instances, cx);
}
