//! An HTTP client for the daemon's admin socket.
//!
//! The methods block, and each request uses a new connection and a runtime of its own.

use super::exit::{ErrorCode, Failure};
use super::output::{PLAIN, paint};
use crate::setup::runtime::block_on;
use hamesh_admin::api::command::{AdminCommand, CommandResponse};
use hamesh_admin::api::error::ErrorResponse;
use hamesh_admin::status::report::Status;
use hamesh_config::MAX_LEASE_TTL;
use hamesh_process::daemon::data_dir::DataDir;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::handshake;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustix::fs::{Mode, OFlags};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The default time limit for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The additional time for a command that can move VIPs, and so may wait for leases to expire.
const LEASE_WAIT: Duration = MAX_LEASE_TTL.saturating_mul(2);
/// The time for which [`Client::wait_for_startup`] retries the connection.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Sends requests to the local daemon.
pub struct Client {
    socket: PathBuf,
    /// The time limit for the response to a GET request, and between two parts of a stream.
    timeout: Duration,
    /// A failed connection is retried until this time.
    retry_connect_until: Instant,
    /// Where to look for the reason why the daemon does not run.
    data_dir: Option<PathBuf>,
}

impl Client {
    pub fn new(socket: PathBuf) -> Self {
        Self {
            socket,
            timeout: RESPONSE_TIMEOUT,
            retry_connect_until: Instant::now(),
            data_dir: None,
        }
    }

    /// Sets the node's data directory, which may record why the daemon does not run.
    pub fn with_data_dir(self, data_dir: &Path) -> Self {
        Self {
            data_dir: Some(data_dir.to_owned()),
            ..self
        }
    }

    /// Gives a daemon that has just been started time to create its socket.
    pub fn wait_for_startup(self) -> Self {
        Self {
            retry_connect_until: Instant::now() + STARTUP_TIMEOUT,
            ..self
        }
    }

    /// Sets the time to wait for the response to a GET request.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Requests `path` and parses the JSON response.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.request(Method::GET, path, Vec::new(), self.timeout)
    }

    /// Sends `body` to `path` as JSON, and waits up to `limit` for the JSON response.
    pub fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        limit: Duration,
    ) -> Result<T, Failure> {
        self.request(Method::POST, path, serde_json::to_vec(body)?, limit)
    }

    /// Returns the status with all real servers.
    pub fn status(&self) -> Result<Status, Failure> {
        self.get("/v1/status")
    }

    /// Returns the status without real servers, which is much cheaper.
    pub fn summary(&self) -> Result<Status, Failure> {
        self.get("/v1/status?servers=false")
    }

    /// Sends `command` and prints its output.
    pub fn execute(&self, command: &AdminCommand) -> Result<(), Failure> {
        println!("{}", paint(PLAIN, self.call(command)?));
        Ok(())
    }

    /// Sends `command` and returns its output.
    pub fn call(&self, command: &AdminCommand) -> Result<String, Failure> {
        Ok(self.submit(command)?.output)
    }

    /// Sends `command` and returns the whole response.
    pub fn submit(&self, command: &AdminCommand) -> Result<CommandResponse, Failure> {
        let moves_vips = matches!(
            command,
            AdminCommand::MoveVip { .. }
                | AdminCommand::UnpinVip { .. }
                | AdminCommand::DrainNode { .. }
                | AdminCommand::UndrainNode { .. }
        );
        let may_wait_for_leases = !matches!(
            command,
            AdminCommand::Reload | AdminCommand::ForceReload | AdminCommand::CreateToken { .. }
        );

        let limit = if moves_vips {
            // The configuration has the timeouts of resources and client checks. This request
            // detects a daemon that hangs.
            self.summary()?;
            Duration::MAX
        } else if may_wait_for_leases {
            RESPONSE_TIMEOUT + LEASE_WAIT
        } else {
            RESPONSE_TIMEOUT
        };

        self.post("/v1/commands", command, limit)
    }

    /// Reads server-sent events from `path`, until `receive` returns [`ControlFlow::Break`].
    ///
    /// `receive` is called for every line: with the parsed JSON of a `data:` line, and with `None`
    /// for any other. The end of the stream is an error with the code `DaemonUnreachable`.
    pub fn stream<T: DeserializeOwned, B>(
        &self,
        path: &str,
        mut receive: impl FnMut(Option<T>) -> ControlFlow<B>,
    ) -> Result<B, Failure> {
        block_on(async {
            let response = self.send(Method::GET, path, Vec::new());
            let mut body = self.within(self.timeout, response).await?;
            let mut line = Vec::new();

            while let Some(data) = self.read_frame(&mut body).await? {
                for part in data.split_inclusive(|byte| *byte == b'\n') {
                    line.extend(part);
                    if line.len() > MAX_RESPONSE_BYTES {
                        return Err(self.disconnected("a line of the stream is too long"));
                    }
                    if !line.ends_with(b"\n") {
                        continue;
                    }

                    let event = match line.strip_prefix(b"data:") {
                        Some(json) => Some(serde_json::from_slice(json)?),
                        None => None,
                    };
                    if let ControlFlow::Break(result) = receive(event) {
                        return Ok(result);
                    }
                    line.clear();
                }
            }

            Err(self.disconnected("the stream has ended"))
        })?
    }
}

/// The HTTP exchange and its failures.
impl Client {
    fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<T, Failure> {
        let exchange = async { self.read_body(self.send(method, path, body).await?).await };
        let body = block_on(self.within(limit, exchange))??;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Sends a request, and returns the body of a successful response.
    ///
    /// Any other response becomes a [`Failure`] with the matching exit code.
    async fn send(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Incoming, Failure> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "hamesh")
            .header("content-type", "application/json")
            .body(Full::<Bytes>::from(body))?;

        let stream = TokioIo::new(self.connect().await?);
        let (mut sender, connection) = handshake(stream)
            .await
            .map_err(|error| self.disconnected(error))?;
        tokio::spawn(connection);

        let (head, body) = sender
            .send_request(request)
            .await
            .map_err(|error| self.disconnected(error))?
            .into_parts();

        let code = match head.status {
            StatusCode::OK => return Ok(body),
            StatusCode::SERVICE_UNAVAILABLE => ErrorCode::NoQuorum,
            StatusCode::FORBIDDEN => ErrorCode::NotPermitted,
            StatusCode::NOT_FOUND => ErrorCode::NotFound,
            StatusCode::CONFLICT | StatusCode::PAYLOAD_TOO_LARGE => ErrorCode::Refused,
            _ => ErrorCode::Failed,
        };

        let reason = match serde_json::from_slice(&self.read_body(body).await?) {
            Ok(ErrorResponse { error, .. }) => error,
            Err(_) => format!("the daemon responded with {}", head.status),
        };
        Err(Failure::new(code, reason))
    }

    /// Returns the data in the next frame of a stream, or `None` at its end.
    async fn read_frame(&self, body: &mut Incoming) -> Result<Option<Bytes>, Failure> {
        // An idle daemon sends comment lines, so a timeout means that it hangs.
        let next = async { Ok(body.frame().await) };
        let Some(frame) = self.within(self.timeout, next).await? else {
            return Ok(None);
        };

        let frame = frame.map_err(|error| self.disconnected(error))?;
        Ok(Some(frame.into_data().unwrap_or_default()))
    }

    async fn read_body(&self, body: Incoming) -> Result<Bytes, Failure> {
        Ok(Limited::new(body, MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(|error| self.disconnected(error))?
            .to_bytes())
    }

    /// Runs `step`, and reports the daemon as unreachable if that takes longer than `limit`.
    async fn within<T>(
        &self,
        limit: Duration,
        step: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        timeout(limit, step).await.map_err(|_| {
            let message = format!(
                "the daemon at {} did not respond within {limit:?}",
                self.socket.display()
            );
            Failure::new(ErrorCode::DaemonUnreachable, message)
        })?
    }

    /// The failure for a connection that broke after it was established.
    fn disconnected(&self, cause: impl Display) -> Failure {
        let message = format!(
            "lost the connection to the daemon at {}: {cause}",
            self.socket.display()
        );
        Failure::new(ErrorCode::DaemonUnreachable, message)
            .with_advice("The command may have taken effect. Check `hamesh status`.")
    }

    /// Connects to the admin socket, and retries until `retry_connect_until` or while it is busy.
    async fn connect(&self) -> Result<UnixStream, Failure> {
        loop {
            let error = match connect_without_links(&self.socket).await {
                Ok(stream) => return Ok(stream),
                Err(error) => error,
            };

            // The callers limit the wait for room in the socket's backlog.
            let is_backlog_full = error.kind() == ErrorKind::WouldBlock;
            let may_be_starting = Instant::now() < self.retry_connect_until
                && error.kind() != ErrorKind::PermissionDenied;
            if !is_backlog_full && !may_be_starting {
                return Err(self.explain_connect_error(&error));
            }
            sleep(CONNECT_RETRY_INTERVAL).await;
        }
    }

    /// Describes a failed connection, with its likely cause or the next step.
    fn explain_connect_error(&self, error: &io::Error) -> Failure {
        if let Some(refusal) = self.data_dir.as_deref().and_then(DataDir::find_refusal) {
            let message = format!("the daemon cannot start: {refusal}");
            return Failure::new(ErrorCode::DaemonUnreachable, message);
        }

        let (code, hint) = if error.kind() == ErrorKind::PermissionDenied {
            (
                ErrorCode::NotPermitted,
                "Run this command as root. Members of the group hamesh have read-only access",
            )
        } else {
            (
                ErrorCode::DaemonUnreachable,
                "If it is not running, use `systemctl start hamesh` or `hamesh run`",
            )
        };
        let socket = self.socket.display();
        let message = format!("cannot connect to the daemon at {socket}: {error}. {hint}");
        Failure::new(code, message)
    }
}

/// Percent-encodes a name for use in a path or a query (RFC 3986 section 2.1).
pub fn encode(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

/// Connects to the socket at `path`, unless that is a link.
///
/// A witness owns the directory of its socket. With a link, it could direct root's command to
/// another node on its host.
async fn connect_without_links(path: &Path) -> io::Result<UnixStream> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);

    let metadata = file.metadata()?;
    if metadata.is_symlink() || metadata.nlink() > 1 {
        return Err(io::Error::other(
            "it is a link, which hamesh does not follow",
        ));
    }
    UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await
}
