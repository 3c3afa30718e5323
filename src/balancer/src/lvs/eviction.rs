//! Moves UDP flows and persistent clients off failed and unused servers.
//!
//! IPVS has a sysctl for each, but both apply to every service and do harm if they stay set:
//!
//! - `expire_nodest_conn` ends the flows of a removed server. It would also end all TCP connections
//!   when a check fails briefly, or when the services are removed during a short loss of the lease.
//! - `expire_quiescent_template` ends persistence for servers with weight 0. It would also do that
//!   for a drained server.
//!
//! hamesh therefore sets each only while it is needed.

use hamesh_kernel::ipvs::Ipvs;
use hamesh_kernel::sysctl;
use hamesh_model::ipvs::{Change, ServiceKey, Table};
use std::collections::BTreeSet;

/// A *template* is the IPVS entry that binds a persistent client to its server. A server with
/// weight 0 is *quiescent*.
const TEMPLATE_SYSCTL: &str = "expire_quiescent_template";

/// The persistent services that have servers with weight 0. This type performs no I/O.
#[derive(Default)]
pub(super) struct QuiescentServers {
    /// The services in which a server has weight 0 because it has failed.
    with_failed: BTreeSet<ServiceKey>,
    /// The services in which a server has weight 0 because it is being drained.
    with_drained: BTreeSet<ServiceKey>,
    /// The services in which a server has weight 0 because it is out of use.
    with_unused: BTreeSet<ServiceKey>,
}

impl QuiescentServers {
    /// Records the desired state of some services.
    pub(super) fn update(&mut self, services: &Table) {
        for (key, service) in services {
            let has_failed = !service.eviction.failed_servers.is_empty();
            let has_drained = service.eviction.has_drained_server;
            let has_unused = service.eviction.has_unused_server;
            set_member(&mut self.with_failed, *key, has_failed);
            set_member(&mut self.with_drained, *key, has_drained);
            set_member(&mut self.with_unused, *key, has_unused);
        }
    }

    /// Whether failed and drained servers exist at once. The former must lose their persistent
    /// clients and the latter must keep them, which one sysctl cannot express.
    pub(super) fn has_conflict(&self) -> bool {
        !self.with_failed.is_empty() && !self.with_drained.is_empty()
    }

    /// Removes the failed servers from `services` if there is a conflict. A removed server has no
    /// persistent clients.
    pub(super) fn resolve_conflict(&self, services: &mut Table) {
        if !self.has_conflict() {
            return;
        }

        for service in services.values_mut() {
            for server in service.eviction.failed_servers.clone() {
                service.servers_mut().remove(&server);
            }
        }
    }

    /// The required value of `expire_quiescent_template`, or `None` if no server depends on it.
    ///
    /// Beside a drained server, an unused one keeps its persistent clients. Removing it from the
    /// table instead would cut its connections.
    pub(super) fn expires_templates(&self) -> Option<bool> {
        if !self.with_drained.is_empty() {
            return Some(false);
        }
        if !self.with_failed.is_empty() || !self.with_unused.is_empty() {
            return Some(true);
        }
        None
    }
}

fn set_member(set: &mut BTreeSet<ServiceKey>, key: ServiceKey, is_member: bool) {
    if is_member {
        set.insert(key);
    } else {
        set.remove(&key);
    }
}

/// Sets the two sysctls. A failure is only logged, because the services work without them.
#[derive(Default)]
pub(super) struct Evictor {
    /// The last value passed to [`Self::set_template_expiry`].
    expires_templates: Option<bool>,
    /// The host's value of `expire_quiescent_template`, while hamesh overrides it.
    host_value: Option<bool>,
    /// The scheduler of a service whose flows have yet to be expired.
    pending_expiry: Option<String>,
}

impl Evictor {
    /// Sets `expire_quiescent_template` to `required`, or restores the host's value if
    /// that is `None`.
    pub(super) fn set_template_expiry(&mut self, required: Option<bool>) {
        if required == self.expires_templates {
            return;
        }
        self.expires_templates = required;

        let Some(value) = required.or(self.host_value) else {
            return;
        };
        match sysctl::replace_ipvs_flag(TEMPLATE_SYSCTL, value) {
            // Only the first override has replaced the host's own value.
            Ok(previous) if required.is_some() => {
                self.host_value = self.host_value.or(Some(previous));
            }
            Ok(_) => self.host_value = None,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "persistent clients may stay on a failed server, or leave a drained one"
                );
            }
        }
    }

    /// Notes whether `changes`, which lead to `target`, leave flows without a server.
    pub(super) fn record_changes(&mut self, changes: &[Change], target: &Table) {
        for change in changes {
            if let Change::RemoveServer(key, server) = change
                && let Some(service) = target.get(key)
                && service.eviction.expires_flows
                && !service.servers.contains_key(server)
            {
                // Overwriting loses nothing: one expiry covers the removed servers of all services,
                // and it only needs the name of any loaded scheduler.
                self.pending_expiry = Some(service.settings.scheduler.clone());
            }
        }
    }

    /// Ends the flows of removed servers, if [`Self::record_changes`] has noted any.
    ///
    /// Call this only when all changes have been applied, because it expires the connections of
    /// every server that is missing from the kernel's table.
    pub(super) fn expire_flows(&mut self, ipvs: &mut Ipvs) {
        let Some(scheduler) = self.pending_expiry.take() else {
            return;
        };

        if let Err(error) = ipvs.expire_connections_of_removed_servers(&scheduler) {
            tracing::warn!(%error, "UDP flows stay on a removed server until they time out");
        }
    }
}
