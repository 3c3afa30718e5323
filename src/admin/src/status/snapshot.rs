//! One consistent copy of the inputs of the status, the problems and the explanations.

use crate::status::catalogue::TakeoverObstacle;
use crate::status::pair;
use crate::status::report::{Guarantee, PairState, QuorumObstacle};
use hamesh_config::{Config, VipMode};
use hamesh_director::PeerLinks;
use hamesh_gossip::{NodeFacts, live_facts};
use hamesh_kernel::clock::lease_now;
use hamesh_mesh::transport::{ConnectFailure, FailureCause, Mesh, PeerConnectivity};
use hamesh_node::cluster::facts::{LAGGING, SESSION, peer_links};
use hamesh_node::cluster::formats::{SupportedLevels, supported_levels};
use hamesh_node::cluster::handle::other_logs;
use hamesh_node::cluster::leases::{anycast_holders, lease_mode};
use hamesh_node::cluster::power_fencing::task::PowerStatus;
use hamesh_node::cluster::quorum::Participants;
use hamesh_node::cluster::settings::published_mode;
use hamesh_node::failover::FailoverStatus;
use hamesh_raft::RaftStatus;
use hamesh_state::command::{GroupName, NodeId, Role, SessionId, anycast_group, public_name};
use hamesh_state::log_choice::LogSummary;
use hamesh_state::paths::LinkState;
use hamesh_state::state::{CommandError, Member, State};
use hamesh_state::{ClusterView, LogFault};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a packet from an external host is reported.
pub(super) const PACKET_WARNING_DURATION: Duration = Duration::from_secs(10);

/// The cluster as the local node sees it. The values are read-only.
pub struct Snapshot {
    pub local: NodeId,
    pub config: Arc<Config>,
    /// The applied state, in which each heir that already serves its group is the holder.
    pub state: Arc<State>,
    /// The groups that an heir serves before the log names it as their holder.
    pub inherited: BTreeSet<GroupName>,
    /// The index of the last Raft entry that `state` includes.
    pub applied: u64,
    pub term: u64,
    /// The Raft leader, if there is one and it is reachable.
    pub leader: Option<NodeId>,
    pub voters: BTreeSet<NodeId>,
    /// The members that are connected on the mesh port, including the local node.
    pub reachable: BTreeSet<NodeId>,
    /// The reachable members that do not follow the Raft log, by the leader's or their own report.
    pub lagging: BTreeSet<NodeId>,
    pub participants: Participants,
    /// Why the local node is rejoining, during which it neither votes nor serves.
    pub log_fault: Option<LogFault>,
    /// The log of another director, if its epoch supersedes that of the local log.
    pub later_log: Option<LogSummary>,
    pub connectivity: BTreeMap<NodeId, PeerConnectivity>,
    /// The format levels that each node's version supports.
    pub levels: SupportedLevels,
    /// The state of each link to each peer.
    pub links: BTreeMap<NodeId, Vec<LinkState>>,
    /// The values that each node has published through gossip.
    pub facts: BTreeMap<NodeId, NodeFacts>,
    pub failover: Arc<FailoverStatus>,
    pub power: PowerStatus,
    /// Caches [`Self::peer_links`].
    peer_links: OnceLock<PeerLinks>,
    /// Caches the index behind [`Self::group_holding`].
    held_addresses: OnceLock<BTreeMap<IpAddr, GroupName>>,
    /// Caches the interfaces that receive a peer's advertisements, which the conclusions derive.
    pub(super) advertised_interfaces: OnceLock<BTreeSet<String>>,
}

impl Snapshot {
    pub(super) fn new(
        local: NodeId,
        config: Arc<Config>,
        raft: &RaftStatus,
        view: ClusterView,
        mesh: MeshStatus,
        facts: BTreeMap<NodeId, NodeFacts>,
        failover: Arc<FailoverStatus>,
    ) -> Self {
        let ClusterView {
            state,
            applied,
            effective,
            ..
        } = view;
        let MeshStatus {
            connectivity,
            links,
            log_fault,
            later_log,
        } = mesh;

        let mut reachable = PeerConnectivity::connected_peers(&connectivity);
        reachable.insert(local);
        let leader = raft.leader.filter(|leader| reachable.contains(leader));
        reachable.retain(|node| state.members.contains_key(node));
        let lagging = find_lagging(&reachable, &facts);

        Self {
            local,
            levels: supported_levels(local, &connectivity),
            config,
            state,
            inherited: BTreeSet::new(),
            applied,
            term: raft.term,
            leader,
            voters: effective.voters(),
            lagging,
            reachable,
            participants: Participants::new(local, log_fault, effective, &connectivity),
            log_fault,
            later_log,
            connectivity,
            links,
            facts,
            failover,
            power: PowerStatus::default(),
            peer_links: OnceLock::new(),
            held_addresses: OnceLock::new(),
            advertised_interfaces: OnceLock::new(),
        }
    }

    /// Adds the state of power fencing.
    pub(super) fn with_power(self, power: PowerStatus) -> Self {
        Self { power, ..self }
    }

    /// Adds the groups that an heir serves, while the log still names the failed holder.
    pub(super) fn with_inherited(self, inherited: BTreeSet<GroupName>) -> Self {
        Self { inherited, ..self }
    }

    /// Why this node cannot obtain and renew leases. `None` if it can.
    pub fn quorum_obstacle(&self) -> Option<QuorumObstacle> {
        if self.log_fault.is_some() {
            return Some(QuorumObstacle::Rejoining);
        }
        // This applies even to a node that has the only vote.
        if self.waits_for_peer() {
            return Some(QuorumObstacle::WaitingForPeer);
        }
        if !self.participants.have_majority() {
            return Some(QuorumObstacle::VotersMissing);
        }

        // A node that is cut off only from the leader still renews its lease with the other voters.
        let remaining = self.failover.director.lease_remaining.unwrap_or_default();
        if self.leader.is_none() && remaining.is_zero() {
            return Some(if self.participants.is_quorum(&self.followers()) {
                QuorumObstacle::NoLeader
            } else {
                QuorumObstacle::VotersMissing
            });
        }

        let mut lease_peers = self.failover.lease_peers.clone();
        lease_peers.insert(self.local);
        if !self.participants.is_quorum(&lease_peers) {
            return Some(QuorumObstacle::LeasePortBlocked);
        }

        None
    }

    /// Whether the replicated state is current. A blocked lease port does not change that.
    pub(super) fn has_quorum(&self) -> bool {
        matches!(
            self.quorum_obstacle(),
            None | Some(QuorumObstacle::LeasePortBlocked)
        )
    }

    /// The participants that follow the Raft log.
    pub(super) fn followers(&self) -> BTreeSet<NodeId> {
        &self.participants.nodes - &self.lagging
    }

    /// `None` unless this node is a director of a pair with a tie-breaker or power fencing.
    pub(super) fn pair_state(&self) -> Option<PairState> {
        pair::summarize(
            self.failover.tie_breaker.map(|status| status.stage),
            &self.power,
            self.reachable.len() > 1,
        )
    }

    /// Whether this node of a pair does not serve until it has reached or replaced its peer.
    pub(super) fn waits_for_peer(&self) -> bool {
        matches!(
            self.pair_state(),
            Some(PairState::Waiting | PairState::TakingOver)
        )
    }

    /// Whether this director of a pair knows that its peer continues without it.
    pub(super) fn is_deposed(&self) -> bool {
        let is_peer_serving = self
            .failover
            .tie_breaker
            .is_some_and(|it| it.is_peer_serving);
        self.waits_for_peer() && (is_peer_serving || self.later_log.is_some())
    }

    /// Why this director of a pair with a tie-breaker does not take over from its peer.
    ///
    /// `None` if it does not wait for the peer, or if its damaged log is the reason.
    pub(super) fn takeover_obstacle(&self) -> Option<TakeoverObstacle> {
        let tie_breaker = self.failover.tie_breaker?;
        if self.quorum_obstacle() != Some(QuorumObstacle::WaitingForPeer) {
            return None;
        }

        Some(if !tie_breaker.is_answering {
            TakeoverObstacle::TieBreakerSilent
        } else if tie_breaker.is_peer_serving {
            TakeoverObstacle::PeerServing {
                awaits_disk: self.later_log.is_some_and(|log| !log.is_intact),
            }
        } else if tie_breaker.is_peer_active && self.is_peer_host_advertising() {
            TakeoverObstacle::PeerHostAdvertises
        } else if tie_breaker.is_peer_active {
            TakeoverObstacle::PeerActive
        } else {
            TakeoverObstacle::WaitIncomplete
        })
    }

    /// Whether the host of this director's peer sends advertisements while its mesh port is closed.
    fn is_peer_host_advertising(&self) -> bool {
        let Some(peer) = self.state.peer_of(self.local) else {
            return false;
        };
        let failure = self.last_error(peer);
        if failure.is_none_or(|failure| failure.cause != FailureCause::PortClosed) {
            return false;
        }

        // Without gossip from the peer, its advertisements are taken for an external router's.
        let is_unidentified = !self.facts.contains_key(&peer);
        let now = lease_now();
        self.failover.director.instances.values().any(|instance| {
            let members = instance.absent_members.values();
            let has_advert = members
                .filter_map(|member| member.advert)
                .any(|advert| now.since(advert.received_at) < PACKET_WARNING_DURATION);
            let mut external = instance
                .external_masters
                .within(now, PACKET_WARNING_DURATION);
            has_advert || (is_unidentified && external.next().is_some())
        })
    }

    /// The advertisement interval of `vip`, or zero if this node does not have that VIP.
    pub(super) fn advert_interval(&self, vip: &str) -> Duration {
        let config = self.config.instances.get(vip);
        config.map(|config| config.interval).unwrap_or_default()
    }

    /// The mechanism that keeps two nodes from serving one VIP.
    pub(super) fn guarantee(&self) -> Guarantee {
        if self.state.active_tie_breaker().is_some() {
            Guarantee::TieBreaker
        } else if self.power.record.is_some_and(|record| record.is_ready()) {
            Guarantee::PowerFencing
        } else {
            Guarantee::Quorum
        }
    }

    /// The members that this node does not reach.
    pub(super) fn absent_members(&self) -> Vec<String> {
        let members = self.state.members.keys();
        self.node_names(members.filter(|node| !self.reachable.contains(node)))
    }

    /// Whether this node is the only director, and has replaced a keepalived. The other hosts then
    /// normally still run keepalived, which sends nothing as BACKUP.
    pub(super) fn is_first_migrated(&self) -> bool {
        let members = self.state.members.values();
        let directors = members.filter(|member| member.role == Role::Director);
        self.config.uses_keepalived_conf && directors.count() == 1
    }

    /// The peers that are connected on the mesh port, but not on the lease port. A node that is
    /// rejoining does not use that port, so its absence there shows nothing.
    pub(super) fn peers_without_lease_port(&self) -> BTreeSet<NodeId> {
        if self.log_fault.is_some() {
            return BTreeSet::new();
        }

        let mut peers = &self.reachable & &self.participants.nodes;
        peers.retain(|node| *node != self.local && !self.failover.lease_peers.contains(node));
        peers
    }

    /// The voters that cannot help to complete a failover.
    pub(super) fn unusable_voters(&self) -> BTreeSet<NodeId> {
        let is_usable = |voter: &NodeId| {
            let has_lease_port = *voter == self.local || self.failover.lease_peers.contains(voter);
            self.reachable.contains(voter) && has_lease_port && !self.lagging.contains(voter)
        };
        self.voters
            .iter()
            .copied()
            .filter(|voter| !is_usable(voter))
            .collect()
    }

    /// How many more voters can fail without ending the quorum. `None` if the usable ones are no
    /// quorum.
    pub(super) fn failure_margin(&self) -> Option<usize> {
        self.participants
            .failure_margin(&(&self.voters - &self.unusable_voters()))
    }

    /// Whether `nodes` include a quorum of the voters.
    pub(super) fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.participants.is_quorum(nodes)
    }

    /// Why there is no connection to `node` on the mesh port.
    pub(super) fn last_error(&self, node: NodeId) -> Option<&ConnectFailure> {
        self.connectivity.get(&node)?.last_error.as_ref()
    }

    /// Like [`Self::last_error`] for `member`, but also before an attempt has ended.
    pub(super) fn failure_of(&self, node: NodeId, member: &Member) -> ConnectFailure {
        // While `hamesh join` runs, the member's port offers only the protocol of its address test.
        let is_from_join = |failure: &ConnectFailure| {
            member.incarnation == 0 && matches!(failure.cause, FailureCause::OtherVersion(_))
        };

        match self.last_error(node) {
            Some(failure) if is_from_join(failure) => ConnectFailure {
                address: failure.address.clone(),
                cause: FailureCause::PortClosed,
            },
            Some(failure) => failure.clone(),
            None => ConnectFailure {
                address: member.address.first().listen.to_string(),
                cause: FailureCause::Pending,
            },
        }
    }

    /// Whether the last attempt to connect failed because `node` does not list the local node.
    pub(super) fn denies_membership(&self, node: NodeId) -> bool {
        self.last_error(node)
            .is_some_and(|failure| failure.cause == FailureCause::NotMember)
    }

    /// Whether `node` is connected on neither port.
    pub(super) fn is_absent(&self, node: NodeId) -> bool {
        !self.reachable.contains(&node) && !self.failover.lease_peers.contains(&node)
    }

    pub(super) fn node_names<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a NodeId>,
    ) -> Vec<String> {
        nodes
            .into_iter()
            .map(|node| self.state.node_name(*node))
            .collect()
    }
}

/// The VIPs and their leases.
impl Snapshot {
    /// Whether `node` reports that it has no lease session, whatever the log shows.
    pub(super) fn reports_no_session(&self, node: NodeId) -> bool {
        let facts = self.facts.get(&node);
        facts.and_then(|facts| SESSION.read(&facts.values)) == Some(&None)
    }

    /// Whether the last process of `node` that was connected has reported the session `sid`. A
    /// process that has started after a power loss has not, although the log may still list it.
    pub(super) fn reports_session(&self, node: NodeId, sid: SessionId) -> bool {
        let Some(facts) = self.facts.get(&node) else {
            return false;
        };

        let peer = self.connectivity.get(&node);
        let connection = peer.and_then(|peer| peer.incoming.or(peer.outgoing));
        connection.is_none_or(|connection| connection.incarnation == facts.incarnation)
            && SESSION.read(&facts.values) == Some(&Some(sid))
    }

    /// Whether the holder of `vip`, or any of them, still has the session of its grant. A node that
    /// has booted since has not, but its grant stays in the log until the lease has expired.
    ///
    /// `None` until gossip has delivered the answer.
    pub(super) fn has_running_holder(&self, vip: &str) -> Option<bool> {
        let mut answer = Some(false);
        for node in self.holders(vip) {
            let grant = self.state.holder(&self.group_on(vip, node));
            match grant.and_then(|grant| self.is_session_running(grant.sid)) {
                Some(true) => return Some(true),
                Some(false) => {}
                None => answer = None,
            }
        }
        answer
    }

    /// Whether the process that has opened `sid` is its node's latest, or that one has resumed it.
    fn is_session_running(&self, sid: SessionId) -> Option<bool> {
        let session = self.state.sessions.get(&sid)?;
        let facts = self.facts.get(&session.node)?;

        // The report of the opening process may be older than the session.
        if facts.incarnation <= session.incarnation {
            return Some(true);
        }
        Some(*SESSION.read(&facts.values)? == Some(sid))
    }

    /// The link states of the live directors.
    pub fn peer_links(&self) -> &PeerLinks {
        self.peer_links
            .get_or_init(|| peer_links(&live_facts(&self.facts)))
    }

    /// The VIPs that are configured here or on a live director, or that have a lease. Sync groups
    /// are not VIPs.
    pub(crate) fn vip_names(&self) -> BTreeSet<&str> {
        let known = self
            .config
            .instances
            .keys()
            .chain(self.peer_links().instances.keys());
        let mut names: BTreeSet<_> = known.map(String::as_str).collect();
        let sync_groups: BTreeSet<_> = names
            .iter()
            .filter_map(|name| self.sync_group_of(name))
            .collect();

        for group in self.state.groups.keys() {
            let name = public_name(group);
            if !sync_groups.contains(name) {
                names.insert(name);
            }
        }

        names
    }

    /// The mode of `vip` in the local configuration, or else in that of a live director, or else in
    /// its lease.
    pub(super) fn mode_of(&self, vip: &str) -> VipMode {
        let configured = self.config.instances.get(vip).map(|instance| instance.mode);
        let live = self.facts.values().filter(|facts| facts.alive);
        configured
            .or_else(|| published_mode(live.map(|facts| &*facts.values), vip))
            .or_else(|| self.leased_mode(vip))
            .unwrap_or_default()
    }

    /// The mode of `vip` according to its holder, or else its first candidate.
    fn leased_mode(&self, vip: &str) -> Option<VipMode> {
        let (name, group) = match self.state.groups.get_key_value(vip) {
            Some((name, group)) => (name, &**group),
            None => self.state.anycast_groups(vip).next()?,
        };

        let definition = match &group.holder {
            Some(grant) => &grant.definition,
            None => &group.candidates.values().next()?.definition,
        };
        Some(lease_mode(name, definition))
    }

    /// The sync group whose lease covers `vip`.
    pub(super) fn sync_group_of<'a>(&'a self, vip: &'a str) -> Option<&'a str> {
        match self.config.instances.get(vip) {
            Some(instance) => instance.sync_group.as_deref(),
            None => {
                let group = self.peer_links().group_of(vip);
                (group != vip).then_some(group)
            }
        }
    }

    /// The name of the lease under which `node` would serve `vip`. Only with anycast does it depend
    /// on the node.
    pub(super) fn group_on<'a>(&'a self, vip: &'a str, node: NodeId) -> Cow<'a, str> {
        match self.mode_of(vip) {
            VipMode::Anycast => anycast_group(vip, &self.state.node_name(node)).into(),
            VipMode::Vrrp | VipMode::Routed => self.sync_group_of(vip).unwrap_or(vip).into(),
        }
    }

    /// The name of the lease under which the local node would serve `vip`.
    pub(crate) fn group_of<'a>(&'a self, vip: &'a str) -> Cow<'a, str> {
        self.group_on(vip, self.local)
    }

    /// The nodes that hold a lease for `vip`. Only with anycast can there be several.
    pub(super) fn holders(&self, vip: &str) -> Vec<NodeId> {
        match self.mode_of(vip) {
            VipMode::Anycast => anycast_holders(&self.state, vip),
            VipMode::Vrrp | VipMode::Routed => {
                let holder = self.state.holder_node(&self.group_of(vip));
                holder.into_iter().collect()
            }
        }
    }

    /// The group whose holder has `address`.
    pub(super) fn group_holding(&self, address: IpAddr) -> Option<&GroupName> {
        let index = || {
            self.state
                .held_addresses()
                .into_iter()
                .map(|(held, group)| (held, group.clone()))
                .collect()
        };
        self.held_addresses.get_or_init(index).get(&address)
    }

    /// Why the candidate `sid` could not be granted `group` even if it had no holder.
    pub(super) fn ineligible_reason(&self, group: &str, sid: SessionId) -> Option<CommandError> {
        self.state
            .ineligible_reason_with(group, sid, |address| self.group_holding(address))
    }
}

/// The inputs of a [`Snapshot`] that come from the mesh.
pub(super) struct MeshStatus {
    pub(super) connectivity: BTreeMap<NodeId, PeerConnectivity>,
    pub(super) links: BTreeMap<NodeId, Vec<LinkState>>,
    pub(super) log_fault: Option<LogFault>,
    pub(super) later_log: Option<LogSummary>,
}

impl MeshStatus {
    pub(super) fn read(mesh: &Mesh) -> Self {
        // The borrow blocks its sender, so it ends before the other calls.
        let connectivity = mesh.connectivity().borrow().clone();
        let own = mesh.log();
        let is_later = |log: &LogSummary| log.epoch.supersedes(own.summary.epoch);

        Self {
            connectivity,
            links: mesh.links(),
            log_fault: own.fault,
            later_log: other_logs(mesh).into_iter().find(is_later),
        }
    }
}

/// Returns the `reachable` members that any reachable member reports as lagging.
fn find_lagging(
    reachable: &BTreeSet<NodeId>,
    facts: &BTreeMap<NodeId, NodeFacts>,
) -> BTreeSet<NodeId> {
    reachable
        .iter()
        .filter_map(|node| facts.get(node))
        .filter_map(|facts| LAGGING.read(&facts.values))
        .flatten()
        .copied()
        .filter(|node| reachable.contains(node))
        .collect()
}
