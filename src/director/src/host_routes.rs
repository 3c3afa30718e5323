//! Moves the host routes of a routed or anycast group ahead of its lease.
//!
//! The announcement of such a VIP is its address, which a routing daemon exports. Routers need much
//! longer to change their paths than directors need to hand over a lease. A planned move therefore
//! starts with the routes:
//!
//! ```text
//! holder      serving --| withdrawn, still serving ---| gate closed
//! successor             | announced, gate closed -----| serving
//! routers               |------- converging -------|
//!                       PrepareTransfer               withdrawal_delay later
//! ```
//!
//! This module only changes addresses and routes. `Holder` keeps the gate open during the
//! withdrawal delay, but never beyond the lease.

use super::activation::Activations;
use super::addresses::Addresses;
use super::context::Context;
use super::instance::RouteStage;
use super::instances::Instances;
use hamesh_model::InstanceName;
use hamesh_state::command::{FencingToken, SessionId};
use hamesh_state::state::{Grant, State};
use std::collections::BTreeMap;

/// Withdraws the host routes of a claimed group. Its addresses keep working until it is released.
pub(super) fn withdraw(
    cx: &mut Context,
    instances: &mut Instances,
    addresses: &mut Addresses,
    group: &str,
) {
    for name in instances.names_in_group(group) {
        if let Some(instance) = instances.set_route_stage(&name, RouteStage::Withdrawn) {
            tracing::info!(instance = %name, "host routes withdrawn");
            addresses.update(cx, instance);
        }
    }
}

/// The instances that this director announces because it is their successor.
#[derive(Default)]
pub(super) struct IncomingRoutes {
    tokens: BTreeMap<InstanceName, FencingToken>,
    state_changed: bool,
}

impl IncomingRoutes {
    /// Call this when the applied state has changed.
    pub(super) fn invalidate(&mut self) {
        self.state_changed = true;
    }

    /// Announces new transfers to `session`, and withdraws those that have ended without a claim.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context,
        instances: &mut Instances,
        addresses: &mut Addresses,
        activations: &Activations,
        state: &State,
        session: Option<SessionId>,
    ) {
        self.withdraw_ended(instances, addresses, activations, state, session);

        if !std::mem::take(&mut self.state_changed) {
            return;
        }

        for (group, entry) in &state.groups {
            let Some(grant) = &entry.successor else {
                continue;
            };

            for name in instances.names_in_group(group) {
                if !self.tokens.contains_key(&name)
                    && !activations.contains(group)
                    && may_claim(instances, &name, grant, session)
                    && let Some(instance) = instances.set_route_stage(&name, RouteStage::Incoming)
                {
                    tracing::info!(instance = %name, "host routes announced for a planned move");
                    addresses.add(cx, [instance].into_iter());
                    self.tokens.insert(name, grant.token);
                }
            }
        }
    }

    fn withdraw_ended(
        &mut self,
        instances: &Instances,
        addresses: &mut Addresses,
        activations: &Activations,
        state: &State,
        session: Option<SessionId>,
    ) {
        self.tokens.retain(|name, token| {
            let Some(group) = instances.get(name).map(|instance| instance.group()) else {
                addresses.remove(name);
                return false;
            };
            if activations.contains(group) {
                return false;
            }

            // The successor becomes the holder if the previous holder's session ends.
            let grants = [state.successor(group), state.holder(group)];
            let is_pending = grants
                .into_iter()
                .flatten()
                .any(|grant| grant.token == *token && may_claim(instances, name, grant, session));
            if !is_pending {
                addresses.remove(name);
            }
            is_pending
        });
    }
}

/// Whether `grant` is for `session`, and the instance is ready to serve it and has not done so yet.
fn may_claim(instances: &Instances, name: &str, grant: &Grant, session: Option<SessionId>) -> bool {
    let is_granted = |address| grant.definition.addresses.binary_search(address).is_ok();
    Some(grant.sid) == session
        && !instances.retiring().contains(name)
        && instances.get(name).is_some_and(|instance| {
            instance.is_available()
                && instance.token() != Some(grant.token)
                && instance.definition().addresses.iter().all(is_granted)
        })
}
