//! Sends frames on `lo` with AF_XDP, which bypasses the egress hook. See the kernel's
//! `Documentation/networking/af_xdp.rst`.
#![allow(
    unsafe_code,
    reason = "an AF_XDP socket reads its frames from shared memory"
)]

use crate::frame::LOOPBACK_INDEX;
use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous};
use rustix::net::xdp::{
    SocketAddrXdp, SocketAddrXdpFlags, XDP_PGOFF_TX_RING, XdpDesc, XdpDescOptions, XdpRingOffset,
    XdpUmemReg, XdpUmemRegFlags,
};
use rustix::net::{AddressFamily, SendFlags, SocketType, sockopt};
use socket2::SockRef;
use std::os::fd::OwnedFd;
use std::ptr;

/// The number of frames that a socket can send. No chunk or ring entry is used twice.
const CAPACITY: u32 = 64;
const CHUNK_SIZE: u32 = 2048;
const READ_WRITE: ProtFlags = ProtFlags::READ.union(ProtFlags::WRITE);

/// Its memory is never unmapped.
pub struct XdpSocket {
    socket: OwnedFd,
    /// The addresses of the chunks and of the transmit ring.
    chunks: usize,
    ring: usize,
    offsets: XdpRingOffset,
    sent: u32,
}

impl XdpSocket {
    /// Opens a socket in the caller's network namespace, whose frames have `mark`.
    pub fn open(mark: u32) -> Self {
        let socket = rustix::net::socket(AddressFamily::XDP, SocketType::RAW, None).unwrap();
        SockRef::from(&socket).set_mark(mark).unwrap();

        let length = (CAPACITY * CHUNK_SIZE) as usize;
        // SAFETY: the kernel chooses the address, so no other mapping is replaced.
        let chunks =
            unsafe { mmap_anonymous(ptr::null_mut(), length, READ_WRITE, MapFlags::PRIVATE) };
        let chunks = chunks.unwrap().expose_provenance();
        let memory = XdpUmemReg {
            addr: chunks as u64,
            len: length as u64,
            chunk_size: CHUNK_SIZE,
            headroom: 0,
            flags: XdpUmemRegFlags::empty(),
            tx_metadata_len: 0,
        };
        sockopt::set_xdp_umem_reg(&socket, memory).unwrap();
        sockopt::set_xdp_umem_fill_ring_size(&socket, CAPACITY).unwrap();
        sockopt::set_xdp_umem_completion_ring_size(&socket, CAPACITY).unwrap();
        sockopt::set_xdp_tx_ring_size(&socket, CAPACITY).unwrap();

        let offsets = sockopt::xdp_mmap_offsets(&socket).unwrap().tx;
        let length = to_usize(offsets.desc) + CAPACITY as usize * size_of::<XdpDesc>();
        // SAFETY: as above.
        let ring = unsafe {
            mmap(
                ptr::null_mut(),
                length,
                READ_WRITE,
                MapFlags::SHARED,
                &socket,
                XDP_PGOFF_TX_RING,
            )
        };

        let address = SocketAddrXdp::new(SocketAddrXdpFlags::XDP_COPY, LOOPBACK_INDEX, 0);
        rustix::net::bind(&socket, &address).unwrap();
        Self {
            socket,
            chunks,
            ring: ring.unwrap().expose_provenance(),
            offsets,
            sent: 0,
        }
    }

    pub fn send(&mut self, frame: &[u8]) {
        let len = u32::try_from(frame.len()).unwrap();
        assert!(self.sent < CAPACITY && len <= CHUNK_SIZE);

        let index = self.sent as usize;
        let descriptor = XdpDesc {
            addr: (self.sent * CHUNK_SIZE).into(),
            len,
            options: XdpDescOptions::empty(),
        };
        self.sent += 1;

        let chunk = pointer::<u8>(self.chunks, descriptor.addr);
        let descriptors = pointer::<XdpDesc>(self.ring, self.offsets.desc);
        let producer = pointer::<u32>(self.ring, self.offsets.producer);
        // SAFETY: the assertion keeps all three writes within the mappings, and the kernel has
        // aligned the offsets. In copy mode it reads them only during the system call below.
        unsafe {
            chunk.copy_from_nonoverlapping(frame.as_ptr(), frame.len());
            descriptors.add(index).write(descriptor);
            producer.write(self.sent);
        }

        rustix::net::send(&self.socket, &[], SendFlags::DONTWAIT).unwrap();
    }
}

fn pointer<T>(base: usize, offset: u64) -> *mut T {
    ptr::with_exposed_provenance_mut(base + to_usize(offset))
}

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).unwrap()
}
