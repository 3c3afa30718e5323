//! Maintains the gate's sets for `accept = false` and `localnode`, which do not depend on a lease.

use super::action::{FenceOp, HostError};
use super::context::Context;
use super::groups::localnode_addresses;
use super::instance::Instance;
use super::instances::Instances;
use super::peers::Peers;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::address::Mac;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The contents of the sets, or `None` where they are unknown.
#[derive(Default)]
pub(super) struct GateOptions {
    no_accept: Option<BTreeSet<IpAddr>>,
    localnode: Option<(Vec<IpAddr>, BTreeSet<Mac>)>,
    update_at: Option<LeaseInstant>,
}

impl GateOptions {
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

        // A guarded keepalived installs its own rules.
        if !config.node.guard && self.no_accept.as_ref() != Some(&no_accept) {
            cx.fence(FenceOp::SetNoAccept(no_accept.iter().copied().collect()));
            self.no_accept = Some(no_accept);
        }
    }

    fn update_localnode(&mut self, cx: &mut Context, instances: &Instances, peers: &Peers) {
        let real_servers = instances
            .iter()
            .filter(|instance| instance.config().localnode);
        let directors: BTreeSet<_> = real_servers
            .flat_map(|instance| peers.director_macs(instance))
            .collect();
        let localnode = (localnode_addresses(instances.config()), directors);

        // An adopted gate keeps its list of directors until gossip provides one.
        if !peers.links().groups.is_empty() && self.localnode.as_ref() != Some(&localnode) {
            let (addresses, directors) = &localnode;
            let directors = directors.iter().copied().collect();
            cx.fence(FenceOp::SetLocalnode(addresses.clone(), directors));
            self.localnode = Some(localnode);
        }
    }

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
