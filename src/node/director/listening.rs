//! What the LAN says: adverts are judged and go to their router.

use super::{Director, Happened};
use crate::vrrp::advert::{self, Discard, IpHeader};
use crate::vrrp::address_lists::are_disjoint;
use crate::vrrp::{ah, router};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::Family;

impl Director {
    /// A VRRP packet; `ip` is the header of one that is authenticated.
    pub(super) fn packet(&mut self, now: LeaseInstant, interface: &str, header: &IpHeader, ip: &[u8], payload: &[u8]) {
        let vrid = if ip.is_empty() { advert::vrid(payload) } else { ah::vrid(payload) };
        let group = vrid.and_then(|vrid| self.whose.vrid(interface, Family::of(header.source), vrid));
        let Some(served) = group.and_then(|group| self.groups.get_mut(group)) else { return };
        let advert = match served.judge(header, ip, payload) {
            Ok(advert) => advert,
            Err(discard) => return served.discard(now, header.source, discard),
        };
        let member = served.members.iter().any(|member| member.address == header.source);
        if !member && are_disjoint(&served.definition.addresses, &advert.addresses) {
            // Whoever obeyed it would leave VIPs that the sender does not have to nobody.
            return served.discard(now, header.source, Discard::DisjointAddresses);
        }
        self.unkept |= served.notice_list(now, &advert, header.source, member);
        // A stranger's says nothing of the holder. Those of a guarded keepalived may have another source.
        if member || self.config.node.guard {
            served.last_advert = Some(now);
        }
        let (name, heard) = (served.name.clone(), router::Event::AdvertisementReceived { advert, source: header.source, member });
        // What has happened before it is heard before it: that the gate is shut, above all.
        if self.queue.is_empty() {
            self.route(now, &name, heard);
        } else {
            self.queue.push_back(Happened::Router(name, heard));
        }
    }
}
