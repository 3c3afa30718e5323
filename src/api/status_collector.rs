//! Builds the [`Status`] from the state of the daemon's components.

use super::host_check::Finding;
use super::status::{CandidateStatus, ClusterStatus, GateState, LocalMetrics, NodeStatus, Status, VipState, VipStatus};
use super::warning::{InstanceWarning, Warning, forwarding_warnings};
use crate::bfd::SessionStatus;
use crate::cluster::facts::{RAFT_ERROR_KEY, VERSION_KEY, config_drift};
use crate::config::{Config, InstanceConfig};
use crate::director::{InstanceStatus, InterfaceStatus, PeerLinkState, PeerLinks};
use crate::failover::{Failover, FailoverStatus, GateStatus};
use crate::health::{HealthChecker, HealthMonitor, ServiceStatus};
use crate::lvs::Lvs;
use crate::mesh::pki::authority::expires_at;
use crate::mesh::pki::identity::Identity;
use crate::mesh::transport::{Mesh, PeerConnectivity, lease_address};
use crate::mesh::wall_now;
use crate::track::TrackHandle;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::LanReachability;
use hamesh_gossip::{NodeFacts, live_facts};
use hamesh_raft::command::{NodeId, SessionId};
use hamesh_raft::state::{CommandError, Member, State};
use hamesh_raft::{ClusterView, Raft, voters};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a packet from an external host is reported.
const PACKET_WARNING_DURATION: Duration = Duration::from_secs(10);
const CERTIFICATE_WARNING_PERIOD: Duration = Duration::from_hours(30 * 24);
/// Leaves time to migrate to a new cluster.
const CA_WARNING_PERIOD: Duration = Duration::from_hours(365 * 24);

pub struct StatusCollector {
    pub identity: Arc<Identity>,
    pub config: watch::Receiver<Arc<Config>>,
    pub raft: Raft,
    pub mesh: Mesh,
    pub facts: watch::Receiver<BTreeMap<NodeId, NodeFacts>>,
    pub failover: Failover,
    pub lvs: Lvs,
    /// `None` on a witness.
    pub health: Option<HealthChecker>,
    pub trackers: TrackHandle,
    pub bfd: watch::Receiver<Vec<SessionStatus>>,
    pub host_findings: watch::Receiver<BTreeSet<Finding>>,
}

impl StatusCollector {
    /// With many real servers, this occupies the calling thread for a long time.
    pub async fn collect(&self) -> Status {
        let failover = self.failover.status().await;
        let config = self.config.borrow().clone();
        let raft = self.raft.status().borrow().clone();
        let ClusterView { state, applied, effective, .. } = self.raft.view().borrow().clone();
        let connectivity = self.mesh.connectivity().borrow().clone();
        let facts = self.facts.borrow().clone();
        let bfd = self.bfd.borrow().clone();
        let record = &self.identity.record;

        let mut reachable = PeerConnectivity::connected_peers(&connectivity);
        reachable.insert(record.id);
        let leader = raft.leader.filter(|leader| reachable.contains(leader));
        reachable.retain(|node| state.members.contains_key(node));
        // A node that is cut off only from the leader still renews its lease with the other voters.
        let has_lease = failover.director.lease_remaining.is_some_and(|remaining| !remaining.is_zero());
        let quorum = (leader.is_some() || has_lease) && effective.is_quorum(&reachable);

        let metrics = LocalMetrics {
            node_certificate_expiry: expires_at(&self.identity.certificate.get()).unwrap_or_default(),
            ca_certificate_expiry: expires_at(&self.identity.ca).unwrap_or_default(),
            ipvs_repairs: self.lvs.status().repaired,
            failover: failover.clone(),
        };
        let voters = effective.voters();
        let peer_links = PeerLinks::from_gossip(live_facts(&facts).iter().map(|(node, values)| (*node, &**values)));
        let builder = StatusBuilder {
            sources: self,
            config,
            state,
            voters,
            reachable,
            connectivity,
            facts,
            peer_links,
            failover,
        };
        let warnings = [
            builder.cluster_warnings(quorum),
            builder.identity_warnings(&metrics),
            builder.group_warnings(),
            builder.lan_warnings(),
            builder.local_warnings(),
        ];
        Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: record.name.clone(),
            guard: builder.config.node.guard,
            cluster: ClusterStatus {
                name: record.cluster_name.clone(),
                id: record.cluster.to_string(),
                epoch: record.epoch.counter,
                quorum,
                leader: leader.map(|node| builder.state.node_name(node)),
                term: raft.term,
                applied,
            },
            nodes: builder.state.members.iter().map(|(id, member)| builder.node(*id, member)).collect(),
            vips: builder.vips(),
            services: builder.services(),
            bfd,
            warnings: warnings.into_iter().flatten().collect(),
            metrics,
        }
    }
}

/// Holds one copy of each input that several parts of the status use, so that those parts agree.
struct StatusBuilder<'a> {
    sources: &'a StatusCollector,
    config: Arc<Config>,
    state: Arc<State>,
    voters: BTreeSet<NodeId>,
    /// Includes the local node.
    reachable: BTreeSet<NodeId>,
    connectivity: BTreeMap<NodeId, PeerConnectivity>,
    facts: BTreeMap<NodeId, NodeFacts>,
    peer_links: PeerLinks,
    failover: Arc<FailoverStatus>,
}

impl StatusBuilder<'_> {
    fn node_names<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
        nodes.into_iter().map(|node| self.state.node_name(*node)).collect()
    }

    fn node(&self, id: NodeId, member: &Member) -> NodeStatus {
        let (reachable, voter) = (self.reachable.contains(&id), self.voters.contains(&id));
        let error = self.connectivity.get(&id).filter(|_| !reachable).and_then(|peer| peer.last_error.clone());
        let facts = self.facts.get(&id).map(|facts| facts.values.clone()).unwrap_or_default();
        let interfaces = facts.iter().filter_map(|(key, value)| {
            let instance = key.strip_prefix(PeerLinkState::KEY_PREFIX)?;
            let link: PeerLinkState = serde_json::from_str(value).ok()?;
            let address = link.address.map_or_else(|| "no address".to_owned(), |address| address.to_string());
            Some(format!("{} {} {address} ({instance})", link.interface, if link.up { "up" } else { "down" }))
        });
        NodeStatus {
            name: member.name.clone(),
            id: id.0,
            role: member.role,
            rack: member.rack.clone(),
            address: member.address,
            reachable,
            lease_port_reachable: reachable
                && (id == self.sources.identity.record.id || self.failover.lease_peers.contains(&id)),
            voter,
            drained: member.drained,
            reason: error.or_else(|| (!voter).then(|| voters::learner_reason(&self.state, &self.voters))),
            version: facts.get(VERSION_KEY).cloned(),
            interfaces: interfaces.collect(),
            incarnation: member.incarnation,
        }
    }

    /// A sync group has no entry of its own. Its lease is shown with each of its instances.
    fn vips(&self) -> Vec<VipStatus> {
        let groups = self.state.groups.keys().filter(|group| !self.config.sync_groups.contains_key(*group));
        let names: BTreeSet<&String> = groups.chain(self.config.instances.keys()).collect();
        let held = self.state.held_addresses();
        let ineligible_reason =
            |group: &str, sid| self.state.ineligible_reason_with(group, sid, |address| held.get(&address).copied());
        names.into_iter().map(|name| self.vip(name, ineligible_reason)).collect()
    }

    fn vip(&self, name: &str, ineligible_reason: impl Fn(&str, SessionId) -> Option<CommandError>) -> VipStatus {
        let group_name = self.config.group_of(name);
        let group = self.state.groups.get(group_name).cloned().unwrap_or_default();
        let mut candidates = Vec::from_iter(group.candidates.iter().map(|(sid, candidate)| {
            let key = self.state.sessions.get(sid).map(|session| (group_name.to_owned(), session.node));
            let (losses, hold_down) = key.and_then(|key| self.failover.losses.get(&key).copied()).unwrap_or_default();
            CandidateStatus {
                node: self.state.session_owner(*sid),
                priority: candidate.priority,
                ineligible_reason: ineligible_reason(group_name, *sid).map(|reason| reason.to_string()),
                losses,
                hold_down_ms: hold_down.as_millis(),
            }
        }));
        candidates.sort_by_key(|candidate| Reverse(candidate.priority));

        let director = &self.failover.director;
        let (config, local) = (self.config.instances.get(name), director.instances.get(name));
        let sync = config.and_then(|config| config.sync_group.clone());
        let grant = group.holder.as_ref();
        let is_holder = grant.is_some_and(|grant| Some(grant.sid) == director.session);
        // The grant of a sync group also lists the addresses of its other instances.
        let granted = grant.filter(|_| sync.is_none()).map(|grant| grant.definition.clone());
        let definition = granted.or_else(|| config.map(InstanceConfig::definition));
        VipStatus {
            name: name.to_owned(),
            sync,
            state: local.map_or(VipState::NotConfigured, |local| VipState::Running(local.vrrp.state.kind())),
            holder: grant.map(|grant| self.state.session_owner(grant.sid)),
            external_master: local.and_then(|local| local.vrrp.state.followed_master()),
            pinned: group.pinned.map(|node| self.state.node_name(node)),
            token: grant.map(|grant| grant.token.as_u64()),
            session: grant.map(|grant| grant.sid.0),
            lease_remaining_ms: director.lease_remaining.filter(|_| is_holder).map(|remaining| remaining.as_millis()),
            gate: match self.failover.gate.zip(local) {
                None => GateState::NotConfigured,
                Some((GateStatus::Disabled, _)) => GateState::Off,
                Some((_, local)) if local.gate_open => GateState::Open,
                Some(_) => GateState::Closed,
            },
            unfenced: local.is_some_and(|local| local.unfenced),
            addresses: definition.iter().flat_map(|definition| definition.addresses.iter().copied()).collect(),
            vrid: definition.map(|definition| definition.vrid),
            track: self.sources.trackers.status(name),
            candidates,
        }
    }

    fn services(&self) -> Vec<ServiceStatus> {
        let StatusCollector { health, identity, lvs, .. } = self.sources;
        let names = self.state.members.iter().map(|(node, member)| (*node, member.name.clone())).collect();
        match health {
            Some(health) => health.status(&names),
            // A witness runs no checks, so it lists the services in their initial state.
            None => {
                HealthMonitor::new(LeaseInstant::now(), identity.record.id, self.config.health, &self.config.services)
                    .status(&names, &lvs.status().stats)
            }
        }
    }

    fn cluster_warnings(&self, quorum: bool) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for (node, facts) in &self.facts {
            if let Some(cause) = facts.values.get(RAFT_ERROR_KEY) {
                warnings.push(Warning::RaftStopped { node: self.state.node_name(*node), cause: cause.clone() });
            }
        }
        for (node, address) in self.sources.mesh.recent_clones() {
            warnings.push(Warning::CloneRefused { node: self.state.node_name(node), address });
        }
        let unreachable = self.node_names(self.voters.difference(&self.reachable));
        match (quorum, unreachable.is_empty()) {
            (false, true) => warnings.push(Warning::NoLeader),
            (false, false) => warnings.push(Warning::NoQuorum { voters: self.voters.len(), unreachable }),
            (true, false) => warnings.push(Warning::VotersUnreachable(unreachable)),
            (true, true) => {}
        }
        let mut blocked = &self.reachable - &self.failover.lease_peers;
        blocked.remove(&self.sources.identity.record.id);
        if !blocked.is_empty() {
            let port = lease_address(self.config.node.listen).port();
            warnings.push(Warning::LeasePortBlocked { nodes: self.node_names(&blocked), port });
        }
        warnings.extend((self.voters.len() < 3).then_some(Warning::TooFewVoters));
        let drained = self.state.members.values().filter(|member| member.drained);
        warnings.extend(drained.map(|member| Warning::Drained(member.name.clone())));
        for (setting, values) in config_drift(&self.facts) {
            let nodes_by_value = values.into_iter().map(|(value, nodes)| (value, self.node_names(&nodes))).collect();
            warnings.push(Warning::ConfigDrift { setting, nodes_by_value });
        }
        warnings
    }

    fn identity_warnings(&self, metrics: &LocalMetrics) -> Vec<Warning> {
        let (now, record) = (wall_now(), &self.sources.identity.record);
        let mut warnings = Vec::new();
        if metrics.node_certificate_expiry < now {
            warnings.push(Warning::CertificateExpired(metrics.node_certificate_expiry));
        } else if metrics.node_certificate_expiry < now + CERTIFICATE_WARNING_PERIOD {
            warnings.push(Warning::CertificateExpiring(metrics.node_certificate_expiry));
        }
        if metrics.ca_certificate_expiry < now + CA_WARNING_PERIOD {
            warnings.push(Warning::CaExpiring(metrics.ca_certificate_expiry));
        }
        if let Some(member) = self.state.members.get(&record.id).filter(|member| member.role != self.config.node.role) {
            warnings.push(Warning::RoleMismatch(member.role));
        }
        if self.state.cluster.as_ref().is_some_and(|cluster| cluster.epoch != record.epoch) {
            warnings.push(Warning::EpochMismatch);
        }
        warnings
    }

    fn group_warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for (name, group) in &self.state.groups {
            let section = if self.config.sync_groups.contains_key(name) {
                format!("sync.{name}")
            } else if self.config.instances.contains_key(name) {
                format!("vip.{name}")
            } else {
                format!("group {name} (not configured on this node)")
            };
            let Some(grant) = &group.holder else {
                warnings.push(Warning::NoHolder { section });
                continue;
            };
            let mismatched = group.candidates.iter().filter(|(_, candidate)| candidate.definition != grant.definition);
            warnings.extend(mismatched.map(|(sid, candidate)| Warning::DefinitionMismatch {
                section: section.clone(),
                node: self.state.session_owner(*sid),
                candidate: candidate.definition.clone(),
                holder: grant.definition.clone(),
            }));
        }
        let held = self.state.held_addresses();
        for (name, instance) in &self.config.instances {
            let mismatch = instance.definition().addresses.into_iter().find_map(|address| {
                let remote = held.get(&address).filter(|group| self.config.instances_of(group).is_empty())?;
                let holder = self.state.session_owner(self.state.holder(remote)?.sid);
                Some(Warning::NameMismatch { local: name.clone(), remote: (*remote).clone(), holder, address })
            });
            warnings.extend(mismatch);
        }
        warnings
    }

    /// One warning per holder, standby and interface, however many VIPs are affected.
    fn lan_warnings(&self) -> Vec<Warning> {
        let mut affected: BTreeMap<_, Vec<&String>> = BTreeMap::new();
        for (vip, links) in &self.peer_links.groups {
            for (standby, link) in links.iter().filter(|(_, link)| link.up) {
                let isolated = match link.reachability {
                    LanReachability::Isolated => true,
                    LanReachability::SomeHosts | LanReachability::Majority => false,
                    LanReachability::Unknown | LanReachability::AdvertsOnly | LanReachability::Holder => continue,
                };
                let holder = self.state.holder_node(link.lease.as_ref().unwrap_or(vip));
                if let Some(holder) = holder.filter(|holder| holder != standby) {
                    affected.entry((holder, *standby, &link.interface, isolated)).or_default().push(vip);
                }
            }
        }
        let mut warnings = Vec::new();
        for ((holder, standby, interface, isolated), vips) in affected {
            warnings.push(Warning::HolderUnreachable {
                vip: vips[0].clone(),
                other_vips: vips.len() - 1,
                holder: self.state.node_name(holder),
                standby: self.state.node_name(standby),
                interface: interface.clone(),
                isolated,
            });
        }
        warnings
    }

    fn local_warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::from_iter(self.failover.director.warnings.iter().cloned().map(Warning::Director));
        for (name, instance) in &self.failover.director.instances {
            let problems = self.instance_warnings(name, instance);
            warnings.extend(problems.into_iter().map(|problem| Warning::Instance(name.clone(), problem)));
        }
        match self.failover.gate {
            Some(GateStatus::Enabled { persistent, fences_packet_sockets }) => {
                warnings.extend((!persistent).then_some(Warning::GateFlushable));
                warnings.extend((!fences_packet_sockets).then_some(Warning::AnnouncementsNotGated));
            }
            Some(GateStatus::Disabled) => warnings.push(Warning::GateDisabled),
            None => {}
        }
        let ipvs = self.sources.lvs.status();
        warnings.extend(self.sources.lvs.is_disabled().then_some(Warning::IpvsDisabled));
        warnings.extend(ipvs.service_error.into_iter().chain(ipvs.settings_error).map(Warning::Ipvs));
        warnings.extend(self.config.warnings.iter().cloned().map(Warning::Config));
        warnings.extend(forwarding_warnings(&self.config));
        warnings.extend(self.sources.host_findings.borrow().iter().cloned().map(Warning::Host));
        warnings
    }

    fn instance_warnings(&self, name: &str, instance: &InstanceStatus) -> Vec<InstanceWarning> {
        let now = LeaseInstant::now();
        let mut warnings = Vec::from_iter(instance.unfenced.then_some(InstanceWarning::Unfenced));
        if let Some(config) = self.config.instances.get(name) {
            let name = config.interface.clone();
            match instance.interface {
                InterfaceStatus::Up => {}
                InterfaceStatus::Down => warnings.push(InstanceWarning::InterfaceDown { name, family: config.family }),
                InterfaceStatus::Absent => warnings.push(InstanceWarning::InterfaceMissing(name)),
            }
        }
        warnings.extend(instance.unavailable_interfaces.iter().cloned().map(InstanceWarning::SecondaryInterfaceDown));
        let trackers = self.sources.trackers.status(name).into_iter();
        warnings.extend(trackers.filter(|track| track.fault || track.priority_delta < 0).map(InstanceWarning::Tracker));
        if instance.failed_removals > 0 {
            warnings.push(InstanceWarning::RemovalFailed(instance.failed_removals));
        }
        for (sender, reason) in instance.recent_discards.within(now, PACKET_WARNING_DURATION) {
            warnings.push(InstanceWarning::AdvertsDiscarded { sender, reason: *reason });
        }
        // A member's packets count as external until gossip has delivered its addresses.
        let members = || self.peer_links.groups.get(name).into_iter().flat_map(BTreeMap::values);
        if let Some(conflict) = instance.conflict
            && members().all(|member| member.mac != Some(conflict.mac))
            && now.since(conflict.last_seen) < PACKET_WARNING_DURATION
        {
            warnings.push(InstanceWarning::AddressConflict { mac: conflict.mac, address: conflict.address });
        }
        let has_holder = self.state.holder(self.config.group_of(name)).is_some();
        let senders = instance.external_masters.within(now, PACKET_WARNING_DURATION);
        for (sender, master) in senders.filter(|(sender, _)| members().all(|member| member.address != Some(*sender))) {
            let (priority, accepted) = (master.priority, master.accepted);
            warnings.push(InstanceWarning::ExternalMaster { sender, priority, has_holder, accepted });
        }
        warnings
    }
}
