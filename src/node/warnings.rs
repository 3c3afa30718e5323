//! What a person should look at, each with what to do next.

use super::certificate;
use super::core::Core;
use super::daemon::RAFT_STOPPED;
use super::lan::Neighbours;
use super::lane::{GateStatus, InterfaceStatus, LaneStatus};
use super::reload::WISH;
use crate::config::Config;
use crate::config::RealServerConfig;
use crate::model::ipvs::Forwarding;
use crate::kernel::sysctl;
use crate::mesh::wall_now;
use crate::vrrp::neighbour::format_mac;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::LanReachability;
use hamesh_raft::command::{Family, NodeId, Role};
use hamesh_raft::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// What a router outside the mesh has said is shown for so long.
const RECENT: Duration = Duration::from_secs(10);

impl Core {
    pub(super) fn warnings(
        &self,
        state: &State,
        lane: &LaneStatus,
        reachable: &BTreeSet<NodeId>,
        voting: &BTreeSet<NodeId>,
        quorum: bool,
    ) -> Vec<String> {
        let name = |node: &NodeId| state.members.get(node).map_or_else(|| node.to_string(), |m| m.name.clone());
        let list = |nodes: Vec<String>| nodes.join(", ");
        let mut warnings = Vec::new();
        let facts = self.gossip.facts().borrow().clone();
        for (node, facts) in &facts {
            if let Some(why) = facts.values.get(RAFT_STOPPED) {
                warnings.push(format!(
                    "{}: Raft has stopped, its vote does not count: {why}. Look at its disk, then restart hamesh there; \
                     if it says so again, `hamesh join` anew",
                    name(node)
                ));
            }
        }
        for (node, address) in self.mesh.recent_clones() {
            warnings.push(format!(
                "refused a clone of {} at {address}. Stop hamesh on that machine and erase its data directory",
                name(&node)
            ));
        }
        let away: Vec<String> = voting.difference(reachable).map(name).collect();
        if !quorum {
            warnings.push(if away.is_empty() {
                "no leader yet: an election takes less than a second; if this stays, look at the clocks and logs of the voters".to_owned()
            } else {
                format!(
                    "no quorum: this node reaches {} of {} voters, so no lease can be renewed and VIPs are dark here. Bring back or reconnect: {}",
                    voting.len() - away.len(), voting.len(), list(away)
                )
            });
        } else if !away.is_empty() {
            warnings.push(format!("not reached: {}. Start hamesh there, or look at UDP between the nodes", list(away)));
        }
        let unleased: Vec<String> =
            reachable.difference(&lane.leased).filter(|node| **node != self.me).map(name).collect();
        if !unleased.is_empty() {
            let port = self.config().node.listen.port().saturating_add(1);
            warnings.push(format!(
                "no lease is renewed between this node and {}: the mesh is connected, and the port above its own is not. Open UDP {port} too: whoever is not reached there does not vote",
                list(unleased)
            ));
        }
        let directors = state.members.values().filter(|m| m.role == Role::Director).count();
        if voting.len() < 3 {
            warnings.push(format!(
                "{} voter{}: the loss of one stops everything. `hamesh token` and `hamesh join` on another machine; a witness is enough ({directors} director{} now)",
                voting.len(), if voting.len() == 1 { "" } else { "s" }, if directors == 1 { "" } else { "s" }
            ));
        }
        for member in state.members.values().filter(|member| member.drained) {
            warnings.push(format!("{0} is drained: `hamesh node undrain {0}` puts it back into service", member.name));
        }
        warnings.extend(certificate::warnings(&self.identity, wall_now()));
        if self.balance.is_disabled() {
            warnings.push(
                "started with --no-ipvs: this node balances no traffic. Start it without the flag to use IPVS"
                    .to_owned(),
            );
        }
        warnings.extend(lane.warnings.iter().cloned());
        self.warn_of_groups(state, lane, &name, &mut warnings);
        warnings.extend(self.unreachable_holders(state, &name));
        self.warn_of_wishes(state, &name, &mut warnings);
        warnings.extend(self.config().warnings.iter().map(ToString::to_string));
        warnings.extend(unforwarded(&self.config()));
        warnings.extend(self.host_findings.borrow().iter().map(ToString::to_string));
        let own = state.members.get(&self.me);
        if own.is_some_and(|member| member.role != self.config().node.role) {
            warnings.push("this node's role in its file is not the one it was admitted with, which counts".to_owned());
        }
        warnings
    }

    fn warn_of_groups(
        &self,
        state: &State,
        lane: &LaneStatus,
        name: &dyn Fn(&NodeId) -> String,
        warnings: &mut Vec<String>,
    ) {
        let config = self.config();
        for (lease, known) in &state.groups {
            let group = if config.sync_groups.contains_key(lease) { format!("sync.{lease}") } else { format!("vip.{lease}") };
            if known.holder.is_none() {
                warnings.push(format!("{group} has no holder: see its candidates' obstacles"));
            }
            for (sid, candidate) in &known.candidates {
                let Some(node) = state.sessions.get(sid).map(|session| name(&session.node)) else { continue };
                if let Some(holder) = &known.holder
                    && candidate.definition != holder.definition
                {
                    warnings.push(format!(
                        "{group}: {node} has vrid {} {:?}, the holder vrid {} {:?}. {node} cannot take it over as it is: make the files equal and restart it",
                        candidate.definition.vrid, candidate.definition.addresses, holder.definition.vrid, holder.definition.addresses
                    ));
                }
            }
        }
        let now = LeaseInstant::now();
        for (group, local) in &lane.groups {
            if local.unfenced {
                warnings.push(format!(
                    "vip.{group}: SERVED HERE WITHOUT A LEASE (quorum_loss = \"vrrp\"): a director that does not hear this one \
                     may serve it too. Bring the other nodes back"
                ));
            }
            match local.interface {
                InterfaceStatus::Up => {}
                InterfaceStatus::Down => {
                    let six = config.instances.get(group).is_some_and(|config| config.family == Family::V6);
                    let own = if six { "link-local IPv6 address" } else { "IPv4 address" };
                    warnings.push(format!("vip.{group}: its interface is down here, or has no {own} of its own"));
                }
                InterfaceStatus::Absent => {
                    let name = config.instances.get(group).map_or("-", |config| &config.interface);
                    warnings.push(format!(
                        "vip.{group}: its interface {name} is not there: FAULT here until it is. See `ip link`"
                    ));
                }
            }
            for name in &local.missing {
                warnings.push(format!(
                    "vip.{group}: the interface {name} of some of its addresses is down or not there: FAULT here until it is up"
                ));
            }
            for track in self.tracks.status(group).into_iter().filter(|track| track.fault || track.priority_delta < 0) {
                let why = track.reason.map(|why| format!(" ({why})")).unwrap_or_default();
                let effect = if track.fault { "FAULT".to_owned() } else { track.priority_delta.to_string() };
                warnings.push(format!("vip.{group}: {} is {}{why}: {effect} here", track.object, track.state));
            }
            if local.leftovers > 0 {
                warnings.push(format!(
                    "vip.{group}: {} of its addresses could not be removed here; the gate keeps them silent",
                    local.leftovers
                ));
            }
            for (source, why) in local.unheard.within(now, RECENT) {
                warnings.push(format!(
                    "vip.{group}: what {source} sends for its virtual router is discarded: {why}. Another cluster on this LAN \
                     with the same vrid, or a router that is configured otherwise?"
                ));
            }
            if let Some(conflict) = local.conflict
                && now.since(conflict.last_seen) < RECENT
            {
                warnings.push(format!(
                    "vip.{group}: CONFLICT: the host with the MAC {} answers for {} too, and takes clients away. No lease moves for \
                     that; hamesh announces itself again. Find it by its MAC and take the address from it",
                    format_mac(conflict.mac),
                    conflict.address
                ));
            }
            for (source, foreign) in local.claimants.within(now, RECENT) {
                let held = state.holder(config.group_of(group)).is_some();
                let what = if held {
                    "FOREIGN: it claims the VIP beside our holder"
                } else {
                    "it is MASTER; the mesh leaves it the VIP"
                };
                warnings.push(format!(
                    "vip.{group}: {source} outside the mesh sends adverts with priority {}, not fenced. {what}{}",
                    foreign.priority,
                    if foreign.accepted { "" } else { " (not in legacy_peers, so it changes nothing)" }
                ));
            }
        }
        warnings.extend(lane.gate.into_iter().flat_map(gate_warnings));
    }

    /// One warning per holder, standby and interface, however many groups are affected.
    fn unreachable_holders(&self, state: &State, name: &dyn Fn(&NodeId) -> String) -> Vec<String> {
        let facts = hamesh_gossip::live_facts(&self.gossip.facts().borrow());
        let lans = Neighbours::from_facts(facts.iter().map(|(node, values)| (*node, &**values)));
        let mut affected = BTreeMap::new();
        for (group, places) in &lans.places {
            for (node, place) in places.iter().filter(|(_, place)| place.up) {
                let reached = match place.hears {
                    LanReachability::Isolated => "no other host either",
                    LanReachability::SomeHosts | LanReachability::Majority => "other hosts",
                    LanReachability::Unknown | LanReachability::AdvertsOnly | LanReachability::Holder => continue,
                };
                let holder = state.holder_node(place.lease.as_ref().unwrap_or(group));
                if let Some(holder) = holder.filter(|holder| holder != node) {
                    affected.entry((holder, node, &place.interface, reached)).or_insert((group, 0)).1 += 1;
                }
            }
        }
        let warnings = affected.into_iter().map(|((holder, node, interface, reached), (group, count))| {
            let (holder, node) = (name(&holder), name(node));
            let more = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
            format!(
                "vip.{group}{more}: the holder {holder} is unreachable on the LAN from {node}, which reaches {reached} \
                 on {interface}. Check the switch ports and VLANs of both. If clients can reach only {node}, run \
                 `hamesh vip move {group} --to {node}`"
            )
        });
        warnings.collect()
    }

    /// A node's file is its wish. Every difference is shown with both values, gathered by gossip.
    fn warn_of_wishes(&self, state: &State, name: &dyn Fn(&NodeId) -> String, warnings: &mut Vec<String>) {
        let mut wishes: BTreeMap<String, BTreeMap<String, Vec<String>>> = BTreeMap::new();
        let facts = self.gossip.facts().borrow().clone();
        for (node, facts) in facts.iter().filter(|(node, facts)| facts.alive && state.members.contains_key(node)) {
            for (key, value) in &*facts.values {
                let Some(section) = key.strip_prefix(WISH) else { continue };
                for (key, wish) in serde_json::from_str::<BTreeMap<String, String>>(value).unwrap_or_default() {
                    let subject = wishes.entry(format!("{section} {key}")).or_default();
                    subject.entry(wish).or_default().push(name(node));
                }
            }
        }
        for (subject, values) in wishes.into_iter().filter(|(_, values)| values.len() > 1) {
            let said: Vec<String> =
                values.iter().map(|(value, nodes)| format!("{} on {}", value, nodes.join(", "))).collect();
            warnings.push(format!("configuration files differ: {subject} is {}", said.join("; ")));
        }
        let lead = self.identity.record.epoch;
        if state.cluster.as_ref().is_some_and(|cluster| cluster.epoch != lead) {
            warnings.push("this node's disk is on another lineage than its state".to_owned());
        }
    }
}

/// Services whose servers' answers end here: the checks are this machine's own traffic, and see nothing of it.
pub fn unforwarded(config: &Config) -> Vec<String> {
    let stuck =
        |server: &RealServerConfig| server.forwarding == Forwarding::Nat && !sysctl::is_forwarding_enabled(Family::of(server.address.ip()));
    let all = config.services.iter().filter(|(_, service)| service.servers.iter().any(stuck));
    let warning = |(name, _)| {
        format!(
            "service.{name}: its servers are reached by NAT, and this machine does not forward their answers. Set the sysctl net.ipv4.ip_forward, or \
             net.ipv6.conf.all.forwarding, to 1"
        )
    };
    all.map(warning).collect()
}

/// What this node's kernel has no means for.
fn gate_warnings(gate: GateStatus) -> Vec<String> {
    let (persistent, packet_sockets) = match gate {
        GateStatus::Rules { persistent, packet_sockets } => (persistent, packet_sockets),
        GateStatus::Off => {
            return vec!["THE GATE IS OFF: the VIPs of this node are not fenced".to_owned()];
        }
    };
    let older = [
        (persistent, "this kernel is older than 6.9: others can flush the gate; a running hamesh puts it back"),
        (
            packet_sockets,
            "this kernel is older than 5.16: the gate does not see announcements; hamesh looks at the clock before each",
        ),
    ];
    older.into_iter().filter(|(is, _)| !is).map(|(_, why)| why.to_owned()).collect()
}
