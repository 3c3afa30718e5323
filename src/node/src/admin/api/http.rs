//! An HTTP/1 server with bounded resources.
//!
//! Each connection takes one of a fixed number of slots. If none is free, the oldest connection is
//! evicted; see [`Limits`]. A handler that legitimately takes long, such as an event stream,
//! protects its connection with an [`Exemption`].

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

const MAX_HEADER_BYTES: usize = 16 << 10;
const MAX_BODY_BYTES: usize = 64 << 10;
/// The pause after each accepted connection, which limits the CPU time that a flood can use.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(2);
/// How long a shutdown waits for requests in progress.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Bounds on the connections of a server. They do not apply to one that has an [`Exemption`].
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// The number of slots. Further clients wait in the kernel's backlog, and use no descriptor.
    pub(super) connections: usize,
    /// A connection of this age is closed if a new one needs its slot. Slow clients thus cannot
    /// lock others out.
    pub(super) evict_after: Duration,
    /// If set, a connection serves one request and is closed after this time at the latest.
    pub(super) single_request_timeout: Option<Duration>,
}

/// A byte stream, with or without TLS.
pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// The connection of a request. Handlers receive it as an extension.
#[derive(Clone)]
pub(super) struct Connection {
    /// Carries no values, and only counts its receivers: each one is an [`Exemption`].
    exemptions: watch::Sender<()>,
    shutdown: watch::Receiver<()>,
}

/// Keeps a connection from being evicted or timed out, until it is dropped.
///
/// An exempt connection takes no slot, so the code that creates exemptions must limit their number.
pub(super) struct Exemption(
    #[expect(dead_code, reason = "the connection counts the receivers")] watch::Receiver<()>,
);

impl Connection {
    /// Exempts this connection from the [`Limits`] while the result is alive.
    pub(super) fn exempt(&self) -> Exemption {
        Exemption(self.exemptions.subscribe())
    }

    /// Returns when the server starts to shut down.
    pub(super) async fn wait_for_shutdown(mut self) {
        self.shutdown.changed().await.ok();
    }
}

/// The server's record of a connection.
struct Slot {
    accepted: Instant,
    task: AbortHandle,
    /// Closed while the connection has no [`Exemption`].
    exemptions: watch::Sender<()>,
}

impl Slot {
    fn is_evictable(&self) -> bool {
        !self.task.is_finished() && self.exemptions.is_closed()
    }
}

/// A handle to a running server, which stops accepting connections when the handle is dropped.
pub(super) struct HttpServer {
    shutdown: watch::Sender<()>,
}

impl HttpServer {
    /// Serves on the current runtime.
    ///
    /// `handshake` prepares each connection and identifies its peer, which handlers receive as an
    /// extension.
    pub(super) fn start<L: Listener, P, F>(
        listener: L,
        limits: Limits,
        router: Router,
        handshake: impl Fn(L::Io, L::Addr) -> F + Send + 'static,
    ) -> Self
    where
        P: Clone + Send + Sync + 'static,
        F: Future<Output = io::Result<(Box<dyn Transport>, P)>> + Send + 'static,
    {
        let (shutdown, signal) = watch::channel(());
        let router = router.layer(DefaultBodyLimit::max(MAX_BODY_BYTES));

        let serve_connection = move |stream, address, connection| {
            let handshake = handshake(stream, address);
            let router = router.clone();
            async move {
                let (stream, peer) = handshake.await?;
                serve(stream, peer, connection, limits, router)
                    .await
                    .map_err(io::Error::other)
            }
        };
        tokio::spawn(accept(listener, limits, signal, serve_connection));

        Self { shutdown }
    }

    /// Stops accepting connections, and waits briefly for requests in progress.
    pub(super) async fn shut_down(&self) {
        self.shutdown.send_replace(());
        timeout(SHUTDOWN_TIMEOUT, self.shutdown.closed()).await.ok();
    }
}

/// Accepts connections until `shutdown` changes, and runs `serve_connection` in a task for each.
async fn accept<L: Listener, F: Future<Output = io::Result<()>> + Send + 'static>(
    mut listener: L,
    limits: Limits,
    mut shutdown: watch::Receiver<()>,
    serve_connection: impl Fn(L::Io, L::Addr, Connection) -> F,
) {
    let mut tasks = JoinSet::new();
    let mut oldest_first = Vec::new();

    loop {
        let (stream, address) = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = shutdown.changed() => break,
        };
        wait_for_slot(&mut tasks, &mut oldest_first, limits).await;

        let exemptions = watch::Sender::new(());
        let connection = Connection {
            exemptions: exemptions.clone(),
            shutdown: shutdown.clone(),
        };
        let served = serve_connection(stream, address, connection);
        let task = tasks.spawn(limit_lifetime(served, limits, exemptions.clone()));
        oldest_first.push(Slot {
            accepted: Instant::now(),
            task,
            exemptions,
        });

        sleep(ACCEPT_INTERVAL).await;
    }

    // Dropping the set would abort the requests in progress.
    tasks.detach_all();
}

/// Waits until there is room for another connection, and evicts the oldest one if necessary.
async fn wait_for_slot(tasks: &mut JoinSet<()>, oldest_first: &mut Vec<Slot>, limits: Limits) {
    loop {
        // Forget the connections that have ended.
        while tasks.try_join_next().is_some() {}
        oldest_first.retain(|slot| !slot.task.is_finished());

        let evictable: Vec<_> = oldest_first
            .iter()
            .filter(|slot| slot.is_evictable())
            .collect();
        if evictable.len() < limits.connections {
            return;
        }
        let Some(oldest) = evictable.first() else {
            return;
        };

        let deadline = oldest.accepted + limits.evict_after;
        let timed_out = timeout_at(deadline, tasks.join_next()).await.is_err();
        if timed_out && oldest.is_evictable() {
            oldest.task.abort();
            tasks.join_next().await;
        }
    }
}

/// Drives the connection `served` until it ends, or until it times out without an exemption.
async fn limit_lifetime(
    served: impl Future<Output = io::Result<()>>,
    limits: Limits,
    exemptions: watch::Sender<()>,
) {
    let expired = async {
        loop {
            sleep(limits.single_request_timeout.unwrap_or(Duration::MAX)).await;
            if exemptions.is_closed() {
                return;
            }
        }
    };

    tokio::select! {
        result = served => {
            if let Err(error) = result {
                tracing::debug!(%error, "HTTP connection failed");
            }
        }
        () = expired => {}
    }
}

/// Serves HTTP on `stream`. A shutdown lets the request in progress finish first.
async fn serve(
    stream: Box<dyn Transport>,
    peer: impl Clone + Send + Sync + 'static,
    connection: Connection,
    limits: Limits,
    router: Router,
) -> hyper::Result<()> {
    let router = TowerToHyperService::new(router);
    let shutdown = connection.clone().wait_for_shutdown();
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(peer.clone());
        request.extensions_mut().insert(connection.clone());
        router.call(request)
    });

    let http = http1::Builder::new()
        .keep_alive(limits.single_request_timeout.is_none())
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut http = pin!(http);

    tokio::select! {
        result = http.as_mut() => result,
        () = shutdown => {
            http.as_mut().graceful_shutdown();
            http.await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Extension;
    use axum::body::Body;
    use axum::routing::get;
    use futures_util::{StreamExt, stream};
    use hamesh_testing::TIMEOUT;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use tokio::runtime::{Builder, Runtime};

    /// Sends `first`, and `last` at the shutdown.
    async fn send_until_shutdown(Extension(connection): Extension<Connection>) -> Body {
        let exemption = connection.exempt();
        let last = async move {
            connection.wait_for_shutdown().await;
            drop(exemption);
            "last"
        };
        Body::from_stream(
            stream::iter(["first"])
                .chain(stream::once(last))
                .map(io::Result::Ok),
        )
    }

    /// Starts a server that responds with its thread name. Returns a function that connects and
    /// sends text.
    fn start(limits: Limits) -> ((Runtime, HttpServer), impl Fn(&str) -> UnixStream) {
        let dir = tempfile::tempdir().unwrap();
        let router = Router::new().route("/stream", get(send_until_shutdown));
        let router = router.fallback(async || std::thread::current().name().unwrap().to_owned());
        let runtime = Builder::new_multi_thread()
            .thread_name("test-server")
            .enable_all()
            .build()
            .unwrap();
        let server = runtime.block_on(async {
            let listener = tokio::net::UnixListener::bind(dir.path().join("socket")).unwrap();
            HttpServer::start(listener, limits, router, |stream, _| async {
                Ok((Box::new(stream) as _, ()))
            })
        });
        ((runtime, server), move |request| {
            let mut stream = UnixStream::connect(dir.path().join("socket")).unwrap();
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            stream
        })
    }

    fn read_until_closed(mut stream: UnixStream) -> String {
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn full_server_evicts_oldest_connection() {
        let (_server, send) = start(Limits {
            connections: 2,
            evict_after: Duration::from_millis(50),
            single_request_timeout: None,
        });
        let (oldest, mut slow) = (send(""), send("GET / HTTP/1.0\r\n"));
        assert!(read_until_closed(send("GET / HTTP/1.0\r\n\r\n")).ends_with("test-server"));
        assert_eq!(read_until_closed(oldest), "");
        slow.write_all(b"\r\n").unwrap();
        assert!(read_until_closed(slow).ends_with("test-server"));
    }

    #[test]
    fn idle_connection_times_out() {
        let single_request_timeout = Some(Duration::from_millis(50));
        let (_server, send) = start(Limits {
            connections: 2,
            evict_after: TIMEOUT,
            single_request_timeout,
        });
        assert_eq!(read_until_closed(send("")), "");
    }

    #[test]
    fn exempt_connection_uses_no_slot_and_lasts_until_shutdown() {
        let (evict_after, single_request_timeout) = (TIMEOUT * 2, Some(Duration::from_secs(1)));
        let ((runtime, server), send) = start(Limits {
            connections: 1,
            evict_after,
            single_request_timeout,
        });
        let mut stream = send("GET /stream HTTP/1.0\r\n\r\n");
        stream.read_exact(&mut [0]).unwrap();
        assert!(read_until_closed(send("GET / HTTP/1.0\r\n\r\n")).ends_with("test-server"));
        assert_eq!(
            read_until_closed(send("")),
            "",
            "a younger connection has timed out"
        );
        runtime.block_on(server.shut_down());
        assert!(read_until_closed(stream).ends_with("firstlast"));
    }
}
