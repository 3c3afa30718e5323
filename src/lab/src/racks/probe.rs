//! A UDP client with many flows that records the result of every request.

use crate::client::{ECHO_PORT, Worker, bind_udp};
use crate::host::Host;
use crate::lock;
use crate::wait::wait_for;
use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// If the probe stalls for longer than this, the VIP may have left a director and returned
/// unnoticed.
const MAX_STALL: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Request {
    sent: Instant,
    reply: Option<Reply>,
}

#[derive(Debug)]
struct Reply {
    received: Instant,
    server: String,
}

/// Sends a request to an [`EchoServer`](crate::client::EchoServer) at a fixed interval, from each
/// of its source ports in turn.
#[derive(Debug)]
pub struct Probe {
    /// Indexed by sequence number.
    requests: Arc<Mutex<Vec<Request>>>,
    vip: IpAddr,
    flows: usize,
    interval: Duration,
    #[expect(dead_code, reason = "held for its drop")]
    worker: Worker,
}

impl Probe {
    /// Sends a request from `host` to the echo server at `vip` every `interval`.
    ///
    /// # Errors
    /// A socket cannot be created.
    pub fn start(host: &Host, vip: IpAddr, flows: usize, interval: Duration) -> Result<Self> {
        let sockets: Vec<UdpSocket> = (0..flows)
            .map(|_| bind_udp(host, vip, 0))
            .collect::<Result<_>>()?;
        sockets
            .iter()
            .try_for_each(|socket| socket.set_nonblocking(true))?;
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (shared, mut sequence) = (Arc::clone(&requests), 0_usize);
        let worker = Worker::repeat(host, move || {
            let sent = Instant::now();
            lock(&shared).push(Request { sent, reply: None });
            // A request that cannot be sent counts as lost.
            drop(sockets[sequence % flows].send_to(&sequence.to_ne_bytes(), (vip, ECHO_PORT)));
            sequence += 1;
            receive_replies(&sockets, sent + interval, &shared);
        })?;
        Ok(Self {
            requests,
            vip,
            flows,
            interval,
            worker,
        })
    }

    /// Waits until every flow is answered after `since`, and exactly `directors` answer them.
    ///
    /// # Errors
    /// That does not happen within [`crate::wait::TIMEOUT`].
    pub fn wait_served_by(&self, directors: &[&str], since: Instant) -> Result<()> {
        let expected: BTreeSet<String> = directors.iter().map(|&name| name.to_owned()).collect();
        wait_for(&format!("{directors:?} to serve {}", self.vip), || {
            let servers = self.current_servers(since).context("requests are lost")?;
            ensure!(servers == expected, "the servers are {servers:?}");
            Ok(())
        })
    }

    /// The hosts that replied to requests sent from `since` on.
    #[must_use]
    pub fn servers(&self, since: Instant) -> BTreeSet<String> {
        let requests = lock(&self.requests);
        sent_since(&requests, since)
            .iter()
            .filter_map(|request| Some(request.reply.as_ref()?.server.clone()))
            .collect()
    }

    /// The hosts that replied to the latest request of each flow. Returns `None` if one of these
    /// requests was lost or was sent before `since`.
    #[must_use]
    pub fn current_servers(&self, since: Instant) -> Option<BTreeSet<String>> {
        let requests = lock(&self.requests);
        // The last request may be in flight.
        let (_, completed) = sent_since(&requests, since).split_last()?;
        let round = &completed[completed.len().checked_sub(self.flows)?..];
        round
            .iter()
            .map(|request| Some(request.reply.as_ref()?.server.clone()))
            .collect()
    }

    /// The time from the first to the last lost request in `period`, or zero. Requests in flight
    /// count as lost.
    #[must_use]
    pub fn outage(&self, period: &Range<Instant>) -> Duration {
        let requests = lock(&self.requests);
        let mut lost = requests
            .iter()
            .filter(|request| period.contains(&request.sent) && request.reply.is_none());
        lost.next().map_or(Duration::ZERO, |first| {
            lost.next_back().unwrap_or(first).sent - first.sent + self.interval
        })
    }

    /// The time from the start of `period` to the end of its [outage](Self::outage), or zero if
    /// there is none.
    #[must_use]
    pub fn recovery_time(&self, period: &Range<Instant>) -> Duration {
        let requests = lock(&self.requests);
        let last_lost = requests
            .iter()
            .rfind(|request| period.contains(&request.sent) && request.reply.is_none());
        last_lost.map_or(Duration::ZERO, |last| {
            last.sent - period.start + self.interval
        })
    }

    /// The periods in which every request was answered. Each lasts from the first reply to the last
    /// request, so that scheduling delays can only shorten it.
    #[must_use]
    pub fn served_periods(&self) -> Vec<Range<Instant>> {
        let requests = lock(&self.requests);
        let runs = requests
            .chunk_by(|a, b| a.reply.is_some() && b.reply.is_some() && b.sent - a.sent < MAX_STALL);
        runs.filter_map(|run| Some(run.first()?.reply.as_ref()?.received..run.last()?.sent))
            .filter(|period| !period.is_empty())
            .collect()
    }
}

fn sent_since(requests: &[Request], since: Instant) -> &[Request] {
    &requests[requests.partition_point(|request| request.sent < since)..]
}

fn receive_replies(sockets: &[UdpSocket], until: Instant, requests: &Mutex<Vec<Request>>) {
    let mut descriptors: Vec<PollFd<'_>> = sockets
        .iter()
        .map(|socket| PollFd::new(socket, PollFlags::IN))
        .collect();
    let mut payload = [0; 64];
    while let Some(left) = until.checked_duration_since(Instant::now())
        && let Ok(timeout) = Timespec::try_from(left)
        && poll(&mut descriptors, Some(&timeout)).is_ok()
    {
        for (socket, descriptor) in sockets.iter().zip(&descriptors) {
            if !descriptor.revents().is_empty()
                && let Ok(length) = socket.recv(&mut payload)
                && let Some((sequence, name)) = payload[..length].split_first_chunk()
                && let Some(request) = lock(requests).get_mut(usize::from_ne_bytes(*sequence))
            {
                let server = String::from_utf8_lossy(name).into_owned();
                request.reply = Some(Reply {
                    received: Instant::now(),
                    server,
                });
            }
        }
    }
}
