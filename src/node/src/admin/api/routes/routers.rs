//! The route behind `hamesh snmp`.

use super::context::{Api, NoParameters};
use axum::Json;
use axum::extract::{Query, State};
use hamesh_config::{Config, InstanceNotify};
use hamesh_director::DirectorStatus;
use hamesh_vrrp::router::StateKind;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The instances and sync groups of one node, in the order of its configuration file.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RouterList {
    /// The instances that have a priority on this node.
    pub instances: Vec<RouterEntry>,
    /// Each has the VRID and the state of its first instance.
    pub sync_groups: Vec<RouterEntry>,
}

/// An instance or a sync group.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouterEntry {
    /// As in the configuration file.
    pub name: String,
    /// 0 in the modes without VRRP.
    pub vrid: u8,
    /// The state on this node.
    pub state: RouterState,
}

/// The states that keepalived has. CLAIMING counts as BACKUP.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum RouterState {
    Init,
    Backup,
    Master,
    Fault,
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
    let mut list = RouterList::default();
    let status = api.collector.failover.current_status().await;
    let Some(status) = status.filter(|status| !status.director.is_out_of_service) else {
        return Json(list);
    };

    let config = api.config();
    let describe =
        |name, notify, instance| describe(&config, &status.director, name, notify, instance);
    for name in &config.file_order.instances {
        if let Some(instance) = config.instances.get(name) {
            list.instances
                .extend(describe(name, &instance.notify, name));
        }
    }
    for name in &config.file_order.sync_groups {
        if let Some(group) = config.sync_groups.get(name)
            && let Some(first) = group.instances.first()
        {
            list.sync_groups
                .extend(describe(name, &group.notify, first));
        }
    }

    Json(list)
}

/// Builds the entry called `name` from the state of `instance`, if that runs on this node.
fn describe(
    config: &Config,
    director: &DirectorStatus,
    name: &String,
    notify: &InstanceNotify,
    instance: &String,
) -> Option<RouterEntry> {
    let state = match director.instances.get(instance)?.vrrp.state.kind() {
        StateKind::Init => RouterState::Init,
        StateKind::Backup | StateKind::Claiming => RouterState::Backup,
        StateKind::Master => RouterState::Master,
        StateKind::Fault => RouterState::Fault,
    };

    Some(RouterEntry {
        name: notify.original_name.as_ref().unwrap_or(name).clone(),
        vrid: config.instances.get(instance)?.vrid,
        state,
    })
}
