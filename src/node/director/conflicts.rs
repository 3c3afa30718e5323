//! Strangers that answer for what this director is MASTER of.

use super::{Director, Happened};
use crate::model::address::Mac;
use crate::vrrp::neighbour;
use crate::node::served::Served;
use crate::vrrp::router::{self, State};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::{Family, GroupName};
use std::net::IpAddr;

impl Director {
    /// Somebody says on a LAN that `address` is at `mac`. What is looked at is the last of it, at the next look: a flood has no
    /// more of our time.
    pub(super) fn claimed(&mut self, interface: &str, address: IpAddr, mac: Mac) {
        let group = self.whose.vip(interface, address).and_then(|group| self.groups.get(group));
        let Some(served) = group.filter(|served| is_master(served)) else { return };
        let virtual_mac = served.config.virtual_mac().map(|(_, mac)| mac);
        let known = Some(mac) == served.link.mac || Some(mac) == virtual_mac;
        if !known && !self.neighbours.macs(&served.name, self.me).any(|member| member == mac) {
            self.suspect = Some((served.name.clone(), address, mac));
        }
    }

    /// Asks for an address of its own, and looks at who else answered for one.
    pub(super) fn look_for_conflicts(&mut self, now: LeaseInstant) {
        let masters = self.groups.values().filter(|served| is_master(served));
        let held = masters
            .flat_map(|served| served.vips.iter().map(move |vip| (served, vip.address)))
            .filter(|(served, address)| Family::of(*address) == served.config.family);
        let turn = Some(fastrand::usize(..held.clone().count().max(10)));
        if let Some((served, address)) = turn.and_then(|turn| held.clone().nth(turn)) {
            self.hands.probe(served, &[address]);
        }
        if let Some((group, address, mac)) = self.suspect.take() {
            // Linux answers for an address on every interface: one of ours on the same LAN is no stranger.
            self.conflict(now, group, address, mac);
        }
    }

    fn conflict(&mut self, now: LeaseInstant, group: GroupName, address: IpAddr, mac: Mac) {
        if crate::kernel::socket::is_local_mac(mac).unwrap_or(false) || !self.conflicts.record(now, &group, address, mac) {
            return;
        }
        if self.conflicts.should_log(now, address, mac) {
            tracing::warn!(%group, %address, mac = %neighbour::format_mac(mac), "another host answers for a VIP; announcing that it is here");
        }
        self.queue.push_back(Happened::Router(group, router::Event::Announce));
    }
}

fn is_master(served: &Served) -> bool {
    matches!(served.router.state(), State::Master(_))
}
