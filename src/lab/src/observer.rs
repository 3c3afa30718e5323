//! Records which hosts answer for the VIP, and when.
//!
//! The observer is a tap in the LAN switch, so its probes reach both sides of a partition. It
//! identifies a host by its switch port, because a virtual MAC is shared.
//!
//! IPv4 probes are ARP requests from 0.0.0.0 (RFC 5227), which leave ARP caches unchanged. IPv6
//! probes are neighbour solicitations from a few link-local addresses. The source MAC encodes the
//! probe number, which the reply returns.

use super::frame::{self, Mac, VrrpHeader, destination, source};
use super::lateness::Lateness;
use super::lock;
use super::switch::{Port, Tap};
use etherparse::ArpOperation;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The default time between probes.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(2);

/// Replies of one host at most this many probes apart form one span of ownership, so that a few
/// lost frames do not split it. Probes are counted instead of milliseconds because a paused machine
/// sends none.
const SPAN_MERGE_PROBES: u32 = 10;

/// A host that has been silent while this many probes were sent was paused. Its replies to the queued
/// probes begin a new span.
const PAUSE_PROBES: u32 = 100;

/// A period without replies is a gap if it is longer than this many probe intervals.
const MIN_GAP_INTERVALS: u32 = 3;

/// A host that has answered none of this many latest probes is not an owner.
const RECENT_PROBES: u32 = 5;

/// A longer scheduling delay of the observer or a client makes a measurement unreliable.
pub const MAX_LATENESS: Duration = Duration::from_millis(30);

/// A host that advertises the VIP must answer one of this many probes before or after the
/// advertisement.
const CLAIM_WINDOW_PROBES: u32 = 50;

const PROBE_MAC_PREFIX: [u8; 2] = [0x02, 0x6f];

/// A period in which a host definitely owned the VIP.
///
/// A reply proves ownership at some instant between the probe and the reply. The span therefore
/// runs from the arrival of the first reply to the sending of the last answered probe. The spans of
/// a clean handover never overlap, however slow the machine is.
#[derive(Clone, Copy, Debug)]
pub struct OwnershipSpan {
    /// An index into [`Observer::hosts`].
    pub host: usize,
    /// The arrival time of the first reply.
    pub from: Instant,
    /// The send time of the last answered probe.
    pub to: Instant,
    first_probe: u32,
    last_probe: u32,
    /// The number of the latest probe when the last reply arrived.
    probe_at_last_reply: u32,
}

/// An advertisement seen on the wire.
#[derive(Clone, Debug)]
pub struct Advert {
    /// The arrival time.
    pub at: Instant,
    /// The name of the sending host.
    pub host: String,
    /// The source MAC address.
    pub mac: Mac,
    /// The VRRP header.
    pub header: VrrpHeader,
    /// The number of the latest probe at that time.
    probe: u32,
    lists_vip: bool,
}

#[derive(Debug)]
struct History {
    vip: IpAddr,
    interval: Duration,
    hosts: Vec<String>,
    host_of: HashMap<Port, usize>,
    sent: Vec<Instant>,
    spans: Vec<OwnershipSpan>,
    /// For each host, the index of its latest entry in `spans`.
    latest: HashMap<usize, usize>,
    /// The number of the latest probe.
    probe: u32,
    gaps: Vec<(Instant, Instant)>,
    last_reply: Instant,
    adverts: Vec<Advert>,
    announcements: Vec<(Instant, usize)>,
    lateness: Lateness,
    is_paused: bool,
}

/// A handle for querying the recorded history.
#[derive(Clone, Debug)]
pub struct Observer(Arc<Mutex<History>>);

struct Prober {
    history: Arc<Mutex<History>>,
    interval: Duration,
    next: Instant,
}

/// Returns an observer that probes `vip` once per `interval`, and its tap for the LAN switch.
#[must_use]
pub fn observer(vip: IpAddr, interval: Duration) -> (Observer, Box<dyn Tap>) {
    let now = Instant::now();
    let history = History {
        vip,
        interval,
        hosts: Vec::new(),
        host_of: HashMap::new(),
        sent: vec![now; PROBE_HISTORY],
        spans: Vec::new(),
        latest: HashMap::new(),
        probe: 0,
        gaps: Vec::new(),
        last_reply: now,
        adverts: Vec::new(),
        announcements: Vec::new(),
        lateness: Lateness::default(),
        is_paused: false,
    };
    let history = Arc::new(Mutex::new(history));
    (
        Observer(Arc::clone(&history)),
        Box::new(Prober {
            history,
            interval,
            next: now,
        }),
    )
}

/// Replies are accepted for this many latest probes.
const PROBE_HISTORY: usize = 1024;

/// The number of source addresses that IPv6 probes rotate through. More would fill the hosts'
/// neighbour tables.
const IPV6_PROBE_SOURCES: u32 = 64;

const ALL_NODES: Mac = [0x33, 0x33, 0, 0, 0, 1];

fn slot(number: u32) -> usize {
    usize::try_from(number).unwrap_or(0) % PROBE_HISTORY
}

impl Tap for Prober {
    fn port_added(&mut self, port: Port, host: &str) {
        let mut history = lock(&self.history);
        let known = history.hosts.iter().position(|name| name == host);
        let index = known.unwrap_or_else(|| {
            history.hosts.push(host.to_owned());
            history.hosts.len() - 1
        });
        history.host_of.insert(port, index);
    }

    fn handle_frame(&mut self, now: Instant, from: Port, frame: &[u8]) -> bool {
        let mut history = lock(&self.history);
        let Some(&host) = history.host_of.get(&from) else {
            return false;
        };
        if let Some(header) = VrrpHeader::parse(frame) {
            let mac = source(frame).unwrap_or_default();
            let lists_vip = match history.vip {
                IpAddr::V4(vip) => frame.array_windows().any(|bytes| *bytes == vip.octets()),
                IpAddr::V6(vip) => frame.array_windows().any(|bytes| *bytes == vip.octets()),
            };
            let advert = Advert {
                at: now,
                host: history.hosts[host].clone(),
                mac,
                header,
                probe: history.probe,
                lists_vip,
            };
            history.adverts.push(advert);
        } else if let Some(arp) = frame::parse_arp(frame) {
            let from_vip = history.vip == arp.sender_ipv4_addr();
            if arp.target_mac.starts_with(&PROBE_MAC_PREFIX) {
                let [_, _, number @ ..] = arp.target_mac;
                let number = u32::from_be_bytes(number);
                let recent =
                    history.probe.wrapping_sub(number) < u32::try_from(PROBE_HISTORY).unwrap_or(0);
                if arp.operation == ArpOperation::REPLY && from_vip && recent {
                    history.record_reply(host, number, now);
                }
                return true;
            }
            if frame::is_gratuitous(&arp) && from_vip {
                history.announcements.push((now, host));
            }
        } else if frame::neighbour_advert_target(frame).is_some_and(|target| history.vip == target)
        {
            match destination(frame) {
                Some([a, b, c, d, e, low]) if [a, b] == PROBE_MAC_PREFIX && [c, d, e] == [0; 3] => {
                    let age = history.probe.wrapping_sub(low.into()) % IPV6_PROBE_SOURCES;
                    let number = history.probe.saturating_sub(age);
                    history.record_reply(host, number, now);
                }
                Some(ALL_NODES) => history.announcements.push((now, host)),
                Some(_) | None => {}
            }
        }
        destination(frame).is_some_and(|mac| mac[..2] == PROBE_MAC_PREFIX)
    }

    fn next_tick(&self) -> Instant {
        self.next
    }

    fn tick(&mut self, now: Instant) -> Option<Vec<u8>> {
        let due = self.next;
        self.next = if now > due + self.interval {
            now + self.interval
        } else {
            due + self.interval
        };
        let mut history = lock(&self.history);
        if history.is_paused {
            return None;
        }

        let number = history.probe + 1;
        history.probe = number;
        history.lateness.record(due, now, self.interval);
        history.sent[slot(number)] = now;
        Some(match history.vip {
            IpAddr::V4(vip) => {
                let [a, b, c, d] = number.to_be_bytes();
                let mac: Mac = [PROBE_MAC_PREFIX[0], PROBE_MAC_PREFIX[1], a, b, c, d];
                frame::arp_request(mac, Ipv4Addr::UNSPECIFIED, vip)
            }
            IpAddr::V6(vip) => {
                let source_index = u8::try_from(number % IPV6_PROBE_SOURCES).unwrap_or_default();
                let source = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0x6f, source_index.into());
                frame::neighbour_solicitation(
                    [
                        PROBE_MAC_PREFIX[0],
                        PROBE_MAC_PREFIX[1],
                        0,
                        0,
                        0,
                        source_index,
                    ],
                    source,
                    vip,
                )
            }
        })
    }
}

impl History {
    fn record_reply(&mut self, host: usize, probe: u32, now: Instant) {
        let sent = self.sent[slot(probe)];
        if now.saturating_duration_since(self.last_reply) > self.interval * MIN_GAP_INTERVALS {
            self.gaps.push((self.last_reply, now));
        }
        self.last_reply = now;
        match self.latest.get(&host) {
            Some(&index) if self.continues_span(&self.spans[index], probe) => {
                let span = &mut self.spans[index];
                span.to = span.to.max(sent);
                span.last_probe = span.last_probe.max(probe);
                span.probe_at_last_reply = self.probe;
            }
            Some(_) | None => {
                self.latest.insert(host, self.spans.len());
                self.spans.push(OwnershipSpan {
                    host,
                    from: now,
                    to: sent,
                    first_probe: probe,
                    last_probe: probe,
                    probe_at_last_reply: self.probe,
                });
            }
        }
    }

    /// Whether a reply to `probe` extends `span`. It does not if another host's whole span lies
    /// between the two. In that case the VIP moved away and back, which is not an overlap.
    fn continues_span(&self, span: &OwnershipSpan, probe: u32) -> bool {
        let replaced = self
            .latest_spans()
            .any(|other| span.last_probe < other.first_probe && other.last_probe < probe);
        let was_paused = self.probe.saturating_sub(span.probe_at_last_reply) >= PAUSE_PROBES;
        probe.saturating_sub(span.last_probe) <= SPAN_MERGE_PROBES && !replaced && !was_paused
    }

    fn latest_spans(&self) -> impl Iterator<Item = &OwnershipSpan> {
        self.latest.values().map(|&index| &self.spans[index])
    }

    /// Whether the sender of `claim` answered a probe within [`CLAIM_WINDOW_PROBES`] of the
    /// advertisement.
    fn is_answered(&self, claim: &Advert) -> bool {
        self.spans.iter().any(|span| {
            self.hosts[span.host] == claim.host
                && span.first_probe <= claim.probe + CLAIM_WINDOW_PROBES
                && claim.probe <= span.last_probe + CLAIM_WINDOW_PROBES
        })
    }

    /// Whether a probe reached the sender of `claim` before it resigned with priority 0.
    ///
    /// An heir can be MASTER for less than one probe interval. The last probe before the
    /// resignation does not count, because a host stops serving first.
    fn is_probed(&self, claim: &Advert) -> bool {
        let resignation = self.adverts.iter().find(|advert| {
            advert.at > claim.at
                && advert.host == claim.host
                && advert.header.vrid == claim.header.vrid
                && advert.header.priority == 0
        });
        resignation.is_none_or(|resignation| resignation.probe > claim.probe + 1)
    }
}

impl Observer {
    /// Stops or resumes the probes. Their rate shows a director that its switch has no ARP limit.
    pub fn set_paused(&self, is_paused: bool) {
        lock(&self.0).is_paused = is_paused;
    }

    /// The names of the hosts on the LAN, indexed by [`OwnershipSpan::host`].
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        lock(&self.0).hosts.clone()
    }

    /// The hosts that currently answer for the VIP, sorted by name.
    #[must_use]
    pub fn owners(&self) -> Vec<String> {
        let history = lock(&self.0);
        let fresh = history
            .latest_spans()
            .filter(|span| history.probe.saturating_sub(span.last_probe) < RECENT_PROBES);
        let mut owners: Vec<String> = fresh.map(|span| history.hosts[span.host].clone()).collect();
        owners.sort();
        owners
    }

    /// The host that has been the only owner throughout the last `window`, if any.
    #[must_use]
    pub fn stable_owner(&self, window: Duration) -> Option<String> {
        let from = Instant::now().checked_sub(window)?;
        self.owners()
            .into_iter()
            .find(|host| self.owned_since(host, from))
    }

    /// Whether `host` answered the probes continuously from `from` until now, and no other host
    /// answered any. Unlike [`Observer::gaps`], the result is not affected by pauses of this
    /// machine.
    #[must_use]
    pub fn owned_since(&self, host: &str, from: Instant) -> bool {
        let history = lock(&self.0);
        let Some(span) = history
            .latest_spans()
            .find(|span| history.hosts[span.host] == host)
        else {
            return false;
        };
        let alone = history
            .spans
            .iter()
            .all(|other| other.host == span.host || other.to < from);
        alone
            && span.from <= from
            && history.probe.saturating_sub(span.last_probe) <= SPAN_MERGE_PROBES
    }

    /// The spans that intersect `[from, to]`.
    #[must_use]
    pub fn spans(&self, from: Instant, to: Instant) -> Vec<OwnershipSpan> {
        let history = lock(&self.0);
        history
            .spans
            .iter()
            .filter(|span| span.to >= from && span.from <= to)
            .copied()
            .collect()
    }

    /// The total time in `[from, to]` during which two or more of the included hosts owned the VIP.
    #[must_use]
    pub fn overlap(
        &self,
        from: Instant,
        to: Instant,
        include_host: impl Fn(&str) -> bool,
    ) -> Duration {
        let hosts = self.hosts();
        let mut spans = self.spans(from, to);
        spans.retain(|span| include_host(&hosts[span.host]));
        overlap(&spans, from, to)
    }

    /// The start and end of each period without replies, clipped to `[from, to]`.
    #[must_use]
    pub fn gaps(&self, from: Instant, to: Instant) -> Vec<(Instant, Instant)> {
        let history = lock(&self.0);
        let ongoing = (history.last_reply, to.max(history.last_reply));
        let gaps = history.gaps.iter().chain(std::iter::once(&ongoing));
        let inside = gaps.map(|(start, end)| ((*start).max(from), (*end).min(to)));
        inside
            .filter(|(start, end)| {
                end.saturating_duration_since(*start) > history.interval * MIN_GAP_INTERVALS
            })
            .collect()
    }

    /// The longest of the [`Observer::gaps`].
    #[must_use]
    pub fn longest_gap(&self, from: Instant, to: Instant) -> Duration {
        self.gaps(from, to)
            .into_iter()
            .map(|(start, end)| end - start)
            .max()
            .unwrap_or_default()
    }

    /// The first time, at or after `from`, that one of the included hosts answered for the VIP.
    #[must_use]
    pub fn first_reply(
        &self,
        from: Instant,
        include_host: impl Fn(&str) -> bool,
    ) -> Option<Instant> {
        let (_, at) = self.first_responder(from, include_host)?;
        Some(at)
    }

    /// As [`Self::first_reply`], with the name of that host.
    #[must_use]
    pub fn first_responder(
        &self,
        from: Instant,
        include_host: impl Fn(&str) -> bool,
    ) -> Option<(String, Instant)> {
        let history = lock(&self.0);
        let first = history
            .spans
            .iter()
            .filter(|span| span.to >= from && include_host(&history.hosts[span.host]))
            .min_by_key(|span| span.from)?;
        Some((history.hosts[first.host].clone(), first.from.max(from)))
    }

    /// The advertisements sent in `[from, to]`.
    #[must_use]
    pub fn adverts(&self, from: Instant, to: Instant) -> Vec<Advert> {
        lock(&self.0)
            .adverts
            .iter()
            .filter(|advert| advert.at >= from && advert.at <= to)
            .cloned()
            .collect()
    }

    /// The advertisements of `[from, to]` that claim the VIP (priority above 0) for a host that did
    /// not answer for it, although it was probed during the claim.
    #[must_use]
    pub fn false_claims(&self, from: Instant, to: Instant) -> Vec<Advert> {
        let adverts = self.adverts(from, to);
        let history = lock(&self.0);
        adverts
            .into_iter()
            .filter(|advert| advert.lists_vip && advert.header.priority > 0)
            .filter(|claim| !history.is_answered(claim) && history.is_probed(claim))
            .collect()
    }

    /// The time and sender of each gratuitous ARP or unsolicited neighbour advertisement for the
    /// VIP in `[from, to]`.
    #[must_use]
    pub fn announcements(&self, from: Instant, to: Instant) -> Vec<(Instant, String)> {
        let history = lock(&self.0);
        let inside = history
            .announcements
            .iter()
            .filter(|(at, _)| *at >= from && *at <= to);
        inside
            .map(|(at, host)| (*at, history.hosts[*host].clone()))
            .collect()
    }

    /// The observer's longest scheduling delay in `[from, to]`. Compare it with [`MAX_LATENESS`].
    #[must_use]
    pub fn lateness(&self, from: Instant, to: Instant) -> Duration {
        lock(&self.0).lateness.max_between(from, to)
    }
}

/// The total time in `[from, to]` that is covered by the spans of at least two hosts.
fn overlap(spans: &[OwnershipSpan], from: Instant, to: Instant) -> Duration {
    let mut shared: Vec<(Instant, Instant)> = Vec::new();
    for (index, a) in spans.iter().enumerate() {
        for b in spans.iter().skip(index + 1).filter(|b| b.host != a.host) {
            let (start, end) = (a.from.max(b.from).max(from), a.to.min(b.to).min(to));
            if start < end {
                shared.push((start, end));
            }
        }
    }
    shared.sort();
    let (mut total, mut covered) = (Duration::ZERO, from);
    for (start, end) in shared {
        total += end.saturating_duration_since(start.max(covered));
        covered = covered.max(end);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(base: Instant, host: usize, from: u64, to: u64) -> OwnershipSpan {
        OwnershipSpan {
            host,
            from: base + Duration::from_millis(from),
            to: base + Duration::from_millis(to),
            first_probe: 0,
            last_probe: 0,
            probe_at_last_reply: 0,
        }
    }

    #[test]
    fn double_claim_overlaps_and_handover_does_not() {
        let base = Instant::now();
        let end = base + Duration::from_secs(1);
        assert_eq!(
            overlap(&[span(base, 0, 0, 100), span(base, 1, 100, 200)], base, end),
            Duration::ZERO
        );
        let double = [
            span(base, 0, 0, 100),
            span(base, 1, 80, 200),
            span(base, 2, 90, 95),
        ];
        assert_eq!(overlap(&double, base, end), Duration::from_millis(20));
    }

    /// Replays probes that are a second apart, as on a machine that pauses. Each lists the hosts
    /// that answer it.
    fn replay(start: Instant, probes: &[&[usize]]) -> Observer {
        let (observer, mut tap) = observer(crate::VIP.into(), PROBE_INTERVAL);
        lock(&observer.0).hosts = vec!["lb1".to_owned(), "lb2".to_owned()];
        for (probe, hosts) in (1..).zip(probes) {
            let now = start + Duration::from_secs(1) * (probe - 1);
            tap.tick(now);
            hosts
                .iter()
                .for_each(|&host| lock(&observer.0).record_reply(host, probe, now));
        }
        observer
    }

    #[test]
    fn only_unanswered_probes_interrupt_ownership() {
        let start = Instant::now();
        let mut probes: [&[usize]; 20] = [&[0]; 20];
        assert!(replay(start, &probes).owned_since("lb1", start));
        probes[5..15].fill(&[]);
        assert!(!replay(start, &probes).owned_since("lb1", start));
    }

    #[test]
    fn quick_move_and_return_is_not_an_overlap() {
        let start = Instant::now();
        let overlap =
            |probes| replay(start, probes).overlap(start, start + Duration::from_secs(9), |_| true);
        assert_eq!(overlap(&[&[0], &[1], &[1], &[0]]), Duration::ZERO);
        assert_eq!(
            overlap(&[&[0], &[0, 1], &[0, 1], &[0]]),
            Duration::from_secs(1)
        );
    }

    /// Counts the false claims if lb1 answers no probe, but claims the VIP after probe 1, and
    /// `resigning_host` sends priority 0 after `last_probe`.
    fn count_false_claims(resigning_host: &str, last_probe: u32) -> usize {
        let start = Instant::now();
        let end = start + Duration::from_secs(1);
        let advert = |at, host: &str, priority, probe| Advert {
            at,
            host: host.to_owned(),
            mac: Mac::default(),
            header: VrrpHeader {
                version: 3,
                vrid: 51,
                priority,
                source: Ipv4Addr::UNSPECIFIED.into(),
            },
            probe,
            lists_vip: true,
        };

        let observer = replay(start, &[]);
        lock(&observer.0).adverts = vec![
            advert(start, "lb1", 100, 1),
            advert(end, resigning_host, 0, last_probe),
        ];
        observer.false_claims(start, end).len()
    }

    #[test]
    fn unanswered_claim_is_false_unless_it_ends_before_a_probe() {
        assert_eq!(count_false_claims("lb1", 1), 0);
        assert_eq!(count_false_claims("lb1", 2), 0);
        assert_eq!(count_false_claims("lb1", 3), 1);
        assert_eq!(count_false_claims("lb2", 1), 1);
    }

    #[test]
    fn two_spans_of_one_host_never_overlap() {
        let base = Instant::now();
        let spans = [span(base, 0, 0, 100), span(base, 0, 50, 200)];
        assert_eq!(
            overlap(&spans, base, base + Duration::from_secs(1)),
            Duration::ZERO
        );
    }
}
