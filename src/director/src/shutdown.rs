//! Cleans up the host at a stop.
//!
//! The gate may only be removed once nothing is left that could answer for a VIP. If any step
//! fails to remove an address or a device, the gate stays in place.

use super::action::{Action, HostError, HostProgress, Operation, OperationId};
use super::addresses::Addresses;
use super::context::Context;
use super::links::Links;

/// The stages of a stop, in order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shutdown {
    /// The holder is releasing its groups.
    HandingOver,
    /// Waiting for this operation to remove the IPVS services.
    StoppingIpvs(OperationId),
    /// Waiting until the addresses are removed.
    RemovingAddresses,
    /// Waiting until the virtual MAC devices are deleted.
    DeletingDevices,
    /// [`Action::Stopped`] has been emitted.
    Finished,
}

impl Shutdown {
    /// Starts the cleanup once the holder has released all groups, and returns the next stage.
    pub(super) fn after_handover(cx: &mut Context, addresses: &mut Addresses) -> Self {
        addresses.retry_removals();
        Self::StoppingIpvs(cx.start(Operation::ShutDownIpvs))
    }

    /// Advances if `id` is the removal of the IPVS services, whether or not that succeeded.
    pub(super) fn on_completed(&mut self, id: OperationId) {
        if *self == Self::StoppingIpvs(id) {
            *self = Self::RemovingAddresses;
        }
    }

    /// Advances once the removal of the addresses or the devices has a result.
    pub(super) fn poll(&mut self, cx: &mut Context, addresses: &Addresses, links: &mut Links) {
        // A router may still need its socket for a priority-0 advertisement.
        if *self == Self::RemovingAddresses && !cx.has_router_events() {
            match addresses.removal_progress() {
                HostProgress::Pending => {}
                HostProgress::Complete => {
                    links.release_all(cx);
                    *self = Self::DeletingDevices;
                }
                HostProgress::Failed(error) => self.finish(cx, &Err(error)),
            }
        }

        if *self == Self::DeletingDevices {
            match links.delete_progress() {
                HostProgress::Pending => {}
                HostProgress::Complete => self.finish(cx, &Ok(())),
                HostProgress::Failed(error) => self.finish(cx, &Err(error)),
            }
        }
    }

    /// Emits the last action, which allows removing the gate only if the cleanup succeeded.
    fn finish(&mut self, cx: &mut Context, result: &Result<(), HostError>) {
        if let Err(error) = result {
            tracing::error!(
                %error,
                "cleanup failed and the gate still blocks the VIPs; run `hamesh remove-gate`"
            );
        }

        cx.emit(Action::Stopped {
            remove_gate: result.is_ok(),
        });
        *self = Self::Finished;
    }
}
