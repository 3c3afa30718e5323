//! Unicast, and the source of adverts: what `vrrp_instance` says of them.

use super::syntax::Statement;
use super::{argument, block, flag, unknown};
use crate::config::diagnostic::{Diagnostic, Spanned, ParseContext, Span};
use crate::vrrp::TTL;
use crate::vrrp::unicast::{Peer, Unicast};
use std::net::IpAddr;

/// In an instance.
pub(super) const KNOWN: [&str; 8] = [
    "mcast_dst_ip",
    "unicast_src_ip",
    "mcast_src_ip",
    "track_src_ip",
    "unicast_peer",
    "unicast_ttl",
    "unicast_fault_no_peer",
    "check_unicast_src",
];

/// What was given.
#[derive(Default)]
pub(super) struct Given {
    pub source: Option<Spanned<IpAddr>>,
    /// `track_src_ip`.
    tracked: bool,
    pub multicast: Option<Spanned<IpAddr>>,
    peers: Vec<Peer>,
    /// Where the peers are, or what needs some.
    place: Option<Span>,
    /// Of `unicast_src_ip`, where there were no peers yet.
    alone: Option<Span>,
    /// `unicast_fault_no_peer`.
    fault_without: Option<Span>,
    bounded: bool,
    check: Option<bool>,
    ttl: Option<u8>,
}

impl Given {
    /// Reads a line whose keyword is one of these.
    pub fn read(&mut self, line: &Statement, log: &ParseContext) {
        match line.keyword.text.as_str() {
            "unicast_peer" => {
                self.place = Some(line.keyword.place.clone());
                for peer in block(line, log) {
                    self.read_peer(peer, log);
                }
                return;
            }
            "unicast_src_ip" => {
                self.alone = Some(line.keyword.place.clone());
                self.source = address(line, log);
            }
            "mcast_dst_ip" => self.multicast = address(line, log),
            "mcast_src_ip" => self.source = address(line, log),
            "unicast_ttl" => self.ttl = super::number(line, log).map(|ttl| ttl.value),
            "unicast_fault_no_peer" => self.fault_without = Some(line.keyword.place.clone()),
            "check_unicast_src" => self.check = Some(flag(line, log)),
            _ => self.tracked = true,
        }
        if line.block.is_some() {
            log.report(Diagnostic::error(&line.keyword.place, format!("`{}` has no block", line.keyword.text)));
        }
    }

    /// `IP [min_ttl N] [max_ttl N]`.
    fn read_peer(&mut self, line: &Statement, log: &ParseContext) {
        let Ok(address) = line.keyword.text.parse::<IpAddr>() else {
            let message = format!("`{}` is not an address", line.keyword.text);
            log.report(Diagnostic::error(&line.keyword.place, message));
            return;
        };
        let mut peer = Peer::from(address);
        let mut words = line.arguments.iter();
        while let Some(option) = words.next() {
            let bound = match option.text.as_str() {
                "min_ttl" => &mut peer.min_ttl,
                "max_ttl" => &mut peer.max_ttl,
                _ => return unknown(option, &["min_ttl", "max_ttl"], log),
            };
            self.bounded = true;
            match words.next().map(|word| word.text.parse()) {
                Some(Ok(ttl)) => *bound = ttl,
                Some(Err(_)) | None => {
                    let message = format!("`{}` needs a number from 0 to 255", option.text);
                    log.report(Diagnostic::error(&option.place, message));
                }
            }
        }
        self.peers.push(peer);
    }

    /// The first of its routers that it names, which has its family.
    pub fn first(&self) -> Option<IpAddr> {
        let group = self.multicast.as_ref().map(|group| group.value);
        self.peers.first().map(|peer| peer.address).or(group)
    }

    /// Whether the interface is to have the source that is given.
    pub fn needs_source(&self) -> bool {
        self.source.is_none() || self.tracked
    }

    /// Whether it has peers.
    pub fn is_unicast(&self) -> bool {
        !self.peers.is_empty()
    }

    /// An instance's. `check` is the file's `vrrp_check_unicast_src`.
    pub fn build(self, check: bool, log: &ParseContext) -> Option<Spanned<Unicast>> {
        let Some(place) = self.place.filter(|_| !self.peers.is_empty()) else {
            if let Some(place) = self.fault_without {
                let message = "`unicast_fault_no_peer` forbids an instance without `unicast_peer`";
                log.report(Diagnostic::error(&place, message));
            } else if let Some(place) = self.alone {
                let message = "without `unicast_peer` adverts go to the multicast group, as by keepalived";
                log.report(Diagnostic::warning(&place, message));
            }
            return None;
        };
        let check_source = self.bounded || self.check.unwrap_or(check);
        let unicast = Unicast { peers: self.peers, check_source, ttl: self.ttl.unwrap_or(TTL) };
        Some(Spanned { value: unicast, span: place })
    }
}

pub(super) fn address(line: &Statement, log: &ParseContext) -> Option<Spanned<IpAddr>> {
    let word = argument(line, log)?;
    match word.value.parse() {
        Ok(value) => Some(Spanned { value, span: word.span }),
        Err(_) => {
            log.report(Diagnostic::error(&word.span, format!("`{}` is not an address", word.value)));
            None
        }
    }
}
