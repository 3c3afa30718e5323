//! Programs the IPVS services that belong to no VRRP instance while this node has a lease.
//!
//! These services are not exclusive, so they need no grant. The gate passes their traffic whenever
//! it is armed.

use super::action::{Action, Operation};
use super::context::Context;
use hamesh_config::Config;
use hamesh_fencing::holder;
use hamesh_model::ipvs::ServiceGroup;

pub(super) struct StandaloneServices {
    configured: bool,
    leased: bool,
}

impl StandaloneServices {
    /// A `resumed` session keeps the services of the previous process.
    pub(super) fn new(config: &Config, resumed: bool) -> Self {
        Self {
            configured: config.standalone_services().next().is_some(),
            leased: resumed,
        }
    }

    /// Call this after each renewal, and at the end of the session.
    pub(super) fn set_leased(&mut self, cx: &mut Context, leased: bool) {
        self.change_to(cx, Self { leased, ..*self });
    }

    /// Call this once the gate guards the services of `config`.
    pub(super) fn set_config(&mut self, cx: &mut Context, config: &Config) {
        self.change_to(cx, Self::new(config, self.leased));
    }

    fn change_to(&mut self, cx: &mut Context, next: Self) {
        match (self.is_enabled(), next.is_enabled()) {
            (false, true) => {
                cx.start(Operation::EnableServices(vec![ServiceGroup::Standalone]));
                // Otherwise a restart would interrupt the services of a director that holds no VIP.
                cx.push_holder_event(holder::Event::RecordSession);
            }
            (true, false) => cx.emit(Action::DisableServices(vec![ServiceGroup::Standalone])),
            (true, true) | (false, false) => {}
        }
        *self = next;
    }

    fn is_enabled(&self) -> bool {
        self.configured && self.leased
    }
}
