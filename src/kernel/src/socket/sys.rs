//! Safe wrappers for `AsyncFd` registration, bind(2) of a packet socket, and sendmmsg(2).
#![allow(
    unsafe_code,
    reason = "tokio 1.54 deprecates the safe AsyncFd constructor; \
              nix 0.31 cannot set the protocol of a link address, nor return the count from sendmmsg"
)]

use nix::sys::socket::LinkAddr;
use socket2::{SockAddr, Socket};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Waits until a non-blocking socket is readable.
///
/// The socket is registered with tokio only during the wait. A permanent registration would wake
/// the thread for every packet, even while no task is reading.
pub(super) async fn readable(socket: &Socket) -> io::Result<()> {
    // SAFETY: a `BorrowedFd` always returns the same descriptor, and the socket outlives the
    // registration.
    let registration =
        unsafe { AsyncFd::register_with_interest(socket.as_fd(), Interest::READABLE)? };
    registration.readable().await?.retain_ready();
    Ok(())
}

/// Registers `descriptor` with the current tokio runtime for read readiness.
pub fn register_descriptor(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` always returns the same descriptor, and keeps it open until dropped.
    Ok(unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE)? })
}

/// Binds a packet socket to the interface of `link`, for the frames of `ethertype`.
pub(super) fn bind_packet_socket(
    socket: &Socket,
    link: &LinkAddr,
    ethertype: u16,
) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_protocol: ethertype.to_be(),
        ..*link.as_ref()
    };
    let length = libc::socklen_t::try_from(size_of_val(&address)).map_err(io::Error::other)?;

    // SAFETY: `address` is initialised, has `length` bytes, and outlives the call.
    let result = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }

    Ok(())
}

/// Sends `packets` in one system call, all with the same control messages, and returns the number
/// sent. Sending stops at the first failure. The error is returned only if no packet was sent.
pub(super) fn send_batch(
    socket: &Socket,
    destination: &SockAddr,
    control: &[u8],
    packets: &[Vec<u8>],
) -> io::Result<usize> {
    let to_iovec = |packet: &Vec<u8>| libc::iovec {
        iov_base: packet.as_ptr().cast_mut().cast(),
        iov_len: packet.len(),
    };
    let mut iovecs: Vec<libc::iovec> = packets.iter().map(to_iovec).collect();

    let to_header = |iovec: &mut libc::iovec| {
        // SAFETY: a `msghdr` consists of integers and raw pointers, for which zero is valid.
        let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
        header.msg_name = destination.as_ptr().cast_mut().cast();
        header.msg_namelen = destination.len();
        header.msg_iov = iovec;
        header.msg_iovlen = 1;
        header.msg_control = control.as_ptr().cast_mut().cast();
        header.msg_controllen = control.len();

        libc::mmsghdr {
            msg_hdr: header,
            msg_len: 0,
        }
    };
    let mut headers: Vec<libc::mmsghdr> = iovecs.iter_mut().map(to_header).collect();

    let count = u32::try_from(headers.len()).unwrap_or(u32::MAX);
    // SAFETY: `headers` has at least `count` elements. Their buffers outlive the call, and the
    // kernel only reads them.
    let sent = unsafe { libc::sendmmsg(socket.as_raw_fd(), headers.as_mut_ptr(), count, 0) };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}
