//! The registry of the gossip facts whose values are JSON.
//!
//! A fact is a value that a node publishes about itself under a key, and that gossip copies to all
//! members. Each kind has a golden file, `tests/formats/golden/gossip-KEY.jsonl`. Health checks
//! publish further facts in compact encodings of their own; see [`hamesh_gossip::observation`].
//! Gossip itself uses the key `neighbours` and the prefix `part/`.

use super::client_report::ClientReport;
use hamesh_director::{PeerLinkState, PeerLinks};
use hamesh_gossip::fact::{Fact, FactMap};
use hamesh_gossip::{Facts, NodeFacts};
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_state::command::{FencingToken, GroupName, NodeId, Role, SessionId};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Defines a constant for each kind of fact, and lists the kinds for the golden test.
macro_rules! registry {
    ($($(#[$doc:meta])* $name:ident: $kind:ident<$value:ty> = $key:literal;)*) => {
        $($(#[$doc])* pub const $name: $kind<$value> = $kind::new($key);)*

        pub fn visit_kinds(visitor: &mut impl KindVisitor) {
            $(visitor.visit::<$value>($key);)*
        }
    };
}

registry! {
    /// The node's version of hamesh.
    VERSION: Fact<String> = "version";
    /// The error that stopped Raft on the node.
    RAFT_ERROR: Fact<String> = "raft-error";
    /// The members that do not follow the Raft log, according to the node.
    LAGGING: Fact<MemberSet> = "lagging";
    /// The groups that a director serves as their heir, until its log shows that.
    INHERITED: Fact<GroupTokens> = "inherited";
    /// The node's lease session, if it has one. The log records its end only later.
    SESSION: Fact<Option<SessionId>> = "session";
    /// The node's own addresses, for the directors to probe.
    ADDRESSES: Fact<AddressList> = "addresses";
    /// The MAC addresses of a director's own interfaces.
    MACS: Fact<MacSet> = "macs";
    /// The hosts that a director knows on its LANs, for the other directors to probe.
    LAN_HOSTS: Fact<HostsByLan> = "lan-hosts";
    /// A director's connection to the LAN of each instance.
    LINK_STATES: FactMap<PeerLinkState> = "lan/";
    /// The settings that must be equal on all nodes, by section.
    CONFIG_SECTIONS: FactMap<Settings> = "config/";
    /// A digest of each setting in a director's `cluster.toml`.
    CONFIG_DIGESTS: Fact<Settings> = "config-digests";
    /// Whether a director's last lookup of each DNS name of its real servers has succeeded.
    LOOKUPS: Fact<LookupResults> = "lookups";
    /// The groups in which a tracker has lowered a director's priority. A director without
    /// services reports none.
    LOWERED_GROUPS: Fact<GroupSet> = "lowered";
    /// A director's client checks of each instance that another director holds.
    CLIENT_REPORTS: FactMap<ClientReport> = "clients/";
}

pub type MemberSet = BTreeSet<NodeId>;
pub type GroupSet = BTreeSet<GroupName>;
pub type GroupTokens = BTreeMap<GroupName, FencingToken>;
pub type MacSet = BTreeSet<Mac>;
pub type AddressList = Vec<IpAddr>;
/// Hosts by LAN. A LAN is identified by the name of one of its instances, because interface names
/// can differ between nodes.
pub type HostsByLan = BTreeMap<InstanceName, AddressList>;
/// The keys are a DNS name and a service, separated by a space.
pub type LookupResults = BTreeMap<String, bool>;
/// The values or digests of settings, by name.
pub type Settings = BTreeMap<String, String>;

/// Receives the value type and the key or prefix of each kind of fact.
pub trait KindVisitor {
    fn visit<T: serde::Serialize + serde::de::DeserializeOwned>(&mut self, key: &'static str);
}

/// Collects the link states that `nodes` have published.
pub fn peer_links(nodes: &BTreeMap<NodeId, Arc<Facts>>) -> PeerLinks {
    let mut links = PeerLinks::default();
    for (node, facts) in nodes {
        for (instance, state) in LINK_STATES.read_all(facts) {
            links.insert(instance, *node, state.clone());
        }
    }

    links
}

/// Lists the mesh addresses of each director, and the other addresses that it has last gossiped,
/// even if it is absent now.
pub fn director_addresses(
    state: &State,
    nodes: &BTreeMap<NodeId, NodeFacts>,
) -> Vec<(IpAddr, NodeId)> {
    let mut addresses = Vec::new();
    for (node, member) in &state.members {
        if member.role == Role::Director {
            let gossiped = nodes.get(node).and_then(|it| ADDRESSES.read(&it.values));
            let mesh = member.address.listen().map(|address| address.ip());
            let own = gossiped.into_iter().flatten().copied().chain(mesh);
            addresses.extend(own.map(|address| (address, *node)));
        }
    }

    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    impl KindVisitor for Vec<&'static str> {
        fn visit<T: serde::Serialize + serde::de::DeserializeOwned>(&mut self, key: &'static str) {
            self.push(key);
        }
    }

    #[test]
    fn each_key_belongs_to_one_kind() {
        let mut keys: Vec<&'static str> = Vec::new();
        visit_kinds(&mut keys);

        for key in &keys {
            let is_prefix = key.ends_with('/');
            let overlapping = keys
                .iter()
                .filter(|other| *other == key || (is_prefix && other.starts_with(*key)));
            assert_eq!(overlapping.count(), 1, "{key}");
        }
    }
}
