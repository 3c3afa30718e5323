//! Accepts connections on the mesh addresses of a host that has no identity yet.

use crate::pki::authority::PrivateKey;
use crate::pki::tls::{self, TlsError};
use crate::transport::close::CloseReason;
use crate::transport::{ConnectionTiming, LinkBindError, bind_links, quic};
use quinn::{Connection, Endpoint, EndpointConfig, TokioRuntime};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a closing endpoint waits for its peers to be notified.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// Further clients are ignored while this many are connected.
const MAX_CONNECTIONS: usize = 64;
/// How many times [`Listener::close`] checks whether its port is free.
const PORT_RELEASE_CHECKS: usize = 50;
const PORT_RELEASE_INTERVAL: Duration = Duration::from_millis(10);

/// An error while opening the mesh addresses.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum ListenError {
    #[error(
        "cannot listen on {address}/udp: {source}: check --address or `listen` in [node], and \
         stop any running hamesh. The address must be on a local interface; behind NAT, put the \
         public address in `advertise`"
    )]
    Bind {
        address: SocketAddr,
        source: io::Error,
    },
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// One endpoint for each address.
pub(super) struct Listener(Vec<(Endpoint, SocketAddr)>);

impl Listener {
    /// Runs `serve` for each connection of the protocol `alpn`. `addresses` has one per link.
    pub(super) fn open<F: Future<Output = ()> + Send + 'static>(
        addresses: &[SocketAddr],
        key: &PrivateKey,
        alpn: &[u8],
        serve: impl Fn(Connection) -> F + Clone + Send + 'static,
    ) -> Result<Self, ListenError> {
        let sockets = bind_links(addresses)
            .map_err(|LinkBindError { address, source }| ListenError::Bind { address, source })?;

        let mut endpoints = Vec::new();
        for (socket, &address) in sockets.into_iter().zip(addresses) {
            let transport = quic::transport_config(&ConnectionTiming::MESH)?;
            let server = tls::joiner_server(key, alpn, transport)?;
            let runtime = Arc::new(TokioRuntime);
            let endpoint = Endpoint::new(EndpointConfig::default(), Some(server), socket, runtime)
                .map_err(|source| ListenError::Bind { address, source })?;

            tokio::spawn(accept_connections(endpoint.clone(), serve.clone()));
            endpoints.push((endpoint, address));
        }

        Ok(Self(endpoints))
    }

    /// Closes the endpoints and waits until the daemon could bind their addresses, because quinn
    /// releases a socket asynchronously.
    pub(super) async fn close(self) {
        for (endpoint, address) in self.0 {
            CloseReason::JoinDone.close_all(&endpoint);
            timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await.ok();
            drop(endpoint);
            wait_for_release(address).await;
        }
    }
}

async fn accept_connections<F: Future<Output = ()> + Send + 'static>(
    endpoint: Endpoint,
    serve: impl Fn(Connection) -> F + Clone + Send + 'static,
) {
    while let Some(incoming) = endpoint.accept().await {
        if endpoint.open_connections() >= MAX_CONNECTIONS {
            incoming.ignore();
            continue;
        }

        let serve = serve.clone();
        tokio::spawn(async move {
            if let Ok(connection) = incoming.await {
                serve(connection).await;
            }
        });
    }
}

async fn wait_for_release(address: SocketAddr) {
    for _ in 0..PORT_RELEASE_CHECKS {
        let is_in_use =
            UdpSocket::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        if !is_in_use {
            return;
        }
        sleep(PORT_RELEASE_INTERVAL).await;
    }
}
