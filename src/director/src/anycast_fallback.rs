//! Serves anycast instances without a lease: `quorum_loss = "serve"`.
//!
//! While there is a quorum, such an instance uses its lease like any other. When the session ends,
//! the fallback takes the group over, and its addresses and services stay in place. The next grant
//! returns the group to the holder, again without an interruption.
//!
//! The gate ignores these addresses. This module therefore never opens or arms the gate, and cannot
//! affect an exclusive group.

use super::action::Action;
use super::activation::{Activations, ReleaseOutcome, UNFENCED_TOKEN};
use super::addresses::Addresses;
use super::context::Context;
use super::instance::{Instance, RouteStage};
use super::instances::Instances;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder::Holder;
use hamesh_model::event::LeaseEvent;
use hamesh_state::command::{GroupName, NodeId, may_share_addresses};
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::time::Duration;

/// How often the fallback claims groups and extends their validity.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long after a poll addresses may be refreshed, and MASTER scripts may start.
const VALIDITY: Duration = Duration::from_secs(1);
/// How long a starting director waits for a lease before it serves without one. Its replicated
/// state may be too old to show that the node is drained.
const START_DELAY: Duration = Duration::from_secs(1);
/// The delay after a failed claim.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The parts of the director that the fallback acts on.
pub(super) struct Parts<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) instances: &'a mut Instances,
    pub(super) activations: &'a mut Activations,
    pub(super) addresses: &'a mut Addresses,
    pub(super) holder: &'a Holder,
    pub(super) cluster: &'a State,
    pub(super) node: NodeId,
    pub(super) is_stopping: bool,
}

/// Claims and releases anycast groups in place of the holder while there is no lease.
pub(super) struct AnycastFallback {
    /// The groups that are served without a lease.
    groups: BTreeSet<GroupName>,
    /// The time of the next periodic poll. `None` if no group uses the fallback.
    poll_at: Option<LeaseInstant>,
    /// No group is claimed before this time.
    claim_after: LeaseInstant,
}

impl AnycastFallback {
    pub(super) fn new(cx: &Context) -> Self {
        Self {
            groups: BTreeSet::new(),
            poll_at: None,
            claim_after: cx.now() + START_DELAY,
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.poll_at
    }

    /// Keeps serving a group that the holder is releasing because its session has ended.
    ///
    /// Returns false if the group does not qualify, in which case the caller must release it.
    pub(super) fn take_over(&mut self, parts: &mut Parts<'_>, group: &str) -> bool {
        let is_announced = |instance: &Instance| instance.route_stage() == RouteStage::Serving;
        let takes_over = parts.holder.is_closing_gate()
            && may_serve(parts, group)
            && parts.instances.in_group(group).all(is_announced);
        if takes_over {
            self.claim(parts, group);
        }
        takes_over
    }

    /// Leaves the group to the holder, which has received a grant for it.
    pub(super) fn on_granted(&mut self, group: &str) {
        self.groups.remove(group);
    }

    /// Releases the group if it is served without a lease.
    pub(super) fn release(&self, parts: &mut Parts<'_>, group: &str) {
        if self.groups.contains(group) {
            parts
                .activations
                .release(parts.cx, parts.instances, group, UNFENCED_TOKEN);
        }
    }

    /// Releases the groups that this director may no longer serve.
    pub(super) fn release_unwanted(&self, parts: &mut Parts<'_>) {
        for group in &self.groups {
            if !may_serve(parts, group) {
                self.release(parts, group);
            }
        }
    }

    /// Records that a group without a lease has been released.
    pub(super) fn on_released(&mut self, cx: &Context, group: &str, outcome: ReleaseOutcome) {
        self.groups.remove(group);
        if outcome == ReleaseOutcome::ClaimFailed {
            self.claim_after = cx.now() + CLAIM_RETRY_INTERVAL;
        }
    }

    /// Releases groups that may no longer be served, and claims those that have no lease.
    pub(super) fn poll(&mut self, parts: &mut Parts<'_>) {
        self.release_unwanted(parts);

        let now = parts.cx.now();
        let is_due = self.poll_at.is_none_or(|at| now.reached(at));
        if parts.cx.has_actions() || !is_due {
            return;
        }

        let configured = parts.instances.groups_served_without_quorum().clone();
        if configured.is_empty() && self.groups.is_empty() {
            self.poll_at = None;
            return;
        }
        self.poll_at = Some(now + POLL_INTERVAL);

        let has_lease = parts.holder.status(now).remaining.is_some();
        if !has_lease && now.reached(self.claim_after) {
            for group in &configured {
                if !parts.activations.contains(group) && may_serve(parts, group) {
                    self.claim(parts, group);
                }
            }
        }

        self.extend_validity(parts, &configured);
    }

    /// Does what a lease renewal would do: keeps the addresses alive, and lets MASTER scripts run.
    fn extend_validity(&self, parts: &mut Parts<'_>, configured: &BTreeSet<GroupName>) {
        let now = parts.cx.now();

        // This also covers groups that still have a lease, because their addresses must not expire
        // between the last renewal and the end of the session.
        let is_claimed = |group: &GroupName| parts.activations.contains(group);
        if configured.iter().any(is_claimed) {
            parts.cx.emit(Action::AllowRefresh(now + VALIDITY));
            let after_gap = false;
            parts.addresses.on_renewed(parts.cx, after_gap);
        }

        // The deadline for scripts is shared by all groups, so it may only be extended if none of
        // them depends on a lease.
        let is_unfenced = |group: &GroupName| self.groups.contains(group);
        if !self.groups.is_empty() && parts.activations.groups().iter().all(is_unfenced) {
            parts
                .cx
                .emit(Action::LeaseChanged(LeaseEvent::Renewed(now + VALIDITY)));
        }
    }

    /// Starts the claim sequence for `group` with [`UNFENCED_TOKEN`] in place of a grant.
    fn claim(&mut self, parts: &mut Parts<'_>, group: &str) {
        let Some(instance) = parts.instances.in_group(group).next() else {
            return;
        };

        tracing::warn!(instance = %instance.name(), "serving the anycast VIP without a lease");
        let definition = instance.definition().clone();
        self.groups.insert(group.to_owned());
        parts.activations.claim(
            parts.cx,
            parts.instances,
            parts.addresses,
            group,
            UNFENCED_TOKEN,
            &definition,
        );
    }
}

/// Whether the anycast `group` may be served without a lease: its instance is healthy, and the last
/// known replicated state gives no reason to refuse it a grant.
fn may_serve(parts: &Parts<'_>, group: &str) -> bool {
    let Parts {
        instances,
        holder,
        cluster,
        node,
        is_stopping,
        ..
    } = parts;
    let Some(instance) = instances.in_group(group).next() else {
        return false;
    };

    let is_ready = instance.config().serves_without_quorum
        && instance.router().status().candidate
        && !instances.retiring().contains(instance.name());
    let is_in_service = !is_stopping
        && cluster
            .members
            .get(node)
            .is_some_and(|member| !member.drained);
    if !is_ready || !is_in_service {
        return false;
    }

    if let Some(sid) = holder.live_session()
        && cluster.must_withdraw(group, sid)
    {
        return false;
    }

    // No exclusive group may hold one of the addresses.
    let holders = cluster.held_addresses();
    let mut addresses = instance.definition().addresses.iter();
    addresses.all(|address| {
        holders
            .get(address)
            .is_none_or(|other| may_share_addresses(group, other))
    })
}
