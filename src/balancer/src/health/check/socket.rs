//! Opens sockets with the source address, interface and firewall mark of a check.

use super::error::CheckError;
use hamesh_config::{Check, ConnectOptions};
use hamesh_state::address::Family;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockRef, Socket, Type};
use std::io::{Error, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::yield_now;
use tokio::time::timeout;

/// Opens a TCP connection to `address`.
pub(super) async fn connect_tcp(
    address: SocketAddr,
    check: &Check,
) -> Result<TcpStream, CheckError> {
    let socket = open_tcp(address, &check.connect).map_err(CheckError::skipped)?;
    start_connect(&socket, address)?;
    finish_connect(socket, check.connect_timeout()).await
}

/// Connects and then closes the connection.
///
/// Attempts start in batches, and a server on the LAN replies while the rest of the batch starts.
/// Such a connection is never registered with epoll, which saves two of seven system calls.
pub(super) async fn test_tcp(address: SocketAddr, check: &Check) -> Result<(), CheckError> {
    let socket = open_tcp(address, &check.connect).map_err(CheckError::skipped)?;

    // The FIN then completes the handshake, which saves a packet.
    socket
        .set_tcp_quickack(false)
        .map_err(CheckError::skipped)?;
    start_connect(&socket, address)?;
    yield_now().await;

    // `getpeername` succeeds only on a connection that is established and was not reset.
    if socket.peer_addr().is_err() {
        finish_connect(socket, check.connect_timeout()).await?;
    }
    Ok(())
}

/// Sends the SYN, without waiting for the reply.
fn start_connect(socket: &Socket, address: SocketAddr) -> Result<(), CheckError> {
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn open_tcp(address: SocketAddr, options: &ConnectOptions) -> Result<Socket, Error> {
    let kind = Type::STREAM.nonblocking().cloexec();
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    set_interface_and_mark(SockRef::from(&socket), options)?;
    if address.is_ipv6() {
        // `has_icmp_error` needs no such option for IPv4.
        setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?;
    }

    if options.source_port != 0 {
        // The connection ends with a reset, because TIME_WAIT could block the next attempt.
        socket.set_linger(Some(Duration::ZERO))?;
        socket.set_reuse_address(true)?;
        socket.bind(&source_address(address.ip(), options).into())?;
    } else if options.source.is_some() {
        // Unlike `bind`, `connect` can choose a port that is in TIME_WAIT for another server.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        socket.bind(&source_address(address.ip(), options).into())?;
    }

    Ok(socket)
}

/// Waits for the end of the TCP handshake.
async fn finish_connect(socket: Socket, time_limit: Duration) -> Result<TcpStream, CheckError> {
    let stream = TcpStream::from_std(socket.into())?;
    let Ok(writable) = timeout(time_limit, stream.writable()).await else {
        return Err(CheckError::Unreachable(format!(
            "no connection within {time_limit:?}"
        )));
    };
    writable?;

    match stream.take_error()? {
        None => Ok(stream),
        // A reset and the default reply of a rejecting firewall have the same errno.
        Some(error) if error.kind() == ErrorKind::ConnectionRefused && has_icmp_error(&stream) => {
            Err(CheckError::Unreachable("port unreachable".to_owned()))
        }
        Some(error) => Err(error.into()),
    }
}

/// Whether an ICMP error has ended the handshake. Linux queues these since version 5.8.
fn has_icmp_error(stream: &TcpStream) -> bool {
    let socket = SockRef::from(stream);
    socket.recv_with_flags(&mut [], libc::MSG_ERRQUEUE).is_ok()
}

/// Opens a UDP socket that is connected to `address`, and therefore receives its ICMP errors.
pub(super) async fn connect_udp(
    address: SocketAddr,
    options: &ConnectOptions,
) -> Result<UdpSocket, CheckError> {
    let socket = open_udp(address, options).map_err(CheckError::skipped)?;
    socket.connect(address).await?;
    Ok(socket)
}

fn open_udp(address: SocketAddr, options: &ConnectOptions) -> Result<UdpSocket, Error> {
    let kind = Type::DGRAM.nonblocking().cloexec();
    let socket = Socket::new(Domain::for_address(address), kind, None)?;

    // A link-local address can only be bound after the interface is set.
    set_interface_and_mark(SockRef::from(&socket), options)?;
    socket.bind(&source_address(address.ip(), options).into())?;

    // Without this option, Linux does not report "host unreachable" or "network unreachable".
    match address {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?,
    }

    UdpSocket::from_std(socket.into())
}

/// Applies `SO_BINDTODEVICE` and `SO_MARK`, if `options` has an interface or a firewall mark.
pub(super) fn set_interface_and_mark(
    socket: SockRef<'_>,
    options: &ConnectOptions,
) -> Result<(), Error> {
    if let Some(interface) = &options.interface {
        socket.bind_device(Some(interface.as_bytes()))?;
    }
    if let Some(mark) = options.mark {
        socket.set_mark(mark.get())?;
    }
    Ok(())
}

/// The configured source, or the wildcard address of the destination's family.
pub(super) fn source_address(destination: IpAddr, options: &ConnectOptions) -> SocketAddr {
    let any = Family::of(destination).unspecified();
    SocketAddr::new(options.source.unwrap_or(any), options.source_port)
}
