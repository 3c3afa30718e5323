//! Describes the behaviour of a `keepalived.conf` that no TOML key preserves.

use crate::schema::{InstanceConfig, InstanceNotify, RealServerConfig, ServiceConfig};

/// Describes the new `name` of an instance or sync group, if its notifications had another one.
pub(super) fn describe_rename(name: &str, notify: &InstanceNotify) -> Option<String> {
    let original = notify.original_name.as_ref()?.escape_debug();
    Some(format!(
        "notify scripts, FIFOs, mail and SNMP use the name `{name}` instead of `{original}`"
    ))
}

/// Describes the instance `name`, if it advertises addresses that it does not assign.
pub(super) fn describe_advertisements(name: &str, instance: &InstanceConfig) -> Option<String> {
    let addresses = &instance.advertised_only;
    let first = addresses.first()?;
    let others = match addresses.len() - 1 {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let consequence = if instance.addresses.is_empty() && first.is_ipv6() {
        "and advertises over IPv4 instead of IPv6"
    } else {
        "so a keepalived peer may discard its advertisements"
    };

    Some(format!(
        "`{name}` no longer advertises {first}{others}, {consequence}"
    ))
}

/// Describes the service `name`, if a server that is dead at startup leaves its pool later.
pub(super) fn describe_first_failure(name: &str, service: &ServiceConfig) -> Option<String> {
    let waits_for_retries = |server: &RealServerConfig| {
        !server.alpha && server.checks.iter().any(|check| check.fall > 1)
    };
    if !service.servers.iter().any(waits_for_retries) {
        return None;
    }

    Some(format!(
        "at startup, service `{name}` keeps a dead server for `fall` checks instead of \
         one; `alpha = true` keeps it out"
    ))
}

/// Describes the other timing of checks, if `service` has one that can wait for its server.
pub(super) fn describe_timers(service: &ServiceConfig) -> Option<String> {
    let mut checks = service.servers.iter().flat_map(|server| &*server.checks);
    if !checks.any(|check| check.method.uses_network()) {
        return None;
    }

    let change = "the intervals of checks count from the start of an attempt instead of its end, \
                  and `connect_timeout` limits only the connection";
    Some(change.to_owned())
}
