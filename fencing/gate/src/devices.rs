//! The network devices that the base chains of the `netdev` table are attached to.

use super::config::GateConfig;
use super::flowtable::{self, Flowtable};
use super::netlink::NftSocket;
use super::table::KernelFeatures;
use hamesh_model::link::LOOPBACK;
use std::collections::BTreeSet;
use std::io;

/// The devices of each base chain. A chain without devices does not exist.
///
/// A name that ends with `*` stands for all devices with that prefix (Linux 6.16).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Devices {
    /// The devices on which the frames of packet sockets are fenced.
    pub(super) egress: Vec<String>,
    /// `lo`, on which the daemon sends its frames.
    pub(super) loopback: Vec<String>,
    /// The devices on which packets enter a flowtable.
    pub(super) flow_ingress: Vec<String>,
    /// The devices on which a flowtable's packets are expected to leave: its own, and those of
    /// `egress`.
    pub(super) flow_egress: Vec<String>,
    /// The interface indexes of `flow_ingress`. They reveal a device that was created again, which
    /// loses its chains before Linux 6.16.
    flow_indexes: Vec<Option<u32>>,
}

impl Devices {
    /// Selects the devices for `config` and for the flowtables that exist now.
    pub(super) fn find(
        socket: &mut NftSocket,
        config: &GateConfig,
        features: KernelFeatures,
    ) -> io::Result<Self> {
        if !features.egress {
            return Ok(Self::default());
        }

        let flowtables = flowtable::list(socket)?;
        Ok(Self::select(socket, config, features, flowtables))
    }

    /// Whether a change to the host's flowtables requires other devices than these.
    pub(super) fn lag_behind_flowtables(
        &self,
        socket: &mut NftSocket,
        config: &GateConfig,
        features: KernelFeatures,
    ) -> io::Result<bool> {
        if !features.egress {
            return Ok(false);
        }

        // Selecting the devices can take a system call for each, and few hosts have a flowtable.
        let flowtables = flowtable::list(socket)?;
        if flowtables.is_empty() && self.flow_ingress.is_empty() {
            return Ok(false);
        }

        Ok(*self != Self::select(socket, config, features, flowtables))
    }

    fn select(
        socket: &NftSocket,
        config: &GateConfig,
        features: KernelFeatures,
        flowtables: Vec<Flowtable>,
    ) -> Self {
        let attachable = |names: BTreeSet<String>| {
            let mut names = without_overlaps(&names);
            names.retain(|name| {
                features.missing_interfaces || socket.interface_index(name).is_some()
            });
            names
        };

        let egress = attachable(config.egress_interfaces());
        let flow_ingress = attachable(
            flowtables
                .into_iter()
                .flat_map(|flowtable| flowtable.devices)
                .collect(),
        );
        let flow_egress = if flow_ingress.is_empty() {
            Vec::new()
        } else {
            attachable(egress.iter().chain(&flow_ingress).cloned().collect())
        };
        let flow_indexes = flow_ingress
            .iter()
            .map(|name| socket.interface_index(name))
            .collect();

        Self {
            egress,
            loopback: attachable([LOOPBACK.to_owned()].into()),
            flow_ingress,
            flow_egress,
            flow_indexes,
        }
    }
}

/// Omits the names that a wildcard among `names` covers, because the kernel rejects them.
fn without_overlaps(names: &BTreeSet<String>) -> Vec<String> {
    let prefixes: Vec<&str> = names
        .iter()
        .filter_map(|name| name.strip_suffix('*'))
        .collect();
    let is_covered = |name: &String| {
        let own_prefix = name.strip_suffix('*');
        prefixes
            .iter()
            .any(|&prefix| own_prefix != Some(prefix) && name.starts_with(prefix))
    };

    names
        .iter()
        .filter(|name| !is_covered(name))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_replaces_the_names_that_it_covers() {
        let names = ["br0", "eth*", "eth0", "eth1*"].map(String::from).into();
        assert_eq!(without_overlaps(&names), ["br0", "eth*"]);
    }
}
