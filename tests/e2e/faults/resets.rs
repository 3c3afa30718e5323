//! Open TCP connections in a move: those that the former holder resets, and those that must live.

use super::fixture::{
    FAULT_DURATION, Fixture, LB1, LB2, LB3, NODES, TRACK_FAULT, default_config, long_lease_config,
    scenario_with,
};
use crate::harness::{TestCase, report_latency};
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::cluster_toml;
use hamesh_lab::host::Host;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for};
use hamesh_lab::{GROUP, LAN_NIC, PREFIX6, VIP, VIP6};
use rustix::process::{Resource, getrlimit, setrlimit};
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, TcpListener, TcpStream};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const VIPS: [IpAddr; 2] = [IpAddr::V4(VIP), IpAddr::V6(VIP6)];

/// Drops the packets that belong to no known connection, also on their way out.
const STATEFUL_FIREWALL: &str = "nft 'add table inet firewall
    add chain inet firewall in { type filter hook input priority 0; }
    add rule inet firewall in meta l4proto tcp ct state invalid drop
    add chain inet firewall out { type filter hook output priority 0; }
    add rule inet firewall out meta l4proto tcp ct state invalid drop'";

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, config: String, body: fn(&mut Fixture) -> Result<()>| {
        let body = move |fixture: &mut Fixture| {
            add_ipv6_addresses(fixture)?;
            body(fixture)
        };
        scenario_with(&format!("resets::{name}"), config, body).full()
    };
    let with_ipv6 = |config: String| config + &ipv6_key();

    vec![
        case(
            "each_planned_move",
            with_ipv6(default_config()),
            each_planned_move,
        )
        .needs(&["nft"]),
        TestCase::new(
            "faults::resets::beside_closed_connections",
            beside_closed_connections,
        )
        .needs(&["ip"])
        .full(),
        case(
            "thousands_of_connections",
            with_ipv6(long_lease_config()),
            thousands_of_connections,
        ),
        case(
            "virtual_mac",
            default_config() + "virtual_mac = true\n",
            virtual_mac,
        ),
        case(
            "none_in_a_restart_in_place",
            with_ipv6(long_lease_config()),
            none_in_a_restart_in_place,
        ),
        case(
            "none_if_the_lease_returns",
            with_ipv6(default_config()),
            none_if_the_lease_returns,
        ),
    ]
}

fn ipv6_key() -> String {
    format!("excluded_addresses = [\"{VIP6}/{PREFIX6}\"]\n")
}

fn client(fixture: &Fixture) -> &Host {
    fixture.topology.clients[0].0.host()
}

fn add_ipv6_addresses(fixture: &Fixture) -> Result<()> {
    let directors = [LB1, LB2, LB3].map(|node| fixture.host(node));
    for (host, number) in directors.into_iter().chain([client(fixture)]).zip(1..) {
        let address = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 1, number);
        host.add_address(LAN_NIC, address, PREFIX6)?;
    }
    Ok(())
}

/// Both ends of a connection whose client waits for a response.
pub(super) struct Connection {
    name: String,
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    /// Opens `count` connections from `client` to `vip` on `holder`.
    pub(super) fn open(
        client: &Host,
        holder: &Host,
        vip: IpAddr,
        count: usize,
    ) -> Result<Vec<Self>> {
        let name = format!("{} to {vip} on {}", client.name(), holder.name());
        let listener = holder.netns().run(|| Ok(TcpListener::bind((vip, 0))?))?;
        let address = listener.local_addr()?;

        let connect = |_| {
            Ok(Self {
                name: name.clone(),
                client: TcpStream::connect_timeout(&address, TIMEOUT).context(name.clone())?,
                server: listener.accept()?.0,
            })
        };
        client.netns().run(|| (0..count).map(connect).collect())
    }

    pub(super) fn is_waiting(&self) -> Result<bool> {
        self.client.set_nonblocking(true)?;
        let result = self.client.peek(&mut [0]);
        Ok(result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
    }

    fn respond(&mut self) -> Result<()> {
        self.server.write_all(&[0])?;
        self.client.set_nonblocking(false)?;
        self.client.set_read_timeout(Some(TIMEOUT))?;
        Ok(self.client.read_exact(&mut [0])?)
    }
}

/// Connects a client on the LAN and one on each director to each of `vips`.
fn connect_all(fixture: &Fixture, holder: usize, vips: &[IpAddr]) -> Result<Vec<Connection>> {
    let directors = [LB1, LB2, LB3].map(|node| fixture.host(node));

    let mut connections = Vec::new();
    for host in directors.into_iter().chain([client(fixture)]) {
        for &vip in vips {
            connections.extend(Connection::open(host, fixture.host(holder), vip, 1)?);
        }
    }
    Ok(connections)
}

/// Runs `step`, and waits until no client of `connections` waits.
fn expect_resets(
    fixture: &mut Fixture,
    connections: &[Connection],
    name: &str,
    step: impl FnOnce(&mut Fixture) -> Result<()>,
) -> Result<()> {
    let start = Instant::now();
    step(fixture)?;

    wait_for(&format!("the resets after {name}"), || {
        for connection in connections {
            ensure!(!connection.is_waiting()?, "{} waits", connection.name);
        }
        Ok(())
    })?;
    report_latency(&format!("last reset after {name}"), start.elapsed());
    Ok(())
}

fn command(fixture: &Fixture, words: &[&str]) -> Result<()> {
    fixture.cluster.command(LB3, words).map(drop)
}

fn each_planned_move(fixture: &mut Fixture) -> Result<()> {
    type Step = fn(&mut Fixture) -> Result<()>;
    let steps: [(&str, Step); 7] = [
        ("a move", |it| {
            command(it, &["vip", "move", GROUP, "--to", "lb2"])
        }),
        ("a failback", |it| it.unpin_vip()),
        ("a drain", |it| command(it, &["node", "drain", "lb1"])),
        ("an undrain", |it| command(it, &["node", "undrain", "lb1"])),
        ("a FAULT", |it| it.set_tracker(LB1, TRACK_FAULT)),
        ("a recovery", |it| it.set_tracker(LB1, 0)),
        ("a stop", |it| it.cluster.stop(LB1)),
    ];

    fixture.add_trackers_to(&(default_config() + &ipv6_key()))?;
    for host in [fixture.host(LB1), fixture.host(LB2), client(fixture)] {
        host.bash(STATEFUL_FIREWALL)?;
    }

    for ((name, step), holder) in steps.into_iter().zip([LB1, LB2].into_iter().cycle()) {
        fixture.wait_owner(holder)?;
        let connections = connect_all(fixture, holder, &VIPS)?;
        expect_resets(fixture, &connections, name, step)?;
        fixture.wait_address(holder, &VIP.to_string(), false)?;
    }
    connect_all(fixture, LB2, &VIPS).map(drop)
}

/// The server has closed every tenth connection, and its client has not.
pub fn beside_closed_connections(dir: &Path) -> Result<()> {
    let config = cluster_toml(VrrpVariant::V3, &PRIORITIES);
    let mut fixture = Fixture::start(dir, &config)?;

    let mut waiting = Vec::new();
    let mut half_closed = Vec::new();
    for _ in 0..10 {
        let open = |count| Connection::open(client(&fixture), fixture.host(LB1), VIP.into(), count);
        waiting.extend(open(10)?);
        half_closed.extend(open(1)?.into_iter().map(|connection| connection.client));
    }
    wait_for("the time-wait objects", || {
        let sockets = fixture.host(LB1).bash("ss -Hnt state fin-wait-2")?;
        ensure!(sockets.lines().count() == half_closed.len(), "{sockets}");
        Ok(())
    })?;

    let move_vip = |it: &mut Fixture| command(it, &["vip", "move", GROUP, "--to", "lb2"]);
    expect_resets(&mut fixture, &waiting, "a move", move_vip)?;
    wait_for("the count in the log", || {
        ensure_contains(
            &fs::read_to_string(fixture.cluster.log(LB1))?,
            &["TCP connections reset count=100 "],
        )
    })?;
    fixture.check_single_owner()
}

fn thousands_of_connections(fixture: &mut Fixture) -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    // Both ends of all connections fit under a limit of 20,000 descriptors.
    let mut connections = Vec::new();
    for vip in VIPS {
        connections.extend(Connection::open(
            client(fixture),
            fixture.host(LB1),
            vip,
            4900,
        )?);
    }
    let move_vip = |it: &mut Fixture| command(it, &["vip", "move", GROUP, "--to", "lb2"]);
    expect_resets(fixture, &connections, "a move", move_vip)?;
    fixture.unpin_vip()
}

/// The resets leave through the parent of the virtual MAC device, even if its route has a metric.
fn virtual_mac(fixture: &mut Fixture) -> Result<()> {
    let with_metric = format!("ip address replace 10.77.0.11/24 dev {LAN_NIC} metric 100");
    fixture.host(LB1).bash(&with_metric)?;

    let connections = connect_all(fixture, LB1, &[VIP.into()])?;
    let move_vip = |it: &mut Fixture| command(it, &["vip", "move", GROUP, "--to", "lb2"]);
    expect_resets(fixture, &connections, "a move", move_vip)?;

    connect_all(fixture, LB2, &[VIP.into()])?;
    fixture.unpin_vip()
}

/// Checks that `connections` outlast the time in which a reset could come, and still carry data.
pub(super) fn expect_kept(connections: Vec<Connection>) -> Result<()> {
    holds_for(Duration::from_secs(3), || {
        for connection in &connections {
            ensure!(connection.is_waiting()?, "{} has ended", connection.name);
        }
        Ok(())
    })?;

    for mut connection in connections {
        connection.respond().context(connection.name)?;
    }
    Ok(())
}

fn none_in_a_restart_in_place(fixture: &mut Fixture) -> Result<()> {
    let connections = connect_all(fixture, LB1, &VIPS)?;
    for node in NODES {
        fixture.cluster.restart(node)?;
    }
    expect_kept(connections)
}

fn none_if_the_lease_returns(fixture: &mut Fixture) -> Result<()> {
    let connections = connect_all(fixture, LB1, &VIPS)?;
    let before = fixture.grant(LB1)?;

    let faults = NODES.map(|node| fixture.isolate(node));
    fixture.wait_address(LB1, &VIP.to_string(), false)?;
    sleep(FAULT_DURATION);
    drop(faults);

    fixture.wait_healthy()?;
    ensure!(fixture.grant(LB1)? != before, "the lease has not ended");
    expect_kept(connections)
}
