//! A client that measures the availability of a TCP or HTTP service.

use super::host::Host;
use super::wait::wait_for;
use super::{lock, sys};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// Requests are concurrent, so a lost SYN does not delay the next one.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Extracts the body from a successful response.
type Parser = fn(&str) -> Option<&str>;

#[derive(Debug)]
struct Reply {
    sent: Instant,
    received: Instant,
    /// The number of requests that the client had sent when this reply arrived.
    requests_sent: u64,
    body: String,
}

/// Opens a connection every 20 ms, sends a request, and reads until the server closes the
/// connection.
#[derive(Debug)]
pub struct TcpClient {
    /// In the order of arrival.
    replies: Arc<Mutex<Vec<Reply>>>,
    worker: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl TcpClient {
    /// Starts a client on `host` for which any response that is not empty is a reply.
    ///
    /// # Errors
    /// Its thread cannot be started.
    pub fn start(host: &Host, server: SocketAddr, request: &[u8]) -> Result<Self> {
        Self::spawn(host, server, request.into(), |response| {
            (!response.is_empty()).then_some(response)
        })
    }

    /// Starts a client on `host` that sends `GET path`. Only a response with status 200 is a reply.
    ///
    /// # Errors
    /// Its thread cannot be started.
    pub fn http(host: &Host, server: SocketAddr, path: &str) -> Result<Self> {
        let request = format!("GET {path} HTTP/1.0\r\nHost: {server}\r\n\r\n");
        Self::spawn(host, server, request.as_bytes().into(), |response| {
            let (head, body) = response.split_once("\r\n\r\n")?;
            (head.split_whitespace().nth(1) == Some("200")).then_some(body)
        })
    }

    fn spawn(host: &Host, server: SocketAddr, request: Arc<[u8]>, parse: Parser) -> Result<Self> {
        let replies = Arc::new(Mutex::new(Vec::new()));
        let (stop, stopped) = oneshot::channel();
        let requests = send_requests(server, request, parse, Arc::clone(&replies));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        // A thread inherits the network namespace of its creator.
        let thread = host.netns().run(|| {
            Ok(thread::Builder::new()
                .name(format!("tcp {}", host.name()))
                .spawn(move || {
                    // Keep this thread's scheduling delays out of the measurements.
                    drop(sys::set_realtime_priority(sys::LAB_THREAD_PRIORITY));
                    runtime.spawn(requests);
                    runtime.block_on(stopped).ok();
                })?)
        })?;
        Ok(Self {
            replies,
            worker: Some((stop, thread)),
        })
    }

    /// Waits for the reply to a request that is sent after this call, and returns its trimmed body.
    ///
    /// # Errors
    /// There is none within [`super::wait::TIMEOUT`].
    pub fn wait_reply(&self) -> Result<String> {
        let since = Instant::now();
        wait_for("a reply", || self.last_body(since))
    }

    /// Like [`TcpClient::wait_reply`], but waits until the latest body is `expected`.
    ///
    /// # Errors
    /// That does not happen within [`super::wait::TIMEOUT`].
    pub fn wait_reply_from(&self, expected: &str) -> Result<()> {
        let since = Instant::now();
        wait_for(&format!("the reply {expected:?}"), || {
            let body = self.last_body(since)?;
            ensure!(body == expected, "the last reply is {body:?}");
            Ok(())
        })
    }

    fn last_body(&self, since: Instant) -> Result<String> {
        let replies = lock(&self.replies);
        Ok(replies
            .last()
            .filter(|reply| reply.sent >= since)
            .context("no request has succeeded")?
            .body
            .clone())
    }

    /// The longest time without a reply, from `since` until now.
    #[must_use]
    pub fn longest_gap(&self, since: Instant) -> Duration {
        let replies = lock(&self.replies);
        let arrivals = replies
            .iter()
            .map(|reply| reply.received)
            .filter(|received| *received >= since);
        let times = [since]
            .into_iter()
            .chain(arrivals)
            .chain([Instant::now()])
            .collect::<Vec<_>>();
        times
            .array_windows()
            .map(|[earlier, later]| *later - *earlier)
            .max()
            .unwrap_or_default()
    }

    /// The largest number of requests that were sent between two consecutive replies, for replies
    /// from `since` on.
    ///
    /// Unlike [`TcpClient::longest_gap`], this does not grow while the client itself is stalled.
    #[must_use]
    pub fn most_requests_between_replies(&self, since: Instant) -> u64 {
        let replies = lock(&self.replies);
        let pairs = replies
            .array_windows()
            .filter(|[_, later]| later.received >= since);
        pairs
            .map(|[earlier, later]| later.requests_sent - earlier.requests_sent)
            .max()
            .unwrap_or_default()
    }

    /// The number of replies with each trimmed body, to requests sent from `since` on.
    #[must_use]
    pub fn reply_counts(&self, since: Instant) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for reply in lock(&self.replies)
            .iter()
            .filter(|reply| reply.sent >= since)
        {
            *counts.entry(reply.body.clone()).or_default() += 1;
        }
        counts
    }
}

impl Drop for TcpClient {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.worker.take() {
            drop(stop);
            if thread.join().is_err() {
                eprintln!("lab: TCP client thread panicked");
            }
        }
    }
}

async fn send_requests(
    server: SocketAddr,
    request: Arc<[u8]>,
    parse: Parser,
    replies: Arc<Mutex<Vec<Reply>>>,
) {
    let mut ticks = interval(REQUEST_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let counter = Arc::new(AtomicU64::new(0));
    loop {
        ticks.tick().await;
        counter.fetch_add(1, Ordering::Relaxed);
        let counter = Arc::clone(&counter);
        let (request, replies, sent) = (Arc::clone(&request), Arc::clone(&replies), Instant::now());
        tokio::spawn(async move {
            if let Ok(Ok(response)) = timeout(REQUEST_TIMEOUT, exchange(server, &request)).await
                && let Some(body) = parse(&response)
            {
                let requests_sent = counter.load(Ordering::Relaxed);
                lock(&replies).push(Reply {
                    sent,
                    received: Instant::now(),
                    requests_sent,
                    body: body.trim().to_owned(),
                });
            }
        });
    }
}

async fn exchange(server: SocketAddr, request: &[u8]) -> Result<String> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(request).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}
