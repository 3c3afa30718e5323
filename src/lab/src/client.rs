//! A UDP echo server, and a client that measures outages of the VIP through its kernel's neighbour
//! cache.

use super::host::Host;
use super::lateness::Lateness;
use super::{lock, sys};
use anyhow::{Context, Result};
use nix::cmsg_space;
use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recv, recvmsg, sendmsg,
    setsockopt, sockopt,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Socket, Type};
use std::collections::BTreeMap;
use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

pub(crate) const ECHO_PORT: u16 = 7777;

/// A reply that lags by more than this many requests does not end an outage.
const MAX_REPLY_AGE: u64 = 50;

/// Limits the delay before the server thread notices a request to stop.
const READ_TIMEOUT: Duration = Duration::from_millis(100);

/// A real-time thread that is stopped and joined on drop.
#[derive(Debug)]
pub(crate) struct Worker {
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Calls `step` repeatedly with a socket from [`bind_udp`].
    fn start(
        host: &Host,
        vip: IpAddr,
        port: u16,
        mut step: impl FnMut(&UdpSocket) + Send + 'static,
    ) -> Result<Self> {
        let socket = bind_udp(host, vip, port)?;
        Self::repeat(host, move || step(&socket))
    }

    /// Calls `step` repeatedly.
    pub(crate) fn repeat(host: &Host, mut step: impl FnMut() + Send + 'static) -> Result<Self> {
        let stopping = Arc::new(AtomicBool::new(false));
        let stop_requested = Arc::clone(&stopping);
        let thread = thread::Builder::new()
            .name(format!("traffic {}", host.name()))
            .spawn(move || {
                // Keep this thread's scheduling delays out of the measurements.
                drop(sys::set_realtime_priority(sys::LAB_THREAD_PRIORITY));
                while !stop_requested.load(Ordering::Relaxed) {
                    step();
                }
            })?;
        Ok(Self {
            stopping,
            thread: Some(thread),
        })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            eprintln!("lab: client or echo server thread panicked");
        }
    }
}

/// Binds a socket of the VIP's address family. It stays in the host's network namespace, whichever
/// thread uses it.
pub(crate) fn bind_udp(host: &Host, vip: IpAddr, port: u16) -> Result<UdpSocket> {
    host.netns().run(|| bind_udp_locally(vip, port))
}

fn bind_udp_locally(vip: IpAddr, port: u16) -> Result<UdpSocket> {
    let any = match vip {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let address = SocketAddr::new(any, port);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if vip.is_ipv6() {
        socket.set_only_v6(true).context("IPV6_V6ONLY")?;
    }
    socket
        .bind(&address.into())
        .context("binding a UDP socket")?;
    let socket = UdpSocket::from(socket);
    match vip {
        IpAddr::V4(_) => {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true).context("IP_PKTINFO")?;
        }
        IpAddr::V6(_) => {
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true).context("IPV6_PKTINFO")?;
        }
    }
    Ok(socket)
}

/// Replies to each datagram with its payload and the host's name, from the address that the
/// datagram was sent to.
#[derive(Debug)]
pub struct EchoServer(#[expect(dead_code, reason = "held for its drop")] Worker);

impl EchoServer {
    /// Listens on all of the host's addresses in the VIP's family.
    ///
    /// # Errors
    /// The socket cannot be bound.
    pub fn start(host: &Host, vip: IpAddr) -> Result<Self> {
        let name = host.name().to_owned();
        let mut timeout_set = false;
        let worker = Worker::start(host, vip, ECHO_PORT, move |socket| {
            if !timeout_set {
                timeout_set = socket.set_read_timeout(Some(READ_TIMEOUT)).is_ok();
            }
            // After an error the client counts the request as unanswered.
            echo(socket, &name).ok();
        })?;
        Ok(Self(worker))
    }
}

/// Acts as an [`EchoServer`] in the namespace of this thread. Returns only if it cannot listen.
pub(crate) fn run_echo_server(name: &str, vip: IpAddr) -> Result<()> {
    let socket = bind_udp_locally(vip, ECHO_PORT)?;
    loop {
        echo(&socket, name).ok();
    }
}

fn echo(socket: &UdpSocket, name: &str) -> nix::Result<()> {
    let mut payload = [0; 64];
    let mut control = cmsg_space!(in6_pktinfo);
    let (from, length, messages) = {
        let mut parts = [IoSliceMut::new(&mut payload)];
        let received = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::empty(),
        )?;
        (
            received.address,
            received.bytes,
            received.cmsgs()?.collect::<Vec<_>>(),
        )
    };
    let parts = [
        IoSlice::new(&payload[..length]),
        IoSlice::new(name.as_bytes()),
    ];
    let reply = |control: ControlMessage<'_>| {
        sendmsg(
            socket.as_raw_fd(),
            &parts,
            &[control],
            MsgFlags::empty(),
            from.as_ref(),
        )
        .map(drop)
    };
    for message in messages {
        // Set only the source address, and let routing choose the interface.
        if let ControlMessageOwned::Ipv4PacketInfo(info) = message {
            let source = in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: info.ipi_addr,
                ..info
            };
            return reply(ControlMessage::Ipv4PacketInfo(&source));
        } else if let ControlMessageOwned::Ipv6PacketInfo(info) = message {
            let source = in6_pktinfo {
                ipi6_ifindex: 0,
                ..info
            };
            return reply(ControlMessage::Ipv6PacketInfo(&source));
        }
    }
    Ok(())
}

#[derive(Debug)]
struct History {
    last_reply_at: Instant,
    last_server: String,
    outages: Vec<(Instant, Instant)>,
    /// The send times of unanswered requests, by sequence number.
    unanswered: BTreeMap<u64, Instant>,
    reply_counts: BTreeMap<String, u64>,
    lateness: Lateness,
}

/// Sends requests to the VIP at a fixed interval and records the replies.
#[derive(Debug)]
pub struct Client {
    host: Host,
    interval: Duration,
    history: Arc<Mutex<History>>,
    #[expect(dead_code, reason = "held for its drop")]
    worker: Worker,
}

/// Gaps up to this many request intervals occur on a busy machine, and are not counted as outages.
const MIN_OUTAGE_INTERVALS: u32 = 10;

impl Client {
    /// Starts a client that sends one request per `interval`.
    ///
    /// # Errors
    /// The socket cannot be bound.
    pub fn start(host: &Host, vip: IpAddr, interval: Duration) -> Result<Self> {
        let now = Instant::now();
        let history = History {
            last_reply_at: now,
            last_server: String::new(),
            outages: Vec::new(),
            unanswered: BTreeMap::new(),
            reply_counts: BTreeMap::new(),
            lateness: Lateness::default(),
        };
        let history = Arc::new(Mutex::new(history));
        let shared = Arc::clone(&history);
        let (mut sequence, mut next) = (0_u64, now);
        let target = SocketAddr::from((vip, ECHO_PORT));
        let worker = Worker::start(host, vip, 0, move |socket| {
            sequence += 1;
            lock(&shared).unanswered.insert(sequence, Instant::now());
            // A request that cannot be sent counts as unanswered.
            drop(socket.send_to(&sequence.to_be_bytes(), target));
            lock(&shared)
                .lateness
                .record(next, Instant::now(), interval);
            next = (next + interval).max(Instant::now());
            receive_replies(
                socket,
                next,
                sequence,
                interval * MIN_OUTAGE_INTERVALS,
                &shared,
            );
        })?;
        Ok(Self {
            host: host.clone(),
            interval,
            history,
            worker,
        })
    }

    /// The name of the client's host.
    #[must_use]
    pub fn name(&self) -> &str {
        self.host.name()
    }

    /// The client's host.
    #[must_use]
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The start and end of each period without replies, clipped to `[from, to]`.
    #[must_use]
    pub fn outages(&self, from: Instant, to: Instant) -> Vec<(Instant, Instant)> {
        let history = lock(&self.history);
        let ongoing = (history.last_reply_at, to.max(history.last_reply_at));
        let all = history.outages.iter().chain(std::iter::once(&ongoing));
        let inside = all.map(|(start, end)| ((*start).max(from), (*end).min(to)));
        inside
            .filter(|(start, end)| {
                end.saturating_duration_since(*start) > self.interval * MIN_OUTAGE_INTERVALS
            })
            .collect()
    }

    /// The longest of the [`Client::outages`].
    #[must_use]
    pub fn longest_outage(&self, from: Instant, to: Instant) -> Duration {
        self.outages(from, to)
            .into_iter()
            .map(|(start, end)| end - start)
            .max()
            .unwrap_or_default()
    }

    /// The client's longest scheduling delay in `[from, to]`.
    #[must_use]
    pub fn lateness(&self, from: Instant, to: Instant) -> Duration {
        lock(&self.history).lateness.max_between(from, to)
    }

    /// The arrival time of the last reply, and the name of the host that sent it.
    #[must_use]
    pub fn last_reply(&self) -> (Instant, String) {
        let history = lock(&self.history);
        (history.last_reply_at, history.last_server.clone())
    }

    /// The send times of the requests in `[from, to]` that are still unanswered, including those in
    /// flight.
    #[must_use]
    pub fn unanswered(&self, from: Instant, to: Instant) -> Vec<Instant> {
        lock(&self.history)
            .unanswered
            .values()
            .copied()
            .filter(|sent| (from..=to).contains(sent))
            .collect()
    }

    /// The number of replies from each host.
    #[must_use]
    pub fn reply_counts(&self) -> BTreeMap<String, u64> {
        lock(&self.history).reply_counts.clone()
    }
}

/// Receives replies until `until`. Old requests that waited for neighbour resolution do not end an
/// outage.
fn receive_replies(
    socket: &UdpSocket,
    until: Instant,
    sequence: u64,
    min_outage: Duration,
    shared: &Mutex<History>,
) {
    let mut payload = [0; 64];
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let Ok(wait) = Timespec::try_from(left) else {
            return;
        };
        // A socket read timeout is too coarse, because it is rounded up to whole jiffies.
        if left.is_zero() || poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&wait)).is_err() {
            return;
        }
        let Ok(length) = recv(socket.as_raw_fd(), &mut payload, MsgFlags::MSG_DONTWAIT) else {
            continue;
        };
        let Some((number, name)) = payload[..length].split_first_chunk::<8>() else {
            continue;
        };
        let number = u64::from_be_bytes(*number);
        let now = Instant::now();
        let name = String::from_utf8_lossy(name);
        let mut history = lock(shared);
        history.unanswered.remove(&number);
        if sequence.saturating_sub(number) > MAX_REPLY_AGE {
            continue;
        }
        if now.saturating_duration_since(history.last_reply_at) > min_outage {
            let outage = (history.last_reply_at, now);
            history.outages.push(outage);
        }
        history.last_reply_at = now;
        if history.last_server != name {
            history.last_server = name.clone().into_owned();
        }
        *history.reply_counts.entry(name.into_owned()).or_default() += 1;
    }
}
