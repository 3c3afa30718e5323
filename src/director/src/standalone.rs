//! Programs the IPVS services that belong to no VRRP instance while this node has a lease.
//!
//! These services are not exclusive, so they need no grant. The gate passes their traffic whenever
//! it is armed.

use super::action::{Action, Operation};
use super::context::Context;
use hamesh_config::Config;
use hamesh_fencing::holder;
use hamesh_model::ipvs::ServiceGroup;

/// The conditions under which the standalone services are programmed.
pub(super) struct StandaloneServices {
    /// True if the configuration has any standalone service.
    configured: bool,
    /// True from the first renewal of a session until its end.
    leased: bool,
    /// See [`Event::InService`](super::Event::InService).
    in_service: bool,
    /// See [`Config::needs_lease_without_vips`].
    needs_lease: bool,
    /// The value of `needs_lease` that was last sent to the holder.
    holder_needs_lease: bool,
}

impl StandaloneServices {
    /// Creates the initial state. If the session is `resumed`, the services of the previous process
    /// are still programmed.
    pub(super) fn new(config: &Config, resumed: bool, in_service: bool) -> Self {
        Self {
            configured: config.standalone_services().next().is_some(),
            leased: resumed,
            in_service,
            needs_lease: config.needs_lease_without_vips(),
            holder_needs_lease: false,
        }
    }

    /// Records whether the node has a lease. Call this at each renewal, and when the session ends.
    pub(super) fn set_leased(&mut self, cx: &mut Context, leased: bool) {
        self.change_to(cx, Self { leased, ..*self });
    }

    pub(super) fn set_in_service(&mut self, cx: &mut Context, in_service: bool) {
        self.change_to(
            cx,
            Self {
                in_service,
                ..*self
            },
        );
    }

    /// Follows a reload. Call this once the gate guards the services of `config`.
    pub(super) fn set_config(&mut self, cx: &mut Context, config: &Config) {
        let next = Self {
            holder_needs_lease: self.holder_needs_lease,
            ..Self::new(config, self.leased, self.in_service)
        };
        self.change_to(cx, next);
    }

    /// Moves to the state `next`, and enables or disables the services if that requires it.
    fn change_to(&mut self, cx: &mut Context, next: Self) {
        let was_enabled = self.is_enabled();
        *self = next;

        if self.holder_needs_lease != self.needs_lease {
            self.holder_needs_lease = self.needs_lease;
            cx.push_holder_event(holder::Event::SetLeaseNeeded(self.needs_lease));
        }

        if self.is_enabled() == was_enabled {
            return;
        }

        let services = vec![ServiceGroup::Standalone];
        if self.is_enabled() {
            cx.start(Operation::EnableServices(services));
            // A restart keeps the services only if the session is in the lease record, which a
            // director that holds no VIP would not write by itself.
            cx.push_holder_event(holder::Event::RecordSession);
        } else {
            cx.emit(Action::DisableServices(services));
        }
    }

    fn is_enabled(&self) -> bool {
        self.configured && self.leased && self.in_service
    }
}
