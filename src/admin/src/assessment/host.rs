//! Compares a configuration with this host's interfaces, addresses and installed resources.

use hamesh_config::finding::{Code, Finding};
use hamesh_config::{
    AgentKind, BlockedServer, Config, Disk, FileSource, InterfaceAddress, ResourceConfig,
    find_blocked_servers, read_mail_password,
};
use hamesh_gate::{GateError, MAX_CHAIN_DEVICES};
use hamesh_kernel::sysctl::explain_alternative_name;
use hamesh_model::address::is_ipv6_link_local;
use hamesh_model::private_text::PrivateText;
use hamesh_model::text::{list_first, quote};
use hamesh_node::host::resources::{AgentFlaw, find_flaw, find_ocf_flaw};
use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::ErrorKind;

const MAX_LISTED_VIPS: usize = 3;

/// Finds the interfaces that keep an instance of this node in FAULT.
pub(super) fn find_unusable_interfaces(config: &Config) -> Vec<Finding> {
    let Ok(entries) = getifaddrs() else {
        return Vec::new();
    };
    let flags: BTreeMap<_, _> = entries.map(|it| (it.interface_name, it.flags)).collect();

    let mut users = BTreeMap::<_, Vec<_>>::new();
    for (vip, interface) in config.required_interfaces() {
        users.entry(interface).or_default().push(vip);
    }

    let mut findings = Vec::new();
    for (interface, vips) in users {
        let is_primary = vips
            .iter()
            .any(|vip| config.instances[*vip].interface == interface);
        let missing = if is_primary {
            Code::MissingInterface
        } else {
            Code::MissingOtherInterface
        };

        let names = list_first(MAX_LISTED_VIPS, vips.iter().map(|vip| format!("vip.{vip}")));
        let fault = |code, state| {
            let message = format!("{names} will be in FAULT: interface {interface} {state}");
            Finding::new(code, interface, message)
        };

        findings.extend(match flags.get(interface) {
            _ if let Some(cause) = explain_alternative_name(interface) => {
                Some(Finding::new(Code::MissingOtherInterface, interface, cause))
            }
            // The name may be the label of an address.
            None if if_nametoindex(interface).is_ok() => None,
            None => Some(
                fault(missing, "does not exist")
                    .advice("Create it, or correct the name in the configuration"),
            ),
            Some(flags) if !flags.contains(InterfaceFlags::IFF_UP) => Some(
                fault(Code::InterfaceDown, "is down")
                    .advice("Set it up")
                    .command(format!("ip link set dev {} up", quote(interface))),
            ),
            Some(flags) if !flags.contains(InterfaceFlags::IFF_RUNNING) => Some(
                fault(Code::InterfaceDown, "has no carrier")
                    .advice("Check its cable and its switch port"),
            ),
            Some(_) => None,
        });
    }
    findings
}

pub(super) fn find_tracked_cables(config: &Config) -> Vec<Finding> {
    compare_cables(config, &Disk.interface_addresses())
}

/// Finds each instance that tracks a link on which the only other host is its VRRP peer.
fn compare_cables(config: &Config, host_addresses: &[InterfaceAddress]) -> Vec<Finding> {
    // Clients or a wider subnet show that other hosts are on the link.
    let mut lans = BTreeSet::new();
    for instance in config.instances.values() {
        lans.extend(instance.entries().map(|it| instance.lan_interface_of(it)));
    }
    for own in host_addresses {
        if !own.is_point_to_point() && !is_ipv6_link_local(own.address.addr()) {
            lans.insert(&own.interface);
        }
    }

    let mut findings = Vec::new();
    for (name, instance) in &config.instances {
        let interface = &instance.interface;
        if lans.contains(interface.as_str()) {
            continue;
        }

        let mut on_link = host_addresses
            .iter()
            .filter(|it| it.interface == *interface);
        let is_cable = |own: &InterfaceAddress| {
            // A cloud gives its hosts addresses without a subnet.
            let has_subnet = own.address.prefix_len() < own.address.max_prefix_len();
            let mut peers = instance.unicast.iter().flat_map(|unicast| &unicast.peers);
            has_subnet
                && own.is_point_to_point()
                && peers.all(|it| own.address.contains(&it.address))
        };

        let is_tracked =
            instance.priority.is_some() && instance.uses_vrrp() && instance.track_primary;
        if is_tracked && on_link.any(is_cable) {
            let message = format!(
                "if {interface} is a direct cable, it loses its carrier with the other host's power, \
                 and vip.{name} enters FAULT instead of taking over"
            );
            let advice =
                "Set `track_primary = false`, or `dont_track_primary` in a keepalived.conf";
            findings.push(Finding::new(Code::TrackedCable, name, message).advice(advice));
        }
    }
    findings
}

pub(super) fn find_too_many_devices(config: &Config) -> Vec<Finding> {
    Vec::from_iter(check_gate_size(config.count_gate_devices()))
}

pub(super) fn check_gate_size(devices: usize) -> Option<Finding> {
    let cause = GateError::TooManyDevices;
    (devices > MAX_CHAIN_DEVICES).then(|| {
        let message = format!("the configuration needs {devices} network devices, but {cause}");
        Finding::new(Code::TooManyDevices, "", message)
    })
}

pub(super) fn find_blocked(config: &Config) -> Vec<Finding> {
    let servers = find_blocked_servers(config);
    servers.iter().map(describe_blocked).collect()
}

pub(super) fn describe_blocked(server: &BlockedServer) -> Finding {
    Finding::new(Code::BlockedServer, server.address(), server).advice(server.advice())
}

pub(super) fn find_short_prefixes(config: &Config) -> Vec<Finding> {
    // A VIP that this host holds still has its former prefix length.
    let vips = config.vips();
    let mut own = Disk.interface_addresses();
    own.retain(|it| !vips.contains(&it.address.addr()));
    compare_prefixes(config, &own)
}

/// Finds each VIP whose subnet is larger than one of `host_addresses` within it. The holder would
/// stop using its gateway for the rest of that subnet, unless it already has that subnet on the LAN.
fn compare_prefixes(config: &Config, host_addresses: &[InterfaceAddress]) -> Vec<Finding> {
    let mut nets = BTreeSet::<IpNet>::new();
    for instance in config.instances.values().filter(|it| it.priority.is_some()) {
        for entry in instance.entries() {
            let lan = instance.lan_interface_of(entry);
            let mut on_lan = host_addresses.iter().filter(|own| own.interface == lan);
            if !on_lan.any(|own| own.address.contains(&entry.net)) {
                nets.insert(entry.net);
            }
        }
    }

    let mut findings = Vec::new();
    for net in nets {
        let is_narrower = |own: &&InterfaceAddress| {
            let lengths = net.prefix_len() + 1..net.max_prefix_len();
            net.contains(&own.address) && lengths.contains(&own.address.prefix_len())
        };
        if let Some(own) = host_addresses.iter().find(is_narrower) {
            let message = format!(
                "{net} would put all of {} on the LAN, but {} has the subnet {}",
                net.trunc(),
                own.interface,
                own.address.trunc()
            );
            let finding = Finding::new(Code::ShortPrefix, net, message);
            findings.push(finding.advice("Check the prefix length"));
        }
    }
    findings
}

pub(super) fn check_mail_password(config: &Config) -> Vec<Finding> {
    let Some(login) = config.notify.mail.as_ref().and_then(|it| it.login.as_ref()) else {
        return Vec::new();
    };

    // The password itself may have been written in place of its file.
    let path = PrivateText::new(login.password_file.to_string_lossy());
    match File::open(&login.password_file).and_then(read_mail_password) {
        // Only root may be able to read it.
        Err(error) if error.kind() != ErrorKind::PermissionDenied => {
            let message =
                format!("no mail will be sent: cannot use the password in {path}: {error}");
            vec![Finding::new(Code::UnreadableMailPassword, path, message)]
        }
        Ok(_) | Err(_) => Vec::new(),
    }
}

/// Finds each resource of this node that is not installed, or may not work as expected.
pub(super) fn find_resource_flaws(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut earlier: Vec<(&str, &ResourceConfig)> = Vec::new();
    for (name, resource) in list_resources(config) {
        if config.local_instance(name).is_none() {
            continue;
        }
        findings.extend(find_flaw(&resource.agent).map(|it| describe_flaw(name, resource, it)));

        if !resource.agent.names_its_object()
            && let Some((other, _)) = earlier.iter().find(|(_, it)| it.is_same_as(resource))
        {
            let subject = describe_resource(name, resource);
            let message = format!(
                "{subject} is the same as in vip.{other}, and so keeps running while a node holds \
                 either"
            );
            let finding = Finding::new(Code::RiskyResource, subject, message);
            findings.push(finding.advice("If they are separate, give one of them another `name`"));
        }
        earlier.push((name, resource));
    }
    findings
}

/// Finds the flaws that do not depend on the host: an agent calls the same tools everywhere.
pub(super) fn find_ocf_flaws(config: &Config) -> Vec<Finding> {
    list_resources(config)
        .filter(|(_, resource)| matches!(resource.agent.kind, AgentKind::Ocf(_)))
        .filter_map(|(name, it)| Some(describe_flaw(name, it, find_ocf_flaw(&it.agent)?)))
        .collect()
}

fn list_resources(config: &Config) -> impl Iterator<Item = (&str, &ResourceConfig)> {
    config.instances.iter().flat_map(|(name, instance)| {
        let resources = instance.resources.iter();
        resources.map(move |resource| (name.as_str(), resource))
    })
}

fn describe_flaw(vip: &str, resource: &ResourceConfig, flaw: AgentFlaw) -> Finding {
    let subject = describe_resource(vip, resource);
    let (code, message) = match flaw {
        AgentFlaw::Unusable(error) => (
            Code::UnusableResource,
            format!("{subject} will fail: {error}"),
        ),
        AgentFlaw::Hazard(hazard) => (Code::RiskyResource, format!("{subject}: {hazard}")),
    };
    Finding::new(code, subject, message)
}

fn describe_resource(vip: &str, resource: &ResourceConfig) -> String {
    format!("resource {} of vip.{vip}", resource.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;
    use std::sync::Arc;

    fn config(length: u8, keys: &str) -> Arc<Config> {
        resolve_config(&format!(
            "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/{length}']\n{keys}"
        ))
    }

    /// Each of `entries` has the form `INTERFACE ADDRESS/LENGTH`.
    fn host_addresses(entries: &[&str]) -> Vec<InterfaceAddress> {
        let pairs = entries.iter().map(|it| it.split_once(' ').unwrap());
        let addresses = pairs.map(|(interface, address)| InterfaceAddress {
            interface: interface.to_owned(),
            address: address.parse().unwrap(),
        });
        addresses.collect()
    }

    #[test]
    fn prefix_is_a_risk_if_it_is_shorter_than_that_of_the_lan() {
        let count = |length, own: &[&str]| {
            compare_prefixes(&config(length, ""), &host_addresses(own)).len()
        };

        assert_eq!(count(4, &["lo 10.7.0.11/24"]), 1);
        assert_eq!(count(24, &["lo 10.7.0.11/24"]), 0);
        assert_eq!(count(24, &["lo 10.7.0.11/32"]), 0);
        assert_eq!(count(16, &["lo 192.0.2.11/24"]), 0);

        assert_eq!(count(16, &["lo 10.7.0.11/16", "virbr0 10.7.122.1/24"]), 0);
        assert_eq!(count(8, &["lo 10.7.0.11/16", "virbr0 10.7.122.1/24"]), 1);
        assert_eq!(count(16, &["lo 10.7.0.11/24", "eth1 10.7.1.11/16"]), 1);
    }

    #[test]
    fn tracked_link_for_two_hosts_is_taken_for_a_cable() {
        const CABLE: &str = "eth1 192.0.2.1/30";
        let count = |device: &str, keys: &str, own: &[&str]| {
            let config = resolve_config(&format!(
                "[vip.web]\ninterface = 'eth1'\nvrid = 1\n\
                 addresses = ['10.7.0.1/24 dev {device}']\n{keys}"
            ));
            compare_cables(&config, &host_addresses(own)).len()
        };

        assert_eq!(count("eth0", "", &[CABLE, "eth1 fe80::1/64"]), 1);
        assert_eq!(count("eth0", "track_primary = false", &[CABLE]), 0);
        assert_eq!(
            count("eth0", "unicast = { peers = ['192.0.2.9'] }", &[CABLE]),
            0
        );
        assert_eq!(count("eth0", "", &["eth1 192.0.2.1/24"]), 0);
        assert_eq!(count("eth0", "", &["eth1 192.0.2.1/32"]), 0);

        assert_eq!(count("eth0", "", &[CABLE, "eth1 10.8.0.11/24"]), 0);
        assert_eq!(count("eth1", "", &[CABLE]), 0);
    }

    #[test]
    fn missing_resource_agent_is_found_only_on_a_candidate() {
        let find = |priority: &str| {
            let keys = format!("priority = {priority}\nresources = [{{ ocf = 'none:missing' }}]");
            let findings = find_resource_flaws(&config(24, &keys));
            Vec::from_iter(findings.into_iter().map(|finding| finding.message))
        };

        let expected = "resource missing of vip.web will fail: cannot run \
                        /usr/lib/ocf/resource.d/none/missing: No such file or directory \
                        (os error 2)";
        assert_eq!(find("100"), [expected]);
        assert_eq!(find("{ other = 100 }"), [""; 0]);
    }
}
