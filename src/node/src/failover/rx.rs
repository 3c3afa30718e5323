//! Receives VRRP, ARP and NDP packets.
//!
//! Advertisements have a queue of their own, so an ARP flood cannot displace them. A full queue
//! drops and counts packets.

use super::cpu_budget::Work;
use super::sockets::LinkSockets;
use hamesh_director::{Event, NeighbourPacket, VrrpPacket};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gate::lease_now;
use hamesh_kernel::socket::{Encapsulation, NeighbourSocket, VrrpSocket};
use hamesh_vrrp::advert::IpHeader;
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
/// While packets are frequent, a reader pauses for this long when its socket is empty, so that they
/// share a wake-up.
const ADVERT_BATCH_WINDOW: Duration = Duration::from_millis(1);
/// Like [`ADVERT_BATCH_WINDOW`], for ARP and NDP.
const NEIGHBOUR_BATCH_WINDOW: Duration = Duration::from_millis(10);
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
}

/// A bounded queue of packets, and the number of packets that did not fit.
struct Queue {
    sender: mpsc::Sender<Event>,
    receiver: mpsc::Receiver<Event>,
    dropped: Arc<AtomicU64>,
}

impl Default for Queue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        Self {
            sender,
            receiver,
            dropped: Arc::default(),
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
        for socket in sockets.neighbour.values() {
            let reader = Reader::new(interface, &self.neighbours);
            tasks.spawn(reader.read_neighbours(socket.clone()));
        }
        tasks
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
        self.adverts.dropped.load(Ordering::Relaxed)
    }

    pub(super) fn dropped_neighbour_packets(&self) -> u64 {
        self.neighbours.dropped.load(Ordering::Relaxed)
    }
}

/// The task that moves the packets of one socket into a queue.
struct Reader {
    interface: Arc<str>,
    sender: mpsc::Sender<Event>,
    dropped: Arc<AtomicU64>,
    /// When the socket was last found empty, or the pause after that ended.
    idle_since: Instant,
    /// When [`Self::limit_rate`] began to count `packets_in_window`.
    window_start: Instant,
    packets_in_window: u32,
}

impl Reader {
    fn new(interface: &str, queue: &Queue) -> Self {
        let now = Instant::now();
        Self {
            interface: interface.into(),
            sender: queue.sender.clone(),
            dropped: queue.dropped.clone(),
            idle_since: now,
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
                    self.pause_if_busy(ADVERT_BATCH_WINDOW).await;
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

    async fn read_neighbours(mut self, socket: Arc<NeighbourSocket>) {
        // When the socket was last found empty. No later packet can have arrived before that.
        let mut empty_at = LeaseInstant::default();
        loop {
            let read_at = lease_now();
            let received = match socket.try_receive() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    empty_at = read_at;
                    self.pause_if_busy(NEIGHBOUR_BATCH_WINDOW).await;
                    socket.receive().await
                }
                received => received,
            };

            let packet = received.map(|message| NeighbourPacket {
                interface: self.interface.to_string(),
                address: message.claimed,
                mac: message.mac,
                reply_to: message.reply_to,
                tag: message.tag,
                arrived_after: empty_at,
            });
            self.enqueue(packet.map(Event::Neighbour)).await;
        }
    }

    /// Sleeps for `window` if the socket was also found empty less than `window` ago, so that the
    /// next packets share a wake-up. After an isolated packet, a pause would only add a wake-up.
    async fn pause_if_busy(&mut self, window: Duration) {
        if self.idle_since.elapsed() < window {
            sleep(window).await;
        }
        self.idle_since = Instant::now();
    }

    /// Queues a packet, or counts it as dropped. After a read error, pauses instead.
    async fn enqueue(&mut self, packet: io::Result<Event>) {
        match packet {
            Ok(packet) => {
                if self.sender.try_send(packet).is_err() {
                    self.dropped.fetch_add(1, Ordering::Relaxed);
                }
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// A flood that the lease thread keeps up with arrives one packet at a time, and leaves every
    /// batch empty.
    #[tokio::test]
    async fn single_packet_is_charged_like_a_batch() {
        let mut queues = PacketQueues::default();

        queues.adverts.sender.try_send(Event::Tick).unwrap();
        queues.recv().await.unwrap();
        assert_eq!(queues.take_batch().count(), 0);
        assert_eq!(queues.take_work(), Work::ReceivedPackets);

        assert_eq!(queues.take_batch().count(), 0);
        assert_eq!(queues.take_work(), Work::Timers);

        queues.neighbours.sender.try_send(Event::Tick).unwrap();
        assert_eq!(queues.take_batch().count(), 1);
        assert_eq!(queues.take_work(), Work::ReceivedPackets);
    }
}
