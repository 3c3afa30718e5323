//! The link states that directors exchange by gossip.

use hamesh_fencing::placement::LanReachability;
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_state::command::{GroupName, NodeId};
use indexmap::IndexMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroUsize;

/// One director's connection to the LAN of one VRRP instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerLinkState {
    /// The name of the interface on that director.
    pub interface: String,
    /// False if the instance is in FAULT.
    pub up: bool,
    /// The source address of its advertisements.
    pub address: Option<IpAddr>,
    /// The address to probe, if `address` is not assigned to the interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_address: Option<IpAddr>,
    /// The MAC address of the interface.
    pub mac: Option<Mac>,
    /// Whether a VIP is in a subnet of the interface. `None` if that is unknown, because the
    /// interface has no carrier or the director has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_vip_subnet: Option<bool>,
    /// Which hosts the director reaches on the LAN.
    pub reachability: LanReachability,
    /// The instance's sync group, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<GroupName>,
    /// The number of the instance's addresses that the director's kernel has rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected: Option<NonZeroUsize>,
}

impl PeerLinkState {
    /// Whether the instance is out of FAULT, and the director reaches its holder on the LAN.
    pub(super) fn reaches_holder(&self) -> bool {
        self.up && self.reachability == LanReachability::Holder
    }
}

/// The link states of all directors, including this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerLinks {
    /// Sorted by instance name. Every received advertisement needs a lookup.
    pub instances: IndexMap<InstanceName, BTreeMap<NodeId, PeerLinkState>>,
}

impl PeerLinks {
    /// Sets the link state that `node` reports for `instance`.
    pub fn insert(&mut self, instance: &str, node: NodeId, state: PeerLinkState) {
        self.states_mut(instance).insert(node, state);
    }

    /// The link states of `instance`, which is added if it is new.
    fn states_mut(&mut self, instance: &str) -> &mut BTreeMap<NodeId, PeerLinkState> {
        if !self.instances.contains_key(instance) {
            self.instances
                .insert_sorted(instance.to_owned(), BTreeMap::new());
        }
        &mut self.instances[instance]
    }

    /// Returns each director's reachability by group, for the grantor. A sync group can span
    /// several LANs, in which case the worst one counts.
    pub fn lan_reports(&self) -> BTreeMap<GroupName, BTreeMap<NodeId, LanReachability>> {
        let mut reports: BTreeMap<_, BTreeMap<_, LanReachability>> = BTreeMap::new();
        for (instance, states) in &self.instances {
            for (node, state) in states {
                let report = if state.up {
                    state.reachability
                } else {
                    LanReachability::Isolated
                };

                let group = state.lease.as_ref().unwrap_or(instance);
                let nodes = reports.entry(group.clone()).or_default();
                let worst = nodes.entry(*node).or_insert(report);
                *worst = report.min(*worst);
            }
        }
        reports
    }

    /// The instances that any director runs under the lease of `group`.
    pub fn instances_of(&self, group: &str) -> impl Iterator<Item = &InstanceName> {
        self.instances
            .keys()
            .filter(move |instance| self.group_of(instance) == group)
    }

    /// The sync group that a director reports for `instance`, or else the instance itself.
    pub fn group_of<'a>(&'a self, instance: &'a str) -> &'a str {
        self.of_instance(instance)
            .find_map(|(_, state)| state.lease.as_deref())
            .unwrap_or(instance)
    }

    /// The link state that `node` reports for `instance`.
    pub fn get(&self, instance: &str, node: NodeId) -> Option<&PeerLinkState> {
        self.instances.get(instance)?.get(&node)
    }

    /// Whether a director sends the advertisements of `instance` from `source`.
    pub(crate) fn is_member_source(&self, instance: &str, source: IpAddr) -> bool {
        self.of_instance(instance)
            .any(|(_, state)| state.address == Some(source))
    }

    /// The director that has `mac`, if it has failed or `instance` is in
    /// FAULT there.
    pub(crate) fn find_absent_member(&self, instance: &str, mac: Mac) -> Option<NodeId> {
        self.of_instance(instance)
            .find(|(_, state)| !state.up && state.mac == Some(mac))
            .map(|(node, _)| node)
    }

    /// Whether `mac` is a director's address on the LAN of `instance`.
    pub(super) fn is_member_mac(&self, instance: &str, mac: Mac) -> bool {
        self.of_instance(instance)
            .any(|(_, state)| state.mac == Some(mac))
    }

    /// The link states of all directors for `instance`.
    pub(super) fn of_instance(
        &self,
        instance: &str,
    ) -> impl Iterator<Item = (NodeId, &PeerLinkState)> + use<'_> {
        self.instances
            .get(instance)
            .into_iter()
            .flatten()
            .map(|(node, state)| (*node, state))
    }

    /// Fills in missing addresses from `previous`, and keeps missing directors as down.
    ///
    /// Gossip forgets a node that fails or restarts, but that node's advertisements must still be
    /// recognised as a member's.
    pub(super) fn with_addresses_from(mut self, previous: &Self) -> Self {
        for (instance, states) in &previous.instances {
            let current = self.states_mut(instance);
            for (node, old) in states {
                let down = || PeerLinkState {
                    up: false,
                    in_vip_subnet: None,
                    reachability: LanReachability::Isolated,
                    ..old.clone()
                };
                let state = current.entry(*node).or_insert_with(down);

                if state.address.is_none() {
                    state.address = old.address;
                    state.probe_address = old.probe_address;
                }
                state.mac = state.mac.or(old.mac);
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LanReachability::{Holder, Isolated, Majority};

    const LB1: NodeId = NodeId(1);

    fn state(reachability: LanReachability, up: bool) -> PeerLinkState {
        PeerLinkState {
            interface: "eth0".to_owned(),
            up,
            address: None,
            probe_address: None,
            mac: None,
            in_vip_subnet: None,
            reachability,
            lease: Some("edge".to_owned()),
            rejected: None,
        }
    }

    fn links<const N: usize>(states: [(&str, PeerLinkState); N]) -> PeerLinks {
        PeerLinks {
            instances: states
                .map(|(name, state)| (name.to_owned(), [(LB1, state)].into()))
                .into(),
        }
    }

    #[test]
    fn node_missing_from_gossip_keeps_its_address() {
        let with_address = |address| {
            links([(
                "web",
                PeerLinkState {
                    address,
                    ..state(Holder, true)
                },
            )])
        };
        let address_in = |links: &PeerLinks| links.get("web", LB1).unwrap().address;
        let [first, second] = [1, 9].map(|host| Some(IpAddr::from([10, 0, 0, host])));
        let failed = PeerLinks::default().with_addresses_from(&with_address(first));
        assert_eq!(address_in(&failed), first);
        assert_eq!(failed.lan_reports()["edge"][&LB1], Isolated);
        let restarted = with_address(None).with_addresses_from(&failed);
        assert_eq!(address_in(&restarted), first);
        assert_eq!(
            address_in(&with_address(second).with_addresses_from(&restarted)),
            second
        );
    }

    #[test]
    fn sync_group_reports_its_worst_lan() {
        let report =
            |inside, outside| links([("in", inside), ("out", outside)]).lan_reports()["edge"][&LB1];
        assert_eq!(report(state(Holder, true), state(Holder, true)), Holder);
        assert_eq!(report(state(Majority, true), state(Holder, true)), Majority);
        assert_eq!(report(state(Holder, true), state(Majority, true)), Majority);
        assert_eq!(
            report(state(Majority, true), state(Holder, false)),
            Isolated
        );
    }
}
