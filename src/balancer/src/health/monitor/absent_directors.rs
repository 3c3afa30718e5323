//! Finds the real servers that run on a director that is not connected.

use super::HealthMonitor;
use crate::health::catalog::{ServerEntry, ServiceEntry};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;

impl HealthMonitor {
    /// Sets the name of each director that is not connected, under each of its addresses. The next
    /// evaluation applies the change.
    pub fn set_absent_directors(&mut self, directors: BTreeMap<IpAddr, String>) {
        if directors == self.absent_directors {
            return;
        }
        let old = mem::replace(&mut self.absent_directors, directors);
        let addresses: BTreeSet<_> = old.keys().chain(self.absent_directors.keys()).collect();

        for service in self.catalog.services() {
            let mut servers = service.config.servers.iter();
            if servers.any(|server| addresses.contains(&server.address.ip())) {
                self.evaluation.changed.services.insert(service.index);
                self.evaluation.is_needed = true;
            }
        }
    }

    /// The name of the director of `server`, if that is not connected.
    pub(super) fn find_absent_director(
        &self,
        service: ServiceEntry<'_>,
        server: ServerEntry<'_>,
    ) -> Option<&str> {
        // A service of a keepalived.conf follows only its checks, as under keepalived.
        if service.config.is_from_keepalived {
            return None;
        }

        let name = self.absent_directors.get(&server.config.address.ip())?;
        Some(name)
    }

    /// The name of the director that must connect before `server` enters service.
    pub(super) fn find_awaited_director(
        &self,
        service: ServiceEntry<'_>,
        server: ServerEntry<'_>,
    ) -> Option<&str> {
        let name = self.find_absent_director(service, server)?;
        let input = self.server_input(service, server);
        let is_waiting = self.policies[service.index].awaits_director(server.index, &input);
        is_waiting.then_some(name)
    }
}
