//! Two directors and a witness in front of the real servers.

use super::clocks::{CLOCK_STEPS, step_clock};
use super::daemon::{
    Daemon, EMPTY_TABLE, FWMARK, LEASE, LOCALNODE_VIP, TableSize, group_toml, service_toml,
    vips_toml,
};
use super::network::{
    Connection, DualStack, EXTRA_VIPS, Network, PORT, SECOND_DIRECTOR, SERVER_NAMES, SERVERS,
    TcpServer, V4, V6, VIP, accept_vips, ip, mark_packets, service_addr, socket_addr,
};
use super::table::saved_rules;
use super::{Check, checks, run_and_report};
use crate::harness::{hamesh, report_latency};
use crate::testbed::{ensure_contains, ensure_fails};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::keepalived;
use hamesh_lab::metrics::metrics;
use hamesh_lab::status::Status;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The witness's host is also the sorry server.
const WITNESS: DualStack = ["10.5.0.14", "fd05::14"];
const SORRY_SERVER: &str = "sorry";
/// How long a drained server stays in the table.
const DRAIN_TIME: Duration = Duration::from_secs(8);
/// The kernel's sync daemon sends an incomplete message within this time.
const SYNC_FLUSH_TIME: Duration = Duration::from_secs(4);

const FULL_TABLE: TableSize = TableSize {
    services: 7,
    servers: 13,
};
/// The sorted output of `ipvsadm -Sn` on the holder.
const SAVED_RULES: &str = "\
-A --sctp-service 10.5.0.100:9899 -s wlc
-A -f 7 -s rr
-A -t 10.5.0.100:80 -s rr
-A -t 10.5.0.101:80 -s rr
-A -t 10.5.0.102:80 -s rr
-A -t 10.5.0.104:80 -s rr
-A -t [fd05::100]:80 -s rr
-a --sctp-service 10.5.0.100:9899 -r 10.5.0.12:9899 -m -w 1
-a -f 7 -r 10.5.0.12:80 -g -w 1
-a -f 7 -r 10.5.0.13:80 -g -w 1
-a -t 10.5.0.100:80 -r 10.5.0.12:80 -g -w 1
-a -t 10.5.0.100:80 -r 10.5.0.13:80 -g -w 1
-a -t 10.5.0.101:80 -r 10.5.0.12:80 -g -w 1
-a -t 10.5.0.101:80 -r 10.5.0.13:80 -g -w 1
-a -t 10.5.0.102:80 -r 10.5.0.12:80 -g -w 1
-a -t 10.5.0.102:80 -r 10.5.0.13:80 -g -w 1
-a -t 10.5.0.104:80 -r 10.5.0.1:80 -g -w 1
-a -t 10.5.0.104:80 -r 10.5.0.2:80 -g -w 1
-a -t [fd05::100]:80 -r [fd05::12]:80 -g -w 1
-a -t [fd05::100]:80 -r [fd05::13]:80 -g -w 1
";

fn cluster_toml() -> String {
    const PRIORITIES: &str = "{ lb1 = 200, lb2 = 100 }";
    const OTHER_SECTIONS: &str = r#"
        [ipvs]
        sync = { interface = "eth0", vip = "web", id = 51 }
        timeouts = { tcp = "800s", tcp_fin = "60s", udp = "200s" }

        [service.local]
        vip = "local"
        listen = "10.5.0.104:80"
        scheduler = "rr"
        forwarding = "direct"
        server = [{ address = "10.5.0.1:80" }, { address = "10.5.0.2:80" }]

        [service.signalling]
        vip = "web"
        listen = "10.5.0.100:9899"
        protocol = "sctp"
        forwarding = "nat"
        server = [{ address = "10.5.0.12:9899", upper_threshold = 100, lower_threshold = 10 }]
    "#;

    let mut text =
        vips_toml(PRIORITIES) + &group_toml("local", "eth0", 54, LOCALNODE_VIP, PRIORITIES);
    for family in [V4, V6] {
        text += &service_toml(family);
        text += &format!(
            "sorry_server = \"{}\"\ndrain_timeout = \"{}s\"\n\
             check = {{ tcp = {{}}, interval = \"2s\", timeout = \"2s\", fall = 2, rise = 1 }}\n",
            socket_addr(WITNESS[family], PORT),
            DRAIN_TIME.as_secs()
        );
    }
    text + OTHER_SECTIONS
}

/// Configures a virtual server group for [`EXTRA_VIPS`] in keepalived's syntax: two by an address
/// range and the third by a firewall mark. Returns the `[node]` option that loads it.
fn configure_server_group(host: &Host, priority: u8) -> Result<String> {
    let config = format!(
        "vrrp_instance extra {{
            interface eth0
            virtual_router_id 61
            priority {priority}
            virtual_ipaddress {{
                10.5.0.101/24
                10.5.0.102/24
                10.5.0.103/24
            }}
        }}
        virtual_server_group pool {{
            10.5.0.101-102 80
            fwmark {FWMARK}
        }}
        virtual_server group pool {{
            protocol TCP
            lvs_sched rr
            lvs_method DR
            real_server 10.5.0.12 80 {{
                weight 1
            }}
            real_server 10.5.0.13 80 {{
                weight 1
            }}
        }}\n"
    );
    let file = keepalived::config_path(host);
    fs::write(&file, config)?;
    mark_packets(host, "ip daddr 10.5.0.103", FWMARK)?;
    Ok(format!("keepalived_config = \"{}\"", file.display()))
}

struct Pair {
    network: Network,
    /// The director with the higher priority.
    lb1: Daemon,
    lb2: Daemon,
    _witness: Daemon,
    _sorry_server: TcpServer,
}

impl Pair {
    fn start(dir: &Path) -> Result<Self> {
        let network = Network::for_direct_routing(dir)?;
        let lb2_host = network.add_host("lb2", SECOND_DIRECTOR)?;
        let witness_host = network.add_host("witness", WITNESS)?;
        accept_vips(&witness_host)?;
        let sorry_server = TcpServer::start(&witness_host, SORRY_SERVER)?;

        let lb1 = Daemon::bootstrap(
            &network.director,
            &configure_server_group(&network.director, 200)?,
            &cluster_toml(),
        )?;
        let mut lb2 = Daemon::configure(
            &lb2_host,
            SECOND_DIRECTOR[V4],
            &configure_server_group(&lb2_host, 100)?,
        )?;
        let mut witness = Daemon::configure(&witness_host, WITNESS[V4], "role = \"witness\"")?;
        lb1.admit(&mut lb2, &mut witness)?;
        Ok(Self {
            network,
            lb1,
            lb2,
            _witness: witness,
            _sorry_server: sorry_server,
        })
    }

    /// Waits until `director` holds every VIP group and serves the client.
    fn wait_holder(&self, director: &Daemon) -> Result<()> {
        director.wait_gate_open()?;
        director.wait_table(FULL_TABLE)?;
        self.network.wait_served_by(SERVER_NAMES)
    }

    /// Waits until lb1 only sends connection state and lb2 only receives it. A new holder briefly
    /// does both.
    fn wait_sync_daemons(&self) -> Result<()> {
        for (director, role) in [(&self.lb1, "master"), (&self.lb2, "backup")] {
            wait_for(&format!("the {role} sync daemon"), || {
                let output = director.host.bash("ipvsadm -Ln --daemon")?;
                let expected = format!("{role} sync daemon (mcast=eth0, syncid=51");
                ensure!(
                    output.contains(&expected) && output.lines().count() == 1,
                    "ipvsadm printed {output}"
                );
                Ok(())
            })?;
        }
        Ok(())
    }
}

type Step = Check<fn(&mut Pair) -> Result<()>>;

/// The steps share one cluster, because forming it is slow under emulation. Each starts with lb1 as
/// the holder.
pub fn services_follow_the_lease(dir: &Path) -> Result<()> {
    let mut pair = Pair::start(dir)?;
    let steps: &[Step] = checks![
        only_the_holder_has_services,
        standby_reports_the_counters_of_the_holder,
        server_group_balances_ranges_and_marks,
        external_changes_are_repaired_and_counted,
        dead_servers_give_way_to_the_sorry_server,
        drain_keeps_established_connections,
        clock_steps_keep_the_lease,
        partition_moves_services_and_connections,
        idle_connections_survive_a_failback,
        killed_holder_is_fenced,
        frozen_holder_is_fenced,
        directors_are_servers_only_by_direct_routing,
        stop_removes_services_and_sync_daemon,
    ];
    steps.iter().try_for_each(|step| {
        run_and_report(&format!("pair::{}", step.name), || {
            pair.wait_holder(&pair.lb1)?;
            (step.body)(&mut pair)
        })
    })
}

fn only_the_holder_has_services(pair: &mut Pair) -> Result<()> {
    let rules = saved_rules(&pair.lb1.host)?;
    ensure!(rules == SAVED_RULES, "ipvsadm -Sn printed\n{rules}");
    let thresholds = pair.lb1.host.bash("ipvsadm -Ln --thresholds")?;
    ensure!(
        thresholds.contains("10.5.0.12:9899               100        10"),
        "the thresholds are\n{thresholds}"
    );
    pair.wait_sync_daemons()?;
    for director in [&pair.lb1, &pair.lb2] {
        let timeouts = director.host.bash("ipvsadm -Ln --timeout")?;
        ensure!(
            timeouts.contains("800 60 200"),
            "ipvsadm printed {timeouts}"
        );
    }
    pair.lb2.check_table(EMPTY_TABLE)
}

fn standby_reports_the_counters_of_the_holder(pair: &mut Pair) -> Result<()> {
    let connections = pair.network.connect_to_each_server(service_addr(V4))?;
    wait_for("the counters of lb1 on lb2", || {
        let reported = pair.lb2.get::<Value>("/v1/services/web/traffic")?["nodes"][0].take();
        let (counters, traffic) = (&reported["counters"], &reported["counters"]["traffic"]);
        let columns = [
            "connections",
            "packets_in",
            "packets_out",
            "bytes_in",
            "bytes_out",
        ];
        let columns = columns.map(|name| traffic[name].to_string());
        let stats = pair.lb1.host.bash(&format!(
            "ipvsadm -Ln --stats --exact -t {}",
            service_addr(V4)
        ))?;
        let matches = stats
            .lines()
            .any(|line| line.starts_with("TCP") && line.split_whitespace().skip(2).eq(&columns));
        ensure!(
            matches && reported["node"] == "lb1",
            "lb2 reports {reported}, and ipvsadm printed\n{stats}"
        );
        ensure!(
            traffic["connections"].as_u64() >= Some(2),
            "lb2 reports {reported}"
        );
        ensure!(
            counters["active_connections"].as_u64() >= Some(2),
            "lb2 reports {reported}"
        );
        ensure!(
            counters["read_at_ms"].as_u64() > Some(0),
            "lb2 reports {reported}"
        );
        Ok(())
    })?;
    connections.into_iter().try_for_each(Connection::reset)
}

fn server_group_balances_ranges_and_marks(pair: &mut Pair) -> Result<()> {
    for vip in EXTRA_VIPS {
        let counts = pair.network.distribution(socket_addr(vip, PORT), 4)?;
        ensure!(
            counts == [2, 2],
            "{vip} distributed connections as {counts:?}"
        );
    }
    Ok(())
}

fn external_changes_are_repaired_and_counted(pair: &mut Pair) -> Result<()> {
    let lb1 = &pair.lb1;
    let repairs = || {
        metrics(&lb1.host)?
            .remove("hamesh_ipvs_repaired_total")
            .context("the metric is missing")
    };
    let expected =
        repairs()? + f64::from(u32::try_from(FULL_TABLE.services + FULL_TABLE.servers + 2)?);
    for change in [
        "-C",
        "-a -t 10.5.0.100:80 -r 10.5.0.99:80 -g",
        "-d -f 7 -r 10.5.0.12:80",
    ] {
        lb1.host.bash(&format!("ipvsadm {change}"))?;
        lb1.wait_table(FULL_TABLE)
            .with_context(|| format!("after `ipvsadm {change}`"))?;
    }
    wait_for("the repairs to be counted", || {
        let counted = repairs()?;
        ensure!(
            counted == expected,
            "the counter is {counted}, expected {expected}"
        );
        Ok(())
    })?;
    wait_for("the event", || {
        let events = pair.lb2.command(&["events"])?;
        ensure_contains(&events, &["lb1", "change to IPVS", "hamesh service drain"])?;
        Ok(())
    })
}

fn dead_servers_give_way_to_the_sorry_server(pair: &mut Pair) -> Result<()> {
    pair.network.stop_server(1);
    // Only the main service of each family has a health check.
    pair.lb1.wait_table(TableSize {
        servers: FULL_TABLE.servers - 2,
        ..FULL_TABLE
    })?;
    for target in [V4, V6].map(service_addr) {
        ensure!(
            pair.network.distribution(target, 2)? == [2, 0],
            "{target} still uses the dead server"
        );
    }
    pair.network.stop_server(0);
    pair.network.wait_served_by([SORRY_SERVER; 2])?;
    (0..SERVERS.len()).try_for_each(|index| pair.network.start_server(index))
}

/// The number of active connections of each server of a service, according to the director's
/// status.
fn active_connections(director: &Daemon, service_name: &str) -> Result<Vec<u64>> {
    let status: Value = director.status()?;
    let service = status["services"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|service| service["name"] == service_name);
    let servers = service
        .and_then(|service| service["servers"].as_array())
        .context("the service is missing")?;
    Ok(servers
        .iter()
        .filter_map(|server| server["connections"]["active"].as_u64())
        .collect())
}

fn drain_keeps_established_connections(pair: &mut Pair) -> Result<()> {
    let Pair { network, lb1, .. } = pair;
    let mut connections = network.connect_to_each_server(service_addr(V4))?;
    wait_for("active connections in the status", || {
        let active = active_connections(lb1, "web")?;
        ensure!(
            active.iter().filter(|&&count| count > 0).count() == 2,
            "the servers have {active:?}"
        );
        Ok(())
    })?;

    let [kept, drained] = SERVERS.map(|server| server[V4]);
    let target = socket_addr(drained, PORT).to_string();
    let start = Instant::now();
    lb1.command(&["service", "drain", "web", &target])?;
    wait_for("weight 0", || lb1.check_weights(&[(kept, 1), (drained, 0)]))?;
    connections
        .iter_mut()
        .try_for_each(Connection::ping)
        .context("during the drain")?;
    ensure!(
        network.distribution(service_addr(V4), 4)? == [4, 0],
        "the drained server received a new connection"
    );
    wait_for("the drained server to be removed", || {
        lb1.check_weights(&[(kept, 1)])
    })?;
    ensure!(
        start.elapsed() >= DRAIN_TIME,
        "the server was removed after only {:?}",
        start.elapsed()
    );
    connections[0].ping().context("after the drain")?;

    lb1.command(&["service", "weight", "web", &target, "5"])?;
    lb1.command(&["service", "enable", "web", &target])?;
    wait_for("the new weight", || {
        lb1.check_weights(&[(kept, 1), (drained, 5)])
    })?;
    lb1.command(&["service", "disable", "web", &target])?;
    wait_for("the disabled server to be removed", || {
        lb1.check_weights(&[(kept, 1)])
    })?;

    // A repeated command changes nothing.
    for _ in 0..2 {
        lb1.command(&["service", "enable", "web", &target])?;
        wait_for("the enabled server", || {
            lb1.check_weights(&[(kept, 1), (drained, 5)])
        })?;
    }

    lb1.command(&["service", "weight", "web", &target, "1"])?;
    wait_for("the configured weight", || {
        lb1.check_weights(&[(kept, 1), (drained, 1)])
    })
}

/// The three nodes share the guest's clock.
fn clock_steps_keep_the_lease(pair: &mut Pair) -> Result<()> {
    let leases = || -> Result<Vec<_>> {
        Ok(pair
            .lb1
            .status::<Status>()?
            .vips
            .into_iter()
            .map(|vip| (vip.holder, vip.session, vip.token))
            .collect())
    };
    let before = leases()?;
    for seconds in CLOCK_STEPS {
        step_clock(seconds)?;
        // The wrong time lasts for at least one renewal.
        sleep(LEASE / 3);
        pair.wait_holder(&pair.lb1)
            .with_context(|| format!("after a step of {seconds} s"))?;
        step_clock(-seconds)?;
    }
    holds_for(LEASE / 3, || {
        let after = leases()?;
        ensure!(
            after == before,
            "the leases changed from {before:?} to {after:?}"
        );
        Ok(())
    })
}

fn partition_moves_services_and_connections(pair: &mut Pair) -> Result<()> {
    let mut connections = [
        pair.network.connect(service_addr(V4))?,
        pair.network.connect(service_addr(V6))?,
    ];
    connections
        .iter_mut()
        .try_for_each(|connection| connection.wait_synchronized(&pair.lb2.host))?;

    pair.lb1.partition()?;
    // Repeat, because an acknowledgement that was already in flight can extend the lease.
    let (mut expiry, deadline) = (Instant::now(), Instant::now() + TIMEOUT);
    while let Some(millis @ 1..) =
        pair.lb1.status::<Value>()?["vips"][0]["lease_remaining_ms"].as_u64()
    {
        expiry = Instant::now() + Duration::from_millis(millis);
        ensure!(expiry < deadline, "lb1 renews its lease without a quorum");
        sleep(Duration::from_millis(millis));
    }
    pair.lb1.wait_table(EMPTY_TABLE)?;
    report_latency(
        "services removed after lease expiry (emulated)",
        expiry.elapsed(),
    );

    pair.wait_holder(&pair.lb2)?;
    connections
        .iter_mut()
        .try_for_each(Connection::ping)
        .context("after the failover")?;
    // The kernel counts a synchronized connection only once it is bound to a server.
    for service in ["web", "web6"] {
        wait_for("lb2 to bind the connection to its server", || {
            ensure!(
                active_connections(&pair.lb2, service)?.iter().sum::<u64>() > 0,
                "{service} has no connection"
            );
            Ok(())
        })?;
    }
    pair.lb1.heal_partition()
}

/// The kernel's sync daemon never reports these connections to lb1, which is stopped when they
/// open.
fn idle_connections_survive_a_failback(pair: &mut Pair) -> Result<()> {
    let targets = [
        service_addr(V4),
        service_addr(V6),
        socket_addr(EXTRA_VIPS[2], PORT),
    ];
    let connect = |pair: &Pair| {
        targets
            .into_iter()
            .map(|target| pair.network.connect(target))
            .collect::<Result<Vec<_>>>()
    };

    // These have no time to be synchronized, because the kernel holds its messages back for two
    // seconds.
    let mut connections = connect(pair)?;
    pair.lb1.stop()?;
    pair.wait_holder(&pair.lb2)?;
    connections
        .iter_mut()
        .try_for_each(Connection::ping)
        .context("after lb1 was stopped")?;

    connections.extend(connect(pair)?);
    sleep(SYNC_FLUSH_TIME);
    pair.lb1.start()?;
    pair.wait_holder(&pair.lb1)?;
    connections
        .iter_mut()
        .try_for_each(Connection::ping)
        .context("after the failback")?;
    connections.into_iter().try_for_each(Connection::reset)
}

/// Checks that lb2 takes over from a failed lb1, that lb1's stale services are unreachable, and
/// that lb1 removes them after `recover`.
fn check_fencing_and_cleanup(
    pair: &mut Pair,
    recover: impl FnOnce(&mut Daemon) -> Result<()>,
) -> Result<()> {
    pair.wait_holder(&pair.lb2)?;
    pair.lb1.check_table(FULL_TABLE)?;
    ensure!(
        !pair.network.serves_at_mac(&pair.lb1.host, VIP[V4])?,
        "lb1 serves without a lease"
    );
    // The partition keeps lb1 from taking the VIPs back before its empty table has been observed.
    pair.lb1.partition()?;
    recover(&mut pair.lb1)?;
    pair.lb1.wait_table(EMPTY_TABLE)?;
    pair.lb1.heal_partition()
}

fn killed_holder_is_fenced(pair: &mut Pair) -> Result<()> {
    pair.lb1.kill()?;
    check_fencing_and_cleanup(pair, Daemon::start)
}

fn frozen_holder_is_fenced(pair: &mut Pair) -> Result<()> {
    pair.lb1.signal(Signal::SIGSTOP)?;
    check_fencing_and_cleanup(pair, |lb1| lb1.signal(Signal::SIGCONT))
}

/// Nothing but hamesh makes lb2 accept the VIP.
fn directors_are_servers_only_by_direct_routing(pair: &mut Pair) -> Result<()> {
    let Pair { network, lb2, .. } = &*pair;
    let incarnation = lb2.status::<Status>()?.incarnation("lb2")?;

    let direct = "forwarding = \"direct\"\n        server = [{ address = \"10.5.0.1:80\"";
    let tunnelled = cluster_toml().replace(direct, &direct.replace("direct", "tunnel"));
    let file = lb2.host.dir().join("tunnel.toml");
    fs::write(&file, &tunnelled)?;
    let dry_run = ["config", "apply", "--dry-run", &file.display().to_string()];
    ensure_fails(lb2.command(&dry_run), &["accept the risks"])?;

    lb2.reload(&tunnelled)?;
    pair.lb1.wait_warning("instead of a tunnel")?;
    let check = [Path::new("config"), Path::new("check"), &file];
    let refused = lb2.host.output(hamesh(), &check, TIMEOUT);
    ensure_fails(refused, &["10.5.0.2", "vip.local", "instead of a tunnel"])?;
    wait_for("the removal of the local route", || {
        let routes = ip(&lb2.host, "route show table all")?;
        ensure!(!routes.contains(LOCALNODE_VIP), "the routes are\n{routes}");
        Ok(())
    })?;

    lb2.reload(&cluster_toml())?;
    let _servers = [
        TcpServer::start(&pair.lb1.host, "lb1")?,
        TcpServer::start(&lb2.host, "lb2")?,
    ];
    wait_for("replies from both directors", || {
        let probes = (0..4).map(|_| network.probe(socket_addr(LOCALNODE_VIP, PORT)));
        let mut replies = probes.collect::<Result<Vec<_>>>()?;
        replies.sort();
        ensure!(
            replies == ["lb1", "lb1", "lb2", "lb2"],
            "the replies are {replies:?}"
        );
        Ok(())
    })?;

    ensure!(
        !network.serves_at_mac(&lb2.host, LOCALNODE_VIP)?,
        "lb2 serves traffic that lb1 did not forward"
    );
    ensure!(
        lb2.status::<Status>()?.incarnation("lb2")? == incarnation,
        "a reload restarted the daemon"
    );
    Ok(())
}

fn stop_removes_services_and_sync_daemon(pair: &mut Pair) -> Result<()> {
    pair.lb1.stop()?;
    pair.lb1.check_table(EMPTY_TABLE)?;
    let daemons = pair.lb1.host.bash("ipvsadm -Ln --daemon")?;
    ensure!(
        daemons.trim().is_empty(),
        "a sync daemon is still running: {daemons}"
    );
    pair.wait_holder(&pair.lb2)
}
