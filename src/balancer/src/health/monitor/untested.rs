//! Tracks the servers that were added to a running service or enabled in it, until a new check has
//! a result.
//!
//! An earlier result does not show that such a server works: a deployment has restarted it since.
//! The [policy](crate::health::policy) decides whether an *untested* server can be left out.

use super::{HOLDER_BATCH_INTERVAL, HOLDER_BATCH_SIZE, HealthMonitor};
use crate::health::catalog::{Catalog, ServiceEntry, ServiceIndex};
use crate::health::check_state::CheckState;
use crate::health::policy::stops_connections;
use hamesh_config::ServiceConfig;
use hamesh_state::command::RealServerOverride;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

type ServersByService = BTreeMap<String, BTreeSet<SocketAddr>>;
type ServiceOverrides = BTreeMap<SocketAddr, RealServerOverride>;

#[derive(Debug, Default)]
pub(super) struct UntestedServers {
    /// The servers whose retests start with the next evaluation.
    requested: ServersByService,
    /// The servers whose retests run.
    running: ServersByService,
}

impl UntestedServers {
    pub(super) fn contains(&self, service: &str, server: SocketAddr) -> bool {
        let servers = self.running.get(service);
        servers.is_some_and(|servers| servers.contains(&server))
    }

    /// Requests a retest of each server that `new` has in its pool, and `old` had not.
    pub(super) fn record_added(&mut self, old: &ServiceConfig, new: ServiceEntry<'_>) {
        // keepalived uses an added server at once, unless it has `alpha`.
        let is_from_keepalived = new.config.server_defaults.is_none();
        if is_from_keepalived {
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

impl HealthMonitor {
    /// Starts the requested retests of the targets that this director checks, in batches.
    pub(super) fn start_retests(&mut self, now: Duration) {
        let mut started = 0;
        for (name, addresses) in mem::take(&mut self.untested.requested) {
            let Some(service) = self.catalog.find_service(&name) else {
                continue;
            };

            let servers = service
                .servers()
                .filter(|server| addresses.contains(&server.config.address));
            for &target in servers.flat_map(|server| server.targets) {
                if let Some(check) = &mut self.local.states[target] {
                    check.start_retest(now + HOLDER_BATCH_INTERVAL * (started / HOLDER_BATCH_SIZE));
                    self.local.schedule_next(target);
                    started += 1;
                }
            }

            let running = self.untested.running.entry(name).or_default();
            running.extend(addresses);
        }
    }

    /// Counts the servers of a service as tested if none of their retests is still running.
    pub(super) fn finish_retests(&mut self, index: ServiceIndex) {
        let service = self.catalog.service(index);
        let Some(untested) = self.untested.running.remove(service.name) else {
            return;
        };

        let mut remaining = BTreeSet::new();
        for server in service.servers() {
            let mut checks = server.targets.iter().filter_map(|it| self.local_check(*it));
            if untested.contains(&server.config.address) && checks.any(CheckState::is_retesting) {
                remaining.insert(server.config.address);
            }
        }

        if !remaining.is_empty() {
            let name = service.name.to_owned();
            self.untested.running.insert(name, remaining);
        }
    }
}
