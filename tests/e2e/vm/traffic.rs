//! Client traffic through the tunnel types and protocols that [`sites`](super::sites) lacks, over
//! IPv4 and IPv6. The checks write the IPVS table themselves.

use super::network::{
    CLIENT, Network, PORT, SERVER_NAMES, SERVERS, V4, V6, VIP, add_addresses, ip, service_addr,
    socket_addr,
};
use super::table::{open_ipvs, service, tcp_key, write_table};
use anyhow::{Context, Result, ensure};
use hamesh_kernel::ipvs::Ipvs;
use hamesh_lab::host::Host;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use hamesh_model::ipvs::{
    Checksum, Forwarding, Granularity, Persistence, Protocol, RealServer, Service, ServiceKey,
    Table, Tunnel,
};
use hamesh_state::address::Family;
use socket2::{Domain, Socket, Type};
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::Duration;

/// The connections that [`check_round_robin`] sends to each server in each family.
const CONNECTIONS_PER_SERVER: usize = 4;

/// Adds the VIPs to a host that runs no daemon, and opens its IPVS table.
pub fn become_director(host: &Host) -> Result<Ipvs> {
    add_addresses(host, "eth0", &VIP)?;
    open_ipvs(host)
}

/// A service with both real servers.
pub fn two_server_service(
    family: usize,
    scheduler: &str,
    forwarding: Forwarding,
    weights: [u32; 2],
) -> Service {
    let endpoints = SERVERS.map(|server| socket_addr(server[family], PORT).into());
    service(
        scheduler,
        endpoints
            .into_iter()
            .zip(weights.map(|weight| RealServer::new(forwarding, weight))),
    )
}

/// The main service of each family.
pub fn dual_stack_table(protocol: Protocol, service_of: impl Fn(usize) -> Service) -> Table {
    [V4, V6]
        .map(|family| {
            (
                ServiceKey::Address(protocol, service_addr(family).into()),
                service_of(family),
            )
        })
        .into()
}

pub fn round_robin_table(protocol: Protocol, forwarding: Forwarding) -> Table {
    dual_stack_table(protocol, |family| {
        two_server_service(family, "rr", forwarding, [1, 1])
    })
}

pub fn persistent_table(
    forwarding: Forwarding,
    granularity_of: impl Fn(Family) -> Granularity,
) -> Table {
    let mut table = round_robin_table(Protocol::Tcp, forwarding);
    for (key, service) in &mut table {
        let (timeout, granularity) = (Duration::from_mins(5), granularity_of(key.family()));
        service.settings.persistence = Some(Persistence {
            timeout,
            granularity,
            engine: None,
        });
    }
    table
}

fn check_round_robin(network: &Network) -> Result<()> {
    for target in [V4, V6].map(service_addr) {
        let counts = network.distribution(target, 2 * CONNECTIONS_PER_SERVER)?;
        ensure!(
            counts == [CONNECTIONS_PER_SERVER; 2],
            "{target} distributed connections as {counts:?}"
        );
    }
    Ok(())
}

/// The kernel updates its counters every two seconds.
fn wait_connections_counted(ipvs: &mut Ipvs, per_server: usize) -> Result<()> {
    wait_for(
        &format!("the kernel to count {per_server} connections per server"),
        || {
            for target in [V4, V6].map(service_addr) {
                let counts: Vec<u64> = ipvs
                    .servers(&tcp_key(target))?
                    .iter()
                    .map(|entry| entry.traffic.connections)
                    .collect();
                ensure!(
                    counts == [u64::try_from(per_server)?; 2],
                    "{target} has counted {counts:?}"
                );
            }
            Ok(())
        },
    )
}

pub fn every_tunnel_type_balances_tcp(dir: &Path) -> Result<()> {
    let network = Network::for_direct_routing(dir)?;
    let mut ipvs = become_director(&network.director)?;
    network
        .director
        .bash("modprobe -a ipip ip6_tunnel ip_gre ip6_gre fou fou6")?;
    for server in &network.servers {
        // The fallback devices accept packets from any tunnel endpoint.
        ip(
            server,
            "link set tunl0 up; link set ip6tnl0 up; link set gre0 up; link set ip6gre0 up",
        )?;
        server.bash("ip fou add port 6080 gue; ip -6 fou add port 6080 gue")?;
    }
    let mut connections = 0;
    let mut check_tunnel = |tunnel| {
        write_table(
            &mut ipvs,
            &round_robin_table(Protocol::Tcp, Forwarding::Tunnel(tunnel)),
        )?;
        connections += CONNECTIONS_PER_SERVER;
        check_round_robin(&network).with_context(|| format!("{tunnel:?}"))
    };
    check_tunnel(Tunnel::Ipip)?;
    for checksum in [Checksum::None, Checksum::Full, Checksum::Remote] {
        check_tunnel(Tunnel::Gue {
            port: 6080,
            checksum,
        })?;
    }
    check_tunnel(Tunnel::Gre {
        checksum: Checksum::None,
    })?;

    // The fallback devices reject GRE with a checksum, and these devices reject GRE without one.
    for (server, [v4, v6]) in network.servers.iter().zip(SERVERS) {
        ip(
            server,
            &format!(
                "link add csum4 up type gre local {v4} icsum; link add csum6 up type ip6gre local {v6} icsum"
            ),
        )?;
    }
    check_tunnel(Tunnel::Gre {
        checksum: Checksum::Full,
    })?;
    wait_connections_counted(&mut ipvs, connections)
}

pub fn nat_balances_sctp(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    network.director.bash("modprobe sctp")?;
    write_table(
        &mut become_director(&network.director)?,
        &round_robin_table(Protocol::Sctp, Forwarding::Nat),
    )?;
    for family in [V4, V6] {
        for (index, name) in SERVER_NAMES.into_iter().enumerate() {
            let listener = bind_sctp(
                &network.servers[index],
                socket_addr(SERVERS[index][family], PORT),
            )?;
            listener.listen(16)?;
            thread::spawn(move || {
                while let Ok((association, _)) = listener.accept() {
                    association.send(name.as_bytes()).ok();
                }
            });
        }
        let mut replies = Vec::new();
        for port in 5001..=5004 {
            let mut socket = bind_sctp(&network.client, socket_addr(CLIENT[family], port))?;
            socket.connect(&service_addr(family).into())?;
            let mut buffer = [0; 64];
            let length = socket.read(&mut buffer)?;
            replies.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        replies.sort();
        ensure!(
            replies == ["s1", "s1", "s2", "s2"],
            "{} reached {replies:?}",
            VIP[family]
        );
    }
    Ok(())
}

/// Binding to one address disables multihoming, whose additional addresses NAT does not translate.
fn bind_sctp(host: &Host, address: SocketAddr) -> Result<Socket> {
    let protocol = Some(libc::IPPROTO_SCTP.into());
    let socket = host.netns().run(|| {
        Ok(Socket::new(
            Domain::for_address(address),
            Type::STREAM,
            protocol,
        )?)
    })?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    socket.bind(&address.into())?;
    Ok(socket)
}
