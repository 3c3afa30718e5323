//! A cluster of one node that programs IPVS under its lease.

use super::daemon::{Daemon, EMPTY_TABLE, LEASE, TableSize, service_toml, vips_toml};
use super::network::{Network, SERVER_NAMES, SERVERS, V4, V6, VIP, service_addr, socket_addr};
use super::table::{open_ipvs, saved_rules, tcp_key};
use anyhow::{Context, Result, ensure};
use hamesh_balancer::health::ServiceStatus;
use hamesh_lab::status::Status;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for, wait_until};
use nix::sys::signal::Signal;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::TcpStream;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The table of [`config_with_services`].
const FULL_TABLE: TableSize = TableSize {
    services: 2,
    servers: 4,
};

pub fn config_without_services() -> String {
    vips_toml("100")
}

pub fn config_with_services() -> String {
    config_without_services() + &service_toml(V4) + &service_toml(V6)
}

fn start_serving(dir: &Path) -> Result<(Network, Daemon)> {
    let network = Network::for_direct_routing(dir)?;
    let daemon = Daemon::bootstrap(&network.director, "", &config_with_services())?;
    network.wait_served_by(SERVER_NAMES)?;
    daemon.check_table(FULL_TABLE)?;
    Ok((network, daemon))
}

/// Checks that `action` makes the daemon delete the services that it has served. A single node adds
/// them again too quickly for polling to notice, so the evidence is that the kernel's connection
/// counters return to zero.
fn expect_services_deleted(
    daemon: &mut Daemon,
    action: impl FnOnce(&mut Daemon) -> Result<()>,
) -> Result<()> {
    let mut ipvs = open_ipvs(&daemon.host)?;
    let keys = [V4, V6].map(service_addr).map(tcp_key);
    let mut check_used_services = |expected: usize| {
        let services = ipvs.services()?;
        let used = services
            .iter()
            .filter(|entry| keys.contains(&entry.key) && entry.traffic.connections > 0)
            .count();
        ensure!(used == expected, "{used} services have counted connections");
        Ok(())
    };
    wait_for("the kernel to count connections", || {
        check_used_services(keys.len())
    })?;
    action(daemon)?;
    wait_for("the old services to be deleted", || check_used_services(0))
}

pub fn serves_only_under_a_lease(dir: &Path) -> Result<()> {
    let (network, mut daemon) = start_serving(dir)?;
    wait_for("connection counters in `service show`", || {
        let service: ServiceStatus =
            serde_json::from_str(&daemon.command(&["service", "show", "web", "--json"])?)?;
        let total = service.traffic.unwrap_or_default().connections;
        let sum: u64 = service
            .servers
            .iter()
            .filter_map(|server| Some(server.traffic?.connections))
            .sum();
        ensure!(
            total >= 2 && total == sum,
            "the service has {total} connections and its servers have {sum}"
        );
        Ok(())
    })?;

    for change in [
        "ipvsadm -C",
        "ipvsadm -a -t 10.5.0.100:80 -r 10.5.0.99:80 -g",
    ] {
        daemon.host.bash(change)?;
        daemon
            .wait_table(FULL_TABLE)
            .with_context(|| format!("after `{change}`"))?;
    }
    network.wait_served_by(SERVER_NAMES)?;

    // The positive control for the probe below.
    network.with_static_arp(&daemon.host, VIP[V4], || network.connect(service_addr(V4)))?;
    daemon.freeze_past_lease()?;
    ensure!(
        !network.serves_at_mac(&daemon.host, VIP[V4])?,
        "a frozen director serves without a lease"
    );
    expect_services_deleted(&mut daemon, |daemon| daemon.signal(Signal::SIGCONT))?;
    network.wait_served_by(SERVER_NAMES)?;

    daemon.stop()?;
    daemon
        .check_table(EMPTY_TABLE)
        .context("after a clean stop")
}

/// The daemon unlocks its heap to return the parser's memory to the kernel.
pub fn memory_is_locked_again_after_a_reload(dir: &Path) -> Result<()> {
    let (_network, mut daemon) = start_serving(dir)?;
    daemon.reload(&config_without_services())?;
    daemon.wait_table(EMPTY_TABLE)?;
    let process = daemon.process()?;
    wait_until("the heap to be locked", || process.has_locked_heap())
}

/// The guest's kernel uses huge pages by default, and would fill the trimmed heaps again.
pub fn heaps_get_no_huge_pages(dir: &Path) -> Result<()> {
    let (_network, mut daemon) = start_serving(dir)?;
    let process = daemon.process()?;
    wait_until("huge pages to be disabled", || {
        !process.heap_permits_huge_pages()
    })
}

pub fn reload_changes_services_and_keeps_connections(dir: &Path) -> Result<()> {
    const NEW_SERVICES: &str = r#"
        [ipvs]
        timeouts = { tcp = "500s" }

        [service.web]
        vip = "web"
        listen = "10.5.0.100:80"
        scheduler = "wrr"
        forwarding = "direct"
        server = [{ address = "10.5.0.12:80", weight = 3 }]
        check = { tcp = {}, interval = "2s", timeout = "2s", fall = 2, rise = 1 }

        [service.added]
        vip = "web"
        listen = "10.5.0.100:81"
        forwarding = "direct"
        server = [{ address = "10.5.0.13:81" }]
    "#;
    const NEW_RULES: &str = "\
        -A -t 10.5.0.100:80 -s wrr\n\
        -A -t 10.5.0.100:81 -s wlc\n\
        -a -t 10.5.0.100:80 -r 10.5.0.12:80 -g -w 3\n\
        -a -t 10.5.0.100:81 -r 10.5.0.13:81 -g -w 1\n";

    let (network, daemon) = start_serving(dir)?;
    let [mut to_kept_server, _to_removed_server] =
        network.connect_to_each_server(service_addr(V4))?;
    let new_config = config_without_services() + NEW_SERVICES;
    ensure!(
        daemon
            .reload(&new_config.replace("wrr", "unknown"))
            .is_err(),
        "an unknown scheduler was accepted"
    );
    daemon
        .check_table(FULL_TABLE)
        .context("after a rejected reload")?;

    daemon.reload(&new_config)?;
    wait_for("the new services and timeout", || {
        let rules = saved_rules(&daemon.host)?;
        ensure!(rules == NEW_RULES, "ipvsadm -Sn printed\n{rules}");
        let timeout = open_ipvs(&daemon.host)?.timeouts()?.tcp;
        ensure!(
            timeout == Duration::from_secs(500),
            "the TCP timeout is {timeout:?}"
        );
        Ok(())
    })?;
    to_kept_server.ping().context("after the first reload")?;
    ensure!(
        network.distribution(service_addr(V4), 2)? == [2, 0],
        "the removed server received a connection"
    );

    daemon.reload(&config_with_services())?;
    daemon.wait_table(FULL_TABLE)?;
    network.wait_served_by(SERVER_NAMES)?;
    to_kept_server.ping().context("after the second reload")
}

/// A daemon that lost its health state would add the dead server again until three more checks have
/// failed.
pub fn restart_in_place_keeps_a_dead_server_out(dir: &Path) -> Result<()> {
    let mut network = Network::for_direct_routing(dir)?;
    network.stop_server(1);
    let check = r#"check = { tcp = {}, interval = "1s", timeout = "1s", fall = 3, rise = 1 }"#;
    let mut daemon = Daemon::bootstrap(
        &network.director,
        "",
        &(config_without_services() + &service_toml(V4) + check),
    )?;
    daemon.wait_gate_open()?;
    let live_server = [(SERVERS[0][V4], 1)];
    wait_for("the dead server to be removed", || {
        daemon.check_weights(&live_server)
    })?;

    let incarnation = |daemon: &Daemon| {
        daemon
            .status()
            .map(|status: Status| status.nodes[0].incarnation)
    };
    let before = incarnation(&daemon)?;
    daemon.signal(Signal::SIGUSR2)?;
    let deadline = Instant::now() + TIMEOUT;
    while !incarnation(&daemon).is_ok_and(|current| current > before) {
        ensure!(Instant::now() < deadline, "hamesh did not restart");
        holds_for(Duration::from_millis(200), || {
            daemon.check_weights(&live_server)
        })?;
    }
    holds_for(Duration::from_secs(1), || {
        daemon.check_weights(&live_server)
    })?;

    network.start_server(1)?;
    daemon.reload(&config_with_services())?;
    daemon.wait_table(FULL_TABLE)?;
    network.wait_served_by(SERVER_NAMES)
}

pub fn start_after_kill_removes_stale_services(dir: &Path) -> Result<()> {
    const FOREIGN_SERVICE: &str = "10.5.0.99:80";
    // With its lease record the daemon could resume the lease, and would then keep the services.
    let start_new_session = |daemon: &mut Daemon| {
        fs::remove_file(daemon.host.dir().join("run/hamesh.state/lease-record"))?;
        daemon.start()
    };

    let (network, mut daemon) = start_serving(dir)?;
    daemon
        .host
        .bash(&format!("ipvsadm -A -t {FOREIGN_SERVICE} -s rr"))?;
    daemon.kill()?;
    sleep(LEASE);
    daemon.check_table(FULL_TABLE).context("after SIGKILL")?;
    ensure!(
        !network.serves_at_mac(&daemon.host, VIP[V4])?,
        "a killed director serves without a lease"
    );
    expect_services_deleted(&mut daemon, start_new_session)?;
    network.wait_served_by(SERVER_NAMES)?;
    ensure!(
        saved_rules(&daemon.host)?.contains(FOREIGN_SERVICE),
        "the foreign service was deleted"
    );

    // Stale services are removed even if they are no longer configured.
    let flush = "[ipvs]\nflush = true\n";
    daemon.kill()?;
    daemon
        .check_table(FULL_TABLE)
        .context("after the second SIGKILL")?;
    daemon.write_cluster_toml(&(config_without_services() + flush))?;
    start_new_session(&mut daemon)?;
    daemon.wait_table(EMPTY_TABLE)?;

    // `flush` also removes foreign services, before the first service is added.
    daemon.wait_status("a quorum", |status| status.cluster.quorum)?;
    daemon.reload(&(config_with_services() + flush))?;
    network.wait_served_by(SERVER_NAMES)?;
    ensure!(
        !saved_rules(&daemon.host)?.contains(FOREIGN_SERVICE),
        "the foreign service survived `flush = true`"
    );
    Ok(())
}

/// The table takes longer to write than the 500 ms for which hamesh waits for an unresponsive
/// kernel. A closed gate drops a connection attempt, whereas an open gate without the service
/// refuses it.
pub fn large_table_is_complete_before_the_gate_opens(dir: &Path) -> Result<()> {
    const FILLER_SERVICES: u16 = 100;
    const SERVERS_PER_FILLER: u16 = 80;
    /// Services are added in the order of their ports.
    const LAST_PORT: u16 = 60_000;
    const PROBE_INTERVAL: Duration = Duration::from_millis(50);

    let nat_service = |port: u16, servers: u16| {
        let server = |index| format!("{{ address = \"{}:{}\" }}, ", SERVERS[0][V4], 80 + index);
        format!(
            "[service.port{port}]\nvip = \"web\"\nlisten = \"{}:{port}\"\nforwarding = \"nat\"\nserver = [{}]\n",
            VIP[V4],
            (0..servers).map(server).collect::<String>()
        )
    };
    let fillers: String = (0..FILLER_SERVICES)
        .map(|index| nat_service(1000 + index, SERVERS_PER_FILLER))
        .collect();
    let config = config_without_services() + &fillers + &nat_service(LAST_PORT, 1);

    let network = Network::for_nat(dir)?;
    network.with_static_arp(&network.director, VIP[V4], || {
        let daemon = Daemon::bootstrap(&network.director, "", &config)?;
        let deadline = Instant::now() + TIMEOUT;
        network.client.netns().run(|| {
            while let Err(error) =
                TcpStream::connect_timeout(&socket_addr(VIP[V4], LAST_PORT), PROBE_INTERVAL)
            {
                ensure!(
                    error.kind() != ErrorKind::ConnectionRefused,
                    "the gate opened before the table was complete"
                );
                ensure!(
                    Instant::now() < deadline,
                    "the last service is unreachable: {error}"
                );
            }
            Ok(())
        })?;
        let (services, servers) = (
            FILLER_SERVICES + 1,
            FILLER_SERVICES * SERVERS_PER_FILLER + 1,
        );
        daemon.check_table(TableSize {
            services: services.into(),
            servers: servers.into(),
        })
    })
}

pub fn watchdog_fires_only_while_frozen(dir: &Path) -> Result<()> {
    const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(8);

    let network = Network::for_direct_routing(dir)?;
    let host = &network.director;
    // With soft_noboot, softdog logs a message instead of resetting the machine.
    host.bash(&format!(
        "modprobe softdog soft_margin={} soft_noboot=1",
        WATCHDOG_TIMEOUT.as_secs()
    ))?;
    let expirations_after_timeout = || {
        sleep(WATCHDOG_TIMEOUT + Duration::from_secs(1));
        host.bash("busybox dmesg")
            .map(|log| log.matches("Reboot ignored").count())
    };

    let mut daemon = Daemon::bootstrap(
        host,
        "watchdog = \"/dev/watchdog\"",
        &config_with_services(),
    )?;
    network.wait_served_by(SERVER_NAMES)?;
    ensure!(
        expirations_after_timeout()? == 0,
        "the watchdog fired while hamesh was running"
    );
    let second_open = File::options().write(true).open("/dev/watchdog");
    ensure!(
        second_open.is_err_and(|error| error.kind() == ErrorKind::ResourceBusy),
        "the watchdog is not in use"
    );

    daemon.kill()?;
    daemon.start()?;
    ensure!(
        expirations_after_timeout()? == 0,
        "the watchdog fired although hamesh was restarted"
    );
    network.wait_served_by(SERVER_NAMES)?;

    daemon.signal(Signal::SIGSTOP)?;
    let expirations = wait_for("the watchdog to fire", || {
        let expirations = expirations_after_timeout()?;
        ensure!(expirations > 0, "softdog has logged nothing");
        Ok(expirations)
    })?;
    daemon.signal(Signal::SIGCONT)?;
    network.wait_served_by(SERVER_NAMES)?;

    daemon.stop()?;
    ensure!(
        expirations_after_timeout()? == expirations,
        "the watchdog fired after a clean stop"
    );
    Ok(())
}
