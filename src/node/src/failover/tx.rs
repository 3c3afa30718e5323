//! Sends advertisements, announcements and probes.

use super::sockets::{LinkSockets, TimedSocket};
use hamesh_director::{Advertisement, Announcement, LanPort, Redirection};
use hamesh_kernel::socket::VrrpSocket;
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use hamesh_vrrp::advert::IpHeader;
use hamesh_vrrp::lan::reachability::Probe;
use hamesh_vrrp::neighbour::Tag;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// The most advertisements per system call. A packet that the gate drops ends its call, so larger
/// batches waste work.
const SEND_BATCH: usize = 64;

/// Sends packets through the sockets of all interfaces. Packets for an interface that has no
/// sockets are dropped.
#[derive(Default)]
pub(super) struct Transmitter {
    sockets: BTreeMap<String, LinkSockets>,
    /// The advertisements that wait for [`Self::flush`].
    batches: Vec<Batch>,
}

/// Advertisements that can share a system call.
struct Batch {
    interface: String,
    header: IpHeader,
    packets: Vec<Vec<u8>>,
}

impl Batch {
    /// Sends all packets, and skips any that fails.
    fn send(&self, socket: &VrrpSocket) {
        let IpHeader {
            source,
            destination,
            ttl,
        } = self.header;
        let mut remaining = &self.packets[..];

        while !remaining.is_empty() {
            let packets = &remaining[..remaining.len().min(SEND_BATCH)];
            let handled = match socket.send(source, destination, ttl, packets) {
                Ok(sent) => sent,
                // An error applies to the first packet only.
                Err(error) => {
                    log_send_error(&self.interface, destination, &error);
                    1
                }
            };
            remaining = &remaining[handled..];
        }
    }
}

impl Transmitter {
    /// Sets or removes the sockets of an interface, and returns the previous ones.
    pub(super) fn replace_sockets(
        &mut self,
        interface: String,
        sockets: Option<LinkSockets>,
    ) -> Option<LinkSockets> {
        match sockets {
            Some(sockets) => self.sockets.insert(interface, sockets),
            None => self.sockets.remove(&interface),
        }
    }

    /// The sockets of each interface.
    pub(super) fn sockets(&self) -> &BTreeMap<String, LinkSockets> {
        &self.sockets
    }

    /// Sends an advertisement, at the latest in the next [`Self::flush`].
    pub(super) fn advertise(&mut self, advertisement: Advertisement) {
        let Advertisement {
            interface,
            header,
            ah,
            bytes,
        } = advertisement;
        if ah && let IpAddr::V4(destination) = header.destination {
            self.send_with_ah(&interface, destination, &bytes);
            return;
        }

        let existing = self
            .batches
            .iter_mut()
            .find(|batch| batch.header == header && batch.interface == interface);
        match existing {
            Some(batch) => batch.packets.push(bytes),
            None => self.batches.push(Batch {
                interface,
                header,
                packets: vec![bytes],
            }),
        }
    }

    /// Sends an advertisement that already has its IP and authentication headers.
    fn send_with_ah(&self, interface: &str, destination: Ipv4Addr, packet: &[u8]) {
        let Some(LinkSockets {
            ah: Some(socket), ..
        }) = self.sockets.get(interface)
        else {
            return;
        };
        if let Err(error) = socket.send_with_ip_header(destination, packet) {
            log_send_error(interface, destination.into(), &error);
        }
    }

    /// Sends the batched advertisements.
    pub(super) fn flush(&mut self) {
        for batch in self.batches.drain(..) {
            if let Some(sockets) = self.sockets.get(&batch.interface)
                && let Some(socket) = sockets.vrrp.get(&Family::of(batch.header.source))
            {
                batch.send(socket);
            }
        }
    }

    /// Sends one packet of a burst. Returns false if it was dropped.
    pub(super) fn announce(&self, burst: &Announcement, address: IpAddr) -> bool {
        let Announcement {
            interface,
            mac,
            router,
            ..
        } = burst;
        let Some(TimedSocket { socket, .. }) = self.neighbour_socket(interface, address) else {
            return false;
        };
        let Err(error) = socket.announce(*mac, address, *router) else {
            return true;
        };

        // A packet socket reports both a full queue and a closed gate as ENOBUFS.
        if error.raw_os_error() != Some(libc::ENOBUFS) {
            tracing::warn!(interface, %address, %error, "announcement not sent");
        }
        false
    }

    /// Sends the ARP packet of `redirection`.
    pub(super) fn redirect(&self, redirection: Redirection) {
        let Redirection {
            interface,
            sender,
            address,
            owner,
        } = redirection;
        if let Some(timed) = self.neighbour_socket(&interface, address.into())
            && let Err(error) = timed.socket.redirect(sender, owner, address)
        {
            log_send_error(&interface, address.into(), &error);
        }
    }

    /// Sends an ARP request or neighbour solicitation for `target`, from `mac` and `source`.
    pub(super) fn probe(&self, interface: &str, mac: Mac, source: IpAddr, target: Probe) {
        let Some(TimedSocket { socket, .. }) = self.neighbour_socket(interface, source) else {
            return;
        };
        if let Err(error) = socket.probe(mac, source, target.mac, target.address) {
            tracing::debug!(interface, address = %target.address, %error, "probe not sent");
        }
    }

    /// Sends a probe for `address` that carries `tag`, which other hosts on the LAN can read.
    pub(super) fn tagged_probe(&self, port: &LanPort, address: IpAddr, tag: Tag) {
        let LanPort {
            interface,
            mac,
            source,
        } = port;
        let Some(timed) = self.neighbour_socket(interface, *source) else {
            return;
        };

        // An answer confirms a mandate only as of the time after which it has certainly arrived.
        timed.check_empty();
        if let Err(error) = timed.socket.tagged_probe(*mac, *source, address, tag) {
            tracing::debug!(interface, %address, %error, "probe not sent");
        }
    }

    /// Broadcasts `tag` in a beacon frame.
    pub(super) fn beacon(&self, interface: &str, mac: Mac, tag: Tag) {
        if let Some(sockets) = self.sockets.get(interface)
            && let Some(timed) = &sockets.beacon
            && let Err(error) = timed.socket.send_beacon(mac, tag)
        {
            tracing::debug!(interface, %error, "beacon not sent");
        }
    }

    /// The ARP or NDP socket of `interface`, according to the family of `address`.
    fn neighbour_socket(&self, interface: &str, address: IpAddr) -> Option<&TimedSocket> {
        let sockets = self.sockets.get(interface)?;
        sockets.neighbour.get(&Family::of(address)).map(Arc::as_ref)
    }
}

fn log_send_error(interface: &str, destination: IpAddr, error: &io::Error) {
    if error.kind() == ErrorKind::PermissionDenied {
        tracing::debug!(interface, "advertisement dropped by the gate");
    } else {
        tracing::warn!(interface, %destination, %error, "advertisement not sent");
    }
}
