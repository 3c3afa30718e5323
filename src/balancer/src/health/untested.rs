//! Tracks the servers that were added to a running service or enabled in it, until a new check has
//! a result.
//!
//! An earlier result does not show that such a server works: a deployment has restarted it since.
//! The [policy](crate::health::policy) decides whether an *untested* server can be left out.

use super::catalog::{Catalog, ServiceEntry};
use super::policy::stops_connections;
use hamesh_config::ServiceConfig;
use hamesh_state::command::RealServerOverride;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

type ServersByService = BTreeMap<String, BTreeSet<SocketAddr>>;
type ServiceOverrides = BTreeMap<SocketAddr, RealServerOverride>;

#[derive(Debug, Default)]
pub(super) struct UntestedServers {
    /// The servers whose retests start with the next evaluation.
    pub(super) requested: ServersByService,
    /// The servers whose retests run.
    pub(super) running: ServersByService,
}

impl UntestedServers {
    pub(super) fn contains(&self, service: &str, server: SocketAddr) -> bool {
        let servers = self.running.get(service);
        servers.is_some_and(|servers| servers.contains(&server))
    }

    /// Requests a retest of each server that `new` has in its pool, and `old` had not.
    pub(super) fn record_added(&mut self, old: &ServiceConfig, new: ServiceEntry<'_>) {
        // keepalived uses an added server at once, unless it has `alpha`.
        if new.config.is_from_keepalived {
            return;
        }

        let added = &list_members(new.config) - &list_members(old);
        self.request(new.name, added);
    }

    /// Requests a retest of each server whose `old` override stopped its connections, and whose
    /// `new` one does not.
    pub(super) fn record_enabled(
        &mut self,
        service: &str,
        old: Option<&ServiceOverrides>,
        new: Option<&ServiceOverrides>,
    ) {
        self.request(service, &list_stopped(old) - &list_stopped(new));
    }

    pub(super) fn forget_removed_services(&mut self, catalog: &Catalog) {
        self.running
            .retain(|name, _| catalog.find_service(name).is_some());
    }

    fn request(&mut self, service: &str, servers: BTreeSet<SocketAddr>) {
        if !servers.is_empty() {
            let requested = self.requested.entry(service.to_owned()).or_default();
            requested.extend(servers);
        }
    }
}

fn list_members(service: &ServiceConfig) -> BTreeSet<SocketAddr> {
    let members = service.servers.iter().filter(|it| it.departure.is_none());
    members.map(|server| server.address).collect()
}

fn list_stopped(overrides: Option<&ServiceOverrides>) -> BTreeSet<SocketAddr> {
    let settings = overrides.into_iter().flatten();
    settings
        .filter(|(_, setting)| stops_connections(**setting))
        .map(|(server, _)| *server)
        .collect()
}
