//! Addresses in the syntax of `ip address`:
//!
//! ```text
//! IP[/LENGTH] [dev INTERFACE[@PARENT]] [scope SCOPE] [label LABEL] [brd IP] [peer IP[/LENGTH]]
//!     [preferred_lft SECONDS] [noprefixroute] [no_track]
//! ```

use super::route::parse_scope;
use super::value::{check_interface_name, parse_prefix};
use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::schema::AddressOptions;
use hamesh_model::address::{FLAGS, Label, Vip, has_broadcast};
use ipnet::{IpNet, Ipv4Net};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::ControlFlow;

/// An address that can be assigned to an interface, and the words of its options.
pub struct AddressLine<'a> {
    /// `None` if the address is invalid. The options are checked even then.
    address: Option<IpNet>,
    span: &'a Span,
    options: &'a [Spanned<String>],
}

impl<'a> AddressLine<'a> {
    /// Parses the first of `words`, and reports an invalid address. `None` if there is no word.
    pub fn parse(words: &'a [Spanned<String>], cx: &ParseContext) -> Option<Self> {
        let (Spanned { value: text, span }, options) = words.split_first()?;
        Some(Self {
            address: report_invalid(parse_assignable(text), span, cx),
            span,
            options,
        })
    }

    /// Takes an `address` that is already parsed, and reports it if it is reserved.
    pub fn new(
        address: &'a Spanned<IpNet>,
        options: &'a [Spanned<String>],
        cx: &ParseContext,
    ) -> Self {
        let Spanned { value: net, span } = address;
        let checked = check_not_reserved(net.addr()).map(|()| *net);
        Self {
            address: report_invalid(checked, span, cx),
            span,
            options,
        }
    }
}

fn report_invalid(
    address: Result<IpNet, AddressError<'_>>,
    span: &Span,
    cx: &ParseContext,
) -> Option<IpNet> {
    match address {
        Ok(address) => Some(address),
        Err(error) => {
            let help = "for example \"203.0.113.10/24\"";
            cx.reject(Diagnostic::error(span, error.to_string()).help(help))
        }
    }
}

/// Parses the options of an address. Returns `None` if the address is invalid.
///
/// `on_unknown` is called for each word that is not a known option. If it breaks, the rest of the
/// line is ignored.
pub fn parse_address(
    line: &AddressLine<'_>,
    on_unknown: impl Fn(&Spanned<String>) -> ControlFlow<()>,
    cx: &ParseContext,
) -> Option<(Spanned<IpNet>, AddressOptions)> {
    let mut address = line.address;
    let mut options = AddressOptions::default();

    let mut words = line.options.iter();
    while let Some(keyword) = words.next() {
        match keyword.value.as_str() {
            "no_track" => options.untracked = true,
            "dev" | "scope" | "label" | "brd" | "broadcast" | "peer" | "preferred_lft" => {
                let Some(value) = words.next() else {
                    cx.error(&keyword.span, format!("`{}` needs a value", keyword.value));
                    break;
                };
                set_option(&mut options, address.as_mut(), keyword, value, cx);
            }
            text => {
                if let Some((_, flag)) = FLAGS.iter().find(|(name, _)| *name == text) {
                    options.attributes.flags |= flag;
                    continue;
                }

                if on_unknown(keyword).is_break() {
                    break;
                }
            }
        }
    }

    Some((line.span.attach(address?), options))
}

/// Parses a static address, which stays assigned regardless of any lease.
///
/// Returns the name of its interface, which is `dev` or else `default_interface`, and the address.
pub fn parse_static_address(
    line: &AddressLine<'_>,
    default_interface: Option<&str>,
    cx: &ParseContext,
) -> Option<(String, Vip)> {
    const EXAMPLE: &str = "for example `10.0.5.1/24 dev eth1`";
    let on_unknown = |word: &Spanned<String>| {
        let message = format!("unsupported address option `{}`", word.value);
        cx.report(Diagnostic::error(&word.span, message).help(EXAMPLE));
        ControlFlow::Break(())
    };
    let (Spanned { value: net, span }, options) = parse_address(line, on_unknown, cx)?;

    if let Some(parent) = options.parent {
        let error = Diagnostic::error(&span, "a static address cannot have a virtual MAC");
        cx.report(error.help(format!("use `dev {parent}`")));
    }

    let Some(interface) = options.device.or(default_interface.map(str::to_owned)) else {
        let message = format!("`{net}` needs an interface");
        return cx.reject(Diagnostic::error(&span, message).help(EXAMPLE));
    };

    let vip = Vip {
        attributes: options.attributes,
        ..net.into()
    };
    Some((interface, vip))
}

/// Warns and returns true if a static address, route or rule has `no_track`.
pub fn warn_static_no_track(words: &[Spanned<String>], cx: &ParseContext) -> bool {
    let Some(word) = words.iter().find(|word| word.value == "no_track") else {
        return false;
    };

    let warning = Diagnostic::warning(&word.span, "`no_track` has no effect on static entries");
    cx.report(warning.help("hamesh restores deleted entries without a failover"));
    true
}

/// Why a text is not an address that can be assigned to an interface.
#[derive(Debug, thiserror::Error)]
enum AddressError<'a> {
    #[error("`{0}` is not an address")]
    Syntax(&'a str),
    #[error("prefix length `{0}` is not between 1 and {1}")]
    PrefixLength(&'a str, u8),
    #[error("`{0}` cannot be a virtual address")]
    Reserved(IpAddr),
}

/// Parses a unicast address that can be assigned to an interface.
fn parse_assignable(text: &str) -> Result<IpNet, AddressError<'_>> {
    let (ip, length) = text.split_once('/').unwrap_or((text, ""));
    let ip: IpAddr = ip.parse().map_err(|_| AddressError::Syntax(text))?;
    check_not_reserved(ip)?;

    let max_length = IpNet::from(ip).max_prefix_len();
    parse_prefix(text)
        .filter(|net| net.prefix_len() > 0)
        .ok_or(AddressError::PrefixLength(length, max_length))
}

fn check_not_reserved(ip: IpAddr) -> Result<(), AddressError<'static>> {
    let reserved = match ip {
        IpAddr::V4(ip) => ip.is_broadcast(),
        IpAddr::V6(ip) => ip.to_ipv4_mapped().is_some(),
    };
    if reserved || ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() {
        return Err(AddressError::Reserved(ip));
    }

    Ok(())
}

/// Applies one `KEYWORD VALUE` option.
///
/// `address` is `None` if the address was invalid. The options that depend on it are then skipped.
fn set_option(
    options: &mut AddressOptions,
    address: Option<&mut IpNet>,
    keyword: &Spanned<String>,
    value: &Spanned<String>,
    cx: &ParseContext,
) {
    match (keyword.value.as_str(), address) {
        ("dev", _) => set_device(options, value, cx),
        ("preferred_lft", _) => set_preferred_lifetime(options, value, cx),
        (_, None) => {}
        ("peer", Some(local)) => set_peer(options, local, value, cx),
        (name, Some(IpNet::V6(_))) => cx.warn(
            &keyword.span,
            format!("`{name}` is ignored for IPv6 addresses"),
        ),
        (name, Some(IpNet::V4(net))) => set_ipv4_option(options, *net, name, value, cx),
    }
}

/// Applies `INTERFACE[@PARENT]`.
fn set_device(options: &mut AddressOptions, value: &Spanned<String>, cx: &ParseContext) {
    let Spanned { value: text, span } = value;
    let (device, parent) = match text.split_once('@') {
        Some((device, parent)) => (device, Some(parent)),
        None => (text.as_str(), None),
    };

    if let Some(parent) = parent {
        check_interface_name(parent, span, cx);
    }
    check_interface_name(device, span, cx);

    options.device = Some(device.to_owned());
    options.parent = parent.map(str::to_owned);
}

/// Applies `preferred_lft SECONDS` or `preferred_lft forever`.
fn set_preferred_lifetime(
    options: &mut AddressOptions,
    value: &Spanned<String>,
    cx: &ParseContext,
) {
    let Spanned { value: text, span } = value;

    // Lifetimes are refreshed while the address is held, so any non-zero value means forever.
    match text.parse::<u32>() {
        Ok(seconds) => options.attributes.preferred = Some(seconds > 0),
        Err(_) if text == "forever" => options.attributes.preferred = Some(true),
        Err(_) => cx.error(
            span,
            format!("`{text}` is not a number of seconds or `forever`"),
        ),
    }
}

/// Applies `peer IP[/LENGTH]`. As in `ip address`, the peer's prefix length replaces the local one.
fn set_peer(
    options: &mut AddressOptions,
    local: &mut IpNet,
    value: &Spanned<String>,
    cx: &ParseContext,
) {
    let Spanned { value: text, span } = value;
    let local_ip = local.addr();

    if let Ok(peer) = parse_assignable(text)
        && peer.addr().is_ipv4() == local_ip.is_ipv4()
        && peer.addr() != local_ip
    {
        options.attributes.peer = Some(peer.addr());
        *local = IpNet::new_assert(local_ip, peer.prefix_len());
    } else {
        cx.error(
            span,
            format!("`{text}` is not a valid peer address for `{local_ip}`"),
        );
    }
}

/// Applies `scope`, `label` or the broadcast address, which only IPv4 addresses have.
fn set_ipv4_option(
    options: &mut AddressOptions,
    net: Ipv4Net,
    keyword: &str,
    value: &Spanned<String>,
    cx: &ParseContext,
) {
    let Spanned { value: text, span } = value;
    let attributes = &mut options.attributes;

    match keyword {
        "scope" => attributes.scope = parse_scope(value, cx).unwrap_or_default(),
        "label" => match Label::new(text) {
            Some(label) => attributes.label = Some(label),
            None => cx.error(span, format!("label `{text}` is longer than 15 bytes")),
        },
        // `brd` or `broadcast`.
        _ => match parse_broadcast(text, net) {
            Some(broadcast) => attributes.broadcast = Some(broadcast),
            None => cx.error(
                span,
                format!("`{text}` is not a valid broadcast address for `{net}`"),
            ),
        },
    }
}

/// Parses an address, `+` (all host bits set) or `-` (all host bits clear).
fn parse_broadcast(text: &str, net: Ipv4Net) -> Option<Ipv4Addr> {
    match text {
        "+" | "-" if !has_broadcast(net.into()) => None,
        "+" => Some(net.broadcast()),
        "-" => Some(net.network()),
        address => address.parse().ok(),
    }
}
