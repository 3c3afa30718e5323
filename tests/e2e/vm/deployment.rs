//! The rolling deployment of the manual, with clients that keep their connections open.

use super::daemon::{Daemon, group_toml, lease_toml, service_toml};
use super::network::{
    Connection, Network, PORT, SECOND_DIRECTOR, SERVER_NAMES, SERVERS, V4, VIP, add_addresses,
    mark_packets, service_addr, socket_addr,
};
use crate::harness::hamesh;
use crate::testbed::{ensure_contains, ensure_fails};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Process;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for, wait_until};
use hamesh_model::ipvs::SCHEDULERS;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

const MANUAL: &str = include_str!("../../../deploy/docs/how-to/server-pools.md");
/// The servers in the manual.
const EXAMPLE_SERVERS: [&str; 2] = ["10.0.5.11", "10.0.5.12"];
/// Several polls of `--wait`, and more than one interval of the check.
const OBSERVATION_TIME: Duration = Duration::from_secs(3);

fn cluster_toml(service_keys: &str) -> String {
    lease_toml()
        + &group_toml("web", "eth0", 51, VIP[V4], "{ lb1 = 200, lb2 = 100 }")
        + &service_toml(V4)
        + service_keys
        + "check = { tcp = {}, timeout = \"2s\" }\n\
           [ipvs]\nsync = { interface = \"eth0\", vip = \"web\" }\n"
}

fn server_address(index: usize) -> String {
    socket_addr(SERVERS[index][V4], PORT).to_string()
}

/// The script of the manual. Its `ssh` creates a file, and returns when the test has removed that.
struct Deployment {
    process: Process,
    dir: PathBuf,
}

impl Deployment {
    fn start(director: &Daemon) -> Result<Self> {
        let (_, section) = MANUAL
            .split_once("## Deploying without losing a request")
            .context("the manual lacks the section")?;
        let (_, block) = section.split_once("```sh\n").context("it has no script")?;
        let (script, _) = block.split_once("```").context("its script has no end")?;
        let mut script = script.to_owned();
        for (example, server) in EXAMPLE_SERVERS.iter().zip(SERVERS) {
            script = script.replace(example, server[V4]);
        }

        let dir = director.host.dir().to_owned();
        let functions = format!(
            "cd '{}'
             hamesh() {{ '{}' \"$@\" --config \"$PWD/hamesh.toml\"; }}
             ssh() {{ : >\"$1\"; while [ -e \"$1\" ]; do sleep 0.2; done; }}\n",
            dir.display(),
            hamesh().display()
        );
        let arguments = ["-c".into(), (functions + &script).into()];
        let process = director
            .host
            .start("deployment", Path::new("bash"), &arguments, &[])?;
        Ok(Self { process, dir })
    }

    fn restart_file(&self, server: usize) -> PathBuf {
        self.dir.join(SERVERS[server][V4])
    }

    /// Checks that the script waits for `connection`, and that the server gets no client until it
    /// has started again.
    fn restart(
        &self,
        network: &mut Network,
        server: usize,
        mut connection: Connection,
    ) -> Result<()> {
        let file = self.restart_file(server);
        holds_for(OBSERVATION_TIME, || {
            ensure!(!file.exists(), "the server restarts with a connection");
            connection.ping()
        })?;

        drop(connection);
        wait_until("the restart", || file.exists())?;
        network.stop_server(server);
        fs::remove_file(&file)?;

        holds_for(OBSERVATION_TIME, || {
            let connection = network.connect(service_addr(V4))?;
            ensure!(connection.server_index()? != server);
            Ok(())
        })?;
        network.start_server(server)
    }

    /// Runs the script to its end, and requires that all `clients` are served throughout.
    fn finish_under_load(mut self, network: &mut Network, clients: &[SocketAddr]) -> Result<()> {
        for server in 0..SERVERS.len() {
            let file = self.restart_file(server);
            serve_until(network, clients, || Ok(file.exists()))?;

            network.stop_server(server);
            ensure!(!serve_all(network, clients)?.contains(&server));
            network.start_server(server)?;
            fs::remove_file(&file)?;
        }

        serve_until(network, clients, || {
            let status = self.process.wait(Duration::ZERO)?;
            ensure!(status.is_none_or(|it| it.success()), "{status:?}");
            Ok(status.is_some())
        })
    }
}

/// Gives the client enough addresses for a hash to select each server.
fn add_clients(network: &Network) -> Result<Vec<SocketAddr>> {
    let addresses: Vec<_> = (10..22).map(|host| format!("10.6.0.{host}")).collect();
    let addresses: Vec<_> = addresses.iter().map(String::as_str).collect();
    add_addresses(&network.client, "eth0", &addresses)?;
    Ok(addresses.iter().map(|ip| socket_addr(ip, 0)).collect())
}

/// Makes one short connection from each of `clients`, and returns the servers that have replied.
fn serve_all(network: &Network, clients: &[SocketAddr]) -> Result<Vec<usize>> {
    let connect = |client: &SocketAddr| network.connect_from(*client, service_addr(V4));
    clients
        .iter()
        .map(|client| connect(client)?.server_index())
        .collect()
}

/// Unlike [`wait_for`], fails with the first connection that fails.
fn serve_until(
    network: &Network,
    clients: &[SocketAddr],
    mut is_done: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let start = Instant::now();
    while !is_done()? {
        ensure!(start.elapsed() < TIMEOUT, "the script does not proceed");
        serve_all(network, clients)?;
        sleep(Duration::from_millis(50));
    }
    Ok(())
}

pub fn rolling_deployment_loses_no_request(dir: &Path) -> Result<()> {
    let [first, second] = SERVERS.map(|server| server[V4]);
    let mut network = Network::for_direct_routing(dir)?;
    let lb1 = Daemon::bootstrap(&network.director, "", &cluster_toml(""))?;
    let lb2_host = network.add_host("lb2", SECOND_DIRECTOR)?;
    let mut lb2 = Daemon::configure(&lb2_host, SECOND_DIRECTOR[V4], "")?;
    lb1.wait_gate_open()?;
    lb1.join(&mut lb2, "director")?;

    let [to_first, to_second] = wait_for("both servers", || {
        network.connect_to_each_server(service_addr(V4))
    })?;

    // The script starts on the standby, which becomes the holder during the first drain.
    let mut deployment = Deployment::start(&lb2)?;
    wait_for("the first drain", || {
        lb1.check_weights(&[(first, 0), (second, 1)])
    })?;
    wait_for("the move", || {
        lb1.command(&["vip", "move", "web", "--to", "lb2"])
    })?;
    deployment.restart(&mut network, 0, to_first)?;

    wait_for("the second drain", || {
        lb2.check_weights(&[(first, 1), (second, 0)])
    })?;
    deployment.restart(&mut network, 1, to_second)?;

    let status = deployment.process.wait(TIMEOUT)?;
    ensure!(
        status.is_some_and(|it| it.success()),
        "the script: {status:?}"
    );
    ensure!(network.distribution(service_addr(V4), 4)? == [2, 2]);

    let events = lb1.command(&["events"])?;
    ensure!(!events.contains("is down"), "{events}");
    Ok(())
}

pub fn unfinished_drain_reports_its_clients(dir: &Path) -> Result<()> {
    let network = Network::for_direct_routing(dir)?;
    let keys = "persistence = \"5m\"\ndrain_timeout = \"8s\"\n";
    let daemon = Daemon::bootstrap(&network.director, "", &cluster_toml(keys))?;
    daemon.wait_gate_open()?;

    let connection = wait_for("a connection", || network.connect(service_addr(V4)))?;
    let server = server_address(connection.server_index()?);
    let drain = |wait| daemon.command(&["service", "drain", "web", &server, wait]);

    let remaining = "active connections: 1, persistent clients: 1";
    ensure_fails(drain("--wait=1s"), &["timed out after 1s", remaining])?;
    ensure_fails(drain("--wait"), &["`drain_timeout`", remaining])?;

    let enabled = daemon.command(&["service", "enable", "web", &server, "--wait"])?;
    ensure_contains(&enabled, &["receives connections again"])
}

pub fn no_scheduler_refuses_a_client(dir: &Path) -> Result<()> {
    let [first, second] = SERVERS.map(|server| server[V4]);
    let config = |name: &str| cluster_toml("").replace("\"rr\"", &format!("{name:?}"));
    let mut network = Network::for_direct_routing(dir)?;
    let clients = add_clients(&network)?;
    let daemon = Daemon::bootstrap(&network.director, "", &config("rr"))?;
    daemon.wait_gate_open()?;
    daemon.command(&["service", "weight", "web", &server_address(1), "2"])?;

    // Debian's kernel lacks `twos`.
    let is_skipped = |name: &&str| ["dh", "twos"].contains(name);
    for scheduler in SCHEDULERS.into_iter().filter(|name| !is_skipped(name)) {
        daemon.reload(&config(scheduler))?;
        wait_scheduler(&daemon, scheduler)?;
        wait_for("the weights", || {
            daemon.check_weights(&[(first, 1), (second, 2)])
        })?;

        let deployment = Deployment::start(&daemon)?;
        deployment
            .finish_under_load(&mut network, &clients)
            .with_context(|| format!("with {scheduler}"))?;
    }

    daemon.reload(&config("dh"))?;
    wait_scheduler(&daemon, "dh")?;
    let command = |verb| daemon.command(&["service", verb, "web", &server_address(0)]);
    for verb in ["drain", "remove"] {
        ensure_fails(command(verb), &["dh", "--force"])?;
    }

    command("disable")?;
    wait_for("one server", || daemon.check_weights(&[(second, 2)]))?;
    serve_all(&network, &clients).map(drop)
}

fn wait_scheduler(daemon: &Daemon, scheduler: &str) -> Result<()> {
    wait_for("the scheduler", || {
        let table = daemon.host.bash("cat /proc/net/ip_vs")?;
        ensure_contains(&table, &[&format!(":0050 {scheduler} ")])
    })
}

pub fn script_leaves_a_disabled_server_disabled(dir: &Path) -> Result<()> {
    let network = Network::for_direct_routing(dir)?;
    let daemon = Daemon::bootstrap(&network.director, "", &cluster_toml(""))?;
    daemon.wait_gate_open()?;

    let server = server_address(0);
    daemon.command(&["service", "disable", "web", &server])?;
    daemon.command(&["service", "drain", "web", &server, "--wait"])?;
    let output = daemon.command(&["service", "enable", "web", &server, "--wait"])?;

    ensure_contains(&output, &["stays disabled"])?;
    daemon.check_weights(&[(SERVERS[1][V4], 1)])
}

/// The kernel has not yet sent the last closes when the VIP moves.
pub fn drain_ends_after_moves_under_load(dir: &Path) -> Result<()> {
    let network = Network::for_direct_routing(dir)?;
    let lb1 = Daemon::bootstrap(&network.director, "", &cluster_toml(""))?;
    let lb2_host = network.add_host("lb2", SECOND_DIRECTOR)?;
    let mut lb2 = Daemon::configure(&lb2_host, SECOND_DIRECTOR[V4], "")?;
    lb1.wait_gate_open()?;
    lb1.join(&mut lb2, "director")?;

    for (target, standby) in [("lb2", &lb2), ("lb1", &lb1), ("lb2", &lb2)] {
        let mut connections = wait_for("both servers", || {
            network.connect_to_each_server(service_addr(V4))
        })?;
        for connection in &mut connections {
            connection.wait_synchronized(&standby.host)?;
        }

        drop(connections);
        wait_for("the move", || {
            lb1.command(&["vip", "move", "web", "--to", target])
        })?;
    }

    for server in [0, 1].map(server_address) {
        lb1.command(&["service", "drain", "web", &server, "--wait=20s"])?;
        lb1.command(&["service", "enable", "web", &server, "--wait"])?;
    }
    Ok(())
}

pub fn drain_counts_the_udp_flows_of_a_mark(dir: &Path) -> Result<()> {
    let network = Network::for_direct_routing(dir)?;
    mark_packets(&network.director, &format!("ip daddr {}", VIP[V4]), 7)?;
    let listen = format!("listen = \"{}\"", service_addr(V4));
    let config = cluster_toml("").replace(&listen, "mark = 7");
    let daemon = Daemon::bootstrap(&network.director, "", &config)?;
    daemon.wait_gate_open()?;
    wait_for("a connection", || network.probe(service_addr(V4)))?;

    let replies = network.send_datagrams(V4, 4000, 1)?;
    let index = usize::from(replies[0].0 == SERVER_NAMES[1]);
    let server = server_address(index);
    let drain = daemon.command(&["service", "drain", "web", &server, "--wait=9s"]);
    ensure_fails(drain, &["timed out", "active connections: 1", "idle"])
}
