//! LAN ports that fail while keeping their carrier, with two directors and a witness.

use super::fixture::heal;
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, Testbed, base_config, ensure_contains, ip};
use crate::vrrp::{V3, V3_IPV6, V3_IPV6_VMAC, V3_UNICAST, V3_VMAC, variant_name};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS, edit};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::Host;
use hamesh_lab::neighbours::NeighbourFeatures;
use hamesh_lab::status::Status;
use hamesh_lab::switch::{Fault, Switch};
use hamesh_lab::topology::{Topology, router_addresses};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{holds_for, wait_for, wait_until};
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

/// Longer than the master down interval and a lease.
const OBSERVATION: Duration = Duration::from_secs(6);

pub fn cases() -> Vec<TestCase> {
    let dead_port = |variant| {
        let name = format!("dead_port_moves_vip_{}", variant_name(variant));
        case(&name, move |dir| {
            expect_takeover(&start(dir, variant)?, cut_holder)
        })
    };
    let mut cases = vec![
        dead_port(V3),
        case("port_that_cannot_send_moves_vip", |dir| {
            expect_takeover(&start(dir, V3_UNICAST)?, cut_sending)
        })
        .full(),
        case("port_that_cannot_receive_moves_vip", |dir| {
            expect_takeover(&start(dir, V3)?, cut_receiving)
        })
        .full(),
        case("dead_port_moves_vip_between_adverts", long_interval).full(),
        case("bridged_guest_does_not_hide_dead_uplink", bridged_guests).full(),
        case("even_split_warns_and_moves_no_vip", even_split).full(),
        case("lost_probes_move_no_vip_while_the_port_works", lost_probes).full(),
        case("switch_that_answers_does_not_hide_dead_port", |dir| {
            answering_switch(dir, V3)
        })
        .full(),
        case(
            "switch_that_answers_does_not_hide_dead_port_with_ipv6",
            |dir| answering_switch(dir, V3_IPV6),
        )
        .full(),
        case("proxy_is_reported_and_hides_no_conflict", proxy).full(),
        case("director_in_another_subnet_is_refused", |dir| {
            other_subnet(dir, true)
        })
        .full(),
        case("other_subnet_on_the_same_lan_is_no_obstacle", |dir| {
            other_subnet(dir, false)
        })
        .full(),
    ];
    cases.extend(
        [V3_IPV6, V3_UNICAST, V3_VMAC, V3_IPV6_VMAC].map(|variant| dead_port(variant).full()),
    );
    cases
}

fn case(name: &str, body: impl FnOnce(&Path) -> Result<()> + 'static) -> TestCase {
    TestCase::new(format!("faults::lan_port::{name}"), body).needs(&["ip"])
}

/// A network whose clients resolve the VIP once, like a router with a long ARP timeout.
fn network(dir: &Path, variant: VrrpVariant) -> Result<Topology> {
    let topology = Topology::with_vip(dir, 1, variant.vip(), Duration::from_millis(10))?;
    for (client, _) in &topology.clients {
        for table in ["arp_cache", "ndisc_cache"] {
            ip(
                client.host(),
                &format!("ntable change name {table} dev {LAN_NIC} delay_probe 3600000"),
            )?;
        }
    }
    Ok(topology)
}

fn start(dir: &Path, variant: VrrpVariant) -> Result<Testbed> {
    form(network(dir, variant)?, &base_config(variant))
}

/// The other nodes join after the clients have resolved the VIP, so only lb1 knows the clients.
fn form(topology: Topology, config: &str) -> Result<Testbed> {
    let config = format!("{config}legacy_peers = []\n");
    Testbed::new(topology, "lb1", |topology| {
        let mut cluster = Cluster::bootstrap(topology, hamesh(), &config, &mut |_| {})?;
        topology.wait_owner("lb1")?;
        [LB2, WITNESS]
            .into_iter()
            .try_for_each(|node| cluster.join(node, &mut |_| {}))?;
        cluster.wait(LB2, "three voters and two candidates", |status| {
            status.nodes.iter().filter(|node| node.voter).count() == 3
                && status.vip().is_some_and(|vip| vip.candidates.len() == 2)
        })?;
        Ok(cluster)
    })
}

fn cut_holder(topology: &Topology) -> Fault {
    topology.lan.cut(
        &[topology.directors[LB1].lan],
        &topology.lan_ports_except(LB1, &[]),
        FrameFilter::Any,
    )
}

fn cut_sending(topology: &Topology) -> Fault {
    topology.lan.cut_one_way(
        &[topology.directors[LB1].lan],
        &topology.lan_ports_except(LB1, &[]),
        FrameFilter::Any,
    )
}

fn cut_receiving(topology: &Topology) -> Fault {
    topology.lan.cut_one_way(
        &topology.lan_ports_except(LB1, &[]),
        &[topology.directors[LB1].lan],
        FrameFilter::Any,
    )
}

/// After the takeover lb1 is a standby with a dead port and the higher priority. It must wait for
/// the repair.
fn expect_takeover(bed: &Testbed, inject: fn(&Topology) -> Fault) -> Result<()> {
    bed.ensure_keeps_vip("lb1", Instant::now())?;
    let fault = inject(&bed.topology);
    bed.wait_failover("lb2", "takeover")?;
    expect_warning_without_move(bed, "lb2", "lb1")?;
    heal(fault)?;
    bed.wait_failover("lb1", "preemption after the repair")?;
    bed.ensure_never_two_owners()
}

fn expect_warning_without_move(bed: &Testbed, holder: &str, standby: &str) -> Result<()> {
    let start = Instant::now();
    bed.ensure_keeps_vip(holder, start)?;
    let expected = format!("the holder {holder} is unreachable on the LAN from {standby}");
    for node in [LB1, LB2, WITNESS] {
        bed.cluster.wait(node, &expected, |status| {
            status.warnings.iter().any(|text| text.contains(&expected))
        })?;
    }
    // Two windows outlast the leader's minimum time between moves.
    bed.ensure_keeps_vip(holder, start)
}

fn long_interval(dir: &Path) -> Result<()> {
    let config = edit(&base_config(V3), "interval = \"1s\"", "interval = \"40s\"");
    expect_takeover(&form(network(dir, V3)?, &config)?, cut_holder)
}

fn bridged_guests(dir: &Path) -> Result<()> {
    let topology = network(dir, V3)?;
    let _guests = [
        add_bridge_with_guest(&topology, LB1, 41)?,
        add_bridge_with_guest(&topology, LB2, 42)?,
    ];
    expect_takeover(
        &form(topology, &edit(&base_config(V3), LAN_NIC, "br0"))?,
        cut_holder,
    )
}

/// Moves the director's address to a bridge. The guest is its default gateway, and so the first
/// host to be probed.
fn add_bridge_with_guest(
    topology: &Topology,
    director: usize,
    number: u8,
) -> Result<(Host, Switch)> {
    let (host, address) = (
        &topology.directors[director].host,
        router_addresses(false).directors[director],
    );
    let guest = Host::new(&format!("guest{number}"), &topology.dir)?;
    let (cable, guest_address) = (
        Switch::new(guest.name(), 1, None)?,
        Ipv4Addr::new(10, 77, 0, number),
    );
    cable.attach(host, "guest", [2, 0, 10, 77, 2, number])?;
    cable.attach(&guest, LAN_NIC, [2, 0, 10, 77, 0, number])?;
    guest.add_address(LAN_NIC, guest_address, PREFIX)?;
    host.remove_address(LAN_NIC, address)?;
    ip(host, "link add br0 up type bridge")?;
    for port in [LAN_NIC, "guest"] {
        ip(host, &format!("link set {port} master br0 up"))?;
    }
    host.add_address("br0", address, PREFIX)?;
    ip(host, &format!("route add default via {guest_address}"))?;
    wait_until("the guest to reply", || {
        let entry = host.bash(&format!(
            "echo > /dev/udp/{guest_address}/9; ip neighbour show {guest_address}"
        ));
        entry.is_ok_and(|entry| entry.contains("lladdr"))
    })?;
    Ok((guest, cable))
}

/// An overloaded port loses the unmarked probes, while the clients' packets still arrive.
fn lost_probes(dir: &Path) -> Result<()> {
    let bed = start(dir, V3)?;
    let topology = &bed.topology;

    let start = Instant::now();
    let fault = topology.lan.cut_one_way(
        &topology.lan_ports_except(LB1, &[]),
        &[topology.directors[LB1].lan],
        FrameFilter::Arp,
    );
    expect_warning_without_move(&bed, "lb1", "lb2")?;
    bed.ensure_keeps_vip("lb1", start)?;
    heal(fault)
}

fn answering_switch(dir: &Path, variant: VrrpVariant) -> Result<()> {
    let bed = start(dir, variant)?;
    let lan = &bed.topology.lan;
    lan.set_neighbour_features(NeighbourFeatures {
        answers_from_table: true,
        ..NeighbourFeatures::default()
    });
    bed.ensure_keeps_vip("lb1", Instant::now())?;

    lan.set_plugged(bed.topology.directors[LB1].lan, false);
    bed.wait_failover("lb2", "takeover")?;
    bed.ensure_keeps_vip("lb2", Instant::now())?;
    bed.ensure_never_two_owners()
}

fn proxy(dir: &Path) -> Result<()> {
    let bed = start(dir, V3)?;
    bed.topology.lan.set_neighbour_features(NeighbourFeatures {
        has_proxy: true,
        ..NeighbourFeatures::default()
    });
    let expect = |phrases: &[&str]| {
        wait_for("the report", || {
            ensure_contains(&bed.cluster.status_text(LB1, &[])?, phrases)
        })
    };

    expect(&[": OK", "02:00:0a:4d:09:09 answers ARP or NDP"])?;
    let events = bed.cluster.command(LB1, &["events"])?;
    ensure!(!events.contains("CONFLICT"), "{events}");

    bed.topology.peer.add_address(LAN_NIC, VIP, 32)?;
    expect(&["CONFLICT: the host with MAC 02:00:0a:4d:00:0f"])
}

fn even_split(dir: &Path) -> Result<()> {
    let bed = start(dir, V3)?;
    let side = [bed.topology.directors[LB1].lan, bed.topology.clients[0].1];
    let split = bed.topology.lan.cut(
        &side,
        &bed.topology.lan_ports_except(LB1, &side),
        FrameFilter::Any,
    );
    expect_warning_without_move(&bed, "lb1", "lb2")?;
    heal(split)?;
    bed.cluster.wait(LB2, "no warning", |status| {
        !status
            .warnings
            .iter()
            .any(|text| text.contains("on the LAN"))
    })?;
    Ok(())
}

/// lb2 has an address in another subnet. If `is_separate`, it is also on another LAN.
fn other_subnet(dir: &Path, is_separate: bool) -> Result<()> {
    let topology = network(dir, V3)?;
    let lb2 = &topology.directors[LB2];
    ip(&lb2.host, &format!("-4 address flush dev {LAN_NIC}"))?;
    ip(
        &lb2.host,
        &format!("address add 10.99.0.2/24 dev {LAN_NIC}"),
    )?;
    let others = topology.lan_ports_except(LB2, &[]);
    let _separation = is_separate.then(|| topology.lan.cut(&[lb2.lan], &others, FrameFilter::Any));
    let mut cluster = Cluster::bootstrap(&topology, hamesh(), &base_config(V3), &mut |_| {})?;
    topology.wait_owner("lb1")?;
    [LB2, WITNESS]
        .into_iter()
        .try_for_each(|node| cluster.join(node, &mut |_| {}))?;
    cluster.wait(LB2, "three voters", |status| {
        status.nodes.iter().filter(|node| node.voter).count() == 3
    })?;
    let lb2_holds = |status: &Status| {
        status
            .vip()
            .is_some_and(|vip| vip.holder.as_deref() == Some("lb2"))
    };
    let ensure_explained = |cluster: &Cluster| {
        let status = cluster.status_text(WITNESS, &[])?;
        ensure!(status.contains("not on the VIP's LAN"), "{status}");
        Ok(())
    };
    if is_separate {
        wait_for("the reason in the status", || ensure_explained(&cluster))?;
    }
    cluster.stop(LB1)?;
    // The new process cannot learn the subnets of lb1.
    cluster.restart(LB2)?;
    if is_separate {
        wait_for("the reason after the restart", || {
            ensure_explained(&cluster)
        })?;
    }
    cluster.wait(WITNESS, "the takeover", |status| {
        is_separate || lb2_holds(status)
    })?;
    holds_for(OBSERVATION, || {
        ensure!(
            lb2_holds(&cluster.status(WITNESS)?) != is_separate,
            "the VIP has the wrong holder"
        );
        if is_separate {
            ensure_explained(&cluster)
        } else {
            Ok(())
        }
    })?;
    cluster.start(LB1, &[])?;
    topology.wait_owner("lb1")
}
