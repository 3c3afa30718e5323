//! Runs the checks that [untested](crate::health::untested) servers wait for.

use super::{HOLDER_BATCH_INTERVAL, HOLDER_BATCH_SIZE, HealthMonitor};
use crate::health::catalog::ServiceIndex;
use crate::health::check_state::CheckState;
use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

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
