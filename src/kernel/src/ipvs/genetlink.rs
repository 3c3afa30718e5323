//! A generic netlink socket that can send many requests in one system call.
//!
//! The kernel handles requests inside `sendmsg`, and continues a dump inside `recvmsg`. Replies are
//! therefore always available immediately, and the socket is never polled.

use super::attribute::{Attributes, Writer};
use libc::NETLINK_GENERIC;
use netlink_packet_core::{
    DecodeError, EmitWriter, Emitable, EncodeError, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST,
    NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkMessagePayload, NetlinkPayload,
};
use netlink_sys::{Socket, SocketAddr};
use rustix::net::sockopt;
use std::io;

// The controller family; see `include/uapi/linux/genetlink.h`.
const GENL_ID_CTRL: u16 = 16;
const CTRL_VERSION: u8 = 1;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

/// Each message in a datagram starts at a multiple of this many bytes.
const NLMSG_ALIGNTO: usize = 4;

/// Large enough for one batch of requests, or an error reply to each.
const SOCKET_BUFFER_SIZE: usize = 4 << 20;

/// A request or reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) family: u16,
    pub(super) command: u8,
    pub(super) version: u8,
    pub(super) attributes: Vec<u8>,
}

/// A command and its attributes, for [`GenlSocket::execute_batch`].
pub(super) struct Request {
    pub(super) command: u8,
    pub(super) attributes: Writer,
}

/// A request of a batch that the kernel has rejected.
pub(super) struct Rejection {
    /// The position of the request in its batch.
    pub(super) index: usize,
    pub(super) error: io::Error,
}

/// The size of `struct genlmsghdr`.
const HEADER_LEN: usize = 4;

impl NetlinkMessagePayload for Message {
    fn message_type(&self) -> u16 {
        self.family
    }
}

impl Emitable for Message {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        out.append(&[self.command, self.version, 0, 0]);
        out.append(&self.attributes);
        Ok(())
    }
}

impl NetlinkDeserializable for Message {
    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let (start, attributes) = payload.split_at(HEADER_LEN.min(payload.len()));
        let [command, version] = start.first_chunk().copied().unwrap_or_default();
        Ok(Self {
            family: header.message_type,
            command,
            version,
            attributes: attributes.to_vec(),
        })
    }
}

/// Opens a non-blocking generic netlink socket with buffers for a whole batch.
fn connect_to_kernel() -> io::Result<Socket> {
    let socket = Socket::new(NETLINK_GENERIC)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.set_nonblocking(true)?;
    // Error replies omit the request, so that they fit in the receive buffer.
    socket.set_cap_ack(true)?;

    // With CAP_NET_ADMIN, the buffers can exceed `wmem_max` and `rmem_max`.
    if sockopt::set_socket_send_buffer_size_force(&socket, SOCKET_BUFFER_SIZE).is_err() {
        sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_SIZE)?;
    }
    if sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_SIZE).is_err() {
        sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_SIZE)?;
    }
    Ok(socket)
}

/// A socket for one generic netlink family.
#[derive(Debug)]
pub(super) struct GenlSocket {
    socket: Socket,
    family_id: u16,
    version: u8,
    /// The sequence number of the last request.
    sequence: u32,
}

impl GenlSocket {
    /// Resolves the family `name`, which also loads its kernel module. Fails with `NotFound` if it
    /// does not exist.
    pub(super) fn open(name: &str, version: u8) -> io::Result<Self> {
        // The controller is the family that maps the names of all others to their IDs.
        let mut socket = Self {
            socket: connect_to_kernel()?,
            family_id: GENL_ID_CTRL,
            version: CTRL_VERSION,
            sequence: 0,
        };
        let mut writer = Writer::default();
        writer.text(CTRL_ATTR_FAMILY_NAME, name);
        let reply = socket.query(CTRL_CMD_GETFAMILY, writer)?;

        socket.family_id = Attributes::parse(&reply.attributes)?.u16(CTRL_ATTR_FAMILY_ID)?;
        socket.version = version;
        Ok(socket)
    }

    /// Sends `requests` in one system call, and returns those that the kernel has rejected.
    ///
    /// # Errors
    /// A socket error. Any number of the requests may have been executed.
    pub(super) fn execute_batch(&mut self, requests: Vec<Request>) -> io::Result<Vec<Rejection>> {
        let count = requests.len();
        if count == 0 {
            return Ok(Vec::new());
        }

        let first_sequence = self.sequence.wrapping_add(1);
        let mut bytes = Vec::new();
        for (index, request) in requests.into_iter().enumerate() {
            // The kernel always reports errors, so only the last request needs an acknowledgement.
            let ack = if index + 1 == count { NLM_F_ACK } else { 0 };
            self.append_request(&mut bytes, request.command, request.attributes, ack)?;
        }
        self.socket.send(&bytes, 0)?;

        let mut rejections = Vec::new();
        let mut is_last_answered = false;
        for reply in self.receive_all()? {
            let index = usize::try_from(reply.header.sequence_number.wrapping_sub(first_sequence))
                .unwrap_or(usize::MAX);
            let NetlinkPayload::Error(error) = reply.payload else {
                continue;
            };
            is_last_answered |= index + 1 == count;
            if !error.is_ack() {
                let error = error.to_io();
                rejections.push(Rejection { index, error });
            }
        }

        if is_last_answered {
            Ok(rejections)
        } else {
            Err(io::Error::other(
                "no netlink acknowledgement for the last request",
            ))
        }
    }

    /// Sends a request that has a single reply.
    pub(super) fn query(&mut self, command: u8, attributes: Writer) -> io::Result<Message> {
        self.request(command, attributes, 0)?
            .into_iter()
            .next()
            .ok_or_else(|| io::Error::other("no netlink reply"))
    }

    /// Sends a dump request and decodes the attributes of each reply.
    pub(super) fn dump<T>(
        &mut self,
        command: u8,
        attributes: Writer,
        decode: impl Fn(&[u8]) -> io::Result<T>,
    ) -> io::Result<Vec<T>> {
        self.request(command, attributes, NLM_F_DUMP)?
            .iter()
            .map(|reply| decode(&reply.attributes))
            .collect()
    }

    /// Sends one request, and returns all its replies or the first error among them.
    fn request(&mut self, command: u8, attributes: Writer, flags: u16) -> io::Result<Vec<Message>> {
        let mut bytes = Vec::new();
        self.append_request(&mut bytes, command, attributes, flags)?;
        self.socket.send(&bytes, 0)?;

        let mut messages = Vec::new();
        for reply in self.receive_all()? {
            match reply.payload {
                NetlinkPayload::InnerMessage(message) => messages.push(message),
                NetlinkPayload::Error(error) => {
                    if !error.is_ack() {
                        return Err(error.to_io());
                    }
                }
                NetlinkPayload::Overrun(_) => {
                    return Err(io::Error::other("netlink receive buffer overrun"));
                }
                NetlinkPayload::Done(done) if let Some(code @ ..0) = done.code => {
                    return Err(io::Error::from_raw_os_error(-code));
                }
                NetlinkPayload::Done(_) | NetlinkPayload::Noop | _ => {}
            }
        }

        Ok(messages)
    }

    /// Serializes a request with the next sequence number to the end of `bytes`.
    fn append_request(
        &mut self,
        bytes: &mut Vec<u8>,
        command: u8,
        attributes: Writer,
        flags: u16,
    ) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        let message = Message {
            family: self.family_id,
            command,
            version: self.version,
            attributes: attributes.finish(),
        };

        let header = NetlinkHeader::new(NLM_F_REQUEST | flags, self.sequence, 0);
        NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message))
            .emit(bytes)
            .map_err(io::Error::other)
    }

    /// Reads until the receive queue is empty.
    fn receive_all(&mut self) -> io::Result<Vec<NetlinkMessage<Message>>> {
        let mut replies = Vec::new();
        loop {
            let datagram = match self.socket.recv_from_full() {
                Ok((datagram, _)) => datagram,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(replies),
                Err(error) => return Err(error),
            };

            let mut rest = &datagram[..];
            while !rest.is_empty() {
                let reply = NetlinkMessage::deserialize(rest).map_err(io::Error::other)?;
                let length = usize::try_from(reply.header.length)
                    .unwrap_or(rest.len())
                    .next_multiple_of(NLMSG_ALIGNTO);
                rest = rest.get(length..).unwrap_or_default();
                replies.push(reply);
            }
        }
    }
}
