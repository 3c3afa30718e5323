//! keepalived instance options and their hamesh equivalents behave alike on the wire.

use super::fixture::{
    Fixture, HIGH_PRIORITY, LOW_PRIORITY, PEER, Protocol, check_capture, new_topology,
    wait_sole_responder,
};
use crate::harness::TestCase;
use crate::vrrp::{
    TAKEOVER_ADVERTS, V2, V2_AH, V3, V3_IPV6, V3_VMAC, ensure_owned_since, is_director,
    stop_keepalived, wait_adverts,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::topology::{PRIORITIES, Topology};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, wait_until};
use std::path::Path;
use std::time::Instant;

/// Source addresses that no interface has.
const UNASSIGNED_SOURCES: &str = "source = { lb1 = \"10.99.0.11\", lb2 = \"10.99.0.12\", lb3 = \"10.99.0.13\" }\ntrack_src_ip = false\n";

/// An option that changes the headers of advertisements.
struct HeaderOption {
    test_name: &'static str,
    variant: VrrpVariant,
    hamesh: &'static str,
    keepalived: &'static str,
    /// A tshark display filter for advertisements that disregard the option.
    forbidden: &'static str,
}

const HEADER_OPTIONS: [HeaderOption; 4] = [
    HeaderOption {
        test_name: "interop::vmac_xmit_base_advertises_from_interface_mac",
        variant: V3_VMAC,
        hamesh: "vmac_xmit_base = true\n",
        keepalived: "vmac_xmit_base\n",
        forbidden: "vrrp && eth.src[0:5] == 00:00:5e:00:01",
    },
    HeaderOption {
        test_name: "interop::mcast_dst_ip_sets_ipv4_group",
        variant: V3,
        hamesh: "multicast = \"224.0.0.77\"\n",
        keepalived: "mcast_dst_ip 224.0.0.77\n",
        forbidden: "vrrp && ip.dst != 224.0.0.77",
    },
    HeaderOption {
        test_name: "interop::mcast_dst_ip_sets_ipv6_group",
        variant: V3_IPV6,
        hamesh: "multicast = \"ff02::77\"\n",
        keepalived: "mcast_dst_ip ff02::77\n",
        forbidden: "vrrp && ipv6.dst != ff02::77",
    },
    HeaderOption {
        test_name: "interop::mcast_src_ip_sets_unassigned_source",
        variant: V3,
        hamesh: UNASSIGNED_SOURCES,
        keepalived: "mcast_src_ip 10.99.0.9\n",
        forbidden: "vrrp && ip.src != 10.99.0.0/24",
    },
];

pub fn cases() -> Vec<TestCase> {
    let headers = HEADER_OPTIONS.map(|option| {
        TestCase::new(option.test_name, move |dir| {
            header_option_interoperates(dir, &option)
        })
        .needs(&["keepalived", "tshark"])
    });
    let others = [
        TestCase::new(
            "interop::unassigned_source_allows_failback",
            unassigned_source_allows_failback,
        ),
        TestCase::new(
            "interop::nopreempt_keeps_lower_priority_master",
            nopreempt_keeps_lower_priority_master,
        )
        .needs(&["keepalived"]),
        TestCase::new(
            "interop::address_owner_always_preempts",
            address_owner_always_preempts,
        )
        .needs(&["keepalived"]),
        TestCase::new(
            "interop::no_accept_drops_traffic_to_vip",
            no_accept_drops_traffic_to_vip,
        )
        .needs(&["keepalived"]),
        TestCase::new("interop::reload_enables_ah", reload_enables_ah).needs(&["keepalived"]),
    ];
    headers
        .into_iter()
        .chain(others)
        .map(TestCase::full)
        .collect()
}

fn header_option_interoperates(dir: &Path, option: &HeaderOption) -> Result<()> {
    let fixture = Fixture::start(dir, Protocol::fast(option.variant), option.hamesh)?;
    let capture = dir.join("lan.pcap");
    fixture
        .topology
        .lan
        .start_capture(&capture, &[FrameFilter::Vrrp])?;

    let keepalived = fixture.start_keepalived(LOW_PRIORITY, option.keepalived)?;
    fixture.ensure_stable_master("lb1", PRIORITIES[0])?;
    stop_keepalived(keepalived)?;

    let keepalived = fixture.start_keepalived(HIGH_PRIORITY, option.keepalived)?;
    fixture.topology.wait_owner(PEER)?;
    fixture.ensure_stable_master(PEER, HIGH_PRIORITY)?;
    stop_keepalived(keepalived)?;
    fixture.topology.wait_owner("lb1")?;

    fixture.topology.lan.finish_capture()?;
    check_capture(&capture, "vrrp", 2 * TAKEOVER_ADVERTS, option.forbidden)?;
    fixture.finish()
}

/// A reconnected director needs an ARP reply before it takes the VIP back, and no host replies for
/// the source addresses.
fn unassigned_source_allows_failback(dir: &Path) -> Result<()> {
    let fixture = Fixture::start(dir, Protocol::fast(V3), UNASSIGNED_SOURCES)?;
    let topology = &fixture.topology;
    topology.lan.set_plugged(topology.directors[0].lan, false);
    topology.wait_owner("lb2")?;
    topology.lan.set_plugged(topology.directors[0].lan, true);
    topology.wait_owner("lb1")?;
    fixture.finish()
}

fn nopreempt_keeps_lower_priority_master(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::start(dir, Protocol::fast(V3), "nopreempt = true\n")?;
    let keepalived = fixture.start_keepalived(HIGH_PRIORITY, "nopreempt\n")?;
    fixture.ensure_stable_master("lb1", PRIORITIES[0])?;
    stop_keepalived(keepalived)?;

    let keepalived = fixture.start_keepalived(LOW_PRIORITY, "")?;
    fixture.stop_directors()?;
    fixture.topology.wait_owner(PEER)?;
    fixture.start_directors()?;
    fixture.ensure_stable_master_for(PEER, LOW_PRIORITY, 2 * TAKEOVER_ADVERTS)?;
    stop_keepalived(keepalived)?;
    // The first director to claim keeps the VIP. That is lb1 only if it is scheduled within its
    // lead in Skew_Time.
    let owner = fixture
        .topology
        .wait_stable_service(fixture.protocol.interval, TIMEOUT)?;
    ensure!(
        is_director(&owner),
        "{owner} owns the VIP after keepalived stopped"
    );
    fixture.finish()
}

/// Priority 255 preempts even with `nopreempt` (RFC 9568 section 6.1).
fn address_owner_always_preempts(dir: &Path) -> Result<()> {
    const OWNER_PRIORITY: u8 = 255;
    let protocol = Protocol::fast(V3);
    let toml = protocol.cluster_toml(
        &[OWNER_PRIORITY, PRIORITIES[1], PRIORITIES[2]],
        "nopreempt = true\n",
    );
    let mut fixture = Fixture::start_on(new_topology(dir, protocol)?, protocol, &toml)?;
    let keepalived = fixture.start_keepalived(OWNER_PRIORITY - 1, "")?;
    fixture.ensure_stable_master("lb1", OWNER_PRIORITY)?;
    fixture.stop_directors()?;
    fixture.topology.wait_owner(PEER)?;
    let from = Instant::now();
    fixture.start_directors()?;
    fixture.wait_preemption("lb1", PEER, from)?;
    stop_keepalived(keepalived)?;

    let from = Instant::now();
    fixture.reload_directors(&protocol.cluster_toml(&PRIORITIES, ""))?;
    wait_until("lb1 to advertise its new priority", || {
        fixture
            .topology
            .observer
            .adverts(from, Instant::now())
            .iter()
            .any(|advert| advert.header.priority == PRIORITIES[0])
    })?;
    fixture.ensure_stable_master("lb1", PRIORITIES[0])?;
    let from = Instant::now();
    let keepalived = fixture.start_keepalived(OWNER_PRIORITY, "")?;
    fixture.wait_preemption(PEER, "lb1", from)?;
    fixture.ensure_stable_master(PEER, OWNER_PRIORITY)?;
    stop_keepalived(keepalived)?;
    fixture.topology.wait_owner("lb1")?;
    fixture.finish()
}

/// keepalived stays BACKUP only if hamesh sends AH, and hamesh yields only if it receives AH.
fn reload_enables_ah(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::start(dir, Protocol::fast(V2), "")?;
    let incarnation = fixture.cluster.incarnation(0)?;
    fixture.protocol = Protocol::fast(V2_AH);
    fixture.reload_directors(&fixture.protocol.cluster_toml(&PRIORITIES, ""))?;

    let keepalived = fixture.start_keepalived(LOW_PRIORITY, "")?;
    fixture.ensure_stable_master("lb1", PRIORITIES[0])?;
    stop_keepalived(keepalived)?;

    let from = Instant::now();
    let keepalived = fixture.start_keepalived(HIGH_PRIORITY, "")?;
    fixture.wait_preemption(PEER, "lb1", from)?;
    stop_keepalived(keepalived)?;
    ensure!(
        fixture.cluster.incarnation(0)? == incarnation,
        "the reload restarted the daemon"
    );
    fixture.finish()
}

fn no_accept_drops_traffic_to_vip(dir: &Path) -> Result<()> {
    let protocol = Protocol::fast(V3);
    let mut fixture = Fixture::start(dir, protocol, "")?;
    fixture.reload_directors(&protocol.cluster_toml(&PRIORITIES, "accept = false\n"))?;
    ensure_answers_only_arp(&fixture.topology, "lb1").context("after the reload")?;

    // `strict_mode` implies `no_accept`.
    let keepalived = fixture.start_keepalived(HIGH_PRIORITY, "strict_mode\n")?;
    ensure_answers_only_arp(&fixture.topology, PEER).context("after starting keepalived")?;
    stop_keepalived(keepalived)?;
    ensure_answers_only_arp(&fixture.topology, "lb1").context("after stopping keepalived")?;
    fixture.cluster.kill(0)?;
    ensure_answers_only_arp(&fixture.topology, "lb2").context("after killing lb1")?;
    fixture.cluster.start(0, &[])?;
    ensure_answers_only_arp(&fixture.topology, "lb1").context("after starting lb1")?;

    fixture.reload_directors(&protocol.cluster_toml(&PRIORITIES, ""))?;
    fixture.topology.wait_owner("lb1")?;
    fixture.finish()
}

fn ensure_answers_only_arp(topology: &Topology, owner: &str) -> Result<()> {
    const LOST_REQUESTS: usize = 50;
    let clients = || topology.clients.iter().map(|(client, _)| client);
    wait_sole_responder(&topology.observer, |host| host == owner)?;
    wait_until("client requests to be dropped", || {
        clients().all(|client| {
            client
                .unanswered(client.last_reply().0, Instant::now())
                .len()
                >= LOST_REQUESTS
        })
    })?;
    let from = Instant::now();
    wait_adverts(&topology.observer, owner, TAKEOVER_ADVERTS)?;
    ensure!(
        clients().all(|client| client.last_reply().0 < from),
        "{owner} accepted traffic to the VIP"
    );
    ensure_owned_since(&topology.observer, owner, from)
}
