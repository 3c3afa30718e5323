//! Validates the services of anycast VIP groups.
//!
//! Routers can move a flow to another director at any time. That director has no connection entry,
//! and must select the same real server again. No option may therefore depend on the history or the
//! counters of one director.

use crate::diagnostic::{Diagnostic, ParseContext, Span};
use crate::raw::{RawInstance, RawService};
use crate::schema::{CheckMethod, RealServerConfig, ServiceConfig, TrackTarget};
use hamesh_model::ipvs::{Forwarding, MAGLEV};
use std::collections::BTreeMap;

/// Rejects the options that anycast cannot support, and sets those that it implies.
pub fn validate(service: &mut RawService, instance: &RawInstance, cx: &ParseContext) {
    if service.default_scheduler {
        service.config.scheduler = MAGLEV;
    }

    let reporter = Reporter { instance, cx };
    check_options(service, &reporter);
    check_servers(service, &reporter);

    // A failed server stays in the lookup table at weight 0, so that the clients of the other
    // servers do not move.
    let servers = service.servers.iter_mut().map(|server| &mut server.value);
    let named = service.named_servers.iter_mut();
    let settings = servers
        .chain(named.map(|named| &mut named.value.settings))
        .chain(&mut service.config.server_defaults);
    for server in settings {
        server.inhibit_on_failure = true;
    }

    service.config.anycast = true;
    service.config.sorry_server_inhibit = true;
    // This is `mh-fallback`: select another server if the first choice has weight 0.
    service.config.flags.first = true;
}

/// Rejects the tracking of any service but an anycast service of `instance` itself.
///
/// Only there do all directors check every server, even in FAULT, and agree on the quorum.
pub fn check_tracked_services(
    instance: &RawInstance,
    services: &BTreeMap<String, ServiceConfig>,
    cx: &ParseContext,
) {
    let group = &instance.name.value;
    for track in &instance.track {
        let TrackTarget::Service(name) = &track.target else {
            continue;
        };

        let cause = match services.get(name) {
            None => "there is no such service",
            Some(service) if service.vip.as_ref() != Some(group) => "it is not in this VIP group",
            Some(service) if !service.anycast => "that needs mode = \"anycast\"",
            Some(_) => continue,
        };
        let message = format!("`{group}` cannot track the service `{name}`: {cause}");
        cx.error(&instance.name.span, message);
    }
}

/// Reports the unsupported options of a service of the anycast group `instance`.
struct Reporter<'a> {
    instance: &'a RawInstance,
    cx: &'a ParseContext,
}

impl Reporter<'_> {
    /// Reports that `option` cannot be used because of `cause`.
    fn reject(&self, span: &Span, option: &str, cause: &str, help: &str) {
        let message = format!("an anycast service cannot use {option}: {cause}");
        let error = Diagnostic::error(span, message)
            .related(&self.instance.name.span, "the anycast VIP group")
            .help(help);
        self.cx.report(error);
    }
}

/// Rejects the service options under which directors could select different servers.
fn check_options(service: &RawService, reporter: &Reporter<'_>) {
    let config = &service.config;
    let span = &service.name.span;

    if config.scheduler != MAGLEV {
        let cause = "only `mh` selects the same server on every director";
        let help = "remove `scheduler`, or set it to \"mh\"";
        let option = format!("the scheduler `{}`", config.scheduler);
        reporter.reject(span, &option, cause, help);
    }

    if config.persistence.is_some() {
        let cause = "each director would record its own server for a client";
        let help = "remove it; without the flag `mh-port`, all connections of a client \
                    reach the same server";
        reporter.reject(span, "`persistence`", cause, help);
    }

    if !config.slow_start.is_zero() {
        let cause = "each director would raise the weight at its own time";
        let help = "remove it, or delay the recovery with the check's `rise`";
        reporter.reject(span, "`slow_start`", cause, help);
    }

    if config.drain.is_some() {
        let cause = "each director would remove the server at its own time";
        let help = "remove it, and end a drain with `hamesh service disable`";
        reporter.reject(span, "`drain_timeout`", cause, help);
    }

    if config.hysteresis > 0 {
        let cause = "a director that starts later could disagree about the quorum";
        let help = "remove it, and damp changes with the check's `rise` and `fall`";
        reporter.reject(span, "`hysteresis`", cause, help);
    }

    if config.ha_suspend {
        let cause = "a director needs check results before it announces the VIP";
        reporter.reject(span, "`ha_suspend`", cause, "remove it");
    }
}

/// Rejects the server options that depend on the state of a single director.
fn check_servers(service: &RawService, reporter: &Reporter<'_>) {
    // The servers usually inherit these options, so one error for each option is enough.
    let settings = service.server_settings();
    let find = |is_unsupported: fn(&RealServerConfig) -> bool| {
        let (_, span) = settings.iter().find(|(server, _)| is_unsupported(server))?;
        Some(*span)
    };

    let nat_server = find(|server| server.forwarding == Forwarding::Nat);
    if let Some(span) = nat_server.or(find_nat_sorry_server(service)) {
        let cause = "replies must return through the director that translated the request, \
                     and routers may choose another";
        let help = "set `forwarding` to \"direct\" or a tunnel, or use mode = \"routed\"";
        reporter.reject(span, "NAT", cause, help);
    }

    if let Some(span) = find(|server| server.upper_threshold > 0) {
        let cause = "each director counts only its own connections";
        let help = "remove it, and limit the connections on the server";
        reporter.reject(span, "`upper_threshold`", cause, help);
    }

    if let Some(span) = find(has_local_check) {
        let cause = "the result applies to one director only";
        let help =
            "use `hamesh service drain` for a server, or the VIP group's `track` for a director";
        reporter.reject(span, "a file or process check", cause, help);
    }
}

/// Returns the location of the sorry server, if it is reached by NAT.
fn find_nat_sorry_server(service: &RawService) -> Option<&Span> {
    let server = service.sorry_server.as_ref()?;
    let (_, forwarding) = server.value;
    (forwarding == Forwarding::Nat).then_some(&server.span)
}

fn has_local_check(server: &RealServerConfig) -> bool {
    let mut methods = server.checks.iter().map(|check| &check.method);
    methods.any(|method| matches!(method, CheckMethod::File { .. } | CheckMethod::Process(_)))
}
