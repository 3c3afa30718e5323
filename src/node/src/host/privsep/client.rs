//! Functions with which the daemon sends requests to its supervisor.

use super::connection::{
    Connection, Reply, encode, read_reply, receive_descriptor, send_descriptor,
};
use super::port::{Port, Protocol};
use super::protocol::Request;
use hamesh_balancer::HostAccess;
use hamesh_gate::OwnerSocket;
use hamesh_kernel::process::{self, Completion, FoundProcess, Job};
use hamesh_kernel::{memory, realtime};
use hamesh_mesh::transport::BindMode;
use nix::unistd::Uid;
use rustix::net::SendFlags;
use serde::de::DeserializeOwned;
use socket2::Socket;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::marker::PhantomData;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The pause before connecting again if the socket to the supervisor is full. That happens when a
/// few hundred connections wait to be accepted.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The supervisor may need this long, beyond a script's own time limits, to report its result.
const SCRIPT_REPLY_MARGIN: Duration = Duration::from_secs(3);

/// The socket over which connections are passed to the supervisor. Set by [`attach`].
static SUPERVISOR: OnceLock<OwnedFd> = OnceLock::new();

/// Adopts standard input as the socket to the supervisor. Fails if it is not a socket.
pub fn attach() -> io::Result<()> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::net::sockopt::socket_type(&socket)?;
    SUPERVISOR.get_or_init(|| socket);
    Ok(())
}

fn supervisor() -> io::Result<BorrowedFd<'static>> {
    SUPERVISOR
        .get()
        .map(AsFd::as_fd)
        .ok_or_else(|| io::Error::other("this process has no supervisor"))
}

fn is_supervised() -> bool {
    SUPERVISOR.get().is_some()
}

/// Returns the user who has started hamesh. That is root, except for an unprivileged witness.
pub fn supervisor_user() -> Option<Uid> {
    let credentials = rustix::net::sockopt::socket_peercred(supervisor().ok()?).ok()?;
    Some(Uid::from_raw(credentials.uid.as_raw()))
}

/// Opens a connection, on which the caller sends a [`Request`].
pub async fn connect() -> io::Result<Connection> {
    let (daemon_end, supervisor_end) = UnixStream::pair()?;
    loop {
        match send_descriptor(supervisor()?, supervisor_end.as_fd(), SendFlags::DONTWAIT) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => sleep(BUSY_RETRY_INTERVAL).await,
            result => return result.and_then(|()| Connection::new(daemon_end)),
        }
    }
}

/// Sends a request and waits for its reply, without a time limit.
pub async fn call<T: DeserializeOwned>(request: impl FnOnce(Reply<T>) -> Request) -> io::Result<T> {
    connect().await?.call(request).await
}

/// Like [`call`], but blocks.
pub fn call_blocking<T: DeserializeOwned>(
    request: impl FnOnce(Reply<T>) -> Request,
) -> io::Result<T> {
    read_reply(&send_blocking(&request(Reply(PhantomData)))?)
}

/// Like [`call_blocking`], for a file descriptor. Also returns the connection.
pub fn request_descriptor(
    request: impl FnOnce(Reply<OwnedFd>) -> Request,
) -> io::Result<(OwnedFd, UnixStream)> {
    let connection = send_blocking(&request(Reply(PhantomData)))?;
    read_reply::<()>(&connection)?;
    let descriptor = receive_descriptor(connection.as_fd())?;
    Ok((descriptor, connection))
}

/// Opens a connection, and sends `request` on it.
fn send_blocking(request: &Request) -> io::Result<UnixStream> {
    let (mut daemon_end, supervisor_end) = UnixStream::pair()?;
    send_descriptor(supervisor()?, supervisor_end.as_fd(), SendFlags::empty())?;
    drop(supervisor_end);

    daemon_end.write_all(&encode(request)?)?;
    Ok(daemon_end)
}

/// Reports in the background that the daemon is stopping. Each report extends the stop timeout of
/// hamesh's unit by more than the resources may take to stop.
pub fn report_stopping() {
    tokio::spawn(async {
        if let Err(error) = call(Request::Stopping).await {
            tracing::warn!(%error, "cannot report the stop to the supervisor");
        }
    });
}

/// Runs a configured script until it exits or exceeds its time limit. Dropping the future kills the
/// script.
pub async fn run_script(job: Job) -> Completion {
    if !is_supervised() {
        return process::run(&job).await;
    }

    // The limit applies once to the lookups of user and path, and once to the process.
    let reply_limit = job
        .time_limit
        .saturating_mul(2)
        .saturating_add(SCRIPT_REPLY_MARGIN);
    match timeout(reply_limit, call(|reply| Request::Run(job, reply))).await {
        Ok(Ok(completion)) => completion,
        Ok(Err(error)) => Completion::not_started(error),
        Err(_) => Completion::not_started("the supervisor does not respond"),
    }
}

/// Opens a regular file for reading. The supervisor opens a configured file that this process may
/// not read. Blocks.
pub fn open_file(path: &Path) -> io::Result<File> {
    match hamesh_kernel::files::open_regular(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && is_supervised() => {
            let (descriptor, _) =
                request_descriptor(|reply| Request::OpenFile(path.to_owned(), reply))?;
            Ok(descriptor.into())
        }
        result => result,
    }
}

/// Returns a socket for `port`. The supervisor keeps it bound while daemons come and go, so that no
/// local user can take the port in between. Blocks.
pub fn bind_port(port: Port) -> io::Result<Socket> {
    if !is_supervised() {
        return port.bind();
    }

    let (descriptor, _) = request_descriptor(|reply| Request::BindPort(port, reply))?;
    Ok(descriptor.into())
}

/// [`bind_port`] for one link of the mesh endpoint or the lease endpoint.
pub fn bind_quic_port(address: SocketAddr, mode: BindMode) -> io::Result<UdpSocket> {
    let protocol = Protocol::Quic(mode);
    Ok(bind_port(Port { protocol, address })?.into())
}

/// Returns the supervisor's socket for the gate, or `None` if there is no such socket. Blocks.
pub fn request_gate_socket() -> io::Result<Option<OwnerSocket>> {
    if !is_supervised() {
        return Ok(None);
    }

    match request_descriptor(Request::GateSocket) {
        Ok((descriptor, _)) => OwnerSocket::from_descriptor(descriptor).map(Some),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// As [`process::find_processes`]. The supervisor reads `/proc`, which may hide other users'
/// processes. Blocks.
fn find_processes(name: &str, among: Option<&[u32]>) -> io::Result<Vec<FoundProcess>> {
    if !is_supervised() {
        return process::find_processes(name, among);
    }

    // A request costs more than reading a few processes, and is needless if none of them is hidden.
    if let Some(pids) = among {
        let found = process::find_processes(name, among)?;
        if found.len() == pids.len() {
            return Ok(found);
        }
    }

    call_blocking(|reply| Request::FindProcesses {
        name: name.to_owned(),
        among: among.map(Vec::from),
        reply,
    })
}

/// Gives checks their access to the host through the supervisor.
#[derive(Clone, Copy, Debug)]
pub struct SupervisedAccess;

impl HostAccess for SupervisedAccess {
    async fn run_script(self, job: Job) -> Completion {
        run_script(job).await
    }

    fn open_file(self, path: &Path) -> io::Result<File> {
        open_file(path)
    }

    fn find_processes(self, name: &str, among: Option<&[u32]>) -> io::Result<Vec<FoundProcess>> {
        find_processes(name, among)
    }
}

/// Switches the calling thread to `SCHED_FIFO` and locks the process's memory. Failures are only
/// logged.
pub fn enable_realtime(priority: i32) {
    let thread = rustix::thread::gettid().as_raw_nonzero().get();
    let result = match realtime::schedule(thread, priority) {
        Err(_) if is_supervised() => call_blocking(|reply| Request::Realtime {
            thread,
            priority,
            reply,
        }),
        result => result,
    };
    if let Err(error) = result {
        tracing::warn!(
            %error,
            "cannot enable real-time scheduling; grant CAP_SYS_NICE or raise LimitRTPRIO"
        );
    }

    memory::lock();
}
