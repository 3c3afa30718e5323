//! An HTTP/1 server with bounded resources.
//!
//! The server keeps accepting connections when it is full, and evicts others; see [`Limits`]. A
//! handler that legitimately takes long, such as an event stream, protects its connection with an
//! [`Exemption`].

use super::error::{ApiError, MAX_BODY_BYTES};
use super::slots::{ClientId, Limits, SlotTable, Usage};
use axum::Router;
use axum::body::HttpBody;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::StatusCode;
use axum::middleware::map_request;
use axum::serve::Listener;
use hamesh_kernel::thread;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const MAX_HEADER_BYTES: usize = 16 << 10;
/// hyper rejects longer headers itself, with an empty response.
const MAX_BUFFERED_BYTES: usize = 4 * MAX_HEADER_BYTES;
/// The shortest pause in accepting connections. The timer has a resolution of 1 ms.
const MIN_ACCEPT_PAUSE: Duration = Duration::from_millis(2);
/// The longest pause in accepting connections, so that other work on the thread delays no client.
const MAX_ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// How long a shutdown waits for requests in progress.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// A listener that identifies the client of a connection before any data has arrived.
pub(super) trait ClientListener: Listener {
    fn identify(stream: &Self::Io, address: &Self::Addr) -> ClientId;
}

impl ClientListener for TcpListener {
    fn identify(_: &Self::Io, address: &Self::Addr) -> ClientId {
        ClientId::Host(address.ip())
    }
}

impl ClientListener for UnixListener {
    fn identify(stream: &Self::Io, _: &Self::Addr) -> ClientId {
        match stream.peer_cred() {
            Ok(credentials) => ClientId::User(credentials.uid()),
            Err(_) => ClientId::Unknown,
        }
    }
}

/// A byte stream, with or without TLS.
pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// The connection of a request. Handlers receive it as an extension.
#[derive(Clone)]
pub(super) struct Connection {
    usage: Usage,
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
        Exemption(self.usage.exemptions.subscribe())
    }

    /// Returns when the server starts to shut down.
    pub(super) async fn wait_for_shutdown(mut self) {
        self.shutdown.changed().await.ok();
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
    pub(super) fn start<L: ClientListener, P, F>(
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
        let router = router
            .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
            .layer(map_request(limit_headers));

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
async fn accept<L: ClientListener, F: Future<Output = io::Result<()>> + Send + 'static>(
    mut listener: L,
    limits: Limits,
    mut shutdown: watch::Receiver<()>,
    serve_connection: impl Fn(L::Io, L::Addr, Connection) -> F,
) {
    let mut slots = SlotTable::new(limits);
    let mut cpu_at_pause = thread::cpu_time();

    loop {
        let (stream, address) = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = shutdown.changed() => break,
        };

        let client = L::identify(&stream, &address);
        let usage = Usage::default();
        let connection = Connection {
            usage: usage.clone(),
            shutdown: shutdown.clone(),
        };
        let served = serve_connection(stream, address, connection);
        let task = limit_lifetime(served, limits, usage.clone());
        slots.insert(client, usage, task).await;

        // The thread pauses for as long as it has worked, so a flood uses half of a CPU. A pause
        // after each connection would make the clients in a long backlog wait for seconds.
        let cpu_used = thread::cpu_time().saturating_sub(cpu_at_pause);
        if cpu_used >= MIN_ACCEPT_PAUSE {
            cpu_at_pause += cpu_used;
            sleep(cpu_used.min(MAX_ACCEPT_PAUSE)).await;
        }
    }

    slots.detach();
}

/// Rejects a request whose path and headers exceed [`MAX_HEADER_BYTES`].
async fn limit_headers(request: Request) -> Result<Request, ApiError> {
    let target = request.uri().path_and_query();
    let mut bytes = target.map_or(0, |target| target.as_str().len());
    for (name, value) in request.headers() {
        bytes += name.as_str().len() + value.len();
    }

    if bytes > MAX_HEADER_BYTES {
        let limit = MAX_HEADER_BYTES >> 10;
        return Err(ApiError::new(
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            format!("the headers exceed the limit of {limit} KiB; send fewer cookies"),
        ));
    }
    Ok(request)
}

/// Drives the connection `served` until it ends, or until it times out without an exemption.
async fn limit_lifetime(
    served: impl Future<Output = io::Result<()>>,
    limits: Limits,
    usage: Usage,
) {
    let expired = async {
        loop {
            sleep(limits.single_request_timeout.unwrap_or(Duration::MAX)).await;
            if !usage.is_exempt() {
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
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        // A body may never arrive. The routes that read one exempt their connection instead.
        if request.body().is_end_stream() {
            connection.usage.record_request();
        }

        request.extensions_mut().insert(peer.clone());
        request.extensions_mut().insert(connection.clone());
        router.call(request)
    });

    let http = http1::Builder::new()
        .keep_alive(limits.single_request_timeout.is_none())
        .max_buf_size(MAX_BUFFERED_BYTES)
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
    use axum::body::{Body, Bytes};
    use axum::routing::{get, post};
    use futures_util::{StreamExt, stream};
    use hamesh_testing::TIMEOUT;
    use std::future::pending;
    use std::io::Write;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;

    const HEALTH_REQUEST: &str = "GET /health HTTP/1.0\r\n\r\n";
    /// No test waits for a time limit, unless it sets one.
    const LIMITS: Limits = Limits {
        idle_connections: 2,
        requests: 2,
        evict_request_after: Duration::from_hours(1),
        single_request_timeout: None,
    };

    /// Sends `first`, and `last` at the shutdown.
    async fn send_until_shutdown(Extension(connection): Extension<Connection>) -> Body {
        let last = async move {
            connection.wait_for_shutdown().await;
            "last"
        };
        let parts = stream::iter(["first"]).chain(stream::once(last));
        Body::from_stream(parts.map(io::Result::Ok))
    }

    async fn send_exempt(connection: Extension<Connection>) -> Body {
        let exemption = connection.exempt();
        let parts = send_until_shutdown(connection).await.into_data_stream();
        Body::from_stream(parts.inspect(move |_| {
            let _held_by_stream = &exemption;
        }))
    }

    async fn send_endlessly() -> Body {
        Body::from_stream(stream::repeat("endless").map(io::Result::Ok))
    }

    /// A server on the test's own thread. It runs only while the test waits.
    struct TestServer {
        server: HttpServer,
        dir: TempDir,
    }

    impl TestServer {
        fn start(limits: Limits) -> Self {
            let router = Router::new()
                .route("/health", get(async || "ok"))
                .route("/command", post(async |_: Bytes| "ok"))
                .route("/queued", get(pending::<()>))
                .route("/endless", get(send_endlessly))
                .route("/slow", get(send_until_shutdown))
                .route("/exempt", get(send_exempt));

            let dir = tempfile::tempdir().unwrap();
            let listener = UnixListener::bind(dir.path().join("socket")).unwrap();
            let server = HttpServer::start(listener, limits, router, |stream, _| async {
                Ok((Box::new(stream) as _, ()))
            });
            Self { server, dir }
        }

        /// Connects, and sends `text` before the server can accept the connection.
        fn send(&self, text: &str) -> UnixStream {
            let path = self.dir.path().join("socket");
            let mut stream = std::os::unix::net::UnixStream::connect(path).unwrap();
            stream.write_all(text.as_bytes()).unwrap();
            stream.set_nonblocking(true).unwrap();
            UnixStream::from_std(stream).unwrap()
        }

        /// Requests `path`, and waits for the start of the response.
        async fn begin(&self, path: &str) -> UnixStream {
            let mut stream = self.send(&format!("GET {path} HTTP/1.0\r\n\r\n"));
            timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap();
            stream
        }

        async fn assert_health_request_succeeds(&self) {
            assert!(
                read_until_closed(self.send(HEALTH_REQUEST))
                    .await
                    .ends_with("ok")
            );
        }
    }

    async fn read_until_closed(mut stream: UnixStream) -> String {
        let mut response = String::new();
        let result = timeout(TIMEOUT, stream.read_to_string(&mut response)).await;
        // An eviction can reset the connection.
        result.expect("the connection is still open").ok();
        response
    }

    #[tokio::test]
    async fn long_headers_are_refused_with_their_limit() {
        let server = TestServer::start(LIMITS);
        let cookie = "x".repeat(MAX_HEADER_BYTES);
        let stream = server.send(&format!("GET /health HTTP/1.0\r\ncookie: {cookie}\r\n\r\n"));

        let response = read_until_closed(stream).await;
        assert!(response.starts_with("HTTP/1.0 431"), "{response}");
        assert!(response.contains("16 KiB"), "{response}");
    }

    #[tokio::test]
    async fn incomplete_requests_are_evicted_at_once() {
        for incomplete in [
            "",
            "GET /pro",
            "GET /health HTTP/1.1\r\nhost: lb1\r\n",
            "POST /command HTTP/1.1\r\ncontent-length: 1\r\n\r\n",
        ] {
            let server = TestServer::start(LIMITS);
            let oldest = server.send(incomplete);
            let _flood: Vec<_> = (0..20).map(|_| server.send(incomplete)).collect();

            server.assert_health_request_succeeds().await;
            assert_eq!(read_until_closed(oldest).await, "", "{incomplete}");
        }
    }

    #[tokio::test]
    async fn idle_flood_evicts_no_request() {
        let server = TestServer::start(LIMITS);
        let slow = server.begin("/slow").await;
        let _flood: Vec<_> = (0..20).map(|_| server.send("")).collect();
        server.assert_health_request_succeeds().await;

        server.server.shut_down().await;
        assert!(read_until_closed(slow).await.ends_with("firstlast"));
    }

    #[tokio::test]
    async fn stalled_requests_block_no_health_request_and_evict_no_late_client() {
        for path in ["/queued", "/endless"] {
            let server = TestServer::start(Limits {
                evict_request_after: Duration::ZERO,
                ..LIMITS
            });
            let request = format!("GET {path} HTTP/1.0\r\n\r\n");
            let mut late = server.send("");
            let oldest = server.send(&request);
            let _flood: Vec<_> = (0..5).map(|_| server.send(&request)).collect();

            server.assert_health_request_succeeds().await;
            read_until_closed(oldest).await;

            late.write_all(HEALTH_REQUEST.as_bytes()).await.unwrap();
            assert!(read_until_closed(late).await.ends_with("ok"), "{path}");
        }
    }

    #[tokio::test]
    async fn idle_connection_times_out() {
        let server = TestServer::start(Limits {
            single_request_timeout: Some(Duration::from_millis(50)),
            ..LIMITS
        });
        assert_eq!(read_until_closed(server.send("")).await, "");
    }

    #[tokio::test]
    async fn exempt_connection_uses_no_slot_and_lasts_until_shutdown() {
        let server = TestServer::start(Limits {
            requests: 1,
            evict_request_after: Duration::ZERO,
            single_request_timeout: Some(Duration::from_secs(1)),
            ..LIMITS
        });
        let exempt = server.begin("/exempt").await;
        let younger = server.begin("/slow").await;
        assert!(
            read_until_closed(younger).await.ends_with("first"),
            "the younger connection must time out"
        );

        server.server.shut_down().await;
        assert!(read_until_closed(exempt).await.ends_with("firstlast"));
    }
}
