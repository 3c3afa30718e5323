//! The `virtual_ipaddress` and `virtual_ipaddress_excluded` blocks of an instance.

use crate::config::diagnostic::{ParseContext, Spanned};
use crate::config::keepalived::keywords::{KeywordSet, is_ignored, report_unexpected};
use crate::config::keepalived::lexer::{Statement, Word};
use crate::config::schema::AddressOptions;
use crate::config::syntax::parse_address;
use crate::vrrp::advert::MAX_ADDRESSES;
use hamesh_raft::command::Family;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The number of IPv6 addresses that keepalived advertises with an MTU of 1500.
const MAX_IPV6_ADDRESSES: usize = 89;

const OPTIONS: KeywordSet = KeywordSet(
    "dev use_vmac peer scope label brd broadcast no_track home mngtmpaddr noprefixroute autojoin preferred_lft",
);

#[derive(Default)]
pub(super) struct VirtualAddresses {
    pub advertised: Vec<Spanned<IpNet>>,
    pub excluded: Vec<Spanned<IpNet>>,
    pub options: BTreeMap<IpAddr, AddressOptions>,
    /// The addresses with the option `use_vmac`.
    use_vmac: BTreeSet<IpAddr>,
    has_errors: bool,
}

impl VirtualAddresses {
    pub fn parse_list(&mut self, list: &Statement, cx: &ParseContext) {
        for line in list.require_block(cx) {
            let address = self.parse_line(line, cx);
            match list.keyword() {
                "virtual_ipaddress" => self.advertised.extend(address),
                _ => self.excluded.extend(address),
            }
            line.forbid_block(cx);
        }
    }

    fn parse_line(&mut self, line: &Statement, cx: &ParseContext) -> Option<Spanned<IpNet>> {
        let find_option = |name: &str| line.arguments.iter().find(|word| word.value == name);
        let is_ipv6 = line.keyword().contains(':');
        if is_ipv6 && let Some(option) = find_option("brd").or(find_option("broadcast")) {
            cx.warn(&option.span, format!("an IPv6 address with `{}` is skipped, as in keepalived", option.value));
            return None;
        }
        let accept_extra_option = |option: &Word| {
            if option.value == "use_vmac" {
                return true;
            }
            report_unexpected(option, &[OPTIONS], cx);
            is_ignored(&option.value)
        };
        let parsed = parse_address(&line.words(), accept_extra_option, cx);
        self.has_errors |= parsed.is_none();
        let (address, mut options) = parsed?;
        // keepalived deprecates only /128 addresses, so others may be chosen as source addresses.
        if is_ipv6 && address.value.prefix_len() < 128 {
            options.attributes.preferred.get_or_insert(true);
        }
        if let Some(option) = find_option("use_vmac") {
            if options.device.is_some() {
                self.use_vmac.insert(address.value.addr());
            } else {
                cx.warn(&option.span, "`use_vmac` has no effect on an address without `dev`, as in keepalived");
            }
        }
        self.options.insert(address.value.addr(), options);
        Some(address)
    }

    /// The first advertised address.
    pub fn first(&self) -> Option<IpAddr> {
        self.advertised.first().map(|first| first.value.addr())
    }

    /// Whether there is no address to advertise, and the cause is not an error that was already reported.
    pub fn is_omitted(&self) -> bool {
        self.advertised.is_empty() && !self.has_errors
    }

    /// Whether any address is on an interface other than `primary`, or has its own virtual MAC interface.
    pub fn uses_other_interface(&self, primary: &str) -> bool {
        let mut options = self.options.values();
        options.any(|options| options.parent.is_some() || options.device.as_ref().is_some_and(|dev| dev != primary))
    }

    /// Sets `parent` for each address that needs a separate virtual MAC interface. The interfaces are named later.
    ///
    /// `use_vmac_addr` selects all addresses whose interface or family differs from that of the instance.
    pub fn assign_vmacs(&mut self, primary: &str, family: Family, instance_has_vmac: bool, use_vmac_addr: bool) {
        for (address, options) in &mut self.options {
            let interface = options.device.as_deref().unwrap_or(primary);
            let requested = self.use_vmac.contains(address);
            let matches_instance = interface == primary && Family::of(*address) == family;
            let separate = if matches_instance { requested && !instance_has_vmac } else { requested || use_vmac_addr };
            if separate {
                options.parent = Some(interface.to_owned());
                options.device = None;
            }
        }
    }

    /// Excludes the addresses that do not fit in an advertisement. The limit must equal that of keepalived peers,
    /// because they compare the address count.
    pub fn limit_advertised(&mut self, family: Family, cx: &ParseContext) {
        let max = if family == Family::V6 { MAX_IPV6_ADDRESSES } else { MAX_ADDRESSES };
        if let Some(surplus) = self.advertised.get(max) {
            cx.warn(&surplus.span, format!("only the first {max} addresses are advertised, as in keepalived"));
            self.excluded.extend(self.advertised.split_off(max));
        }
    }
}
