//! The doors of a running node: a Unix socket for the command line, and a page of metrics for Prometheus.
//!
//! `GET /v1/status` answers with [`Picture`]; `POST /v1/invitations` makes a join string; `POST /v1/orders` moves VIPs and
//! nodes; `POST /v1/reload` reads this node's files again. The socket is root's (mode 0600): whoever may open it may do what it offers.
//!
//! Each server has its own thread, so its clients delay neither Raft nor the other server.

mod metrics;
mod orders;
mod page;
mod server;

pub use orders::{Order, OrderAnswer};

use crate::config::AdminConfig;
use crate::mesh::wall_now;
use crate::mesh::join::JoinToken;
use crate::node::{Core, Picture};
use anyhow::Context;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use hamesh_raft::command::{Command, Outcome, Role};
use serde::{Deserialize, Serialize};
use server::{Limits, Server};
use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::sync::Mutex;

/// How long an order may wait for a quorum.
const PATIENCE: Duration = Duration::from_secs(10);
const MAX_TOKEN_TTL_HOURS: u64 = 365 * 24;
/// A command that waits for a quorum must be able to finish before its connection is evicted.
const LIMITS: Limits = Limits { connections: 64, evict_after: Duration::from_secs(20), single_request_timeout: None };

/// A wish for a join string.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InvitationRequest {
    /// What it is to admit.
    pub role: Role,
    /// Until it expires: more than zero, and at most a year.
    pub ttl: Duration,
}

/// A join string.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InvitationAnswer {
    /// The word to give to `hamesh join`.
    pub join: String,
}

/// The open doors; the socket is removed with them.
pub(crate) struct Doors {
    socket: PathBuf,
    server: Server,
    /// Stops when dropped.
    _metrics: Option<Server>,
}

impl Doors {
    /// Runs `task` on the admin thread.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.server.runtime().spawn(task);
    }

    /// Removes the socket and sends pending responses, such as that of a reload which causes a restart.
    pub(crate) async fn close(&self) {
        if let Err(error) = fs::remove_file(&self.socket) {
            tracing::debug!(%error, "the admin socket was gone already");
        }
        self.server.shut_down().await;
    }
}

/// Whether the next run could open the doors of `fresh`, where this one has those of `running`.
///
/// # Errors
/// As [`serve`].
pub(crate) fn can_serve(running: &AdminConfig, fresh: &AdminConfig) -> anyhow::Result<()> {
    if fresh.socket != running.socket {
        listen(&fresh.socket)?;
        fs::remove_file(&fresh.socket)?;
    }
    if let Some(mut address) = fresh.metrics {
        // The port that this run has, it gives up.
        if running.metrics.is_some_and(|own| own.port() == address.port()) {
            address.set_port(0);
        }
        metrics::listen(address)?;
    }
    Ok(())
}

fn listen(socket: &Path) -> anyhow::Result<UnixListener> {
    if let Some(directory) = socket.parent() {
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    // One that a killed predecessor left; another running hamesh holds the mesh's port, so it was no living one's.
    fs::remove_file(socket).ok();
    let listener = UnixListener::bind(socket)
        .with_context(|| format!("cannot listen on the admin socket {}", socket.display()))?;
    fs::set_permissions(socket, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Opens the doors.
///
/// # Errors
/// The socket or the metrics address is not to be had.
pub(crate) fn serve(core: Arc<Core>) -> anyhow::Result<Doors> {
    let admin = core.config().admin.clone();
    let socket = admin.socket.clone();
    let router = Router::new()
        .route("/v1/status", get(status))
        .route("/v1/invitations", post(invite))
        .route("/v1/orders", post(orders::order))
        .route("/v1/reload", post(reload))
        .with_state(core.clone());
    let server = Server::start("admin", LIMITS, router, || listen(&socket))?;
    let metrics = admin.metrics.map(|address| metrics::serve(core, address)).transpose()?;
    Ok(Doors { socket, server, _metrics: metrics })
}

/// A large status takes long to build. It is built on another thread, one at a time, so that commands are not delayed.
async fn status(State(core): State<Arc<Core>>) -> Result<Response, (StatusCode, String)> {
    static BUILDING: Mutex<()> = Mutex::const_new(());
    let guard = BUILDING.lock().await;
    let response = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        Json::<Picture>(core.picture()).into_response()
    });
    response.await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("cannot build the status: {error}")))
}

async fn reload(State(core): State<Arc<Core>>) -> Result<Json<OrderAnswer>, (StatusCode, String)> {
    // Whoever asks may go away; what has begun is finished all the same.
    let reloaded = tokio::spawn(async move { crate::node::reload(&core).await }).await;
    match reloaded.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(done) => Ok(Json(OrderAnswer { done })),
        Err(why) => Err((StatusCode::UNPROCESSABLE_ENTITY, format!("not reloaded, nothing was changed: {why}"))),
    }
}

async fn invite(
    State(core): State<Arc<Core>>,
    Json(request): Json<InvitationRequest>,
) -> Result<Json<InvitationAnswer>, (StatusCode, String)> {
    if request.ttl.is_zero() || request.ttl > Duration::from_hours(MAX_TOKEN_TTL_HOURS) {
        let reason = format!(
            "cannot create a join token: ttl {:?} is out of range. Use more than 0s and at most {MAX_TOKEN_TTL_HOURS}h",
            request.ttl
        );
        return Err((StatusCode::UNPROCESSABLE_ENTITY, reason));
    }
    let failed = |why: String| (StatusCode::SERVICE_UNAVAILABLE, why);
    let state = core.state();
    // This node first: it is up; the voters after it.
    let others = state.members.iter().filter(|(node, _)| **node != core.me).map(|(_, member)| member.address);
    let addresses: Vec<SocketAddr> = [core.config().node.listen].into_iter().chain(others).take(5).collect();
    let pin = core.identity.pin().map_err(|error| failed(error.to_string()))?;
    let join = JoinToken::generate(request.role, addresses, pin).map_err(|error| failed(error.to_string()))?;
    let join = JoinToken { config_hash: core.token_config_hash(), ..join };
    let command = Command::Invite {
        id: join.invitation,
        secret_hash: join.secret_hash(),
        role: request.role,
        expires_at: wall_now() + request.ttl,
    };
    match core.propose(command, PATIENCE).await {
        Ok(Outcome::Done) => Ok(Json(InvitationAnswer { join: join.encode() })),
        Ok(Outcome::Refused(why)) | Err(why) => Err(failed(why)),
        Ok(Outcome::Joined(_) | Outcome::Opened(_)) => Err(failed("the state answered something else".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn doors_that_another_program_has_are_known_before_this_run_ends() {
        let dir = tempfile::tempdir().unwrap();
        let theirs = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = theirs.local_addr().unwrap();
        let admin = |socket: &str, metrics| AdminConfig { socket: dir.path().join(socket), metrics };
        let running = admin("hamesh.sock", None);
        assert!(can_serve(&running, &running).is_ok(), "its own");
        let why = can_serve(&running, &admin("hamesh.sock", Some(taken))).unwrap_err();
        assert!(why.to_string().contains("cannot serve metrics"), "{why}");
        assert!(can_serve(&admin("hamesh.sock", Some(taken)), &admin("hamesh.sock", Some(taken))).is_ok(), "its own");
        let fresh = admin("run/other.sock", Some((taken.ip(), 0).into()));
        can_serve(&running, &fresh).unwrap();
        assert!(!fresh.socket.exists(), "it is the next run's");
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(can_serve(&running, &admin("file/other.sock", None)).is_err(), "no directory");
    }
}
