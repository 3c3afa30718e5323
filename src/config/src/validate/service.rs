//! Validates virtual services and their references to VRRP instances.

use super::anycast_service;
use super::instance::find_instance;
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::finding::Code;
use crate::raw::{Destination, RawInstance, RawService, single_port};
use crate::schema::{
    Check, RealServerConfig, ServerName, ServiceConfig, UnusableServer, VipMode, check_server_port,
};
use hamesh_model::ipvs::{Forwarding, Granularity, Protocol, ServiceKey};
use hamesh_state::address::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The port of a service that matches all ports.
const ALL_PORTS: u16 = 0;

/// Checks all services, and returns them by name. `mesh` holds this node's mesh addresses.
pub fn validate(
    services: Vec<RawService>,
    instances: &[RawInstance],
    mesh: &[Spanned<SocketAddr>],
    cx: &ParseContext,
) -> BTreeMap<String, ServiceConfig> {
    check_duplicates(&services, cx);

    services
        .into_iter()
        .filter_map(|service| validate_service(service, instances, mesh, cx))
        .collect()
}

/// Checks one service, links it to the instance that has its VIPs, and builds its configuration.
///
/// Returns `None` if it has neither an address nor a mark, or refers to an unknown instance.
fn validate_service(
    mut service: RawService,
    instances: &[RawInstance],
    mesh: &[Spanned<SocketAddr>],
    cx: &ParseContext,
) -> Option<(String, ServiceConfig)> {
    let keys = service.keys();
    check_options(&service, cx);
    check_servers(&service, cx);
    check_names(&service, cx);
    check_destination_ports(&service, cx);
    check_families(&service, &keys, cx);
    if keys.is_empty() {
        return None;
    }

    if service.vip.is_none() {
        service.vip = instance_with_addresses(&service.listen, instances);
    }

    match &service.vip {
        Some(vip) => {
            let instance = &instances[find_instance(vip, instances, cx)?];
            check_instance(&service, instance, cx);
            if instance.mode == VipMode::Anycast {
                anycast_service::validate(&mut service, instance, cx);
            }
        }
        None => {
            for address in mesh {
                check_mesh_ports(&service, address, cx);
            }
        }
    }

    Some(service.build(keys.into_iter().map(|key| key.value).collect()))
}

/// Returns the name of the instance that has all addresses of a service.
fn instance_with_addresses(
    listen: &[Spanned<SocketAddr>],
    instances: &[RawInstance],
) -> Option<Spanned<String>> {
    if listen.is_empty() {
        return None;
    }

    let has_all = |instance: &&RawInstance| {
        listen
            .iter()
            .all(|address| instance.find_address(address.value.ip()).is_some())
    };
    instances
        .iter()
        .find(has_all)
        .map(|instance| instance.name.clone())
}

/// Rejects a standalone service, which belongs to no instance, if it would match mesh traffic.
///
/// Such a service is fenced until the node has a lease, so it would block the packets that are
/// needed to obtain the lease.
fn check_mesh_ports(service: &RawService, mesh: &Spanned<SocketAddr>, cx: &ParseContext) {
    if service.config.protocol != Protocol::Udp {
        return;
    }

    let mesh_port = mesh.value.port();
    let lease_port = mesh_port.wrapping_add(1);
    let ports = [ALL_PORTS, mesh_port, lease_port];
    let overlaps = |listen: &&Spanned<SocketAddr>| {
        listen.value.ip() == mesh.value.ip() && ports.contains(&listen.value.port())
    };

    if let Some(listen) = service.listen.iter().find(overlaps) {
        let error = Diagnostic::error(
            &listen.span,
            "this UDP service would receive the node's mesh traffic",
        );
        cx.report(
            error
                .related(&mesh.span, "the mesh address")
                .help("give `node.listen` another address or port"),
        );
    }
}

/// Rejects services that share an address or mark, or else a name.
fn check_duplicates(services: &[RawService], cx: &ParseContext) {
    let mut names = BTreeMap::new();
    let mut first_uses = BTreeMap::new();

    for (index, service) in services.iter().enumerate() {
        let mut shares_key = false;
        for Spanned { value: key, span } in service.keys() {
            let (first_index, first_span) = first_uses
                .entry(key)
                .or_insert_with(|| (index, span.clone()));
            if *first_index != index {
                shares_key = true;
                let error =
                    Diagnostic::error(&span, format!("`{key}` is already used by another service"));
                cx.report(
                    error
                        .related(first_span, "first used here")
                        .help("merge the two services"),
                );
            }
        }

        let Spanned { value: name, span } = &service.name;
        let duplicate = names.insert(name, span);
        if !shares_key && let Some(other) = duplicate {
            let error = Diagnostic::error(span, format!("duplicate service `{name}`"));
            cx.report(error.related(other, "also defined here"));
        }
    }
}

/// Checks a service's options against each other and against its servers.
fn check_options(service: &RawService, cx: &ParseContext) {
    let ServiceConfig {
        quorum,
        hysteresis,
        persistence,
        one_packet,
        protocol,
        ..
    } = service.config;
    let span = &service.name.span;

    if hysteresis > 0 && hysteresis >= quorum {
        cx.error(
            span,
            format!("`hysteresis` ({hysteresis}) must be less than `quorum` ({quorum})"),
        );
    }

    // The size of an empty pool, or of one with DNS names, is known only at run time.
    if service.named_servers.is_empty() && !service.servers.is_empty() {
        check_pool_size(service, cx);
    }

    if persistence.is_none()
        && let Some(listen) = service
            .listen
            .iter()
            .find(|listen| listen.value.port() == ALL_PORTS)
    {
        cx.error(
            &listen.span,
            "a service on port 0 (all ports) needs `persistence`",
        );
    }

    if one_packet && protocol != Protocol::Udp {
        cx.error(span, "`one_packet` is only valid for UDP");
    }
}

/// Warns if the primary servers are too few for `quorum` or `min_up`.
fn check_pool_size(service: &RawService, cx: &ParseContext) {
    let ServiceConfig { quorum, min_up, .. } = service.config;
    let span = &service.name.span;

    let servers = service.servers.iter().map(|server| &server.value);
    let (backups, primaries): (Vec<_>, Vec<_>) = servers.partition(|server| server.is_backup);

    let total_weight = sum_weights(&primaries);
    if quorum > 1 && u64::from(quorum) > total_weight {
        cx.warn(
            span,
            format!("`quorum` ({quorum}) exceeds the total weight of the servers ({total_weight})"),
        );
    }

    let backup_weight = sum_weights(&backups);
    if quorum > 1 && !backups.is_empty() && u64::from(quorum) > backup_weight {
        let message = format!(
            "`quorum` ({quorum}) exceeds the total weight of the backup servers ({backup_weight})"
        );
        cx.warn(span, message);
    }

    let server_count = primaries.len();
    if min_up > 1 && min_up >= server_count {
        let message = format!(
            "with `min_up` {min_up} and {server_count} servers, failed servers are never removed"
        );
        cx.warn(span, message);
    }
}

fn sum_weights(servers: &[&RealServerConfig]) -> u64 {
    servers.iter().map(|server| u64::from(server.weight)).sum()
}

/// Rejects a DNS name that is listed twice, or whose port the service cannot use.
fn check_names(service: &RawService, cx: &ParseContext) {
    let service_port = single_port(&service.listen, &service.mark);
    let mut names = BTreeSet::new();
    for Spanned { value, span } in &service.named_servers {
        let name = &value.name;
        if !names.insert(name) {
            cx.error(span, format!("server `{name}` is listed twice"));
        }

        if let ServerName::Host { port, .. } = name
            && let Err(cause) = check_server_port(*port, service_port, value.settings.forwarding)
        {
            cx.error(span, format!("`{name}` cannot be used: {cause}"));
        }
    }
}

/// Checks that `instance` has the addresses of `service`, and accepts packets for them.
fn check_instance(service: &RawService, instance: &RawInstance, cx: &ParseContext) {
    let Spanned { value: name, span } = &instance.name;
    if !instance.accept {
        let message =
            format!("this service receives no traffic: `{name}` drops packets sent to its VIPs");
        let help = "enable `accept`, which is off by default in keepalived's strict mode";
        cx.report(
            Diagnostic::warning(&service.name.span, message)
                .related(span, "the VIP group")
                .help(help),
        );
    }

    for listen in &service.listen {
        let ip = listen.value.ip();
        if instance.find_address(ip).is_none() {
            let message = format!("`{ip}` is not an address of VIP group `{name}`");
            cx.report(Diagnostic::error(&listen.span, message).related(span, "the VIP group"));
        }
    }
}

/// Rejects the combinations of IPv4 and IPv6 that IPVS does not support.
fn check_families(service: &RawService, keys: &[Spanned<ServiceKey>], cx: &ParseContext) {
    let key_of_other_family = |family| keys.iter().find(|key| key.value.family() != family);

    let granularity_family = service
        .config
        .granularity
        .map(|granularity| match granularity {
            Granularity::Netmask(_) => Family::V4,
            Granularity::Prefix(_) => Family::V6,
        });
    if granularity_family.and_then(key_of_other_family).is_some() {
        let message =
            "`persistence_granularity` must be a netmask for IPv4 and a prefix length for IPv6";
        cx.report(
            Diagnostic::error(&service.name.span, message)
                .help("use a separate service for each family"),
        );
    }

    for Destination {
        address,
        forwarding,
        span,
    } in service.destinations()
    {
        let Some(key) = key_of_other_family(Family::of(address.ip())) else {
            continue;
        };

        let difference = format!(
            "`{address}` has a different address family than `{}`",
            key.value
        );
        if !matches!(forwarding, Forwarding::Tunnel(_)) {
            let error = Diagnostic::error(span, format!("{difference} and needs a tunnel"));
            cx.report(error.related(&key.span, "the service"));
        } else if service.config.is_synchronised {
            // An error would also keep the other services of this file from starting.
            let message =
                format!("{difference}, so IPVS refuses it while connections are synchronised");
            let help = "remove the server, or `ipvs.sync` (`lvs_sync_daemon` in keepalived.conf)";
            let warning = Diagnostic::warning(span, message).help(help);
            cx.report(warning.with_code(Some(Code::UnsynchronisableServer)));
        }
    }
}

/// Checks the addresses and ports of the real servers and the sorry server.
fn check_servers(service: &RawService, cx: &ParseContext) {
    let service_port = single_port(&service.listen, &service.mark);
    for Destination {
        address,
        forwarding,
        span,
    } in service.destinations()
    {
        let ip = address.ip();
        if ip.is_unspecified() || ip.is_multicast() {
            cx.error(span, format!("invalid server address `{ip}`"));
        }

        if let Err(UnusableServer::OtherPort(port)) =
            check_server_port(address.port(), service_port, forwarding)
        {
            let message = format!(
                "`{address}` would receive packets on port {port}: only `nat` can change the port"
            );
            let help = format!(
                "write \"{}\"; a check has its own `port`",
                SocketAddr::new(ip, port)
            );
            cx.report(Diagnostic::error(span, message).help(help));
        }
    }
}

/// Warns about checks that need a port, if neither the check nor its server has one.
fn check_destination_ports(service: &RawService, cx: &ParseContext) {
    for Spanned {
        value: server,
        span,
    } in &service.servers
    {
        let port = |check: &Check| check.connect.port.unwrap_or(server.address.port());
        if server
            .checks
            .iter()
            .any(|check| check.method.uses_port() && port(check) == 0)
        {
            let message = format!("a check of `{}` would connect to port 0", server.address);
            cx.report(Diagnostic::warning(span, message).help("give the check a `port`"));
        }
    }
}
