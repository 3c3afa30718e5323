//! Redundant mesh links, with the LAN as the second link, and a witness behind NAT.

use super::fixture::{
    FAULT_DURATION, Fixture, LB1, LB2, LB3, NODES, handover_scenario, heal, prepared_scenario,
    scenario,
};
use crate::harness::{TestCase, hamesh};
use crate::testbed::ensure_contains;
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, MESH_PORT, WITNESS, edit};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::Host;
use hamesh_lab::switch::{Fault, Port, Switch};
use hamesh_lab::topology::Topology;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, MESH_NIC, SECOND_NIC};
use nix::mount::{MsFlags, mount};
use std::fs;
use std::net::Ipv4Addr;
use std::thread::sleep;

const LEASE_PORT: u16 = MESH_PORT + 1;
const WITNESS_NAME: &str = "witness.example.com";
/// The router forwards this port and the next one to the witness.
const PUBLIC_PORT: u16 = 17112;
const PRIVATE_ROUTER: Ipv4Addr = Ipv4Addr::new(192, 168, 9, 1);
const PRIVATE_WITNESS: Ipv4Addr = Ipv4Addr::new(192, 168, 9, 2);

pub fn cases() -> Vec<TestCase> {
    vec![
        prepared_scenario(
            "loss_of_either_link_drops_no_request",
            configure_two_links,
            cut_each_link,
        ),
        handover_scenario(
            "link_is_added_under_traffic_and_suffices_for_restarts",
            add_link_and_restart,
        )
        .full(),
        scenario(
            "missing_listen_address_is_reported_and_the_advice_works",
            renumber_with_nonlocal_bind,
        )
        .full(),
        prepared_scenario(
            "node_joins_while_the_first_network_is_down",
            configure_two_links,
            rejoin_on_second_link,
        )
        .full(),
        prepared_scenario(
            "witness_behind_nat_votes_and_follows_its_name",
            put_witness_behind_nat,
            restart_and_renumber,
        )
        .needs(&["ip", "nft"])
        .full(),
    ]
}

/// With `ip_nonlocal_bind`, the daemon starts on an address that its host no longer has.
fn renumber_with_nonlocal_bind(fixture: &mut Fixture) -> Result<()> {
    let (old, new) = (
        fixture.topology.mesh_address(LB3),
        Ipv4Addr::new(10, 78, 0, 99),
    );
    let host = fixture.host(LB3).clone();
    fixture.cluster.stop(LB3)?;
    host.bash("echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind")?;
    host.remove_address(MESH_NIC, old)?;
    host.add_address(MESH_NIC, new, 24)?;
    // Without this file, the node cannot follow its interface.
    fs::remove_file(fixture.cluster.data_dir(LB3).join("interfaces.json"))?;
    fixture.cluster.start(LB3, &[])?;
    fixture.wait_warning(
        LB3,
        &[
            &format!("no interface has the address {old}"),
            "hamesh reload",
        ],
    )?;
    let warnings = fixture.cluster.status(LB3)?.warnings.join("\n");
    ensure!(
        !warnings.contains("recover") && !warnings.contains("cannot reach"),
        "{warnings}"
    );

    let file = fixture.cluster.config_file(LB3);
    fs::write(
        &file,
        edit(
            &fs::read_to_string(&file)?,
            &old.to_string(),
            &new.to_string(),
        ),
    )?;
    fixture.cluster.command(LB3, &["reload"])?;
    fixture.wait_healthy()
}

fn lan_address(topology: &Topology, node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, topology.mesh_address(node).octets()[3])
}

/// Replaces the `listen` line in the `hamesh.toml` of `node`.
fn replace_listen(topology: &Topology, cluster: &Cluster, node: usize, lines: &str) -> Result<()> {
    let file = cluster.cluster_file(node).with_file_name("hamesh.toml");
    let old = format!("listen = \"{}:{MESH_PORT}\"", topology.mesh_address(node));
    Ok(fs::write(
        &file,
        edit(&fs::read_to_string(&file)?, &old, lines),
    )?)
}

/// Returns the LAN ports of all nodes.
fn configure_two_links(topology: &Topology, cluster: &Cluster) -> Result<[Port; 4]> {
    let witness = topology
        .lan
        .attach(&topology.witness, LAN_NIC, [2, 0, 10, 77, 0, 14])?;
    topology
        .witness
        .add_address(LAN_NIC, lan_address(topology, WITNESS), 24)?;
    for node in NODES {
        cluster.add_link(
            node,
            topology.mesh_address(node),
            lan_address(topology, node),
        )?;
    }
    Ok(NODES.map(|node| {
        topology
            .directors
            .get(node)
            .map_or(witness, |director| director.lan)
    }))
}

fn cut_mesh_network(topology: &Topology) -> Fault {
    topology.mesh.cut(
        &topology.mesh_ports(),
        &topology.mesh_ports(),
        FrameFilter::Any,
    )
}

/// Waits until `node` reports these states for the links to each of its peers.
fn wait_links(fixture: &Fixture, node: usize, expected: [bool; 2]) -> Result<()> {
    fixture.cluster.wait(
        node,
        &format!("links that are up: {expected:?}"),
        |status| {
            let mut peers = status
                .nodes
                .iter()
                .filter(|peer| peer.name != fixture.cluster.name(node));
            peers.all(|peer| peer.reachable && peer.links.iter().map(|link| link.up).eq(expected))
        },
    )?;
    Ok(())
}

fn cut_each_link(fixture: &mut Fixture, lan_ports: &mut [Port; 4]) -> Result<()> {
    let lan_ports = &*lan_ports;
    NODES
        .into_iter()
        .try_for_each(|node| wait_links(fixture, node, [true, true]))?;
    fixture.expect_undisturbed(|fixture| {
        let cut = cut_mesh_network(&fixture.topology);
        wait_links(fixture, LB1, [false, true])?;
        fixture.wait_warning(
            LB1,
            &["lb1: receives nothing from lb2, lb3, witness on link 1"],
        )?;
        let text = fixture.cluster.status_text(LB1, &["--verbose"])?;
        let row = ["lb2", "1", "10.78.0.12:7112", "down"];
        ensure!(
            text.lines().any(|line| line.split_whitespace().eq(row)),
            "the link is not listed: {text}"
        );
        wait_for("an event for the link", || {
            let events = fixture.cluster.command(LB1, &["events"])?;
            ensure!(events.contains("on link 1"), "the events are: {events}");
            Ok(())
        })?;
        heal(cut)?;
        NODES
            .into_iter()
            .try_for_each(|node| wait_links(fixture, node, [true, true]))?;

        // The clients use this network too, so only the mesh's ports are cut. The lease port alone
        // is enough.
        let cut = |port| {
            fixture
                .topology
                .lan
                .cut(lan_ports, lan_ports, FrameFilter::Udp(port))
        };
        let lease_cut = cut(LEASE_PORT);
        wait_links(fixture, LB1, [true, false])?;
        let mesh_cut = cut(MESH_PORT);
        sleep(FAULT_DURATION / 2);
        [lease_cut, mesh_cut].into_iter().try_for_each(heal)?;
        wait_links(fixture, LB1, [true, true])
    })
}

fn rejoin_on_second_link(fixture: &mut Fixture, _: &mut [Port; 4]) -> Result<()> {
    fixture.expect_undisturbed(|fixture| {
        let cut = cut_mesh_network(&fixture.topology);
        let cluster = &mut fixture.cluster;
        cluster.stop(LB3)?;
        cluster.wait(WITNESS, "lb3 to be unreachable", |status| {
            status.nodes.iter().any(|node| !node.reachable)
        })?;
        let doctor = format!(
            "{} doctor --config {} || true",
            hamesh().display(),
            cluster.config_file(LB1).display()
        );
        wait_for("a diagnosis for each link", || {
            let output = fixture.topology.directors[LB1].host.bash(&doctor)?;
            ensure_contains(
                &output,
                &[
                    "lb3: is unreachable: ",
                    "lb3: is unreachable at 10.77.0.13:7112",
                ],
            )
        })?;
        cluster.command(LB1, &["node", "remove", "lb3"])?;
        cluster.wait(LB1, "the removal", |status| status.nodes.len() == 3)?;
        fs::remove_dir_all(cluster.data_dir(LB3))?;
        cluster.join(LB3, &mut |_| {})?;
        wait_links(fixture, LB3, [false, true])?;
        heal(cut)
    })
}

fn add_link_and_restart(fixture: &mut Fixture) -> Result<()> {
    configure_two_links(&fixture.topology, &fixture.cluster)?;
    fixture.expect_undisturbed(|fixture| {
        for node in NODES {
            fixture.cluster.restart(node)?;
            fixture.cluster.wait_all_connected()?;
        }
        NODES
            .into_iter()
            .try_for_each(|node| wait_links(fixture, node, [true, true]))?;

        let cut = cut_mesh_network(&fixture.topology);
        fixture.cluster.restart(LB1)?;
        wait_links(fixture, LB1, [false, true])?;

        // A standby crashes, and starts before its first address is assigned.
        let first = fixture.topology.mesh_address(LB2);
        fixture.cluster.kill(LB2)?;
        fixture.host(LB2).remove_address(MESH_NIC, first)?;
        fixture.cluster.start(LB2, &[])?;
        wait_links(fixture, LB2, [false, true])?;
        fixture.wait_healthy()?;
        fixture.host(LB2).add_address(MESH_NIC, first, 24)?;
        heal(cut)?;
        wait_links(fixture, LB2, [true, true])
    })
}

/// The witness's private network, and its router.
struct PrivateNetwork {
    switch: Switch,
    router: Host,
}

fn put_witness_behind_nat(topology: &Topology, cluster: &Cluster) -> Result<PrivateNetwork> {
    let hosts = topology.dir.join("hosts");
    fs::write(&hosts, "")?;
    mount(
        Some(&hosts),
        "/etc/hosts",
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )?;

    let (switch, witness) = (Switch::new("private", 0, None)?, &topology.witness);
    witness.remove_address(MESH_NIC, topology.mesh_address(WITNESS))?;
    switch.attach(witness, SECOND_NIC, [2, 0, 192, 168, 9, 2])?;
    witness.add_address(SECOND_NIC, PRIVATE_WITNESS, 24)?;
    witness.bash(&format!("ip route add default via {PRIVATE_ROUTER}"))?;
    let lines = format!(
        "listen = \"{PRIVATE_WITNESS}:{MESH_PORT}\"\nadvertise = \"{WITNESS_NAME}:{PUBLIC_PORT}\""
    );
    replace_listen(topology, cluster, WITNESS, &lines)?;
    Ok(PrivateNetwork {
        router: start_router(topology, &switch, 20)?,
        switch,
    })
}

/// Starts a NAT router with the public address 10.78.0.`number`, and points the witness's name at
/// it.
fn start_router(topology: &Topology, private: &Switch, number: u8) -> Result<Host> {
    let (router, public) = (
        Host::new(&format!("router{number}"), &topology.dir)?,
        Ipv4Addr::new(10, 78, 0, number),
    );
    topology
        .mesh
        .attach(&router, MESH_NIC, [2, 0, 10, 78, 0, number])?;
    private.attach(&router, SECOND_NIC, [2, 0, 192, 168, 9, 1])?;
    private.flush_mac_table();
    let public_lease_port = PUBLIC_PORT + 1;
    router.bash(&format!(
        "nft -f - <<END
table ip nat {{
    chain prerouting {{
        type nat hook prerouting priority dstnat
        iifname {MESH_NIC} udp dport {PUBLIC_PORT} dnat to {PRIVATE_WITNESS}:{MESH_PORT}
        iifname {MESH_NIC} udp dport {public_lease_port} dnat to {PRIVATE_WITNESS}:{LEASE_PORT}
    }}
    chain postrouting {{
        type nat hook postrouting priority srcnat
        oifname {MESH_NIC} masquerade random
    }}
}}
END
echo 1 > /proc/sys/net/ipv4/ip_forward"
    ))?;
    router.add_address(MESH_NIC, public, 24)?;
    router.add_address(SECOND_NIC, PRIVATE_ROUTER, 24)?;
    fs::write(
        topology.dir.join("hosts"),
        format!("{public} {WITNESS_NAME}\n"),
    )?;
    Ok(router)
}

fn restart_and_renumber(fixture: &mut Fixture, network: &mut PrivateNetwork) -> Result<()> {
    let wait_for_witness = |fixture: &Fixture| {
        fixture.cluster.wait_all_connected()?;
        NODES.into_iter().try_for_each(|node| {
            let expected = "every link to work on both ports";
            let status = fixture.cluster.wait(node, expected, |status| {
                status
                    .nodes
                    .iter()
                    .flat_map(|peer| &peer.links)
                    .all(|link| link.up)
            })?;
            ensure!(
                !status
                    .warnings
                    .iter()
                    .any(|warning| warning.contains("clone")),
                "{:?}",
                status.warnings
            );
            Ok(())
        })
    };
    wait_for_witness(fixture)?;
    fixture.expect_undisturbed(|fixture| {
        fixture.cluster.kill(WITNESS)?;
        fixture.cluster.start(WITNESS, &[])?;
        wait_for_witness(fixture)?;
        fixture.cluster.restart(WITNESS)?;
        wait_for_witness(fixture)?;

        [MESH_NIC, SECOND_NIC]
            .into_iter()
            .try_for_each(|nic| network.router.set_link_up(nic, false))?;
        fixture.wait_warning(LB1, &["witness: is unreachable"])?;
        network.router = start_router(&fixture.topology, &network.switch, 21)?;
        wait_for_witness(fixture)
    })
}
