//! Records which parts of the gate a host uses, so that packets pay only for those.
//!
//! A lookup costs about as much in an empty set as in a full one, and most hosts leave most sets
//! empty. The `inet` table therefore omits the rules that need an element of an empty set, and
//! compares with the VIP itself if there is only one. Its rules are rewritten in every transaction
//! that changes such a set.

use super::config::GateConfig;
use super::expression::{equal, is_in};
use super::sets::{Elements, Scope, Set};
use super::table::Table;
use netlink_packet_netfilter::nftables::Expressions;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Whether the `inet` table has the hooks that tag the packets of idle VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tagging {
    /// Correct in every state.
    On,
    /// The rules treat every guarded address as held, so this is only correct while all are.
    Off,
}

/// The inputs of the gate's rules and set declarations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// The lowest and the highest port of the mesh, if it has any.
    pub(super) mesh_ports: Option<RangeInclusive<u16>>,
    /// The number of elements in each configured set. The rules assume nothing about a set that is
    /// missing here.
    sizes: BTreeMap<Set, usize>,
    /// The address in each set of guarded VIPs that has exactly one.
    sole_vips: BTreeMap<Set, Vec<u8>>,
}

impl Usage {
    pub(super) fn new(config: &GateConfig, elements: &Elements) -> Self {
        let mut usage = Self::default();
        usage.update(config, elements);
        usage
    }

    /// Records `config` and the new contents of some sets. Held elements are ignored, because they
    /// change while the rules stay.
    pub(super) fn update(&mut self, config: &GateConfig, elements: &Elements) {
        let ports = || config.mesh_endpoints.iter().map(|endpoint| endpoint.port());
        let bounds = ports().min().zip(ports().max());
        self.mesh_ports = bounds.map(|(lowest, highest)| lowest..=highest);

        for (set, members) in elements {
            if set.scope() != Some(Scope::Held) {
                self.sizes.insert(*set, members.len());
            }

            self.sole_vips.remove(set);
            if let Set::Addresses(Scope::Guarded, _) = set
                && members.len() == 1
                && let Some(vip) = members.first()
            {
                self.sole_vips.insert(*set, vip.clone());
            }
        }
    }

    /// Whether `set` is known to be empty.
    pub(super) fn is_empty(&self, set: Set) -> bool {
        self.sizes.get(&set) == Some(&0)
    }

    /// The lookups in empty sets, which no packet can pass. Rules that contain one are omitted.
    pub(super) fn failing_lookups(&self, table: Table) -> Vec<Expressions> {
        if table != Table::Inet {
            return Vec::new();
        }

        self.sizes
            .iter()
            .filter(|(_, size)| **size == 0)
            .flat_map(|(set, _)| is_in(set.name()))
            .collect()
    }

    /// Replaces each lookup of `rule` in a set with one VIP by a comparison, which the kernel
    /// evaluates without a call.
    pub(super) fn inline_sole_vips(&self, rule: &mut Vec<Expressions>) {
        for (set, vip) in &self.sole_vips {
            let lookup = is_in(set.name());
            while let Some(start) = rule.windows(lookup.len()).position(|part| part == lookup) {
                rule.splice(start..start + lookup.len(), equal(vip));
            }
        }
    }

    /// The size to declare for a set, or `None` if it is resizable.
    ///
    /// Only the address sets of the `inet` table have one, because every packet is looked up in
    /// them. The kernel then uses a hash table of fixed size, which is about twice as fast.
    pub(super) fn capacity(&self, table: Table, set: Set) -> Option<u32> {
        if table != Table::Inet {
            return None;
        }
        let Set::Addresses(_, family) = set else {
            return None;
        };

        let guarded = self.sizes.get(&Set::Addresses(Scope::Guarded, family))?;
        u32::try_from(*guarded).ok()
    }
}
