//! Selects one node's priorities, interfaces, source addresses and static settings from a
//! configuration shared by all nodes.

use super::diagnostic::{Diagnostic, ParseContext};
use super::interfaces::{AUTO_INTERFACE, find_interface};
use super::raw::{RawConfig, RawInstance};
use super::schema::{NodeConfig, StaticConfig, VipMode};
use hamesh_state::command::{Role, anycast_group};
use hamesh_vrrp::OWNER_PRIORITY;

/// Applies the per-node values for `node`.
///
/// For a witness or `None`, the result has no priorities and no static settings.
pub fn select_node(mut raw: RawConfig, node: Option<&NodeConfig>, cx: &ParseContext) -> RawConfig {
    let Some(node) = node.filter(|node| node.role == Role::Director) else {
        for instance in &mut raw.instances {
            instance.priority = None;
        }
        raw.statics = StaticConfig::default();
        return raw;
    };

    for instance in &mut raw.instances {
        select_interface(instance, node, cx);
        instance.priority = node_priority(instance, node, cx);
        if instance.starts_as_master.is_none() {
            instance.starts_as_master = Some(is_preferred(instance, &node.name));
        }
        instance.anycast_group = match instance.mode {
            VipMode::Anycast => Some(anycast_group(&instance.name.value, &node.name)),
            VipMode::Vrrp | VipMode::Routed => None,
        };

        if let Some(source) = instance.overrides.source.remove(&node.name) {
            instance.source = Some(source);
        }
    }

    for session in &mut raw.bfd {
        let node_sources = std::mem::take(&mut session.node_sources);
        if let Some(source) = node_sources.get(&node.name) {
            session.config.source = Some(source.value);
        }
    }

    if let Some(mut statics) = raw.node_statics.remove(&node.name) {
        statics.extend(raw.statics);
        raw.statics = statics;
    }

    warn_missing_priorities(&raw.instances, &node.name, cx);
    raw
}

/// Replaces `interface = "auto"` with the node's interface, or else with the interface in the
/// subnet of the VIPs.
fn select_interface(instance: &mut RawInstance, node: &NodeConfig, cx: &ParseContext) {
    let Some(interface) = &mut instance.interface else {
        return;
    };
    if interface.value != AUTO_INTERFACE {
        return;
    }

    let vips: Vec<_> = instance
        .addresses
        .iter()
        .map(|address| address.value.addr())
        .collect();

    if let Some(name) = &node.interface {
        interface.value = name.clone();
    } else if let Some(name) = find_interface(&cx.files.interface_addresses(), &vips) {
        interface.value = name.to_owned();
    } else {
        let error = Diagnostic::error(
            &interface.span,
            "no interface of this host is in the subnet of the VIPs",
        );
        cx.report(error.help("set `interface` in [node] of hamesh.toml"));
    }
}

/// Returns the node's priority plus the weight of its rack. An address owner keeps priority 255.
fn node_priority(instance: &RawInstance, node: &NodeConfig, cx: &ParseContext) -> Option<u8> {
    let priority = instance
        .overrides
        .priority
        .get(&node.name)
        .copied()
        .or(instance.priority)?;
    if priority == OWNER_PRIORITY {
        return Some(priority);
    }
    let Some(weight) = instance.overrides.rack_weight.get(&node.rack) else {
        return Some(priority);
    };

    let sum = i16::from(priority) + weight.value;
    if let Ok(weighted) = u8::try_from(sum)
        && (1..OWNER_PRIORITY).contains(&weighted)
    {
        return Some(weighted);
    }

    let message = format!(
        "the weight of rack `{}` changes this node's priority to {sum}",
        node.rack
    );
    cx.reject(Diagnostic::error(&weight.span, message).help("the result must be between 1 and 254"))
}

/// Whether `node` is MASTER of `instance` whenever all nodes are healthy.
fn is_preferred(instance: &RawInstance, node: &str) -> bool {
    if instance.mode == VipMode::Anycast || instance.priority == Some(OWNER_PRIORITY) {
        return true;
    }

    let priorities = &instance.overrides.priority;
    let Some(own) = priorities.get(node) else {
        return false;
    };
    let is_highest = priorities
        .iter()
        .all(|(other, priority)| other == node || priority < own);
    is_highest && !instance.nopreempt
}

/// Warns if `node` has no priority for some instances, which suggests a misspelled node name.
///
/// The omission may also be intended, so a single warning covers all instances.
fn warn_missing_priorities(instances: &[RawInstance], node: &str, cx: &ParseContext) {
    let mut missing = instances
        .iter()
        .filter(|instance| instance.priority.is_none());
    let Some(first) = missing.next() else { return };

    let affected = match missing.count() {
        0 => format!("`{}` and will never hold it", first.name.value),
        more => format!(
            "`{}` and {more} more, and will never hold them",
            first.name.value
        ),
    };
    cx.warn(
        &first.name.span,
        format!("this node, `{node}`, has no priority for {affected}"),
    );
}
