//! Checks that this host's firewall passes all packets of the services with direct routing.

use super::finding::{Finding, abbreviate};
use hamesh_config::{Config, ServiceConfig};
use hamesh_gate::{ClientTraffic, find_fin_dropper};
use hamesh_model::ipvs::{Forwarding, Protocol, ServiceKey};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The most endpoints that are checked, because each needs its own pass through the rules.
const MAX_ENDPOINTS: usize = 64;

/// Reports each chain that drops the clients' FINs as invalid.
pub fn check(config: &Config) -> Vec<Finding> {
    let services = config.services.values();
    let endpoints = services.flat_map(|service| list_one_way_traffic(config, service));

    let mut affected = BTreeMap::<_, BTreeSet<_>>::new();
    for traffic in endpoints.take(MAX_ENDPOINTS) {
        match find_fin_dropper(traffic) {
            Ok(None) => {}
            Ok(Some(chain)) => {
                let services = affected.entry(chain.to_string()).or_default();
                services.insert(traffic.service);
            }
            Err(error) => {
                return vec![Finding::skipped(format!(
                    "cannot read the firewall: {error}"
                ))];
            }
        }
    }

    let findings = affected.into_iter().map(|(chain, services)| {
        let message = format!(
            "the firewall chain `{chain}` drops the clients' FINs for {} as invalid, so closed \
             connections stay open on the servers, and a drain does not end",
            abbreviate(&services)
        );
        let ports: BTreeSet<_> = services.iter().map(|it| it.port().to_string()).collect();
        let fix = format!(
            "Begin that chain with `tcp dport {{ {} }} accept`. With direct routing, this host sees \
             only one direction of a connection",
            Vec::from_iter(ports).join(", ")
        );
        Finding::warning(message, fix)
    });
    findings.collect()
}

/// Lists the TCP endpoints of `service`, if its replies bypass this director.
fn list_one_way_traffic<'a>(config: &'a Config, service: &ServiceConfig) -> Vec<ClientTraffic<'a>> {
    let mut servers = service.server_settings();
    let is_one_way = servers.any(|server| server.forwarding != Forwarding::Nat);
    let instance = service
        .vip
        .as_ref()
        .and_then(|vip| config.instances.get(vip));
    let interface = instance.map_or("", |instance| &instance.interface);

    let mut found = Vec::new();
    for key in &service.listen {
        if is_one_way && let ServiceKey::Address(Protocol::Tcp, endpoint) = key {
            let service = SocketAddr::new(endpoint.ip, endpoint.port);
            found.push(ClientTraffic { service, interface });
        }
    }
    found
}
