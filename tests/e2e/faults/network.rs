//! Partitions, packet loss and other faults of the LAN and the mesh network.

use super::fixture::{
    FAULT_DURATION, Fixture, LB1, LB2, LB3, SOAK_DURATION, harmless_scenario, heal, scenario,
};
use super::members::append_entries;
use crate::harness::{TestCase, report_latency};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{MESH_PORT, WITNESS};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::switch::{Fault, Impairment};
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_until};
use hamesh_lab::{LAN_NIC, VIP};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// 1 Mbit/s.
const SLOW_LINK: Impairment = Impairment::Throttle {
    rate: 125_000,
    max_delay: Duration::from_millis(500),
};
/// The minimum IPv6 MTU plus the Ethernet header.
const MIN_MTU_FRAME_BYTES: usize = 1280 + 14;

pub fn cases() -> Vec<TestCase> {
    vec![
        scenario("lan_partition_moves_vip_to_majority", lan_partition),
        scenario("holder_that_cannot_send_on_lan_is_replaced", |f| {
            fail_over(f, block_lan_from_holder)
        })
        .full(),
        scenario("isolated_holder_is_replaced", |fixture| {
            fail_over(fixture, |f| f.isolate(LB1))
        }),
        scenario("holder_that_cannot_send_to_mesh_is_replaced", |f| {
            fail_over(f, |f| block_mesh_from(f, LB1))
        })
        .full(),
        scenario("holder_that_cannot_receive_from_mesh_is_replaced", |f| {
            fail_over(f, block_mesh_to_holder)
        }),
        harmless_scenario("isolated_leader_moves_no_vip", |fixture| {
            isolate_each(fixture, &[WITNESS])
        })
        .full(),
        harmless_scenario("isolated_standby_moves_no_vip", |fixture| {
            isolate_each(fixture, &[LB2, LB3])
        })
        .full(),
        harmless_scenario("holder_cut_from_one_peer_keeps_quorum", cut_each_peer).full(),
        scenario(
            "holder_cut_from_leader_releases_on_link_down",
            link_down_without_leader,
        )
        .full(),
        scenario("vip_is_served_with_half_the_flows_lost", half_the_flows).full(),
        scenario("vip_is_served_with_30_percent_loss", |f| {
            expect_service(f, lose_frames(f, 300))
        })
        .full(),
        harmless_scenario("ten_percent_loss_moves_no_vip", |f| {
            expect_service(f, lose_frames(f, 100))
        })
        .full(),
        harmless_scenario(
            "delay_duplication_and_corruption_move_no_vip",
            unreliable_mesh,
        )
        .full(),
        harmless_scenario("node_catches_up_over_slow_links", slow_links).full(),
        harmless_scenario("mesh_works_with_minimum_mtu", minimum_mtu).full(),
        harmless_scenario("flushed_switch_table_drops_no_request", flush_switch_table).full(),
        scenario(
            "address_conflict_is_reported_and_moves_no_lease",
            address_conflict,
        )
        .full(),
        scenario(
            "witness_without_lease_port_does_not_regain_leadership",
            block_leader_lease_port,
        )
        .full(),
    ]
}

fn fail_over(fixture: &mut Fixture, inject: fn(&Fixture) -> Fault) -> Result<()> {
    heal(fixture.expect_failover(|fixture| Ok(inject(fixture)))?)
}

/// Checks that a director serves the VIP after `fault` has been in place for a while, and then
/// heals it.
fn expect_service(fixture: &Fixture, fault: Fault) -> Result<()> {
    sleep(SOAK_DURATION);
    fixture
        .topology
        .wait_stable_service(Duration::from_secs(3), TIMEOUT)?;
    heal(fault)
}

fn block_lan_from_holder(Fixture { topology, .. }: &Fixture) -> Fault {
    topology.lan.cut_one_way(
        &[topology.directors[LB1].lan],
        &topology.lan_ports_except(LB1, &[]),
        FrameFilter::Any,
    )
}

fn block_mesh_from(Fixture { topology, .. }: &Fixture, node: usize) -> Fault {
    topology.mesh.cut_one_way(
        &[topology.mesh_port(node)],
        &topology.mesh_ports_except(node),
        FrameFilter::Any,
    )
}

fn block_mesh_to_holder(Fixture { topology, .. }: &Fixture) -> Fault {
    topology.mesh.cut_one_way(
        &topology.mesh_ports_except(LB1),
        &[topology.mesh_port(LB1)],
        FrameFilter::Any,
    )
}

fn cut_holder_from(Fixture { topology, .. }: &Fixture, peer: usize) -> Fault {
    topology.mesh.cut(
        &[topology.mesh_port(LB1)],
        &[topology.mesh_port(peer)],
        FrameFilter::Any,
    )
}

fn lose_frames(Fixture { topology, .. }: &Fixture, permille: u16) -> Fault {
    topology.mesh.lossy(&topology.mesh_ports(), permille)
}

/// The holder and one client are on one side. The other directors and the other client are on the
/// other side.
fn lan_partition(fixture: &mut Fixture) -> Result<()> {
    let topology = &fixture.topology;
    let minority = [topology.directors[LB1].lan, topology.clients[0].1];
    let partition = topology.lan.cut(
        &minority,
        &topology.lan_ports_except(LB1, &minority),
        FrameFilter::Any,
    );
    wait_until("lb2 to serve the client on its side", || {
        topology.clients[1].0.last_reply().1 == "lb2" && topology.observer.owners() == ["lb2"]
    })?;
    fixture.expect_owner_stays(LB2)?;
    heal(partition)
}

fn isolate_each(fixture: &Fixture, nodes: &[usize]) -> Result<()> {
    for &node in nodes {
        let partition = fixture.isolate(node);
        fixture.expect_owner_stays(LB1)?;
        heal(partition)?;
        fixture.wait_healthy()?;
    }
    Ok(())
}

fn cut_each_peer(fixture: &mut Fixture) -> Result<()> {
    for peer in [WITNESS, LB2, LB3] {
        let cut = cut_holder_from(fixture, peer);
        fixture.expect_owner_stays(LB1)?;
        ensure!(
            fixture.cluster.status(LB1)?.cluster.quorum,
            "the holder renews its lease but reports no quorum"
        );
        heal(cut)?;
        fixture.wait_healthy()?;
    }
    Ok(())
}

fn link_down_without_leader(fixture: &mut Fixture) -> Result<()> {
    let cut = cut_holder_from(fixture, WITNESS);
    fixture.expect_owner_stays(LB1)?;
    fixture.expect_failover(|fixture| fixture.host(LB1).set_link_up(LAN_NIC, false))?;
    fixture.host(LB1).set_link_up(LAN_NIC, true)?;
    heal(cut)
}

/// A dead member of a link aggregate cuts some pairs of nodes and not others.
fn half_the_flows(fixture: &mut Fixture) -> Result<()> {
    let ports = fixture.topology.mesh_ports();
    expect_service(
        fixture,
        fixture
            .topology
            .mesh
            .cut(&ports, &ports, FrameFilter::EverySecondFlow),
    )
}

/// With this delay a round trip takes as long as a Raft election timeout.
fn unreliable_mesh(fixture: &mut Fixture) -> Result<()> {
    let ports = fixture.topology.mesh_ports();
    let impairments = [
        Impairment::Duplicate(50),
        Impairment::Corrupt(10),
        Impairment::Delay(Duration::from_millis(100), Duration::from_millis(300)),
    ];
    let faults = impairments.map(|impairment| {
        fixture
            .topology
            .mesh
            .impair(&ports, &ports, FrameFilter::Any, impairment)
    });
    sleep(SOAK_DURATION);
    faults.into_iter().try_for_each(heal)
}

fn slow_links(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.kill(LB2)?;
    // More than the link carries in one heartbeat interval, and too few for a snapshot.
    let last_index = append_entries(fixture, 400)?;
    let (mesh, ports) = (&fixture.topology.mesh, fixture.topology.mesh_ports());
    let throttle = |port| mesh.impair(&[port], &ports, FrameFilter::Any, SLOW_LINK);
    let _throttles: Vec<Fault> = ports.iter().copied().map(throttle).collect();
    fixture.cluster.start(LB2, &[])?;
    fixture.cluster.wait(LB2, "the missing entries", |status| {
        status.cluster.applied >= last_index
    })?;
    fixture.expect_owner_stays(LB1)
}

/// Larger frames are dropped silently, for established connections and for new handshakes.
fn minimum_mtu(fixture: &mut Fixture) -> Result<()> {
    let ports = fixture.topology.mesh_ports();
    let limit = fixture.topology.mesh.impair(
        &ports,
        &ports,
        FrameFilter::Any,
        Impairment::MaxFrameSize(MIN_MTU_FRAME_BYTES),
    );
    fixture.cluster.kill(LB2)?;
    fixture.recover()?;
    sleep(FAULT_DURATION);
    ensure!(
        limit.affected_frames() == 0,
        "{} frames exceeded {MIN_MTU_FRAME_BYTES} bytes",
        limit.affected_frames()
    );
    Ok(())
}

/// The switch loses its MAC table, first in quick succession and then at a short ageing time.
fn flush_switch_table(fixture: &mut Fixture) -> Result<()> {
    for (times, interval) in [
        (25, Duration::from_millis(200)),
        (3, Duration::from_secs(3)),
    ] {
        for _ in 0..times {
            fixture.topology.lan.flush_mac_table();
            sleep(interval);
        }
    }
    Ok(())
}

/// A host outside the cluster configures the VIP and sends no advertisements.
fn address_conflict(fixture: &mut Fixture) -> Result<()> {
    let (before, start) = (fixture.grant(LB1)?, Instant::now());
    fixture.topology.peer.add_address(LAN_NIC, VIP, 32)?;
    fixture.wait_warning(LB1, &["CONFLICT"])?;
    report_latency("conflict reported", start.elapsed());
    sleep(FAULT_DURATION);
    fixture.topology.peer.remove_address(LAN_NIC, VIP)?;
    ensure!(
        fixture.grant(LB1)? == before,
        "the conflict changed the grant"
    );
    Ok(())
}

/// A leader that receives no renewals cannot choose a successor.
fn block_leader_lease_port(fixture: &mut Fixture) -> Result<()> {
    let blocked = fixture.block_port(WITNESS, MESH_PORT + 1);
    wait_until("a director to lead", || {
        fixture
            .cluster
            .leader()
            .is_some_and(|leader| leader != WITNESS)
    })?;
    holds_for(SOAK_DURATION, || {
        ensure!(
            fixture.cluster.leader() != Some(WITNESS),
            "the witness leads again"
        );
        Ok(())
    })?;
    heal(blocked)
}
