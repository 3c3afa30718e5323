//! A user-space Ethernet switch that injects faults and counts the affected frames.
//!
//! Each port is a veth pair with one end in a host and a packet socket on the other. TAP devices
//! are avoided because unprivileged users often cannot open `/dev/net/tun`. One thread learns
//! addresses, applies faults and forwards.

use super::frame::{self, FrameFilter, Mac};
use super::host::{Host, Netns, link_index};
use super::neighbours::{NeighbourFeatures, Neighbours, Reaction, SentPacket};
use super::pcap::Capture;
use super::{lock, sys};
use anyhow::{Context, Result};
use rtnetlink::{LinkUnspec, LinkVeth};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::Socket;
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const ETHER_TYPE_OFFSET: usize = 12;

pub use super::frame::Port;

/// A monitor inside the switch. Frames that it receives and sends bypass all faults.
pub trait Tap: Send {
    /// Called when `host` is attached to a new port.
    fn port_added(&mut self, port: Port, host: &str);
    /// Called for every frame that a host sends. Returns true to consume the frame instead of
    /// forwarding it.
    fn handle_frame(&mut self, now: Instant, from: Port, frame: &[u8]) -> bool;
    /// The time at which [`Tap::tick`] is due.
    fn next_tick(&self) -> Instant;
    /// Returns a frame to send to every port.
    fn tick(&mut self, now: Instant) -> Option<Vec<u8>>;
}

/// An impairment of the traffic between some ports. Dropping it ends the fault.
#[derive(Debug)]
pub struct Fault {
    shared: Arc<Shared>,
    rule: Arc<Rule>,
}

impl Fault {
    /// The number of frames affected so far. Tests use it to verify that the fault took effect.
    #[must_use]
    pub fn affected_frames(&self) -> u64 {
        self.rule.affected.load(Ordering::Relaxed)
    }
}

/// The effect of a fault. Probabilities are per 1,000 frames.
#[derive(Clone, Copy, Debug)]
pub enum Impairment {
    /// Drops frames with this probability.
    Loss(u16),
    /// Silently drops frames longer than this many bytes, including the Ethernet header.
    MaxFrameSize(usize),
    /// Duplicates frames with this probability.
    Duplicate(u16),
    /// Flips one bit after the MAC addresses with this probability.
    Corrupt(u16),
    /// Delays each frame by a random time between these bounds, which also reorders frames.
    Delay(Duration, Duration),
    /// Passes one frame in each period of this length, and drops the others.
    Police(Duration),
    /// Limits the rate, with a queue that drops its tail.
    Throttle {
        /// In bytes per second.
        rate: u32,
        /// Frames that would wait longer are dropped.
        max_delay: Duration,
    },
}

impl Drop for Fault {
    fn drop(&mut self) {
        lock(&self.shared.state)
            .rules
            .retain(|rule| !Arc::ptr_eq(rule, &self.rule));
    }
}

#[derive(Debug)]
struct Rule {
    /// Pairs of ingress and egress port.
    paths: Vec<(Port, Port)>,
    filter: FrameFilter,
    impairment: Impairment,
    affected: AtomicU64,
    /// The time at which a throttled link has sent all queued frames.
    busy_until: Mutex<Instant>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    stopping: AtomicBool,
}

#[derive(Debug)]
struct State {
    ports: Vec<PortState>,
    rules: Vec<Arc<Rule>>,
    mac_table: HashMap<Mac, Port>,
    neighbours: Neighbours,
    rng: fastrand::Rng,
    capture: Option<Capture>,
}

#[derive(Clone, Debug)]
struct PortState {
    socket: Arc<Socket>,
    host: String,
    plugged: bool,
}

/// A learning switch. Dropping it stops its thread.
#[derive(Debug)]
pub struct Switch {
    shared: Arc<Shared>,
    /// Locked while a port is added.
    netns: Mutex<Netns>,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    /// Creates a switch without ports. `seed` determines which frames random faults affect.
    ///
    /// # Errors
    /// The network namespace cannot be created.
    pub fn new(name: &str, seed: u64, tap: Option<Box<dyn Tap>>) -> Result<Self> {
        let state = State {
            ports: Vec::new(),
            rules: Vec::new(),
            mac_table: HashMap::new(),
            neighbours: Neighbours::default(),
            rng: fastrand::Rng::with_seed(seed),
            capture: None,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            stopping: AtomicBool::new(false),
        });
        let forwarder = Forwarder {
            shared: Arc::clone(&shared),
            tap,
            sockets: Vec::new(),
            delayed: DelayQueue::default(),
        };
        let thread = thread::Builder::new()
            .name(format!("switch {name}"))
            .spawn(move || forwarder.run())?;
        Ok(Self {
            shared,
            netns: Mutex::new(Netns::new()?),
            thread: Some(thread),
        })
    }

    /// Creates `interface` in `host` and connects it to a new port. The interface is down and has
    /// no IP address.
    ///
    /// # Errors
    /// The veth pair or the packet socket cannot be set up.
    pub fn attach(&self, host: &Host, interface: &str, mac: Mac) -> Result<Port> {
        let netns = lock(&self.netns);
        let number = lock(&self.shared.state).ports.len();
        let (near, far) = (format!("p{number}"), format!("h{number}"));
        let target = host.netns().as_raw_fd();
        let index = netns.netlink(|handle| {
            let (near, far) = (&near, &far);
            async move {
                handle
                    .link()
                    .add(LinkVeth::new(near, far).build())
                    .execute()
                    .await
                    .context("creating a veth pair")?;
                let moved = LinkUnspec::new_with_ifindex(link_index(&handle, far).await?)
                    .name(interface)
                    .address(mac.to_vec())
                    .setns_by_fd(target);
                handle
                    .link()
                    .change(moved.build())
                    .execute()
                    .await
                    .context("moving the interface into the host")?;
                link_index(&handle, near).await
            }
        })?;
        host.netns()
            .run(|| sys::disable_offloads(interface).context("disabling offloads"))?;
        let socket = netns.run(|| {
            // Keep the port from sending IPv6 packets of its own. The file is missing on kernels
            // without IPv6.
            let disabled = fs::write(format!("/proc/sys/net/ipv6/conf/{near}/disable_ipv6"), "1");
            if let Err(error) = disabled
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error).context("disabling IPv6 on a port");
            }
            sys::packet_socket(index).context("opening a packet socket")
        })?;
        socket
            .set_recv_buffer_size(4 << 20)
            .context("enlarging the receive buffer")?;
        netns.netlink(|handle| async move {
            handle
                .link()
                .change(LinkUnspec::new_with_ifindex(index).up().build())
                .execute()
                .await?;
            Ok(())
        })?;
        let port = PortState {
            socket: Arc::new(socket),
            host: host.name().to_owned(),
            plugged: true,
        };
        lock(&self.shared.state).ports.push(port);
        Ok(Port(number))
    }

    /// Connects or disconnects a port. A disconnected port keeps its carrier but passes nothing,
    /// even for the tap.
    pub fn set_plugged(&self, port: Port, plugged: bool) {
        if let Some(state) = lock(&self.shared.state).ports.get_mut(port.0) {
            state.plugged = plugged;
        }
    }

    /// Switches the carrier of a port on or off, as a cable would.
    ///
    /// # Errors
    /// A netlink request fails.
    pub fn set_carrier(&self, port: Port, carrier: bool) -> Result<()> {
        lock(&self.netns).netlink(|handle| async move {
            let link =
                LinkUnspec::new_with_ifindex(link_index(&handle, &format!("p{}", port.0)).await?);
            handle
                .link()
                .change(if carrier { link.up() } else { link.down() }.build())
                .execute()
                .await?;
            Ok(())
        })
    }

    /// Drops matching frames sent from `from` to `to`. The reverse direction is unaffected.
    #[must_use]
    pub fn cut_one_way(&self, from: &[Port], to: &[Port], filter: FrameFilter) -> Fault {
        self.impair(from, to, filter, Impairment::Loss(1000))
    }

    /// Drops matching frames between `left` and `right`, in both directions.
    #[must_use]
    pub fn cut(&self, left: &[Port], right: &[Port], filter: FrameFilter) -> Fault {
        self.rule(
            paths(left, right).chain(paths(right, left)).collect(),
            filter,
            Impairment::Loss(1000),
        )
    }

    /// Drops `permille` of 1,000 frames between any two of `ports`, at random.
    #[must_use]
    pub fn lossy(&self, ports: &[Port], permille: u16) -> Fault {
        self.impair(ports, ports, FrameFilter::Any, Impairment::Loss(permille))
    }

    /// Impairs matching frames sent from `from` to `to`. The reverse direction is unaffected.
    #[must_use]
    pub fn impair(
        &self,
        from: &[Port],
        to: &[Port],
        filter: FrameFilter,
        impairment: Impairment,
    ) -> Fault {
        self.rule(paths(from, to).collect(), filter, impairment)
    }

    /// Sets how the switch interferes with ARP and neighbour discovery.
    pub fn set_neighbour_features(&self, features: NeighbourFeatures) {
        lock(&self.shared.state).neighbours.features = features;
    }

    /// The ARP and NDP packets that the host at `port` has sent since `start`, except its replies
    /// to the tap.
    #[must_use]
    pub fn neighbour_packets(&self, port: Port, start: Instant) -> Vec<SentPacket> {
        let state = lock(&self.shared.state);
        let sent = state.neighbours.sent.get(&port).into_iter().flatten();
        sent.filter(|sent| sent.time >= start).copied().collect()
    }

    /// Clears the learned addresses, as a spanning tree topology change does.
    pub fn flush_mac_table(&self) {
        lock(&self.shared.state).mac_table.clear();
    }

    /// Starts writing frames that match any of `filters` to a pcap file.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn start_capture(&self, path: &Path, filters: &[FrameFilter]) -> Result<()> {
        let capture = Capture::create(path, filters).with_context(|| path.display().to_string())?;
        lock(&self.shared.state).capture = Some(capture);
        Ok(())
    }

    /// Stops the capture and flushes its file.
    ///
    /// # Errors
    /// No capture was started, or a write failed.
    pub fn finish_capture(&self) -> Result<()> {
        let capture = lock(&self.shared.state)
            .capture
            .take()
            .context("the capture was not started or has failed")?;
        Ok(capture.finish()?)
    }

    fn rule(&self, paths: Vec<(Port, Port)>, filter: FrameFilter, impairment: Impairment) -> Fault {
        let rule = Rule {
            paths,
            filter,
            impairment,
            affected: AtomicU64::new(0),
            busy_until: Mutex::new(Instant::now()),
        };
        let rule = Arc::new(rule);
        lock(&self.shared.state).rules.push(Arc::clone(&rule));
        Fault {
            shared: Arc::clone(&self.shared),
            rule,
        }
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            eprintln!("lab: switch thread panicked");
        }
    }
}

fn paths<'a>(from: &'a [Port], to: &'a [Port]) -> impl Iterator<Item = (Port, Port)> + 'a {
    from.iter()
        .flat_map(move |&a| to.iter().filter(move |&&b| a != b).map(move |&b| (a, b)))
}

/// The state of the forwarding thread.
struct Forwarder {
    shared: Arc<Shared>,
    tap: Option<Box<dyn Tap>>,
    sockets: Vec<Arc<Socket>>,
    delayed: DelayQueue,
}

impl Forwarder {
    /// Limits the delay before the thread notices a new port or a request to stop.
    const MAX_POLL_TIMEOUT: Duration = Duration::from_millis(20);

    fn run(mut self) {
        // Without the privilege, continue at normal priority. The observer records any resulting
        // lateness.
        drop(sys::set_realtime_priority(sys::LAB_THREAD_PRIORITY));
        let mut buffer = vec![0; 65_536];
        while !self.shared.stopping.load(Ordering::Relaxed) {
            self.add_new_ports();
            let ready = self.wait();
            for number in ready {
                self.drain(number, &mut buffer);
            }
            self.send_delayed();
            self.run_tap();
        }
    }

    fn send_delayed(&mut self) {
        let now = Instant::now();
        while let Some((to, frame)) = self.delayed.pop_due(now) {
            if let Some(port) = lock(&self.shared.state).ports.get(to.0) {
                port.send(&frame);
            }
        }
    }

    fn add_new_ports(&mut self) {
        let state = lock(&self.shared.state);
        for (number, port) in state.ports.iter().enumerate().skip(self.sockets.len()) {
            self.sockets.push(Arc::clone(&port.socket));
            if let Some(tap) = &mut self.tap {
                tap.port_added(Port(number), &port.host);
            }
        }
    }

    fn wait(&self) -> Vec<usize> {
        let now = Instant::now();
        let until = [
            self.tap.as_ref().map(|tap| tap.next_tick()),
            self.delayed.next_deadline(),
        ];
        let until = until
            .into_iter()
            .flatten()
            .map(|at| at.saturating_duration_since(now));
        let timeout = until.fold(Self::MAX_POLL_TIMEOUT, Duration::min);
        let timeout = Timespec {
            tv_sec: 0,
            tv_nsec: i64::from(timeout.subsec_nanos()),
        };
        let mut polled: Vec<PollFd<'_>> = self
            .sockets
            .iter()
            .map(|socket| PollFd::new(&**socket, PollFlags::IN))
            .collect();
        if poll(&mut polled, Some(&timeout)).is_err() {
            return Vec::new(); // EINTR: the next iteration polls again
        }
        let ready = polled
            .iter()
            .enumerate()
            .filter(|(_, fd)| !fd.revents().is_empty());
        ready.map(|(number, _)| number).collect()
    }

    /// Frames read from one port before the other ports and the tap are served.
    const RECEIVE_BATCH: usize = 64;

    fn drain(&mut self, number: usize, buffer: &mut [u8]) {
        let Some(socket) = self.sockets.get(number).map(Arc::clone) else {
            return;
        };
        for _ in 0..Self::RECEIVE_BATCH {
            // EAGAIN means that the port is drained, ENETDOWN that the host is gone.
            let Ok(length) =
                rustix::net::recv(&*socket, &mut *buffer, rustix::net::RecvFlags::empty())
            else {
                return;
            };
            if let Some(frame) = buffer.get(..length.0) {
                self.forward(Port(number), frame);
            }
        }
    }

    fn forward(&mut self, from: Port, frame: &[u8]) {
        let now = Instant::now();
        let mut state = lock(&self.shared.state);
        if !state.ports.get(from.0).is_some_and(|port| port.plugged) {
            return;
        }
        if self
            .tap
            .as_mut()
            .is_some_and(|tap| tap.handle_frame(now, from, frame))
        {
            return;
        }
        // Discard an incomplete capture, so that `finish_capture` fails.
        if state
            .capture
            .as_mut()
            .is_some_and(|capture| capture.record(frame).is_err())
        {
            state.capture = None;
        }
        let (Some(source), Some(destination)) = (frame::source(frame), frame::destination(frame))
        else {
            return;
        };
        state.mac_table.insert(source, from);

        match state.neighbours.inspect(now, from, frame) {
            Reaction::Forward => {}
            Reaction::ReplyLater(at, reply) => self.delayed.push(at, from, reply),
            Reaction::Reply(reply) => return state.ports[from.0].send(&reply),
            Reaction::DisconnectPort => {
                state.ports[from.0].plugged = false;
                return;
            }
        }

        let known = state.mac_table.get(&destination).copied();
        for number in 0..state.ports.len() {
            let to = Port(number);
            if to == from || known.is_some_and(|port| port != to) {
                continue;
            }
            for (at, frame) in state.apply_rules(now, from, to, frame) {
                match state.ports.get(number) {
                    Some(port) if at <= now => port.send(&frame),
                    Some(_) => self.delayed.push(at, to, frame.into_owned()),
                    None => {}
                }
            }
        }
    }

    fn run_tap(&mut self) {
        let Some(tap) = &mut self.tap else { return };
        let now = Instant::now();
        if now < tap.next_tick() {
            return;
        }
        if let Some(frame) = tap.tick(now) {
            for port in &lock(&self.shared.state).ports {
                port.send(&frame);
            }
        }
    }
}

impl State {
    /// Returns the copies of `frame` that reach `to`, each with its delivery time.
    fn apply_rules<'a>(
        &mut self,
        now: Instant,
        from: Port,
        to: Port,
        frame: &'a [u8],
    ) -> Vec<(Instant, Cow<'a, [u8]>)> {
        let mut copies = vec![(now, Cow::Borrowed(frame))];
        let rules = self
            .rules
            .iter()
            .filter(|rule| rule.paths.contains(&(from, to)) && rule.filter.matches(frame));
        for rule in rules {
            let mut chance = |permille: u16| self.rng.u16(0..1000) < permille;
            let affected = match rule.impairment {
                Impairment::Loss(permille) if chance(permille) => {
                    copies.clear();
                    true
                }
                Impairment::MaxFrameSize(max_size) => {
                    let long = frame.len() > max_size;
                    if long {
                        copies.clear();
                    }
                    long
                }
                Impairment::Duplicate(permille) if chance(permille) => {
                    copies.extend(copies.clone());
                    true
                }
                Impairment::Corrupt(permille)
                    if chance(permille) && frame.len() > ETHER_TYPE_OFFSET =>
                {
                    let (at, bit) = (
                        self.rng.usize(ETHER_TYPE_OFFSET..frame.len()),
                        self.rng.u8(0..8),
                    );
                    for (_, copy) in &mut copies {
                        if let Some(byte) = copy.to_mut().get_mut(at) {
                            *byte ^= 1 << bit;
                        }
                    }
                    true
                }
                Impairment::Loss(_) | Impairment::Duplicate(_) | Impairment::Corrupt(_) => false,
                Impairment::Delay(min, max) => {
                    let micros =
                        |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
                    for (at, _) in &mut copies {
                        *at += Duration::from_micros(self.rng.u64(micros(min)..=micros(max)));
                    }
                    true
                }
                Impairment::Police(period) => {
                    let mut busy_until = lock(&rule.busy_until);
                    let exceeds = now < *busy_until;
                    if exceeds {
                        copies.clear();
                    } else {
                        *busy_until = now + period;
                    }
                    exceeds
                }
                Impairment::Throttle { rate, max_delay } => {
                    let mut busy_until = lock(&rule.busy_until);
                    let start = (*busy_until).max(now);
                    let overflows = start.saturating_duration_since(now) > max_delay;
                    if overflows {
                        copies.clear();
                    } else {
                        let length = u32::try_from(frame.len()).unwrap_or(u32::MAX);
                        *busy_until = start + Duration::from_secs(1) * length / rate.max(1);
                        for (at, _) in copies.iter_mut() {
                            *at = (*at).max(*busy_until);
                        }
                    }
                    overflows
                }
            };
            rule.affected
                .fetch_add(u64::from(affected), Ordering::Relaxed);
        }
        copies
    }
}

/// Delayed frames, ordered by delivery time.
#[derive(Default)]
struct DelayQueue {
    frames: BTreeMap<(Instant, u64), (Port, Vec<u8>)>,
    sequence: u64,
}

impl DelayQueue {
    fn push(&mut self, at: Instant, to: Port, frame: Vec<u8>) {
        self.sequence += 1;
        self.frames.insert((at, self.sequence), (to, frame));
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.frames.keys().next().map(|(at, _)| *at)
    }

    fn pop_due(&mut self, now: Instant) -> Option<(Port, Vec<u8>)> {
        let first = self
            .frames
            .first_entry()
            .filter(|first| first.key().0 <= now)?;
        Some(first.remove())
    }
}

impl PortState {
    /// Like a real switch, drops the frame if the port is congested or down.
    fn send(&self, frame: &[u8]) {
        if self.plugged {
            drop(self.socket.send(frame));
        }
    }
}
