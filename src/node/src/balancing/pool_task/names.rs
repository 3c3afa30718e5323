//! Looks up the DNS names of the services, and proposes their lists of servers.
//!
//! Every director looks up every name, and gossips whether that has succeeded. Resolvers can differ
//! for a while, so only the successful director with the lowest ID proposes its result. The others
//! compare that list with their own, and report a difference that lasts.

use super::{LookupProblem, PoolTask, RETRY_INTERVAL, fact_key};
use crate::cluster::facts::{LOOKUPS, director_addresses};
use futures_util::future::join_all;
use hamesh_balancer::pools::{AnswerHistory, ApprovalKey, CheckedAnswer, ServerFilter, dns};
use hamesh_config::{Config, NamedServers, ServiceConfig};
use hamesh_gossip::live_facts;
use hamesh_kernel::address::find_unassigned;
use hamesh_state::address::Family;
use hamesh_state::command::NodeId;
use hamesh_state::pool::{
    ListedServer, MAX_LISTED_SERVERS, PoolChange, PoolFull, ServerList, Source,
};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::{Instant, sleep};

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

impl PoolTask {
    /// Follows the names of each configuration in turn.
    pub(super) async fn follow_names(&self) {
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

    /// Keeps the list of one name up to date.
    async fn follow_name(&self, name: &FollowedName<'_>, history: &mut AnswerHistory) -> ! {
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

    fn list_director_addresses(&self) -> BTreeSet<IpAddr> {
        let cluster = &self.inputs.cluster;
        let nodes = cluster.gossip.facts().borrow().clone();
        let addresses = director_addresses(&cluster.state(), &nodes);
        addresses.into_iter().map(|(address, _)| address).collect()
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
