//! The route behind `hamesh snmp`, and behind the dumps of `keepalived.service`.

use super::context::{Api, NoParameters};
use axum::Json;
use axum::extract::{Query, State};
use derive_more::Display;
use hamesh_config::{Config, InstanceConfig, InstanceNotify, VipEntry};
use hamesh_director::DirectorStatus;
use hamesh_node::checks::track::ScriptStatus;
use hamesh_node::cluster::timestamp;
use hamesh_vrrp::router::StateKind;
use hamesh_vrrp::statistics::Statistics;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr};
use utoipa::ToSchema;

/// The instances and sync groups of one node, in the order of its configuration file.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RouterList {
    /// The `router_id` of `keepalived.conf`, or else the node's name. It is absent while the node
    /// is out of service.
    pub router_id: Option<String>,
    /// The version of hamesh.
    pub version: String,
    /// The instances that have a priority on this node.
    pub instances: Vec<RouterEntry>,
    /// The sync groups whose first instance has a priority on this node.
    pub sync_groups: Vec<RouterGroup>,
    /// The scripts that these instances track, by name.
    pub scripts: Vec<ScriptStatus>,
    /// The number of the daemon's start. Each start resets the statistics.
    pub incarnation: u64,
}

/// An instance.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouterEntry {
    /// As in the configuration file.
    pub name: String,
    /// 0 in the modes without VRRP.
    pub vrid: u8,
    /// The state on this node.
    pub state: RouterState,
    /// The `state` in `keepalived.conf`. With TOML, it is MASTER on the preferred node.
    pub initial_state: RouterState,
    /// MASTER while the instance receives no advertisements and waits for the lease. Otherwise it
    /// equals `state`.
    pub wanted_state: RouterState,
    /// The configured priority, 1 to 255.
    pub base_priority: u8,
    /// The priority after the weights of the trackers, 1 to 255.
    pub effective_priority: u8,
    /// The virtual MAC device, or else the primary interface.
    pub interface: String,
    /// The primary interface, if `interface` is a virtual MAC device.
    pub parent: Option<String>,
    /// Whether advertisements are sent from `parent`.
    pub vmac_xmit_base: bool,
    /// The advertised addresses, followed by the excluded ones.
    pub addresses: Vec<RouterAddress>,
    /// The whole seconds before the second burst of gratuitous ARP.
    pub garp_delay_secs: u64,
    /// The last change of `state`, or else the start of the daemon.
    #[serde(serialize_with = "timestamp::serialize")]
    pub last_transition: Timestamp,
    /// The counters of RFC 2787 that are not 0, with keepalived's names, such as `advert_sent`.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub statistics: Statistics,
}

/// A VIP of an instance.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouterAddress {
    /// An IPv4 or IPv6 address.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// In bits.
    pub prefix_length: u8,
    /// The device to which the MASTER adds the address.
    pub interface: String,
    /// The parent of `interface`, if that is a virtual MAC device.
    pub parent: Option<String>,
    /// The `brd` of an IPv4 address.
    #[schema(value_type = Option<String>)]
    pub broadcast: Option<Ipv4Addr>,
    /// The scope: 0 is global, 253 link and 254 host.
    pub scope: u8,
    /// The `label` of an IPv4 address.
    pub label: Option<String>,
    /// False for an excluded address.
    pub advertised: bool,
}

/// A sync group.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouterGroup {
    /// As in the configuration file.
    pub name: String,
    /// The state of its first instance on this node.
    pub state: RouterState,
}

/// The states that keepalived has. CLAIMING counts as BACKUP.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
#[display(rename_all = "UPPERCASE")]
pub enum RouterState {
    Init,
    Backup,
    Master,
    Fault,
}

impl RouterState {
    /// keepalived's number for the state, in SNMP and in its JSON dump.
    pub fn number(self) -> u8 {
        match self {
            Self::Init => 0,
            Self::Backup => 1,
            Self::Master => 2,
            Self::Fault => 3,
        }
    }
}

impl From<StateKind> for RouterState {
    fn from(state: StateKind) -> Self {
        match state {
            StateKind::Init => Self::Init,
            StateKind::Backup | StateKind::Claiming => Self::Backup,
            StateKind::Master => Self::Master,
            StateKind::Fault => Self::Fault,
        }
    }
}

/// Returns the state of this node's VRRP instances, as keepalived would report it.
///
/// The lists are empty while the node is out of service.
#[utoipa::path(
    get,
    path = "/v1/routers",
    responses((status = OK, description = "Also sent without a quorum", body = RouterList))
)]
pub(super) async fn list_routers(
    State(api): State<Api>,
    _: Query<NoParameters>,
) -> Json<RouterList> {
    let mut list = RouterList {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        incarnation: api.collector.cluster.incarnation,
        ..RouterList::default()
    };
    let status = api.collector.failover.current_status().await;
    let Some(status) = status.filter(|status| !status.director.is_out_of_service) else {
        return Json(list);
    };

    let config = api.config();
    let router_id = config.router_id.as_ref().unwrap_or(&config.node.name);
    list.router_id = Some(router_id.clone());
    list.scripts = api.collector.trackers.scripts();

    for name in &config.file_order.instances {
        list.instances
            .extend(describe_instance(&config, &status.director, name));
    }
    for name in &config.file_order.sync_groups {
        list.sync_groups
            .extend(describe_group(&config, &status.director, name));
    }

    Json(list)
}

/// Describes the instance `name`, if it runs on this node.
fn describe_instance(
    config: &Config,
    director: &DirectorStatus,
    name: &str,
) -> Option<RouterEntry> {
    let instance = config.instances.get(name)?;
    let status = director.instances.get(name)?;

    let state = status.vrrp.state.kind();
    let initial_state = if config.initial_masters.contains(name) {
        RouterState::Master
    } else {
        RouterState::Backup
    };
    // keepalived would be MASTER by now, so a check that compares the states must not pass.
    let wanted_state = if state == StateKind::Claiming {
        RouterState::Master
    } else {
        state.into()
    };

    let mut addresses = Vec::new();
    for (entries, advertised) in [(&instance.addresses, true), (&instance.excluded, false)] {
        for entry in entries {
            addresses.push(describe_address(instance, entry, advertised));
        }
    }

    let interface = instance.virtual_mac.as_ref().unwrap_or(&instance.interface);
    Some(RouterEntry {
        name: configured_name(name, &instance.notify),
        vrid: instance.vrid,
        state: state.into(),
        initial_state,
        wanted_state,
        base_priority: instance.priority?,
        effective_priority: status.priority,
        interface: interface.clone(),
        parent: parent_of(instance, interface),
        vmac_xmit_base: instance.vmac_xmit_base,
        addresses,
        garp_delay_secs: instance.timing.garp.delay.as_secs(),
        last_transition: Timestamp::UNIX_EPOCH
            .checked_add(status.last_transition)
            .unwrap_or_default(),
        statistics: status.statistics.clone(),
    })
}

fn describe_address(
    instance: &InstanceConfig,
    entry: &VipEntry,
    advertised: bool,
) -> RouterAddress {
    let attributes = entry.options.attributes;
    let interface = instance.device_of(entry);
    RouterAddress {
        address: entry.addr(),
        prefix_length: entry.net.prefix_len(),
        interface: interface.to_owned(),
        parent: parent_of(instance, interface),
        broadcast: attributes.broadcast,
        scope: attributes.scope,
        label: attributes.label.map(|label| label.to_string()),
        advertised,
    }
}

fn parent_of(instance: &InstanceConfig, interface: &str) -> Option<String> {
    instance.macvlan_parent(interface).map(str::to_owned)
}

/// Describes the sync group `name`, if its first instance runs on this node.
fn describe_group(config: &Config, director: &DirectorStatus, name: &str) -> Option<RouterGroup> {
    let group = config.sync_groups.get(name)?;
    let first = director.instances.get(group.instances.first()?)?;

    Some(RouterGroup {
        name: configured_name(name, &group.notify),
        state: first.vrrp.state.kind().into(),
    })
}

fn configured_name(name: &str, notify: &InstanceNotify) -> String {
    notify.original_name.as_deref().unwrap_or(name).to_owned()
}
