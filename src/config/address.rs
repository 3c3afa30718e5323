//! An address with what may be said of it beside, in the words of `ip address`: `IP[/LENGTH] [dev IF[@PARENT]] [scope S] [label L] [brd IP]
//! [peer IP[/LENGTH]] [noprefixroute] [preferred_lft N] [no_track]`, of a VIP or of what is static, in both kinds of file.

use super::diagnostic::{Diagnostic, Spanned, ParseContext};
use super::group;
use super::route;
use crate::model::address::{FLAGS, Label, AddressAttributes};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

/// What is said of an address beside itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressOptions {
    /// Its interface, where that is not its group's.
    pub device: Option<String>,
    /// What that is made on, with the group's virtual MAC.
    pub parent: Option<String>,
    /// Its group goes on without it while that interface is down.
    pub untracked: bool,
    /// What the kernel is told of it.
    pub attributes: AddressAttributes,
}

/// In the words that are read, each after a space.
impl fmt::Display for AddressOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { device, parent, untracked, attributes: look } = self;
        device.iter().try_for_each(|device| write!(f, " dev {device}"))?;
        parent.iter().try_for_each(|parent| write!(f, "@{parent}"))?;
        write!(f, "{look}{}", if *untracked { " no_track" } else { "" })
    }
}

/// One in the words that are read: behind `peer` the length is that of the peer.
pub(super) fn show(address: IpAddr, length: u8, peer: Option<IpAddr>, beside: &str) -> String {
    match peer {
        Some(peer) => {
            let (own, whole) = (format!(" peer {peer}"), format!(" peer {peer}/{length}"));
            format!("{address}{}", beside.replacen(&own, &whole, 1))
        }
        None => format!("{address}/{length}{beside}"),
    }
}

/// Reads the words of one. Of a word that is not known here `other` says whether to read on.
pub(super) fn read(
    words: &[Spanned<String>],
    other: impl Fn(&Spanned<String>) -> bool,
    log: &ParseContext,
) -> Option<(Spanned<(IpAddr, u8)>, AddressOptions)> {
    let (first, mut rest) = (words.first()?, words[1..].iter());
    let mut address = match group::address(&first.value) {
        Ok(address) => Some(address),
        Err(why) => {
            log.report(Diagnostic::error(&first.span, why).help("for example \"203.0.113.10/24\""));
            None
        }
    };
    let mut placing = AddressOptions::default();
    while let Some(word) = rest.next() {
        match word.value.as_str() {
            "no_track" => placing.untracked = true,
            "dev" | "scope" | "label" | "brd" | "broadcast" | "peer" | "preferred_lft" => {
                let Some(value) = rest.next() else {
                    log.report(Diagnostic::error(&word.span, format!("`{}` needs a value", word.value)));
                    break;
                };
                if word.value == "peer" {
                    peer(&mut placing, value, address.as_mut(), log);
                } else {
                    place(&mut placing, word, value, address, log);
                }
            }
            text => match FLAGS.iter().find(|(name, _)| *name == text) {
                Some((_, flag)) => placing.attributes.flags |= flag,
                None if other(word) => {}
                None => break,
            },
        }
    }
    Some((Spanned { value: address?, span: first.span.clone() }, placing))
}

/// The other end of a point-to-point link. The length counts that is behind it, and none is that of a single address: as `ip` has it.
fn peer(placing: &mut AddressOptions, value: &Spanned<String>, address: Option<&mut (IpAddr, u8)>, log: &ParseContext) {
    let Some((own, length)) = address else { return };
    match group::address(&value.value) {
        Ok((peer, of_peer)) if peer.is_ipv4() == own.is_ipv4() && peer != *own => {
            (placing.attributes.peer, *length) = (Some(peer), of_peer);
        }
        Ok(_) | Err(_) => {
            let message = format!("`{}` cannot be at the other end of `{own}`", value.value);
            log.report(Diagnostic::error(&value.span, message));
        }
    }
}

fn place(
    placing: &mut AddressOptions,
    word: &Spanned<String>,
    value: &Spanned<String>,
    address: Option<(IpAddr, u8)>,
    log: &ParseContext,
) {
    let fault = |message: String| log.report(Diagnostic::error(&value.span, message));
    let text = &value.value;
    if word.value == "dev" {
        // As `ip link` shows one that is made on another.
        let (device, parent) = text.split_once('@').map_or((text.as_str(), None), |(name, on)| (name, Some(on)));
        for name in parent.into_iter().chain([device]).filter(|name| !group::is_interface_name(name)) {
            fault(format!("`{name}` cannot be the name of an interface"));
        }
        (placing.device, placing.parent) = (Some(device.to_owned()), parent.map(str::to_owned));
        return;
    }
    if word.value == "preferred_lft" {
        // As long as the address itself, which is refreshed, or never.
        let preferred =
            if text == "forever" { Some(true) } else { text.parse::<u32>().ok().map(|seconds| seconds > 0) };
        if preferred.is_none() {
            fault(format!("`{text}` is no number of seconds, and not `forever`"));
        }
        placing.attributes.preferred = preferred;
        return;
    }
    let Some((address, length)) = address else { return };
    let IpAddr::V4(address) = address else {
        let message = format!("an IPv6 address has no `{}`: it is ignored, as by keepalived", word.value);
        return log.report(Diagnostic::warning(&word.span, message));
    };
    match word.value.as_str() {
        "scope" => placing.attributes.scope = route::scope_of(value, log).unwrap_or_default(),
        "label" => match Label::new(text) {
            Some(label) => placing.attributes.label = Some(label),
            None => fault(format!("`{text}` is longer than the 15 bytes of a label")),
        },
        _ => match broadcast(text, address, length) {
            Some(broadcast) => placing.attributes.broadcast = Some(broadcast),
            None => fault(format!("`{text}` is no broadcast address of `{address}/{length}`: an address, `+` or `-`")),
        },
    }
}

/// `+` has every bit of a host, `-` none.
fn broadcast(text: &str, address: Ipv4Addr, length: u8) -> Option<Ipv4Addr> {
    let hosts = u32::MAX.checked_shr(length.into()).unwrap_or(0);
    match text {
        "+" | "-" if length > 30 => None,
        "+" => Some((address.to_bits() | hosts).into()),
        "-" => Some((address.to_bits() & !hosts).into()),
        address => address.parse().ok(),
    }
}
