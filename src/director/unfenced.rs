//! The fallback to plain VRRP on an isolated director: `quorum_loss = "vrrp"`.
//!
//! In this mode a router becomes MASTER without a lease if it receives no advertisements. It never preempts. Two
//! directors that cannot reach each other may both be MASTER, but a node in this mode is never part of a quorum:
//!
//! - The mode begins only after the node's session has ended and no member has been connected for the configured time.
//! - The node suspends its mesh traffic before it opens the gate.
//! - Any contact with a member ends the mode. Mesh traffic resumes only after the gate has been closed.
//!
//! The gate is armed for one master-down interval at a time, so a frozen MASTER stops before a peer takes over.
//! Validation rejects the option in sync groups, so each group here is a single instance.

use super::action::{Action, HostError};
use super::activation::{Activations, ReleaseOutcome, UNFENCED_TOKEN};
use super::addresses::Addresses;
use super::context::{Context, earliest};
use super::instances::Instances;
use crate::model::InstanceName;
use crate::vrrp::router::State;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_raft::command::NodeId;
use hamesh_raft::state::State as ClusterState;
use std::collections::BTreeSet;
use std::time::Duration;

/// A shorter deadline could not be extended reliably.
const MIN_ARM_DURATION: Duration = Duration::from_millis(300);
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const CLOSE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The configured delay is at least three configured leases. This is the same for the lengthened leases of other nodes.
pub(super) fn min_delay(cluster: &ClusterState, node: NodeId) -> Duration {
    let lengthened = cluster.sessions.values().filter(|session| session.lengthened && session.node != node);
    lengthened.map(|session| session.ttl * 3).max().unwrap_or_default()
}

#[derive(Default)]
pub(super) struct UnfencedMode {
    isolated_since: Option<LeaseInstant>,
    /// The instances that use plain VRRP. The mesh is suspended while there are any.
    instances: BTreeSet<InstanceName>,
    /// True while the mode is ending and the gate has not been closed yet.
    leaving: bool,
    enter_at: Option<LeaseInstant>,
    arm_at: Option<LeaseInstant>,
    /// Delays the next claim or, while leaving, the next attempt to close the gate.
    retry_at: Option<LeaseInstant>,
    next_reminder: LeaseInstant,
}

impl UnfencedMode {
    pub(super) fn is_active(&self) -> bool {
        !self.instances.is_empty()
    }

    pub(super) fn instances(&self) -> &BTreeSet<InstanceName> {
        &self.instances
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        earliest([self.enter_at, self.arm_at, self.retry_at])
    }

    /// Counts the time in isolation, and switches each instance to plain VRRP after its delay unless `postpone` is set.
    pub(super) fn on_isolated(
        &mut self,
        cx: &mut Context,
        instances: &mut Instances,
        min_delay: Duration,
        postpone: bool,
    ) {
        let isolated_for = cx.now().since(*self.isolated_since.get_or_insert(cx.now()));
        self.enter_at = None;
        if postpone || self.leaving {
            return;
        }
        let waiting = instances.unfenced_after().iter().filter(|(name, _)| !self.instances.contains(*name));
        for (name, delay) in waiting.map(|(name, delay)| (name.clone(), min_delay.max(*delay))).collect::<Vec<_>>() {
            if isolated_for < delay {
                self.enter_at = earliest([self.enter_at, Some(cx.now() + (delay - isolated_for))]);
                continue;
            }
            tracing::error!(instance = %name, "no member is reachable; falling back to VRRP without a lease");
            cx.emit(Action::SuspendMesh(true));
            instances.set_unfenced(cx, &name, true);
            self.instances.insert(name);
        }
    }

    /// Ends the mode and resets the time in isolation.
    pub(super) fn on_contact(&mut self, cx: &mut Context, instances: &Instances, activations: &mut Activations) {
        (self.isolated_since, self.enter_at) = (None, None);
        self.leave(cx, instances, activations);
    }

    /// Ends the mode. If the node is still isolated, the mode then begins again with a new election.
    pub(super) fn leave(&mut self, cx: &mut Context, instances: &Instances, activations: &mut Activations) {
        if self.is_active() && !self.leaving {
            (self.leaving, self.arm_at, self.retry_at) = (true, None, None);
            for name in &self.instances {
                if activations.contains(name) {
                    cx.push_holder_event(holder::Event::ServedWithoutLease(name.clone()));
                }
                self.release(cx, instances, activations, name);
            }
            activations.close_all(cx);
        }
    }

    /// Releases the instance if it is served without a lease.
    pub(super) fn release(&self, cx: &mut Context, instances: &Instances, activations: &mut Activations, name: &str) {
        if self.instances.contains(name) && activations.contains(name) {
            activations.release(cx, instances, name, UNFENCED_TOKEN);
        }
    }

    pub(super) fn on_released(
        &mut self,
        cx: &mut Context,
        instances: &Instances,
        activations: &mut Activations,
        outcome: ReleaseOutcome,
    ) {
        match outcome {
            ReleaseOutcome::Released => {}
            ReleaseOutcome::ClaimFailed => self.retry_at = Some(cx.now() + CLAIM_RETRY_INTERVAL),
            // Arming the gate for the other instances would also keep this one open.
            ReleaseOutcome::CloseFailed => self.leave(cx, instances, activations),
        }
    }

    pub(super) fn on_gate_closed(
        &mut self,
        cx: &mut Context,
        instances: &mut Instances,
        result: Result<(), HostError>,
    ) {
        // Waiting for the gate to expire is not enough: the next session would arm it with these groups still open.
        if let Err(error) = result {
            self.retry_at = Some(cx.now() + CLOSE_RETRY_INTERVAL);
            return tracing::error!(%error, "cannot close the gate; the mesh stays suspended until a retry succeeds");
        }
        for name in &self.instances {
            tracing::warn!(instance = %name, "VRRP fallback ended; a lease is required again");
            instances.set_unfenced(cx, name, false);
            instances.campaign(cx, name);
        }
        *self = Self { isolated_since: self.isolated_since, ..Self::default() };
        cx.emit(Action::SuspendMesh(false));
    }

    /// Claims the instances that have won their election, and keeps the gate armed for them.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context,
        instances: &mut Instances,
        activations: &mut Activations,
        addresses: &mut Addresses,
    ) {
        let retry = cx.take_expired(&mut self.retry_at);
        if self.leaving {
            if retry {
                activations.close_all(cx);
            }
            return;
        }
        for name in &self.instances {
            let Some(instance) = instances.get(name) else { continue };
            if instance.router().state() == State::Claiming && !activations.contains(name) && self.retry_at.is_none() {
                let definition = instance.definition().clone();
                activations.claim(cx, instances, addresses, name, UNFENCED_TOKEN, &definition);
                self.arm_at = Some(cx.now());
            }
        }
        if cx.take_expired(&mut self.arm_at) {
            self.arm(cx, instances, activations);
        }
    }

    fn arm(&mut self, cx: &mut Context, instances: &Instances, activations: &Activations) {
        let claimed = activations.groups();
        let configs = claimed.iter().filter_map(|name| Some(instances.get(name)?.config()));
        let master_down = configs.map(|config| config.interval * u32::from(config.timing.down_timer_adverts)).min();
        let Some(duration) = master_down.map(|duration| duration.max(MIN_ARM_DURATION)) else { return };
        Activations::arm(cx, cx.now() + duration);
        // Arming also refreshes the addresses, whose lifetime is one lease.
        self.arm_at = Some(cx.now() + duration.min(instances.config().lease.ttl) / 4);
        if cx.now().reached(self.next_reminder) {
            self.next_reminder = cx.now() + REMINDER_INTERVAL;
            tracing::error!(instances = %claimed.join(","), "serving without a lease; split brain is possible until the quorum is restored");
        }
    }
}
