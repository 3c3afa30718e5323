//! Bursts of gratuitous ARP and neighbour advertisements, at once or at a pace.

use super::core::lock;
use crate::model::address::Mac;
use crate::kernel::socket::NeighbourSocket;
use hamesh_fencing::clock::LeaseInstant;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// What may be announced, and until when, where the kernel does not keep the rest back. It is looked at before each packet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Permit(Arc<Mutex<(BTreeSet<IpAddr>, LeaseInstant)>>);

impl Permit {
    /// These, until then, and nothing else.
    pub(crate) fn give(&self, addresses: BTreeSet<IpAddr>, until: LeaseInstant) {
        *lock(&self.0) = (addresses, until);
    }

    fn allows(&self, address: IpAddr) -> bool {
        let (addresses, until) = &*lock(&self.0);
        addresses.contains(&address) && !LeaseInstant::now().reached(*until)
    }
}

/// Round by round over all addresses, as keepalived does.
pub(crate) struct Burst {
    pub(crate) socket: Arc<NeighbourSocket>,
    /// `None`: the gate sees to it.
    pub(crate) permit: Option<Permit>,
    pub(crate) mac: Mac,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) router: bool,
    pub(crate) rounds: u8,
    /// Before the next announcement of whatever has the same pace.
    pub(crate) pause: Duration,
}

/// Bursts that wait, with how many of their addresses were refused last. The first rounds of all come before the second of any:
/// of a thousand groups that were taken over, hosts are to find the last one soon, too.
#[derive(Default)]
struct Waiting {
    fresh: VecDeque<Burst>,
    begun: VecDeque<(Burst, usize)>,
}

/// Announces; bursts with a pace wait for each other on their LAN.
#[derive(Default)]
pub(crate) struct Announcer {
    /// Without a pace.
    waiting: Waiting,
    paced: BTreeMap<String, mpsc::UnboundedSender<Burst>>,
}

impl Announcer {
    /// Has a burst sent, with its pauses among whatever has the same pace: an interface's, or a named one.
    pub(crate) fn announce(&mut self, pace: &str, burst: Burst) {
        if burst.rounds == 0 {
            return;
        }
        if burst.pause.is_zero() {
            return self.waiting.fresh.push_back(burst);
        }
        let queue = self.paced.entry(pace.to_owned()).or_insert_with(|| {
            let (queue, bursts) = mpsc::unbounded_channel();
            tokio::spawn(send_slowly(bursts));
            queue
        });
        // It ends with this.
        queue.send(burst).ok();
    }

    /// Whether a burst without a pace waits.
    pub(crate) fn is_busy(&self) -> bool {
        !self.waiting.fresh.is_empty() || !self.waiting.begun.is_empty()
    }

    /// Sends one round of such a burst. Returns whether one waited.
    pub(crate) fn round(&mut self) -> bool {
        let Some((burst, mut refused)) = self.waiting.next() else { return false };
        let passes = burst.addresses.iter().all(|address| burst.send(*address, &mut refused));
        self.waiting.again(burst, passes.then_some(refused));
        true
    }
}

impl Waiting {
    fn next(&mut self) -> Option<(Burst, usize)> {
        self.fresh.pop_front().map(|burst| (burst, 0)).or_else(|| self.begun.pop_front())
    }

    /// A round was sent, unless its gate is shut.
    fn again(&mut self, mut burst: Burst, refused: Option<usize>) {
        burst.rounds -= 1;
        self.begun.extend(refused.filter(|_| burst.rounds > 0).map(|refused| (burst, refused)));
    }

    /// Takes the place of what waits for the same addresses, and has as many rounds at least: nothing waits twice.
    fn renew(&mut self, mut burst: Burst) {
        let is_same = |other: &Burst| other.addresses == burst.addresses;
        let begun = self.begun.iter().position(|(other, _)| is_same(other)).and_then(|at| self.begun.remove(at));
        let waiting = self.fresh.iter_mut().find(|other| is_same(other));
        let left = begun.iter().map(|(other, _)| other.rounds).chain(waiting.iter().map(|other| other.rounds));
        burst.rounds = left.max().unwrap_or(0).max(burst.rounds);
        match waiting {
            Some(other) => *other = burst,
            None => self.fresh.push_back(burst),
        }
    }
}

async fn send_slowly(mut bursts: mpsc::UnboundedReceiver<Burst>) {
    let mut waiting = Waiting::default();
    while let Some(burst) = bursts.recv().await {
        waiting.renew(burst);
        while let Some((burst, mut refused)) = waiting.next() {
            let mut passes = true;
            for address in &burst.addresses {
                passes = burst.send(*address, &mut refused);
                if !passes {
                    break;
                }
                sleep(burst.pause).await;
            }
            waiting.again(burst, passes.then_some(refused));
            while let Ok(burst) = bursts.try_recv() {
                waiting.renew(burst);
            }
        }
    }
}

impl Burst {
    /// False after every address was `refused` one after the other: the gate is shut. A few of them have met a full queue.
    fn send(&self, address: IpAddr, refused: &mut usize) -> bool {
        let result = match &self.permit {
            Some(permit) if !permit.allows(address) => Err(io::Error::from_raw_os_error(libc::ENOBUFS)),
            Some(_) | None => self.socket.announce(self.mac, address, self.router),
        };
        match result {
            Ok(()) => *refused = 0,
            // A packet socket hears of a shut gate in this way, too.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => *refused += 1,
            Err(error) => tracing::warn!(%address, %error, "announcement not sent"),
        }
        *refused < self.addresses.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::tests::{ip, with_veth_pair};
    use crate::testing::TIMEOUT;
    use hamesh_raft::command::Family;
    use tokio::time::timeout;

    const MAC: Mac = [2, 0, 0, 0, 0, 1];
    const PACE: Duration = Duration::from_millis(20);

    #[test]
    #[ignore = "needs network namespaces"]
    fn every_group_is_announced_once_before_one_is_twice() {
        with_veth_pair(async |cable| {
            ip("link set eth0 address 02:00:00:00:00:01");
            let socket = Arc::new(NeighbourSocket::open("eth0", Family::V4).unwrap());
            let there = cable.on_peer(|| NeighbourSocket::open("eth0", Family::V4)).unwrap();
            let [a, b, c]: [IpAddr; 3] =
                ["10.9.0.10", "10.9.0.11", "10.9.0.12"].map(|address| address.parse().unwrap());
            let mut announcer = Announcer::default();
            for pause in [Duration::ZERO, PACE] {
                for (addresses, rounds) in [(vec![a, b], 3), (vec![c], 2), (vec![c], 0)] {
                    let (socket, permit, router) = (socket.clone(), None, false);
                    announcer.announce("eth0", Burst { socket, permit, mac: MAC, addresses, router, rounds, pause });
                }
                while announcer.round() {}
                for next in [a, b, c, a, b, c, a, b] {
                    assert_eq!(there.receive().await.unwrap().sender, next);
                }
                assert!(timeout(PACE * 2, there.receive()).await.is_err());
            }
        });
    }

    /// The kernel keeps nothing back here, as before Linux 5.16.
    #[test]
    #[ignore = "needs network namespaces"]
    fn a_burst_ends_with_the_lease_and_announces_nothing_else() {
        with_veth_pair(async |cable| {
            ip("link set eth0 address 02:00:00:00:00:01");
            let socket = Arc::new(NeighbourSocket::open("eth0", Family::V4).unwrap());
            let there = cable.on_peer(|| NeighbourSocket::open("eth0", Family::V4)).unwrap();
            let [held, given_up]: [IpAddr; 2] = ["10.9.0.10", "10.9.0.11"].map(|address| address.parse().unwrap());
            let permit = Permit::default();
            let burst = |address| Burst {
                socket: socket.clone(),
                permit: Some(permit.clone()),
                mac: MAC,
                addresses: vec![address],
                router: false,
                rounds: 200,
                pause: PACE,
            };
            let mut announcer = Announcer::default();
            announcer.announce("eth0", burst(held));
            assert!(timeout(PACE * 3, there.receive()).await.is_err(), "nothing is held yet");

            permit.give([held].into(), LeaseInstant::now() + TIMEOUT);
            announcer.announce("eth0", burst(given_up));
            announcer.announce("eth0", burst(held));
            for _ in 0..3 {
                assert_eq!(there.receive().await.unwrap().sender, held);
            }
            let end = LeaseInstant::now() + PACE * 3;
            permit.give([held].into(), end);
            while !LeaseInstant::now().reached(end) {
                sleep(LeaseInstant::now().until(end)).await;
            }
            // The marker separates the announcements sent during the lease from any later ones.
            let marker = IpAddr::from([10, 9, 0, 99]);
            socket.announce(MAC, marker, false).unwrap();
            loop {
                let address = there.receive().await.unwrap().sender;
                if address == marker {
                    break;
                }
                assert_eq!(address, held);
            }
            assert!(timeout(PACE * 10, there.receive()).await.is_err(), "announced after the lease");
        });
    }
}
