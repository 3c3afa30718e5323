//! The recipe for a stateful firewall pair with conntrackd.

use super::{Fixture, create_cluster, ensure_clean_removal, renumber, run_section};
use crate::host_checks::NetworkState;
use crate::recipe::VIP;
use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use std::io::{Read, Write};
use std::net::TcpStream;

const SERVER: &str = "192.0.2.21";

pub fn connection_survives(lab: &Fixture) -> Result<()> {
    let mut nodes = lab.install(["fw1", "fw2", "witness"])?;
    let [server] = lab.boot(["server"])?;
    renumber(lab, &nodes)?;

    // Both sides share the lab's only LAN, so each interface must answer only for its addresses.
    for (node, own, peer) in [(&nodes[0], 11, 12), (&nodes[1], 12, 11)] {
        node.bash(&format!(
            "sysctl net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2
             ip link add eth1 link eth0 up type macvlan
             ip address add 192.0.2.{own}/24 dev eth1"
        ))?;
        let variables = format!("ADDRESS=10.0.0.{own} PEER=10.0.0.{peer}");
        run_section(node, "conntrackd", "Set up", &variables)?;
    }
    server.bash(&format!(
        "ip -4 address flush dev eth0
         ip address add {SERVER}/24 dev eth0
         ip route add default via 192.0.2.100
         systemd-run busybox nc -l -p 7 -e cat"
    ))?;
    lab.client()
        .bash(&format!("ip route add 192.0.2.0/24 via {VIP}"))?;

    let before = NetworkState::record(&nodes[0])?;
    nodes[0].bash("hamesh init --address 10.0.0.11")?;
    create_cluster(&nodes, "witness")?;
    let [fw1, fw2, _] = &mut nodes;
    wait_holder(fw1)?;
    let mut connection = lab
        .client()
        .netns()
        .run(|| Ok(TcpStream::connect((SERVER, 7))?))?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    echo(&mut connection)?;

    wait_for("the connection on the standby", || {
        fw2.bash(&format!(
            "conntrack --dump --dst {SERVER} | grep ESTABLISHED"
        ))
    })?;
    fw1.bash("hamesh vip move firewall --to fw2")?;
    echo(&mut connection)?;

    fw2.power_off()?;
    wait_holder(fw1)?;
    echo(&mut connection)?;

    ensure_clean_removal(fw1, &before)
}

fn wait_holder(node: &Container) -> Result<()> {
    wait_for(&format!("both VIPs on {}", node.name()), || {
        let vips = node.status()?.vips;
        ensure!(vips.iter().all(|vip| vip.state == "MASTER"), "{vips:?}");
        Ok(())
    })
}

fn echo(connection: &mut TcpStream) -> Result<()> {
    connection.write_all(b"ping")?;
    connection.read_exact(&mut [0; 4])?;
    Ok(())
}
