//! Problems with the services, their real servers and IPVS.

use super::occurrence::{Occurrence, Subject};
use hamesh_config::Config;
use hamesh_kernel::{KernelError, sysctl};
use hamesh_model::text::{quote_operand, summarize_names};
use hamesh_node::problem::{ProblemCode, Severity};
use hamesh_state::address::Family;
use hamesh_state::command::Role;

pub fn service_down(service: &str, down: usize, drained: usize, total: usize) -> Occurrence {
    let message = format!(
        "service.{service} has too few healthy real servers ({down} of {total} are down{})",
        describe_drained(drained)
    );
    let advice = if drained > 0 {
        format!(
            "`hamesh service show {}` lists the servers, and `hamesh service enable` \
             returns a drained one",
            quote_operand(service)
        )
    } else {
        show_servers_advice(service)
    };
    Occurrence::new(ProblemCode::ServersDown, message)
        .severity(Severity::Critical)
        .advice(advice)
}

pub fn servers_down(service: &str, down: usize, drained: usize, total: usize) -> Occurrence {
    let message = format!(
        "service.{service} has {down} of {total} real servers down{}",
        describe_drained(drained)
    );
    Occurrence::new(ProblemCode::ServersDown, message).advice(show_servers_advice(service))
}

pub fn server_awaits_director(service: &str, director: &str) -> Occurrence {
    let message = format!(
        "service.{service} waits until {director} is connected before it uses the real server there"
    );
    Occurrence::new(ProblemCode::ServersDown, message).advice(format!(
        "Start hamesh on {director}. Until then, the server is used only if the service would fail \
         without it"
    ))
}

fn show_servers_advice(service: &str) -> String {
    format!(
        "`hamesh service show {}` lists the servers and their failed checks",
        quote_operand(service)
    )
}

fn describe_drained(count: usize) -> String {
    match count {
        0 => String::new(),
        _ => format!(", {count} drained or disabled"),
    }
}

pub fn lookup_failed(service: String, name: String, cause: &str) -> Occurrence {
    let message =
        format!("service.{service} keeps its servers, because the lookup of {name} fails: {cause}");
    Occurrence::new(ProblemCode::LookupFailed, message)
        .advice("Check the name's records, and /etc/resolv.conf there")
        .summary(format!("cannot look up {name} for service.{service}"))
        .about(Subject::Lookup { service, name })
}

pub fn lookup_differs(service: String, name: String, proposer: &str, servers: &str) -> Occurrence {
    let message = format!(
        "resolves {name} differently than {proposer}, whose answers service.{service} uses: \
         they disagree on {servers}"
    );
    Occurrence::new(ProblemCode::LookupFailed, message)
        .advice("Compare /etc/hosts and /etc/resolv.conf on both nodes")
        .summary(format!("resolves {name} for service.{service} differently"))
        .about(Subject::Lookup { service, name })
}

pub fn servers_ignored(service: &str, servers: &str) -> Occurrence {
    let message = format!(
        "service.{service} ignores {servers}, which no director has added or it cannot use"
    );
    Occurrence::new(ProblemCode::ServersIgnored, message)
        .advice(format!(
            "Run `hamesh service remove {} SERVER` or `add` on a director",
            quote_operand(service)
        ))
        .about(Subject::Service(service.to_owned()))
}

pub fn checks_blocked(reason: String) -> Occurrence {
    let message = format!(
        "cannot run health checks, and uses other directors' results or the last state ({reason})"
    );
    Occurrence::new(ProblemCode::ChecksBlocked, message)
        .advice("Check its free ports and descriptors, and the check's source address or script")
        .summary("cannot run health checks")
}

pub fn path_degraded() -> Occurrence {
    let message = "cannot use real servers that other directors can use";
    Occurrence::new(ProblemCode::PathDegraded, message)
        .advice(
            "Run `hamesh service list` on that node. Check its network path, and \
             that the servers' firewalls and access lists admit it",
        )
        .resolution("no longer counts its path to the real servers as degraded")
}

pub fn ipvs_disabled() -> Occurrence {
    let message = "started with --no-ipvs, so it balances no traffic";
    Occurrence::new(ProblemCode::IpvsDisabled, message)
        .advice("Start it without the flag to use IPVS")
}

pub fn ipvs(error: &KernelError) -> Occurrence {
    let message = format!("IPVS does not match the configuration: {error}");
    Occurrence::new(ProblemCode::KernelError, message).about(Subject::Ipvs)
}

/// Reports the NAT services whose replies this host would drop, because IP forwarding is off.
///
/// Health checks do not reveal this, because their packets are not forwarded.
pub fn forwarding_problem(config: &Config) -> Option<Occurrence> {
    let mut names: Vec<_> = Family::ALL
        .into_iter()
        .flat_map(|family| unforwarded_services(config, family))
        .collect();
    names.sort();
    names.dedup();
    if config.node.role != Role::Director || names.is_empty() {
        return None;
    }

    let services = summarize_names(&names);
    let message = format!(
        "service.{services} uses NAT, but IP forwarding is disabled. \
         Set the sysctl net.ipv4.ip_forward or net.ipv6.conf.all.forwarding to 1"
    );
    Some(Occurrence::new(ProblemCode::ForwardingDisabled, message))
}

/// The names of the services that use NAT in `family`, if IP forwarding is off for it.
pub fn unforwarded_services(config: &Config, family: Family) -> Vec<String> {
    if config.services.is_empty() || sysctl::is_forwarding_enabled(family) {
        return Vec::new();
    }

    let services = config.services.iter();
    services
        .filter(|(_, service)| service.uses_nat(family))
        .map(|(name, _)| name.clone())
        .collect()
}
