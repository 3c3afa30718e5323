//! The frames on `lo` that add slots to the gate.
//!
//! Each [`Frame`] is sent twice: as IPv4 for the `inet` table, and as ARP for the `arp` table. The
//! `netdev` table sees both. Offsets count bytes from the network header:
//!
//! | Offset | Content |
//! |---|---|
//! | 0 | An IPv4 or ARP header that is just valid enough to reach the hook |
//! | 28 | The index of the timeout |
//! | 32 | The new slot, and then the refreshed ones, in host byte order |

use hamesh_fencing::arming::{Frame, Slot};
use hamesh_model::link::LOOPBACK;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, bind};
use rustix::io::Errno;
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, sendmmsg};
use socket2::{Domain, Socket, Type};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU32, Ordering};

pub(super) const ETHERTYPE_IPV4: u16 = 0x0800;
pub(super) const ETHERTYPE_ARP: u16 = 0x0806;

/// The index of the loopback device in every network namespace.
pub(super) const LOOPBACK_INDEX: u32 = 1;

pub(super) const TIMEOUT_INDEX_OFFSET: u32 = 28;
pub(super) const NEW_SLOT_OFFSET: u32 = 32;
pub(super) const SLOT_LENGTH: u32 = Slot::BITS / 8;

/// The destination and the source, which are both the address of `lo`.
const MAC_ADDRESSES: [u8; 12] = [0; 12];
/// 64 bytes of the experimental protocol 253 (RFC 3692), from and to 127.0.0.1.
const IPV4_HEADER: &[u8] = &[
    0x45, 0, 0, 64, 0, 0, 0, 0, 1, 253, 0xba, 0xbf, 127, 0, 0, 1, 127, 0, 0, 1,
];
/// The reserved operation 0 (RFC 5494), for IPv4 on a loopback device.
const ARP_HEADER: &[u8] = &[3, 4, 8, 0, 6, 4, 0, 0];

/// A packet socket on `lo` that receives nothing.
pub(super) struct FrameSocket {
    socket: Socket,
    /// The socket's `SO_MARK`.
    mark: AtomicU32,
    /// The user that the socket belongs to.
    pub(super) user: u32,
}

impl FrameSocket {
    /// Opens the socket in the caller's network namespace. Needs `CAP_NET_RAW`.
    pub(super) fn open() -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
        bind(socket.as_raw_fd(), &loopback_address()?)?;

        Ok(Self {
            socket,
            mark: AtomicU32::new(0),
            user: rustix::process::geteuid().as_raw(),
        })
    }

    /// Sends `frames`, which have one mark, to all tables. The kernel may process them after this
    /// call, or drop them.
    pub(super) fn send(&self, frames: &[Frame]) -> io::Result<()> {
        let Some(&Frame { mark, .. }) = frames.first() else {
            return Ok(());
        };
        if self.mark.load(Ordering::Relaxed) != mark {
            self.socket.set_mark(mark)?;
            self.mark.store(mark, Ordering::Relaxed);
        }

        let packets: Vec<_> = frames.iter().flat_map(encode).collect();
        let slices: Vec<_> = packets.iter().map(|it| [IoSlice::new(it)]).collect();
        let mut controls: Vec<_> = packets
            .iter()
            .map(|_| SendAncillaryBuffer::default())
            .collect();
        let mut messages: Vec<_> = slices
            .iter()
            .zip(&mut controls)
            .map(|(slices, control)| MMsgHdr::new(slices, control))
            .collect();

        // After a partial success, the next call returns the error.
        let mut sent = 0;
        while sent < messages.len() {
            sent += sendmmsg(&self.socket, &mut messages[sent..], SendFlags::empty())?;
        }

        Ok(())
    }
}

fn loopback_address() -> io::Result<LinkAddr> {
    getifaddrs()?
        .filter(|entry| entry.interface_name == LOOPBACK)
        .find_map(|entry| entry.address?.as_link_addr().copied())
        .ok_or(Errno::NODEV.into())
}

/// The two Ethernet frames that carry `frame`.
pub(super) fn encode(frame: &Frame) -> [Vec<u8>; 2] {
    [(ETHERTYPE_IPV4, IPV4_HEADER), (ETHERTYPE_ARP, ARP_HEADER)].map(|(ethertype, header)| {
        let mut packet = header.to_vec();
        packet.resize(NEW_SLOT_OFFSET as usize, 0);
        packet[TIMEOUT_INDEX_OFFSET as usize] = frame.timeout_index;

        packet.extend(frame.new_slot.to_ne_bytes());
        for slot in frame.refreshed_slots {
            packet.extend(slot.to_ne_bytes());
        }

        [&MAC_ADDRESSES[..], &ethertype.to_be_bytes(), &packet].concat()
    })
}
