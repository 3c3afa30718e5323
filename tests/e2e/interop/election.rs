//! MASTER election between hamesh and keepalived or FRR, in every variant that they share.

use super::fixture::{
    Fixture, HIGH_PRIORITY, LOW_PRIORITY, PEER, Protocol, check_capture, wait_sole_responder,
};
use crate::harness::{TestCase, report_latency};
use crate::vrrp::{
    TAKEOVER_ADVERTS, V2, V2_AH, V2_PASSWORD, V3, V3_IPV6, V3_IPV6_VMAC, is_director, run_on,
    stop_keepalived, variant_name, wait_adverts, wait_logged,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::LAN_NIC;
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::frr::Frr;
use hamesh_lab::host::Process;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::{Auth, VrrpVariant};
use hamesh_lab::wait::{wait_for, wait_until};
use std::net::IpAddr;
use std::path::Path;
use std::time::Instant;

const DEFAULT_TIER: [VrrpVariant; 2] = [V2_PASSWORD, V3_IPV6_VMAC];
/// Configured in hamesh only. If hamesh advertised them, keepalived would discard its
/// advertisements.
const EXCLUDED_ADDRESSES: [&str; 2] = ["10.77.0.101/24", "fd77::101/64"];
/// Matches VRRP packets that are malformed, raise a tshark warning or have a bad checksum.
const INVALID_VRRP: &str = "(vrrp || ah || ip.proto == 112 || ipv6.nxt == 112) && \
    (_ws.malformed || _ws.expert || vrrp.checksum.status == 0 || ip.checksum.status == 0)";

pub fn cases() -> Vec<TestCase> {
    let mut cases = Vec::new();
    for (vmac, unicast) in [(false, false), (true, false), (false, true), (true, true)] {
        for base in [V3, V3_IPV6, V2, V2_PASSWORD, V2_AH] {
            let variant = VrrpVariant {
                vmac,
                unicast,
                ..base
            };
            let name = format!(
                "interop::keepalived_{}_elects_one_master",
                variant_name(variant)
            );
            let case = TestCase::new(name, move |dir| {
                elects_one_master(dir, PeerKind::Keepalived, Protocol::fast(variant))
            })
            .needs(&["keepalived", "tshark", "ip"]);
            cases.push(if DEFAULT_TIER.contains(&variant) {
                case
            } else {
                case.full()
            });
        }
    }
    // FRR always uses the virtual MAC, so `vmac` only affects hamesh.
    for vmac in [false, true] {
        for base in [V3, V3_IPV6, V2] {
            let protocol = Protocol::with_default_interval(VrrpVariant { vmac, ..base });
            let name = format!(
                "interop::frr_{}_elects_one_master",
                variant_name(protocol.variant)
            );
            let case = TestCase::new(name, move |dir| {
                elects_one_master(dir, PeerKind::Frr, protocol)
            });
            cases.push(
                case.needs(&["vrrpd", "zebra", "tshark", "ip"])
                    .needs_root()
                    .full(),
            );
        }
    }
    cases.push(
        TestCase::new(
            "interop::idle_master_does_not_flap",
            idle_master_does_not_flap,
        )
        .needs(&["keepalived"])
        .full(),
    );
    cases
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerKind {
    Keepalived,
    Frr,
}

enum Peer {
    Keepalived(Process),
    Frr(Frr),
}

impl Peer {
    fn start(fixture: &Fixture, kind: PeerKind, priority: u8) -> Result<Self> {
        let (host, variant) = (&fixture.topology.peer, fixture.protocol.variant);
        match kind {
            PeerKind::Keepalived => fixture.start_keepalived(priority, "").map(Self::Keepalived),
            PeerKind::Frr => wait_logged(host, "vrrpd", "-> Backup", || {
                Frr::start(host, variant, priority)
            })
            .map(Self::Frr),
        }
    }

    fn stop(self) -> Result<()> {
        match self {
            Self::Keepalived(keepalived) => stop_keepalived(keepalived),
            Self::Frr(frr) => frr.stop(),
        }
    }
}

fn elects_one_master(dir: &Path, kind: PeerKind, protocol: Protocol) -> Result<()> {
    let excludes = protocol.variant == V3;
    let options = if excludes {
        format!("excluded_addresses = {EXCLUDED_ADDRESSES:?}\n")
    } else {
        String::new()
    };
    let mut fixture = Fixture::start(dir, protocol, &options)?;
    let capture = dir.join("lan.pcap");
    fixture
        .topology
        .lan
        .start_capture(&capture, &[FrameFilter::Vrrp, FrameFilter::Icmpv6])?;
    wait_for("the excluded addresses", || {
        check_excluded_addresses(&fixture, excludes)
    })?;

    lower_priority_peer_is_backup(&mut fixture, kind).context("with a lower-priority peer")?;
    higher_priority_peer_is_master(&mut fixture, kind).context("with a higher-priority peer")?;
    higher_address_wins_tie(&fixture, kind).context("with an equal-priority peer")?;

    fixture.topology.lan.finish_capture()?;
    check_capture(&capture, "vrrp", 4 * TAKEOVER_ADVERTS, INVALID_VRRP)?;
    check_advert_source_mac(&fixture)?;
    check_neighbour_advertisements(&capture, protocol.variant)?;
    fixture.finish()
}

fn idle_master_does_not_flap(dir: &Path) -> Result<()> {
    const ADVERTS: usize = 60;
    let fixture = Fixture::start(dir, Protocol::fast(V3), "")?;
    for (peer_priority, master, priority) in [
        (LOW_PRIORITY, "lb1", PRIORITIES[0]),
        (HIGH_PRIORITY, PEER, HIGH_PRIORITY),
    ] {
        let keepalived = fixture.start_keepalived(peer_priority, "")?;
        fixture.topology.wait_owner(master)?;
        fixture.ensure_stable_master_for(master, priority, ADVERTS)?;
        stop_keepalived(keepalived)?;
    }
    fixture.finish()
}

fn lower_priority_peer_is_backup(fixture: &mut Fixture, kind: PeerKind) -> Result<()> {
    let peer = Peer::start(fixture, kind, LOW_PRIORITY)?;
    fixture.ensure_stable_master("lb1", PRIORITIES[0])?;

    let from = Instant::now();
    fixture.stop_directors()?;
    fixture.topology.wait_owner(PEER)?;
    report_latency(
        "failover to the peer",
        fixture.topology.observer.longest_gap(from, Instant::now()),
    );
    check_excluded_addresses(fixture, false)?;

    let from = Instant::now();
    fixture.start_directors()?;
    fixture.wait_preemption("lb1", PEER, from)?;
    peer.stop()
}

fn higher_priority_peer_is_master(fixture: &mut Fixture, kind: PeerKind) -> Result<()> {
    let from = Instant::now();
    let peer = Peer::start(fixture, kind, HIGH_PRIORITY)?;
    fixture.wait_preemption(PEER, "lb1", from)?;
    fixture.ensure_stable_master(PEER, HIGH_PRIORITY)?;
    if fixture.protocol.variant.auth == Auth::Ah {
        // A restarted director must accept the peer's sequence numbers, although its own start
        // higher.
        fixture.cluster.restart(0)?;
        fixture
            .ensure_stable_master(PEER, HIGH_PRIORITY)
            .context("after restarting lb1")?;
    }

    let from = Instant::now();
    peer.stop()?;
    fixture.topology.wait_owner("lb1")?;
    report_latency(
        "failover from the peer",
        fixture.topology.observer.longest_gap(from, Instant::now()),
    );
    ensure_takeover_after_skew_time(fixture, from)
}

/// A stopping peer sends priority 0 before it removes the VIP. hamesh avoids an overlap by waiting
/// for Skew_Time (RFC 9568 section 6.4.2).
fn ensure_takeover_after_skew_time(fixture: &Fixture, from: Instant) -> Result<()> {
    let observer = &fixture.topology.observer;
    let adverts = observer.adverts(from, Instant::now());
    let resignation = adverts
        .iter()
        .find(|advert| advert.host == PEER && advert.header.priority == 0);
    let resigned = resignation.context("the peer did not send priority 0")?.at;
    let delay = observer
        .first_reply(from, is_director)
        .context("no director took over")?
        - resigned;
    let skew_time = fixture.protocol.interval * (256 - u32::from(PRIORITIES[0])) / 256;
    ensure!(
        delay >= skew_time,
        "hamesh took over {delay:?} after priority 0, but Skew_Time is {skew_time:?}"
    );
    Ok(())
}

/// A BACKUP does not preempt an equal priority (RFC 9568 section 6.4.2). Of two MASTERs with equal
/// priority, the one with the higher address remains (section 6.4.3).
fn higher_address_wins_tie(fixture: &Fixture, kind: PeerKind) -> Result<()> {
    let (topology, variant) = (&fixture.topology, fixture.protocol.variant);
    let peer = Peer::start(fixture, kind, PRIORITIES[0])?;
    provoke_two_masters(fixture)?;
    // The peer has the higher address, except that FRR derives its IPv6 source from the virtual
    // MAC.
    let either_may_win = kind == PeerKind::Frr && variant.ipv6;
    // Clients are not checked, because the peer need not announce the VIP when the partition heals.
    wait_sole_responder(&topology.observer, |owner| either_may_win || owner == PEER)?;
    peer.stop()?;
    topology.wait_owner("lb1")?;

    if kind == PeerKind::Keepalived && [V3, V3_IPV6, V2].contains(&variant) {
        let (lower_address, prefix) = if variant.ipv6 {
            ("fe80::5", 64)
        } else {
            ("10.77.0.5", 32)
        };
        topology
            .peer
            .add_address(LAN_NIC, lower_address.parse::<IpAddr>()?, prefix)?;
        let keepalived =
            fixture.start_keepalived(PRIORITIES[0], &format!("mcast_src_ip {lower_address}\n"))?;
        provoke_two_masters(fixture)?;
        topology
            .wait_owner("lb1")
            .context("the peer has the lower address")?;
        stop_keepalived(keepalived)?;
        topology.wait_owner("lb1")?;
    }
    Ok(())
}

/// Checks that the peer stays BACKUP, then isolates it until it is MASTER too.
fn provoke_two_masters(fixture: &Fixture) -> Result<()> {
    let topology = &fixture.topology;
    fixture.ensure_stable_master("lb1", PRIORITIES[0])?;
    let directors = topology.directors.iter().map(|director| director.lan);
    let others: Vec<_> = directors
        .chain(topology.clients.iter().map(|(_, port)| *port))
        .collect();
    let _partition = topology
        .lan
        .cut(&[topology.peer_lan], &others, FrameFilter::Any);
    wait_until("the isolated peer to own the VIP too", || {
        topology.observer.owners() == ["lb1", PEER]
    })?;
    // Keep the initial announcements of the peer from the clients: they precede its next
    // advertisement. An isolated unicast peer sends no advertisements, because it cannot resolve
    // their destinations.
    if fixture.protocol.variant.unicast {
        Ok(())
    } else {
        wait_adverts(&topology.observer, PEER, 1)
    }
}

fn check_excluded_addresses(fixture: &Fixture, present: bool) -> Result<()> {
    let addresses = run_on(
        &fixture.topology.directors[0].host,
        "ip",
        &["address", "show", "dev", LAN_NIC],
    )?;
    for address in EXCLUDED_ADDRESSES {
        let problem = if present { "lacks" } else { "still has" };
        ensure!(
            addresses.contains(address) == present,
            "lb1 {problem} {address}:\n{addresses}"
        );
    }
    Ok(())
}

/// A MASTER sends multicast advertisements from the virtual MAC (RFC 9568 section 7.2).
fn check_advert_source_mac(fixture: &Fixture) -> Result<()> {
    let variant = fixture.protocol.variant;
    let Some(mac) = variant.virtual_mac().filter(|_| !variant.unicast) else {
        return Ok(());
    };
    for advert in fixture
        .topology
        .observer
        .adverts(fixture.started, Instant::now())
    {
        ensure!(
            advert.header.priority == 0 || advert.mac == mac,
            "not sent from the virtual MAC: {advert:?}"
        );
    }
    Ok(())
}

/// Neighbour advertisements for the VIP carry the virtual MAC (RFC 9568 section 8.2.2).
fn check_neighbour_advertisements(capture: &Path, variant: VrrpVariant) -> Result<()> {
    let (Some(mac), IpAddr::V6(vip)) = (variant.virtual_mac(), variant.vip()) else {
        return Ok(());
    };
    let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
    let for_vip = format!("icmpv6.type == 136 && icmpv6.nd.na.target_address == {vip}");
    // The reply to a unicast solicitation has no link-layer address option.
    let other_mac = format!(
        "{for_vip} && (eth.src != {mac} || (icmpv6.opt.linkaddr && icmpv6.opt.linkaddr != {mac}))"
    );
    check_capture(capture, &for_vip, 1, &other_mac)
}
