//! Builds the [`Status`] from the state of the daemon's components.
//!
//! [`StatusCollector`] takes a [`Snapshot`] and gathers the problems of all nodes.
//! [`StatusBuilder`] then turns both into the entries for the cluster, each node and each VIP.

use super::catalogue::{self, ProblemSet, TakeoverObstacle, forwarding_problem};
use super::clients::ClientTests;
use super::conclusions;
use super::diagnosis::{causes, cluster, local};
use super::evidence::find_evidence;
use super::explain::{Explanation, explain};
use super::heirs::ServingHeirs;
use super::host_check::HostFinding;
use super::maintenance::check_drain;
use super::racks::RackLosses;
use super::redundancy::Redundancy;
use super::snapshot::{MeshStatus, Snapshot};
use super::standing::{RankedMember, Standings};
use super::verdicts;
use crate::rollout::LocalStatus;
use crate::status::report::{
    CandidateStatus, ClusterFormats, ClusterStatus, FaultStatus, GateState, Health, LinkStatus,
    LocalMetrics, NodeFormats, NodeStatus, QuorumObstacle, RackKind, Status, VipState, VipStatus,
};
use hamesh_balancer::health::{HealthMonitor, NodeNames, ServerQuery, ServicePage, ServiceStatus};
use hamesh_balancer::lvs::Lvs;
use hamesh_balancer::pools::EffectiveConfig;
use hamesh_config::finding::Assessor;
use hamesh_config::{Config, InstanceConfig, VipMode};
use hamesh_director::{InstanceStatus, PeerLinkState};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::thread::lock;
use hamesh_mesh::pki::identity::Identity;
use hamesh_model::resource_status::Statuses;
use hamesh_node::balancing::HealthChecker;
use hamesh_node::balancing::pool_task::LookupProblems;
use hamesh_node::checks::bfd::SessionStatus;
use hamesh_node::checks::track::TrackHandle;
use hamesh_node::cluster::facts::{INHERITED, LINK_STATES, VERSION};
use hamesh_node::cluster::handle::ClusterHandle;
use hamesh_node::cluster::history::History;
use hamesh_node::cluster::power_fencing::task::PowerHandle;
use hamesh_node::failover::{Failover, FailoverStatus, GateStatus, RejectedEntry};
use hamesh_node::host::privsep::ScriptFailures;
use hamesh_node::host::privsep::{self, EditedFile};
use hamesh_node::problem::{Problem, ProblemCode, ProblemTrait, Severity};
use hamesh_state::codec::{LEVELS, LOG, RECORD, WIRE};
use hamesh_state::command::{GroupDefinition, NodeId};
use hamesh_state::state::{Grant, Member, State, Succession};
use hamesh_state::voters;
use jiff::Timestamp;
use std::borrow::Cow;
use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// Handles to the components of the daemon whose state appears in the status.
pub struct StatusCollector {
    pub identity: Arc<Identity>,
    pub cluster: ClusterHandle,
    pub config: watch::Receiver<Arc<Config>>,
    /// Separate from that of the health checker, whose result can lag behind the state.
    pub effective: Mutex<EffectiveConfig>,
    pub failover: Failover,
    pub lvs: Lvs,
    /// `None` on a witness.
    pub health: Option<HealthChecker>,
    pub trackers: TrackHandle,
    pub bfd: watch::Receiver<Vec<SessionStatus>>,
    pub host_findings: watch::Receiver<BTreeSet<HostFinding>>,
    pub resources: watch::Receiver<Statuses>,
    pub script_failures: watch::Receiver<ScriptFailures>,
    pub lookup_problems: watch::Receiver<LookupProblems>,
    /// The static routes and rules that the kernel keeps rejecting.
    pub rejected_static_routing: watch::Receiver<Vec<RejectedEntry>>,
    /// Whether the last reload failed.
    pub reload_rejected: watch::Receiver<bool>,
    /// Whether this process has refused an upgrade.
    pub upgrade_refused: watch::Receiver<bool>,
    pub rollout: watch::Receiver<LocalStatus>,
    pub power: PowerHandle,
    pub history: History,
    pub serving_heirs: Mutex<ServingHeirs>,
    /// The last evidence that the previous process was running.
    pub previous_run: Option<Timestamp>,
    /// See [`History::last_quorum`].
    pub last_quorum: Option<Timestamp>,
}

impl StatusCollector {
    /// Builds the status of the cluster as this node sees it.
    ///
    /// The real servers are only counted. [`Self::list_servers`] describes each of them.
    pub async fn collect(&self) -> Status {
        let snapshot = self.snapshot().await;
        let services = self.services();
        let problems = self.collect_problems(&snapshot, &services);
        let builder = StatusBuilder::new(self, &snapshot, &problems);

        let mut status = Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: self.identity.record.name.clone(),
            incarnation: self.cluster.incarnation,
            health: Health::of(&problems),
            cluster: builder.cluster(),
            nodes: builder.nodes(),
            vips: snapshot
                .vip_names()
                .into_iter()
                .map(|name| builder.vip(name))
                .collect(),
            services,
            bfd: self.bfd.borrow().clone(),
            warnings: problems.iter().map(Problem::to_string).collect(),
            metrics: self.collect_metrics(&snapshot),
            problems,
        };

        verdicts::set_service_states(&mut status);

        // Without a quorum, the status is too old to judge a drain by.
        if status.cluster.quorum {
            for index in 0..status.nodes.len() {
                let risk = check_drain(&status, &status.nodes[index].name).err();
                status.nodes[index].drain_risk = risk.map(|risk| risk.to_string());
            }
        }

        status
    }

    /// Explains who holds `vip` and why. Returns `None` if no node has a VIP of this name.
    pub async fn explain(&self, vip: &str) -> Option<Explanation> {
        let snapshot = self.snapshot().await;
        let name = snapshot.vip_names().into_iter().find(|name| *name == vip)?;
        let problems = self.collect_problems(&snapshot, &self.services());
        let builder = StatusBuilder::new(self, &snapshot, &problems);

        Some(explain(
            &snapshot,
            &builder.standings,
            &problems,
            &self.history,
            builder.vip(name),
        ))
    }

    /// Checks that this node has a quorum, and that every VIP has a holder or an external MASTER.
    pub async fn check_readiness(&self) -> Result<(), String> {
        let snapshot = self.snapshot().await;
        match snapshot.quorum_obstacle() {
            None => {}
            Some(QuorumObstacle::LeasePortBlocked) => {
                return Err("this node reaches no quorum on the lease port".to_owned());
            }
            Some(_) => return Err("this node has no quorum".to_owned()),
        }

        let unserved = self
            .collect_problems(&snapshot, &[])
            .into_iter()
            .find(|problem| problem.code == ProblemCode::NoHolder);
        match unserved {
            Some(problem) => Err(problem.to_string()),
            None => Ok(()),
        }
    }

    /// Copies the current state of the components.
    pub async fn snapshot(&self) -> Snapshot {
        self.snapshot_with(self.failover.status().await)
    }

    /// Like [`Self::snapshot`], for a caller that has just received the lease thread's status.
    pub(super) fn snapshot_with(&self, failover: Arc<FailoverStatus>) -> Snapshot {
        // Each borrow blocks its sender, so none is held while another is taken.
        let config = self.config.borrow().clone();
        let raft = self.cluster.raft.status().borrow().clone();
        let mut view = self.cluster.raft.view().borrow().clone();
        let facts = self.cluster.gossip.facts().borrow().clone();

        let gossiped = facts.values().filter_map(|it| INHERITED.read(&it.values));
        let reports = gossiped.chain([&failover.director.inherited]);
        let inherited = lock(&self.serving_heirs).apply(reports, &mut view);

        Snapshot::new(
            self.cluster.node,
            config,
            &raft,
            view,
            MeshStatus::read(&self.cluster.mesh),
            facts,
            failover,
        )
        .with_power(self.power.status())
        .with_inherited(inherited)
    }

    fn collect_metrics(&self, snapshot: &Snapshot) -> LocalMetrics {
        LocalMetrics {
            ipvs_repairs: self.lvs.status().repaired,
            unplanned_moves: self.history.unplanned_moves(),
            disk: self.cluster.raft.disk_health(),
            reload_rejected: *self.reload_rejected.borrow(),
            check_durations: self
                .health
                .as_ref()
                .map(HealthChecker::durations)
                .unwrap_or_default(),
            failover: snapshot.failover.clone(),
        }
    }
}

/// The services and their real servers.
impl StatusCollector {
    /// Returns the service `name` with the real servers that `query` selects, if this node has it.
    pub fn service_page(&self, name: &str, query: &ServerQuery) -> Option<ServicePage> {
        let names = self.node_names();
        let mut page = match &self.health {
            Some(health) => health.service_page(name, query, &names),
            None => self
                .idle_monitor()
                .service_page(name, query, &names, &self.lvs.status().stats),
        }?;

        self.add_suspended_weights(&mut page.service);
        Some(page)
    }

    /// The health monitor receives only the override that takes effect.
    fn add_suspended_weights(&self, service: &mut ServiceStatus) {
        let state = self.cluster.state();
        for server in &mut service.servers {
            if server.admin_override.is_none() {
                continue;
            }

            let overrides = state.overrides_of(&service.name, server.address);
            if overrides.is_drained || overrides.is_disabled {
                server.suspended_weight = overrides.weight;
            }
        }
    }

    /// Yields each of `services` again, with all its real servers. A service that a reload has
    /// removed since is omitted.
    ///
    /// Each service is built on demand. A large table is therefore never in memory as a whole, and
    /// the health checks continue between two services.
    pub fn list_servers(&self, services: &[ServiceStatus]) -> impl Iterator<Item = ServiceStatus> {
        let names = self.node_names();
        let idle_monitor = LazyCell::new(|| self.idle_monitor());

        services.iter().filter_map(move |service| {
            let mut listing = match &self.health {
                Some(health) => health.service_listing(&service.name, &names),
                None => {
                    idle_monitor.service_listing(&service.name, &names, &self.lvs.status().stats)
                }
            }?;

            listing.state = service.state;
            self.add_suspended_weights(&mut listing);
            Some(listing)
        })
    }

    fn services(&self) -> Vec<ServiceStatus> {
        match &self.health {
            Some(health) => health.status(),
            None => self.idle_monitor().status(&self.lvs.status().stats),
        }
    }

    /// A health monitor in its initial state. A witness runs no checks, and lists the services
    /// from this instead.
    fn idle_monitor(&self) -> HealthMonitor {
        let config = self.effective_config(&self.cluster.state());
        HealthMonitor::new(lease_now(), self.cluster.node, config)
    }

    /// The configuration with the servers that the pools in `state` add and remove. A witness
    /// cannot verify their approvals, and so lists them all.
    pub fn effective_config(&self, state: &State) -> Arc<Config> {
        let config = self.config.borrow().clone();
        lock(&self.effective).get(&config, state)
    }

    fn node_names(&self) -> NodeNames {
        let state = self.cluster.state();
        state
            .members
            .iter()
            .map(|(node, member)| (*node, member.name.clone()))
            .collect()
    }
}

/// The problems of this node, its peers and the cluster.
impl StatusCollector {
    /// Finds the problems of this node that are also sent to its peers.
    pub(super) fn check_node(&self, snapshot: &Snapshot) -> ProblemSet {
        let mut problems = ProblemSet::default();
        local::check_connections(snapshot, &mut problems);
        local::check_disk(self.cluster.raft.disk_health(), &mut problems);
        local::check_power_fencing(snapshot, &mut problems);
        local::check_tie_breaker(snapshot, &mut problems);
        local::check_identity(snapshot, &self.identity, &mut problems);
        local::check_tokens(snapshot, hamesh_mesh::wall_now(), &mut problems);
        local::check_director(snapshot, &self.trackers, &mut problems);
        local::check_processes(snapshot, &self.trackers, &mut problems);
        local::check_scripts(snapshot, &self.script_failures.borrow(), &mut problems);
        local::check_bfd(&self.bfd.borrow(), &mut problems);
        local::check_resources(&self.resources.borrow(), &mut problems);

        let mut rejected = self.failover.rejected_routing();
        rejected.extend_from_slice(&self.rejected_static_routing.borrow());
        local::check_routing(snapshot, &rejected, &mut problems);

        let effective = self.effective_config(&snapshot.state);
        let lookup_problems = self.lookup_problems.borrow().clone();
        local::check_pools(snapshot, &effective, lookup_problems, &mut problems);

        let blocked = self.health.as_ref().and_then(HealthChecker::blocked_reason);
        problems.extend(blocked.map(catalogue::checks_blocked));

        local::check_clones(snapshot, self.cluster.mesh.recent_clones(), &mut problems);

        if let Some(kind) = forwarding_problem(&snapshot.config)
            && !self.lvs.is_disabled()
        {
            problems.add(kind);
        }

        let LocalStatus {
            edited_file,
            behind,
        } = self.rollout.borrow().clone();
        problems.extend(match edited_file {
            Some(EditedFile::NotReloaded(edit)) if edit.changes_lease => {
                Some(catalogue::lease_edited(&edit.path))
            }
            _ if *self.reload_rejected.borrow() => Some(catalogue::reload_rejected()),
            Some(EditedFile::NotReloaded(edit)) => Some(catalogue::not_reloaded(&edit.path)),
            Some(EditedFile::Ignored(path)) => Some(catalogue::edit_ignored(&path)),
            None => None,
        });
        problems.extend(behind.map(catalogue::revision_behind));

        if *self.upgrade_refused.borrow() {
            problems.add(catalogue::upgrade_refused());
        }
        if !privsep::is_supervisor_responsive() {
            problems.add(catalogue::supervisor_unresponsive());
        }

        let ipvs = self.lvs.status();
        problems.extend(ipvs.service_error.as_deref().map(catalogue::ipvs));
        problems.extend(ipvs.settings_error.as_deref().map(catalogue::ipvs));

        for finding in self.host_findings.borrow().iter() {
            problems.add(catalogue::host_finding(finding));
        }

        problems
    }

    /// The problems of the cluster and of all reachable nodes, the most urgent first.
    fn collect_problems(&self, snapshot: &Snapshot, services: &[ServiceStatus]) -> Vec<Problem> {
        let mut problems = self.collect_own_problems(snapshot);
        self.add_peer_problems(snapshot, &mut problems);

        let mut failed_checks = ProblemSet::default();
        cluster::check_clients(snapshot, snapshot.vip_names(), &mut failed_checks);
        problems.extend(failed_checks.problems(None));

        let standings = Standings::new(snapshot, &problems);
        let mut cluster_wide = ProblemSet::default();
        cluster::check_cluster(snapshot, &mut cluster_wide);
        cluster::check_vips(snapshot, &standings, &problems, &mut cluster_wide);
        if let Some(racks) = RackLosses::find(snapshot, &standings, &problems) {
            racks.add_problems(&mut cluster_wide);
        }
        cluster::check_services(snapshot, services, &mut cluster_wide);
        problems.extend(cluster_wide.problems(None));

        causes::arrange(snapshot, &self.identity.record.name, &mut problems);
        problems
    }

    /// Finds all problems of this node, including those that its peers do not receive.
    fn collect_own_problems(&self, snapshot: &Snapshot) -> Vec<Problem> {
        let mut problems = self.check_node(snapshot);

        // The following are usually constant and equal on all nodes, so they are not sent to peers.
        if let Some(GateStatus::Enabled {
            persistent,
            fences_packet_sockets,
        }) = snapshot.failover.gate
        {
            if !persistent {
                problems.add(catalogue::gate_flushable());
            }
            if !fences_packet_sockets {
                problems.add(catalogue::announcements_not_gated());
            }
        }
        if self.lvs.is_disabled() {
            problems.add(catalogue::ipvs_disabled());
        }
        for warning in &snapshot.config.warnings {
            // The host findings have the others.
            if !Assessor::Status.tests(warning.code()) {
                problems.add(catalogue::config_warning(warning));
            }
        }

        problems
            .problems(Some(&self.identity.record.name))
            .collect()
    }

    /// Adds the problems that the reachable peers have sent.
    fn add_peer_problems(&self, snapshot: &Snapshot, problems: &mut Vec<Problem>) {
        for peer in &snapshot.reachable {
            if *peer == snapshot.local {
                continue;
            }

            for mut problem in self.history.problems_of(*peer) {
                if problem.code.has(ProblemTrait::ConcernsOnlySender) {
                    problem.severity = problem.severity.min(Severity::Warning);
                }
                problems.push(problem);
            }
        }
    }
}

/// The effect of the next failure on a VIP.
enum Outlook {
    Survived,
    /// The VIP may stay up, but hamesh has reason to doubt that clients would be served.
    Doubtful,
    /// The failure of one of these nodes takes it down.
    DependsOn(BTreeSet<NodeId>),
    /// The loss of one of these racks takes it down.
    DependsOnRacks(Vec<String>),
}

/// Builds the entries of the cluster, the nodes and the VIPs.
struct StatusBuilder<'a> {
    collector: &'a StatusCollector,
    snapshot: &'a Snapshot,
    standings: Standings<'a>,
    redundancy: Redundancy,
    /// See [`Redundancy::if_tested`].
    redundancy_if_tested: Option<Redundancy>,
    racks: Option<RackLosses<'a>>,
    problems: &'a [Problem],
    problems_by_vip: BTreeMap<&'a str, Vec<&'a Problem>>,
}

impl<'a> StatusBuilder<'a> {
    fn new(
        collector: &'a StatusCollector,
        snapshot: &'a Snapshot,
        problems: &'a [Problem],
    ) -> Self {
        let mut problems_by_vip = BTreeMap::<_, Vec<_>>::new();
        for problem in problems {
            for vip in &problem.vips {
                problems_by_vip
                    .entry(vip.as_str())
                    .or_default()
                    .push(problem);
            }
        }

        let standings = Standings::new(snapshot, problems);
        Self {
            collector,
            snapshot,
            racks: RackLosses::find(snapshot, &standings, problems),
            standings,
            redundancy: Redundancy::new(snapshot, problems),
            redundancy_if_tested: Redundancy::if_tested(snapshot, problems),
            problems,
            problems_by_vip,
        }
    }

    fn cluster(&self) -> ClusterStatus {
        let snapshot = self.snapshot;
        let record = &self.collector.identity.record;
        let level = snapshot.state.format_level();

        let quorum_obstacle = snapshot.quorum_obstacle();
        let single_points = match quorum_obstacle {
            None => self.redundancy.single_points_of_quorum(),
            Some(_) => BTreeSet::new(),
        };
        let quorum_problem = if quorum_obstacle.is_some() || !single_points.is_empty() {
            conclusions::find_quorum_problem(snapshot, self.problems)
        } else {
            None
        };
        let critical_racks = self.racks.as_ref().map(RackLosses::critical_racks);

        ClusterStatus {
            name: record.cluster_name.clone(),
            id: record.cluster.to_string(),
            epoch: record.current_epoch(&snapshot.state).counter,
            quorum: snapshot.has_quorum(),
            quorum_obstacle,
            failure_margin: snapshot.failure_margin(),
            single_points_of_failure: snapshot.node_names(&single_points),
            survives_rack_loss: critical_racks.as_ref().map(Vec::is_empty),
            critical_racks: critical_racks.unwrap_or_default(),
            quorum_problem: quorum_problem.cloned(),
            guarantee: snapshot.guarantee(),
            pair: snapshot.pair_state(),
            tie_breaker: snapshot.state.tie_breaker,
            leader: snapshot.leader.map(|node| snapshot.state.node_name(node)),
            term: snapshot.term,
            applied: snapshot.applied,
            formats: ClusterFormats {
                level,
                log: LOG.version_at(level),
                lease_record: RECORD.version_at(level),
            },
        }
    }

    fn nodes(&self) -> Vec<NodeStatus> {
        let members = self.snapshot.state.members.iter();
        let mut nodes: Vec<_> = members.map(|(id, member)| self.node(*id, member)).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        nodes
    }

    fn node(&self, id: NodeId, member: &Member) -> NodeStatus {
        let snapshot = self.snapshot;
        let reachable = snapshot.reachable.contains(&id);

        let facts = snapshot
            .facts
            .get(&id)
            .map(|facts| facts.values.clone())
            .unwrap_or_default();
        let interfaces = LINK_STATES
            .read_all(&facts)
            .map(|(instance, link)| describe_interface(instance, link));
        let faults = self
            .problems
            .iter()
            .filter(|problem| problem.is_failure() && problem.node.as_ref() == Some(&member.name));
        let first_link = member.address.first();
        let links = snapshot.links.get(&id).into_iter().flatten();

        NodeStatus {
            name: member.name.clone(),
            id: id.0,
            state: conclusions::node_state(snapshot, id, self.problems),
            role: member.role,
            rack: member.rack.clone(),
            rack_kind: RackKind::of(&member.rack),
            address: if id == snapshot.local {
                first_link.listen
            } else {
                self.collector.cluster.mesh.address_of(first_link)
            },
            links: links
                .map(|link| LinkStatus {
                    address: link.address.to_string(),
                    up: link.up,
                })
                .collect(),
            reachable,
            lease_port_reachable: reachable
                && (id == snapshot.local || snapshot.failover.lease_peers.contains(&id)),
            lagging: snapshot.lagging.contains(&id),
            voter: snapshot.voters.contains(&id),
            drained: member.drained,
            reason: self.unavailability_reason(id),
            blocked_by: conclusions::find_firewall(snapshot, id)
                .map(|node| snapshot.state.node_name(node)),
            denies_membership: !reachable && snapshot.denies_membership(id),
            drain_risk: None,
            version: VERSION.read(&facts).cloned(),
            formats: snapshot.levels.get(&id).map(|levels| NodeFormats {
                oldest_level: levels.oldest,
                newest_level: levels.newest,
                wire: WIRE.version_at(levels.newest.min(LEVELS.newest)),
            }),
            interfaces: interfaces.collect(),
            faults: faults.map(|problem| problem.message.clone()).collect(),
            incarnation: member.incarnation,
        }
    }

    /// Why the member `id` is unreachable, or else why it is not a voter.
    fn unavailability_reason(&self, id: NodeId) -> Option<String> {
        let snapshot = self.snapshot;
        if !snapshot.reachable.contains(&id) {
            snapshot.last_error(id).map(ToString::to_string)
        } else if !snapshot.voters.contains(&id) {
            Some(voters::learner_reason(&snapshot.state, &snapshot.voters))
        } else {
            None
        }
    }

    /// Builds the entry of the VIP `name`.
    ///
    /// A sync group has no entry of its own. Its lease is shown with each of its instances.
    fn vip(&self, name: &'a str) -> VipStatus {
        let snapshot = self.snapshot;
        let state = &snapshot.state;
        let mode = snapshot.mode_of(name);
        let sync = snapshot.sync_group_of(name);

        // An anycast VIP has one group for each node. Any other VIP has a single group.
        let groups: BTreeSet<_> = state
            .members
            .keys()
            .map(|node| snapshot.group_on(name, *node))
            .collect();
        let mut candidates: Vec<_> = groups
            .iter()
            .flat_map(|group| self.candidates(group))
            .collect();
        candidates.sort_by_key(|candidate| Reverse(candidate.priority));

        let director = &snapshot.failover.director;
        let local = director.instances.get(name);
        let group = state.groups.get(&*snapshot.group_of(name));
        let grant = group.and_then(|group| group.holder.as_ref());
        let is_holder = grant.is_some_and(|grant| Some(grant.sid) == director.session);
        let lease_remaining = if is_holder {
            director.lease_remaining
        } else {
            None
        };

        let definition = self.definition(name, grant, &groups);
        let vrid = match &definition {
            Some(definition) if mode == VipMode::Vrrp => Some(definition.vrid),
            _ => None,
        };

        let holder_ids = snapshot.holders(name);
        let holders = snapshot.node_names(&holder_ids);
        let (holder, announced_by) = match mode {
            VipMode::Vrrp => (holders.first().cloned(), Vec::new()),
            VipMode::Routed => (holders.first().cloned(), holders),
            VipMode::Anycast => (None, holders),
        };

        let external_master = conclusions::find_external_master(snapshot, name);
        let has_holder_or_master = !holder_ids.is_empty() || external_master.is_some();
        let served = self.is_served(name, has_holder_or_master);

        let heir = group.and_then(|group| group.successor_as(Succession::Heir));
        let mut ranking = self.standings.rank(name);
        ranking.retain(RankedMember::is_standby);
        let standbys: Vec<_> = ranking.iter().map(|member| member.id).collect();
        let (other_role, targets) = ranking.iter().partition(|member| member.has_other_role());
        let names = |members: Vec<&RankedMember<'_>>| {
            members
                .iter()
                .map(|member| member.name.to_owned())
                .collect()
        };

        let health = self.vip_health(name);
        let has_outlook = snapshot.quorum_obstacle().is_none()
            && !holder_ids.is_empty()
            && health != Health::Critical;
        let outlook = has_outlook.then(|| self.outlook(name, &holder_ids, &standbys));

        VipStatus {
            name: name.to_owned(),
            mode,
            sync: sync.map(str::to_owned),
            state: local.map_or(VipState::NotConfigured, |local| {
                VipState::Running(local.vrrp.state.kind())
            }),
            holder,
            announced_by,
            external_master,
            served,
            availability: verdicts::availability(snapshot, served, self.problems_of(name)),
            clients: ClientTests::of(snapshot, name).status(),
            last_seen: if served == Some(true) {
                None
            } else {
                self.last_seen(name)
            },
            pinned: group
                .and_then(|group| group.pinned)
                .map(|node| state.node_name(node)),
            token: grant.map(|grant| grant.token.0),
            session: grant.map(|grant| grant.sid.0),
            lease_remaining_ms: lease_remaining.map(|remaining| remaining.as_millis()),
            gate: gate_state(snapshot.failover.gate, local),
            addresses: definition
                .iter()
                .flat_map(|definition| definition.addresses.iter().copied())
                .collect(),
            vrid,
            track: self.collector.trackers.status(name),
            resources: match self.collector.resources.borrow().get(name) {
                Some(status) => status.resources.clone(),
                None => Vec::new(),
            },
            candidates,
            health,
            standbys: names(targets),
            other_role: names(other_role),
            directors: conclusions::list_directors(snapshot, name),
            heir: heir.map(|heir| state.session_owner(heir.sid)),
            survives_next_failure: outlook.as_ref().map(|it| matches!(it, Outlook::Survived)),
            single_points_of_failure: match &outlook {
                Some(Outlook::DependsOn(nodes)) => snapshot.node_names(nodes),
                Some(_) | None => Vec::new(),
            },
            critical_racks: match outlook {
                Some(Outlook::DependsOnRacks(racks)) => racks,
                Some(_) | None => Vec::new(),
            },
            faults: self.faults(name),
            since: groups
                .iter()
                .filter_map(|group| self.last_change(group, state.holder(group)))
                .max(),
        }
    }

    fn outlook(&self, vip: &str, holders: &[NodeId], standbys: &[NodeId]) -> Outlook {
        let successors = self.standings.prompt_successors(vip, standbys);
        let single_points = self
            .redundancy
            .single_points_of_failure(holders, &successors);
        let racks = self
            .racks
            .as_ref()
            .map(|racks| racks.critical_for(vip))
            .unwrap_or_default();

        let relies_on_keepalived =
            self.snapshot.is_first_migrated() && self.snapshot.mode_of(vip) == VipMode::Vrrp;
        let lacks_only_test = !single_points.is_empty()
            && self.redundancy_if_tested.as_ref().is_some_and(|tested| {
                tested
                    .single_points_of_failure(holders, &successors)
                    .is_empty()
            });

        if relies_on_keepalived || lacks_only_test {
            Outlook::Doubtful
        } else if !single_points.is_empty() {
            Outlook::DependsOn(single_points)
        } else if !racks.is_empty() {
            Outlook::DependsOnRacks(racks)
        } else if self.standings.is_doubtful(vip, holders, &successors) {
            Outlook::Doubtful
        } else {
            Outlook::Survived
        }
    }

    /// See [`VipStatus::served`].
    fn is_served(&self, vip: &str, has_holder_or_master: bool) -> Option<bool> {
        if !self.snapshot.has_quorum() {
            return conclusions::is_evidently_down(self.snapshot, vip).then_some(false);
        }

        let is_down = self
            .problems_of(vip)
            .any(|problem| problem.code == ProblemCode::NoHolder);
        if is_down || !has_holder_or_master {
            return Some(false);
        }

        self.snapshot.has_running_holder(vip).map(|_| true)
    }

    /// See [`VipStatus::last_seen`].
    fn last_seen(&self, vip: &str) -> Option<Timestamp> {
        let group = self.snapshot.group_of(vip);
        let evidence = find_evidence(self.snapshot, &group, lease_now(), Timestamp::now())?;
        evidence.last_sign().or(self.collector.last_quorum)
    }

    fn vip_health(&self, vip: &str) -> Health {
        let health = Health::of(self.problems_of(vip));
        if self.snapshot.has_quorum() && self.redundancy.lacks_failover() {
            health.max(Health::Degraded)
        } else if self.snapshot.has_quorum() {
            health
        } else if let Some(TakeoverObstacle::PeerServing { .. }) = self.snapshot.takeover_obstacle()
        {
            health.max(Health::Degraded)
        } else {
            Health::Critical
        }
    }

    /// The addresses and the VRID of `vip` according to a holder, or else the local configuration.
    ///
    /// The `grant` of the local node's group takes precedence over those of the other `groups`.
    fn definition(
        &self,
        vip: &str,
        grant: Option<&Grant>,
        groups: &BTreeSet<Cow<'_, str>>,
    ) -> Option<GroupDefinition> {
        let snapshot = self.snapshot;
        let any_grant = || groups.iter().find_map(|group| snapshot.state.holder(group));

        // The grant of a sync group also lists the addresses of its other instances.
        if snapshot.sync_group_of(vip).is_none()
            && let Some(grant) = grant.or_else(any_grant)
        {
            return Some(grant.definition.clone());
        }

        let config = snapshot.config.instances.get(vip);
        config.map(InstanceConfig::definition)
    }

    fn problems_of(&self, vip: &str) -> impl Iterator<Item = &'a Problem> {
        self.problems_by_vip.get(vip).into_iter().flatten().copied()
    }

    /// Lists the nodes on which `vip` is in FAULT, with each reason.
    fn faults(&self, vip: &str) -> Vec<FaultStatus> {
        let mut faults = Vec::new();
        for problem in self.problems_of(vip) {
            if problem.is_failure()
                && let Some(node) = &problem.node
            {
                faults.push(FaultStatus {
                    node: node.clone(),
                    reason: problem.message.clone(),
                });
            }
        }
        faults
    }

    /// Lists the nodes that have applied for the lease of `group`.
    fn candidates(&self, group: &str) -> Vec<CandidateStatus> {
        let snapshot = self.snapshot;
        let state = &snapshot.state;
        let candidates = state
            .groups
            .get(group)
            .into_iter()
            .flat_map(|group| &group.candidates);

        let statuses = candidates.map(|(sid, candidate)| {
            let key = state
                .sessions
                .get(sid)
                .map(|session| (group.to_owned(), session.node));
            let losses = key
                .and_then(|key| snapshot.failover.losses.get(&key).copied())
                .unwrap_or_default();

            CandidateStatus {
                node: state.session_owner(*sid),
                priority: candidate.priority,
                ineligible_reason: snapshot
                    .ineligible_reason(group, *sid)
                    .map(|reason| reason.to_string()),
                losses: losses.count,
                hold_down_ms: losses.hold_down.as_millis(),
            }
        });

        statuses.collect()
    }

    /// The time of the transfer that led to `grant`, or that left `group` without one.
    fn last_change(&self, group: &str, grant: Option<&Grant>) -> Option<Timestamp> {
        let event = self.collector.history.last_transfer(group)?;
        let transfer = event.transfer.as_ref()?;

        // The history can lag behind the replicated state.
        let is_current = match grant {
            Some(grant) => transfer.to.is_some() && transfer.token == grant.token.0,
            None => transfer.to.is_none(),
        };
        is_current.then_some(event.time)
    }
}

/// The state of this node's `gate` for one `instance`. Either is `None` if the node lacks it.
fn gate_state(gate: Option<GateStatus>, instance: Option<&InstanceStatus>) -> GateState {
    let Some(gate) = gate else {
        return GateState::NotConfigured;
    };
    let Some(instance) = instance else {
        return GateState::NotConfigured;
    };

    if matches!(gate, GateStatus::Disabled) {
        GateState::Off
    } else if instance.gate_open {
        GateState::Open
    } else {
        GateState::Closed
    }
}

/// Formats a node's interface for one instance, such as `eth0 up 192.0.2.1 (web)`.
fn describe_interface(instance: &str, link: &PeerLinkState) -> String {
    let state = if link.up { "up" } else { "FAULT" };
    let address = link
        .address
        .map_or_else(|| "no address".to_owned(), |address| address.to_string());
    format!("{} {state} {address} ({instance})", link.interface)
}
