//! Derives a service's IPVS entries and notifications from the health of its servers.
//!
//! This covers backup servers, quorum, `min_up`, the sorry server, draining and slow start.
//! Notification texts are keepalived's.

use crate::ServiceChange;
use hamesh_config::{RealServerConfig, ServiceConfig, Tier};
use hamesh_gossip::observation::TargetState;
use hamesh_model::ipvs;
use hamesh_state::command::RealServerOverride;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

const SHUTDOWN_REASON: &str = "Shutting down";
/// The number of steps in which slow start raises a server's weight.
const SLOW_START_STEPS: u32 = 20;
/// How long a failed server of a UDP service is removed from the table, even if
/// `inhibit_on_failure` or a drain would keep it at weight 0.
///
/// The kernel expires flows in the background, and only those of servers outside the table.
const FLOW_EXPIRY_TIME: Duration = Duration::from_secs(1);

/// The current health and override of a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerInput {
    /// `None` if no director has a result.
    pub(super) state: Option<TargetState>,
    /// The configured weight, adjusted by the checks.
    pub(super) weight: u32,
    pub(super) admin_override: Option<RealServerOverride>,
    /// Whether the server was added or enabled, and its checks have no result from since then.
    pub(super) is_untested: bool,
    /// Whether the server is on another director, which is not connected.
    pub(super) is_director_absent: bool,
}

impl ServerInput {
    /// Whether the administrator has taken the server out of service.
    pub(super) fn is_withdrawn(&self) -> bool {
        self.admin_override.is_some_and(is_withdrawal)
    }

    /// The weight of a server that is up and past its slow start, including any override.
    pub(super) fn full_weight(&self) -> u32 {
        match self.admin_override {
            Some(RealServerOverride::Weight(weight)) => weight.min(ipvs::MAX_WEIGHT),
            Some(RealServerOverride::Drain | RealServerOverride::Disable) | None => self.weight,
        }
    }

    /// Whether the overrides and the weight let the server receive connections while it is up.
    pub(super) fn is_eligible(&self) -> bool {
        !self.is_withdrawn() && self.full_weight() > 0
    }

    /// Whether `server` is up, or `None` while its checks have no result.
    ///
    /// A server without checks is up unless it has `alpha`.
    fn is_up(&self, server: &RealServerConfig) -> Option<bool> {
        match self.state {
            Some(state) => Some(state == TargetState::Up),
            None if server.checks.is_empty() => Some(!server.alpha),
            None => None,
        }
    }
}

/// Whether `setting` takes its server out of service.
pub(super) fn is_withdrawal(setting: RealServerOverride) -> bool {
    matches!(
        setting,
        RealServerOverride::Disable | RealServerOverride::Drain
    )
}

/// Whether `setting` stops all new connections to its server.
pub fn stops_connections(setting: RealServerOverride) -> bool {
    is_withdrawal(setting) || setting == RealServerOverride::Weight(0)
}

/// The state that one real server keeps between evaluations.
#[derive(Clone, Copy, Debug, Default)]
struct ServerHistory {
    up: bool,
    /// The state that notifications and events have last reported, or else the initial assumption.
    reported_up: bool,
    /// Whether `reported_up` has ever come from a check.
    has_result: bool,
    /// When the server recovered or stopped draining. Slow start begins then.
    restored_at: Option<Duration>,
    draining_since: Option<Duration>,
    /// Since when the server is down and `min_up` does not keep it in use.
    failed_since: Option<Duration>,
    /// Whether the service uses the servers of another tier.
    is_standing_by: bool,
    /// Whether the server has stayed healthy and enabled since its director was last connected.
    is_admitted: bool,
    /// Whether the server is [unproven](Self::is_unproven), and the others suffice.
    is_delayed: bool,
    /// Whether the server was in the table at the previous evaluation, and so may have connections.
    was_in_table: bool,
}

/// The consequences of [`ServerHistory::update_health`].
#[derive(Default)]
struct HealthUpdate {
    /// The server has failed or recovered.
    is_transition: bool,
    needs_notification: bool,
}

impl ServerHistory {
    /// Records whether the checks find `server` up.
    fn update_health(
        &mut self,
        now: Duration,
        server: &RealServerConfig,
        input: &ServerInput,
    ) -> HealthUpdate {
        // A reload that removes all checks resets the server to its initial state.
        let up = input.is_up(server).unwrap_or(self.up);
        if up != self.up {
            self.up = up;
            self.restored_at = up.then_some(now);
        }

        // A server is expected to stop while it is withdrawn.
        if input.is_withdrawn() || input.is_untested {
            return HealthUpdate::default();
        }

        let changed = up != self.reported_up;
        self.reported_up = up;
        let is_first_result = input.state.is_some() && !self.has_result;
        self.has_result |= input.state.is_some();

        HealthUpdate {
            // The first success of a server with `alpha` is not a recovery.
            is_transition: if is_first_result { !up } else { changed },
            // As in keepalived, the first result is reported if it is a failure or the server has
            // `alpha`.
            needs_notification: changed || (is_first_result && (server.alpha || !up)),
        }
    }

    /// Records whether the server may stay in use if its director disconnects.
    fn update_admission(&mut self, input: &ServerInput) {
        let is_stopped = input.admin_override.is_some_and(stops_connections);
        if !self.up || is_stopped {
            self.is_admitted = false;
        } else if !input.is_director_absent {
            self.is_admitted = true;
        }
    }

    /// Whether the server would enter service on a director that is not connected. Its checks can
    /// pass although it discards the clients' packets, because only hamesh gives it the VIP's route.
    fn awaits_director(&self, input: &ServerInput) -> bool {
        input.is_director_absent && !self.is_admitted
    }

    /// Whether the server is used only if the service would fail without it.
    fn is_unproven(&self, input: &ServerInput) -> bool {
        input.is_untested || self.awaits_director(input)
    }

    /// Records the start or the end of a drain. Its end begins a slow start.
    fn update_drain(&mut self, now: Duration, is_draining: bool) {
        if is_draining {
            self.draining_since.get_or_insert(now);
        } else if self.draining_since.is_some() {
            self.draining_since = None;
            self.restored_at = Some(now);
        }
    }
}

/// The changes of a service's servers in one evaluation. See [`Evaluation`] for the fields.
struct ServerUpdates {
    changes: Vec<ServiceChange>,
    changed_servers: BTreeSet<usize>,
}

/// The result of [`ServicePolicy::select_tier`].
struct Selection {
    tier: Tier,
    /// The total weight of its healthy servers.
    weight: u64,
    /// Whether `min_up` keeps its failed servers in use.
    fails_open: bool,
}

/// The result of [`ServicePolicy::evaluate`].
#[derive(Debug)]
pub(super) struct Evaluation {
    /// One IPVS service for each listen address or mark.
    pub(super) table: ipvs::Table,
    /// The notifications to send.
    pub(super) changes: Vec<ServiceChange>,
    /// The positions of the servers that failed or recovered.
    pub(super) changed_servers: BTreeSet<usize>,
    /// The next slow-start step or drain timeout.
    pub(super) deadline: Option<Duration>,
}

/// The IPVS entries of a service's servers.
struct Pool {
    servers: BTreeMap<ipvs::Endpoint, ipvs::RealServer>,
    eviction: ipvs::Eviction,
    /// Whether a server has weight 0, and its clients must get another server.
    needs_fallback: bool,
    /// The earliest time at which an entry changes without new input.
    deadline: Option<Duration>,
}

impl Pool {
    fn new(service: &ServiceConfig) -> Self {
        let eviction = ipvs::Eviction {
            expires_flows: service.protocol == ipvs::Protocol::Udp && !service.one_packet,
            ..ipvs::Eviction::default()
        };

        Self {
            servers: BTreeMap::new(),
            eviction,
            needs_fallback: false,
            deadline: None,
        }
    }

    /// Adds `server`, unless its health or an override keeps it out of the table.
    fn add_server(
        &mut self,
        now: Duration,
        service: &ServiceConfig,
        server: &RealServerConfig,
        input: &ServerInput,
        history: &ServerHistory,
        use_sorry_server: bool,
    ) {
        if let Some(end) = self.flow_expiry_end(server, history)
            && now < end
        {
            self.add_deadline(end);
            return;
        }
        if input.admin_override == Some(RealServerOverride::Disable) {
            return;
        }

        let failed = history.failed_since.is_some();
        let weight = if let Some(since) = history.draining_since {
            let end = service.drain.map(|timeout| since + timeout);
            // Persistence would keep sending clients to a failed server, even at weight 0.
            let strands_clients =
                failed && !server.inhibit_on_failure && service.persistence.is_some();
            if strands_clients || end.is_some_and(|end| now >= end) {
                return;
            }

            if let Some(end) = end {
                self.add_deadline(end);
            }
            0
        } else if failed || use_sorry_server {
            if !server.inhibit_on_failure {
                return;
            }
            0
        } else if history.is_delayed {
            if !history.was_in_table && !server.inhibit_on_failure {
                return;
            }
            0
        } else if history.is_standing_by {
            if refuses_clients_of_idle_servers(service) {
                return;
            }
            0
        } else {
            self.ramp_up(now, service, input.full_weight(), history)
        };

        if weight == 0 && !self.admit_idle_server(service, input, history) {
            return;
        }

        if service.persistence.is_some() {
            let is_unused =
                server.is_removed() || (history.is_standing_by && !input.is_withdrawn());
            if failed {
                self.eviction.failed_servers.insert(server.address.into());
            } else if is_unused {
                self.eviction.has_unused_server = true;
            } else if history.draining_since.is_some() || input.full_weight() == 0 {
                self.eviction.has_drained_server = true;
            }
        }

        let entry = ipvs::RealServer {
            forwarding: server.forwarding,
            weight,
            upper_threshold: server.upper_threshold,
            lower_threshold: server.lower_threshold,
        };
        self.servers.insert(server.address.into(), entry);
    }

    /// Returns whether a server with weight 0 stays in the table, and prepares the pool for it.
    fn admit_idle_server(
        &mut self,
        service: &ServiceConfig,
        input: &ServerInput,
        history: &ServerHistory,
    ) -> bool {
        let is_stopped = input.admin_override.is_some_and(stops_connections);
        let follows_command = is_stopped || (input.is_untested && history.is_delayed);
        if service.is_from_keepalived && !follows_command {
            return true;
        }

        self.needs_fallback = true;
        // The operator has forced the command, to keep the server's connections.
        !service.lacks_fallback() || is_stopped
    }

    /// The end of the [`FLOW_EXPIRY_TIME`] of `server`, if that applies to it.
    fn flow_expiry_end(
        &self,
        server: &RealServerConfig,
        history: &ServerHistory,
    ) -> Option<Duration> {
        let would_stay = server.inhibit_on_failure || history.draining_since.is_some();
        if !self.eviction.expires_flows || !would_stay {
            return None;
        }

        Some(history.failed_since? + FLOW_EXPIRY_TIME)
    }

    /// Returns the weight of a server in use, and schedules the next step of its slow start.
    fn ramp_up(
        &mut self,
        now: Duration,
        service: &ServiceConfig,
        full_weight: u32,
        history: &ServerHistory,
    ) -> u32 {
        if let Some(start) = history.restored_at
            && now < start + service.slow_start
        {
            self.add_deadline(now + service.slow_start / SLOW_START_STEPS);
            slow_start_weight(full_weight, now.saturating_sub(start), service.slow_start)
        } else {
            full_weight
        }
    }

    /// Adds the server that takes the traffic while the service has no quorum, if
    /// one is configured.
    fn add_sorry_server(&mut self, service: &ServiceConfig, is_in_use: bool) {
        let Some((address, forwarding)) = service.sorry_server else {
            return;
        };

        if is_in_use {
            self.eviction.failed_servers.remove(&address.into());
            let entry = ipvs::RealServer::new(forwarding, sorry_server_weight(service));
            self.servers.insert(address.into(), entry);
        } else if service.sorry_server_inhibit {
            if !service.is_from_keepalived {
                if service.lacks_fallback() {
                    return;
                }
                self.needs_fallback = true;
            }

            // The sorry server may also be a regular server, which then keeps its weight.
            self.servers
                .entry(address.into())
                .or_insert(ipvs::RealServer::new(forwarding, 0));
        }
    }

    fn add_deadline(&mut self, time: Duration) {
        self.deadline = Some(self.deadline.map_or(time, |earliest| earliest.min(time)));
    }
}

/// The state that a service keeps between evaluations. Times are relative to the start of the
/// monitor.
#[derive(Clone, Debug, Default)]
pub(super) struct ServicePolicy {
    /// Whether the service has enough healthy servers. `None` before the first evaluation.
    quorum: Option<bool>,
    /// The tier whose servers receive new connections.
    tier: Tier,
    has_usable_server: bool,
    /// In the order of the service's servers. An entry is missing or `None` before the server's
    /// first evaluation.
    servers: Vec<Option<ServerHistory>>,
}

impl ServicePolicy {
    /// Infers the server states from the previous run's IPVS service. They apply until the checks
    /// have results.
    pub(super) fn resume(&mut self, service: &ServiceConfig, programmed: &ipvs::Service) {
        let infer = |server: &RealServerConfig| {
            let entry = programmed.servers.get(&server.address.into());
            let up = entry.is_some_and(|entry| entry.weight > 0 || !server.inhibit_on_failure);
            Some(ServerHistory {
                up,
                reported_up: up,
                was_in_table: entry.is_some(),
                is_admitted: entry.is_some_and(|entry| entry.weight > 0),
                // The table does not show whether a server that stands by is down.
                has_result: up || server.tier() == Tier::PRIMARY,
                ..ServerHistory::default()
            })
        };

        self.servers = service.servers.iter().map(infer).collect();
    }

    /// Follows a reload from `old` to `new`. The servers that remain keep their state.
    pub(super) fn reconfigure(&mut self, old: &ServiceConfig, new: &ServiceConfig) {
        let mut histories = BTreeMap::new();
        for (server, history) in old.servers.iter().zip(&self.servers) {
            histories.insert(server.address, *history);
        }

        self.servers = new
            .servers
            .iter()
            .map(|server| histories.get(&server.address).copied().flatten())
            .collect();
    }

    /// Whether the service has enough healthy servers. True before the first evaluation.
    pub(super) fn has_quorum(&self) -> bool {
        self.quorum.unwrap_or(true)
    }

    /// Whether a real server had a weight at the latest evaluation. The sorry server does not count.
    pub(super) fn has_usable_server(&self) -> bool {
        self.has_usable_server
    }

    /// Whether the service used the tier of `server` at the latest evaluation.
    pub(super) fn uses_tier_of(&self, server: &RealServerConfig) -> bool {
        server.tier() == self.tier
    }

    /// Whether the server at this position has a state, from an evaluation or from the IPVS table
    /// of the previous run.
    pub(super) fn has_state(&self, server: usize) -> bool {
        matches!(self.servers.get(server), Some(Some(_)))
    }

    /// Whether the checks of any server have had a result.
    pub(super) fn has_results(&self) -> bool {
        let mut histories = self.servers.iter().flatten();
        histories.any(|history| history.has_result)
    }

    /// Whether the server at this position was down at the latest evaluation.
    pub(super) fn is_down(&self, server: usize) -> bool {
        matches!(self.servers.get(server), Some(Some(history)) if !history.up)
    }

    /// Whether the server at this position is healthy and enabled, but waits for its director.
    pub(super) fn awaits_director(&self, server: usize, input: &ServerInput) -> bool {
        let Some(Some(history)) = self.servers.get(server) else {
            return false;
        };
        history.up && input.is_eligible() && history.awaits_director(input)
    }

    /// Evaluates the service. `inputs` are in the order of `service.servers`.
    pub(super) fn evaluate(
        &mut self,
        now: Duration,
        name: &str,
        service: &ServiceConfig,
        inputs: &[ServerInput],
    ) -> Evaluation {
        let ServerUpdates {
            mut changes,
            changed_servers,
        } = self.update_servers(now, name, service, inputs);

        let is_proven = |history: &ServerHistory, input: &ServerInput| !history.is_unproven(input);
        let mut selection = self.select_tier(service, inputs, is_proven);
        let delays_unproven =
            selection.weight >= self.required_weight(service).max(1) && !selection.fails_open;
        if !delays_unproven {
            selection = self.select_tier(service, inputs, |_, _| true);
        }

        let Selection {
            tier,
            weight,
            fails_open,
        } = selection;
        self.tier = tier;
        changes.extend(self.update_quorum(name, service, weight, fails_open));
        let use_sorry_server = service.sorry_server.is_some() && !self.has_quorum();

        let mut pool = Pool::new(service);
        for ((server, input), history) in service.servers.iter().zip(inputs).zip(&mut self.servers)
        {
            let Some(history) = history else { continue };
            history.is_standing_by = server.tier() != self.tier;
            history.is_delayed = history.is_unproven(input) && delays_unproven;
            let failed = !history.up && (history.is_standing_by || !fails_open);
            history.failed_since = failed.then(|| history.failed_since.unwrap_or(now));

            let is_drained = input.admin_override == Some(RealServerOverride::Drain);
            let is_leaving = server.is_dropped() && (history.is_standing_by || failed);
            let keeps_draining = history.is_delayed && history.draining_since.is_some();
            history.update_drain(now, is_drained || is_leaving || keeps_draining);

            pool.add_server(now, service, server, input, history, use_sorry_server);
            history.was_in_table = pool.servers.contains_key(&server.address.into());
        }
        self.has_usable_server = pool.servers.values().any(|server| server.weight > 0);
        pool.add_sorry_server(service, use_sorry_server);

        Evaluation {
            deadline: pool.deadline,
            table: build_table(service, pool),
            changes,
            changed_servers,
        }
    }

    /// Selects the least tier with a server that can accept connections, among the servers for which
    /// `is_included` holds.
    fn select_tier(
        &self,
        service: &ServiceConfig,
        inputs: &[ServerInput],
        is_included: fn(&ServerHistory, &ServerInput) -> bool,
    ) -> Selection {
        let mut available = Vec::new();
        for ((server, input), history) in service.servers.iter().zip(inputs).zip(&self.servers) {
            let Some(history) = history else { continue };
            if is_included(history, input) && !input.is_withdrawn() && history.up {
                available.push((server.tier(), input));
            }
        }

        let first_tier = find_first_tier(service, inputs);
        let eligible = available.iter().filter(|(_, input)| input.is_eligible());
        let tier = eligible.map(|(tier, _)| *tier).min().unwrap_or(first_tier);
        available.retain(|(other, _)| *other == tier);

        // If this many servers fail at once, the check is probably broken, so all of them stay in
        // the pool. They never replace the healthy servers of a later tier.
        let fails_open = tier == first_tier
            && available.len() < service.min_up
            && inputs.iter().any(ServerInput::is_eligible);

        let weights = available.iter().map(|(_, input)| input.full_weight());
        Selection {
            tier,
            weight: weights.map(u64::from).sum(),
            fails_open,
        }
    }

    /// The weight with which the service keeps or regains its quorum.
    fn required_weight(&self, service: &ServiceConfig) -> u64 {
        let quorum = u64::from(service.quorum);
        let hysteresis = u64::from(service.hysteresis);
        if self.has_quorum() {
            quorum.saturating_sub(hysteresis)
        } else {
            quorum + hysteresis
        }
    }

    /// Updates the history of each server, and returns the notifications and the servers that
    /// changed state.
    ///
    /// A server without a result keeps its state. It starts as up, or as down if it has `alpha`.
    fn update_servers(
        &mut self,
        now: Duration,
        name: &str,
        service: &ServiceConfig,
        inputs: &[ServerInput],
    ) -> ServerUpdates {
        self.servers.resize(service.servers.len(), None);

        let mut changes = Vec::new();
        let mut changed_servers = BTreeSet::new();
        for (index, (server, input)) in service.servers.iter().zip(inputs).enumerate() {
            let initial = ServerHistory {
                up: input.is_up(server).unwrap_or(!server.alpha),
                reported_up: !server.alpha,
                ..ServerHistory::default()
            };
            let history = self.servers[index].get_or_insert(initial);

            let update = history.update_health(now, server, input);
            history.update_admission(input);
            if update.is_transition {
                changed_servers.insert(index);
            }
            if update.needs_notification {
                let text = if history.up {
                    "CHECK succeed on service"
                } else {
                    "CHECK failed on service"
                };
                changes.push(server_change(name, service, server, history.up, text));
            }
        }

        ServerUpdates {
            changes,
            changed_servers,
        }
    }

    /// Compares the total `weight` of the available servers with the quorum and its hysteresis.
    /// Returns a notification if the result has changed.
    ///
    /// With `fail_open`, the service has its quorum regardless of the weight.
    fn update_quorum(
        &mut self,
        name: &str,
        service: &ServiceConfig,
        weight: u64,
        fail_open: bool,
    ) -> Option<ServiceChange> {
        let quorum = u64::from(service.quorum);
        let hysteresis = u64::from(service.hysteresis);
        let lower = quorum.saturating_sub(hysteresis);
        let upper = quorum + hysteresis;

        let up = fail_open || weight >= self.required_weight(service);
        let previous = self.quorum.replace(up);

        // Like keepalived, report the initial quorum. Scripts that announce the service need it.
        let summary = match previous {
            None if up => "Starting with quorum up",
            None if service.sorry_server.is_some() => "Starting with quorum down",
            Some(false) if up => "Gained quorum",
            Some(true) if !up => "Lost quorum",
            None | Some(_) => return None,
        };

        // keepalived prints `+` and `<=` in both directions.
        let threshold = if up { upper } else { lower };
        Some(quorum_change(name, service, up, || {
            format!("{summary} {quorum}+{hysteresis}={threshold} <= {weight}")
        }))
    }

    /// Returns the "down" notifications for the healthy servers and the quorum of a service that
    /// a reload has removed.
    pub(super) fn service_removed(
        &self,
        name: &str,
        service: &ServiceConfig,
    ) -> Vec<ServiceChange> {
        let mut changes = self.servers_removed(name, service, &[]);
        if self.has_quorum() {
            let change = quorum_change(name, service, false, || SHUTDOWN_REASON.to_owned());
            changes.push(change);
        }
        changes
    }

    /// Returns the "down" notifications for a stop of the daemon. As in keepalived, they include
    /// the quorum even if the service lacks it.
    pub(super) fn service_stopped(
        &self,
        name: &str,
        service: &ServiceConfig,
    ) -> Vec<ServiceChange> {
        let mut changes = self.servers_removed(name, service, &[]);
        changes.push(quorum_change(name, service, false, || {
            SHUTDOWN_REASON.to_owned()
        }));
        changes
    }

    /// Returns the "down" notifications for the healthy servers that are not in `remaining`.
    pub(super) fn servers_removed(
        &self,
        name: &str,
        service: &ServiceConfig,
        remaining: &[RealServerConfig],
    ) -> Vec<ServiceChange> {
        let remaining: BTreeSet<SocketAddr> =
            remaining.iter().map(|server| server.address).collect();

        service
            .servers
            .iter()
            .zip(&self.servers)
            .filter(|(_, history)| history.is_some_and(|history| history.reported_up))
            .filter(|(server, _)| !remaining.contains(&server.address))
            .map(|(server, _)| server_change(name, service, server, false, SHUTDOWN_REASON))
            .collect()
    }
}

/// Returns the servers that `service` uses, or may use once their checks have results. `inputs` are
/// in the order of `service.servers`.
pub(super) fn find_needed_servers(
    service: &ServiceConfig,
    inputs: &[ServerInput],
) -> BTreeSet<SocketAddr> {
    let mut candidates = Vec::new();
    let mut has_healthy_member = false;
    for (server, input) in service.servers.iter().zip(inputs) {
        if input.is_eligible() && input.state != Some(TargetState::Down) {
            let is_healthy = input.is_up(server) == Some(true) && !input.is_untested;
            has_healthy_member |= is_healthy && !server.is_dropped();
            candidates.push(server);
        }
    }

    if has_healthy_member {
        candidates.retain(|server| !server.is_dropped());
    }
    candidates.iter().map(|server| server.address).collect()
}

/// Returns the tier that would be in use if all servers were healthy.
fn find_first_tier(service: &ServiceConfig, inputs: &[ServerInput]) -> Tier {
    let servers = service.servers.iter().zip(inputs);
    servers
        .filter(|(server, input)| server.departure.is_none() && !input.is_withdrawn())
        .map(|(server, _)| server.tier())
        .min()
        .unwrap_or(Tier::PRIMARY)
}

/// Whether a server with weight 0 would cost connections. A hashing scheduler without a fallback
/// still maps clients to such a server, and IPVS then refuses them.
fn refuses_clients_of_idle_servers(service: &ServiceConfig) -> bool {
    service.lacks_fallback() || (ipvs::has_fallback_flag(service.scheduler) && !service.flags.first)
}

/// Builds the notification that a service has gained or lost its quorum. `text` is for the mail.
fn quorum_change(
    name: &str,
    service: &ServiceConfig,
    up: bool,
    text: impl FnOnce() -> String,
) -> ServiceChange {
    let script = if up {
        &service.quorum_up
    } else {
        &service.quorum_down
    };
    let mail = service.mail.then(text);

    ServiceChange {
        service: service.keepalived_name(name),
        server: None,
        up,
        script: script.clone(),
        mail,
    }
}

/// Builds the notification that a real server is up or down. `text` is for the mail.
fn server_change(
    name: &str,
    service: &ServiceConfig,
    server: &RealServerConfig,
    up: bool,
    text: &str,
) -> ServiceChange {
    let script = if up {
        server.notify_up.as_deref()
    } else {
        server.notify_down.as_deref()
    };
    let title = hamesh_config::keepalived_endpoint(
        service.protocol,
        server.address.ip(),
        server.address.port(),
    );
    let mail = server.mail.then(|| text.to_owned());

    ServiceChange {
        service: service.keepalived_name(name),
        server: Some(title),
        up,
        script: script.cloned(),
        mail,
    }
}

/// Ramps linearly from 1 to `weight` over `duration`.
fn slow_start_weight(weight: u32, elapsed: Duration, duration: Duration) -> u32 {
    let scaled = u128::from(weight) * elapsed.as_nanos() / duration.as_nanos().max(1);
    u32::try_from(scaled).unwrap_or(weight).max(1).min(weight)
}

/// The weight of the sorry server: 1, or the greatest server weight of an anycast service.
///
/// The failed servers of an anycast service stay in the Maglev lookup table, and could leave no
/// entries for a server with a small weight.
fn sorry_server_weight(service: &ServiceConfig) -> u32 {
    let weights = service.servers.iter().map(|server| server.weight);
    if service.anycast {
        weights.fold(1, u32::max)
    } else {
        1
    }
}

/// Returns each server's share of the Maglev lookup table, ordered by address.
///
/// A server with weight 0 keeps the entries of its configured weight.
fn maglev_layout(
    service: &ServiceConfig,
    pool: &BTreeMap<ipvs::Endpoint, ipvs::RealServer>,
) -> ipvs::MaglevLayout {
    let configured: BTreeMap<ipvs::Endpoint, u32> = service
        .servers
        .iter()
        .map(|server| (server.address.into(), server.weight.max(1)))
        .collect();

    let entries = pool.iter().map(|(endpoint, server)| {
        let weight = match server.weight {
            0 => configured
                .get(endpoint)
                .copied()
                .unwrap_or_else(|| sorry_server_weight(service)),
            weight => weight,
        };
        ipvs::MaglevEntry {
            endpoint: *endpoint,
            last_weight: weight,
        }
    });
    ipvs::MaglevLayout(entries.collect())
}

/// Builds one IPVS service for each listen address or mark. All share the same servers.
fn build_table(service: &ServiceConfig, pool: Pool) -> ipvs::Table {
    let mut flags = service.flags;
    flags.first |= pool.needs_fallback && ipvs::has_fallback_flag(service.scheduler);

    let servers = Arc::new(pool.servers);
    let layout = service.anycast.then(|| maglev_layout(service, &servers));
    let entry = |key: &ipvs::ServiceKey| {
        let granularity = service
            .granularity
            .unwrap_or(ipvs::Granularity::single_address(key.family()));
        let engine = service.engine.map(str::to_owned);
        let persistence = service.persistence.map(|timeout| ipvs::Persistence {
            timeout,
            granularity,
            engine,
        });
        let settings = ipvs::Settings {
            scheduler: service.scheduler.to_owned(),
            flags,
            one_packet: service.one_packet,
            persistence,
        };

        let programmed = ipvs::Service {
            settings,
            servers: servers.clone(),
            layout: layout.clone(),
            eviction: pool.eviction.clone(),
        };
        (*key, programmed)
    };

    service.listen.iter().map(entry).collect()
}

#[cfg(test)]
mod tests;
