//! What the hands of a director say on its LANs: adverts, announcements, and who is there.

use super::announce::Burst;
use super::claim::Hands;
use super::outbox::{Way, complain};
use super::served::{self, Served};
use crate::vrrp::TTL;
use hamesh_raft::command::Family;
use std::net::IpAddr;

impl Hands {
    /// Sends an advert, by the next [`Self::post`]; with a priority above 0 it passes the gate only while the lease lives.
    pub(crate) fn advert(&mut self, served: &mut Served, priority: u8) {
        let last = || served.spoke_from.filter(|_| priority == 0);
        let Some(source) = served.own_address().or_else(last) else { return };
        // A priority-0 advertisement is sent immediately, after those already queued.
        let waits = priority > 0;
        if !waits {
            self.post();
        }
        match served.format.unicast.clone() {
            None => self.advert_to(served, priority, Way { source, to: served.config.multicast_group(), ttl: TTL }),
            Some(unicast) => {
                // Each peer hears its own, and they have the same sequence numbers.
                let before = served.authentication.clone();
                for to in unicast.destinations(source) {
                    served.authentication.clone_from(&before);
                    self.advert_to(served, priority, Way { source, to, ttl: unicast.ttl });
                }
            }
        }
        if !waits {
            self.post();
        }
    }

    /// Sends the adverts that wait.
    pub(crate) fn post(&mut self) {
        self.outbox.post();
    }

    fn advert_to(&mut self, served: &mut Served, priority: u8, way: Way) {
        for message in served.adverts(priority, way.source, way.to) {
            self.send(served, priority, message, way);
        }
    }

    fn send(&mut self, served: &mut Served, priority: u8, mut message: Vec<u8>, way: Way) {
        let Some(voice) = &served.voice else { return };
        let Way { source, to, ttl } = way;
        if let Some(trailers) = &mut served.trailers {
            message = trailers.sign(served::clock(), message, source, to);
        }
        // What says that we stop goes out by the parent: the device is shut by then. What goes to one host does too: the device
        // knows no neighbours.
        let by_device = priority > 0 && to.is_multicast() && !served.config.vmac_xmit_base;
        let device = voice.outlet.as_ref().filter(|_| by_device).map(|outlet| &outlet.vrrp);
        let authenticated = (&mut served.authentication, &voice.sealed, source, to);
        if let (Some(authentication), Some(parent), IpAddr::V4(source), IpAddr::V4(to)) = authenticated {
            let packet = authentication.sign(source, to, ttl, &message);
            if let Err(error) = device.unwrap_or(parent).send_packet(to, &packet) {
                complain(&served.name, served.link.up, to.into(), &error);
            }
        } else {
            let group = (served.name.clone(), served.link.up);
            self.outbox.put(device.unwrap_or(&voice.vrrp), way, group, message);
        }
    }

    /// A burst of gratuitous ARP or neighbour advertisements.
    pub(crate) fn announce(&mut self, served: &Served, rounds: u8) {
        // Beside a keepalived the device is its own; its MAC is announced through the interface below.
        let mac = served.config.virtual_mac().map(|(_, mac)| mac).or(served.link.mac);
        let Some(voice) = &served.voice else { return };
        let (mac, own, beyond) = match (&voice.outlet, mac) {
            (Some(outlet), _) => (outlet.mac, &outlet.neighbours, &outlet.beyond_family),
            (None, Some(mac)) => (mac, &voice.neighbours, &voice.beyond_family),
            (None, None) => return,
        };
        let pause = served.config.timing.garp.interval;
        let (here, there): (Vec<IpAddr>, Vec<IpAddr>) =
            served.vips.iter().map(|vip| vip.address).partition(|address| Family::of(*address) == served.config.family);
        for (socket, addresses) in [(Some(own), here), (beyond.as_ref(), there)] {
            let Some(socket) = socket.filter(|_| !addresses.is_empty()) else { continue };
            let (socket, permit, router) = (socket.clone(), self.permit.clone(), served.link.forwards_ipv6);
            let pace = served.config.garp_group.as_ref().unwrap_or(&served.config.interface);
            self.announcer.announce(pace, Burst { socket, permit, mac, addresses, router, rounds, pause });
        }
        for other in &served.elsewhere {
            for burst in other.bursts(rounds, pause, self.permit.as_ref()) {
                self.announcer.announce(served.config.garp_group.as_ref().unwrap_or(&other.link.interface.name), burst);
            }
        }
    }

    /// Asks by ARP or neighbour discovery who is there.
    pub(crate) fn probe(&self, served: &Served, targets: &[IpAddr]) {
        let (Some(mac), Some(source), Some(voice)) = (served.link.mac, served.asked_at(), &served.voice) else {
            return;
        };
        for target in targets {
            if let Err(error) = voice.neighbours.probe(mac, source, *target) {
                tracing::debug!(group = %served.name, %target, %error, "probe not sent");
            }
        }
    }
}
