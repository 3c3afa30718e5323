//! An HTTP server with bounded resources.

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

const MAX_HEADER_BYTES: usize = 16 << 10;
const MAX_BODY_BYTES: usize = 64 << 10;
/// Limits the CPU time that a flood of connections can use.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(2);
/// How long a shutdown waits for requests in progress.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// Further connections wait in the kernel's backlog, where they use no file descriptor.
    pub(super) connections: usize,
    /// A connection of this age is closed if a new one needs its slot. Slow clients thus cannot lock others out.
    pub(super) evict_after: Duration,
    /// If set, a connection serves one request and is closed after this time at the latest.
    pub(super) single_request_timeout: Option<Duration>,
}

/// Stops accepting connections when dropped.
pub struct HttpServer {
    shutdown: watch::Sender<()>,
}

impl HttpServer {
    /// Serves on the current runtime.
    pub(super) fn start(listener: impl Listener, limits: Limits, router: Router) -> Self {
        let (shutdown, signal) = watch::channel(());
        tokio::spawn(serve(listener, limits, router.layer(DefaultBodyLimit::max(MAX_BODY_BYTES)), signal));
        Self { shutdown }
    }

    /// Stops accepting connections, and waits briefly for requests in progress.
    pub(super) async fn shut_down(&self) {
        self.shutdown.send_replace(());
        timeout(SHUTDOWN_TIMEOUT, self.shutdown.closed()).await.ok();
    }
}

async fn serve(mut listener: impl Listener, limits: Limits, router: Router, mut shutdown: watch::Receiver<()>) {
    let mut tasks = JoinSet::new();
    let mut oldest_first: VecDeque<(Instant, AbortHandle)> = VecDeque::new();
    loop {
        let stream = tokio::select! {
            (stream, _) = listener.accept() => stream,
            _ = shutdown.changed() => return tasks.detach_all(),
        };
        while tasks.try_join_next().is_some() {}
        oldest_first.retain(|(_, task)| !task.is_finished());
        if tasks.len() >= limits.connections
            && let Some((accepted, oldest)) = oldest_first.front()
            && timeout_at(*accepted + limits.evict_after, tasks.join_next()).await.is_err()
        {
            oldest.abort();
            tasks.join_next().await;
        }
        let connection = serve_connection(stream, limits, router.clone(), shutdown.clone());
        let lifetime = limits.single_request_timeout.unwrap_or(Duration::MAX);
        oldest_first.push_back((Instant::now(), tasks.spawn(timeout(lifetime, connection))));
        sleep(ACCEPT_INTERVAL).await;
    }
}

async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
    limits: Limits,
    router: Router,
    mut shutdown: watch::Receiver<()>,
) {
    let connection = http1::Builder::new()
        .keep_alive(limits.single_request_timeout.is_none())
        .max_buf_size(MAX_HEADER_BYTES)
        // Shares response bodies between connections instead of copying them.
        .writev(true)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    let mut connection = pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        _ = shutdown.changed() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "HTTP connection failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TIMEOUT;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use tokio::runtime::{Builder, Runtime};

    /// Starts a server that responds with its thread name. Returns a function that connects and sends text.
    fn start(limits: Limits) -> ((Runtime, HttpServer), impl Fn(&str) -> UnixStream) {
        let dir = tempfile::tempdir().unwrap();
        let router = Router::new().fallback(async || std::thread::current().name().unwrap().to_owned());
        let runtime = Builder::new_multi_thread().thread_name("test-server").enable_all().build().unwrap();
        let server = runtime.block_on(async {
            HttpServer::start(tokio::net::UnixListener::bind(dir.path().join("socket")).unwrap(), limits, router)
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
        let (_server, send) =
            start(Limits { connections: 2, evict_after: Duration::from_millis(50), single_request_timeout: None });
        let (oldest, mut slow) = (send(""), send("GET / HTTP/1.0\r\n"));
        assert!(read_until_closed(send("GET / HTTP/1.0\r\n\r\n")).ends_with("test-server"));
        assert_eq!(read_until_closed(oldest), "");
        slow.write_all(b"\r\n").unwrap();
        assert!(read_until_closed(slow).ends_with("test-server"));
    }

    #[test]
    fn idle_connection_times_out() {
        let single_request_timeout = Some(Duration::from_millis(50));
        let (_server, send) = start(Limits { connections: 2, evict_after: TIMEOUT, single_request_timeout });
        assert_eq!(read_until_closed(send("")), "");
    }
}
