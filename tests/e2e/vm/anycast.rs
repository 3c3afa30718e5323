//! Active-active directors. BIRD on each director announces the anycast VIPs, and the router
//! spreads flows by ECMP.

use super::daemon::{Daemon, lease_toml};
use super::network::{
    Connection, DIRECTOR, DualStack, Network, PORT, ROUTER, SECOND_DIRECTOR, SERVER_NAMES, SERVERS,
    TcpServer, V4, V6, accept_vips, add_addresses, ip, parse_ip, set_sysctls, socket_addr,
};
use super::table::{open_ipvs, tcp_key};
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_lab::host::{Host, Process};
use hamesh_lab::status::Status;
use hamesh_lab::wait::wait_for;
use nix::sys::signal::Signal;
use std::fmt::Write;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

const ANYCAST_VIP: DualStack = ["203.0.113.10", "2001:db8:f::10"];
const DIRECTORS: [DualStack; 4] = [
    DIRECTOR,
    SECOND_DIRECTOR,
    ["10.5.0.3", "fd05::3"],
    ["10.5.0.4", "fd05::4"],
];
/// The real servers, in the order of their addresses.
const POOL: [DualStack; 4] = [
    ["10.5.0.11", "fd05::11"],
    SERVERS[0],
    SERVERS[1],
    ["10.5.0.14", "fd05::14"],
];
/// Indices into [`POOL`], and the names of these servers. [`Network`] provides the other two.
const EXTRA_SERVERS: [(usize, &str); 2] = [(0, "s0"), (3, "s3")];
const CONNECTIONS: usize = 300;
/// With four directors, this is six standard deviations below a director's expected share.
const MIN_SHARE: u32 = 30;
/// The pause between two requests on each connection.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

pub fn direct_routing_survives_director_changes(dir: &Path) -> Result<()> {
    connections_survive_director_changes(dir, "direct")
}

pub fn tunnels_survive_director_changes(dir: &Path) -> Result<()> {
    connections_survive_director_changes(dir, "tunnel")
}

/// All directors are in FAULT meanwhile, and must still detect the recovery.
pub fn route_follows_the_quorum_of_a_tracked_service(dir: &Path) -> Result<()> {
    let tracking = "[vip.web]\ntrack = [{ service = \"web0\" }]\n";
    let config = cluster_toml("direct", &SERVERS)
        .replace("[vip.web]\n", tracking)
        .replace("12:80\" }", "12:80\", backup = true }");
    let mut site = Site::start(dir, &config)?;
    site.add_director()?;
    site.wait_next_hops(2)?;

    let wait_served_by = |site: &Site, server: &str| {
        wait_for(&format!("connections to {server}"), || {
            for _ in 0..10 {
                let reply = site.network.probe(socket_addr(ANYCAST_VIP[V4], PORT))?;
                ensure!(reply == server, "{reply} replied");
            }
            Ok(())
        })
    };
    wait_served_by(&site, SERVER_NAMES[1])?;
    site.network.stop_server(1);
    wait_served_by(&site, SERVER_NAMES[0])?;

    site.network.stop_server(0);
    site.wait_next_hops(0)?;
    site.directors[0].wait_warning("service web0")?;

    site.network.start_server(1)?;
    site.wait_next_hops(2)?;
    wait_served_by(&site, SERVER_NAMES[1])
}

fn connections_survive_director_changes(dir: &Path, forwarding: &str) -> Result<()> {
    let mut site = Site::start(dir, &cluster_toml(forwarding, &POOL[1..]))?;
    site.add_director()?;
    site.add_director()?;
    site.directors[0].wait_status("three voters", |status| {
        status.nodes.iter().filter(|node| node.voter).count() == 3
    })?;
    site.wait_next_hops(3)?;

    // The first three directors get a history that the fourth lacks: an added server, and one that
    // has recovered.
    let mut connections = site.connect(CONNECTIONS / 10)?;
    site.directors
        .iter()
        .try_for_each(|director| director.reload(&cluster_toml(forwarding, &POOL)))?;
    site.wait_weights([1, 1, 1, 1])?;
    send_requests(&mut connections).context("after the servers were reordered")?;
    connections.into_iter().try_for_each(Connection::reset)?;
    site.network.stop_server(0);
    site.wait_weights([1, 0, 1, 1])?;
    site.network.start_server(0)?;
    // This server stays down while the fourth director joins.
    site.network.stop_server(1);
    site.wait_weights([1, 1, 0, 1])?;
    let (service, server) = (socket_addr(ANYCAST_VIP[V4], PORT), POOL[1][V4]);
    site.directors[2]
        .host
        .bash(&format!("ipvsadm -d -t {service} -r {server}"))?;
    site.wait_weights([1, 1, 0, 1])
        .context("after an external change")?;

    let mut connections = site.connect(CONNECTIONS)?;
    for name in ["s0", SERVER_NAMES[0], "s3"] {
        ensure!(
            connections
                .iter()
                .any(|connection| connection.server == name),
            "{name} has no connection"
        );
    }
    site.directors.iter().try_for_each(check_share)?;

    with_traffic(&mut connections, || {
        site.add_director()?;
        site.wait_next_hops(4)
    })
    .context("adding lb4")?;
    check_share(&site.directors[3])?;
    site.wait_weights([1, 1, 0, 1])?;

    with_traffic(&mut connections, || {
        site.directors[0].command(&["node", "drain", "lb1"])?;
        site.wait_next_hops(3)?;
        site.directors[0].wait_status("a closed gate", |status| status.vips[0].gate == "closed")
    })
    .context("draining lb1")?;

    // The flows return to connection entries whose servers were deleted in the meantime.
    with_traffic(&mut connections, || {
        site.directors[0].command(&["node", "undrain", "lb1"])?;
        site.wait_next_hops(4)
    })
    .context("undraining lb1")?;

    // The new daemon cannot read the last weight of the failed server from the kernel.
    with_traffic(&mut connections, || {
        let lb3 = &mut site.directors[2];
        let before = lb3.status::<Status>()?.incarnation("lb3")?;
        lb3.signal(Signal::SIGUSR2)?;
        lb3.wait_status("a restart", |status| {
            status
                .incarnation("lb3")
                .is_ok_and(|current| current > before)
        })?;
        lb3.wait_gate_open()
    })
    .context("restarting lb3")?;

    with_traffic(&mut connections, || {
        site.directors[1].kill()?;
        site.wait_next_hops(3)
    })
    .context("killing lb2")
}

fn cluster_toml(forwarding: &str, pool: &[DualStack]) -> String {
    let [v4, v6] = ANYCAST_VIP;
    let service = |family: usize| {
        let servers = pool
            .iter()
            .map(|server| format!("{{ address = \"{}\" }}", socket_addr(server[family], PORT)));
        format!(
            "[service.web{family}]\nlisten = \"{}\"\nforwarding = \"{forwarding}\"\nscheduler_flags = [\"mh-port\"]\n\
             server = [{}]\ncheck = {{ tcp = {{}}, interval = \"1s\", timeout = \"5s\", fall = 2, rise = 1 }}\n",
            socket_addr(ANYCAST_VIP[family], PORT),
            servers.collect::<Vec<_>>().join(", ")
        )
    };
    let vip = format!("[vip.web]\nmode = \"anycast\"\naddresses = [\"{v4}/32\", \"{v6}/128\"]\n");
    lease_toml() + &vip + &service(V4) + &service(V6)
}

struct Site {
    network: Network,
    directors: Vec<Daemon>,
    routing_daemons: Vec<Process>,
    _extra_servers: Vec<(Host, TcpServer)>,
}

impl Site {
    /// Starts the router, the real servers and the first director.
    fn start(dir: &Path, cluster_toml: &str) -> Result<Self> {
        let network = Network::for_direct_routing(dir)?;
        network.router.bash("modprobe -a ipip ip6_tunnel")?;
        let mut extra_servers = Vec::new();
        for (index, name) in EXTRA_SERVERS {
            let host = network.add_host(name, POOL[index])?;
            accept_vips(&host)?;
            let server = TcpServer::start(&host, name)?;
            extra_servers.push((host, server));
        }
        for server in network
            .servers
            .iter()
            .chain(extra_servers.iter().map(|(host, _)| host))
        {
            add_addresses(server, "lo", &ANYCAST_VIP)?;
            ip(server, "link set tunl0 up; link set ip6tnl0 up")?;
        }
        // All flows have the same addresses, so the hash must include the ports.
        set_sysctls(
            &network.router,
            &[
                "ipv4/fib_multipath_hash_policy",
                "ipv6/fib_multipath_hash_policy",
            ],
            "1",
        )?;
        let routing_daemons = vec![
            start_router_bird(&network.router)?,
            start_director_bird(&network.director, DIRECTOR)?,
        ];
        let directors = vec![Daemon::bootstrap(&network.director, "", cluster_toml)?];
        directors[0].wait_gate_open()?;
        Ok(Self {
            network,
            directors,
            routing_daemons,
            _extra_servers: extra_servers,
        })
    }

    fn add_director(&mut self) -> Result<()> {
        let addresses = DIRECTORS[self.directors.len()];
        let host = self
            .network
            .add_host(&format!("lb{}", self.directors.len() + 1), addresses)?;
        self.routing_daemons
            .push(start_director_bird(&host, addresses)?);
        let mut director = Daemon::configure(&host, addresses[V4], "")?;
        self.directors[0].join(&mut director, "director")?;
        self.directors.push(director);
        Ok(())
    }

    /// Opens `count` connections, half of them over IPv6.
    fn connect(&self, count: usize) -> Result<Vec<Connection>> {
        let targets = ANYCAST_VIP.iter().cycle().take(count);
        targets
            .map(|vip| self.network.connect(socket_addr(vip, PORT)))
            .collect()
    }

    fn wait_next_hops(&self, expected: usize) -> Result<()> {
        ANYCAST_VIP
            .iter()
            .zip(["-4", "-6"])
            .try_for_each(|(vip, family)| {
                wait_for(&format!("{expected} next hops for {vip}"), || {
                    let route = self
                        .network
                        .router
                        .bash(&format!("ip {family} route show {vip}"))?;
                    ensure!(
                        route.matches("via ").count() == expected,
                        "the route is {route}"
                    );
                    Ok(())
                })
            })
    }

    /// Waits until every director's kernel has the servers of [`POOL`] in that order, with these
    /// weights.
    fn wait_weights(&self, weights: [u32; 4]) -> Result<()> {
        for (director, family) in self
            .directors
            .iter()
            .flat_map(|director| [(director, V4), (director, V6)])
        {
            let expected: Vec<(IpAddr, u32)> = POOL
                .iter()
                .map(|server| parse_ip(server[family]))
                .zip(weights)
                .collect();
            let mut ipvs = open_ipvs(&director.host)?;
            wait_for(
                &format!("the servers {expected:?} on {}", director.host.name()),
                || {
                    let servers = ipvs.servers(&tcp_key(socket_addr(ANYCAST_VIP[family], PORT)))?;
                    let actual = servers
                        .iter()
                        .rev()
                        .map(|entry| (entry.endpoint.ip, entry.server.weight))
                        .collect::<Vec<_>>();
                    ensure!(actual == expected, "the servers are {actual:?}");
                    Ok(())
                },
            )?;
        }
        Ok(())
    }
}

/// Checks that `director` forwards a substantial part of the connections.
fn check_share(director: &Daemon) -> Result<()> {
    let mut ipvs = open_ipvs(&director.host)?;
    let mut established = 0;
    for vip in ANYCAST_VIP {
        let servers = ipvs.servers(&tcp_key(socket_addr(vip, PORT)))?;
        established += servers
            .iter()
            .map(|entry| entry.connections.active)
            .sum::<u32>();
    }
    println!(
        "{} forwards {established} of {CONNECTIONS} connections",
        director.host.name()
    );
    ensure!(
        established >= MIN_SHARE,
        "{} forwards only {established} connections",
        director.host.name()
    );
    Ok(())
}

/// Sends one request on each connection, and checks that the original server replies.
fn send_requests(connections: &mut [Connection]) -> Result<()> {
    let errors: Vec<_> = connections
        .iter_mut()
        .filter_map(|connection| connection.ping().err())
        .collect();
    let Some(first) = errors.first() else {
        return Ok(());
    };
    Err(anyhow!(
        "{} of {} connections broke; the first: {first:#}",
        errors.len(),
        connections.len()
    ))
}

/// Sends requests on all connections during `change`, and once more afterwards.
fn with_traffic(connections: &mut [Connection], change: impl FnOnce() -> Result<()>) -> Result<()> {
    thread::scope(|scope| {
        let (running, stopped) = channel::<()>();
        let client = scope.spawn(move || {
            while stopped.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                send_requests(connections)?;
            }
            send_requests(connections)
        });
        let result = change();
        drop(running);
        result.and(client.join().map_err(|_| anyhow!("the client panicked"))?)
    })
}

fn start_router_bird(router: &Host) -> Result<Process> {
    let mut config = String::new();
    for (family, channel) in [(V4, "ipv4"), (V6, "ipv6")] {
        writeln!(
            config,
            "protocol kernel {{ {channel} {{ export all; }}; merge paths on; }}"
        )?;
        for neighbour in DIRECTORS.map(|director| director[family]) {
            writeln!(
                config,
                "protocol bgp {{ local as 65100; neighbor {neighbour} as 65200; passive on; \
                 {channel} {{ import all; export none; }}; }}"
            )?;
        }
    }
    start_bird(router, ROUTER, &config)
}

fn start_director_bird(director: &Host, addresses: DualStack) -> Result<Process> {
    let mut config = "protocol direct { interface \"lo\"; ipv4; ipv6; }\n".to_owned();
    for (neighbour, channel) in ROUTER.into_iter().zip(["ipv4", "ipv6"]) {
        writeln!(
            config,
            "protocol bgp {{ local as 65200; neighbor {neighbour} as 65100; connect delay time 1; connect retry time 1; \
             {channel} {{ import none; export all; }}; }}"
        )?;
    }
    start_bird(director, addresses, &config)
}

fn start_bird(host: &Host, addresses: DualStack, protocols: &str) -> Result<Process> {
    let file = host.dir().join("bird.conf");
    fs::write(
        &file,
        format!(
            "log stderr all;\nrouter id {};\nprotocol device {{}}\n{protocols}",
            addresses[V4]
        ),
    )?;
    host.start(
        "bird",
        Path::new("bird"),
        &[
            "-f".into(),
            "-s".into(),
            "/run/bird.ctl".into(),
            "-c".into(),
            file.into(),
        ],
        &[],
    )
}
