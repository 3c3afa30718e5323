//! A pair with a tie-breaker, behind switches and gateways that limit or answer ARP and NDP.

use super::tie_breaker::Pair;
use crate::harness::TestCase;
use crate::testbed::{LB1, LB2, ensure_contains, ensure_fails, ip};
use anyhow::{Result, ensure};
use hamesh_lab::frame::{FrameFilter, NeighbourKind};
use hamesh_lab::host::Host;
use hamesh_lab::neighbours::{ArpRequester, NeighbourFeatures, SentPacket, peak_rate};
use hamesh_lab::switch::{Impairment, Switch};
use hamesh_lab::topology::router_addresses;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

/// The default limit of dynamic ARP inspection.
const SWITCH_LIMIT: usize = 15;
/// Two ARP replies a second.
const RATE_LIMIT: Impairment = Impairment::Police(Duration::from_millis(500));
const IPV4: VrrpVariant = VrrpVariant::V3;
const IPV6: VrrpVariant = VrrpVariant { ipv6: true, ..IPV4 };

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, variant, addresses, body: fn(&mut Pair) -> Result<()>| {
        let test =
            move |dir: &Path| body(&mut Pair::start(dir, variant, &other_groups(addresses))?);
        TestCase::new(format!("members::switches::{name}"), test).full()
    };

    vec![
        case(
            "one_address_stays_within_the_limit",
            IPV4,
            1,
            stays_within_the_limit,
        ),
        case(
            "three_addresses_stay_within_the_limit",
            IPV4,
            3,
            stays_within_the_limit,
        ),
        case(
            "both_families_share_the_limit",
            IPV6,
            2,
            stays_within_the_limit,
        ),
        case(
            "failback_of_one_address_stays_within_the_limit_beside_five_clients",
            IPV4,
            1,
            |pair| failback_stays_within_the_limit(pair, 5),
        ),
        case(
            "failback_of_two_addresses_stays_within_the_limit_beside_five_clients",
            IPV4,
            2,
            |pair| failback_stays_within_the_limit(pair, 5),
        ),
        case(
            "answering_switch_has_one_owner_and_a_failover",
            IPV4,
            1,
            answering_switch,
        ),
        case(
            "answering_switch_has_one_owner_and_a_failover_with_ipv6",
            IPV6,
            1,
            answering_switch,
        ),
        case(
            "unfit_tie_breaker_is_refused",
            IPV4,
            1,
            unfit_tie_breaker_is_refused,
        ),
        case(
            "guest_of_the_other_director_is_refused",
            IPV4,
            1,
            guest_is_refused,
        ),
        case(
            "rate_limit_after_a_silence_is_reported",
            IPV4,
            1,
            rate_limit_after_a_silence_is_reported,
        ),
    ]
}

/// IPv4 groups with one address each, so that the pair has `addresses` in all.
fn other_groups(addresses: u8) -> String {
    let group = |number| {
        format!(
            "[vip.web{number}]\ninterface = '{LAN_NIC}'\nvrid = 6{number}\n\
             addresses = ['10.77.0.10{number}/24']\npriority = {{ lb1 = 200, lb2 = 150 }}\n"
        )
    };
    (1..addresses).map(group).collect()
}

fn sent_by(pair: &Pair, node: usize, start: Instant) -> Vec<SentPacket> {
    let topology = &pair.bed.topology;
    let port = topology.directors[node].lan;
    topology.lan.neighbour_packets(port, start)
}

fn peak_probe_rate(packets: &[SentPacket]) -> usize {
    let is_probe = |sent: &&SentPacket| sent.packet.kind == NeighbourKind::Request;
    peak_rate(packets.iter().filter(is_probe))
}

/// Stops the kernel's own requests for the other hosts, which would look like probes.
fn add_static_neighbours(pair: &Pair) -> Result<()> {
    const HOSTS: [u8; 5] = [11, 12, 15, 31, 32];

    for host in HOSTS {
        let addresses = [
            format!("10.77.0.{host}"),
            format!("fd77::{host:x}"),
            format!("fe80::aff:fe4d:{host:x}"),
        ];
        for address in addresses {
            let entry = format!("{address} lladdr 02:00:0a:4d:00:{host:02x} dev {LAN_NIC}");
            for node in [LB1, LB2] {
                ip(pair.bed.host(node), &format!("neighbour replace {entry}"))?;
            }
        }
    }
    Ok(())
}

fn stays_within_the_limit(pair: &mut Pair) -> Result<()> {
    pair.bed
        .topology
        .lan
        .set_neighbour_features(NeighbourFeatures {
            limit: Some(SWITCH_LIMIT),
            ..NeighbourFeatures::default()
        });

    add_static_neighbours(pair)?;

    // The observer's requests hide the clients' from the budget, so the command would not wait for
    // the second burst of announcements.
    wait_for_announcements(pair, LB1)?;

    // The command rehearses, so the next rehearsal is minutes away.
    let gateway = router_addresses(pair.bed.topology.vip().is_ipv6()).peer;
    choose(pair, &gateway.to_string())?;
    pair.bed.ensure_keeps_vip("lb1", Instant::now())?;

    let start = Instant::now();
    pair.bed.ensure_keeps_vip("lb1", start)?;
    for node in [LB1, LB2] {
        let packets = sent_by(pair, node, start);
        let rate = peak_probe_rate(&packets);
        ensure!(
            (1..=3).contains(&rate),
            "{rate} probes at rest: {packets:#?}"
        );
    }

    let start = Instant::now();
    let topology = &pair.bed.topology;
    topology.lan.set_plugged(topology.directors[LB1].lan, false);
    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;
    ensure_within_the_limit(pair, LB2, start)?;

    // The failback.
    let start = Instant::now();
    let topology = &pair.bed.topology;
    topology.lan.set_plugged(topology.directors[LB1].lan, true);
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_serving(LB1)?;
    ensure_within_the_limit(pair, LB1, start)
}

/// Waits for two windows, which include the new `holder`'s second burst of announcements.
fn wait_for_announcements(pair: &Pair, holder: usize) -> Result<()> {
    let name = pair.bed.cluster.name(holder);
    let served_at = Instant::now();
    pair.bed.ensure_keeps_vip(name, served_at)?;
    pair.bed.ensure_keeps_vip(name, served_at)
}

/// Checks the packets of the new `holder` from `start` until it has finished its announcements.
fn ensure_within_the_limit(pair: &Pair, holder: usize, start: Instant) -> Result<()> {
    wait_for_announcements(pair, holder)?;

    let packets = sent_by(pair, holder, start);
    let probes = peak_probe_rate(&packets);
    let total = peak_rate(&packets);
    println!("at most {probes} probes and {total} packets in a second");
    ensure!(probes <= 8 && total <= SWITCH_LIMIT, "{packets:#?}");
    Ok(())
}

/// Switches lb1 off and on, while `clients` each send a request for the VIP once a second.
fn failback_stays_within_the_limit(pair: &mut Pair, clients: u32) -> Result<()> {
    const FAILBACKS: usize = 3;
    const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 15);

    add_static_neighbours(pair)?;
    let _requester = ArpRequester::start(&pair.bed.topology.peer, GATEWAY, VIP, clients)?;

    for _ in 0..FAILBACKS {
        let port = pair.bed.topology.directors[LB1].lan;
        pair.bed.topology.lan.set_plugged(port, false);
        pair.cut_power(LB1)?;
        pair.wait_serving(LB2)?;

        let start = Instant::now();
        set_other_requests(pair, false);
        pair.bed.topology.lan.set_plugged(port, true);
        pair.bed.cluster.start(LB1, &[])?;

        // The status is OK only after a rehearsal.
        wait_for("the failback and a rehearsal", || {
            let status = pair.bed.status_json(LB1)?;
            ensure!(status["vips"][0]["holder"] == "lb1", "{status}");
            ensure_contains(&pair.bed.cluster.status_text(LB1, &[])?, &[": OK"])
        })?;

        let packets = sent_by(pair, LB1, start);
        let is_for_client = |sent: &&SentPacket| {
            sent.packet.kind == NeighbourKind::Reply && sent.packet.sender == VIP
        };
        let replies = peak_rate(packets.iter().filter(is_for_client));
        let total = peak_rate(&packets);
        println!("at most {replies} replies to clients and {total} packets in a second");
        ensure!(replies > 1 && total <= SWITCH_LIMIT, "{packets:#?}");

        set_other_requests(pair, true);
        pair.wait_protected()?;
    }
    Ok(())
}

/// Stops or resumes the requests of the observer and of the lab's own clients.
fn set_other_requests(pair: &Pair, is_enabled: bool) {
    let topology = &pair.bed.topology;
    topology.observer.set_paused(!is_enabled);
    for (_, port) in &topology.clients {
        topology.lan.set_plugged(*port, is_enabled);
    }
}

fn answering_switch(pair: &mut Pair) -> Result<()> {
    let topology = &pair.bed.topology;
    topology.lan.set_neighbour_features(NeighbourFeatures {
        answers_from_table: true,
        ..NeighbourFeatures::default()
    });
    let gateway = router_addresses(topology.vip().is_ipv6()).peer;
    let risk = "could answer on both sides of a split LAN";
    ensure_contains(&choose(pair, &gateway.to_string())?, &[risk])?;
    wait_for("the risk in the status", || {
        ensure_contains(&pair.bed.cluster.status_text(LB1, &[])?, &[": OK", risk])
    })?;

    // Only the beacon frames are left to show the standby that the holder runs.
    let start = Instant::now();
    let [lb1, lb2] = [LB1, LB2].map(|node| [topology.directors[node].lan]);
    let blocked = (
        pair.block_mesh(),
        topology.lan.cut(&lb1, &lb2, FrameFilter::Vrrp),
    );
    pair.wait_warning(LB2, "that node serves alone")?;
    pair.bed.ensure_keeps_vip("lb1", start)?;
    drop(blocked);
    pair.wait_protected()?;

    // The switch keeps answering for lb1 and for the VIP.
    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;
    pair.bed.ensure_never_two_owners()
}

fn choose(pair: &Pair, address: &str) -> Result<String> {
    pair.bed
        .cluster
        .command(LB1, &["pair", "tie-breaker", address])
}

fn unfit_tie_breaker_is_refused(pair: &mut Pair) -> Result<()> {
    let start = Instant::now();
    let topology = &pair.bed.topology;
    let [lb1, lb2, candidate] = [0, 1, 2].map(|node| [topology.directors[node].lan]);
    let address = router_addresses(false).directors[2].to_string();

    let delay = Impairment::Delay(Duration::from_millis(150), Duration::from_millis(160));
    for (impairment, error) in [
        (RATE_LIMIT, "does not answer 5 probes a second"),
        (delay, "does not answer within 100 ms"),
    ] {
        let _fault = topology
            .lan
            .impair(&candidate, &lb2, FrameFilter::Arp, impairment);
        ensure_fails(choose(pair, &address), &["tested from lb2", error])?;
    }

    let isolated = [FrameFilter::Arp, FrameFilter::OtherProtocols]
        .map(|filter| topology.lan.cut_one_way(&lb2, &lb1, filter));
    ensure_fails(choose(pair, &address), &["tested from lb2", "beacons"])?;
    drop(isolated);

    choose(pair, &address)?;
    pair.wait_protected()?;
    pair.bed.ensure_keeps_vip("lb1", start)
}

/// The guest hangs on a bridge that has taken over the name and the address of lb2's interface.
fn guest_is_refused(pair: &mut Pair) -> Result<()> {
    pair.bed.cluster.stop(LB2)?;
    let host = pair.bed.host(LB2);
    let address = router_addresses(false).directors[LB2];
    host.remove_address(LAN_NIC, address)?;
    ip(host, &format!("link set {LAN_NIC} down name uplink"))?;
    ip(
        host,
        &format!("link add {LAN_NIC} address 02:00:0a:4d:00:0c up type bridge"),
    )?;
    host.add_address(LAN_NIC, address, PREFIX)?;

    let guest = Host::new("guest", &pair.bed.topology.dir)?;
    let cable = Switch::new("guest", 1, None)?;
    cable.attach(host, "guest", [2, 0, 10, 77, 2, 41])?;
    cable.attach(&guest, LAN_NIC, [2, 0, 10, 77, 0, 41])?;
    guest.add_address(LAN_NIC, Ipv4Addr::new(10, 77, 0, 41), PREFIX)?;
    for port in ["uplink", "guest"] {
        ip(host, &format!("link set {port} master {LAN_NIC} up"))?;
    }

    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_protected()?;
    ensure_fails(
        choose(pair, "10.77.0.41"),
        &["tested from lb2", "runs on a director"],
    )
}

/// The gateway is replaced by one with a rate limit, long before the next periodic rehearsal.
fn rate_limit_after_a_silence_is_reported(pair: &mut Pair) -> Result<()> {
    let start = Instant::now();
    pair.set_tie_breaker_alive(false);
    pair.wait_warning(LB2, "does not answer")?;

    let topology = &pair.bed.topology;
    let standby = [topology.directors[LB2].lan];
    let limit = topology
        .lan
        .impair(&[topology.peer_lan], &standby, FrameFilter::Arp, RATE_LIMIT);
    pair.set_tie_breaker_alive(true);

    pair.wait_warning(LB2, "does not answer 5 probes a second")?;
    wait_for("the failed rehearsal", || {
        let status = pair.bed.cluster.status_text(LB1, &[])?;
        ensure_contains(
            &status,
            &["DEGRADED", "cannot safely serve without its peer"],
        )
    })?;
    drop(limit);

    pair.wait_protected()?;
    pair.bed.ensure_keeps_vip("lb1", start)
}
