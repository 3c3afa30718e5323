//! Checks for sysctls that keep a VIP or its services from working. Those that hamesh sets itself
//! are not checked.

use super::finding::{Finding, abbreviate, or_ok};
use crate::setup::host::source_address;
use hamesh_admin::status::catalogue::unforwarded_services;
use hamesh_config::{Config, Disk, FileSource, InstanceConfig, InterfaceAddress};
use hamesh_model::text::quote;
use hamesh_state::address::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// The files and directories in which HAProxy and nginx name their listen addresses.
const PROXY_CONFIGS: [&str; 5] = [
    "/etc/haproxy/haproxy.cfg",
    "/etc/haproxy/conf.d",
    "/etc/nginx/nginx.conf",
    "/etc/nginx/conf.d",
    "/etc/nginx/sites-enabled",
];
/// The fix of every finding here.
const PERSIST: &str = "Change the setting, and add it to a file in /etc/sysctl.d";

// Values of the IPv4 settings; see the kernel's `ip-sysctl.rst`.
const RP_FILTER_STRICT: u32 = 1;
const RP_FILTER_LOOSE: u32 = 2;
/// Replies only for the addresses of the receiving interface.
const ARP_IGNORE_OTHER_INTERFACES: u32 = 1;
/// Also requires the sender to be in the subnet of the requested address.
const ARP_IGNORE_OTHER_SUBNETS: u32 = 2;
/// Never replies.
const ARP_IGNORE_ALL: u32 = 8;

/// The port for a route lookup, which sends no packet.
const ANY_PORT: u16 = 1;

pub fn check(config: &Config) -> Vec<Finding> {
    if read("ipv4/ip_forward").is_none() {
        return vec![Finding::skipped("cannot read /proc/sys/net")];
    }

    let vips = config.vips();
    let mut fixed = Disk.interface_addresses();
    fixed.retain(|own| !vips.contains(&own.address.addr()));

    let mut findings = check_forwarding(config);

    let mut interfaces = BTreeMap::<&str, Vec<&InstanceConfig>>::new();
    for instance in config.instances.values() {
        if instance.priority.is_some() {
            interfaces
                .entry(instance.interface.as_str())
                .or_default()
                .push(instance);
        }
    }
    for (interface, instances) in &interfaces {
        findings.extend(check_interface(interface, instances, &fixed));
    }

    findings.extend(check_nonlocal_bind(&vips));
    or_ok(
        findings,
        "forwarding, rp_filter, ARP and nonlocal_bind suit the configuration",
    )
}

/// Checks the settings of `interface` for the `instances` on it. `fixed` are the host's addresses
/// other than VIPs.
fn check_interface(
    interface: &str,
    instances: &[&InstanceConfig],
    fixed: &[InterfaceAddress],
) -> Vec<Finding> {
    let mut findings = Vec::new();

    let v4: Vec<_> = instances
        .iter()
        .copied()
        .filter(|instance| instance.uses_vrrp() && instance.family == Family::V4)
        .collect();
    if !v4.is_empty() {
        findings.extend(check_reverse_path(interface, fixed));
        findings.extend(check_arp_ignore(interface, &v4));
        findings.extend(check_arp_filter(&v4));
    }

    let has_ipv6 = instances.iter().any(|instance| {
        instance.family == Family::V6 || instance.addresses.iter().any(|vip| vip.addr().is_ipv6())
    });
    let disable_ipv6 = format!("ipv6/conf/{interface}/disable_ipv6");
    if has_ipv6 && read(&disable_ipv6) == Some(1) {
        let message = format!("IPv6 is disabled on {interface}, which has IPv6 VIPs");
        findings
            .push(Finding::failed(message, PERSIST).with_command(set_command(&[&disable_ipv6], 0)));
    }

    findings
}

/// Checks that IP forwarding is enabled for each family in which a service uses NAT.
fn check_forwarding(config: &Config) -> Vec<Finding> {
    let settings = [
        (Family::V4, "ipv4/ip_forward"),
        (Family::V6, "ipv6/conf/all/forwarding"),
    ];

    let mut findings = Vec::new();
    for (family, setting) in settings {
        let affected = unforwarded_services(config, family);
        let services = abbreviate(affected.iter().map(|name| format!("service.{name}")));
        if !services.is_empty() {
            let message =
                format!("IP forwarding is disabled, which drops the replies of NAT for {services}");
            findings
                .push(Finding::failed(message, PERSIST).with_command(set_command(&[setting], 1)));
        }
    }

    findings
}

/// Checks for strict `rp_filter` on an interface that shares a subnet with another one. The filter
/// drops a neighbour's packets if the route to that neighbour uses the other interface.
fn check_reverse_path(interface: &str, fixed: &[InterfaceAddress]) -> Option<Finding> {
    if effective(interface, "rp_filter") != RP_FILTER_STRICT {
        return None;
    }

    let addresses = fixed
        .iter()
        .filter(|own| own.interface == interface && own.address.addr().is_ipv4());
    for own in addresses {
        let Some(route) = find_route_source(own, fixed) else {
            continue;
        };
        let other = &route.interface;
        if other == interface {
            continue;
        }

        let subnet = own.address.trunc();
        let message = format!(
            "strict rp_filter drops packets from {subnet} on {interface}: its route uses {other}"
        );
        let setting = format!("ipv4/conf/{interface}/rp_filter");
        let command = set_command(&[setting], RP_FILTER_LOOSE);
        return Some(Finding::failed(message, PERSIST).with_command(command));
    }

    None
}

/// Returns the address in `fixed` from which the kernel would reach another host in the subnet of
/// `own`.
fn find_route_source<'a>(
    own: &InterfaceAddress,
    fixed: &'a [InterfaceAddress],
) -> Option<&'a InterfaceAddress> {
    let is_local = |ip: IpAddr| fixed.iter().any(|local| local.address.addr() == ip);
    let neighbour = own.address.hosts().find(|host| !is_local(*host))?;
    let source = source_address(SocketAddr::new(neighbour, ANY_PORT))?;

    fixed
        .iter()
        .find(|local| local.address.addr() == source && local.address.contains(&neighbour))
}

/// Checks that `arp_ignore` lets `interface` answer ARP requests for the VIPs of `instances`.
fn check_arp_ignore(interface: &str, instances: &[&InstanceConfig]) -> Option<Finding> {
    // No sender is in the subnet of a /32.
    let has_host_address = instances
        .iter()
        .flat_map(|instance| &instance.addresses)
        .any(|vip| vip.net.prefix_len() == 32);
    let arp_ignore = effective(interface, "arp_ignore");
    let suppresses_replies = arp_ignore == ARP_IGNORE_ALL
        || (arp_ignore == ARP_IGNORE_OTHER_SUBNETS && has_host_address);
    if !suppresses_replies {
        return None;
    }

    let message =
        format!("arp_ignore = {arp_ignore} suppresses the ARP replies for the VIPs on {interface}");
    let command = lower_command(&[interface], "arp_ignore", ARP_IGNORE_OTHER_INTERFACES);
    Some(Finding::failed(message, PERSIST).with_command(command))
}

/// Checks that `arp_filter` is off on the virtual MAC devices of `instances`. The route to a
/// neighbour uses the parent, so the filter would suppress the device's replies.
fn check_arp_filter(instances: &[&InstanceConfig]) -> Option<Finding> {
    let mut devices: Vec<_> = instances
        .iter()
        .filter_map(|instance| instance.virtual_mac.as_deref())
        .filter(|device| effective(device, "arp_filter") != 0)
        .collect();
    if devices.is_empty() {
        return None;
    }

    let message = format!(
        "arp_filter suppresses the ARP replies for the VIPs on {}",
        abbreviate(&devices)
    );
    // Devices that are created later inherit the setting from `default`.
    devices.push("default");
    Some(Finding::failed(message, PERSIST).with_command(lower_command(&devices, "arp_filter", 0)))
}

/// Checks that the proxies on this host can bind their VIPs while another node holds them.
fn check_nonlocal_bind(vips: &BTreeSet<IpAddr>) -> Vec<Finding> {
    let list = |path: &Path| match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![PathBuf::from(path)],
    };

    PROXY_CONFIGS
        .into_iter()
        .flat_map(|path| list(Path::new(path)))
        .filter_map(|file| check_proxy_config(&file, vips))
        .collect()
}

/// Reports the first VIP in `file` that a standby cannot bind.
fn check_proxy_config(file: &Path, vips: &BTreeSet<IpAddr>) -> Option<Finding> {
    let text = fs::read_to_string(file).ok()?;

    for vip in listen_addresses(&text).filter(|address| vips.contains(address)) {
        let setting = if vip.is_ipv4() {
            "ipv4/ip_nonlocal_bind"
        } else {
            "ipv6/ip_nonlocal_bind"
        };
        if read(setting) == Some(0) {
            let message = format!(
                "{} binds the VIP {vip}, which fails on a standby",
                file.display()
            );
            return Some(
                Finding::warning(message, PERSIST).with_command(set_command(&[setting], 1)),
            );
        }
    }

    None
}

/// Returns the addresses in `bind` and `listen` lines. HAProxy's `transparent` option needs no
/// sysctl.
fn listen_addresses(text: &str) -> impl Iterator<Item = IpAddr> {
    let lines = text
        .lines()
        .filter(|line| !line.contains(" transparent"))
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            match words.next()? {
                "bind" | "listen" => words.next(),
                _ => None,
            }
        });

    lines
        .flat_map(|list| list.trim_end_matches(';').split(','))
        .filter_map(|address| {
            let host = address
                .rsplit_once(':')
                .map_or(address, |(host, _port)| host);
            host.trim_matches(['[', ']']).parse().ok()
        })
}

/// The IPv4 setting `name` that applies to `interface`: the larger of its own value and
/// that of `all`.
fn effective(interface: &str, name: &str) -> u32 {
    ["all", interface]
        .iter()
        .filter_map(|device| read(&format!("ipv4/conf/{device}/{name}")))
        .max()
        .unwrap_or(0)
}

/// Reads a numeric setting, given as a path below `/proc/sys/net`.
fn read(setting: &str) -> Option<u32> {
    fs::read_to_string(format!("/proc/sys/net/{setting}"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Returns the command that lowers the IPv4 setting `name` to `value`, on those of `all` and
/// `devices` where it is higher.
fn lower_command(devices: &[&str], name: &str, value: u32) -> String {
    let too_high: Vec<_> = ["all"]
        .iter()
        .chain(devices)
        .map(|device| format!("ipv4/conf/{device}/{name}"))
        .filter(|setting| read(setting).is_some_and(|current| current > value))
        .collect();
    set_command(&too_high, value)
}

/// Returns the command that changes `settings`. In a sysctl name, a slash stands for a dot in an
/// interface name.
fn set_command(settings: &[impl AsRef<str>], value: u32) -> String {
    let mut assignments = Vec::new();
    for setting in settings {
        let parts: Vec<_> = setting
            .as_ref()
            .split('/')
            .map(|part| part.replace('.', "/"))
            .collect();
        let name = quote(format!("net.{}", parts.join(".")));
        assignments.push(format!("{name}={value}"));
    }

    format!("sysctl -w {}", assignments.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_addresses_are_found_in_haproxy_and_nginx_syntax() {
        let text = "bind 10.0.0.1:80,10.0.0.2:443 ssl\n  listen [fd00::1]:80;\nlisten 10.0.0.3;\nlisten stats\n\
                    # bind 10.0.0.4:80\nbind 10.0.0.5:80 transparent\nbind :80\nserver a 10.0.0.6:80";
        let addresses = listen_addresses(text)
            .map(|address| address.to_string())
            .collect::<Vec<_>>();
        assert_eq!(addresses, ["10.0.0.1", "10.0.0.2", "fd00::1", "10.0.0.3"]);
    }

    #[test]
    fn dot_in_an_interface_name_becomes_a_slash() {
        assert_eq!(
            set_command(&["ipv4/conf/eth0.10/rp_filter"], 2),
            "sysctl -w net.ipv4.conf.eth0/10.rp_filter=2"
        );
    }
}
