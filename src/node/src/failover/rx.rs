//! Receives VRRP, ARP and NDP packets, and beacon frames.
//!
//! Advertisements have a queue of their own, so an ARP flood cannot displace them. A full queue
//! drops and counts packets.
//!
//! Unicast ARP and NDP requests, such as the other directors' probes, do not wake the thread. The
//! kernel answers them, and they wait in a socket of their own until the thread is awake anyway.

use super::cpu_budget::Work;
use super::sockets::{LinkSockets, TimedSocket};
use hamesh_director::{Event, NeighbourPacket, VrrpPacket};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::socket::{Encapsulation, VrrpSocket};
use hamesh_vrrp::advert::IpHeader;
use hamesh_vrrp::neighbour::NeighbourMessage;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The capacity of each queue: enough for one advertisement from each of a thousand instances.
const QUEUE_CAPACITY: usize = 1024;
/// The most packets that the director takes from each queue at a time.
const PACKET_BATCH: usize = 64;
const MAX_PACKET_LEN: usize = 65_535;
const ADVERT_BATCHING: Batching = Batching {
    window: Duration::from_millis(1),
    max_burst: 0,
};
/// The replies to a probe can be a short burst, after which a pause would add a wake-up.
const NEIGHBOUR_BATCHING: Batching = Batching {
    window: Duration::from_millis(10),
    max_burst: 3,
};
/// The shortest time between two reads of the sockets for unicast requests.
const REQUEST_READ_INTERVAL: Duration = Duration::from_millis(50);
/// The most packets per read of such a socket, which is about as many as its buffer holds.
const MAX_REQUESTS_PER_READ: usize = 256;
/// A reader that gets this many packets within [`FLOOD_WINDOW`] pauses, and lets the kernel
/// drop the excess.
const FLOOD_THRESHOLD: u32 = 256;
const FLOOD_WINDOW: Duration = Duration::from_millis(2);
const FLOOD_PAUSE: Duration = Duration::from_millis(1);
/// The pause after a failed read. Every read fails while an interface is down.
const ERROR_PAUSE: Duration = Duration::from_millis(200);

/// The received packets of all interfaces.
#[derive(Default)]
pub(super) struct PacketQueues {
    adverts: Queue,
    neighbours: Queue,
    /// Whether a packet has left the queues since the last [`Self::take_work`].
    has_delivered: bool,
    /// The earliest time at which [`Self::read_unicast_requests`] reads again.
    next_request_read: LeaseInstant,
}

/// A bounded queue of packets, and the number of packets that did not fit.
struct Queue {
    writer: QueueWriter,
    receiver: mpsc::Receiver<Event>,
}

impl Default for Queue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let writer = QueueWriter {
            sender,
            dropped: Arc::default(),
        };
        Self { writer, receiver }
    }
}

/// The sending end of a [`Queue`].
#[derive(Clone)]
struct QueueWriter {
    sender: mpsc::Sender<Event>,
    dropped: Arc<AtomicU64>,
}

impl QueueWriter {
    /// Queues a packet, or counts it as dropped.
    fn push(&self, packet: Event) {
        if self.sender.try_send(packet).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl PacketQueues {
    /// Starts one task per receiving socket. Dropping the result stops them.
    pub(super) fn spawn_readers(&self, interface: &str, sockets: &LinkSockets) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        if sockets.send_only {
            return tasks;
        }

        for socket in sockets.vrrp.values() {
            let reader = Reader::new(interface, &self.adverts);
            tasks.spawn(reader.read_adverts(socket.clone(), Encapsulation::Plain));
        }
        if let Some(socket) = &sockets.ah {
            let reader = Reader::new(interface, &self.adverts);
            tasks.spawn(reader.read_adverts(socket.clone(), Encapsulation::Ah));
        }
        for socket in sockets.neighbour.values().chain(&sockets.beacon) {
            let reader = Reader::new(interface, &self.neighbours);
            tasks.spawn(reader.read_neighbours(socket.clone()));
        }
        tasks
    }

    /// Queues the unicast requests that are waiting in `sockets`, unless they were read recently.
    pub(super) fn read_unicast_requests(
        &mut self,
        now: LeaseInstant,
        sockets: &BTreeMap<String, LinkSockets>,
    ) {
        if !now.reached(self.next_request_read) {
            return;
        }
        self.next_request_read = now + REQUEST_READ_INTERVAL;

        for (interface, sockets) in sockets {
            for socket in &sockets.unicast_requests {
                let messages = std::iter::from_fn(|| socket.try_receive().ok());
                for message in messages.take(MAX_REQUESTS_PER_READ) {
                    let packet = neighbour_event(interface, message, LeaseInstant::default());
                    self.neighbours.writer.push(packet);
                }
            }
        }
    }

    /// Waits for one packet. Cancel safe.
    pub(super) async fn recv(&mut self) -> Option<Event> {
        let packet = tokio::select! {
            biased;
            packet = self.adverts.receiver.recv() => packet,
            packet = self.neighbours.receiver.recv() => packet,
        };
        self.has_delivered = true;
        packet
    }

    /// Takes up to [`PACKET_BATCH`] packets from each queue without waiting, advertisements first.
    pub(super) fn take_batch(&mut self) -> impl Iterator<Item = Event> {
        let queues = [&mut self.adverts, &mut self.neighbours].into_iter();
        let packets = queues.flat_map(|queue| {
            std::iter::from_fn(|| queue.receiver.try_recv().ok()).take(PACKET_BATCH)
        });
        packets.inspect(|_| self.has_delivered = true)
    }

    /// Classifies the work since the previous call for the CPU budget: by whether any packet was
    /// taken from the queues.
    pub(super) fn take_work(&mut self) -> Work {
        if std::mem::take(&mut self.has_delivered) {
            Work::ReceivedPackets
        } else {
            Work::Timers
        }
    }

    pub(super) fn dropped_adverts(&self) -> u64 {
        self.adverts.writer.dropped.load(Ordering::Relaxed)
    }

    pub(super) fn dropped_neighbour_packets(&self) -> u64 {
        self.neighbours.writer.dropped.load(Ordering::Relaxed)
    }
}

/// While packets are frequent, a reader pauses when its socket is empty, so that they share a
/// wake-up.
#[derive(Clone, Copy)]
struct Batching {
    /// The length of the pause. Packets are frequent if they are less than this far apart.
    window: Duration,
    /// How many wake-ups may follow the first of a burst before the reader begins to pause.
    max_burst: u32,
}

/// The task that moves the packets of one socket into a queue.
struct Reader {
    interface: Arc<str>,
    queue: QueueWriter,
    /// When the socket was last found empty, or the pause after that ended.
    idle_since: Instant,
    /// The consecutive wake-ups that came within [`Batching::window`] of the previous one.
    burst: u32,
    /// When [`Self::limit_rate`] began to count `packets_in_window`.
    window_start: Instant,
    packets_in_window: u32,
}

impl Reader {
    fn new(interface: &str, queue: &Queue) -> Self {
        let now = Instant::now();
        Self {
            interface: interface.into(),
            queue: queue.writer.clone(),
            idle_since: now,
            burst: 0,
            window_start: now,
            packets_in_window: 0,
        }
    }

    async fn read_adverts(mut self, socket: Arc<VrrpSocket>, encapsulation: Encapsulation) {
        let has_ah = matches!(encapsulation, Encapsulation::Ah);
        let mut buffer = vec![0; MAX_PACKET_LEN];
        loop {
            let received = match socket.try_receive(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.pause_if_busy(ADVERT_BATCHING).await;
                    socket.receive(&mut buffer).await
                }
                received => received,
            };

            let packet = received.map(|packet| VrrpPacket {
                interface: self.interface.clone(),
                header: IpHeader {
                    source: packet.source,
                    destination: packet.destination,
                    ttl: packet.ttl,
                },
                ah_ip_header: has_ah.then(|| packet.header.to_vec()),
                payload: packet.payload.to_vec(),
            });
            self.enqueue(packet.map(Event::Packet)).await;
        }
    }

    async fn read_neighbours(mut self, timed: Arc<TimedSocket>) {
        loop {
            let received = match timed.try_receive() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.pause_if_busy(NEIGHBOUR_BATCHING).await;
                    timed.socket.receive().await
                }
                received => received,
            };

            // No other task has run since the packet was read.
            let arrived_after = timed.empty_at();
            let packet =
                received.map(|message| neighbour_event(&self.interface, message, arrived_after));
            self.enqueue(packet).await;
        }
    }

    /// Records that the socket is empty, and pauses if packets are frequent.
    async fn pause_if_busy(&mut self, Batching { window, max_burst }: Batching) {
        self.burst = if self.idle_since.elapsed() < window {
            self.burst.saturating_add(1)
        } else {
            0
        };

        if self.burst > max_burst {
            sleep(window).await;
        }
        self.idle_since = Instant::now();
    }

    /// Queues a packet, or counts it as dropped. After a read error, pauses instead.
    async fn enqueue(&mut self, packet: io::Result<Event>) {
        match packet {
            Ok(packet) => self.queue.push(packet),
            Err(error) => {
                if error.kind() != ErrorKind::NetworkDown {
                    tracing::warn!(interface = %self.interface, %error, "cannot receive packets");
                }
                sleep(ERROR_PAUSE).await;
            }
        }

        self.limit_rate().await;
    }

    /// Counts one packet, and lets the other tasks run after every [`FLOOD_THRESHOLD`] packets.
    async fn limit_rate(&mut self) {
        self.packets_in_window += 1;
        if self.packets_in_window < FLOOD_THRESHOLD {
            return;
        }

        if self.window_start.elapsed() < FLOOD_WINDOW {
            sleep(FLOOD_PAUSE).await;
        } else {
            // On a slow CPU the socket may never be empty, and renewals run on this thread.
            tokio::task::yield_now().await;
        }

        self.window_start = Instant::now();
        self.packets_in_window = 0;
    }
}

fn neighbour_event(
    interface: &str,
    message: NeighbourMessage,
    arrived_after: LeaseInstant,
) -> Event {
    Event::Neighbour(NeighbourPacket {
        interface: interface.to_owned(),
        address: message.claimed,
        mac: message.mac,
        reply_to: message.reply_to,
        request_for: message.request_for,
        tag: message.tag,
        arrived_after,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A flood that the lease thread keeps up with arrives one packet at a time, and leaves every
    /// batch empty.
    #[tokio::test]
    async fn single_packet_is_charged_like_a_batch() {
        let mut queues = PacketQueues::default();

        queues.adverts.writer.push(Event::Tick);
        queues.recv().await.unwrap();
        assert_eq!(queues.take_batch().count(), 0);
        assert_eq!(queues.take_work(), Work::ReceivedPackets);

        assert_eq!(queues.take_batch().count(), 0);
        assert_eq!(queues.take_work(), Work::Timers);

        queues.neighbours.writer.push(Event::Tick);
        assert_eq!(queues.take_batch().count(), 1);
        assert_eq!(queues.take_work(), Work::ReceivedPackets);
    }
}
