//! The address family of an instance.

use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use hamesh_state::command::Family;
use std::net::IpAddr;

/// The family of the first VIP, source, peer or multicast group in the block.
#[derive(Default)]
pub(super) struct InstanceFamily(Option<Spanned<Family>>);

impl InstanceFamily {
    /// Returns true if `ip` has the instance's family or is the first address. Otherwise reports
    /// it.
    pub fn admit(&mut self, ip: IpAddr, span: &Span, cx: &ParseContext) -> bool {
        let first = self.0.get_or_insert_with(|| Spanned {
            value: Family::of(ip),
            span: span.clone(),
        });
        if first.value == Family::of(ip) {
            return true;
        }

        let error = Diagnostic::error(
            span,
            format!("`{ip}` has a different address family than the instance"),
        );
        let help = "a VIP of the other family belongs in `virtual_ipaddress_excluded`";
        cx.report(error.related(&first.span, "sets the family").help(help));
        false
    }

    /// The default is IPv4.
    pub fn get(&self) -> Family {
        self.0.as_ref().map_or(Family::V4, |first| first.value)
    }
}
