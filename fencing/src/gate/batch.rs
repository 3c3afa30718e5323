//! One netlink transaction: the kernel takes all of it or nothing, and has said which before `commit` returns.
//!
//! nf_tables works inside `sendmsg`: when the call is back, the generation is switched and every answer lies in the
//! receive queue. So nothing here waits, and an empty queue means that the kernel has said all it will say.

use super::rules::Table;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_netfilter::nftables::{GenAttribute, GenMessage, NfTablesMessage, NfTablesMessageType};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};
use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use rustix::net::sockopt;
use std::{fmt, io};

/// `NFNL_SUBSYS_NFTABLES`, which the begin and end of a batch name in `res_id`.
const NFTABLES: u16 = 10;
/// Room for a batch with a hundred thousand addresses, and for as many refusals.
const BUFFER: usize = 8 << 20;
/// A dump during somebody else's commit is asked for again, this often at most.
const DUMP_ATTEMPTS: usize = 16;

/// One message of a batch. It is as the kernel reads it, but for its number: to write a gate's takes longer than the kernel needs to
/// read them, and one that somebody has flushed is to be back at once.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) table: Table,
    pub(super) kind: NfTablesMessageType,
    pub(super) bytes: Vec<u8>,
}

impl Request {
    /// `flags`: `NLM_F_CREATE` and its like; `NLM_F_REQUEST` goes without saying.
    pub(super) fn new(table: Table, message: NfTablesMessage, flags: u16) -> Self {
        Self { table, kind: message.message_type(), bytes: encode(table.family(), 0, message, flags) }
    }

    pub(super) fn is_rule(&self) -> bool {
        self.kind == NfTablesMessageType::NewRule
    }
}

/// Why a batch changed nothing.
#[derive(Debug)]
pub(super) enum Failure {
    /// The kernel refused these requests: their places in the batch, and why. A refusal of the commit as a whole has
    /// the place after the last.
    Refused(Vec<(usize, Errno)>),
    /// The kernel was not reached, or its answer not understood. What the kernel did is then unknown.
    Io(io::Error),
}

/// The socket that owns the tables: nobody else can change them while it is open.
pub(super) struct Kernel {
    socket: Socket,
    sequence: u32,
}

impl Kernel {
    /// Nothing where the kernel has no nf_tables, nor a module of it to load: nobody speaks this netlink there, or nobody
    /// takes messages of its subsystem.
    pub(super) fn find() -> io::Result<Option<Self>> {
        let mut kernel = match Self::open() {
            Err(error) if is(&error, Errno::PROTONOSUPPORT) => return Ok(None),
            kernel => kernel?,
        };
        match kernel.generation() {
            Err(error) if is(&error, Errno::INVAL) => Ok(None),
            generation => generation.map(|_| Some(kernel)),
        }
    }

    fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        socket.set_non_blocking(true)?;
        // Answers without a copy of the question, so that the receive queue never overflows.
        socket.set_cap_ack(true)?;
        // Past the machine's limit, where we may: in a user namespace we may not, and the limit is enough for a few VIPs.
        if sockopt::set_socket_send_buffer_size_force(&socket, BUFFER).is_err() {
            sockopt::set_socket_send_buffer_size(&socket, BUFFER)?;
        }
        if sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER).is_err() {
            sockopt::set_socket_recv_buffer_size(&socket, BUFFER)?;
        }
        Ok(Self { socket, sequence: 0 })
    }

    /// Whether there is an interface of this name in the namespace of the tables.
    pub(super) fn has_interface(&self, name: &str) -> bool {
        name_to_index(&self.socket, name).is_ok()
    }

    /// Commits `requests` in their order, as one transaction over all tables.
    pub(super) fn commit(&mut self, requests: &[Request]) -> Result<(), Failure> {
        if requests.is_empty() {
            // The kernel answers no empty batch.
            return Ok(());
        }
        let mut bytes = Vec::new();
        let mark = |mark| encode(NetfilterProtoFamily::Unspec, NFTABLES, mark, 0);
        let begin = self.put(&mut bytes, &mark(ControlMessage::BatchBegin), 0);
        for (place, request) in requests.iter().enumerate() {
            let ack = if place + 1 == requests.len() { NLM_F_ACK } else { 0 };
            self.put(&mut bytes, &request.bytes, ack);
        }
        let last = self.sequence;
        self.put(&mut bytes, &mark(ControlMessage::BatchEnd), 0);
        self.socket.send(&bytes, 0).map_err(Failure::Io)?;

        let mut acknowledged = false;
        let mut refused = Vec::new();
        for answer in self.answers().map_err(Failure::Io)? {
            let NetlinkPayload::Error(error) = answer.payload else { continue };
            let place = answer.header.sequence_number.wrapping_sub(begin);
            match error.code {
                None => acknowledged |= answer.header.sequence_number == last,
                // The kernel reports a failed commit under the number of the begin.
                Some(code) => refused.push((
                    usize::try_from(place).ok().and_then(|p| p.checked_sub(1)).unwrap_or(requests.len()),
                    Errno::from_raw_os_error(-code.get()),
                )),
            }
        }
        match (refused.is_empty(), acknowledged) {
            (true, true) => Ok(()),
            (true, false) => Err(Failure::Io(io::Error::other("the kernel did not answer a batch"))),
            (false, _) => Err(Failure::Refused(refused)),
        }
    }

    /// All the objects that `question` asks for.
    pub(super) fn dump(
        &mut self,
        family: NetfilterProtoFamily,
        question: &NfTablesMessage,
    ) -> io::Result<Vec<NfTablesMessage>> {
        self.dump_as(family, question, read)
    }

    /// The same, each message read by `read`; nothing is in one that only ends the list.
    pub(super) fn dump_as<T>(
        &mut self,
        family: NetfilterProtoFamily,
        question: &NfTablesMessage,
        read: impl Fn(&[u8]) -> Option<io::Result<T>>,
    ) -> io::Result<Vec<T>> {
        let interrupted = |message: &Vec<u8>| {
            NetlinkBuffer::new_checked(message).is_ok_and(|message| message.flags() & NLM_F_DUMP_INTR != 0)
        };
        let question = encode(family, 0, question.clone(), NLM_F_DUMP);
        for _ in 0..DUMP_ATTEMPTS {
            let mut bytes = Vec::new();
            self.put(&mut bytes, &question, 0);
            self.socket.send(&bytes, 0)?;
            let messages = self.messages()?;
            if !messages.iter().any(interrupted) {
                return messages.iter().filter_map(|message| read(message)).collect();
            }
        }
        Err(io::Error::from(io::ErrorKind::Interrupted))
    }

    /// The number of the rule set's generation, which every commit in the namespace, whosever, raises by one.
    pub(super) fn generation(&mut self) -> io::Result<u32> {
        let mut bytes = Vec::new();
        let question = NfTablesMessage::GetGen(GenMessage { attributes: Vec::new() });
        self.put(&mut bytes, &encode(NetfilterProtoFamily::Unspec, 0, question, 0), 0);
        self.socket.send(&bytes, 0)?;
        for answer in self.answers()?.into_iter().filter_map(object) {
            if let NfTablesMessage::NewGen(generation) = answer?
                && let Some(GenAttribute::Id(id)) = generation.attributes.first()
            {
                return Ok(*id);
            }
        }
        Err(io::Error::other("the kernel named no generation"))
    }

    /// Appends a message, with more flags, and returns the number that it gets.
    fn put(&mut self, bytes: &mut Vec<u8>, message: &[u8], flags: u16) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        let start = bytes.len();
        bytes.extend_from_slice(message);
        let mut message = NetlinkBuffer::new(&mut bytes[start..]);
        message.set_flags(message.flags() | flags);
        message.set_sequence_number(self.sequence);
        self.sequence
    }

    /// Everything that lies in the receive queue.
    fn answers(&mut self) -> io::Result<Vec<NetlinkMessage<NetfilterMessage>>> {
        self.messages()?.iter().map(|message| deserialize(message)).collect()
    }

    fn messages(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let mut messages = Vec::new();
        loop {
            let datagram = match self.socket.recv_from_full() {
                Ok((datagram, _)) => datagram,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(messages),
                Err(error) => return Err(error),
            };
            messages.extend(split_messages(&datagram)?);
        }
    }
}

pub(super) fn split_messages(mut datagram: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let mut messages = Vec::new();
    while !datagram.is_empty() {
        let length = NetlinkBuffer::new_checked(datagram).map_err(io::Error::other)?.length();
        let length = usize::try_from(length).map_err(io::Error::other)?;
        messages.push(datagram[..length].to_vec());
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(messages)
}

/// Sends one message with `NLM_F_ACK` outside a transaction, and returns the kernel's result.
pub(super) fn request(socket: &Socket, message: &[u8]) -> io::Result<()> {
    socket.send(message, 0)?;
    object(deserialize(&socket.recv_from_full()?.0)?).transpose().map(drop)
}

/// A message without a number.
pub(super) fn encode<T: Into<NetfilterMessageInner>>(
    family: NetfilterProtoFamily,
    resource: u16,
    inner: T,
    flags: u16,
) -> Vec<u8> {
    let mut message = NetlinkMessage::from(NetfilterMessage::new(NetfilterHeader::new(family, 0, resource), inner));
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len().next_multiple_of(4)];
    message.serialize(&mut bytes);
    bytes
}

/// What the kernel was asked to do, for an error.
impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} in nftables table {:?} `{}`", self.kind, self.table, super::rules::NAME)
    }
}

pub(super) fn is(error: &io::Error, errno: Errno) -> bool {
    error.raw_os_error() == Some(errno.raw_os_error())
}

pub(super) fn deserialize(message: &[u8]) -> io::Result<NetlinkMessage<NetfilterMessage>> {
    NetlinkMessage::deserialize(message).map_err(io::Error::other)
}

/// What a message tells of; nothing in one that only ends a list.
pub(super) fn read(message: &[u8]) -> Option<io::Result<NfTablesMessage>> {
    deserialize(message).map_or_else(|error| Some(Err(error)), object)
}

fn object(answer: NetlinkMessage<NetfilterMessage>) -> Option<io::Result<NfTablesMessage>> {
    match answer.payload {
        NetlinkPayload::InnerMessage(NetfilterMessage { inner: NetfilterMessageInner::NfTables(message), .. }) => {
            Some(Ok(message))
        }
        NetlinkPayload::InnerMessage(other) => {
            Some(Err(io::Error::other(format!("not an answer of nf_tables: {other:?}"))))
        }
        NetlinkPayload::Error(error) => error.code.map(|code| Err(io::Error::from_raw_os_error(-code.get()))),
        NetlinkPayload::Overrun(_) => Some(Err(io::Error::other("the kernel lost an answer"))),
        NetlinkPayload::Done(_) | NetlinkPayload::Noop | _ => None,
    }
}
