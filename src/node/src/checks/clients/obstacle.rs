//! Finds the reason why this director cannot act as a client of a VIP, without I/O.

use hamesh_config::{Config, InterfaceAddress, TrackCheck, VipMode};
use hamesh_model::ipvs::Forwarding;

/// Returns the reason why the result of `check`, a client check of `instance`, would say nothing
/// about the holder. `own_addresses` are those of this host.
pub fn find_obstacle(
    config: &Config,
    instance: &str,
    check: &TrackCheck,
    own_addresses: &[InterfaceAddress],
) -> Option<String> {
    let settings = config.instances.get(instance)?;
    if settings.mode == VipMode::Anycast {
        return Some("every director serves an anycast VIP itself".to_owned());
    }

    let mut local_services = settings.local_services.iter();
    if local_services.any(|local| local.vip == check.address.ip()) {
        return Some("it can be a real server, and so has the VIP itself".to_owned());
    }

    let is_neighbour = |host| own_addresses.iter().any(|own| own.address.contains(&host));
    for (name, service) in &config.services {
        if !service.receives(instance, check) {
            continue;
        }
        if service.vip.is_none() {
            return Some(format!("it runs service.{name} itself"));
        }

        let mut servers = service.servers.iter();
        if servers.any(|it| it.forwarding == Forwarding::Nat && is_neighbour(it.address.ip())) {
            return Some(format!(
                "service.{name} uses NAT to its subnet, so the replies would bypass the holder"
            ));
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    fn find(group_keys: &str, service_keys: &str, server: &str) -> Option<String> {
        let config = resolve_config(&format!(
            "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/24']\n{group_keys}\n\
             client_check = [{{ tcp = {{}}, port = 80 }}]\n\
             [service.web]\nvip = 'web'\ncheck = []\nserver = [{{ address = '{server}' }}]\n\
             {service_keys}"
        ));
        let own = InterfaceAddress {
            interface: "eth0".to_owned(),
            address: "10.7.0.12/24".parse().unwrap(),
        };
        let check = &config.instances["web"].client_checks[0];
        find_obstacle(&config, "web", check, &[own])
    }

    #[test]
    fn nat_is_an_obstacle_only_to_a_neighbour_on_the_checked_port() {
        let nat = |port: u16| format!("listen = '10.7.0.1:{port}'\nforwarding = 'nat'");

        assert!(find("", &nat(80), "10.7.0.9:80").unwrap().contains("NAT"));
        assert_eq!(find("", &nat(80), "10.8.0.9:80"), None);
        assert_eq!(find("", &nat(81), "10.7.0.9:80"), None);
    }

    #[test]
    fn direct_routing_is_an_obstacle_only_with_localnode() {
        let direct = "listen = '10.7.0.1:80'\nforwarding = 'direct'";

        assert_eq!(find("", direct, "10.7.0.9:80"), None);
        let obstacle = find("localnode = true", direct, "10.7.0.9:80");
        assert!(obstacle.unwrap().contains("real server"));
    }
}
