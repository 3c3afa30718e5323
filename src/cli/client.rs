//! An HTTP client for the daemon's admin socket.

use super::exit::{ErrorCode, Failure};
use crate::api::command::{AdminCommand, CommandResponse};
use crate::api::status::Status;
use crate::config::MAX_LEASE_TTL;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

const MAX_RESPONSE_BYTES: usize = 64 << 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub struct Client {
    socket: PathBuf,
    retry_connect_until: Instant,
}

impl Client {
    pub fn new(socket: PathBuf) -> Self {
        Self { socket, retry_connect_until: Instant::now() }
    }

    /// Gives a daemon that has just been started time to create its socket.
    pub fn wait_for_startup(self) -> Self {
        Self { retry_connect_until: Instant::now() + STARTUP_TIMEOUT, ..self }
    }

    pub fn status(&self) -> Result<Status, Failure> {
        Ok(serde_json::from_slice(&self.request(Method::GET, "/v1/status", Vec::new(), RESPONSE_TIMEOUT)?)?)
    }

    /// Sends `command` and prints its output.
    pub fn execute(&self, command: &AdminCommand) -> Result<(), Failure> {
        println!("{}", self.call(command)?);
        Ok(())
    }

    /// Sends `command` and returns its output.
    pub fn call(&self, command: &AdminCommand) -> Result<String, Failure> {
        let may_wait_for_leases = !matches!(command, AdminCommand::Reload | AdminCommand::CreateToken { .. });
        let limit = if may_wait_for_leases { RESPONSE_TIMEOUT + MAX_LEASE_TTL * 2 } else { RESPONSE_TIMEOUT };
        let body = self.request(Method::POST, "/v1/commands", serde_json::to_vec(command)?, limit)?;
        Ok(serde_json::from_slice::<CommandResponse>(&body)?.output)
    }

    fn request(&self, method: Method, path: &str, body: Vec<u8>, limit: Duration) -> Result<Bytes, Failure> {
        let request = Request::builder().method(method).uri(path).header("host", "hamesh");
        let request = request.header("content-type", "application/json").body(Full::from(body))?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { timeout(limit, self.send(request)).await }).map_err(|_| {
            let message = format!("the daemon at {} did not respond within {limit:?}", self.socket.display());
            Failure::new(ErrorCode::DaemonUnreachable, message)
        })?
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<Bytes, Failure> {
        let stream = TokioIo::new(self.connect().await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
        let code = match head.status {
            StatusCode::OK => return Ok(body),
            status if body.is_empty() => return Err(format!("the daemon responded with {status}").into()),
            StatusCode::SERVICE_UNAVAILABLE => ErrorCode::NoQuorum,
            StatusCode::NOT_FOUND => ErrorCode::NotFound,
            StatusCode::CONFLICT => ErrorCode::Refused,
            _ => ErrorCode::Failed,
        };
        Err(Failure::new(code, String::from_utf8_lossy(&body)))
    }

    async fn connect(&self) -> Result<UnixStream, Failure> {
        let error = loop {
            match UnixStream::connect(&self.socket).await {
                Ok(stream) => return Ok(stream),
                Err(error) if Instant::now() >= self.retry_connect_until => break error,
                Err(error) if error.kind() == ErrorKind::PermissionDenied => break error,
                Err(_) => sleep(CONNECT_RETRY_INTERVAL).await,
            }
        };
        let (code, hint) = if error.kind() == ErrorKind::PermissionDenied {
            (ErrorCode::NotPermitted, "Run this command as the daemon's user, normally root")
        } else {
            (ErrorCode::DaemonUnreachable, "If it is not running, use `systemctl start hamesh` or `hamesh run`")
        };
        Err(Failure::new(code, format!("cannot connect to the daemon at {}: {error}. {hint}", self.socket.display())))
    }
}
