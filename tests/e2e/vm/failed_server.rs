//! The clients of a real server that fails or is drained.

use super::daemon::{Daemon, service_toml};
use super::network::{
    CLIENT, Network, PORT, SERVER_NAMES, SERVERS, V4, V6, VIP, service_addr, socket_addr,
};
use super::node::config_without_services;
use super::table::open_ipvs;
use anyhow::{Context, Result, ensure};
use hamesh_lab::wait::{wait_for, wait_until};
use hamesh_model::ipvs::{Protocol, ServiceKey};
use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::time::Duration;

/// A stopped server fails this check, but still replies to datagrams and on established
/// connections.
const CHECK: &str =
    "check = { tcp = {}, interval = \"1s\", timeout = \"2s\", fall = 2, rise = 1 }\n";
const INHIBIT: &str = "inhibit_on_failure = true\n";
/// A datagram is lost if it arrives between the removal of its server and the expiry of its flow.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

fn read_sysctl(network: &Network, name: &str) -> Result<String> {
    let value = network
        .director
        .netns()
        .run(|| Ok(fs::read_to_string(format!("/proc/sys/net/ipv4/vs/{name}"))?))?;
    Ok(value.trim().to_owned())
}

/// The weight of a server in the main service of a family, or `None` if it is not in the table.
fn weight(
    network: &Network,
    protocol: Protocol,
    family: usize,
    server: usize,
) -> Result<Option<u32>> {
    let key = ServiceKey::Address(protocol, service_addr(family).into());
    let endpoint = socket_addr(SERVERS[server][family], PORT).into();
    let servers = open_ipvs(&network.director)?.servers(&key)?;
    Ok(servers
        .iter()
        .find(|entry| entry.endpoint == endpoint)
        .map(|entry| entry.server.weight))
}

fn wait_weight(
    network: &Network,
    protocol: Protocol,
    family: usize,
    server: usize,
    expected: Option<u32>,
) -> Result<()> {
    wait_for(
        &format!("weight {expected:?} of {}", SERVERS[server][family]),
        || {
            let weight = weight(network, protocol, family, server)?;
            ensure!(weight == expected, "the weight is {weight:?}");
            Ok(())
        },
    )
}

/// A client that sends all datagrams from one port.
struct Flow {
    socket: UdpSocket,
    family: usize,
}

impl Flow {
    fn open(network: &Network, family: usize) -> Result<Self> {
        let socket = network
            .client
            .netns()
            .run(|| Ok(UdpSocket::bind(socket_addr(CLIENT[family], 0))?))?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self { socket, family })
    }

    /// Sends datagrams until one is answered, and returns the name of the server.
    fn server(&self) -> Result<String> {
        wait_for("a UDP reply", || {
            self.socket.send_to(b"request", service_addr(self.family))?;
            let mut buffer = [0; 64];
            let length = self.socket.recv(&mut buffer)?;
            Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
        })
    }
}

/// The IPv4 service removes a failed server, and the IPv6 service keeps it at weight 0.
pub fn udp_flows_leave_a_failed_server(dir: &Path) -> Result<()> {
    let udp_service = |family| service_toml(family) + CHECK + "protocol = \"udp\"\n";
    let config = config_without_services() + &udp_service(V4) + &udp_service(V6) + INHIBIT;
    let mut network = Network::for_direct_routing(dir)?;
    let daemon = Daemon::bootstrap(&network.director, "", &config)?;
    daemon.wait_gate_open()?;

    let mut flows = Vec::new();
    for family in [V4, V6] {
        flows.push(wait_for("a flow to the second server", || {
            let flow = Flow::open(&network, family)?;
            ensure!(
                flow.server()? == SERVER_NAMES[1],
                "the flow reached the first server"
            );
            Ok(flow)
        })?);
    }

    network.stop_server(1);
    for flow in &flows {
        let is_moved = || flow.server().is_ok_and(|server| server == SERVER_NAMES[0]);
        wait_until(
            &format!("the flow to {} to move", VIP[flow.family]),
            is_moved,
        )?;
    }
    wait_weight(&network, Protocol::Udp, V4, 1, None)?;
    wait_weight(&network, Protocol::Udp, V6, 1, Some(0))?;
    ensure!(
        read_sysctl(&network, "expire_nodest_conn")? == "0",
        "the sysctl was not restored"
    );
    Ok(())
}

/// Both services are persistent. Only the IPv4 service has a check, and only the IPv6 service has a
/// drained server.
pub fn persistent_clients_leave_a_failed_server_but_not_a_drained_one(dir: &Path) -> Result<()> {
    let persistent = |family| service_toml(family) + "persistence = \"5m\"\n" + INHIBIT;
    let config = config_without_services() + &persistent(V4) + CHECK + &persistent(V6);
    let mut network = Network::for_direct_routing(dir)?;
    let daemon = Daemon::bootstrap(&network.director, "", &config)?;
    daemon.wait_gate_open()?;
    let server_of =
        |network: &Network, family| network.connect(service_addr(family))?.server_index();

    let mut established = network.connect(service_addr(V4))?;
    let first = established.server_index()?;
    let second = 1 - first;
    network.stop_server(first);
    wait_weight(&network, Protocol::Tcp, V4, first, Some(0))?;
    wait_until("the client to move", || {
        network
            .probe(service_addr(V4))
            .is_ok_and(|name| name == SERVER_NAMES[second])
    })?;
    established
        .ping()
        .context("a connection to the inhibited server")?;
    network.start_server(first)?;
    wait_weight(&network, Protocol::Tcp, V4, first, Some(1))?;
    wait_until("the sysctl to be restored", || {
        read_sysctl(&network, "expire_quiescent_template").is_ok_and(|value| value == "0")
    })?;

    // The IPv6 client must use the server that keeps running.
    let drained = socket_addr(SERVERS[first][V6], PORT).to_string();
    let other = socket_addr(SERVERS[second][V6], PORT).to_string();
    daemon.command(&["service", "disable", "web6", &other])?;
    wait_weight(&network, Protocol::Tcp, V6, second, None)?;
    ensure!(
        server_of(&network, V6)? == first,
        "a disabled server received a connection"
    );
    daemon.command(&["service", "enable", "web6", &other])?;
    daemon.command(&["service", "drain", "web6", &drained])?;
    wait_weight(&network, Protocol::Tcp, V6, first, Some(0))?;
    ensure!(
        server_of(&network, V6)? == first,
        "the client left the drained server"
    );

    network.stop_server(second);
    wait_weight(&network, Protocol::Tcp, V4, second, None)?;
    ensure!(
        server_of(&network, V4)? == first,
        "the client stayed on the failed server"
    );
    ensure!(
        server_of(&network, V6)? == first,
        "the client left the drained server when another failed"
    );
    Ok(())
}
