//! Checks the rules that apply to both file formats, and converts a [`RawConfig`] to schema types.

mod anycast_service;
mod bfd;
mod instance;
mod service;
mod sync_group;

use super::diagnostic::{Diagnostic, ParseContext, Spanned};
use super::local_servers::add_local_services;
use super::raw::{RawConfig, RawInstance, RawNode};
use super::schema::{
    AdminConfig, BfdConfig, Config, FileOrder, HealthConfig, InstanceConfig, IpvsConfig,
    LeaseProfile, NodeConfig, NotifyConfig, ServiceConfig, StaticConfig, SyncGroup, TrackScript,
    UpDownDelays, VipMode,
};
use hamesh_model::InstanceName;
use hamesh_state::command::{GroupName, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The fields of `Config` that do not come from `hamesh.toml`.
///
/// They are only valid if [`validate`] reported no error.
pub struct Validated {
    pub lease: LeaseProfile,
    pub health: HealthConfig,
    pub instances: BTreeMap<InstanceName, InstanceConfig>,
    pub sync_groups: BTreeMap<GroupName, SyncGroup>,
    pub file_order: FileOrder,
    pub initial_masters: BTreeSet<InstanceName>,
    pub services: BTreeMap<String, ServiceConfig>,
    pub scripts: BTreeMap<String, TrackScript>,
    pub bfd: BTreeMap<String, BfdConfig>,
    pub interface_delays: BTreeMap<String, UpDownDelays>,
    pub statics: StaticConfig,
    pub notify: NotifyConfig,
    pub ipvs: IpvsConfig,
}

impl Validated {
    /// Returns the configuration of `node`. The remaining fields have their defaults.
    pub fn into_config(self, node: NodeConfig) -> Config {
        Config {
            node,
            admin: AdminConfig::default(),
            power_fencing: None,
            lease: self.lease,
            instances: self.instances,
            sync_groups: self.sync_groups,
            file_order: self.file_order,
            initial_masters: self.initial_masters,
            services: self.services,
            scripts: self.scripts,
            bfd: self.bfd,
            interface_delays: self.interface_delays,
            statics: self.statics,
            notify: self.notify,
            health: self.health,
            ipvs: self.ipvs,
            net_namespace: None,
            router_id: None,
            dynamic_interfaces: false,
            cluster_file: None,
            uses_keepalived_conf: false,
            included: BTreeMap::new(),
            warnings: Vec::new(),
        }
    }
}

/// Checks `raw`, reports all problems to `cx`, and converts it to schema types.
///
/// `role` is this node's role, if it is known. `listen` holds this node's mesh addresses. It is
/// empty if they are unknown.
pub fn validate(
    mut raw: RawConfig,
    role: Option<Role>,
    listen: &[Spanned<SocketAddr>],
    cx: &ParseContext,
) -> Validated {
    let instance_names = raw.instances.iter().map(|instance| &instance.name.value);
    let group_names = raw.sync_groups.iter().map(|group| &group.name.value);
    let file_order = FileOrder {
        instances: instance_names.cloned().collect(),
        sync_groups: group_names.cloned().collect(),
    };
    let initial_masters = raw
        .instances
        .iter()
        .filter(|instance| instance.starts_as_master == Some(true))
        .map(|instance| instance.name.value.clone())
        .collect();

    // Sync groups come first, because they change the settings of their member instances.
    let sync_groups =
        sync_group::validate(std::mem::take(&mut raw.sync_groups), &mut raw.instances, cx);

    instance::validate(&raw.instances, listen, cx);
    instance::assign_zones(&mut raw.instances);
    check_mail_delivery(&raw, cx);
    check_ipvs_sync(&raw, role, cx);
    check_synchronised_persistence(&raw, cx);
    check_static_addresses(&raw, cx);

    let bfd = bfd::validate(raw.bfd, cx);
    for service in &mut raw.services {
        service.config.is_synchronised = raw.ipvs.sync.is_some();
    }
    let services = service::validate(raw.services, &raw.instances, listen, cx);
    for instance in &raw.instances {
        anycast_service::check_tracked_services(instance, &services, cx);
        check_client_checks(instance, &services, cx);
    }

    let mut instances = raw
        .instances
        .into_iter()
        .filter_map(RawInstance::build)
        .collect();

    // The daemon adds the static addresses, and a mesh address may appear after the start.
    let statics = raw.statics.addresses.values().flatten();
    let expected = statics
        .map(|entry| entry.address)
        .chain(listen.iter().map(|address| address.value.ip()));
    add_local_services(&mut instances, &services, expected, &*cx.files);

    Validated {
        lease: raw.lease.unwrap_or_default(),
        health: raw.health,
        instances,
        sync_groups,
        file_order,
        initial_masters,
        services,
        scripts: raw.scripts,
        bfd,
        interface_delays: raw.interface_delays,
        statics: raw.statics,
        notify: raw.notify,
        ipvs: raw.ipvs,
    }
}

/// Checks that a node refers to the files that its role requires.
pub fn validate_node(node: &RawNode, cx: &ParseContext) {
    if node.role == Role::Director && node.cluster.is_none() && node.keepalived_config.is_none() {
        let error = Diagnostic::error(
            &node.span,
            "a director needs `cluster`, `keepalived_config` or both",
        );
        cx.report(error.help("for example cluster = \"/etc/hamesh/cluster.toml\""));
    }
}

/// Checks `[power_fencing]` against the node.
pub fn validate_power_fencing(node: &RawNode, cx: &ParseContext) {
    let Some(peer) = node.power_fencing.as_ref().map(|fencing| &fencing.peer) else {
        return;
    };

    if node.role == Role::Witness {
        cx.report(
            Diagnostic::error(&peer.span, "a witness cannot use power fencing")
                .help("remove [power_fencing]"),
        );
    } else if node
        .config
        .as_ref()
        .is_some_and(|config| config.name == peer.value)
    {
        cx.error(
            &peer.span,
            "`power_fencing.peer` must name the other director",
        );
    }
}

/// Reports the instances and services that enable mail although none can be sent.
fn check_mail_delivery(raw: &RawConfig, cx: &ParseContext) {
    let instances = raw
        .instances
        .iter()
        .filter(|instance| instance.notify.mail)
        .map(|instance| &instance.name);
    let services = raw
        .services
        .iter()
        .filter(|service| {
            service.config.mail || service.servers.iter().any(|server| server.value.mail)
        })
        .map(|service| &service.name);

    for name in instances.chain(services) {
        if raw.notify.mail.is_none() {
            let message = format!(
                "mail is enabled for `{}`, but there are no recipients",
                name.value
            );
            let help =
                "set `notify.mail`, or `notification_email` and `smtp_server` in keepalived.conf";
            cx.report(Diagnostic::warning(&name.span, message).help(help));
        } else if !cfg!(feature = "mail") {
            let message = format!(
                "mail is enabled for `{}`, but hamesh was built without mail support",
                name.value
            );
            cx.report(
                Diagnostic::error(&name.span, message)
                    .help("disable mail, or build with `--features mail`"),
            );
        }
    }
}

/// Checks that `ipvs.sync.vip` names an instance, and that the instance is not anycast.
fn check_ipvs_sync(raw: &RawConfig, role: Option<Role>, cx: &ParseContext) {
    let Some(name) = raw.ipvs.sync.as_ref().and_then(|sync| sync.vip.as_ref()) else {
        return;
    };
    // The instances may all be in a `keepalived.conf` that only the directors load.
    if raw.instances.is_empty() && role != Some(Role::Director) {
        return;
    }

    let followed = raw
        .instances
        .iter()
        .find(|instance| instance.name.value == *name);
    let Some(instance) = followed else {
        // Only `cluster.toml` has a span. The parser of `keepalived.conf` checks the name itself.
        if let Some(span) = &raw.ipvs_span {
            let message = format!("IPVS connection sync refers to the unknown VIP group `{name}`");
            cx.error(span, message);
        }
        return;
    };

    if instance.mode == VipMode::Anycast {
        let message = format!(
            "IPVS connection sync cannot follow the anycast group `{name}`: \
             no director would receive"
        );
        cx.report(Diagnostic::error(&instance.name.span, message).help("remove `ipvs.sync.vip`"));
    }
}

/// Warns about persistence that connection sync cannot keep. The template of a firewall mark has no
/// server port, and the kernel's `ip_vs_find_dest` binds it only to a server with the same port.
fn check_synchronised_persistence(raw: &RawConfig, cx: &ParseContext) {
    if raw.ipvs.sync.is_none() {
        return;
    }

    for service in &raw.services {
        if !service.mark.is_empty()
            && service.config.persistence.is_some()
            && let Some(server) = service.destinations().find(|it| it.address.port() != 0)
        {
            let message = "a failover sends the persistent clients of this mark to other servers";
            let help = "give the servers port 0, and their checks a port of their own";
            cx.report(Diagnostic::warning(server.span, message).help(help));
        }
    }
}

/// Rejects a client check of a persistent service. It would renew its own template for ever, so a
/// drain of its server could not end.
fn check_client_checks(
    instance: &RawInstance,
    services: &BTreeMap<String, ServiceConfig>,
    cx: &ParseContext,
) {
    for check in &instance.client_checks {
        let persistent = services.iter().find(|(_, service)| {
            service.persistence.is_some() && service.receives(&instance.name.value, &check.value)
        });
        if let Some((name, _)) = persistent {
            let message =
                format!("a client check would block each drain of the persistent service `{name}`");
            let help = "remove the check, or check a port without persistence";
            cx.report(Diagnostic::error(&check.span, message).help(help));
        }
    }
}

/// Rejects addresses that are both static and a VIP.
fn check_static_addresses(raw: &RawConfig, cx: &ParseContext) {
    for entry in raw.statics.addresses.values().flatten() {
        let ip = entry.address;
        if let Some(vip) = raw
            .instances
            .iter()
            .find_map(|instance| instance.find_address(ip))
        {
            cx.error(
                &vip.span,
                format!("`{ip}` is a static address, and cannot be a VIP as well"),
            );
        }
    }
}
