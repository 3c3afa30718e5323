//! The two listeners of the API: the admin socket and the TCP port.

use super::access::Peer;
use super::command_handler::CommandHandler;
use super::http::{HttpServer, Transport};
use super::renderer::Renderer;
use super::routes::{Api, router};
use super::slots::Limits;
use crate::status::collector::StatusCollector;
use axum::Router;
use futures_util::future::join_all;
use hamesh_config::{AdminConfig, DEFAULT_API_ADDRESS, ServerCertificate};
use hamesh_kernel::thread;
use hamesh_node::host::privsep::{self, Port, Protocol, Request};
use rustix::process::{Resource, getrlimit};
use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;
use std::future::pending;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::unix::net::UnixStream as SupervisorConnection;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

/// A request needs no minimum age here, because the connections of one user cannot evict root's.
const ADMIN_LIMITS: Limits = Limits {
    idle_connections: 64,
    requests: 128,
    evict_request_after: Duration::ZERO,
    single_request_timeout: None,
};
/// The limits of the TCP listener, if the process may open enough files; see [`tcp_limits`].
const TCP_LIMITS: Limits = Limits {
    idle_connections: 1024,
    requests: 256,
    // Enough for a health URL to query the lease thread.
    evict_request_after: Duration::from_millis(100),
    single_request_timeout: Some(Duration::from_secs(30)),
};
/// Each kind of TCP connection may use one in this many of the process's file descriptors.
const DESCRIPTOR_SHARE_DIVISOR: usize = 16;
/// The most event streams that each listener serves. They do not count towards its connections.
const MAX_EVENT_STREAMS: usize = 64;

/// The reason why the API could not be started.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot listen on the admin socket {0}: {1}")]
    Admin(PathBuf, io::Error),
    #[error("cannot listen on admin.listen {0}: {1}")]
    Tcp(SocketAddr, io::Error),
    #[error("cannot start a thread of the API: {0}")]
    Thread(#[from] io::Error),
}

/// The running listeners of the API.
pub struct ApiServer {
    /// The supervisor removes the admin socket's file once this connection is closed.
    socket_keeper: SupervisorConnection,
    listeners: Vec<HttpServer>,
}

impl ApiServer {
    /// Serves the admin socket on `admin_thread`, and TCP on a new thread, so that neither delays
    /// the other.
    pub fn start(
        admin_thread: &Handle,
        collector: Arc<StatusCollector>,
        commands: Arc<CommandHandler>,
    ) -> Result<Self, ListenError> {
        let AdminConfig { socket, listen, .. } = collector.config.borrow().admin.clone();
        let shared = SharedState::start(collector, commands)?;

        let mut listeners = Vec::new();
        if let Some(address) = listen {
            let tcp_listener = serve_tcp(address, &shared)?;
            listeners.extend(tcp_listener);
        }

        // This comes last, so that the TCP port is open once `hamesh status` succeeds.
        let (admin_listener, socket_keeper) = serve_admin(admin_thread, &socket, &shared)?;
        listeners.push(admin_listener);

        Ok(Self {
            socket_keeper,
            listeners,
        })
    }

    /// Removes the socket, ends the event streams, and waits briefly for requests in progress.
    pub async fn shut_down(&self) {
        self.socket_keeper.shutdown(Shutdown::Both).ok();
        join_all(self.listeners.iter().map(HttpServer::shut_down)).await;
    }
}

/// The part of [`Api`] that both listeners share.
struct SharedState {
    collector: Arc<StatusCollector>,
    commands: Arc<CommandHandler>,
    listings: Renderer,
    readiness: Renderer,
    surveys: Renderer,
}

impl SharedState {
    /// Starts the threads of the shared renderers.
    fn start(collector: Arc<StatusCollector>, commands: Arc<CommandHandler>) -> io::Result<Self> {
        Ok(Self {
            collector,
            commands,
            listings: Renderer::start("render-servers")?,
            readiness: Renderer::start("render-ready")?,
            surveys: Renderer::start("render-survey")?,
        })
    }

    /// Builds the routes of one listener.
    ///
    /// Each listener renders its summaries on a thread of its own, called `renderer_name`, and has
    /// its own limit of event streams. Clients on TCP therefore cannot starve `hamesh status`.
    fn new_router(&self, renderer_name: &str) -> io::Result<Router> {
        Ok(router(Api {
            collector: self.collector.clone(),
            commands: self.commands.clone(),
            readiness: self.readiness.clone(),
            surveys: self.surveys.clone(),
            listings: self.listings.clone(),
            summaries: Renderer::start(renderer_name)?,
            streams: Arc::new(Semaphore::new(MAX_EVENT_STREAMS)),
        }))
    }
}

/// Serves the admin socket on `thread`. Also returns the connection that keeps the socket's file.
fn serve_admin(
    thread: &Handle,
    socket: &Path,
    shared: &SharedState,
) -> Result<(HttpServer, SupervisorConnection), ListenError> {
    // The listener and its tasks belong to the runtime that is entered when they are created.
    let _runtime = thread.enter();
    let (listener, socket_keeper) = bind_admin(socket)?;

    let router = shared.new_router("render-admin")?;
    let identify = |stream, _| async move { identify_user(stream) };
    let server = HttpServer::start(listener, ADMIN_LIMITS, router, identify);
    Ok((server, socket_keeper))
}

/// Obtains the admin socket from the supervisor, which removes it again when the returned
/// connection is closed.
fn bind_admin(socket: &Path) -> Result<(UnixListener, SupervisorConnection), ListenError> {
    let bind = || {
        let (descriptor, connection) = privsep::request_descriptor(Request::BindAdminSocket)?;
        let listener = std::os::unix::net::UnixListener::from(descriptor);
        listener.set_nonblocking(true)?;
        Ok((UnixListener::from_std(listener)?, connection))
    };
    bind().map_err(|error| ListenError::Admin(socket.to_owned(), error))
}

/// Identifies the client of the admin socket by its user ID.
fn identify_user(stream: UnixStream) -> io::Result<(Box<dyn Transport>, Peer)> {
    let peer = Peer::Unix(stream.peer_cred()?.uid().into());
    Ok((Box::new(stream), peer))
}

/// Serves `address` on a new thread. Returns `None` where [`bind_tcp`] does.
fn serve_tcp(address: SocketAddr, shared: &SharedState) -> Result<Option<HttpServer>, ListenError> {
    // The thread's own task never ends, so its runtime stays available for the listener.
    let thread = thread::spawn("http", pending)?;
    let _runtime = thread.enter();
    let Some(listener) = bind_tcp(address)? else {
        return Ok(None);
    };

    let config = shared.collector.config.clone();
    let loopback = address.ip().to_canonical().is_loopback();
    let handshake = move |stream, client| {
        // Each connection uses the current certificate, so that a reload replaces it.
        let certificate = config.borrow().admin.certificate.clone();
        accept_tcp(stream, client, loopback, certificate)
    };

    let router = shared.new_router("render-http")?;
    let server = HttpServer::start(listener, tcp_limits(), router, handshake);
    Ok(Some(server))
}

/// Reduces [`TCP_LIMITS`] so that a flood leaves file descriptors for the rest of the daemon.
fn tcp_limits() -> Limits {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let share = usize::try_from(descriptors).unwrap_or(usize::MAX) / DESCRIPTOR_SHARE_DIVISOR;

    Limits {
        idle_connections: TCP_LIMITS.idle_connections.min(share),
        requests: TCP_LIMITS.requests.min(share),
        ..TCP_LIMITS
    }
}

/// Binds the TCP listener. Returns `None` instead of an error if the default address is taken.
///
/// The operator may not even know that hamesh listens there, so that failure must not keep the
/// daemon from serving its VIPs.
fn bind_tcp(address: SocketAddr) -> Result<Option<TcpListener>, ListenError> {
    let protocol = Protocol::Http;
    let listener = privsep::bind_port(Port { protocol, address })
        .and_then(|socket| TcpListener::from_std(socket.into()));

    match listener {
        Ok(listener) => Ok(Some(listener)),
        Err(error) if address == DEFAULT_API_ADDRESS => {
            tracing::warn!(
                %address,
                %error,
                "no dashboard, metrics or API over TCP; free the port or set admin.listen"
            );
            Ok(None)
        }
        Err(error) => Err(ListenError::Tcp(address, error)),
    }
}

/// Prepares a connection from `address`, with a TLS handshake if there is a `certificate`.
///
/// `loopback` is true if the listener is bound to a loopback address.
async fn accept_tcp(
    stream: TcpStream,
    address: SocketAddr,
    loopback: bool,
    certificate: Option<ServerCertificate>,
) -> io::Result<(Box<dyn Transport>, Peer)> {
    stream.set_nodelay(true)?;
    let peer = Peer::Tcp {
        address,
        loopback,
        tls: certificate.is_some(),
    };
    let Some(ServerCertificate(certificate)) = certificate else {
        return Ok((Box::new(stream), peer));
    };

    let builder = ServerConfig::builder_with_provider(hamesh_config::crypto_provider());
    let builder = builder
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    let mut tls = builder
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certificate)));
    // No later connection shares this configuration, so none could resume the session.
    tls.send_tls13_tickets = 0;

    let stream = TlsAcceptor::from(Arc::new(tls)).accept(stream).await?;
    Ok((Box::new(stream), peer))
}

/// Checks that the TCP listener of `next` can be bound once that of `running` is closed.
pub fn check_tcp_listener(running: &AdminConfig, next: &AdminConfig) -> Result<(), ListenError> {
    let Some(configured) = next.listen else {
        return Ok(());
    };
    // A failure to bind the default address is tolerated; see `bind_tcp`.
    if configured == DEFAULT_API_ADDRESS {
        return Ok(());
    }

    let mut address = configured;
    // If this process has the port, only the IP address can be tested.
    if running.listen.is_some_and(|own| conflicts(own, address)) {
        address.set_port(0);
    }

    std::net::TcpListener::bind(address).map_err(|error| ListenError::Tcp(configured, error))?;
    Ok(())
}

/// Whether a listener on one address can prevent a listener on the other.
fn conflicts(first: SocketAddr, second: SocketAddr) -> bool {
    let has_wildcard = first.ip().is_unspecified() || second.ip().is_unspecified();
    first.port() == second.port() && (first.ip() == second.ip() || has_wildcard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listener_check_detects_unusable_addresses() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = listener.local_addr().unwrap();
        let admin = |listen| AdminConfig {
            listen,
            ..AdminConfig::default()
        };
        let (running, with_listener) = (admin(None), admin(Some(taken)));
        check_tcp_listener(&running, &running).unwrap();
        check_tcp_listener(&with_listener, &with_listener).unwrap();
        let error = check_tcp_listener(&running, &with_listener).unwrap_err();
        assert!(
            error.to_string().contains("cannot listen on admin.listen"),
            "{error}"
        );
        check_tcp_listener(&running, &admin(Some((taken.ip(), 0).into()))).unwrap();

        let same_port = |ip: [u8; 4]| admin(Some((ip, taken.port()).into()));
        check_tcp_listener(&with_listener, &same_port([0, 0, 0, 0])).unwrap();
        check_tcp_listener(&same_port([127, 0, 0, 2]), &with_listener).unwrap_err();
    }
}
