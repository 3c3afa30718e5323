//! Finds the hosts that answer ARP or NDP for given addresses.

use super::neighbour::{Frames, NeighbourSocket, mac_address};
use hamesh_fencing::tie_breaker;
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use hamesh_vrrp::lan::proxy::ProxyTest;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};
use std::{io, thread};

/// How often an address that does not reply is probed.
const PROBE_COUNT: usize = 3;
/// The most probes for one set of addresses.
const MAX_PROBES: usize = 25;
/// The time to wait for a reply after each probe. A search has the rate of a rehearsal, for which
/// the [budget](hamesh_vrrp::lan::budget) of a port has room.
const PROBE_INTERVAL: Duration = tie_breaker::PROBE_INTERVAL;
/// How long the probes for one set of addresses may wait for the rate limit, which concurrent
/// searches share.
const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// The number of messages read after each probe. This bounds the work on a flooded LAN.
const MAX_MESSAGES_PER_PROBE: usize = 1024;

// A search that never waits for the budget sends all of its probes.
const _: () = assert!(MAX_PROBES as u128 * PROBE_INTERVAL.as_millis() < PROBE_TIMEOUT.as_millis());

/// The MAC addresses that have replied for each address.
type Replies = BTreeMap<IpAddr, BTreeSet<Mac>>;

/// A search on the LAN of one interface.
///
/// Its methods block for up to 0.6 s per address, and probe only the lowest 25 addresses. They fail
/// as [`NeighbourSocket::open`] and [`NeighbourSocket::probe`] do. In particular, all addresses
/// must have the same family. They find nothing on an interface without a MAC address.
pub struct LanSearch {
    interface: String,
    source: IpAddr,
    wait_for_budget: Box<dyn Fn(Instant) -> bool + Send>,
}

impl LanSearch {
    /// The most addresses that one call probes.
    pub const MAX_TARGETS: usize = MAX_PROBES;

    /// `source` is an address of this host on `interface`, or 0.0.0.0 if there is none.
    pub fn new(interface: &str, source: IpAddr) -> Self {
        Self {
            interface: interface.to_owned(),
            source,
            wait_for_budget: Box::new(|_| true),
        }
    }

    /// Calls `wait_for_budget` before each probe. It returns false if the probe may not be sent by
    /// the given deadline, which ends the probes for that set of addresses.
    pub fn with_budget(self, wait_for_budget: impl Fn(Instant) -> bool + Send + 'static) -> Self {
        Self {
            wait_for_budget: Box::new(wait_for_budget),
            ..self
        }
    }

    /// The interface through which the probes leave.
    pub fn interface(&self) -> &str {
        &self.interface
    }

    /// Returns one of `targets` for which any device replies, and that device's MAC address.
    pub fn find_responder(&self, targets: &BTreeSet<IpAddr>) -> io::Result<Option<(IpAddr, Mac)>> {
        let Some(own_mac) = mac_address(&self.interface)? else {
            return Ok(None);
        };

        let mut replies = self.probe(own_mac, self.source, targets, 1)?;
        let first = replies.pop_first();
        Ok(first.and_then(|(address, macs)| Some((address, *macs.first()?))))
    }

    /// Returns the MAC address of each other host that uses one of `targets`. Ignores the replies
    /// of [proxies](hamesh_vrrp::lan::proxy).
    pub fn find_users(&self, targets: &BTreeSet<IpAddr>) -> io::Result<BTreeMap<IpAddr, Mac>> {
        let mut users = BTreeMap::new();
        let Some(own_mac) = mac_address(&self.interface)? else {
            return Ok(users);
        };

        // Most proxies ignore an ARP probe, which has no sender (RFC 5227 section 2.1.1).
        let sender = match self.source {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => self.source,
        };
        let replies = self.probe(own_mac, sender, targets, targets.len())?;
        if replies.is_empty() {
            return Ok(users);
        }

        let proxies = self.find_proxies(own_mac, sender)?;
        for (address, macs) in replies {
            // A switch can reply with this host's MAC address, from an outdated table.
            if let Some(mac) = macs.difference(&proxies).find(|mac| **mac != own_mac) {
                users.insert(address, *mac);
            }
        }
        Ok(users)
    }

    /// Returns the proxies that reply to probes from `sender`. The test needs an own address.
    fn find_proxies(&self, own_mac: Mac, sender: IpAddr) -> io::Result<BTreeSet<Mac>> {
        let mut proxies = BTreeSet::new();
        if self.source.is_unspecified() {
            return Ok(proxies);
        }

        let test = ProxyTest {
            address: self.source,
            owner: own_mac,
        };
        for (address, mut macs) in self.probe(own_mac, sender, &[test.address].into(), 1)? {
            macs.retain(|mac| test.reveals_proxy(address, *mac));
            proxies.append(&mut macs);
        }
        Ok(proxies)
    }

    /// Probes `targets` in turn, until `wanted` of them have a reply.
    fn probe(
        &self,
        own_mac: Mac,
        sender: IpAddr,
        targets: &BTreeSet<IpAddr>,
        wanted: usize,
    ) -> io::Result<Replies> {
        let family = Family::of(sender);
        let socket = NeighbourSocket::open(&self.interface, family, Frames::RepliesAndBroadcasts)?;

        let mut replies = Replies::new();
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let rounds = std::iter::repeat_n(targets, PROBE_COUNT).flatten();
        for target in rounds.take(MAX_PROBES) {
            if replies.contains_key(target) {
                continue;
            }
            if replies.len() >= wanted || !(self.wait_for_budget)(deadline) {
                break;
            }

            // A full queue is like any other loss.
            if let Err(error) = socket.probe(own_mac, sender, None, *target)
                && !matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ENOBUFS))
            {
                return Err(error);
            }
            thread::sleep(PROBE_INTERVAL);

            for _ in 0..MAX_MESSAGES_PER_PROBE {
                let Ok(message) = socket.try_receive() else {
                    break;
                };
                if targets.contains(&message.claimed) {
                    let macs = replies.entry(message.claimed).or_default();
                    macs.insert(message.mac);
                }
            }
        }

        Ok(replies)
    }
}
