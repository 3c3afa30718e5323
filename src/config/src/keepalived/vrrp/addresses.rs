//! The `virtual_ipaddress` and `virtual_ipaddress_excluded` blocks of an instance.

use super::family::InstanceFamily;
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::keepalived::lexer::{Statement, Word};
use crate::keepalived::value;
use crate::schema::VipEntry;
use crate::syntax::{AddressLine, ScopedAddress, check_interface_name, parse_address};
use hamesh_model::address::Label;
use hamesh_state::address::Family;
use hamesh_vrrp::advert::MAX_ADDRESSES;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::ControlFlow;

/// The number of IPv6 addresses that keepalived advertises with an MTU of 1500.
const MAX_IPV6_ADDRESSES: usize = 89;

/// The options of an address that take a value.
const VALUE_OPTIONS: KeywordSet = KeywordSet("dev peer scope label brd broadcast preferred_lft");
/// The options of an address that take no value.
const FLAG_OPTIONS: KeywordSet =
    KeywordSet("use_vmac no_track home mngtmpaddr noprefixroute autojoin");

/// Splits the line of a virtual or static address into the address and the words of its options,
/// without those that keepalived ignores.
///
/// Returns `None` if keepalived skips the whole line.
pub(super) fn split_address(
    words: &[Word],
    cx: &ParseContext,
) -> Option<(Spanned<IpNet>, Vec<Word>)> {
    let (first, options) = words.split_first()?;
    let address = parse_prefix(first, cx)?;

    let mut used = Vec::new();
    let mut options = options.iter();
    while let Some(option) = options.next() {
        let name = option.value.as_str();
        if VALUE_OPTIONS.contains(name) {
            let value = options
                .next()
                .or_else(|| cx.fail(&option.span, format!("`{name}` needs a value")))?;
            check_option_value(name, value, address, cx)?;
            used.extend([option.clone(), value.clone()]);
        } else if FLAG_OPTIONS.contains(name) {
            used.push(option.clone());
        } else {
            cx.recover("the word is ignored", || {
                report_unexpected(option, &[VALUE_OPTIONS, FLAG_OPTIONS], cx);
            });
        }
    }

    Some((first.clone().map(|_| address), used))
}

/// Checks the value of the option `name`. Returns `None` if keepalived skips the line.
fn check_option_value(name: &str, value: &Word, address: IpNet, cx: &ParseContext) -> Option<()> {
    let text = value.value.as_str();
    let is_broadcast =
        address.addr().is_ipv4() && (matches!(text, "+" | "-") || text.parse::<Ipv4Addr>().is_ok());

    match name {
        "dev" => cx.without_recovery(|| check_interface_name(text, &value.span, cx)),
        "brd" | "broadcast" if !is_broadcast => {
            return cx.fail(
                &value.span,
                format!("`{text}` is not a valid broadcast address for `{address}`"),
            );
        }
        "label" if Label::new(text).is_none() => {
            return cx.fail(
                &value.span,
                format!("label `{text}` is longer than 15 bytes"),
            );
        }
        _ => {}
    }

    Some(())
}

/// Parses `IP[/LENGTH]`. An invalid length gives a host prefix.
fn parse_prefix(word: &Word, cx: &ParseContext) -> Option<IpNet> {
    let (ip, length) = match word.value.split_once('/') {
        Some((ip, length)) => (ip, Some(length)),
        None => (word.value.as_str(), None),
    };
    let ip = word.clone().map(|_| ip.to_owned());
    let host = IpNet::from(value::parse_word::<IpAddr>(&ip, "an IP address", cx)?);

    let max = host.max_prefix_len();
    let length = length.and_then(|length| {
        let length = word.clone().map(|_| length.to_owned());
        let parse = || value::leading_number(&length, "the prefix length", 1..=max, cx);
        cx.read_address_number(&length.value, || {
            cx.recover(format!("{max} is used"), parse)
        })
    });

    IpNet::new(host.addr(), length.unwrap_or(max)).ok()
}

/// The virtual MAC keywords that an instance has.
#[derive(Clone, Copy)]
pub(super) struct VmacSettings {
    /// The instance has a virtual MAC interface on its primary interface.
    pub use_vmac: bool,
    /// Addresses on another interface, or of the other family, get a virtual MAC interface too.
    pub use_vmac_addr: bool,
}

/// The VIPs of one instance.
#[derive(Default)]
pub(super) struct VirtualAddresses {
    /// The addresses from `virtual_ipaddress`.
    pub advertised: Vec<Spanned<VipEntry>>,
    /// The addresses that are assigned without being advertised.
    pub excluded: Vec<Spanned<VipEntry>>,
    /// The lines of `virtual_ipaddress` that keepalived advertises and hamesh does not assign.
    pub advertised_only: Vec<IpAddr>,
    /// The addresses with the option `use_vmac`, each with its `dev`.
    use_vmac: BTreeSet<(IpAddr, Option<String>)>,
    /// All addresses so far, so that only a repeated one needs a search.
    seen: BTreeSet<IpAddr>,
}

impl VirtualAddresses {
    /// Adds the addresses of a `virtual_ipaddress` or `virtual_ipaddress_excluded` block.
    /// `primary` is the instance's interface, if an earlier line has set it.
    pub fn parse_list(
        &mut self,
        list: &Statement,
        primary: Option<&String>,
        family: &mut InstanceFamily,
        cx: &ParseContext,
    ) {
        let is_advertised = list.keyword() == "virtual_ipaddress";
        for line in list.children() {
            let Some((address, words)) = cx.read_address(|| split_address(&line.words(), cx))
            else {
                continue;
            };
            let ip = address.value.addr();

            // Only excluded addresses may be of the other family.
            let admit = || family.admit(ip, line.span(), cx).then_some(ip);
            if is_advertised && cx.read_address(admit).is_none() {
                continue;
            }

            match self.parse_new_address(&address, &words, primary, cx) {
                Some(address) if is_advertised => self.advertised.push(address),
                Some(address) => self.excluded.push(address),
                None if is_advertised => self.advertised_only.push(ip),
                None => {}
            }
        }
    }

    /// Parses the result of [`split_address`]. Returns `None` if the address is a duplicate or
    /// cannot be assigned.
    fn parse_new_address(
        &mut self,
        address: &Spanned<IpNet>,
        words: &[Word],
        primary: Option<&String>,
        cx: &ParseContext,
    ) -> Option<Spanned<VipEntry>> {
        let ip = address.value.addr();
        let span = &address.span;
        if ip.is_multicast() && words.iter().any(|word| word.value == "autojoin") {
            return cx.refuse(Diagnostic::error(
                span,
                format!("the multicast group `{ip}` cannot be a VIP"),
            ));
        }

        let is_vmac = |word: &Word| word.value == "use_vmac";
        let on_unknown = |word: &Word| {
            if is_vmac(word) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let (address, options) = cx.recover("it is ignored", || {
            parse_address(&AddressLine::new(address, words, cx), on_unknown, cx)
        })?;

        let scoped = ScopedAddress::new(ip, options.device.as_ref().or(primary));
        let is_duplicate = |earlier: &&VipEntry| {
            ScopedAddress::new(earlier.addr(), earlier.options.device.as_ref().or(primary))
                == scoped
        };
        let is_repeated = !self.seen.insert(ip);
        if is_repeated && let Some(earlier) = self.entries().find(is_duplicate) {
            let error = Diagnostic::error(span, format!("`{ip}` is listed twice"));
            if let (Some(earlier_device), Some(device)) = (&earlier.options.device, &options.device)
                && earlier_device != device
            {
                return cx.refuse(error.help("only a link-local address can be on two interfaces"));
            }

            let help =
                "remove the duplicate on every router, because routers compare their address lists";
            return cx.recover("the first is used", || cx.reject(error.help(help)));
        }

        if words.iter().any(is_vmac) {
            self.use_vmac.insert((ip, options.device.clone()));
        }

        Some(address.map(|net| VipEntry { net, options }))
    }

    fn entries(&self) -> impl Iterator<Item = &VipEntry> {
        let entries = self.advertised.iter().chain(&self.excluded);
        entries.map(|entry| &entry.value)
    }

    /// The first advertised address.
    pub fn first(&self) -> Option<IpAddr> {
        self.advertised.first().map(|first| first.value.addr())
    }

    /// Whether there is no address to advertise.
    pub fn is_omitted(&self) -> bool {
        self.advertised.is_empty() && self.advertised_only.is_empty()
    }

    /// Whether any address is on an interface other than `primary`, or has its own virtual MAC.
    pub fn uses_other_interface(&self, primary: &str) -> bool {
        self.entries().any(|VipEntry { options, .. }| {
            options.parent.is_some() || options.device.as_ref().is_some_and(|dev| dev != primary)
        })
    }

    /// Sets `parent` for each address that needs a separate virtual MAC interface. The
    /// interfaces are named later.
    pub fn assign_vmacs(&mut self, primary: &str, family: Family, vmac: VmacSettings) {
        for entry in self.advertised.iter_mut().chain(&mut self.excluded) {
            let address = entry.value.addr();
            let options = &mut entry.value.options;

            let interface = options.device.as_deref().unwrap_or(primary);
            let requested = self.use_vmac.contains(&(address, options.device.clone()));
            let fits_instance_vmac = interface == primary && Family::of(address) == family;
            let needs_own_vmac = if fits_instance_vmac {
                requested && !vmac.use_vmac
            } else {
                requested || vmac.use_vmac_addr
            };

            if needs_own_vmac {
                options.parent = Some(interface.to_owned());
                options.device = None;
            }
        }
    }

    /// Excludes the addresses that do not fit in an advertisement. The limit must equal that of
    /// keepalived peers, because they compare the address count.
    pub fn limit_advertised(&mut self, family: Family, cx: &ParseContext) {
        let max = if family == Family::V6 {
            MAX_IPV6_ADDRESSES
        } else {
            MAX_ADDRESSES
        };

        if let Some(surplus) = self.advertised.get(max) {
            cx.warn(
                &surplus.span,
                format!("only the first {max} addresses are advertised, as in keepalived"),
            );
            self.excluded.extend(self.advertised.split_off(max));
        }
    }
}
