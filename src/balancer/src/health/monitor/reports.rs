//! Describes the services and their servers for the operator.

use super::{Authority, HealthMonitor};
use crate::health::catalog::{ServerEntry, ServiceEntry, TargetIndex};
use crate::health::check_state::CheckState;
use crate::health::policy::is_withdrawal;
use crate::health::status::{
    NodeNames, ObservationStatus, ServerCounts, ServerPhase, ServerQuery, ServerState,
    ServerStatus, ServerUse, ServicePage, ServiceStatus, describe_fallback, describe_override,
    describe_wait,
};
use crate::health::verdict::{Tally, combine_states, combine_weights};
use hamesh_config::ServiceConfig;
use hamesh_gossip::observation::{Observation, ObservedWeight, TargetState};
use hamesh_model::ipvs::TableStats;
use hamesh_state::command::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The most servers in [`ServerUse::alternatives`]. As many commands would have to race to use up
/// the list.
const MAX_ALTERNATIVES: usize = 256;

/// One director's results for the targets of one server.
#[derive(Default)]
struct DirectorResults<'a> {
    states: Vec<Option<TargetState>>,
    weights: Vec<ObservedWeight>,
    reason: Option<&'a str>,
}

impl DirectorResults<'_> {
    fn state(&self) -> ServerState {
        combine_states(self.states.iter().copied()).into()
    }
}

/// Orders the servers on a page. The greatest value is listed first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    is_down: bool,
    /// Whether any director reports a failed check, even if the server stays in use.
    is_reported_down: bool,
    is_withdrawn: bool,
}

impl HealthMonitor {
    /// Returns the state of all services, with their counters taken from `stats`. The real servers
    /// are counted, but not listed.
    pub fn status(&self, stats: &TableStats) -> Vec<ServiceStatus> {
        self.catalog
            .services()
            .map(|service| self.service_status(service, Vec::new(), stats))
            .collect()
    }

    /// Returns the service `name` with all its real servers in configuration order, or `None` if
    /// there is no such service.
    pub fn service_listing(
        &self,
        name: &str,
        names: &NodeNames,
        stats: &TableStats,
    ) -> Option<ServiceStatus> {
        let service = self.catalog.find_service(name)?;
        let servers = service
            .servers()
            .map(|server| self.server_status(service, server, names))
            .collect();

        Some(self.service_status(service, servers, stats))
    }

    /// Returns the service `name` with the real servers that `query` selects, or `None` if there is
    /// no such service.
    pub fn service_page(
        &self,
        name: &str,
        query: &ServerQuery,
        names: &NodeNames,
        stats: &TableStats,
    ) -> Option<ServicePage> {
        let service = self.catalog.find_service(name)?;

        let mut matches = Vec::new();
        for server in service.servers() {
            let state = self.counted_state(service, server);
            if query.matches(server.config.address, state) {
                let is_reported_down = server
                    .targets
                    .iter()
                    .any(|target| self.is_reported_down(*target));
                let rank = Reverse(Urgency {
                    is_down: state == Some(ServerState::Down),
                    is_reported_down: is_reported_down && state.is_some(),
                    is_withdrawn: state.is_none(),
                });
                matches.push((rank, server));
            }
        }

        matches.sort_by_key(|(rank, _)| *rank);
        let page = matches.iter().skip(query.offset).take(query.limit);
        let servers = page
            .map(|(_, server)| self.server_status(service, *server, names))
            .collect();

        Some(ServicePage {
            service: self.service_status(service, servers, stats),
            matched: matches.len(),
        })
    }

    /// Returns how the service `name` uses the server at `address`, or `None` if it lacks it.
    pub fn server_use(&self, name: &str, address: SocketAddr) -> Option<ServerUse> {
        let service = self.catalog.find_service(name)?;
        let server = service.servers().find(|it| it.config.address == address)?;

        let mut usable = self.list_usable_servers(service);
        let is_usable = usable.contains(&address);
        usable.retain(|other| *other != address);
        usable.truncate(MAX_ALTERNATIVES);

        let mut checks = server.targets.iter().filter_map(|it| self.local_check(*it));
        let reason = match self.find_awaited_director(service, server) {
            Some(director) => Some(describe_wait(director)),
            None => checks.find_map(CheckState::last_error).map(str::to_owned),
        };
        Some(ServerUse {
            phase: self.server_phase(service, server),
            reason,
            is_usable,
            alternatives: usable,
        })
    }

    /// Lists the servers of the service `name` that have failed their checks.
    pub fn down_servers(&self, name: &str) -> BTreeSet<SocketAddr> {
        let Some(service) = self.catalog.find_service(name) else {
            return BTreeSet::new();
        };

        let policy = &self.policies[service.index];
        let down = service.servers().filter(|it| policy.is_down(it.index));
        down.map(|server| server.config.address).collect()
    }

    /// Lists the healthy servers of all tiers. Without any, lists those that are in use regardless.
    fn list_usable_servers(&self, service: ServiceEntry<'_>) -> Vec<SocketAddr> {
        let mut healthy = Vec::new();
        let mut in_use = Vec::new();
        for server in service.servers() {
            let address = server.config.address;
            let input = self.server_input(service, server);
            let is_down = self.policies[service.index].is_down(server.index);
            if input.is_eligible() && !self.is_waiting(service, server) && !is_down {
                healthy.push(address);
            } else if self.effective_weight(service.config, address) > Some(0) {
                in_use.push(address);
            }
        }

        if healthy.is_empty() { in_use } else { healthy }
    }

    /// Whether `server` waits for a new check or for its director.
    fn is_waiting(&self, service: ServiceEntry<'_>, server: ServerEntry<'_>) -> bool {
        self.untested.contains(service.name, server.config.address)
            || self.find_awaited_director(service, server).is_some()
    }

    fn server_phase(&self, service: ServiceEntry<'_>, server: ServerEntry<'_>) -> ServerPhase {
        let input = self.server_input(service, server);
        let is_down = self.policies[service.index].is_down(server.index);

        if input.is_withdrawn() {
            ServerPhase::Drained
        } else if self.is_waiting(service, server) {
            ServerPhase::Untested
        } else if is_down {
            ServerPhase::Down
        } else if self.effective_weight(service.config, server.config.address) > Some(0) {
            ServerPhase::InUse
        } else {
            ServerPhase::Idle
        }
    }

    fn service_status(
        &self,
        service: ServiceEntry<'_>,
        servers: Vec<ServerStatus>,
        stats: &TableStats,
    ) -> ServiceStatus {
        let ServiceEntry {
            index,
            name,
            config,
            ..
        } = service;
        let counts: ServerCounts = service
            .servers()
            .filter(|server| server.config.departure.is_none())
            .map(|server| self.counted_state(service, server))
            .collect();
        let sorry_weight = config
            .sorry_server
            .and_then(|(address, _)| self.effective_weight(config, address));

        let mut status = ServiceStatus::new(
            name,
            config,
            self.policies[index].has_quorum(),
            sorry_weight,
            counts,
            servers,
            stats,
        );
        for server in service.servers() {
            let director = self.find_awaited_director(service, server);
            status.awaited_directors.extend(director.map(str::to_owned));
        }
        status
    }

    fn server_status(
        &self,
        service: ServiceEntry<'_>,
        server: ServerEntry<'_>,
        names: &NodeNames,
    ) -> ServerStatus {
        let address = server.config.address;
        let configured = server.config.weight;
        let input = self.server_input(service, server);
        let results = self.results_by_director(server);

        let checks = || {
            server
                .targets
                .iter()
                .filter_map(|target| self.local_check(*target))
        };
        let response_time = checks().filter_map(CheckState::response_time).max();

        let observations = results.iter().map(|(node, results)| ObservationStatus {
            director: names.get(node).cloned().unwrap_or_else(|| node.to_string()),
            state: results.state(),
            weight: (results.state() == ServerState::Up)
                .then(|| combine_weights(configured, &results.weights)),
            reason: results.reason.map(str::to_owned),
        });

        let effective_weight = self.effective_weight(service.config, address);
        let is_in_use = self.policies[service.index].uses_tier_of(server.config)
            && effective_weight.is_some_and(|weight| weight > 0);

        ServerStatus {
            address,
            weight: input.weight,
            state: self.server_state(service, server),
            effective_weight,
            fallback: describe_fallback(server.config, is_in_use),
            admin_override: if server.config.is_removed() {
                Some("removed".to_owned())
            } else {
                input.admin_override.map(describe_override)
            },
            suspended_weight: None,
            explanation: match Authority::of(service.config) {
                _ if input.is_untested && !server.config.is_removed() => {
                    "added or enabled; waiting for a new check".to_owned()
                }
                _ if let Some(director) = self.find_awaited_director(service, server) => {
                    describe_wait(director)
                }
                Authority::Majority => self.explain_majority(server),
                Authority::Local => self.explain_local(server, &results),
            },
            reason: checks().find_map(CheckState::last_error).map(str::to_owned),
            response_ms: response_time.map(|time| time.as_secs_f64() * 1000.0),
            connections: None,
            traffic: None,
            observations: observations.collect(),
        }
    }

    /// The state under which `server` is counted, or `None` if it is drained or disabled.
    fn counted_state(
        &self,
        service: ServiceEntry<'_>,
        server: ServerEntry<'_>,
    ) -> Option<ServerState> {
        if self
            .find_override(service, server)
            .is_some_and(is_withdrawal)
        {
            return None;
        }

        Some(self.server_state(service, server))
    }

    /// The state to display. A server without a result is down if its service treats it as down.
    fn server_state(&self, service: ServiceEntry<'_>, server: ServerEntry<'_>) -> ServerState {
        if self.is_waiting(service, server) {
            return ServerState::Unknown;
        }

        let state = self.combined_state(server, Authority::of(service.config));
        if state.is_none() && self.policies[service.index].is_down(server.index) {
            return ServerState::Down;
        }
        state.into()
    }

    /// Returns the error of a failed `server`, preferring this director's own to a peer's.
    pub(super) fn failure_reason(&self, server: ServerEntry<'_>) -> Option<String> {
        let results = self.results_by_director(server);
        let local_first = results.get(&self.node).into_iter().chain(results.values());
        local_first
            .filter(|results| results.state() == ServerState::Down)
            .find_map(|results| results.reason)
            .map(str::to_owned)
    }

    /// Whether any director reports the target as down.
    pub(super) fn is_reported_down(&self, target: TargetIndex) -> bool {
        self.cluster_tally(target).down > 0
    }

    /// The weight in the desired IPVS table, or `None` if the server is not in the table.
    pub(super) fn effective_weight(
        &self,
        service: &ServiceConfig,
        address: SocketAddr,
    ) -> Option<u32> {
        let desired = self
            .desired
            .as_ref()?
            .get(&service.group())?
            .get(service.listen.first()?)?;
        Some(desired.servers.get(&address.into())?.weight)
    }

    /// Groups the results for the targets of `server` by the director that measured them.
    fn results_by_director<'a>(
        &'a self,
        server: ServerEntry<'_>,
    ) -> BTreeMap<NodeId, DirectorResults<'a>> {
        let mut directors = BTreeMap::<NodeId, DirectorResults<'a>>::new();
        let mut add = |node, state, weight, reason| {
            let results = directors.entry(node).or_default();
            results.states.push(state);
            results.weights.push(weight);
            results.reason = results.reason.or(reason);
        };

        for &target in server.targets {
            let id = self.catalog.targets()[target].id;
            for (node, Observation { state, weight }) in self.remote.peers.observations(id) {
                let reason = if state != TargetState::Up {
                    self.remote.peers.failure_reason(node, id)
                } else {
                    None
                };
                add(node, Some(state), weight, reason);
            }

            if let Some(check) = self.local_check(target) {
                let reason = check.down_reason().or(check.last_error());
                let state = check.observation().map(|observation| observation.state);
                add(self.node, state, check.weight(), reason);
            }
        }

        directors
    }

    /// Explains the state of an anycast `server` to the operator.
    ///
    /// Each check has its own majority. The text describes the check that is closest to taking
    /// the server down.
    fn explain_majority(&self, server: ServerEntry<'_>) -> String {
        let tallies = server.targets.iter().map(|target| {
            let is_down = self.verdict(*target, Authority::Majority) == Some(TargetState::Down);
            (is_down, self.cluster_tally(*target))
        });
        let worst = tallies.max_by_key(|(is_down, tally)| (*is_down, tally.down));
        let has_result = self.combined_state(server, Authority::Majority).is_some();
        let Some((is_down, tally)) = worst.filter(|_| has_result) else {
            return explain_missing_result(server);
        };

        let Tally { up, rejected, .. } = tally;
        let directors = format!("{} directors that get an answer", rejected + up);
        if rejected + up == 0 {
            "no director gets an answer".to_owned()
        } else if rejected > up {
            format!("down on {rejected} of {directors}; the majority decides")
        } else if is_down {
            format!("no answer here, but up on {up} of {directors}: check the network path")
        } else {
            format!("up on {up} of {directors}; the majority decides")
        }
    }

    /// Explains the state of `server` by comparing this director's result with those of its peers.
    fn explain_local(
        &self,
        server: ServerEntry<'_>,
        results: &BTreeMap<NodeId, DirectorResults<'_>>,
    ) -> String {
        if server.targets.is_empty() {
            return explain_missing_result(server);
        }

        let peers = results
            .iter()
            .filter(|(node, _)| **node != self.node)
            .map(|(_, results)| results.state());
        let total = peers.clone().count();
        let down = peers.filter(|state| *state == ServerState::Down).count();
        let up = total - down;
        let required = self.catalog.settings().min_agreement.min(total);

        let local = results
            .get(&self.node)
            .map_or(ServerState::Unknown, DirectorResults::state);
        let fails_only_here = |target: &TargetIndex| {
            self.verdict(*target, Authority::Local) == Some(TargetState::Down)
                && self.peer_state(*target) == Some(TargetState::Up)
        };
        let keeps_last_result = |target: &TargetIndex| {
            let check = self.local_check(*target);
            check.is_some_and(|check| check.is_blocked() && check.state().is_some())
        };
        let is_inherited = |target: &TargetIndex| self.local.inherited.contains(target);
        match local {
            ServerState::Down if server.targets.iter().any(fails_only_here) => {
                format!(
                    "down here, but up on {up} of {total} other directors: check the network path"
                )
            }
            ServerState::Up if down > 0 => {
                format!("up here, but down on {down} of {total} other directors")
            }
            ServerState::Up | ServerState::Down => "checked by this director".to_owned(),
            ServerState::Unknown if server.targets.iter().any(keeps_last_result) => {
                "cannot be checked here; the last result applies".to_owned()
            }
            ServerState::Unknown if server.targets.iter().any(is_inherited) => {
                "no local result yet; the state from before the restart or reload applies"
                    .to_owned()
            }
            ServerState::Unknown if total == 0 => explain_missing_result(server),
            ServerState::Unknown => {
                format!(
                    "no local result; down on {down} of {total} other directors \
                     ({required} required)"
                )
            }
        }
    }
}

/// Explains the state of a `server` for which no result is available.
fn explain_missing_result(server: ServerEntry<'_>) -> String {
    if server.targets.is_empty() {
        return "no checks configured".to_owned();
    }

    let assumed = if server.config.alpha { "down" } else { "up" };
    format!("no result yet: assumed {assumed}")
}
