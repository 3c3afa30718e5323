//! The address family of an instance.

use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use hamesh_state::address::Family;
use std::net::IpAddr;

/// The address family of a `vrrp_instance`, while the block is being parsed.
///
/// The first VIP, source, peer or multicast group in the block sets it, and later addresses must
/// match. Without any, `native_ipv6` selects IPv6.
#[derive(Default)]
pub(super) struct InstanceFamily(Option<Spanned<Family>>);

impl InstanceFamily {
    /// Returns whether `ip` has the family of the instance, and reports an error if it does not.
    /// The first call sets the family.
    pub fn admit(&mut self, ip: IpAddr, span: &Span, cx: &ParseContext) -> bool {
        let first = self.0.get_or_insert_with(|| span.attach(Family::of(ip)));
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

    /// Applies the `native_ipv6` at `span`, after all addresses.
    pub fn prefer_ipv6(&mut self, span: &Span, cx: &ParseContext) {
        if self.0.get_or_insert_with(|| span.attach(Family::V6)).value == Family::V4 {
            cx.warn(span, "`native_ipv6` has no effect with IPv4 addresses");
        }
    }

    /// Returns the family, which is IPv4 if no address has set it.
    pub fn get(&self) -> Family {
        self.0.as_ref().map_or(Family::V4, |first| first.value)
    }
}
