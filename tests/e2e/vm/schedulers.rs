//! The effect of schedulers, weights, thresholds, persistence and one-packet scheduling on real
//! connections.

use super::NotRun;
use super::network::{
    CLIENT, Connection, Network, SERVER_NAMES, SERVERS, V4, V6, VIP, add_addresses, ip,
    mark_packets, parse_ip, service_addr, socket_addr,
};
use super::table::{mark, open_ipvs, tcp_key, write_table, write_table_in};
use super::traffic::{
    become_director, dual_stack_table, persistent_table, round_robin_table, two_server_service,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::wait::wait_for;
use hamesh_model::ipvs::{
    Connections, Forwarding, Granularity, Protocol, Scope, Service, ServiceKey, Table,
};
use hamesh_state::address::Family;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};

/// Additional addresses of the director, enough to be hashed to both servers.
const DESTINATIONS: [&str; 8] = [
    "10.5.0.101",
    "10.5.0.102",
    "10.5.0.103",
    "10.5.0.105",
    "10.5.0.106",
    "10.5.0.107",
    "10.5.0.108",
    "10.5.0.109",
];
/// Additional addresses of the client. The first half of each list is in the client's own subnet.
const CLIENTS: [&str; 8] = [
    "10.6.0.3", "10.6.0.4", "10.6.0.5", "10.6.0.6", "10.6.1.3", "10.6.1.4", "10.6.1.5", "10.6.1.6",
];
const CLIENTS6: [&str; 2] = ["fd06::3", "fd06:0:0:1::3"];

fn add_client_addresses(network: &Network) -> Result<()> {
    add_addresses(
        &network.client,
        "eth0",
        &[CLIENTS.as_slice(), &CLIENTS6].concat(),
    )?;
    ip(
        &network.router,
        "route add 10.6.1.0/24 via 10.6.0.2; route add fd06:0:0:1::/64 via fd06::2",
    )
    .map(drop)
}

fn nat_service(scheduler: &str, weights: [u32; 2]) -> Service {
    two_server_service(V4, scheduler, Forwarding::Nat, weights)
}

/// Each service gets a new port, because the kernel restores the connection counts of a recreated
/// service's servers.
fn unused_port() -> u16 {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(1001);
    NEXT_PORT.fetch_add(1, Ordering::Relaxed)
}

/// An IPv4 service on the director, and the client's open connections to it. Servers are indexes
/// into [`SERVERS`].
struct TestService<'a> {
    network: &'a Network,
    key: ServiceKey,
    port: u16,
    connections: [Vec<Connection>; 2],
}

impl<'a> TestService<'a> {
    fn on_vip(network: &'a Network, service: Service) -> Result<Self> {
        let port = unused_port();
        let key = tcp_key(socket_addr(VIP[V4], port));
        write_table(&mut open_ipvs(&network.director)?, &[(key, service)].into())?;
        Ok(Self {
            network,
            key,
            port,
            connections: Default::default(),
        })
    }

    /// A firewall-mark service, which covers one port on all of the director's addresses.
    fn on_all_addresses(network: &'a Network, service: Service) -> Result<Self> {
        let port = unused_port();
        mark_packets(&network.director, &format!("tcp dport {port}"), port.into())?;
        let key = ServiceKey::Mark(mark(port.into()), Family::V4);
        let scope = Scope {
            keys: [ServiceKey::Mark(mark(port.into()), Family::V4)].into(),
            ..Scope::default()
        };
        write_table_in(
            &mut open_ipvs(&network.director)?,
            &scope,
            &[(key, service)].into(),
        )?;
        Ok(Self {
            network,
            key,
            port,
            connections: Default::default(),
        })
    }

    /// Opens `count` connections to the VIP and keeps them open. Returns the server of each.
    fn open(&mut self, count: usize) -> Result<Vec<usize>> {
        self.open_to(VIP[V4], count)
    }

    fn open_to(&mut self, destination: &str, count: usize) -> Result<Vec<usize>> {
        let open_one = |_| {
            let connection = self.network.connect(socket_addr(destination, self.port))?;
            let server = connection.server_index()?;
            self.connections[server].push(connection);
            Ok(server)
        };
        (0..count).map(open_one).collect()
    }

    /// The server that a connection from this source reaches.
    fn server_for(&self, source: &str, source_port: u16) -> Result<usize> {
        self.network
            .connect_from(
                socket_addr(source, source_port),
                socket_addr(VIP[V4], self.port),
            )?
            .server_index()
    }

    fn open_counts(&self) -> [usize; 2] {
        self.connections.each_ref().map(Vec::len)
    }

    /// Closes the connections to a server, and waits until the kernel counts none as active.
    fn close_all(&mut self, server: usize) -> Result<()> {
        self.connections[server].clear();
        self.wait_kernel_counts(server, |counts| counts.active == 0)
    }

    fn wait_kernel_counts(
        &self,
        server: usize,
        condition: impl Fn(&Connections) -> bool,
    ) -> Result<()> {
        let mut ipvs = open_ipvs(&self.network.director)?;
        wait_for("the kernel to release closed connections", || {
            let servers = ipvs.servers(&self.key)?;
            let entry = servers
                .iter()
                .find(|entry| entry.endpoint.ip == parse_ip(SERVERS[server][V4]));
            let counts = &entry.context("the server is missing")?.connections;
            ensure!(condition(counts), "the server has {counts:?}");
            Ok(())
        })
    }
}

pub fn each_scheduler_follows_its_policy(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    add_addresses(
        &network.director,
        "eth0",
        &[VIP.as_slice(), &DESTINATIONS].concat(),
    )?;
    add_client_addresses(&network)?;
    check_weighted_round_robin(&network)?;
    check_least_connections(&network)?;
    check_failover_and_overflow(&network)?;
    check_destination_hashing(&network)?;
    check_locality(&network)?;
    check_source_hashing(&network)
}

fn check_weighted_round_robin(network: &Network) -> Result<()> {
    let mut ipvs = open_ipvs(&network.director)?;
    let table = |weights| {
        dual_stack_table(Protocol::Tcp, |family| {
            two_server_service(family, "wrr", Forwarding::Nat, weights)
        })
    };
    for (weights, expected) in [([3, 1], [15, 5]), ([1, 4], [4, 16]), ([0, 1], [0, 20])] {
        write_table(&mut ipvs, &table(weights))?;
        for target in [V4, V6].map(service_addr) {
            let counts = network.distribution(target, 20)?;
            ensure!(
                counts == expected,
                "wrr on {target} with weights {weights:?} distributed {counts:?}"
            );
        }
    }
    write_table(&mut ipvs, &table([0, 0]))?;
    ensure!(
        network.probe(service_addr(V4)).is_err(),
        "wrr chose a server of weight 0"
    );
    Ok(())
}

fn check_least_connections(network: &Network) -> Result<()> {
    // sed includes the new connection in its estimate, so the heavier server gets both of the first
    // two. nq always prefers an idle server.
    for (scheduler, weights, after_two, after_eight) in [
        ("lc", [1, 1], [1, 1], [4, 4]),
        ("wlc", [3, 1], [1, 1], [6, 2]),
        ("nq", [3, 1], [1, 1], [6, 2]),
        ("sed", [3, 1], [2, 0], [6, 2]),
    ] {
        let mut service = TestService::on_vip(network, nat_service(scheduler, weights))?;
        for (additional, expected) in [(2, after_two), (6, after_eight)] {
            service.open(additional)?;
            let counts = service.open_counts();
            ensure!(
                counts == expected,
                "{scheduler} distributed {counts:?}, expected {expected:?}"
            );
        }
        // Unlike round robin, these schedulers refill a server that has become idle.
        service.close_all(0)?;
        let chosen = service.open(after_eight[0] - 1)?;
        ensure!(
            !chosen.contains(&1),
            "{scheduler} chose {chosen:?} while server 0 was idle"
        );
    }
    Ok(())
}

pub fn twos_uses_both_servers(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    let has_module = network.director.bash("modprobe -q ip_vs_twos").is_ok();
    ensure!(has_module, NotRun("a guest with ip_vs_twos"));

    add_addresses(&network.director, "eth0", &VIP)?;
    let mut service = TestService::on_vip(&network, nat_service("twos", [1, 1]))?;
    service.open(64)?;
    let counts = service.open_counts();
    ensure!(
        counts.iter().all(|&count| count >= 12),
        "twos distributed {counts:?}"
    );
    Ok(())
}

fn check_failover_and_overflow(network: &Network) -> Result<()> {
    for (weights, heaviest) in [([1, 5], 1), ([5, 1], 0), ([0, 1], 1)] {
        let chosen = TestService::on_vip(network, nat_service("fo", weights))?.open(4)?;
        ensure!(
            chosen == [heaviest; 4],
            "fo with weights {weights:?} chose {chosen:?}"
        );
    }
    // The kernel allows each server one connection more than its weight.
    let mut service = TestService::on_vip(network, nat_service("ovf", [1, 2]))?;
    let chosen = service.open(5)?;
    ensure!(chosen == [1, 1, 1, 0, 0], "ovf chose {chosen:?}");
    ensure!(
        network.probe(socket_addr(VIP[V4], service.port)).is_err(),
        "ovf chose a full server"
    );
    service.close_all(1)?;
    ensure!(
        service.open(1)? == [1],
        "ovf did not return to the heavier server"
    );
    Ok(())
}

fn check_destination_hashing(network: &Network) -> Result<()> {
    let mut service = TestService::on_all_addresses(network, nat_service("dh", [1, 1]))?;
    for destination in DESTINATIONS {
        let chosen = service.open_to(destination, 3)?;
        ensure!(
            chosen == [chosen[0]; 3],
            "dh chose {chosen:?} for {destination}"
        );
    }
    ensure!(
        !service.open_counts().contains(&0),
        "dh chose one server for all destinations"
    );
    Ok(())
}

fn check_locality(network: &Network) -> Result<()> {
    for scheduler in ["lblc", "lblcr"] {
        let mut service = TestService::on_all_addresses(network, nat_service(scheduler, [2, 2]))?;
        let chosen = service.open(3)?;
        let (first, second) = (chosen[0], 1 - chosen[0]);
        ensure!(
            chosen == [first; 3],
            "{scheduler} chose {chosen:?} for one destination"
        );
        ensure!(
            service.open(1)? == [second],
            "{scheduler} chose an overloaded server"
        );
        // lblc has moved the destination to the second server, whereas lblcr has assigned it to
        // both.
        service.close_all(first)?;
        if scheduler == "lblc" {
            ensure!(
                service.open(1)? == [second],
                "lblc moved the destination back"
            );
            ensure!(
                service.open_to(DESTINATIONS[0], 1)? == [first],
                "lblc gave a new destination to the busy server"
            );
        } else {
            ensure!(
                service.open(1)? == [first],
                "lblcr did not choose the idle server"
            );
        }
    }
    Ok(())
}

fn check_source_hashing(network: &Network) -> Result<()> {
    for scheduler in ["sh", "mh"] {
        let service = TestService::on_vip(network, nat_service(scheduler, [1, 1]))?;
        let connect_all = || {
            CLIENTS
                .iter()
                .map(|client| service.server_for(client, 0))
                .collect::<Result<Vec<_>>>()
        };
        let (first, second) = (connect_all()?, connect_all()?);
        ensure!(
            first == second,
            "{scheduler} chose {first:?} and then {second:?}"
        );
        ensure!(
            first.contains(&0) && first.contains(&1),
            "{scheduler} chose one server for all clients"
        );

        let mut with_port = nat_service(scheduler, [1, 1]);
        // The flag sh-port or mh-port.
        with_port.settings.flags.second = true;
        let service = TestService::on_vip(network, with_port)?;
        let used: Result<BTreeSet<_>> = (20_001..=20_008)
            .map(|port| service.server_for(CLIENTS[0], port))
            .collect();
        ensure!(
            used?.len() == 2,
            "{scheduler}-port chose one server for all source ports"
        );
    }
    Ok(())
}

pub fn thresholds_limit_connections(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    become_director(&network.director)?;
    let mut limited = nat_service("rr", [1, 1]);
    let first = limited
        .servers_mut()
        .values_mut()
        .next()
        .context("the service has no server")?;
    (first.upper_threshold, first.lower_threshold) = (3, 2);
    let mut service = TestService::on_vip(&network, limited)?;
    let chosen = service.open(10)?;
    ensure!(
        service.open_counts() == [3, 7],
        "with an upper threshold of 3, rr chose {chosen:?}"
    );

    service.connections[0]
        .drain(..)
        .try_for_each(Connection::reset)?;
    service.wait_kernel_counts(0, |counts| counts.active + counts.inactive < 2)?;
    ensure!(
        service.open(4)?.contains(&0),
        "the server received no connection below its lower threshold"
    );
    Ok(())
}

pub fn persistence_granularity_groups_clients(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    add_client_addresses(&network)?;
    let table = persistent_table(Forwarding::Nat, |family| match family {
        Family::V4 => Granularity::Netmask([255, 255, 255, 0].into()),
        Family::V6 => Granularity::Prefix(64),
    });
    write_table(&mut become_director(&network.director)?, &table)?;
    for (family, clients) in [(V4, CLIENTS.as_slice()), (V6, &CLIENTS6)] {
        let server_for = |client| {
            network
                .connect_from(socket_addr(client, 0), service_addr(family))?
                .server_index()
        };
        let own_server = server_for(CLIENT[family])?;
        let (own_subnet, other_subnet) = clients.split_at(clients.len() / 2);
        for (subnet, expected) in [(own_subnet, own_server), (other_subnet, 1 - own_server)] {
            for client in subnet {
                ensure!(
                    server_for(client)? == expected,
                    "{client} did not reach the server of its subnet"
                );
            }
        }
    }
    Ok(())
}

pub fn one_packet_schedules_each_datagram(dir: &Path) -> Result<()> {
    // NAT could not translate the replies, because one-packet scheduling keeps no connection
    // entries.
    let network = Network::for_direct_routing(dir)?;
    let mut ipvs = become_director(&network.director)?;
    for (one_packet, expected) in [(false, [0, 6]), (true, [3, 3])] {
        let mut table = round_robin_table(Protocol::Udp, Forwarding::Direct);
        for service in table.values_mut() {
            service.settings.one_packet = one_packet;
        }
        write_table(&mut ipvs, &Table::new())?;
        write_table(&mut ipvs, &table)?;
        for family in [V4, V6] {
            let replies = network.send_datagrams(family, unused_port(), 6)?;
            let mut counts = SERVER_NAMES
                .map(|name| replies.iter().filter(|(server, _)| server == name).count());
            counts.sort_unstable();
            ensure!(
                counts == expected,
                "with one_packet = {one_packet} the replies are {replies:?}"
            );
        }
    }
    Ok(())
}
