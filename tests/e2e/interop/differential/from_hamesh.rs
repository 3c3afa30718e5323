//! Reduces hamesh's [`Config`] to its [`Effect`].

use super::effect::{Effect, command, status_codes};
use hamesh_config::{
    Check, CheckMethod, Config, InstanceConfig, InstanceNotify, NotifyTrigger, RealServerConfig,
    ServiceConfig, TrackTarget,
};
use hamesh_model::ipvs::{Forwarding, ServiceKey};
use hamesh_state::command::to_hex;
use hamesh_vrrp::Auth;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

pub fn effect(config: &Config) -> Effect {
    let mut effect = Effect::default();
    for (name, instance) in &config.instances {
        let subject = format!("instance {}", original_name(name, &instance.notify));
        add_instance(&mut effect, &subject, instance);
        if let Some(group) = &instance.sync_group {
            let notify = &config.sync_groups[group].notify;
            effect.add(&subject, "sync group", original_name(group, notify));
        }
        add_tracks(&mut effect, &subject, instance, config);
    }
    for (name, group) in &config.sync_groups {
        let subject = format!("sync group {}", original_name(name, &group.notify));
        add_notify(&mut effect, &subject, &group.notify);
    }
    for (interface, addresses) in &config.statics.addresses {
        for address in addresses.iter() {
            effect.add("static", "address", format!("{address} on {interface}"));
        }
    }
    for service in config.services.values() {
        service
            .listen
            .iter()
            .for_each(|key| add_service(&mut effect, *key, service));
    }
    effect
}

/// The name in `keepalived.conf`. hamesh replaces an invalid one in commands, but keeps it for
/// notifications.
fn original_name<'a>(name: &'a str, notify: &'a InstanceNotify) -> &'a str {
    notify.original_name.as_deref().unwrap_or(name)
}

fn add_instance(effect: &mut Effect, subject: &str, instance: &InstanceConfig) {
    effect.add(subject, "interface", &instance.interface);
    effect.add(subject, "vrid", instance.vrid);
    effect.add(subject, "version", instance.version.number());
    effect.add(subject, "priority", instance.priority.unwrap_or(0));
    effect.add(subject, "interval", instance.interval.as_secs_f64());
    effect.add(subject, "accept", instance.accepts_packets());
    effect.add(subject, "preempt", !instance.nopreempt);
    effect.add(subject, "garp delay", instance.timing.garp.delay.as_secs());
    effect.add(subject, "garp repeat", instance.timing.garp.repeat);
    if !instance.nopreempt {
        effect.add(
            subject,
            "preempt delay",
            format!("{:.3}", instance.timing.preempt_delay.as_secs_f64()),
        );
    }
    match instance.auth {
        Auth::None => {}
        Auth::Ah(_) => effect.add(subject, "authentication", "AH"),
        Auth::Pass(password) => {
            effect.add(
                subject,
                "password",
                String::from_utf8_lossy(password.bytes()).trim_end_matches('\0'),
            );
        }
    }
    for (property, addresses) in [
        ("address", &instance.addresses),
        ("excluded address", &instance.excluded),
    ] {
        for entry in addresses {
            let address = entry.net;
            let parent = entry.options.parent.as_deref();
            let interface = parent.unwrap_or(instance.interface_of(entry));
            effect.add(subject, property, format!("{address} on {interface}"));
            if let Some(label) = entry.options.attributes.label {
                effect.add(subject, "label", format!("{label} of {address}"));
            }
        }
    }
    match &instance.unicast {
        Some(unicast) => unicast
            .peers
            .iter()
            .for_each(|peer| effect.add(subject, "peer", peer.address)),
        None => effect.add(subject, "multicast", instance.multicast_group()),
    }
    instance
        .source
        .iter()
        .for_each(|source| effect.add(subject, "source", source));
    instance
        .virtual_mac
        .iter()
        .for_each(|device| effect.add(subject, "virtual MAC", device));
    instance
        .routing
        .routes
        .iter()
        .for_each(|route| effect.add(subject, "route", route.to));
    add_notify(effect, subject, &instance.notify);
}

fn add_notify(effect: &mut Effect, subject: &str, notify: &InstanceNotify) {
    for (trigger, script) in &notify.scripts {
        let name = match trigger {
            NotifyTrigger::Master => "Master",
            NotifyTrigger::Backup => "Backup",
            NotifyTrigger::Fault => "Fault",
            NotifyTrigger::Stop => "Stop",
            NotifyTrigger::Deleted => "Deleted",
            NotifyTrigger::MasterRxLowerPri => "Master rx lower pri",
            NotifyTrigger::Any => "Generic",
        };
        effect.add(subject, &format!("notify {name}"), command(&script.argv));
    }
}

fn add_tracks(effect: &mut Effect, subject: &str, instance: &InstanceConfig, config: &Config) {
    let mut required = instance.secondary_interfaces();
    required.retain(|interface| !instance.is_untracked_interface(interface));
    required.extend(
        instance
            .track_primary
            .then_some(instance.interface.as_str()),
    );
    for name in required.iter() {
        effect.add(subject, "track", format!("interface {name} weight 0"));
    }
    for track in &instance.track {
        let target = match &track.target {
            TrackTarget::Interface(name) => format!("interface {name}"),
            TrackTarget::File(path) => format!("file {}", Path::new("/").join(path).display()),
            TrackTarget::Process(process) => format!("process {}", process.command[0]),
            TrackTarget::Bfd(_) | TrackTarget::Check(_) | TrackTarget::Service(_) => continue,
            TrackTarget::Script(name) => {
                let script = &config.scripts[name];
                let (interval, timeout) =
                    (script.interval.as_secs_f64(), script.timeout.as_secs_f64());
                let (command, rise, fall) =
                    (command(&script.command.argv), script.rise, script.fall);
                format!(
                    "script {command} interval {interval} timeout {timeout} rise {rise} fall {fall}"
                )
            }
        };
        let reverse = if track.reverse { " reverse" } else { "" };
        effect.add(
            subject,
            "track",
            format!("{target} weight {}{reverse}", track.weight),
        );
    }
}

/// The start of each line about the virtual service `key`.
pub fn service_subject(key: ServiceKey) -> String {
    format!("service {key}")
}

fn add_service(effect: &mut Effect, key: ServiceKey, service: &ServiceConfig) {
    let subject = service_subject(key);
    effect.add(&subject, "scheduler", service.scheduler);
    effect.add(
        &subject,
        "persistence",
        service.persistence.unwrap_or_default().as_secs(),
    );
    effect.add(
        &subject,
        "quorum",
        format!("{}, hysteresis = {}", service.quorum, service.hysteresis),
    );
    if let Some((address, forwarding)) = service.sorry_server {
        effect.add(
            &subject,
            "sorry server",
            format!("{} {}", address.ip(), forwarding_name(forwarding)),
        );
    }
    for server in &service.servers {
        add_server(effect, &subject, server);
    }
}

fn add_server(effect: &mut Effect, service: &str, server: &RealServerConfig) {
    // Only NAT uses the server's port.
    let port = if server.forwarding == Forwarding::Nat {
        server.address.port()
    } else {
        0
    };
    let subject = format!(
        "{service}, server {}",
        SocketAddr::new(server.address.ip(), port)
    );
    effect.add(&subject, "forwarding", forwarding_name(server.forwarding));
    effect.add(&subject, "weight", server.weight);
    effect.add(&subject, "inhibit", server.inhibit_on_failure);
    for check in server.checks.iter() {
        for check in describe_check(check, server.address).iter() {
            effect.add(&subject, "check", check);
        }
    }
}

fn forwarding_name(forwarding: Forwarding) -> &'static str {
    match forwarding {
        Forwarding::Nat => "NAT",
        Forwarding::Direct => "DR",
        Forwarding::Tunnel(_) | Forwarding::Other(_) => "TUN",
    }
}

/// Returns `None` for the checks that keepalived does not schedule.
fn describe_check(check: &Check, server: SocketAddr) -> Option<String> {
    let ip = check.connect.address.unwrap_or(server.ip());
    let target = SocketAddr::new(ip, check.connect.port.unwrap_or(server.port()));
    let method = match &check.method {
        CheckMethod::Tcp => format!("TCP_CHECK {target}"),
        CheckMethod::Udp { .. } => format!("UDP_CHECK {target}"),
        CheckMethod::Dns { .. } => format!("DNS_CHECK {target}"),
        CheckMethod::Smtp { .. } => format!("SMTP_CHECK {target}"),
        CheckMethod::Ping => format!("PING_CHECK {ip}"),
        CheckMethod::Script {
            command: script, ..
        } => format!("MISC_CHECK {}", command(&script.argv)),
        CheckMethod::Http(http) => {
            let kind = if http.tls.is_some() {
                "SSL_GET"
            } else {
                "HTTP_GET"
            };
            let codes: BTreeSet<u16> = http.status.iter().cloned().flatten().collect();
            let digest = http.digest.map_or_else(String::new, |md5| to_hex(&md5));
            format!(
                "{kind} {target} {} status {} digest {digest}",
                http.path,
                status_codes(&codes)
            )
        }
        CheckMethod::File { .. } | CheckMethod::Process(_) | CheckMethod::Bfd(_) => return None,
    };
    let (interval, timeout) = (
        check.interval.as_secs_f64(),
        check.connect.timeout.unwrap_or(check.timeout),
    );
    Some(format!(
        "{method} interval {interval} timeout {} retry {}",
        timeout.as_secs_f64(),
        check.fall - 1
    ))
}
