//! Detects changes that other processes make to the nftables ruleset.

use super::handle::Gate;
use super::netlink::NFNL_SUBSYS_NFTABLES;
use netlink_packet_core::NetlinkBuffer;
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};
use rustix::io::Errno;
use socket2::{SockFilter, SockRef};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

/// The multicast group of nftables notifications.
const NFNLGRP_NFTABLES: u32 = 7;
const NETLINK_HEADER_BYTES: usize = 16;
/// The kernel ends the notifications of each transaction with this message, in a separate datagram.
const NFT_MSG_NEWGEN: u16 = NFNL_SUBSYS_NFTABLES << 8 | 15;

/// A non-blocking socket that becomes readable when another process changes the ruleset of this
/// network namespace.
///
/// Only a gate without [`Gate::is_persistent`] needs one.
#[derive(Debug)]
pub struct RulesetMonitor {
    socket: Socket,
    /// The netlink port whose transactions the socket filter discards.
    ignored_port: Option<u32>,
}

impl RulesetMonitor {
    /// Subscribes to nftables notifications, which needs `CAP_NET_ADMIN`.
    ///
    /// Earlier changes are not reported.
    pub fn new() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        let own_port = socket.bind_auto()?.port_number();
        socket.set_non_blocking(true)?;

        // The gate's port is unknown until `drain`. This socket commits nothing, so ignoring its
        // own port lets all transactions pass.
        attach_filter(&socket, own_port)?;
        socket.add_membership(NFNLGRP_NFTABLES)?;

        Ok(Self {
            socket,
            ignored_port: None,
        })
    }

    /// Reads all pending notifications. Returns true if another process changed the ruleset or
    /// notifications were lost. Check [`Gate::is_intact`] then.
    ///
    /// After the first call, the transactions of `gate` no longer make the socket readable.
    pub fn drain(&mut self, gate: &Gate) -> bool {
        let gate_port = gate.socket.port();
        if self.ignored_port != Some(gate_port) {
            let attached = attach_filter(&self.socket, gate_port);
            if attached.is_ok() {
                self.ignored_port = Some(gate_port);
            }
        }

        let mut changed = false;
        let mut header = [0; NETLINK_HEADER_BYTES];
        loop {
            match rustix::io::read(&self.socket, &mut header) {
                Ok(_) => changed |= NetlinkBuffer::new(&header).port_number() != gate_port,
                Err(Errno::AGAIN) => return changed,
                Err(Errno::NOBUFS) => changed = true,
                Err(_) => return true,
            }
        }
    }
}

/// Passes one notification per transaction, except for the transactions of `ignored_port`.
fn attach_filter(socket: &Socket, ignored_port: u32) -> io::Result<()> {
    // Classic BPF opcodes. Loads are big-endian, but the netlink header is in host byte order.
    const LOAD_U32: u16 = 0x20;
    const LOAD_U16: u16 = 0x28;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;

    // Offsets in the netlink header.
    const NLMSG_TYPE: u32 = 4;
    const NLMSG_PID: u32 = 12;

    // A filter returns the number of bytes to keep.
    const PASS: u32 = u32::MAX;
    const DISCARD: u32 = 0;

    // A jump skips the first number of instructions if the values are equal, and else the second.
    SockRef::from(socket).attach_filter(&[
        SockFilter::new(LOAD_U16, 0, 0, NLMSG_TYPE),
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, NFT_MSG_NEWGEN.to_be().into()),
        SockFilter::new(LOAD_U32, 0, 0, NLMSG_PID),
        SockFilter::new(JUMP_IF_EQUAL, 1, 0, ignored_port.to_be()),
        SockFilter::new(RETURN, 0, 0, PASS),
        SockFilter::new(RETURN, 0, 0, DISCARD),
    ])
}

impl AsFd for RulesetMonitor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
