//! Lists and aborts the TCP sockets of all processes; see sock_diag(7).

use netlink_packet_core::{
    DecodeError, EmitWriter, Emitable, EncodeError, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST,
    NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkMessagePayload, NetlinkPayload,
};
use netlink_sys::Socket;
use std::io;
use std::net::{IpAddr, SocketAddr};

// From `include/uapi/linux/sock_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;

// From `include/net/tcp_states.h`.
const ESTABLISHED: u8 = 1;
const FIN_WAIT1: u8 = 4;
const FIN_WAIT2: u8 = 5;
const TIME_WAIT: u8 = 6;
const CLOSE: u8 = 7;
const LISTEN: u8 = 10;
/// One bit for each state of a socket that is part of a connection.
const CONNECTED_STATES: u32 = 0xfff & !(1 << TIME_WAIT | 1 << CLOSE | 1 << LISTEN);

/// The `idiag_timer` of a time-wait object (`inet_twsk_diag_fill`).
const TIME_WAIT_TIMER: u8 = 3;

/// Holds the largest datagram of a dump.
const RECEIVE_BUFFER_SIZE: usize = 32 << 10;
/// Each message in a datagram starts at a multiple of this many bytes.
const NLMSG_ALIGNTO: usize = 4;

/// `struct inet_diag_sockid`: both ports, both addresses, the interface and a cookie.
type SocketId = [u8; 48];

/// One end of a TCP connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpSocket {
    /// This end. An IPv4 address is never mapped to IPv6.
    pub local: SocketAddr,
    /// The other end.
    pub peer: SocketAddr,
    /// The index of the interface that the socket is bound to, or 0.
    pub interface: u32,
    /// Whether the connection is established, and the peer has not finished sending.
    pub is_receiving: bool,
    /// Whether the program has closed the socket, and the kernel keeps only a time-wait object in
    /// FIN-WAIT-2. It cannot send a reset, and Linux before 6.0 refuses to destroy it.
    pub is_remnant: bool,
    family: u8,
    /// Its cookie keeps it from matching a later socket with the same addresses.
    id: SocketId,
}

impl TcpSocket {
    /// A socket that is not in the kernel, for tests.
    pub fn new(local: SocketAddr, peer: SocketAddr) -> Self {
        Self {
            local,
            peer,
            interface: 0,
            is_receiving: true,
            is_remnant: false,
            family: AF_INET,
            id: [0; _],
        }
    }

    /// Decodes a `struct inet_diag_msg`.
    fn decode(message: &[u8]) -> Option<Self> {
        let ([family, state, timer, _retransmits], rest) = message.split_first_chunk()?;
        let id: &SocketId = rest.first_chunk()?;

        let (local_port, rest) = id.split_first_chunk()?;
        let (peer_port, rest) = rest.split_first_chunk()?;
        let (local_ip, rest) = rest.split_first_chunk()?;
        let (peer_ip, rest) = rest.split_first_chunk()?;
        let interface = rest.first_chunk()?;

        let address = |ip: &[u8; 16], port: &[u8; 2]| {
            let [a, b, c, d, ..] = *ip;
            let ip = match *family {
                AF_INET => IpAddr::from([a, b, c, d]),
                _ => IpAddr::from(*ip).to_canonical(),
            };
            SocketAddr::new(ip, u16::from_be_bytes(*port))
        };
        Some(Self {
            local: address(local_ip, local_port),
            peer: address(peer_ip, peer_port),
            interface: u32::from_ne_bytes(*interface),
            is_receiving: matches!(*state, ESTABLISHED | FIN_WAIT1 | FIN_WAIT2),
            is_remnant: *timer == TIME_WAIT_TIMER,
            family: *family,
            id: *id,
        })
    }
}

/// A blocking netlink socket for the TCP sockets of the caller's network namespace.
pub struct TcpSockets {
    netlink: Socket,
    buffer: Vec<u8>,
}

impl TcpSockets {
    /// Opens the netlink socket.
    pub fn open() -> io::Result<Self> {
        let netlink = Socket::new(libc::NETLINK_SOCK_DIAG)?;
        netlink.bind_auto()?;
        netlink.connect(&netlink_sys::SocketAddr::new(0, 0))?;
        Ok(Self {
            netlink,
            buffer: vec![0; RECEIVE_BUFFER_SIZE],
        })
    }

    /// Whether the kernel has `CONFIG_INET_DIAG_DESTROY`. This needs no privileges.
    pub fn can_destroy() -> bool {
        let probe = || {
            let mut sockets = Self::open()?;

            // Without the modules, both requests fail as if the socket did not exist.
            let no_states = 0;
            let dump = Request::new(SOCK_DIAG_BY_FAMILY, AF_INET, no_states, [0; _]);
            sockets.exchange(dump, NLM_F_DUMP)?;
            sockets.destroy_by_id(AF_INET, [0; _])
        };
        probe().is_ok()
    }

    /// Lists the sockets of all connections, except those in TIME-WAIT. That is no atomic snapshot.
    pub fn list(&mut self) -> io::Result<Vec<TcpSocket>> {
        let mut sockets = Vec::new();
        for family in [AF_INET, AF_INET6] {
            let request = Request::new(SOCK_DIAG_BY_FAMILY, family, CONNECTED_STATES, [0; _]);
            sockets.extend(self.exchange(request, NLM_F_DUMP)?);
        }
        Ok(sockets)
    }

    /// Sends a reset to the peer of `socket`, whose process gets `ECONNABORTED`. Returns false if the
    /// socket has ended. Needs `CAP_NET_ADMIN`.
    pub fn destroy(&mut self, socket: &TcpSocket) -> io::Result<bool> {
        self.destroy_by_id(socket.family, socket.id)
    }

    fn destroy_by_id(&mut self, family: u8, id: SocketId) -> io::Result<bool> {
        let request = Request::new(SOCK_DESTROY, family, CONNECTED_STATES, id);
        match self.exchange(request, NLM_F_ACK) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {
                Ok(false)
            }
            result => result.map(|_| true),
        }
    }

    /// Sends `request`, and collects the replies up to the acknowledgement or the end of the dump.
    fn exchange(&mut self, request: Request, flags: u16) -> io::Result<Vec<TcpSocket>> {
        let header = NetlinkHeader::new(NLM_F_REQUEST | flags, 0, 0);
        let mut bytes = Vec::new();
        NetlinkMessage::new(header, NetlinkPayload::InnerMessage(request))
            .emit(&mut bytes)
            .map_err(io::Error::other)?;
        self.netlink.send(&bytes, 0)?;

        let mut sockets = Vec::new();
        loop {
            let received = self.netlink.recv(&mut self.buffer, 0)?;

            let mut rest = &self.buffer[..received];
            while !rest.is_empty() {
                let reply = NetlinkMessage::<Reply>::deserialize(rest).map_err(io::Error::other)?;
                let length = usize::try_from(reply.header.length).map_err(io::Error::other)?;
                rest = rest
                    .get(length.next_multiple_of(NLMSG_ALIGNTO)..)
                    .unwrap_or_default();

                match reply.payload {
                    NetlinkPayload::InnerMessage(Reply(socket)) => sockets.extend(socket),
                    NetlinkPayload::Error(error) if !error.is_ack() => return Err(error.to_io()),
                    NetlinkPayload::Done(done) if let Some(code @ ..0) = done.code => {
                        return Err(io::Error::from_raw_os_error(-code));
                    }
                    NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(sockets),
                    NetlinkPayload::Noop | NetlinkPayload::Overrun(_) | _ => {}
                }
            }
        }
    }
}

/// A `struct inet_diag_req_v2`, and its message type.
struct Request {
    kind: u16,
    bytes: Vec<u8>,
}

impl Request {
    fn new(kind: u16, family: u8, states: u32, id: SocketId) -> Self {
        let header = [family, IPPROTO_TCP, 0, 0];
        Self {
            kind,
            bytes: [&header[..], &states.to_ne_bytes(), &id].concat(),
        }
    }
}

impl NetlinkMessagePayload for Request {
    fn message_type(&self) -> u16 {
        self.kind
    }
}

impl Emitable for Request {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        out.append(&self.bytes);
        Ok(())
    }
}

/// `None` for a message that is too short.
struct Reply(Option<TcpSocket>);

impl NetlinkDeserializable for Reply {
    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self(TcpSocket::decode(payload)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::veth::with_veth_pair;
    use std::io::{ErrorKind, Read};
    use std::net::{TcpListener, TcpStream};

    #[test]
    #[ignore = "needs network namespaces"]
    fn destroyed_dual_stack_socket_resets_its_ipv4_client() {
        with_veth_pair(async |_| {
            assert!(TcpSockets::can_destroy());
            let listener = TcpListener::bind("[::]:8080").unwrap();
            let mut client = TcpStream::connect("10.9.0.1:8080").unwrap();
            let _server = listener.accept().unwrap();

            let mut sockets = TcpSockets::open().unwrap();
            let listed = sockets.list().unwrap();
            assert_eq!(listed.len(), 2, "{listed:?}");

            let address = client.peer_addr().unwrap();
            let server = listed.iter().find(|it| it.local == address).unwrap();
            assert_eq!(server.peer, client.local_addr().unwrap());

            assert!(sockets.destroy(server).unwrap());
            assert!(!sockets.destroy(server).unwrap());
            let error = client.read(&mut [0]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionReset);
        });
    }
}
