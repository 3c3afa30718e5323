//! Checks that this host's firewall passes all packets of the services with direct routing.

use super::finding::{Finding, abbreviate};
use hamesh_config::{Config, ServiceConfig};
use hamesh_gate::{ClientTraffic, find_fin_dropper, find_translated};
use hamesh_model::ipvs::{Forwarding, Protocol, ServiceKey};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

/// The most endpoints that are checked, because each needs its own pass through the rules.
const MAX_ENDPOINTS: usize = 64;
/// The table that only firewalld may change.
const FIREWALLD_TABLE: &str = "firewalld";
/// The file with the rules that exempt the services from connection tracking.
const NOTRACK_FILE: &str = "/etc/direct-routing.nft";
const FIREWALLD_DROP_INS: &str = "/etc/systemd/system/firewalld.service.d";

/// Reports each chain that drops the clients' FINs as invalid.
pub fn check(config: &Config) -> Vec<Finding> {
    find_droppers(config).unwrap_or_else(|error| {
        vec![Finding::skipped(format!(
            "cannot read the firewall: {error}"
        ))]
    })
}

fn find_droppers(config: &Config) -> io::Result<Vec<Finding>> {
    let services = config.services.values();
    let endpoints = services.flat_map(|service| list_one_way_traffic(config, service));

    let mut affected = BTreeMap::<_, BTreeSet<_>>::new();
    for traffic in endpoints.take(MAX_ENDPOINTS) {
        if let Some(chain) = find_fin_dropper(traffic)? {
            let key = (chain.to_string(), chain.table == FIREWALLD_TABLE);
            affected.entry(key).or_default().insert(traffic.service);
        }
    }

    let mut findings = Vec::new();
    for ((chain, is_firewalld), services) in affected {
        if is_firewalld {
            let untrackable = list_untrackable(config)?;
            findings.extend(advise_for_firewalld(&chain, &services, &untrackable));
        } else {
            findings.push(advise_to_accept(&chain, &services));
        }
    }
    Ok(findings)
}

fn describe_drop(chain: &str, services: &BTreeSet<SocketAddr>) -> String {
    format!(
        "the firewall chain `{chain}` drops the clients' FINs for {} as invalid, so closed \
         connections stay open on the servers, and a drain does not end",
        abbreviate(services)
    )
}

fn advise_to_accept(chain: &str, services: &BTreeSet<SocketAddr>) -> Finding {
    let ports: BTreeSet<_> = services.iter().map(|it| it.port().to_string()).collect();
    let fix = format!(
        "Begin that chain with `tcp dport {{ {} }} accept`. With direct routing, this host sees \
         only one direction of a connection",
        Vec::from_iter(ports).join(", ")
    );
    Finding::warning(describe_drop(chain, services), fix)
}

/// firewalld drops invalid packets before any rule that its user can add.
fn advise_for_firewalld(
    chain: &str,
    services: &BTreeSet<SocketAddr>,
    untrackable: &BTreeSet<SocketAddr>,
) -> Vec<Finding> {
    let mut findings = Vec::new();

    let curable = services & untrackable;
    if !curable.is_empty() {
        let fix = "firewalld owns that chain. Keep the ports open in their zone, and exempt them \
                   from connection tracking, now and at each boot";
        let finding = Finding::warning(describe_drop(chain, &curable), fix);
        findings.push(finding.with_command(format_notrack_commands(untrackable)));
    }

    let others = services - untrackable;
    if !others.is_empty() {
        let fix = "firewalld owns that chain, and NAT may need connection tracking for these ports. \
                   Use plain nftables instead of firewalld, or `forwarding = \"nat\"`";
        findings.push(Finding::warning(describe_drop(chain, &others), fix));
    }
    findings
}

/// Lists the one-way endpoints that need no connection tracking. The commands replace their file, so
/// this includes those that are exempt already.
fn list_untrackable(config: &Config) -> io::Result<BTreeSet<SocketAddr>> {
    let mut endpoints = BTreeSet::new();
    for service in config.services.values() {
        let mut servers = service.server_settings();
        if servers.all(|server| server.forwarding != Forwarding::Nat) {
            let traffic = list_one_way_traffic(config, service);
            endpoints.extend(traffic.iter().map(|it| it.service));
        }
    }

    // Port 0 stands for all ports.
    endpoints.retain(|endpoint| endpoint.port() != 0);
    Ok(&endpoints - &find_translated(&endpoints)?)
}

/// firewalld leaves other tables alone, but excludes nftables.service. Its own unit therefore loads
/// the table.
fn format_notrack_commands(endpoints: &BTreeSet<SocketAddr>) -> String {
    let mut rules = String::new();
    for endpoint in endpoints {
        let family = if endpoint.is_ipv4() { "ip" } else { "ip6" };
        rules += &format!(
            "{family} daddr {} tcp dport {} notrack; ",
            endpoint.ip(),
            endpoint.port()
        );
    }

    let table = "table inet direct_routing";
    let chain = format!("chain prerouting {{ type filter hook prerouting priority raw; {rules}}}");
    let unit = format!(r"[Service]\nExecStartPost=-/usr/sbin/nft -f {NOTRACK_FILE}\n");
    [
        format!("echo 'add {table}; delete {table}; {table} {{ {chain}; }}' >{NOTRACK_FILE}"),
        format!("mkdir -p {FIREWALLD_DROP_INS}"),
        format!("printf '{unit}' >{FIREWALLD_DROP_INS}/direct-routing.conf"),
        format!("systemctl daemon-reload && nft -f {NOTRACK_FILE}"),
    ]
    .join("\n")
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
