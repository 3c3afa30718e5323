//! Maintains the gate's sets for `accept = false` and `localnode`, which do not depend on a lease.

use super::action::{FenceOp, HostError};
use super::context::Context;
use super::groups::localnode_addresses;
use super::instance::Instance;
use super::instances::Instances;
use super::lan::peers::Peers;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::address::Mac;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// The delay before the sets are written again after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Remembers what was last written to the two sets, and rewrites them when they change.
#[derive(Default)]
pub(super) struct GateOptions {
    /// The VIPs whose packets are dropped. `None` if the gate's contents are unknown.
    no_accept: Option<BTreeSet<IpAddr>>,
    /// The exceptions for `localnode`. `None` if the gate's contents are unknown.
    localnode: Option<LocalnodeSets>,
    /// When to compare the sets with the configuration again.
    update_at: Option<LeaseInstant>,
}

/// The packets that pass the closed gate, because this host is a real server for other directors.
#[derive(PartialEq, Eq)]
struct LocalnodeSets {
    /// The VIPs to which the packets are addressed.
    addresses: Vec<IpAddr>,
    /// The MAC addresses from which the other directors forward them.
    directors: BTreeSet<Mac>,
}

impl GateOptions {
    /// Schedules an update. Call this when the instances or the peers have changed.
    pub(super) fn invalidate(&mut self, cx: &Context) {
        self.update_at = Some(cx.now());
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.update_at
    }

    pub(super) fn poll(&mut self, cx: &mut Context, instances: &Instances, peers: &Peers) {
        if !cx.take_expired(&mut self.update_at) {
            return;
        }

        self.update_no_accept(cx, instances);
        self.update_localnode(cx, instances, peers);
    }

    /// Writes the addresses of the instances with `accept = false`, if they have changed.
    fn update_no_accept(&mut self, cx: &mut Context, instances: &Instances) {
        let config = instances.config();
        // During a reload both the running and the new addresses are covered.
        let configured = config
            .instances
            .values()
            .filter(|instance| instance.priority.is_some());
        let rejecting = instances
            .iter()
            .map(Instance::config)
            .chain(configured)
            .filter(|config| !config.accepts_packets());
        let no_accept: BTreeSet<_> = rejecting
            .flat_map(|config| config.definition().addresses)
            .collect();

        if self.no_accept.as_ref() != Some(&no_accept) {
            cx.fence(FenceOp::SetNoAccept(no_accept.iter().copied().collect()));
            self.no_accept = Some(no_accept);
        }
    }

    /// Writes the `localnode` addresses and the directors' MAC addresses, if they have changed.
    fn update_localnode(&mut self, cx: &mut Context, instances: &Instances, peers: &Peers) {
        let real_servers = instances
            .iter()
            .filter(|instance| instance.config().localnode.is_on());
        let directors: BTreeSet<_> = real_servers
            .flat_map(|instance| peers.director_macs(instance))
            .collect();
        let localnode = LocalnodeSets {
            addresses: localnode_addresses(instances.config()),
            directors,
        };

        // An adopted gate keeps its list of directors until gossip provides one.
        if !peers.links().instances.is_empty() && self.localnode.as_ref() != Some(&localnode) {
            let addresses = localnode.addresses.clone();
            let directors = localnode.directors.iter().copied().collect();
            cx.fence(FenceOp::SetLocalnode {
                addresses,
                directors,
            });
            self.localnode = Some(localnode);
        }
    }

    /// Handles the result of a write. After a failure, both sets are written again.
    pub(super) fn on_written(&mut self, cx: &Context, result: Result<(), HostError>) {
        if let Err(error) = result {
            tracing::error!(%error, "cannot apply `accept` or `localnode` to the gate; retrying");
            *self = Self {
                update_at: Some(cx.now() + RETRY_INTERVAL),
                ..Self::default()
            };
        }
    }
}
