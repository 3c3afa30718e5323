//! The ways in which switches interfere with ARP and neighbour discovery.

use super::client::Worker;
use super::frame::{self, Mac, NeighbourKind, NeighbourPacket, Port};
use super::gate_fixture::client_socket;
use super::host::Host;
use anyhow::Result;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::{Duration, Instant};

/// The MAC address with which the proxy replies.
pub const PROXY_MAC: Mac = [2, 0, 10, 77, 9, 9];
/// The proxy replies after the real host, as Linux does.
const PROXY_DELAY: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

/// The features to enable. By default, the switch only forwards.
#[derive(Clone, Copy, Debug, Default)]
pub struct NeighbourFeatures {
    /// Disconnects a port for good when it sends more packets than this in a second, as dynamic ARP
    /// inspection does.
    pub limit: Option<usize>,
    /// Replies to each request for a known address, and does not forward that request, as an EVPN
    /// switch does. The entries never expire.
    pub answers_from_table: bool,
    /// Also replies to each broadcast request with [`PROXY_MAC`].
    pub has_proxy: bool,
}

/// An ARP or NDP packet that a host has sent.
#[derive(Clone, Copy, Debug)]
pub struct SentPacket {
    /// When the switch received it.
    pub time: Instant,
    /// Its contents.
    pub packet: NeighbourPacket,
}

/// Returns the most of `packets` that were sent within one second. They must be in order of time.
#[must_use]
pub fn peak_rate<'a>(packets: impl IntoIterator<Item = &'a SentPacket>) -> usize {
    let times: Vec<_> = packets.into_iter().map(|sent| sent.time).collect();
    let count_from = |(index, start): (usize, &Instant)| {
        times[index..].partition_point(|time| *time - *start < SECOND)
    };
    times.iter().enumerate().map(count_from).max().unwrap_or(0)
}

/// Broadcasts ARP requests at a steady rate, until it is dropped.
#[derive(Debug)]
pub struct ArpRequester(#[expect(dead_code, reason = "held for its drop")] Worker);

impl ArpRequester {
    /// Sends at most `rate` requests a second for `target`, from the address `source` of `host`.
    ///
    /// # Errors
    /// The socket cannot be opened.
    pub fn start(host: &Host, source: Ipv4Addr, target: Ipv4Addr, rate: u32) -> Result<Self> {
        let (socket, mac) = host.netns().run(|| client_socket(target.into()))?;
        let request = frame::arp_request(mac, source, target);

        let worker = Worker::repeat(host, move || {
            // After an error the test finds too few replies.
            socket.send(&request).ok();
            thread::sleep(SECOND / rate);
        })?;
        Ok(Self(worker))
    }
}

/// The switch's reaction to a frame.
#[derive(Debug)]
pub(super) enum Reaction {
    Forward,
    DisconnectPort,
    /// Send this frame back instead of forwarding.
    Reply(Vec<u8>),
    /// Forward, and send this frame back at this time.
    ReplyLater(Instant, Vec<u8>),
}

/// The state of the features, and a record of all ARP and NDP packets.
#[derive(Debug, Default)]
pub(super) struct Neighbours {
    pub(super) features: NeighbourFeatures,
    pub(super) sent: HashMap<Port, Vec<SentPacket>>,
    table: HashMap<IpAddr, Mac>,
}

impl Neighbours {
    pub(super) fn inspect(&mut self, now: Instant, from: Port, frame: &[u8]) -> Reaction {
        let Some(packet) = NeighbourPacket::parse(frame) else {
            return Reaction::Forward;
        };

        let sent = self.sent.entry(from).or_default();
        sent.push(SentPacket { time: now, packet });
        let older = sent.partition_point(|sent| now - sent.time >= SECOND);
        if self
            .features
            .limit
            .is_some_and(|limit| sent.len() - older > limit)
        {
            let packets: Vec<_> = sent[older..].iter().map(|sent| sent.packet).collect();
            eprintln!("lab: {from:?} is disconnected for sending {packets:?}");
            return Reaction::DisconnectPort;
        }

        self.table.insert(packet.sender, packet.mac);
        if packet.kind != NeighbourKind::Request {
            return Reaction::Forward;
        }

        let is_broadcast = frame::destination(frame).is_some_and(|mac| mac[0] & 1 == 1);
        if self.features.answers_from_table
            && let Some(&mac) = self.table.get(&packet.target)
        {
            Reaction::Reply(packet.reply(mac))
        } else if self.features.has_proxy && is_broadcast {
            Reaction::ReplyLater(now + PROXY_DELAY, packet.reply(PROXY_MAC))
        } else {
            Reaction::Forward
        }
    }
}
