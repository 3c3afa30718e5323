//! Floods of forged advertisements. Invalid and untrusted packets are counted, and change no state
//! and no timer.

use super::fixture::{Fixture, Protocol};
use crate::harness::{TestCase, report_latency};
use crate::vrrp::{
    DEFAULT_INTERVAL, TAKEOVER_ADVERTS, V2_AH, V2_PASSWORD, V3, V3_IPV6, V3_UNICAST, V3_VMAC,
    count_adverts, is_director, variant_name,
};
use anyhow::{Context, Result, bail, ensure};
use hamesh_lab::GROUP;
use hamesh_lab::metrics::metrics;
use hamesh_lab::topology::{PRIORITIES, RouterAddresses, Topology, router_addresses};
use hamesh_lab::variant::{Auth, VrrpVariant};
use hamesh_lab::wait::{wait_for, wait_until};
use hamesh_lab::{LAN_NIC, VRID};
use hamesh_state::address::Family;
use hamesh_vrrp::advert::AdvertCodec;
use hamesh_vrrp::ah::AhAuthenticator;
use hamesh_vrrp::checksum::{self, ChecksumMode};
use hamesh_vrrp::{Password, Version};
use socket2::{Domain, Socket, Type};
use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const VRRP_PROTOCOL: u8 = 112;
/// Above the address of every director.
const HIGH_UNUSED_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 16));
/// Below the address of every director.
const LOW_UNUSED_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 5));
/// The key in [`Counters`] for advertisements that passed validation.
const VALID: &str = "valid";

/// A flood is limited to 1,000 packets a second and 60,000 in total, so that other tests can run
/// beside it.
const BURST_PACKETS: usize = 50;
const BURST_PAUSE: Duration = Duration::from_millis(50);
const MAX_BURSTS: usize = 1200;

pub fn cases() -> Vec<TestCase> {
    let untrusted = |variant: VrrpVariant, options: &'static str| {
        let name = format!(
            "interop::hostile_{}_flood_changes_nothing",
            variant_name(variant)
        );
        TestCase::new(name, move |dir| {
            flood_changes_nothing(
                dir,
                variant,
                options,
                &Forger::new(variant).catalogue(variant),
            )
        })
    };
    let mut cases = vec![
        untrusted(V3, "legacy_peers = [\"10.77.0.17\"]\n"),
        TestCase::new(
            "interop::hostile_trusted_peer_is_still_validated",
            trusted_peer_is_still_validated,
        )
        .full(),
        TestCase::new(
            "interop::hostile_unsigned_adverts_are_discarded",
            unsigned_adverts_are_discarded,
        )
        .full(),
        TestCase::new(
            "interop::hostile_low_priority_flood_is_not_amplified",
            low_priority_flood_is_not_amplified,
        )
        .full(),
        TestCase::new(
            "interop::hostile_longest_interval_is_capped",
            longest_interval_is_capped,
        )
        .full(),
    ];
    let variants = [V3_IPV6, V3_VMAC, V3_UNICAST, V2_PASSWORD, V2_AH];
    cases.extend(variants.map(|variant| untrusted(variant, "legacy_peers = []\n").full()));
    cases
}

fn flood_changes_nothing(
    dir: &Path,
    variant: VrrpVariant,
    options: &str,
    forgeries: &[Forgery],
) -> Result<()> {
    let fixture = Fixture::start(dir, Protocol::with_default_interval(variant), options)?;
    let before = Counters::read(&fixture, 0)?;
    let states = wait_steady_states(&fixture)?;
    RawSender::open(&fixture.topology, variant)?.send(&forgeries[0])?;
    fixture.wait_warning("discarding advertisements")?;
    ensure_states_unchanged(&fixture, &states)?;
    ensure_flood_is_ignored(&fixture, forgeries)?;
    wait_for("every kind of packet to be counted", || {
        let after = Counters::read(&fixture, 0)?;
        for Forgery { counter, .. } in forgeries {
            ensure!(
                after.get(counter) > before.get(counter),
                "`{counter}` did not increase: {after:?}"
            );
        }
        Ok(())
    })?;
    fixture.finish()
}

/// Without `legacy_peers` every router is trusted, so only the invalid packets must have no effect.
/// Those of version 2 are valid, because hamesh leaves the VIP to such a router.
fn trusted_peer_is_still_validated(dir: &Path) -> Result<()> {
    const IP_HEADER_LEN: usize = 20;
    let is_version_2 = |forgery: &Forgery| forgery.packet[IP_HEADER_LEN] >> 4 == 2;

    let mut forgeries = Forger::new(V3).catalogue(V3);
    forgeries.retain(|forgery| forgery.counter != VALID && !is_version_2(forgery));
    flood_changes_nothing(dir, V3, "", &forgeries)
}

fn unsigned_adverts_are_discarded(dir: &Path) -> Result<()> {
    let key = dir.join("hmac.key");
    fs::write(&key, format!("hex:{}\n", "5a".repeat(32)))?;
    let options = format!(
        "authentication = {{ hmac_files = {{ 1 = \"{}\" }}, active_key = 1 }}\n",
        key.display()
    );
    let fixture = Fixture::start(dir, Protocol::with_default_interval(V3), &options)?;
    let before = Counters::read(&fixture, 1)?;
    ensure_flood_is_ignored(&fixture, &[Forger::new(V3).advert(255, "unsigned")])?;
    let after = wait_for(
        "lb2 to count both the unsigned and the signed advertisements",
        || {
            let after = Counters::read(&fixture, 1)?;
            let increase = |counter| after.get(counter) - before.get(counter);
            ensure!(
                increase("unsigned") > 0.0 && increase(VALID) >= TAKEOVER_ADVERTS as f64,
                "{after:?}"
            );
            Ok(after)
        },
    )?;
    for reason in ["digest", "replay", "clock", "key", "auth_header"] {
        ensure!(
            after.get(reason) <= before.get(reason),
            "lb2 discarded signed advertisements: {after:?}"
        );
    }
    fixture.finish()
}

/// A MASTER responds to a trusted router of lower priority, at a limited rate.
fn low_priority_flood_is_not_amplified(dir: &Path) -> Result<()> {
    /// Long enough for the exponential backoff of gratuitous ARP to bring its average below the
    /// limit.
    const FLOOD_DURATION: Duration = Duration::from_secs(10);
    const MAX_ADVERTS_PER_SECOND: usize = 4;
    const MAX_ANNOUNCEMENTS_PER_SECOND: usize = 5;

    let fixture = Fixture::start(dir, Protocol::with_default_interval(V3), "")?;
    let before = wait_steady_states(&fixture)?;
    let (observer, from) = (&fixture.topology.observer, Instant::now());
    RawSender::open(&fixture.topology, V3)?
        .flood_until(&[Forger::new(V3).advert(1, VALID)], || {
            from.elapsed() >= FLOOD_DURATION
        })?;
    let to = Instant::now();
    fixture.wait_warning("FOREIGN")?;
    ensure_states_unchanged(&fixture, &before)?;

    let seconds = usize::try_from((to - from).as_secs())?;
    let adverts = observer
        .adverts(from, to)
        .iter()
        .filter(|advert| advert.host == "lb1")
        .count();
    ensure!(
        adverts <= (seconds + 1) * MAX_ADVERTS_PER_SECOND,
        "lb1 sent {adverts} advertisements in {seconds} s"
    );
    let announcements = observer.announcements(from, to).len();
    ensure!(
        announcements <= seconds * MAX_ANNOUNCEMENTS_PER_SECOND,
        "{announcements} gratuitous ARPs in {seconds} s"
    );
    fixture.finish()
}

/// hamesh yields to one forged advertisement, but adopts at most three times its own interval.
/// Without that cap the outage would last two minutes, twice the timeout of this test.
fn longest_interval_is_capped(dir: &Path) -> Result<()> {
    let fixture = Fixture::start(dir, Protocol::with_default_interval(V3), "")?;
    wait_steady_states(&fixture)?;
    let (topology, from) = (&fixture.topology, Instant::now());
    RawSender::open(topology, V3)?.send(&Forger::new(V3).longest_interval(V3))?;
    wait_until("lb1 to yield", || {
        !topology.observer.owned_since("lb1", from)
    })?;
    topology.wait_owner("lb1")?;
    let outage = topology.observer.longest_gap(from, Instant::now());
    ensure!(
        outage > DEFAULT_INTERVAL * 2,
        "hamesh yielded for only {outage:?}"
    );
    report_latency("outage after a forged advertisement", outage);
    fixture.finish()
}

/// Sends one valid VRRPv3 advertisement with priority 1 from the peer's host.
pub fn send_low_priority_advert(topology: &Topology) -> Result<()> {
    RawSender::open(topology, V3)?.send(&Forger::new(V3).advert(1, VALID))
}

/// Floods the LAN, and checks that states, tokens and the advertisement timer are unaffected.
fn ensure_flood_is_ignored(fixture: &Fixture, forgeries: &[Forgery]) -> Result<()> {
    let before = wait_steady_states(fixture)?;
    let (observer, from) = (&fixture.topology.observer, Instant::now());
    // If the packets postponed the timer, lb1 would not advertise until the flood ended.
    RawSender::open(&fixture.topology, fixture.protocol.variant)?
        .flood_until(forgeries, || {
            count_adverts(observer, "lb1", from) > TAKEOVER_ADVERTS
        })
        .context("waiting for lb1 to advertise during the flood")?;
    // If they advanced it, lb1 would have finished early. The first advertisement may have been
    // overdue.
    let elapsed = from.elapsed();
    let minimum = DEFAULT_INTERVAL * u32::try_from(TAKEOVER_ADVERTS - 2)?;
    ensure!(
        elapsed >= minimum,
        "lb1 sent more than {TAKEOVER_ADVERTS} advertisements in {elapsed:?}"
    );

    let mut adverts = observer.adverts(from, Instant::now());
    adverts.retain(|advert| is_director(&advert.host));
    if let Some(advert) = adverts.iter().find(|advert| advert.host != "lb1") {
        bail!("a BACKUP advertised: {advert:?}");
    }
    let longest = adverts
        .windows(2)
        .map(|pair| pair[1].at - pair[0].at)
        .max()
        .unwrap_or_default();
    report_latency("longest advertisement interval during a flood", longest);
    ensure_states_unchanged(fixture, &before)
}

/// The VRRP state of a director, and the holder's token as that director knows it.
type DirectorState = (String, Option<u64>);

fn read_states(fixture: &Fixture) -> Result<Vec<DirectorState>> {
    let read = |node| {
        let status = fixture.cluster.status(node)?;
        let vip = status.vip().context("the status lacks the VIP")?;
        Ok((vip.state.clone(), vip.token))
    };
    (0..PRIORITIES.len()).map(read).collect()
}

fn wait_steady_states(fixture: &Fixture) -> Result<Vec<DirectorState>> {
    wait_for("one MASTER and two BACKUPs that agree on the token", || {
        let states = read_states(fixture)?;
        let expected = ["MASTER", "BACKUP", "BACKUP"].map(|state| (state.to_owned(), states[0].1));
        ensure!(states == expected, "the states are {states:?}");
        Ok(states)
    })
}

fn ensure_states_unchanged(fixture: &Fixture, before: &[DirectorState]) -> Result<()> {
    let after = read_states(fixture)?;
    ensure!(
        after == before,
        "states and tokens changed from {before:?} to {after:?}"
    );
    Ok(())
}

/// The advertisements that a director has received, by discard reason or as [`VALID`].
#[derive(Debug)]
struct Counters(BTreeMap<String, f64>);

impl Counters {
    fn read(fixture: &Fixture, node: usize) -> Result<Self> {
        let mut metrics = metrics(&fixture.topology.directors[node].host)?;
        metrics.retain(|name, _| name.contains(&format!("vip=\"{GROUP}\"")));
        let counter = |(name, value): (String, f64)| {
            if name.starts_with("hamesh_vrrp_adverts_received_total") {
                return Some((VALID.to_owned(), value));
            }
            let reason = name
                .strip_prefix("hamesh_vrrp_discarded_total")?
                .split_once("reason=\"")?
                .1;
            Some((reason.split_once('"')?.0.to_owned(), value))
        };
        Ok(Self(metrics.into_iter().filter_map(counter).collect()))
    }

    fn get(&self, counter: &str) -> f64 {
        self.0.get(counter).copied().unwrap_or_default()
    }
}

/// Sends packets with their own IP headers from the peer's host.
struct RawSender {
    socket: Socket,
    interface: u32,
}

impl RawSender {
    fn open(topology: &Topology, variant: VrrpVariant) -> Result<Self> {
        topology.peer.netns().run(|| {
            let domain = if variant.ipv6 {
                Domain::IPV6
            } else {
                Domain::IPV4
            };
            let socket = Socket::new(domain, Type::RAW, Some(libc::IPPROTO_RAW.into()))?;
            let interface = nix::net::if_::if_nametoindex(LAN_NIC)?;
            if let IpAddr::V4(peer) = router_addresses(variant.ipv6).peer {
                socket.set_multicast_ttl_v4(255)?;
                socket.set_multicast_if_v4(&peer)?;
            } else {
                socket.set_multicast_if_v6(interface)?;
            }
            Ok(Self { socket, interface })
        })
    }

    fn send(&self, forgery: &Forgery) -> Result<()> {
        let destination = match forgery.to {
            IpAddr::V4(_) => SocketAddr::new(forgery.to, 0),
            IpAddr::V6(to) => SocketAddrV6::new(to, 0, 0, self.interface).into(),
        };
        self.socket
            .send_to(&forgery.packet, &destination.into())
            .context("sending a forged packet")?;
        Ok(())
    }

    /// Sends `forgeries` in rotation until `done` returns true.
    fn flood_until(&self, forgeries: &[Forgery], done: impl Fn() -> bool) -> Result<()> {
        let mut rotation = forgeries.iter().cycle();
        for _ in 0..MAX_BURSTS {
            rotation
                .by_ref()
                .take(BURST_PACKETS)
                .try_for_each(|forgery| self.send(forgery))?;
            sleep(BURST_PAUSE);
            if done() {
                return Ok(());
            }
        }
        bail!(
            "the flood reached its limit of {} packets",
            MAX_BURSTS * BURST_PACKETS
        )
    }
}

fn advert_format(variant: VrrpVariant) -> AdvertCodec {
    let version = if variant.version == 2 {
        Version::V2
    } else {
        Version::V3
    };
    let password = Password::truncated(VrrpVariant::PASSWORD);
    let auth = match variant.auth {
        Auth::None => hamesh_vrrp::Auth::None,
        Auth::Pass => hamesh_vrrp::Auth::Pass(password),
        Auth::Ah => hamesh_vrrp::Auth::Ah(password),
    };
    let (checksum, addresses) = (ChecksumMode::Pseudo, vec![variant.vip()]);
    let family = Family::of(variant.vip());
    AdvertCodec {
        family,
        version,
        vrid: VRID,
        interval: DEFAULT_INTERVAL,
        auth,
        checksum,
        addresses,
        unicast: None,
    }
}

/// Prepends an IP header. For IPv4 the kernel fills in the length, the identification and the
/// checksum.
fn ip_packet(source: IpAddr, to: IpAddr, ttl: u8, payload: &[u8]) -> Vec<u8> {
    match (source, to) {
        (IpAddr::V6(source), IpAddr::V6(to)) => {
            let length = u16::try_from(payload.len())
                .unwrap_or(u16::MAX)
                .to_be_bytes();
            let header = [0x6c, 0, 0, 0, length[0], length[1], VRRP_PROTOCOL, ttl];
            [&header, &source.octets()[..], &to.octets(), payload].concat()
        }
        (source, to) => {
            let header = [0x45, 0xc0, 0, 0, 0, 0, 0, 0, ttl, VRRP_PROTOCOL, 0, 0];
            let octets = |ip: IpAddr| {
                if let IpAddr::V4(ip) = ip {
                    ip.octets()
                } else {
                    [0; 4]
                }
            };
            [&header, &octets(source)[..], &octets(to), payload].concat()
        }
    }
}

/// Applies `change` to a copy of a VRRP message and corrects its checksum.
fn mutate(
    message: &[u8],
    source: IpAddr,
    to: IpAddr,
    mode: ChecksumMode,
    change: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    let mut message = message.to_vec();
    change(&mut message);
    message[6..8].fill(0);
    let sum = checksum::compute(mode, &message, source, to);
    message[6..8].copy_from_slice(&sum.to_be_bytes());
    message
}

/// A complete IP packet.
struct Forgery {
    /// The discard reason under which hamesh counts the packet, or [`VALID`].
    counter: &'static str,
    packet: Vec<u8>,
    to: IpAddr,
}

/// Builds packets between the addresses of the LAN.
struct Forger {
    peer: IpAddr,
    master: IpAddr,
    member: IpAddr,
    multicast: IpAddr,
}

impl Forger {
    fn new(variant: VrrpVariant) -> Self {
        let RouterAddresses {
            peer,
            directors: [master, member, _],
        } = router_addresses(variant.ipv6);
        let multicast = if variant.ipv6 {
            hamesh_vrrp::MULTICAST_V6.into()
        } else {
            hamesh_vrrp::MULTICAST_V4.into()
        };
        Self {
            peer,
            master,
            member,
            multicast,
        }
    }

    /// Packets for every discard reason, and valid packets from untrusted senders. Most have
    /// priority 255, so that accepting one would move the VIP.
    fn catalogue(&self, variant: VrrpVariant) -> Vec<Forgery> {
        let (from, format) = (self.peer, advert_format(variant));
        let multicast = self.multicast;
        let to = if variant.unicast {
            self.master
        } else {
            multicast
        };
        let mode = if variant.version == 2 {
            ChecksumMode::Plain
        } else {
            ChecksumMode::Pseudo
        };
        let valid = format.encode(255, from, to);
        let forge = |counter, source, to, ttl, message: &[u8]| Forgery {
            counter,
            packet: ip_packet(source, to, ttl, message),
            to,
        };
        let mutated = |counter, change: &dyn Fn(&mut Vec<u8>)| {
            forge(
                counter,
                from,
                to,
                255,
                &mutate(&valid, from, to, mode, |message| change(message)),
            )
        };
        if variant.auth == Auth::Ah {
            return self.ah_catalogue(&valid);
        }
        let mut forgeries = vec![
            forge(
                "checksum",
                from,
                to,
                255,
                &[&valid[..7], &[!valid[7]], &valid[8..]].concat(),
            ),
            forge("short", from, to, 255, &valid[..7]),
            mutated("length", &|message| message.extend([0; 28])),
            mutated("length", &|message| message[3] = 2),
            mutated("type", &|message| message[0] = (message[0] & 0xf0) | 2),
            mutated("version", &|message| message[0] = 0x11),
        ];
        if variant.version == 2 {
            forgeries.push(mutated("interval", &|message| message[5] = 2));
        } else {
            forgeries.push(mutated("interval", &|message| message[4..6].fill(0)));
        }
        if variant.auth == Auth::Pass {
            let another = AdvertCodec {
                auth: hamesh_vrrp::Auth::Pass(Password::truncated("another")),
                ..format.clone()
            };
            forgeries.push(forge(
                "password",
                from,
                to,
                255,
                &another.encode(255, from, to),
            ));
            forgeries.push(mutated("auth_type", &|message| message[4] = 0));
        }
        if variant.unicast {
            forgeries.push(forge(
                "destination",
                from,
                multicast,
                255,
                &format.encode(255, from, multicast),
            ));
            forgeries.push(forge(
                "source",
                HIGH_UNUSED_ADDRESS,
                to,
                255,
                &format.encode(255, HIGH_UNUSED_ADDRESS, to),
            ));
            return forgeries;
        }
        forgeries.push(forge("ttl", from, to, 254, &valid));
        forgeries.push(forge(
            "destination",
            from,
            self.master,
            255,
            &format.encode(255, from, self.master),
        ));
        // Valid packets, from a router that is not in `legacy_peers` or with the source address of
        // a member.
        let stop = format.encode(0, from, to);
        forgeries
            .extend([valid.clone(), stop].map(|message| forge(VALID, from, to, 255, &message)));
        forgeries.push(mutated("disjoint_addresses", &|message| message[8] ^= 1));
        forgeries.push(forge(
            VALID,
            self.member,
            to,
            255,
            &format.encode(255, self.member, to),
        ));
        if !variant.ipv6 {
            let version = if variant.version == 2 {
                Version::V3
            } else {
                Version::V2
            };
            let other = AdvertCodec {
                version,
                auth: hamesh_vrrp::Auth::None,
                ..format.clone()
            };
            forgeries.push(forge(
                "version",
                from,
                to,
                255,
                &other.encode(255, from, to),
            ));
            for addresses in [
                vec![variant.vip(), HIGH_UNUSED_ADDRESS],
                vec![HIGH_UNUSED_ADDRESS, variant.vip()],
            ] {
                forgeries.push(forge(
                    VALID,
                    from,
                    to,
                    255,
                    &AdvertCodec {
                        addresses,
                        ..format.clone()
                    }
                    .encode(255, from, to),
                ));
            }
            for source in [LOW_UNUSED_ADDRESS, HIGH_UNUSED_ADDRESS] {
                forgeries.push(forge(
                    VALID,
                    source,
                    to,
                    255,
                    &format.encode(PRIORITIES[0], source, to),
                ));
            }
        }
        if variant.version == 3 {
            forgeries.push(self.longest_interval(variant));
        }
        forgeries
    }

    /// A well-formed VRRPv3 advertisement from the peer.
    fn advert(&self, priority: u8, counter: &'static str) -> Forgery {
        let message = advert_format(V3).encode(priority, self.peer, self.multicast);
        Forgery {
            counter,
            packet: ip_packet(self.peer, self.multicast, 255, &message),
            to: self.multicast,
        }
    }

    /// Priority 255 with an interval of 40.95 s. A BACKUP that adopts the interval waits for more
    /// than two minutes.
    fn longest_interval(&self, variant: VrrpVariant) -> Forgery {
        let valid = advert_format(variant).encode(255, self.peer, self.multicast);
        let longest = |message: &mut Vec<u8>| message[4..6].copy_from_slice(&[0x0f, 0xff]);
        let message = mutate(
            &valid,
            self.peer,
            self.multicast,
            ChecksumMode::Pseudo,
            longest,
        );
        Forgery {
            counter: VALID,
            packet: ip_packet(self.peer, self.multicast, 255, &message),
            to: self.multicast,
        }
    }

    fn ah_catalogue(&self, message: &[u8]) -> Vec<Forgery> {
        let (from, multicast) = (self.peer, self.multicast);
        let (IpAddr::V4(source), IpAddr::V4(to)) = (from, multicast) else {
            return Vec::new();
        };
        let sign = |key: &str| {
            AhAuthenticator::new(Password::truncated(key), 0).sign(source, to, 255, message)
        };
        let mut header = sign(VrrpVariant::PASSWORD);
        header[24] ^= 1;
        let plain = ip_packet(from, multicast, 255, message);
        [
            ("auth_type", plain),
            ("digest", sign("another")),
            ("replay", sign(VrrpVariant::PASSWORD)),
            ("auth_header", header),
        ]
        .map(|(counter, packet)| Forgery {
            counter,
            packet,
            to: multicast,
        })
        .into()
    }
}
