//! Sends advertisements, announcements and probes.

use super::sockets::LinkSockets;
use crate::director::{Advertisement, Announcement, LanPort};
use crate::kernel::socket::NeighbourSocket;
use crate::model::address::Mac;
use crate::vrrp::advert::IpHeader;
use crate::vrrp::neighbour::Tag;
use crate::vrrp::reachability::Probe;
use hamesh_raft::command::Family;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;

/// The most advertisements per system call. A packet that the gate drops ends its call, so larger
/// batches waste work.
const SEND_BATCH: usize = 64;

/// Packets for an interface that has no sockets are dropped.
#[derive(Default)]
pub(super) struct Transmitter {
    sockets: BTreeMap<String, LinkSockets>,
    batches: Vec<Batch>,
}

/// Advertisements that can share a system call.
struct Batch {
    interface: String,
    header: IpHeader,
    packets: Vec<Vec<u8>>,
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

    /// Sends an advertisement, at the latest in the next [`Self::flush`].
    pub(super) fn advertise(
        &mut self,
        Advertisement {
            interface,
            header,
            ah,
            bytes,
        }: Advertisement,
    ) {
        if let (true, IpAddr::V4(destination)) = (ah, header.destination) {
            let socket = self
                .sockets
                .get(&interface)
                .and_then(|sockets| sockets.ah.as_ref());
            if let Some(Err(error)) =
                socket.map(|socket| socket.send_with_ip_header(destination, &bytes))
            {
                log_send_error(&interface, header.destination, &error);
            }
        } else if let Some(batch) = self
            .batches
            .iter_mut()
            .find(|batch| batch.header == header && batch.interface == interface)
        {
            batch.packets.push(bytes);
        } else {
            self.batches.push(Batch {
                interface,
                header,
                packets: vec![bytes],
            });
        }
    }

    pub(super) fn flush(&mut self) {
        for Batch {
            interface,
            header:
                IpHeader {
                    source,
                    destination,
                    ttl,
                },
            packets,
        } in self.batches.drain(..)
        {
            let Some(socket) = self
                .sockets
                .get(&interface)
                .and_then(|sockets| sockets.vrrp.get(&Family::of(source)))
            else {
                continue;
            };
            let mut remaining = &packets[..];
            while !remaining.is_empty() {
                let sent = socket.send(
                    source,
                    destination,
                    ttl,
                    &remaining[..remaining.len().min(SEND_BATCH)],
                );
                // An error applies to the first packet only.
                remaining = &remaining[sent
                    .inspect_err(|error| log_send_error(&interface, destination, error))
                    .unwrap_or(1)..];
            }
        }
    }

    /// Sends one packet of a burst. Returns false if it was dropped.
    pub(super) fn announce(
        &self,
        Announcement {
            interface,
            mac,
            router,
            ..
        }: &Announcement,
        address: IpAddr,
    ) -> bool {
        let Some(socket) = self.neighbour_socket(interface, address) else {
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

    pub(super) fn probe(&self, interface: &str, mac: Mac, source: IpAddr, target: Probe) {
        let Some(socket) = self.neighbour_socket(interface, source) else {
            return;
        };
        if let Err(error) = socket.probe(mac, source, target.mac, target.address) {
            tracing::debug!(interface, address = %target.address, %error, "probe not sent");
        }
    }

    pub(super) fn tagged_probe(
        &self,
        LanPort {
            interface,
            mac,
            source,
        }: &LanPort,
        address: IpAddr,
        tag: Tag,
    ) {
        let Some(socket) = self.neighbour_socket(interface, *source) else {
            return;
        };
        if let Err(error) = socket.tagged_probe(*mac, *source, address, tag) {
            tracing::debug!(interface, %address, %error, "probe not sent");
        }
    }

    fn neighbour_socket(&self, interface: &str, address: IpAddr) -> Option<&NeighbourSocket> {
        Some(
            self.sockets
                .get(interface)?
                .neighbour
                .get(&Family::of(address))?,
        )
    }
}

fn log_send_error(interface: &str, destination: IpAddr, error: &io::Error) {
    if error.kind() == ErrorKind::PermissionDenied {
        tracing::debug!(interface, "advertisement dropped by the gate");
    } else {
        tracing::warn!(interface, %destination, %error, "advertisement not sent");
    }
}
