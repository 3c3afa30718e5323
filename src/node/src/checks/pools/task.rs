//! The thread that looks up DNS names, and proposes the changes to the pools that need no operator.
//!
//! Every director looks up every name, and gossips whether that has succeeded. Resolvers can differ
//! for a while, so only the successful director with the lowest ID proposes its result.

use super::dns;
use super::drains::DrainTimers;
use crate::cluster::approval::ApprovalKey;
use crate::cluster::facts::{LOOKUPS, LookupResults};
use crate::cluster::handle::ClusterHandle;
use crate::cluster::proposer::Proposer;
use futures_util::future::join_all;
use hamesh_config::{Config, NamedServers, ServiceConfig};
use hamesh_gossip::live_facts;
use hamesh_kernel::thread;
use hamesh_mesh::pki::identity::Identity;
use hamesh_state::command::{Command, Family};
use hamesh_state::pool::{
    ListedServer, MAX_LISTED_SERVERS, Pool, PoolChange, PoolFull, ServerList, Source,
};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// A name is looked up again when its records expire, within these limits.
const MIN_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a failed lookup or proposal.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the drains are compared with their timeouts and with the health of their services.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why each failed lookup has failed, by service and name.
pub type LookupErrors = BTreeMap<(String, String), String>;

/// Returns the servers that the service with the given name uses, or may have to use.
type NeededServers = dyn Fn(&str) -> BTreeSet<SocketAddr> + Send + Sync;

/// The connections of the thread to the rest of the daemon.
pub struct PoolInputs {
    /// The current configuration. The thread exits when the sender is dropped.
    pub config: watch::Receiver<Arc<Config>>,
    pub cluster: ClusterHandle,
    pub proposer: Proposer,
    /// Has the CA key, from which the approvals derive.
    pub identity: Arc<Identity>,
    /// Queries the health checks.
    pub needed_servers: Box<NeededServers>,
}

/// Starts the thread as soon as this director has a service. Call this on a runtime.
///
/// The thread sets no timer without DNS names and draining servers.
pub fn start(inputs: PoolInputs) -> watch::Receiver<LookupErrors> {
    let mut configs = inputs.config.clone();
    // The pool of a removed service can still have drains to end.
    let has_pools = !inputs.cluster.state().pools.is_empty();

    let (errors, receiver) = watch::channel(LookupErrors::new());
    let task = PoolTask {
        inputs,
        results: watch::Sender::default(),
        errors,
    };

    tokio::spawn(async move {
        let needed = configs.wait_for(|config| has_pools || !config.services.is_empty());
        if needed.await.is_err() {
            return;
        }

        if let Err(error) = thread::spawn("pools", move || task.run()) {
            tracing::error!(%error, "cannot start the pools thread");
        }
    });
    receiver
}

struct PoolTask {
    inputs: PoolInputs,
    /// The value of [`LOOKUPS`].
    results: watch::Sender<LookupResults>,
    errors: watch::Sender<LookupErrors>,
}

impl PoolTask {
    /// Runs until the daemon stops.
    async fn run(self) {
        tokio::select! {
            () = self.follow_names() => {}
            () = self.finish_drains() => {}
        }
    }
}

/// The key of `name` in the fact [`LOOKUPS`].
fn fact_key(service: &str, name: &str) -> String {
    format!("{name} {service}")
}

/// DNS names.
impl PoolTask {
    /// Follows the names of each configuration in turn.
    async fn follow_names(&self) {
        let mut configs = self.inputs.config.clone();
        loop {
            let config = configs.borrow_and_update().clone();
            self.forget_removed_names(&config);

            let mut lookups = Vec::new();
            for (name, service) in &config.services {
                for named in &service.named_servers {
                    lookups.push(self.follow_name(name, service, named));
                }
            }
            let work = async {
                tokio::join!(join_all(lookups), self.empty_unused_lists(&config));
                pending::<()>().await;
            };

            tokio::select! {
                () = work => {}
                changed = configs.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Announces the names of `config`, and drops the results of all others.
    fn forget_removed_names(&self, config: &Config) {
        let previous = self.results.borrow().clone();
        let mut results = BTreeMap::new();
        for (service, settings) in &config.services {
            for named in &settings.named_servers {
                let key = fact_key(service, &named.name.to_string());
                let works = previous.get(&key) == Some(&true);
                results.insert(key, works);
            }
        }

        self.errors.send_modify(|errors| {
            errors.retain(|(service, name), _| results.contains_key(&fact_key(service, name)));
        });
        if results != previous {
            LOOKUPS.publish(&self.inputs.cluster.gossip, &results);
            self.results.send_replace(results);
        }
    }

    /// Keeps the list of one name up to date, and never returns.
    async fn follow_name(&self, service: &str, settings: &ServiceConfig, named: &NamedServers) {
        let name = named.name.to_string();
        loop {
            let result = self.look_up(service, settings, named).await;
            self.record_result(service, &name, result.as_ref().err());

            let Ok((servers, ttl)) = result else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };

            let is_published = self.publish_list(service, &name, servers).await;
            let pause = if is_published {
                ttl.clamp(MIN_LOOKUP_INTERVAL, MAX_LOOKUP_INTERVAL)
            } else {
                RETRY_INTERVAL
            };
            sleep(pause).await;
        }
    }

    /// Returns the usable servers of a name, of which there is at least one, and their lifetime.
    async fn look_up(
        &self,
        service: &str,
        settings: &ServiceConfig,
        named: &NamedServers,
    ) -> Result<(ServerList, Duration), String> {
        let forwarding = named.settings.forwarding;
        let mut families = Family::ALL.to_vec();
        families.retain(|family| settings.reaches_family(*family, forwarding));

        let lookup = dns::look_up(&named.name, &families);
        let answer = lookup.await.map_err(|error| error.to_string())?;
        if answer.servers.len() > MAX_LISTED_SERVERS {
            return Err(PoolFull.to_string());
        }

        let key = ApprovalKey::of(&self.inputs.identity, &self.inputs.cluster.state());
        let key = key.ok_or("this director has lost its CA key")?;

        let mut servers = ServerList::new();
        let mut problem = "it has no addresses".to_owned();
        for (address, dns::Target { weight, priority }) in answer.servers {
            if let Err(cause) = settings.check_server(address, forwarding) {
                problem = format!("{address} cannot be used: {cause}");
                continue;
            }

            let approval = key.approve(service, address);
            servers.insert(
                address,
                ListedServer {
                    weight,
                    priority,
                    approval,
                },
            );
        }

        if servers.is_empty() {
            return Err(problem);
        }
        Ok((servers, answer.ttl))
    }

    fn record_result(&self, service: &str, name: &str, error: Option<&String>) {
        let key = (service.to_owned(), name.to_owned());
        self.errors.send_modify(|errors| match error {
            Some(error) => drop(errors.insert(key, error.clone())),
            None => drop(errors.remove(&key)),
        });

        let works = error.is_none();
        let has_changed = self.results.send_if_modified(|results| {
            results.insert(fact_key(service, name), works) != Some(works)
        });
        if has_changed {
            LOOKUPS.publish(&self.inputs.cluster.gossip, &self.results.borrow());
        }
    }

    /// Proposes `servers` if they are new, unless a director with a lower ID can resolve the name.
    /// Returns whether the replicated state now has this list.
    async fn publish_list(&self, service: &str, name: &str, servers: ServerList) -> bool {
        let cluster = &self.inputs.cluster;
        let state = cluster.state();
        let source = Source::Dns(name.to_owned());
        let current = state.pools.get(service);
        if current.and_then(|pool| pool.lists.get(&source)) == Some(&servers) {
            return true;
        }

        let key = fact_key(service, name);
        let nodes = live_facts(&cluster.gossip.facts().borrow());
        let is_left_to_another = nodes.range(..cluster.node).any(|(node, facts)| {
            let results = LOOKUPS.read(facts);
            cluster.mesh.is_director(*node)
                && results.is_some_and(|results| results.get(&key) == Some(&true))
        });
        if is_left_to_another {
            return false;
        }

        let name = name.to_owned();
        self.propose(service, PoolChange::Resolve { name, servers })
            .await
    }

    /// Drains the servers of the DNS names that no director has in its configuration any more.
    /// Returns when no such name is left.
    ///
    /// A service keeps those servers until all its current names have been resolved.
    async fn empty_unused_lists(&self, config: &Config) {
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

    /// Returns whether `change` has been committed.
    async fn propose(&self, service: &str, change: PoolChange) -> bool {
        let command = Command::ChangePool {
            service: service.to_owned(),
            change,
        };

        let result = self
            .inputs
            .proposer
            .propose(command, PROPOSAL_TIMEOUT)
            .await;
        if let Err(error) = &result {
            tracing::debug!(service, %error, "cannot change the server pool");
        }
        result.is_ok()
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

/// Drains.
impl PoolTask {
    /// Ends each drain when its time is over, and returns when the daemon stops.
    async fn finish_drains(&self) {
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
