//! The blocks of keepalived's VRRP subsystem: instances, their groupings, and static addresses,
//! routes and rules.
//!
//! [`instance`] and [`sync_group`] parse the two main blocks, and most other modules parse one
//! group of their keywords. [`vmac`], [`track_group`] and [`garp_group`] also adjust the instances
//! once all of them are known.

mod addresses;
mod authentication;
mod family;
mod garp_group;
mod instance;
mod notify;
mod routing;
mod sync_group;
mod track;
mod track_group;
mod transport;
mod vmac;

pub(super) use track::remove_forward_references;

use super::globals::Globals;
use super::lexer::Statement;
use super::trackers::Trackers;
use super::value;
use crate::diagnostic::ParseContext;
use crate::raw::RawConfig;
use std::collections::BTreeSet;

/// Adds the instances, sync groups, static entries and interface delays to `config`.
pub(super) fn parse(
    statements: &[Statement],
    globals: &Globals,
    trackers: &Trackers,
    config: &mut RawConfig,
    cx: &ParseContext,
) {
    // One pass, because static and virtual rules get their default priorities in file order.
    let mut rules = routing::RuleParser::default();
    let mut tracked_entries = Vec::new();
    let mut instance_names = BTreeSet::new();
    let mut group_names = BTreeSet::new();

    for block in statements {
        match block.keyword() {
            "vrrp_instance" => {
                if let Some(name) = value::new_name(block, &mut instance_names, cx) {
                    let instance = instance::parse(name, block, globals, trackers, &mut rules, cx);
                    config.instances.push(instance);
                }
            }
            "vrrp_sync_group" => {
                if let Some(name) = value::new_name(block, &mut group_names, cx) {
                    let group = sync_group::parse(name, block, globals, trackers, cx);
                    config.sync_groups.push(group);
                }
            }
            "static_ipaddress" | "static_routes" | "static_rules" => {
                let entries =
                    routing::parse_static(block, globals, &mut rules, &mut config.statics, cx);
                tracked_entries.extend(entries);
            }
            "interface_up_down_delays" => {
                let delays = track::parse_interface_delays(block, cx);
                config.interface_delays.extend(delays);
            }
            _ => {}
        }
    }

    // These steps need the complete list of instances.
    vmac::assign_names(&mut config.instances, globals, cx);
    track_group::apply(statements, tracked_entries, &mut config.instances, cx);
    garp_group::apply(statements, &mut config.instances, cx);
}
