//! An HTTP server with its own thread and bounded resources.

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::{Builder, Handle};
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

pub(super) struct Server {
    runtime: Handle,
    shutdown: watch::Sender<()>,
}

impl Server {
    /// Starts the thread `name`. `listen` is called in the context of the new runtime.
    pub(super) fn start<L: Listener>(
        name: &str,
        limits: Limits,
        router: Router,
        listen: impl FnOnce() -> anyhow::Result<L>,
    ) -> anyhow::Result<Self> {
        let runtime =
            start_runtime(name).map_err(|error| anyhow::anyhow!("cannot start the {name} thread: {error}"))?;
        let listener = {
            let _context = runtime.enter();
            listen()?
        };
        let (shutdown, signal) = watch::channel(());
        runtime.spawn(serve(listener, limits, router.layer(DefaultBodyLimit::max(MAX_BODY_BYTES)), signal));
        Ok(Self { runtime, shutdown })
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Stops accepting connections, and waits briefly for requests in progress.
    pub(super) async fn shut_down(&self) {
        self.shutdown.send_replace(());
        timeout(SHUTDOWN_TIMEOUT, self.shutdown.closed()).await.ok();
    }
}

/// Starts a single-threaded runtime that lasts as long as the process. It is built on its own thread, because dropping
/// it after a failed spawn would panic in an asynchronous caller.
fn start_runtime(name: &str) -> io::Result<Handle> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let mut builder = Builder::new_current_thread();
    builder.enable_all().thread_name(name);
    std::thread::Builder::new().name(name.to_owned()).spawn(move || match builder.build() {
        Ok(runtime) => {
            sender.send(Ok(runtime.handle().clone())).ok();
            runtime.block_on(pending::<()>());
        }
        Err(error) => drop(sender.send(Err(error))),
    })?;
    receiver.recv().map_err(io::Error::other)?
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

    /// Starts a server that responds with its thread name. Returns a function that connects and sends text.
    fn start(limits: Limits) -> (Server, impl Fn(&str) -> UnixStream) {
        let dir = tempfile::tempdir().unwrap();
        let router = Router::new().fallback(async || std::thread::current().name().unwrap().to_owned());
        let listen = || Ok(tokio::net::UnixListener::bind(dir.path().join("socket"))?);
        let server = Server::start("test-server", limits, router, listen).unwrap();
        (server, move |request| {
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
