//! The thread that looks up DNS names, and proposes the changes to the pools that need no operator.
//!
//! Every director looks up every name, and gossips whether that has succeeded. Resolvers can differ
//! for a while, so only the successful director with the lowest ID proposes its result. The others
//! compare that list with their own, and report a difference that lasts.

use crate::cluster::facts::{ADDRESSES, LOOKUPS, LookupResults};
use crate::cluster::handle::ClusterHandle;
use crate::cluster::proposer::Proposer;
use futures_util::future::join_all;
use hamesh_balancer::pools::{
    AnswerHistory, ApprovalKey, CheckedAnswer, DrainTimers, ServerFilter, dns,
};
use hamesh_config::{Config, NamedServers, ServiceConfig};
use hamesh_gossip::live_facts;
use hamesh_kernel::address::find_unassigned;
use hamesh_kernel::thread;
use hamesh_mesh::pki::identity::Identity;
use hamesh_state::command::{Command, Family, NodeId, Role};
use hamesh_state::pool::{
    ListedServer, MAX_LISTED_SERVERS, Pool, PoolChange, PoolFull, ServerList, Source,
};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// The pause after a failed lookup or proposal.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two publications of the results of the lookups.
const PUBLICATION_INTERVAL: Duration = Duration::from_millis(100);
/// How often the drains are compared with their timeouts and with the health of their services.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The problems of this director's lookups, by service and name.
pub type LookupProblems = BTreeMap<(String, String), LookupProblem>;

/// A problem with one DNS name on this director.
#[derive(Clone, Debug)]
pub enum LookupProblem {
    /// The last lookup has failed for this reason.
    Failed(String),
    /// The answers keep differing from the replicated list.
    Differs {
        /// The director whose answers are in effect.
        proposer: NodeId,
        /// The servers that only one of the two has, or whose settings differ.
        servers: Vec<SocketAddr>,
    },
}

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
pub fn start(inputs: PoolInputs) -> watch::Receiver<LookupProblems> {
    let mut configs = inputs.config.clone();
    // The pool of a removed service can still have drains to end.
    let has_pools = !inputs.cluster.state().pools.is_empty();

    let (problems, receiver) = watch::channel(LookupProblems::new());
    let task = PoolTask {
        inputs,
        results: watch::Sender::default(),
        problems,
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
    problems: watch::Sender<LookupProblems>,
}

impl PoolTask {
    /// Runs until the daemon stops.
    async fn run(self) {
        tokio::select! {
            () = self.follow_names() => {}
            () = self.finish_drains() => {}
            () = self.publish_results() => {}
        }
    }

    /// Gossips the changes of [`Self::results`]. The fact has all names, so it is not encoded again
    /// for each of them.
    async fn publish_results(&self) {
        let mut results = self.results.subscribe();
        results.mark_changed();

        while results.changed().await.is_ok() {
            LOOKUPS.publish(&self.inputs.cluster.gossip, &results.borrow_and_update());
            sleep(PUBLICATION_INTERVAL).await;
        }
    }
}

/// The key of `name` in the fact [`LOOKUPS`].
fn fact_key(service: &str, name: &str) -> String {
    format!("{name} {service}")
}

/// One DNS name of a service.
struct FollowedName<'a> {
    config: &'a Config,
    service: &'a str,
    settings: &'a ServiceConfig,
    named: &'a NamedServers,
    /// As in the configuration.
    name: String,
}

impl FollowedName<'_> {
    fn key(&self) -> String {
        fact_key(self.service, &self.name)
    }
}

fn list_names(config: &Config) -> Vec<FollowedName<'_>> {
    let mut names = Vec::new();
    for (service, settings) in &config.services {
        for named in &settings.named_servers {
            names.push(FollowedName {
                config,
                service,
                settings,
                named,
                name: named.name.to_string(),
            });
        }
    }

    names
}

/// DNS names.
impl PoolTask {
    /// Follows the names of each configuration in turn.
    async fn follow_names(&self) {
        let mut configs = self.inputs.config.clone();
        // A reload must not restart the time for which a server has been missing.
        let mut histories = Vec::<(String, AnswerHistory)>::new();
        loop {
            let config = configs.borrow_and_update().clone();
            let names = list_names(&config);
            self.forget_removed_names(&names);

            let mut previous: BTreeMap<_, _> = histories.drain(..).collect();
            for key in names.iter().map(FollowedName::key) {
                let history = previous.remove(&key).unwrap_or_default();
                histories.push((key, history));
            }

            let lookups = names
                .iter()
                .zip(&mut histories)
                .map(|(name, (_, history))| self.follow_name(name, history));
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

    /// Announces `names`, and drops the results of all others.
    fn forget_removed_names(&self, names: &[FollowedName<'_>]) {
        let previous = self.results.borrow().clone();
        let mut results = BTreeMap::new();
        for key in names.iter().map(FollowedName::key) {
            let works = previous.get(&key) == Some(&true);
            results.insert(key, works);
        }

        self.problems.send_modify(|problems| {
            problems.retain(|(service, name), _| results.contains_key(&fact_key(service, name)));
        });
        if results != previous {
            self.results.send_replace(results);
        }
    }

    /// Keeps the list of one name up to date, and never returns.
    async fn follow_name(&self, name: &FollowedName<'_>, history: &mut AnswerHistory) {
        loop {
            let answer = self
                .look_up(name)
                .await
                .unwrap_or_else(|cause| CheckedAnswer {
                    servers: ServerList::new(),
                    ttl: RETRY_INTERVAL,
                    defect: Some(cause),
                });
            let pause = self.apply_answer(name, history, answer).await;
            sleep(pause).await;
        }
    }

    /// Returns an answer with at least one usable server, or the reason why there is none.
    async fn look_up(&self, name: &FollowedName<'_>) -> Result<CheckedAnswer, String> {
        let forwarding = name.named.settings.forwarding;
        let mut families = Family::ALL.to_vec();
        families.retain(|family| name.settings.reaches_family(*family, forwarding));

        let lookup = dns::look_up(&name.named.name, &families);
        let answer = lookup.await.map_err(|error| error.to_string())?;
        if answer.servers.len() > MAX_LISTED_SERVERS {
            return Err(PoolFull.to_string());
        }

        let key = ApprovalKey::of(&self.inputs.identity, &self.inputs.cluster.state());
        let key = key.ok_or("this director has lost its CA key")?;

        let filter = self.create_filter(name, answer.servers.keys())?;

        let mut servers = ServerList::new();
        let mut defect = answer.failed_target.map(|error| error.to_string());
        for (address, dns::Target { weight, priority }) in answer.servers {
            if let Err(cause) = filter.check(address) {
                defect.get_or_insert(cause);
                continue;
            }

            let approval = key.approve(name.service, address);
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
            return Err(defect.unwrap_or_else(|| "it has no addresses".to_owned()));
        }
        Ok(CheckedAnswer {
            servers,
            ttl: answer.ttl,
            defect,
        })
    }

    /// Creates the filter for `name`, which is to check `servers`.
    fn create_filter<'a, 's>(
        &self,
        name: &FollowedName<'a>,
        servers: impl Iterator<Item = &'s SocketAddr>,
    ) -> Result<ServerFilter<'a>, String> {
        let mut directors = find_own_addresses(servers.map(SocketAddr::ip).collect())?;
        directors.extend(self.list_director_addresses());

        let forwarding = name.named.settings.forwarding;
        Ok(ServerFilter::new(
            name.config,
            name.settings,
            forwarding,
            directors,
        ))
    }

    /// Returns the mesh addresses of all directors, and the other addresses that they have last
    /// gossiped, even if they are absent now.
    fn list_director_addresses(&self) -> BTreeSet<IpAddr> {
        let cluster = &self.inputs.cluster;
        let nodes = cluster.gossip.facts().borrow().clone();

        let mut addresses = BTreeSet::new();
        for (node, member) in &cluster.state().members {
            if member.role == Role::Director {
                let gossiped = nodes.get(node).and_then(|it| ADDRESSES.read(&it.values));
                addresses.extend(gossiped.into_iter().flatten());
                addresses.extend(member.address.listen().map(|address| address.ip()));
            }
        }

        addresses
    }

    /// Proposes the list that follows from `answer`, unless that is left to another director.
    /// Returns the pause before the next lookup.
    async fn apply_answer(
        &self,
        name: &FollowedName<'_>,
        history: &mut AnswerHistory,
        answer: CheckedAnswer,
    ) -> Duration {
        let cluster = &self.inputs.cluster;
        let state = cluster.state();
        let pool = state.pools.get(name.service);
        let current = pool.and_then(|pool| pool.lists.get(&Source::Dns(name.name.clone())));
        let current = current.cloned().unwrap_or_default();
        // A list that was read from disk can lack servers that must be held.
        let is_up_to_date = state.is_registered(cluster.node, cluster.incarnation);
        drop(state);

        let permitted = self.remove_refused(name, current.clone()).await;
        let now = Instant::now();
        let servers = history.record(now, &permitted, &answer);
        let proposer = self.find_other_proposer(name, answer.defect.is_none());

        let disputes = history.lasting_disputes(now);
        let problem = match (answer.defect, proposer) {
            (Some(cause), _) => Some(LookupProblem::Failed(cause)),
            (None, Some(proposer)) if !disputes.is_empty() => Some(LookupProblem::Differs {
                proposer,
                servers: disputes,
            }),
            (None, _) => None,
        };
        self.record_result(name, problem);

        if servers == current {
            return history.lookup_interval(answer.ttl);
        }

        if proposer.is_none() && is_up_to_date {
            let change = PoolChange::Resolve {
                name: name.name.clone(),
                servers,
            };
            self.propose(name.service, change).await;
        }
        history.lookup_interval(answer.ttl).min(RETRY_INTERVAL)
    }

    /// Returns `list` without the servers that the filter refuses by now, and ends their drains.
    ///
    /// A server can turn out to be a director only after it has entered the list.
    async fn remove_refused(&self, name: &FollowedName<'_>, mut list: ServerList) -> ServerList {
        let pool = self.inputs.cluster.state().pools.get(name.service).cloned();
        let pool = pool.unwrap_or_default();
        let Ok(filter) = self.create_filter(name, list.keys().chain(pool.draining.keys())) else {
            return list;
        };

        if let Some(change) = filter.end_refused_drains(&name.name, &pool) {
            self.propose(name.service, change).await;
        }

        list.retain(|server, _| filter.check(*server).is_ok());
        list
    }

    fn record_result(&self, name: &FollowedName<'_>, problem: Option<LookupProblem>) {
        let works = !matches!(problem, Some(LookupProblem::Failed(_)));
        self.results
            .send_if_modified(|results| results.insert(name.key(), works) != Some(works));

        let key = (name.service.to_owned(), name.name.clone());
        self.problems.send_modify(|problems| match problem {
            Some(problem) => drop(problems.insert(key, problem)),
            None => drop(problems.remove(&key)),
        });
    }

    /// Returns the director with the lowest ID that can resolve `name`, unless that is this one.
    /// `works` is the result of this director's own lookup.
    fn find_other_proposer(&self, name: &FollowedName<'_>, works: bool) -> Option<NodeId> {
        let cluster = &self.inputs.cluster;
        let key = name.key();

        for (node, facts) in live_facts(&cluster.gossip.facts().borrow()) {
            let results = LOOKUPS.read(&facts);
            let takes_precedence = node < cluster.node || (!works && node != cluster.node);
            if takes_precedence
                && cluster.mesh.is_director(node)
                && results.is_some_and(|results| results.get(&key) == Some(&true))
            {
                return Some(node);
            }
        }

        None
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

    /// Proposes `change` once. The callers repeat a change that the state still lacks.
    async fn propose(&self, service: &str, change: PoolChange) {
        let command = Command::ChangePool {
            service: service.to_owned(),
            change,
        };

        let result = self
            .inputs
            .proposer
            .propose(command, PROPOSAL_TIMEOUT)
            .await;
        if let Err(error) = result {
            self.inputs
                .proposer
                .log_failure("change a server pool", &error);
        }
    }
}

/// Returns those of `addresses` that an interface of this host has.
fn find_own_addresses(mut addresses: BTreeSet<IpAddr>) -> Result<BTreeSet<IpAddr>, String> {
    let foreign = find_unassigned(addresses.iter().copied())
        .map_err(|error| format!("cannot list the addresses of this host: {error}"))?;
    for address in &foreign {
        addresses.remove(address);
    }

    Ok(addresses)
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
