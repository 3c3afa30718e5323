//! Captures VRRP advertisements with raw sockets, and gratuitous ARP with packet sockets.

use crate::routers::{LANS, Routers, lan};
use crate::statistics::percentile;
use anyhow::{Result, ensure};
use hamesh_lab::frame::{is_gratuitous, parse_arp};
use hamesh_lab::host::{Host, link_index};
use hamesh_lab::sys;
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use std::collections::BTreeMap;
use std::io::Read;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

/// Only this many virtual routers are timed. Timing all would use more CPU than the programs under
/// test.
const TIMED_ROUTERS: u8 = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Holds every announcement of a failover. A dropped one would be noticed only when it is repeated,
/// 5 s later.
const ANNOUNCEMENT_BUFFER: usize = 64 << 20;
/// Offsets in an advertisement whose IPv4 header has no options.
const VRID_OFFSET: usize = 21;
const PRIORITY_OFFSET: usize = 22;

pub struct AdvertStats {
    /// The gap between the MASTER's advertisements, in intervals: median, p99, maximum.
    pub spacing: [f64; 3],
    /// Advertisements from the BACKUP with a priority above 0.
    pub from_backup: u64,
}

impl AdvertStats {
    pub fn capture(
        master: &Host,
        backup: &Host,
        window: Duration,
        interval: Duration,
    ) -> Result<Self> {
        // Each director's advertisements are captured on the other director.
        let timed = advert_socket(backup, 0, Some(TIMED_ROUTERS))?;
        let claims = (0..LANS)
            .map(|number| advert_socket(master, number, None))
            .collect::<Result<Vec<_>>>()?;
        let end = Instant::now() + window;
        let gaps = thread::spawn(move || measure_gaps(timed, end))
            .join()
            .map_err(|_| anyhow::anyhow!("the capture thread panicked"))??;
        ensure!(!gaps.is_empty(), "the MASTER sent no advertisements");
        let in_intervals = || gaps.iter().map(|gap| gap.div_duration_f64(interval));
        let mut from_backup = 0;
        for mut socket in claims {
            let mut packet = [0; 2048];
            while let Ok(length) = socket.read(&mut packet) {
                from_backup += u64::from(length > PRIORITY_OFFSET && packet[PRIORITY_OFFSET] > 0);
            }
        }
        Ok(Self {
            spacing: [50, 99, 100].map(|percent| percentile(in_intervals(), percent)),
            from_backup,
        })
    }
}

/// Receives the advertisements on one LAN, optionally only up to a VRID.
fn advert_socket(host: &Host, number: u16, vrids: Option<u8>) -> Result<Socket> {
    host.netns().run(|| {
        let socket = Socket::new(
            Domain::IPV4,
            Type::RAW,
            Some(Protocol::from(i32::from(hamesh_vrrp::PROTOCOL))),
        )?;
        if let Some(last) = vrids {
            // Load the VRID, and drop the packet if it is above `last`.
            socket.attach_filter(&[
                SockFilter::new(0x30, 0, 0, u32::try_from(VRID_OFFSET)?),
                SockFilter::new(0x25, 0, 1, last.into()),
                SockFilter::new(0x06, 0, 0, 0),
                SockFilter::new(0x06, 0, 0, u32::MAX),
            ])?;
        }
        socket.bind_device(Some(lan(number).as_bytes()))?;
        socket.set_recv_buffer_size(1 << 20)?;
        socket.set_nonblocking(vrids.is_none())?;
        Ok(socket)
    })
}

fn measure_gaps(mut socket: Socket, end: Instant) -> Result<Vec<Duration>> {
    // Keeps this thread's scheduling delays out of the results.
    sys::set_realtime_priority(sys::LAB_THREAD_PRIORITY).ok();
    let (mut last, mut gaps) = (BTreeMap::new(), Vec::new());
    let mut packet = [0; 2048];
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(gaps);
        }
        socket.set_read_timeout(Some(left))?;
        let Ok(length) = socket.read(&mut packet) else {
            continue;
        };
        let now = Instant::now();
        if length > PRIORITY_OFFSET
            && let Some(before) = last.insert(packet[VRID_OFFSET], now)
        {
            gaps.push(now - before);
        }
    }
}

#[derive(Default)]
struct Ownership {
    /// Which director announced an address last.
    owner: BTreeMap<Ipv4Addr, usize>,
    /// When each director first announced each address, since the start or reset.
    first_announced: BTreeMap<(usize, Ipv4Addr), Instant>,
    last: Option<Instant>,
    changes: u64,
}

/// Tracks the owner of each address by its gratuitous ARP.
pub struct OwnerTracker {
    started: Mutex<Instant>,
    ownership: Arc<Mutex<Ownership>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl OwnerTracker {
    pub fn watch(hosts: [&Host; 2]) -> Result<Self> {
        let (ownership, stop) = (
            Arc::new(Mutex::new(Ownership::default())),
            Arc::new(AtomicBool::new(false)),
        );
        let mut threads = Vec::new();
        for (at, host) in hosts.into_iter().enumerate() {
            for number in 0..LANS {
                let index = host
                    .netns()
                    .netlink(|handle| async move { link_index(&handle, &lan(number)).await })?;
                let socket = host.netns().run(|| Ok(sys::packet_socket(index)?))?;
                // Accept only ARP, because there are up to 100,000 advertisements per second.
                socket.attach_filter(&[
                    SockFilter::new(0x28, 0, 0, 12),
                    SockFilter::new(0x15, 1, 0, 0x0806),
                    SockFilter::new(0x06, 0, 0, 0),
                    SockFilter::new(0x06, 0, 0, u32::MAX),
                ])?;
                // Without the privilege to exceed `rmem_max`, the buffer may be too small.
                setsockopt(&socket, RcvBufForce, &ANNOUNCEMENT_BUFFER)
                    .or_else(|_| socket.set_recv_buffer_size(ANNOUNCEMENT_BUFFER))?;
                socket.set_nonblocking(false)?;
                socket.set_read_timeout(Some(POLL_INTERVAL))?;
                let (ownership, stop) = (ownership.clone(), stop.clone());
                threads.push(thread::spawn(move || {
                    record_announcements(socket, 1 - at, &ownership, &stop);
                }));
            }
        }
        Ok(Self {
            started: Mutex::new(Instant::now()),
            ownership,
            stop,
            threads,
        })
    }

    /// Restarts the clock and the count of changes.
    pub fn reset(&self) {
        let mut ownership = lock(&self.ownership);
        (ownership.changes, ownership.last) = (0, None);
        ownership.first_announced.clear();
        *lock(&self.started) = Instant::now();
    }

    /// Waits until `director` owns every address. Returns the time from the start or reset to the
    /// last change, or `None` after `timeout`.
    pub fn wait_owns_all(
        &self,
        director: usize,
        routers: Routers,
        timeout: Duration,
    ) -> Option<Duration> {
        let started = *lock(&self.started);
        loop {
            let owned = lock(&self.ownership)
                .owner
                .values()
                .filter(|owner| **owner == director)
                .count();
            if owned >= routers.addresses() {
                return Some(
                    lock(&self.ownership)
                        .last
                        .unwrap_or(started)
                        .saturating_duration_since(started),
                );
            }
            if started.elapsed() > timeout {
                return None;
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// The number of owner changes of virtual routers.
    pub fn changes(&self) -> u64 {
        lock(&self.ownership).changes
    }

    /// The time from the first address that `director` announced to the last new one.
    ///
    /// Each director has its own observer threads, so a late announcement of the previous owner can
    /// be read after those of the next. The time of the last change would then be that of a
    /// repetition, 5 s later.
    pub fn takeover_span(&self, director: usize) -> Option<Duration> {
        let ownership = lock(&self.ownership);
        let times = || {
            ownership
                .first_announced
                .iter()
                .filter(|((by, _), _)| *by == director)
                .map(|(_, time)| *time)
        };
        Some(times().max()? - times().min()?)
    }
}

impl Drop for OwnerTracker {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().ok();
        }
    }
}

fn record_announcements(
    mut socket: Socket,
    director: usize,
    ownership: &Mutex<Ownership>,
    stop: &AtomicBool,
) {
    let mut frame = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        let Ok(length) = socket.read(&mut frame) else {
            continue;
        };
        let Some(arp) = parse_arp(&frame[..length]).filter(is_gratuitous) else {
            continue;
        };
        let vip = arp.sender_ipv4_addr();
        let mut ownership = lock(ownership);
        let now = Instant::now();
        ownership
            .first_announced
            .entry((director, vip))
            .or_insert(now);
        let before = ownership.owner.insert(vip, director);
        if before == Some(director) {
            continue;
        }
        ownership.last = Some(now);
        // Count only the first address of each virtual router.
        ownership.changes += u64::from(vip.octets()[2] == 1);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
