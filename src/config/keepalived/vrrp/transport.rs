//! The source and destinations of an instance's advertisements: a multicast group or unicast peers.

use crate::config::diagnostic::{ParseContext, Span, Spanned};
use crate::config::keepalived::globals::Globals;
use crate::config::keepalived::keywords::{KeywordSet, report_unexpected};
use crate::config::keepalived::lexer::Statement;
use crate::config::keepalived::value;
use crate::vrrp::unicast::{Peer, Unicast};
use crate::vrrp::{TTL, multicast_group};
use hamesh_raft::command::Family;
use std::net::IpAddr;

pub(in crate::config::keepalived) const KEYWORDS: KeywordSet = KeywordSet(
    "mcast_dst_ip mcast_src_ip unicast_src_ip track_src_ip unicast_peer unicast_ttl unicast_fault_no_peer
     check_unicast_src",
);

#[derive(Default)]
pub(super) struct TransportOptions {
    pub source: Option<Spanned<IpAddr>>,
    track_src_ip: bool,
    mcast_dst_ip: Option<Spanned<IpAddr>>,
    peers: Vec<Peer>,
    /// Whether a peer has `min_ttl` or `max_ttl`, which implies `check_unicast_src`.
    has_ttl_bounds: bool,
    check_unicast_src: Option<bool>,
    unicast_ttl: Option<u8>,
    // The positions of these keywords, if present.
    unicast_peer: Option<Span>,
    unicast_src_ip: Option<Span>,
    unicast_fault_no_peer: Option<Span>,
}

impl TransportOptions {
    /// Parses a line with one of [`KEYWORDS`].
    pub fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        match line.keyword() {
            "unicast_peer" => {
                self.unicast_peer = Some(line.span().clone());
                return line.require_block(cx).iter().for_each(|peer| self.parse_peer(peer, cx));
            }
            "unicast_src_ip" => {
                self.unicast_src_ip = Some(line.span().clone());
                self.source = value::ip_address(line, cx);
            }
            "mcast_dst_ip" => self.mcast_dst_ip = value::ip_address(line, cx),
            "mcast_src_ip" => self.source = value::ip_address(line, cx),
            "unicast_ttl" => self.unicast_ttl = value::number(line, 1..=255, cx),
            "unicast_fault_no_peer" => self.unicast_fault_no_peer = Some(line.span().clone()),
            "check_unicast_src" => self.check_unicast_src = Some(value::flag(line, cx)),
            _ => self.track_src_ip = true,
        }
        line.forbid_block(cx);
    }

    /// Parses `IP [min_ttl N] [max_ttl N]`.
    fn parse_peer(&mut self, line: &Statement, cx: &ParseContext) {
        let Some(address) = value::parse_word::<IpAddr>(&line.head, "an IP address", cx) else { return };
        let mut peer = Peer::from(address);
        let mut words = line.arguments.iter();
        while let Some(option) = words.next() {
            let bound = match option.value.as_str() {
                "min_ttl" => &mut peer.min_ttl,
                "max_ttl" => &mut peer.max_ttl,
                _ => return report_unexpected(option, &[KeywordSet("min_ttl max_ttl")], cx),
            };
            self.has_ttl_bounds = true;
            match words.next().and_then(|word| word.value.parse().ok()) {
                Some(ttl) => *bound = ttl,
                None => cx.error(&option.span, format!("`{}` must be between 0 and 255", option.value)),
            }
        }
        self.peers.push(peer);
    }

    /// The first peer or the multicast group. It determines the family of an instance without addresses.
    pub fn first_destination(&self) -> Option<IpAddr> {
        self.peers.first().map(|peer| peer.address).or(self.mcast_dst_ip.as_ref().map(|group| group.value))
    }

    /// Whether the source address must be present on the interface.
    pub fn tracks_source(&self) -> bool {
        self.source.is_none() || self.track_src_ip
    }

    pub fn is_unicast(&self) -> bool {
        !self.peers.is_empty()
    }

    /// The multicast group, unless it is the standard one. Unicast instances do not inherit the global setting.
    pub fn multicast_group(&self, globals: &Globals, family: Family) -> Option<Spanned<IpAddr>> {
        let inherited = globals.mcast_groups.get(&family).filter(|_| !self.is_unicast());
        self.mcast_dst_ip.as_ref().or(inherited).filter(|group| group.value != multicast_group(family)).cloned()
    }

    /// The unicast settings, or `None` if there are no peers.
    pub fn into_unicast(self, globals: &Globals, cx: &ParseContext) -> Option<Spanned<Unicast>> {
        if !self.is_unicast() {
            if let Some(span) = self.unicast_fault_no_peer {
                cx.error(&span, "`unicast_fault_no_peer` needs at least one `unicast_peer`");
            } else if let Some(span) = self.unicast_src_ip {
                cx.warn(&span, "without `unicast_peer`, advertisements are sent by multicast, as in keepalived");
            }
            return None;
        }
        let check_source = self.has_ttl_bounds || self.check_unicast_src.unwrap_or(globals.check_unicast_src);
        let unicast = Unicast { peers: self.peers, check_source, ttl: self.unicast_ttl.unwrap_or(TTL) };
        Some(Spanned { value: unicast, span: self.unicast_peer? })
    }
}
