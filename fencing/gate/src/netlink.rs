//! The netlink socket for nf_tables transactions and dumps.
//!
//! The kernel processes a request within `sendmsg`, so its replies can be read as soon as that call
//! returns. The socket therefore never waits, and an empty receive queue marks the end of the
//! replies.

use super::error::GateError;
use super::table::{TABLE_NAME, Table};
use libc::NETLINK_NETFILTER;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage,
    NetlinkPayload,
};
use netlink_packet_netfilter::nftables::{
    GenAttribute, GenMessage, NfTablesMessage, NfTablesMessageType,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::{MsgFlags, MultiHeaders, recvmmsg};
use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{SendFlags, getsockname, send, sockopt};
use std::io::IoSliceMut;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::{fmt, io};

pub(super) const NFNL_SUBSYS_NFTABLES: u16 = 10;
// The attributes in the device list of a chain or a flowtable.
pub(super) const NFTA_DEVICE_NAME: u16 = 1;
pub(super) const NFTA_DEVICE_PREFIX: u16 = 2;
/// Enough for a transaction with 100,000 addresses, or for as many error replies.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;
/// The kernel's limit for a reply (`NLMSG_GOODSIZE`). It exceeds that only in a dump, and only for a
/// reader that has offered a larger buffer.
const MAX_DATAGRAM_BYTES: usize = 8 << 10;
/// The most datagrams that one call reads. The confirmation of a renewal has about twelve.
const RECEIVE_BATCH: usize = 16;
/// A dump is repeated if another process commits during it.
const MAX_DUMP_ATTEMPTS: usize = 16;
/// Netlink messages are padded to a multiple of this many bytes (`NLMSG_ALIGNTO`).
const MESSAGE_ALIGNMENT: usize = 4;
/// The `resource` of a message that is neither a batch delimiter nor for NFLOG; see [`encode`].
const NO_RESOURCE: u16 = 0;

/// One message of a transaction. It is stored encoded, because encoding a gate takes longer than
/// committing it, and a flushed gate must be restored quickly.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) table: Table,
    pub(super) kind: NfTablesMessageType,
    pub(super) bytes: Vec<u8>,
}

impl Request {
    /// Encodes `message` for `table`, with `flags` and `NLM_F_REQUEST`.
    pub(super) fn new(table: Table, message: NfTablesMessage, flags: u16) -> Self {
        Self {
            table,
            kind: message.message_type(),
            bytes: encode(table.family(), NO_RESOURCE, message, flags),
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `NewSetElement` becomes "new set element".
        for (position, letter) in format!("{:?}", self.kind).chars().enumerate() {
            if position > 0 && letter.is_uppercase() {
                f.write_str(" ")?;
            }
            write!(f, "{}", letter.to_ascii_lowercase())?;
        }

        let family = match self.table {
            Table::Arp => "arp",
            Table::Inet => "inet",
            Table::Netdev => "netdev",
        };
        write!(f, " in the nftables table `{family} {TABLE_NAME}`")
    }
}

/// Why a transaction failed.
#[derive(Debug)]
pub(super) enum CommitError {
    /// The kernel rejected these requests, and changed nothing.
    Rejected(Vec<Rejection>),
    /// Sending or receiving failed. The transaction may or may not have been committed.
    Io(io::Error),
}

/// The kernel's error for one request of a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rejection {
    /// The position of the request. An index past the last request refers to the commit itself.
    pub(super) index: usize,
    pub(super) errno: Errno,
}

impl CommitError {
    /// Converts the error, describing the first of `requests` that was rejected.
    pub(super) fn into_gate_error(self, requests: &[Request]) -> GateError {
        match self {
            Self::Io(cause) => GateError::Io {
                operation: "write the nftables ruleset",
                cause,
            },
            Self::Rejected(rejected) => {
                // Later errors are consequences of the first.
                let first = rejected.into_iter().min_by_key(|rejection| rejection.index);
                let Rejection { index, errno } = first.unwrap_or(Rejection {
                    index: requests.len(),
                    errno: Errno::INVAL,
                });

                // Only a list of devices can cause this error, whose text is "File too large".
                let cause = match errno {
                    Errno::FBIG => io::Error::other(GateError::TooManyDevices),
                    _ => errno.into(),
                };

                let request = match requests.get(index) {
                    Some(request) => request.to_string(),
                    None => "the nftables transaction".into(),
                };
                GateError::Rejected { request, cause }
            }
        }
    }
}

/// The netlink sequence numbers of a transaction.
#[derive(Clone, Copy)]
struct SequenceNumbers {
    begin: u32,
    last_request: u32,
}

impl SequenceNumbers {
    /// The position of the request that has the number `sequence`.
    ///
    /// Returns `None` for the number of `BatchBegin`, which the kernel uses for a failure of
    /// the commit itself.
    fn request_index(self, sequence: u32) -> Option<usize> {
        let position = usize::try_from(sequence.wrapping_sub(self.begin)).ok()?;
        position.checked_sub(1)
    }
}

/// A socket for nf_tables. Tables with the owner flag can only be changed through the socket that
/// owns them.
pub(super) struct NftSocket {
    socket: OwnedFd,
    port: u32,
    /// The sequence number of the last message sent.
    sequence: u32,
    buffers: Vec<[u8; MAX_DATAGRAM_BYTES]>,
}

impl NftSocket {
    /// Opens a socket, and fails if the kernel has no nf_tables.
    pub(super) fn open_for_gate() -> Result<Self, GateError> {
        Self::open_if_supported()
            .map_err(|cause| GateError::Io {
                operation: "open a netlink socket for nftables",
                cause,
            })?
            .ok_or(GateError::NoNfTables)
    }

    /// Opens a socket. Returns `None` if the kernel has no nf_tables and cannot load the module.
    pub(super) fn open_if_supported() -> io::Result<Option<Self>> {
        let mut socket = match Self::open() {
            Err(error) if is_errno(&error, Errno::PROTONOSUPPORT) => return Ok(None),
            socket => socket?,
        };

        match socket.generation() {
            Err(error) if is_errno(&error, Errno::INVAL) => Ok(None),
            Err(error) => Err(error),
            Ok(_) => Ok(Some(socket)),
        }
    }

    fn open() -> io::Result<Self> {
        let socket = Socket::new(NETLINK_NETFILTER)?;
        let port = socket.bind_auto()?.port_number();
        let kernel = SocketAddr::new(0, 0);
        socket.connect(&kernel)?;
        socket.set_nonblocking(true)?;
        // Error replies omit the request, so that they cannot overflow the receive queue.
        socket.set_cap_ack(true)?;

        // A user namespace may not exceed the system's buffer limit. That limit is still enough
        // for a few VIPs.
        if sockopt::set_socket_send_buffer_size_force(&socket, SOCKET_BUFFER_BYTES).is_err() {
            sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_BYTES)?;
        }
        if sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_BYTES).is_err() {
            sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES)?;
        }

        Ok(Self {
            socket: socket.as_fd().try_clone_to_owned()?,
            port,
            sequence: 0,
            buffers: vec![[0; _]; RECEIVE_BATCH],
        })
    }

    /// Continues to use a socket that other processes have used. The caller must hold the lock.
    pub(super) fn resume(socket: OwnedFd) -> io::Result<Self> {
        let port = SocketAddrNetlink::try_from(getsockname(&socket)?)?.pid();
        // All copies share this flag, and systemd may have changed it.
        rustix::io::ioctl_fionbio(&socket, true)?;

        let mut socket = Self {
            socket,
            port,
            sequence: 0,
            buffers: vec![[0; _]; RECEIVE_BATCH],
        };
        socket.discard_replies()?;
        Ok(socket)
    }

    /// Discards the replies that a killed process has left, whose sequence numbers will recur.
    ///
    /// Reading also completes an unfinished dump, during which the kernel would refuse another.
    fn discard_replies(&mut self) -> io::Result<()> {
        match self.receive_all() {
            // The kernel reports an overflow once, before the replies that it has queued.
            Err(error) if is_errno(&error, Errno::NOBUFS) => self.receive_all().map(drop),
            result => result.map(drop),
        }
    }

    pub(super) fn into_descriptor(self) -> OwnedFd {
        self.socket
    }

    /// The netlink port, which identifies this socket as the owner of a table.
    pub(super) fn port(&self) -> u32 {
        self.port
    }

    /// The index of an interface, if it exists in the socket's network namespace.
    pub(super) fn interface_index(&self, name: &str) -> Option<u32> {
        name_to_index(&self.socket, name).ok()
    }

    /// Commits `requests` in order, as one atomic transaction.
    pub(super) fn commit(&mut self, requests: &[Request]) -> Result<(), GateError> {
        self.try_commit(requests)
            .map_err(|error| error.into_gate_error(requests))
    }

    /// As [`Self::commit`], but the error identifies the rejected requests.
    pub(super) fn try_commit(&mut self, requests: &[Request]) -> Result<(), CommitError> {
        if requests.is_empty() {
            // The kernel does not acknowledge an empty transaction.
            return Ok(());
        }

        let sequence_numbers = self.send_transaction(requests).map_err(CommitError::Io)?;
        self.receive_outcome(sequence_numbers, requests.len())
    }

    /// Sends `requests` as one batch. Only the last one requests an acknowledgement.
    fn send_transaction(&mut self, requests: &[Request]) -> io::Result<SequenceNumbers> {
        let delimiter = |delimiter| {
            encode(
                NetfilterProtoFamily::Unspec,
                NFNL_SUBSYS_NFTABLES,
                delimiter,
                0,
            )
        };

        let mut bytes = Vec::new();
        let begin = self.append(&mut bytes, &delimiter(ControlMessage::BatchBegin), 0);
        for (index, request) in requests.iter().enumerate() {
            let is_last = index + 1 == requests.len();
            let flags = if is_last { NLM_F_ACK } else { 0 };
            self.append(&mut bytes, &request.bytes, flags);
        }
        let last_request = self.sequence;
        self.append(&mut bytes, &delimiter(ControlMessage::BatchEnd), 0);

        send(&self.socket, &bytes, SendFlags::empty())?;
        Ok(SequenceNumbers {
            begin,
            last_request,
        })
    }

    /// Reads the replies to a transaction of `request_count` requests.
    fn receive_outcome(
        &mut self,
        sent: SequenceNumbers,
        request_count: usize,
    ) -> Result<(), CommitError> {
        let mut acknowledged = false;
        let mut rejected = Vec::new();
        for reply in self.receive_all().map_err(CommitError::Io)? {
            let reply = deserialize(&reply).map_err(CommitError::Io)?;
            let NetlinkPayload::Error(error) = reply.payload else {
                continue;
            };

            let sequence = reply.header.sequence_number;
            match error.code {
                None => acknowledged |= sequence == sent.last_request,
                Some(code) => {
                    let index = sent.request_index(sequence).unwrap_or(request_count);
                    let errno = Errno::from_raw_os_error(-code.get());
                    rejected.push(Rejection { index, errno });
                }
            }
        }

        if !rejected.is_empty() {
            return Err(CommitError::Rejected(rejected));
        }
        if !acknowledged {
            let error = io::Error::other("the kernel did not acknowledge the transaction");
            return Err(CommitError::Io(error));
        }

        Ok(())
    }

    /// Lists all objects that match `query`.
    pub(super) fn dump(
        &mut self,
        family: NetfilterProtoFamily,
        query: &NfTablesMessage,
    ) -> io::Result<Vec<NfTablesMessage>> {
        self.dump_with(family, query, parse_message)
    }

    /// As [`Self::dump`], with a custom parser. `parse` returns `None` to skip a message.
    pub(super) fn dump_with<T>(
        &mut self,
        family: NetfilterProtoFamily,
        query: &NfTablesMessage,
        parse: impl Fn(&[u8]) -> io::Result<Option<T>>,
    ) -> io::Result<Vec<T>> {
        let query = encode(family, NO_RESOURCE, query.clone(), NLM_F_DUMP);
        for _ in 0..MAX_DUMP_ATTEMPTS {
            let messages = self.query(&query)?;
            if messages.iter().any(|message| is_dump_interrupted(message)) {
                continue;
            }

            let mut objects = Vec::new();
            for message in &messages {
                objects.extend(parse(message)?);
            }
            return Ok(objects);
        }

        Err(io::Error::from(io::ErrorKind::Interrupted))
    }

    /// Requests the objects that `query` names in each of `tables`, and returns how many the kernel
    /// has sent. It takes no lock for this.
    ///
    /// # Errors
    /// `NotFound` if one of them does not exist.
    pub(super) fn count_objects(
        &mut self,
        tables: &[Table],
        query: &NfTablesMessage,
    ) -> io::Result<usize> {
        let mut bytes = Vec::new();
        for table in tables {
            let request = encode(table.family(), NO_RESOURCE, query.clone(), 0);
            self.append(&mut bytes, &request, 0);
        }
        send(&self.socket, &bytes, SendFlags::empty())?;

        let mut count = 0;
        for message in self.receive_all()? {
            let kind = NetlinkBuffer::new(&message).message_type();
            if kind >> u8::BITS == NFNL_SUBSYS_NFTABLES {
                count += 1;
            } else {
                parse_message(&message)?;
            }
        }

        Ok(count)
    }

    /// Reads the ruleset's generation, a counter of the transactions that have changed anything in
    /// the network namespace.
    pub(super) fn generation(&mut self) -> io::Result<u32> {
        let query = NfTablesMessage::GetGen(GenMessage {
            attributes: Vec::new(),
        });
        let replies = self.query(&encode(NetfilterProtoFamily::Unspec, NO_RESOURCE, query, 0))?;

        for reply in &replies {
            if let Some(NfTablesMessage::NewGen(generation)) = parse_message(reply)?
                && let Some(GenAttribute::Id(id)) = generation.attributes.first()
            {
                return Ok(*id);
            }
        }

        Err(io::Error::other(
            "the kernel's reply has no ruleset generation",
        ))
    }

    /// Appends `message` with additional `flags` and the next sequence number, which it returns.
    fn append(&mut self, bytes: &mut Vec<u8>, message: &[u8], flags: u16) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        let start = bytes.len();
        bytes.extend_from_slice(message);

        let mut message = NetlinkBuffer::new(&mut bytes[start..]);
        message.set_flags(message.flags() | flags);
        message.set_sequence_number(self.sequence);

        self.sequence
    }

    /// Sends one message outside a transaction, and returns the replies.
    fn query(&mut self, message: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, message, 0);
        send(&self.socket, &bytes, SendFlags::empty())?;
        self.receive_all()
    }

    /// Reads messages until the receive queue is empty.
    fn receive_all(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let mut messages = Vec::new();
        loop {
            match self.receive_batch() {
                Ok(lengths) => {
                    for (buffer, length) in self.buffers.iter().zip(lengths) {
                        let datagram = buffer.get(..length).ok_or(Errno::MSGSIZE)?;
                        messages.extend(split_messages(datagram)?);
                    }
                }
                Err(nix::Error::EAGAIN) => return Ok(messages),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Reads one datagram into each of the first buffers, and returns their original lengths.
    fn receive_batch(&mut self) -> nix::Result<Vec<usize>> {
        let mut headers = MultiHeaders::<()>::preallocate(self.buffers.len(), None);
        let buffers = self.buffers.iter_mut();
        let mut slices: Vec<_> = buffers.map(|buffer| [IoSliceMut::new(buffer)]).collect();

        let socket = self.socket.as_raw_fd();
        let datagrams = recvmmsg(socket, &mut headers, &mut slices, MsgFlags::MSG_TRUNC, None)?;
        Ok(datagrams.map(|datagram| datagram.bytes).collect())
    }
}

/// Splits a datagram into its netlink messages.
pub(super) fn split_messages(mut datagram: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let mut messages = Vec::new();
    while !datagram.is_empty() {
        let length = NetlinkBuffer::new_checked(datagram)
            .map_err(io::Error::other)?
            .length();
        let length = usize::try_from(length).map_err(io::Error::other)?;
        messages.push(datagram[..length].to_vec());
        datagram = datagram
            .get(length.next_multiple_of(MESSAGE_ALIGNMENT)..)
            .unwrap_or_default();
    }

    Ok(messages)
}

/// Whether the ruleset changed during the dump that `message` belongs to.
fn is_dump_interrupted(message: &[u8]) -> bool {
    NetlinkBuffer::new_checked(message).is_ok_and(|message| message.flags() & NLM_F_DUMP_INTR != 0)
}

/// Sends one message with `NLM_F_ACK` outside a transaction, and returns the kernel's result.
pub(super) fn request(socket: &Socket, message: &[u8]) -> io::Result<()> {
    socket.send(message, 0)?;

    let (reply, _) = socket.recv_from_full()?;
    parse_message(&reply)?;
    Ok(())
}

/// Encodes a request without a sequence number.
///
/// `resource` is the header's `res_id`: the subsystem for a batch delimiter, the group for NFLOG,
/// and otherwise zero.
pub(super) fn encode<T: Into<NetfilterMessageInner>>(
    family: NetfilterProtoFamily,
    resource: u16,
    inner: T,
    flags: u16,
) -> Vec<u8> {
    const NFNETLINK_V0: u8 = 0;

    let header = NetfilterHeader::new(family, NFNETLINK_V0, resource);
    let mut message = NetlinkMessage::from(NetfilterMessage::new(header, inner));
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();

    let mut bytes = vec![0; message.buffer_len().next_multiple_of(MESSAGE_ALIGNMENT)];
    message.serialize(&mut bytes);
    bytes
}

pub(super) fn is_errno(error: &io::Error, errno: Errno) -> bool {
    error.raw_os_error() == Some(errno.raw_os_error())
}

pub(super) fn deserialize(message: &[u8]) -> io::Result<NetlinkMessage<NetfilterMessage>> {
    NetlinkMessage::deserialize(message).map_err(io::Error::other)
}

/// Parses an nf_tables reply. Returns `None` for an acknowledgement or the end of a complete dump.
pub(super) fn parse_message(bytes: &[u8]) -> io::Result<Option<NfTablesMessage>> {
    match deserialize(bytes)?.payload {
        NetlinkPayload::InnerMessage(NetfilterMessage {
            inner: NetfilterMessageInner::NfTables(message),
            ..
        }) => Ok(Some(message)),
        NetlinkPayload::InnerMessage(_) => {
            Err(io::Error::other("unexpected reply to an nf_tables request"))
        }
        NetlinkPayload::Error(error) => match error.code {
            Some(code) => Err(io::Error::from_raw_os_error(-code.get())),
            None => Ok(None),
        },
        NetlinkPayload::Overrun(_) => Err(io::Error::other("the netlink receive queue overflowed")),
        NetlinkPayload::Done(done) if done.code < 0 => {
            Err(io::Error::from_raw_os_error(-done.code))
        }
        NetlinkPayload::Done(_) | NetlinkPayload::Noop | _ => Ok(None),
    }
}
