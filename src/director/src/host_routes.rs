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
    /// The token of the pending grant for each announced instance.
    tokens: BTreeMap<InstanceName, FencingToken>,
    /// True if the replicated state has changed since it was last searched for new transfers.
    state_changed: bool,
}

impl IncomingRoutes {
    /// Schedules a search for new transfers. Call this when the replicated state has changed.
    pub(super) fn invalidate(&mut self) {
        self.state_changed = true;
    }

    /// Announces the instances that are being transferred to this director's `session`, and
    /// withdraws those whose transfer has ended without a claim.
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

        if !self.state_changed {
            return;
        }
        self.state_changed = false;

        for (group, entry) in &state.groups {
            let Some(grant) = entry.transfer() else {
                continue;
            };

            for name in instances.names_in_group(group) {
                let is_announced = self.tokens.contains_key(&name) || activations.contains(group);
                if is_announced || !may_claim(instances, &name, grant, session) {
                    continue;
                }

                let incoming = instances.set_route_stage(&name, RouteStage::Incoming);
                if let Some(instance) = incoming {
                    tracing::info!(instance = %name, "host routes announced for a planned move");
                    addresses.add(cx, [instance].into_iter());
                    self.tokens.insert(name, grant.token);
                }
            }
        }
    }

    /// Forgets the transfers that have ended, and removes their addresses unless a claim followed.
    fn withdraw_ended(
        &mut self,
        instances: &Instances,
        addresses: &mut Addresses,
        activations: &Activations,
        state: &State,
        session: Option<SessionId>,
    ) {
        self.tokens.retain(|name, token| {
            // A claim takes over the addresses.
            let is_claimed = instances
                .get(name)
                .is_some_and(|instance| activations.contains(instance.group()));
            if is_claimed {
                return false;
            }

            if is_pending(instances, name, *token, state, session) {
                return true;
            }

            addresses.remove(name);
            false
        });
    }
}

/// Whether `state` still has the grant with `token`, and the instance `name` may claim it.
fn is_pending(
    instances: &Instances,
    name: &str,
    token: FencingToken,
    state: &State,
    session: Option<SessionId>,
) -> bool {
    let Some(instance) = instances.get(name) else {
        return false;
    };

    // The successor becomes the holder if the previous holder's session ends.
    let group = instance.group();
    [state.transfer(group), state.holder(group)]
        .into_iter()
        .flatten()
        .any(|grant| grant.token == token && may_claim(instances, name, grant, session))
}

/// Whether `grant` is for `session`, and the instance `name` is ready to claim it for
/// the first time.
fn may_claim(instances: &Instances, name: &str, grant: &Grant, session: Option<SessionId>) -> bool {
    if Some(grant.sid) != session || instances.retiring().contains(name) {
        return false;
    }
    let Some(instance) = instances.get(name) else {
        return false;
    };

    let was_claimed = instance.token() == Some(grant.token);
    let is_granted = |address| grant.definition.addresses.binary_search(address).is_ok();
    instance.is_available()
        && !was_claimed
        && instance.definition().addresses.iter().all(is_granted)
}
