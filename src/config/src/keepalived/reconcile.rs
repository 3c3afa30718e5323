//! Resolves the conflicts between blocks that keepalived tolerates and validation would reject.
//!
//! Each function here changes the parsed configuration to have the effect that it has under
//! keepalived, or the closest safe one, and warns about the change.

use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::raw::{RawConfig, RawInstance, RawService};
use crate::schema::{InstanceNotify, VipEntry};
use crate::syntax::{MAX_GROUP_NAME_LEN, is_group_name_char};
use hamesh_model::ipvs::{Forwarding, ServiceKey};
use hamesh_state::address::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Adjusts the instances, sync groups and static addresses.
pub(super) fn vrrp(config: &mut RawConfig, cx: &ParseContext) {
    prune_sync_groups(config, cx);
    encode_names(config, cx);
    assign_shared_addresses(&mut config.instances, cx);
    remove_static_vips(config, cx);
    for instance in &mut config.instances {
        remove_vips_from_transport(instance, cx);
    }
}

/// Removes undefined members, members of an earlier group, and groups that are then empty.
fn prune_sync_groups(config: &mut RawConfig, cx: &ParseContext) {
    let defined: BTreeSet<_> = config
        .instances
        .iter()
        .map(|instance| instance.name.value.as_str())
        .collect();

    let mut grouped: BTreeSet<String> = BTreeSet::new();
    for group in &mut config.sync_groups {
        for member in std::mem::take(&mut group.instances) {
            let name = &member.value;
            let problem = if !defined.contains(name.as_str()) {
                Some(format!("`vrrp_instance {name}` is not defined"))
            } else if grouped.contains(name) {
                Some(format!("`{name}` is already in a sync group"))
            } else {
                None
            };
            if let Some(problem) = problem {
                let message = format!("{problem}; the member is ignored, as in keepalived");
                cx.warn(&member.span, message);
                continue;
            }

            grouped.insert(name.clone());
            group.instances.push(member);
        }

        if group.instances.is_empty() {
            let Spanned { value: name, span } = &group.name;
            let message = format!(
                "`vrrp_sync_group {name}` has no members; the block is ignored, as in keepalived"
            );
            cx.warn(span, message);
        }
    }

    config
        .sync_groups
        .retain(|group| !group.instances.is_empty());
}

/// Turns the names of instances and sync groups into valid, distinct lease names. Notifications
/// keep the original names.
fn encode_names(config: &mut RawConfig, cx: &ParseContext) {
    let rename = |name: &mut Spanned<String>, notify: &mut InstanceNotify, new: String, problem| {
        if new != name.value {
            let message = format!("`{}` {problem}; commands use `{new}`", name.value);
            cx.report(Diagnostic::warning(&name.span, message).help("rename it on every node"));

            let original = std::mem::replace(&mut name.value, new);
            notify.original_name.get_or_insert(original);
        }
    };

    let instances = config
        .instances
        .iter_mut()
        .map(|instance| (&mut instance.name, &mut instance.notify));
    let groups = config
        .sync_groups
        .iter_mut()
        .map(|group| (&mut group.name, &mut group.notify));
    for (name, notify) in instances.chain(groups) {
        let encoded = encode_name(&name.value);
        rename(name, notify, encoded, "is not a valid group name");
    }

    if let Some(name) = config.ipvs.sync.as_mut().and_then(|sync| sync.vip.as_mut()) {
        *name = encode_name(name);
    }

    for group in &mut config.sync_groups {
        for member in &mut group.instances {
            member.value = encode_name(&member.value);
        }

        let name = &group.name.value;
        let names_instance = config
            .instances
            .iter()
            .any(|instance| instance.name.value == *name);
        let names_member = group.instances.iter().any(|member| member.value == *name);
        if names_instance && !names_member {
            let new = format!("{name}.group");
            let problem = "is also the name of an instance";
            rename(&mut group.name, &mut group.notify, new, problem);
        }
    }
}

/// Replaces each invalid character with `_` and its hexadecimal code, and limits the length.
fn encode_name(name: &str) -> String {
    let encode_char = |c| {
        if is_group_name_char(c) {
            String::from(c)
        } else {
            format!("_{:x}", u32::from(c))
        }
    };

    let mut encoded: String = name.chars().map(encode_char).collect();
    encoded.truncate(MAX_GROUP_NAME_LEN);
    encoded
}

/// Removes an address that is in several instances from all but one of them.
///
/// Only one lease can cover an address, so the instance whose name sorts first keeps it. The others
/// still advertise it. An address on two different interfaces is left to validation, because one
/// LAN would lose it.
fn assign_shared_addresses(instances: &mut [RawInstance], cx: &ParseContext) {
    let mut by_name: Vec<_> = instances.iter_mut().collect();
    by_name.sort_by(|a, b| a.name.value.cmp(&b.name.value));

    // The first instance to list each address on each interface, and where it does so.
    let mut owners = BTreeMap::new();
    for instance in by_name {
        let addresses: Vec<_> = instance.all_addresses().cloned().collect();
        for address in addresses {
            let span = address.span;
            let ip = address.value.addr();
            let interface = instance.interface_of(&address.value).cloned();

            let name = &instance.name.value;
            let (owner, first) = owners
                .entry((ip, interface))
                .or_insert_with(|| (name.clone(), span.clone()));
            if owner == name {
                continue;
            }

            let message = format!("`{ip}` is in two instances; it fails over only with `{owner}`");
            let help = "only one lease can cover an address: \
                        remove it from one instance on every router";
            let warning = Diagnostic::warning(&span, message).related(first, "also listed here");
            cx.report(warning.help(help));

            stop_assigning(instance, &address.value);
        }
    }
}

/// Removes `address` from the VIPs of `instance`. An advertised address remains advertised.
fn stop_assigning(instance: &mut RawInstance, address: &VipEntry) {
    if instance.addresses.iter().any(|vip| vip.value == *address) {
        instance.advertised_only.push(address.addr());
    }

    instance.addresses.retain(|vip| vip.value != *address);
    instance.excluded.retain(|vip| vip.value != *address);
}

/// Removes the static addresses that are also VIPs.
fn remove_static_vips(config: &mut RawConfig, cx: &ParseContext) {
    for entries in config.statics.addresses.values_mut() {
        for entry in std::mem::take(entries) {
            let ip = entry.address;
            let vip = config
                .instances
                .iter()
                .find_map(|instance| instance.find_address(ip));

            match vip {
                Some(vip) => cx.warn(
                    &vip.span,
                    format!("`{ip}` is also in `static_ipaddress`; only the MASTER has it"),
                ),
                None => entries.push(entry),
            }
        }
    }

    config
        .statics
        .addresses
        .retain(|_, entries| !entries.is_empty());
}

/// Removes an instance's own VIPs from its source address and its unicast peers.
///
/// A BACKUP does not have the VIPs, so it can neither send nor receive advertisements with them.
fn remove_vips_from_transport(instance: &mut RawInstance, cx: &ParseContext) {
    let vips: BTreeSet<IpAddr> = instance
        .all_addresses()
        .map(|address| address.value.addr())
        .collect();

    if let Some(Spanned { value: ip, span }) = &instance.source
        && vips.contains(ip)
    {
        cx.warn(
            span,
            format!("`{ip}` is a VIP of this instance; advertisements use the interface's address"),
        );
        instance.source = None;
        instance.track_src_ip = true;
    }

    if let Some(unicast) = &mut instance.unicast {
        let peers = &mut unicast.value.peers;
        for peer in peers.extract_if(.., |peer| vips.contains(&peer.address)) {
            let ip = peer.address;
            let message = format!("`{ip}` is a VIP of this instance; the peer is ignored");
            cx.warn(&unicast.span, message);
        }
    }
}

/// Removes the virtual servers that keepalived cannot add to IPVS, and merges duplicates.
pub(super) fn services(parsed: Vec<RawService>, cx: &ParseContext) -> Vec<RawService> {
    let mut services: Vec<RawService> = Vec::new();
    // The index in `services` of the service that has each key.
    let mut first_uses = BTreeMap::new();
    for mut service in parsed {
        if service.servers.is_empty() {
            cx.ignore(
                &service.name.span,
                "this virtual server has no `real_server`; it is ignored, as in keepalived",
            );
            continue;
        }

        let keys: BTreeSet<_> = service.keys().into_iter().map(|key| key.value).collect();
        if mixes_families(&service, &keys) {
            let message = "only tunnels can serve both address families; \
                the virtual server is ignored, as in keepalived";
            cx.ignore(&service.name.span, message);
            continue;
        }

        let repeated: BTreeMap<_, usize> = keys
            .iter()
            .filter_map(|key| Some((*key, *first_uses.get(key)?)))
            .collect();
        let earlier_services: BTreeSet<_> = repeated.values().copied().collect();
        for index in earlier_services {
            merge_servers(&mut services[index], &service, &keys, cx);
        }

        service.retain_keys(|key| !repeated.contains_key(&key));
        if service.listen.is_empty() && service.mark.is_empty() {
            continue;
        }

        // One mark can have a separate service for each family.
        let is_name_taken = services
            .iter()
            .any(|other| other.name.value == service.name.value);
        if is_name_taken {
            let is_ipv6 = keys.iter().all(|key| key.family() == Family::V6);
            service.name.value += if is_ipv6 { " inet6" } else { " inet" };
        }

        for key in service.keys() {
            first_uses.insert(key.value, services.len());
        }
        services.push(service);
    }

    services
}

/// Lets the kernel choose IPv6 VIPs as source addresses, as keepalived does unless they are /128.
///
/// An instance whose packets are balanced without NAT is excepted. Its real servers have the VIPs
/// too, so they could not reply to the holder's health checks.
pub(super) fn prefer_ipv6_vips(config: &mut RawConfig) {
    let keeps_vip = |service: &&RawService| {
        let mut servers = service.destinations();
        servers.any(|server| server.forwarding != Forwarding::Nat)
    };
    let services: Vec<_> = config.services.iter().filter(keeps_vip).collect();

    for instance in &mut config.instances {
        let is_balanced = |service: &&RawService| {
            let mut listen = service.listen.iter();
            !service.mark.is_empty()
                || listen.any(|it| instance.find_address(it.value.ip()).is_some())
        };
        if services.iter().any(is_balanced) {
            continue;
        }

        for entry in instance.addresses.iter_mut().chain(&mut instance.excluded) {
            let VipEntry { net, options } = &mut entry.value;
            if net.addr().is_ipv6() && net.prefix_len() < net.max_prefix_len() {
                options.attributes.preferred.get_or_insert(true);
            }
        }
    }
}

/// Whether a server without a tunnel has a different address family than one of `keys`.
fn mixes_families(service: &RawService, keys: &BTreeSet<ServiceKey>) -> bool {
    let is_other_family = |server: SocketAddr| {
        keys.iter()
            .any(|key| key.family() != Family::of(server.ip()))
    };
    service
        .destinations()
        .any(|server| !server.is_tunnelled() && is_other_family(server.address))
}

/// Handles two virtual servers that share an address, and warns about the duplicate.
///
/// Under keepalived, IPVS keeps the options of the `first` and accepts the real servers of both.
/// hamesh can do the same only if the `second` has all addresses of the `first`.
fn merge_servers(
    first: &mut RawService,
    second: &RawService,
    second_keys: &BTreeSet<ServiceKey>,
    cx: &ParseContext,
) {
    let covers_first = first
        .keys()
        .iter()
        .all(|key| second_keys.contains(&key.value));
    let effect = if covers_first {
        let known: BTreeSet<SocketAddr> = first
            .servers
            .iter()
            .map(|server| server.value.address)
            .collect();
        for server in &second.servers {
            if !known.contains(&server.value.address) {
                first.servers.push(server.clone());
            }
        }
        "its real servers are added to the first, as in keepalived"
    } else {
        "the shared addresses use only the real servers of the first"
    };

    let warning = Diagnostic::ignored(
        &second.name.span,
        format!("duplicate virtual server; {effect}"),
    );
    cx.report(warning.related(&first.name.span, "first defined here"));
}
