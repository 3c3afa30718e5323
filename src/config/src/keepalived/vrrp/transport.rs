//! The source and destinations of an instance's advertisements: a multicast group or unicast peers.

use super::family::InstanceFamily;
use crate::diagnostic::{ParseContext, Span, Spanned};
use crate::keepalived::globals::Globals;
use crate::keepalived::keywords::KeywordSet;
use crate::keepalived::lexer::Statement;
use crate::keepalived::value;
use hamesh_state::address::Family;
use hamesh_vrrp::unicast::{Peer, Unicast};
use hamesh_vrrp::{TTL, multicast_group};
use std::net::IpAddr;

pub(super) const KEYWORDS: KeywordSet = KeywordSet(
    "mcast_dst_ip mcast_src_ip unicast_src_ip track_src_ip unicast_peer unicast_ttl \
     unicast_fault_no_peer
     check_unicast_src",
);

/// The transport settings of one instance, before defaults are applied.
#[derive(Default)]
pub(super) struct TransportOptions {
    /// The value of `unicast_src_ip` or `mcast_src_ip`, whichever comes last.
    pub source: Option<Spanned<IpAddr>>,
    track_src_ip: bool,
    mcast_dst_ip: Option<Spanned<IpAddr>>,
    peers: Vec<Peer>,
    /// Whether a peer has `min_ttl` or `max_ttl`, which implies `check_unicast_src`.
    has_ttl_bounds: bool,
    check_unicast_src: Option<bool>,
    unicast_ttl: Option<u8>,

    // The positions of these keywords, if present, for warnings.
    unicast_peer: Option<Span>,
    unicast_src_ip: Option<Span>,
    unicast_fault_no_peer: Option<Span>,
}

impl TransportOptions {
    /// Parses a line with one of [`KEYWORDS`].
    pub fn parse_line(&mut self, line: &Statement, family: &mut InstanceFamily, cx: &ParseContext) {
        match line.keyword() {
            "unicast_peer" => {
                self.unicast_peer = Some(line.span().clone());
                for peer in line.children() {
                    let address = admit(value::host_address(&peer.head, cx), family, cx);
                    if let Some(address) = address {
                        self.add_peer(address.value, peer, cx);
                    }
                }
            }
            "unicast_src_ip" => {
                self.unicast_src_ip = Some(line.span().clone());
                self.source = admit(value::ip_address(line, cx), family, cx);
            }
            "mcast_dst_ip" => {
                self.mcast_dst_ip = admit(value::multicast_group(line, cx), family, cx);
            }
            "mcast_src_ip" => self.source = admit(value::ip_address(line, cx), family, cx),
            "unicast_ttl" => {
                self.unicast_ttl = value::exact_number(line, 1..=255, cx).map(|ttl| ttl.value);
            }
            "unicast_fault_no_peer" => self.unicast_fault_no_peer = Some(line.span().clone()),
            "check_unicast_src" => self.check_unicast_src = value::boolean(line, cx),
            // Only `track_src_ip` remains.
            _ => self.track_src_ip = true,
        }
    }

    /// Adds a unicast peer, with the options from its line: `IP [min_ttl N] [max_ttl N]`.
    fn add_peer(&mut self, address: IpAddr, line: &Statement, cx: &ParseContext) {
        let mut peer = Peer::from(address);
        for pair in line.arguments.chunks(2) {
            let ttl = pair.get(1).and_then(|word| word.value.parse().ok());
            match (pair[0].value.as_str(), ttl) {
                ("min_ttl", Some(ttl)) => peer.min_ttl = ttl,
                ("max_ttl", Some(ttl)) => peer.max_ttl = ttl,
                _ => {
                    let message = "expected `min_ttl` or `max_ttl` and a number up to 255; \
                        the option is ignored";
                    cx.warn(&pair[0].span, message);
                    continue;
                }
            }
            self.has_ttl_bounds = true;
        }

        self.peers.push(peer);
    }

    /// Warns and returns true if `unicast_fault_no_peer` keeps the instance from running.
    pub fn lacks_required_peer(&self, cx: &ParseContext) -> bool {
        let Some(span) = &self.unicast_fault_no_peer else {
            return false;
        };
        if self.is_unicast() {
            return false;
        }

        cx.warn(
            span,
            "there is no `unicast_peer`; this node never becomes MASTER, as in keepalived",
        );
        true
    }

    /// Whether the source address must be present on the interface.
    pub fn tracks_source(&self) -> bool {
        self.source.is_none() || self.track_src_ip
    }

    pub fn peer_addresses(&self) -> Vec<IpAddr> {
        self.peers.iter().map(|peer| peer.address).collect()
    }

    pub fn is_unicast(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns the configured multicast group, or `None` for the standard one. A unicast instance
    /// does not inherit the group from `global_defs`.
    pub fn multicast_group(&self, globals: &Globals, family: Family) -> Option<Spanned<IpAddr>> {
        let inherited = if self.is_unicast() {
            None
        } else {
            globals.mcast_groups.get(&family)
        };

        self.mcast_dst_ip
            .as_ref()
            .or(inherited)
            .filter(|group| group.value != multicast_group(family))
            .cloned()
    }

    /// The unicast settings, or `None` if there are no peers.
    pub fn into_unicast(self, globals: &Globals, cx: &ParseContext) -> Option<Spanned<Unicast>> {
        if !self.is_unicast() {
            if self.unicast_fault_no_peer.is_none()
                && let Some(span) = &self.unicast_src_ip
            {
                let message = "without `unicast_peer`, advertisements are sent by multicast, \
                    as in keepalived";
                cx.warn(span, message);
            }
            return None;
        }

        let check_source =
            self.has_ttl_bounds || self.check_unicast_src.unwrap_or(globals.check_unicast_src);
        let unicast = Unicast {
            peers: self.peers,
            check_source,
            ttl: self.unicast_ttl.unwrap_or(TTL),
        };
        Some(self.unicast_peer?.attach(unicast))
    }
}

/// Returns `address` if it has the instance's `family`. The first address sets that family.
fn admit(
    address: Option<Spanned<IpAddr>>,
    family: &mut InstanceFamily,
    cx: &ParseContext,
) -> Option<Spanned<IpAddr>> {
    let address = address?;
    let has_right_family = family.admit(address.value, &address.span, cx);
    has_right_family.then_some(address)
}
