//! Ends the drains of servers that have left their pools.

use super::PoolTask;
use futures_util::future::join_all;
use hamesh_balancer::pools::DrainTimers;
use hamesh_state::pool::PoolChange;
use hamesh_state::state::State;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the drains are compared with their timeouts and with the health of their services.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl PoolTask {
    /// Ends each drain when its time is over, and returns when the daemon stops.
    pub(super) async fn finish_drains(&self) {
        let mut views = self.inputs.cluster.raft.view();
        let mut timers = BTreeMap::new();
        loop {
            let state = views.borrow_and_update().state.clone();
            let changes = self.update_drain_timers(&state, &mut timers);
            drop(state);

            // A change that had to wait for another could end a drain that is needed by then.
            let proposals = changes
                .iter()
                .map(|(service, change)| self.propose(service, change.clone()));
            join_all(proposals).await;

            if !timers.is_empty() {
                sleep(DRAIN_POLL_INTERVAL).await;
            } else if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Leaves `timers` with the services that have drains. Returns the changes that are due.
    fn update_drain_timers(
        &self,
        state: &State,
        timers: &mut BTreeMap<String, DrainTimers>,
    ) -> Vec<(String, PoolChange)> {
        let config = self.inputs.config.borrow().clone();
        let mut previous = std::mem::take(timers);

        let mut changes = Vec::new();
        for (name, pool) in &state.pools {
            if pool.draining.is_empty() {
                continue;
            }

            let service = config.services.get(name);
            let needed = (self.inputs.needed_servers)(name);
            let mut drains = previous.remove(name).unwrap_or_default();
            if let Some(change) = drains.update(Instant::now(), service, pool, &needed) {
                changes.push((name.clone(), change));
            }
            timers.insert(name.clone(), drains);
        }

        changes
    }
}
