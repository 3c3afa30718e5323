//! The listeners and routes of the API.
//!
//! The admin socket serves `GET /v1/status` and `POST /v1/commands`. Its file mode, 0600, is its only access control.
//! The metrics port serves `GET /metrics` without authentication.

use super::command::CommandResponse;
use super::command_handler::CommandHandler;
use super::http::{HttpServer, Limits};
use super::metrics;
use super::page_cache::PageCache;
use super::status_collector::StatusCollector;
use crate::config::AdminConfig;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::Mutex;

/// A command that waits for a quorum must be able to finish before its connection is evicted.
const ADMIN_LIMITS: Limits =
    Limits { connections: 64, evict_after: Duration::from_secs(20), single_request_timeout: None };
/// Clients of the metrics port may be hostile.
const METRICS_LIMITS: Limits = Limits {
    connections: 64,
    evict_after: Duration::from_secs(2),
    single_request_timeout: Some(Duration::from_secs(30)),
};

#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot listen on the admin socket {0}: {1}")]
    Admin(PathBuf, io::Error),
    #[error("cannot serve metrics on {0}: {1}")]
    Metrics(SocketAddr, io::Error),
}

pub struct AdminServer {
    socket: PathBuf,
    http: HttpServer,
}

impl AdminServer {
    pub fn start(
        runtime: &Handle,
        socket: &Path,
        collector: Arc<StatusCollector>,
        handler: Arc<CommandHandler>,
    ) -> Result<Self, ListenError> {
        let execute = move |Json(command)| async move {
            handler.execute(command).await.map(|output| Json(CommandResponse { output }))
        };
        let router = Router::new().route("/v1/status", get(get_status)).route("/v1/commands", post(execute));
        let _context = runtime.enter();
        let http = HttpServer::start(bind_admin(socket)?, ADMIN_LIMITS, router.with_state(collector));
        Ok(Self { socket: socket.to_owned(), http })
    }

    /// Removes the socket, and waits briefly for requests in progress.
    pub async fn shut_down(&self) {
        if let Err(error) = fs::remove_file(&self.socket) {
            tracing::debug!(%error, "cannot remove the admin socket");
        }
        self.http.shut_down().await;
    }
}

/// A large status takes long to build. Building it on another thread, one at a time, keeps commands responsive.
async fn get_status(State(collector): State<Arc<StatusCollector>>) -> Result<Response, StatusCode> {
    static BUILDING: Mutex<()> = Mutex::const_new(());
    let guard = BUILDING.lock().await;
    let response = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        Json(Handle::current().block_on(collector.collect())).into_response()
    });
    response.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

/// Serves metrics until the result is dropped. Rendering blocks `runtime`, so it must run no other tasks.
pub fn serve_metrics(
    runtime: &Handle,
    address: SocketAddr,
    collector: Arc<StatusCollector>,
) -> Result<HttpServer, ListenError> {
    let cache = Arc::new(Mutex::new(PageCache::new(Instant::now())));
    let scrape = move || async move {
        let render = async { metrics::render(&collector.collect().await) };
        let page = cache.lock().await.get(Instant::now, render).await;
        ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page)
    };
    let _context = runtime.enter();
    Ok(HttpServer::start(bind_metrics(address)?, METRICS_LIMITS, Router::new().route("/metrics", get(scrape))))
}

/// Checks that the listeners of `next` can be bound once those of `running` are closed.
pub fn check_listeners(running: &AdminConfig, next: &AdminConfig) -> Result<(), ListenError> {
    if next.socket != running.socket {
        bind_admin(&next.socket)?;
        fs::remove_file(&next.socket).ok();
    }
    if let Some(mut address) = next.metrics {
        // This process has the port, so only the IP address can be tested.
        if running.metrics.is_some_and(|current| current.port() == address.port()) {
            address.set_port(0);
        }
        bind_metrics(address)?;
    }
    Ok(())
}

fn bind_admin(socket: &Path) -> Result<UnixListener, ListenError> {
    let bind = || {
        socket.parent().map_or(Ok(()), fs::create_dir_all)?;
        // An existing socket is stale: a running daemon would have kept this process from binding the mesh port.
        fs::remove_file(socket).ok();
        let listener = UnixListener::bind(socket)?;
        fs::set_permissions(socket, Permissions::from_mode(0o600))?;
        Ok(listener)
    };
    bind().map_err(|error| ListenError::Admin(socket.to_owned(), error))
}

fn bind_metrics(address: SocketAddr) -> Result<TcpListener, ListenError> {
    let listener = std::net::TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    });
    listener.map_err(|error| ListenError::Metrics(address, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listener_check_detects_unusable_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = listener.local_addr().unwrap();
        let admin = |socket: &str, metrics| AdminConfig { socket: dir.path().join(socket), metrics };
        let (running, with_metrics) = (admin("hamesh.sock", None), admin("hamesh.sock", Some(taken)));
        check_listeners(&running, &running).unwrap();
        check_listeners(&with_metrics, &with_metrics).unwrap();
        let error = check_listeners(&running, &with_metrics).unwrap_err();
        assert!(error.to_string().contains("cannot serve metrics"), "{error}");

        let next = admin("run/other.sock", Some((taken.ip(), 0).into()));
        check_listeners(&running, &next).unwrap();
        assert!(!next.socket.exists(), "the check left its socket behind");
        fs::write(dir.path().join("file"), "").unwrap();
        check_listeners(&running, &admin("file/other.sock", None)).unwrap_err();
    }
}
