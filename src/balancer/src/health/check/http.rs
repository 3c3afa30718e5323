//! The HTTP and HTTPS check: sends one GET request, and checks the status and the body.

use super::deadline::Deadline;
use super::error::CheckError;
use super::tls;
use hamesh_config::{HttpCheck, HttpVersion};
use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper::{Request, Response, Version};
use hyper_util::rt::TokioIo;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The size of the read buffer, which must hold the whole response header.
const MAX_HEADER_LEN: usize = 128 << 10;
const MAX_HEADER_FIELDS: usize = 1000;
/// Patterns are matched against this many bytes of the body. Without a digest, reading ends there.
const MAX_MATCH_LEN: usize = 1 << 20;
/// The longest body whose digest is computed. A longer one fails the attempt.
const MAX_BODY_LEN: usize = 16 << 20;

/// Requests the configured path from `address`, over TLS if configured, and checks the response.
pub(super) async fn get(
    stream: TcpStream,
    address: SocketAddr,
    http: &HttpCheck,
    deadline: Deadline,
) -> Result<(), CheckError> {
    let Some(tls) = &http.tls else {
        return send_request(LenientStream::new(stream), address, http, deadline).await;
    };

    // Boxing keeps the large TLS state out of the futures of all other checks.
    let handshake = Box::pin(tls::connect(stream, address.ip(), tls));
    let stream = deadline.limit(handshake).await??;
    Box::pin(send_request(
        LenientStream::new(stream),
        address,
        http,
        deadline,
    ))
    .await
}

/// A stream that hides two habits of servers from hyper.
///
/// Many omit TLS's `close_notify`. Scripts behind inetd respond before the request is sent.
struct LenientStream<S> {
    stream: S,
    has_sent: bool,
}

impl<S> LenientStream<S> {
    fn new(stream: S) -> Self {
        Self {
            stream,
            has_sent: false,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The first write wakes this task.
        if !self.has_sent {
            return Poll::Pending;
        }

        match std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, buffer)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => Poll::Ready(read),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.has_sent {
            self.has_sent = true;
            cx.waker().wake_by_ref();
        }

        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Performs the request on an established connection, and checks the response.
async fn send_request(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    address: SocketAddr,
    http: &HttpCheck,
    deadline: Deadline,
) -> Result<(), CheckError> {
    let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
        .max_buf_size(MAX_HEADER_LEN)
        .max_headers(MAX_HEADER_FIELDS)
        .title_case_headers(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(http_error)?;

    let request = build_request(address, http)?;
    let response = async {
        let response = deadline.limit(sender.send_request(request)).await?;
        check_response(response.map_err(http_error)?, http, deadline).await
    };

    // The connection is polled here instead of in its own task, so it ends when the attempt is
    // cancelled. The response receives those of its errors that matter.
    tokio::pin!(response);
    tokio::select! {
        response = &mut response => response,
        _ = connection => response.await,
    }
}

fn build_request(
    address: SocketAddr,
    http: &HttpCheck,
) -> Result<Request<Empty<Bytes>>, CheckError> {
    let host = http.host.clone().unwrap_or_else(|| address.to_string());
    let request = Request::get(&http.path)
        .header(HOST, host)
        .header(USER_AGENT, "hamesh");

    let request = match http.version {
        HttpVersion::Http10 => request.version(Version::HTTP_10),
        HttpVersion::Http10Close => request
            .version(Version::HTTP_10)
            .header(CONNECTION, "close"),
        HttpVersion::Http11 => request.header(CONNECTION, "close"),
    };

    request
        .body(Empty::new())
        .map_err(|error| CheckError::skipped(format!("invalid request for {}: {error}", http.path)))
}

async fn check_response(
    response: Response<Incoming>,
    http: &HttpCheck,
    deadline: Deadline,
) -> Result<(), CheckError> {
    let code = response.status().as_u16();

    // Unread data would reset the connection, so the body of an error page is read too.
    let body = read_body(response.into_body(), http, deadline).await;
    if !http.status.iter().any(|range| range.contains(&code)) {
        return Err(CheckError::Failed(format!("HTTP status {code}")));
    }

    check_body(body?, http)
}

/// The parts of a response body that a check compares.
#[derive(Default)]
struct BodySummary {
    /// Up to [`MAX_MATCH_LEN`] bytes, if the check has a pattern.
    prefix: Vec<u8>,
    hasher: md5::Context,
    /// Whether data was still arriving at the deadline.
    is_late: bool,
}

/// Reads `body` until it ends, exceeds its limit or outlasts the deadline. Fails if it stalls.
async fn read_body(
    mut body: Incoming,
    http: &HttpCheck,
    deadline: Deadline,
) -> Result<BodySummary, CheckError> {
    let mut summary = BodySummary::default();
    let mut length = 0;
    while let Some(data) = read_data(&mut body, http, deadline).await? {
        length += data.len();
        if http.regex.is_some() || http.no_regex.is_some() {
            let wanted = data.len().min(MAX_MATCH_LEN - summary.prefix.len());
            summary.prefix.extend_from_slice(&data[..wanted]);
        }
        if http.digest.is_some() {
            summary.hasher.consume(&data);
        } else if length > MAX_MATCH_LEN {
            break;
        }

        if length > MAX_BODY_LEN {
            let limit = MAX_BODY_LEN >> 20;
            return Err(CheckError::Failed(format!("the body exceeds {limit} MiB")));
        }
        if deadline.has_passed() {
            summary.is_late = true;
            break;
        }
    }

    Ok(summary)
}

/// Returns the next bytes of `body`, or `None` at its end.
///
/// The wait can outlast the deadline, because only later data distinguishes a slow body from a
/// stalled one.
async fn read_data(
    body: &mut Incoming,
    http: &HttpCheck,
    deadline: Deadline,
) -> Result<Option<Bytes>, CheckError> {
    let limit = deadline.step_limit();
    let Ok(frame) = timeout(limit, body.frame()).await else {
        return Err(CheckError::Failed(format!(
            "the body stalled for {limit:?}"
        )));
    };

    match frame {
        None => Ok(None),
        Some(Ok(frame)) => Ok(frame.into_data().ok()),
        Some(Err(error)) => match io_error_kind(&error) {
            // The forbidden pattern may be in the missing part.
            Some(io::ErrorKind::UnexpectedEof)
                if http.no_regex.is_some() && !deadline.follows_keepalived() =>
            {
                Err(CheckError::failed("the body ends early"))
            }
            // Like keepalived, accept a body that ends early or lacks its declared chunks.
            Some(io::ErrorKind::UnexpectedEof) => Ok(None),
            Some(io::ErrorKind::InvalidInput) => match (&http.regex, &http.no_regex) {
                (None, None) => Ok(None),
                _ => Err(CheckError::failed("the body has invalid chunks")),
            },
            Some(_) | None => Err(http_error(error)),
        },
    }
}

/// Compares `body` with the configured digest and patterns.
fn check_body(body: BodySummary, http: &HttpCheck) -> Result<(), CheckError> {
    let lacks_pattern = http
        .regex
        .as_ref()
        .is_some_and(|pattern| !pattern.is_match(&body.prefix));
    if body.is_late && (lacks_pattern || http.digest.is_some() || http.no_regex.is_some()) {
        return Err(CheckError::failed("the body is incomplete at the timeout"));
    }

    if let Some(digest) = &http.digest {
        let actual = body.hasher.finalize();
        if actual.0 != *digest {
            return Err(CheckError::Failed(format!("unexpected digest {actual:x}")));
        }
    }

    if lacks_pattern {
        return Err(CheckError::failed("the body does not match"));
    }
    if let Some(pattern) = &http.no_regex
        && pattern.is_match(&body.prefix)
    {
        return Err(CheckError::failed("the body matches a forbidden pattern"));
    }

    Ok(())
}

/// Reduces an error of hyper to a short reason for the status output.
fn http_error(error: hyper::Error) -> CheckError {
    if error.is_parse() || error.is_parse_too_large() {
        return CheckError::failed("invalid HTTP response");
    }

    match io_error_kind(&error) {
        Some(kind) => CheckError::failed(kind),
        None => CheckError::failed(&error),
    }
}

fn io_error_kind(error: &hyper::Error) -> Option<io::ErrorKind> {
    let cause = std::error::Error::source(error)?;
    Some(cause.downcast_ref::<io::Error>()?.kind())
}
