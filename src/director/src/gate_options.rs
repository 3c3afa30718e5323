//! Maintains the gate's sets for `accept = false` and `localnode`, which do not depend on a lease.

use super::action::{DirectorMacs, FenceOp, HostError};
use super::context::Context;
use super::instance::Instance;
use super::instances::Instances;
use super::lan::peers::Peers;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_state::state::State;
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
    /// The senders for `localnode`. `None` if the gate's contents are unknown.
    director_macs: Option<DirectorMacs>,
    /// When to compare the sets with the configuration again.
    update_at: Option<LeaseInstant>,
}

impl GateOptions {
    /// Schedules an update. Call this when the instances or the peers have changed.
    pub(super) fn invalidate(&mut self, cx: &Context) {
        self.update_at = Some(cx.now());
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.update_at
    }

    pub(super) fn poll(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        peers: &Peers,
        state: &State,
    ) {
        if !cx.take_expired(&mut self.update_at) {
            return;
        }

        self.update_no_accept(cx, instances);
        self.update_director_macs(cx, instances, peers, state);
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

    /// Writes the other directors' MAC addresses, if they have changed.
    fn update_director_macs(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        peers: &Peers,
        state: &State,
    ) {
        let mut known = BTreeSet::new();
        let mut is_complete = true;
        for instance in instances.iter() {
            if instance.config().is_real_server() {
                known.extend(peers.director_macs(instance));
                is_complete &= peers.has_all_macs(instance, state);
            }
        }

        let macs = DirectorMacs {
            known: known.into_iter().collect(),
            is_complete,
        };
        if self.director_macs.as_ref() != Some(&macs) {
            cx.fence(FenceOp::SetDirectorMacs(macs.clone()));
            self.director_macs = Some(macs);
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
