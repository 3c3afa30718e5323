//! Empties the lists of the DNS names that have left the configuration.

use super::{PoolTask, RETRY_INTERVAL, fact_key};
use crate::cluster::facts::LOOKUPS;
use hamesh_config::{Config, ServiceConfig};
use hamesh_gossip::live_facts;
use hamesh_state::pool::{Pool, PoolChange, ServerList, Source};
use hamesh_state::state::State;
use tokio::time::sleep;

impl PoolTask {
    /// Drains the servers of the DNS names that no director has in its configuration any more.
    /// Returns when no such name is left.
    ///
    /// A service keeps those servers until all its current names have been resolved.
    pub(super) async fn empty_unused_lists(&self, config: &Config) {
        loop {
            // The state and the facts of the other directors take a moment to arrive after a start.
            sleep(RETRY_INTERVAL).await;

            let state = self.inputs.cluster.state();
            let unused = find_unused_lists(config, &state);
            if unused.is_empty() {
                return;
            }

            for (service, name) in unused {
                let settings = &config.services[service];
                if has_all_lists(settings, &state.pools[service]) && !self.is_wanted(service, name)
                {
                    let name = name.to_owned();
                    let servers = ServerList::new();
                    self.propose(service, PoolChange::Resolve { name, servers })
                        .await;
                }
            }
        }
    }

    /// Whether any live director has `name` in its configuration of `service`.
    fn is_wanted(&self, service: &str, name: &str) -> bool {
        let key = fact_key(service, name);
        let nodes = live_facts(&self.inputs.cluster.gossip.facts().borrow());
        let mut results = nodes.values().filter_map(|facts| LOOKUPS.read(facts));
        results.any(|results| results.contains_key(&key))
    }
}

/// Lists the services of `config` and the DNS names that they have a list for, but no longer use.
fn find_unused_lists<'a>(config: &Config, state: &'a State) -> Vec<(&'a str, &'a str)> {
    let mut unused = Vec::new();
    for (service, pool) in &state.pools {
        let Some(settings) = config.services.get(service) else {
            continue;
        };

        for source in pool.lists.keys() {
            let mut configured = settings.named_servers.iter();
            if let Source::Dns(name) = source
                && !configured.any(|named| named.name.to_string() == *name)
            {
                unused.push((service.as_str(), name.as_str()));
            }
        }
    }

    unused
}

fn has_all_lists(settings: &ServiceConfig, pool: &Pool) -> bool {
    let mut names = settings.named_servers.iter();
    names.all(|named| {
        pool.lists
            .contains_key(&Source::Dns(named.name.to_string()))
    })
}
