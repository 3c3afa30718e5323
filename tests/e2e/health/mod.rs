//! Health checks on three directors: failures of a server, of the path to the servers, and of the
//! whole pool.
//!
//! The directors run with `--no-ipvs`, so these tests assert the weights that each director would
//! program. The `vm` tests cover IPVS itself.

mod checks;
mod metrics;
mod policy;
pub mod pools;
mod resolver;
mod servers;
mod verdicts;

use crate::harness::{TestCase, report_latency};
use crate::testbed::{
    DIRECTORS, FifoReader, LB1, LB2, LB3, Testbed, base_config, ensure_contains, network,
};
use anyhow::{Context, Result, ensure};
use hamesh_balancer::health::{ObservationStatus, ServerState, ServiceStatus};
use hamesh_lab::cluster::edit;
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::Host;
use hamesh_lab::switch::Fault;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use socket2::{Domain, Socket, Type};
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

const PORTS: [u16; 4] = [8001, 8002, 8003, 8004];
const SERVICE: &str = r#"
[service.web]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "nat"
min_up = 1
server = [
  { address = "10.77.0.15:8001" },
  { address = "10.77.0.15:8002" },
  { address = "10.77.0.15:8003" },
  { address = "10.77.0.15:8004" },
]
check = { tcp = {}, interval = "500ms", timeout = "2s", fall = 2, rise = 1 }

[notify]
fifo = [{ path = "events.fifo", topic = "services" }]
"#;

const ALL_UP: [&str; 4] = ["up"; 4];
const ALL_DOWN: [&str; 4] = ["down"; 4];
const FIRST_DOWN: [&str; 4] = ["down", "up", "up", "up"];

/// The FIFO output from the start of a director to the failure of the first server.
const FAILURE_EVENTS: &str =
    "VS [10.77.0.100]:tcp:80 UP\nRS [10.77.0.15]:tcp:8001 [10.77.0.100]:tcp:80 DOWN\n";
const RECOVERY_EVENT: &str = "RS [10.77.0.15]:tcp:8001 [10.77.0.100]:tcp:80 UP\n";

pub fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new(
            "health::failed_server_is_removed_and_reported",
            failed_server_is_removed_and_reported,
        ),
        TestCase::new(
            "health::owner_cut_from_servers_gives_up_vip",
            owner_cut_from_servers_gives_up_vip,
        ),
        TestCase::new(
            "health::no_ipvs_reports_checks_and_warns",
            no_ipvs_reports_checks_and_warns,
        ),
        TestCase::new(
            "health::backup_cut_from_servers_takes_over_only_for_a_tracker",
            backup_cut_from_servers_takes_over_only_for_a_tracker,
        )
        .full(),
        TestCase::new(
            "health::holder_without_free_ports_follows_its_peers",
            holder_without_free_ports_follows_its_peers,
        )
        .full(),
        TestCase::new(
            "health::drain_applies_on_every_director",
            drain_applies_on_every_director,
        )
        .full(),
        TestCase::new(
            "health::reload_keeps_server_state",
            reload_keeps_server_state,
        )
        .full(),
        TestCase::new(
            "health::pool_below_min_up_keeps_all_servers",
            pool_below_min_up_keeps_all_servers,
        )
        .full(),
    ];
    cases.extend(checks::cases());
    cases.extend(policy::cases());
    cases.extend(pools::cases());
    cases.extend(resolver::cases());
    cases.extend(verdicts::cases());
    cases
}

fn failed_server_is_removed_and_reported(dir: &Path) -> Result<()> {
    let (bed, mut pool) = start(dir)?;
    pool.stop(&PORTS[..1]);
    let failed = Instant::now();
    wait_states(&bed, &DIRECTORS, FIRST_DOWN)?;
    report_latency("failed server is down on every director", failed.elapsed());

    let refused = Some("connection refused");
    bed.wait_service(
        &DIRECTORS,
        "web",
        "the check results of all directors",
        |service| {
            let server = &service.servers[0];
            let is_refused = |result: &&ObservationStatus| {
                result.state == ServerState::Down && result.reason.as_deref() == refused
            };
            server.observations.iter().filter(is_refused).count() == DIRECTORS.len()
                && server.reason.as_deref() == refused
                && server.explanation == "checked by this director"
                && server.effective_weight.is_none()
        },
    )?;
    ensure_contains(
        &bed.cluster.command(LB2, &["service", "list"])?,
        &["web", "10.77.0.100:80"],
    )?;
    let details = bed.cluster.command(LB2, &["service", "show", "web"])?;
    ensure_contains(
        &details,
        &[
            "10.77.0.15:8001",
            "down",
            "lb1",
            "lb2",
            "lb3",
            "connection refused",
        ],
    )?;
    wait_fifo_events(&bed, FAILURE_EVENTS)?;

    pool.start(&PORTS[..1])?;
    wait_states(&bed, &DIRECTORS, ALL_UP)?;
    wait_fifo_events(&bed, RECOVERY_EVENT)?;

    wait_for("one log line for each change", || {
        let log = fs::read_to_string(bed.cluster.log(LB1))?;
        let lines: Vec<_> = log
            .lines()
            .filter(|line| line.contains("real server is"))
            .collect();
        ensure!(lines.len() == 2, "{lines:#?}");
        ensure_contains(lines[0], &["down", "10.77.0.15:8001", "connection refused"])
    })
}

fn owner_cut_from_servers_gives_up_vip(dir: &Path) -> Result<()> {
    let (bed, _pool) = start(dir)?;
    bed.reload_all(&edit(&config(), "min_up = 1\n", ""))?;
    let cut = cut_from_servers(&bed, LB1);
    bed.wait_failover(
        "lb2",
        "failover after the owner loses its path to the servers",
    )?;
    ensure!(cut.affected_frames() > 0, "the cut dropped no frames");
    wait_states(&bed, &[LB1], ALL_DOWN)?;
    wait_states(&bed, &[LB2, LB3], ALL_UP)?;
    drop(cut);
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn no_ipvs_reports_checks_and_warns(dir: &Path) -> Result<()> {
    let (mut bed, mut pool) = start(dir)?;
    let mut verify = |bed: &Testbed| {
        pool.stop(&PORTS[..1]);
        wait_states(bed, &[LB1], FIRST_DOWN)?;
        pool.start(&PORTS[..1])?;
        wait_states(bed, &[LB1], ALL_UP)?;
        ensure_contains(
            &bed.cluster.status(LB1)?.warnings.join("\n"),
            &["--no-ipvs"],
        )
    };
    verify(&bed).context("after the start")?;
    bed.reload_all(&config().replace("500ms", "400ms"))?;
    verify(&bed).context("after a reload")?;
    bed.cluster.restart(LB1)?;
    verify(&bed).context("after a restart in place")
}

fn backup_cut_from_servers_takes_over_only_for_a_tracker(dir: &Path) -> Result<()> {
    let (bed, _pool) = start(dir)?;
    let tracker = "[vip.web]\ntrack = [{ file = \"failed\", weight = -150 }]\n";
    bed.reload_all(&edit(&config(), "[vip.web]\n", tracker))?;
    bed.cluster.command(LB1, &["node", "drain", "lb3"])?;

    let since = Instant::now();
    let _cut = cut_from_servers(&bed, LB2);
    for director in [LB1, LB2] {
        wait_warning(&bed, director, "lb2: vip.web: cannot use real servers")?;
    }
    ensure_contains(&bed.cluster.status_text(LB1, &[])?, &["doubtful"])?;
    wait_states(&bed, &[LB1], ALL_UP)?;
    bed.ensure_keeps_vip("lb1", since)?;

    fs::write(bed.host(LB1).dir().join("failed"), "1")?;
    bed.topology.wait_owner("lb2")?;
    bed.ensure_never_two_owners()
}

fn holder_without_free_ports_follows_its_peers(dir: &Path) -> Result<()> {
    let (bed, mut pool) = start(dir)?;
    let since = Instant::now();
    bed.host(LB1)
        .bash("sysctl -qw net.ipv4.ip_local_reserved_ports=1024-65535")?;
    wait_warning(&bed, LB2, "lb1: cannot run health checks")?;

    pool.stop(&PORTS[..1]);
    wait_states(&bed, &[LB1], FIRST_DOWN)?;
    bed.ensure_keeps_vip("lb1", since)
}

fn wait_warning(bed: &Testbed, director: usize, text: &str) -> Result<()> {
    wait_for(text, || {
        ensure_contains(&bed.cluster.status(director)?.warnings.join("\n"), &[text])
    })
}

fn drain_applies_on_every_director(dir: &Path) -> Result<()> {
    let (bed, _pool) = start(dir)?;
    for (command, setting) in [("drain", Some("drained")), ("enable", None)] {
        bed.cluster
            .command(LB2, &["service", command, "web", "10.77.0.15:8002"])?;
        bed.wait_service(&DIRECTORS, "web", command, |service| {
            service.servers[1].admin_override.as_deref() == setting
        })?;
    }
    Ok(())
}

fn reload_keeps_server_state(dir: &Path) -> Result<()> {
    let (bed, mut pool) = start(dir)?;
    let since = Instant::now();
    pool.stop(&PORTS[..1]);
    wait_states(&bed, &DIRECTORS, FIRST_DOWN)?;
    wait_fifo_events(&bed, FAILURE_EVENTS)?;

    let changed = config()
        .replace("500ms", "600ms")
        .replace(r#"8002" }"#, r#"8002", weight = 7 }"#)
        .replace(r#"{ address = "10.77.0.15:8004" },"#, "")
        .replace("events.fifo", "other.fifo");
    for (config, servers, weight) in [(changed, 3, 7), (config(), 4, 1)] {
        for director in DIRECTORS {
            bed.reload(director, &config)?;
            let service = bed.service(director, "web")?;
            let applied = service.servers.len() == servers && service.servers[1].weight == weight;
            ensure!(applied, "the reload was not applied: {service:?}");
            ensure!(
                service.servers[0].state == ServerState::Down,
                "the reload reset the failed server: {service:?}"
            );
            ensure!(
                bed.host(director).dir().join("other.fifo").exists(),
                "the reload did not create the FIFO"
            );
        }
    }
    wait_states(&bed, &DIRECTORS, FIRST_DOWN)?;
    pool.start(&PORTS[..1])?;
    wait_states(&bed, &DIRECTORS, ALL_UP)?;
    wait_fifo_events(&bed, RECOVERY_EVENT)?;
    bed.ensure_keeps_vip("lb1", since)
}

fn pool_below_min_up_keeps_all_servers(dir: &Path) -> Result<()> {
    let (bed, mut pool) = start(dir)?;
    pool.stop(&PORTS);
    wait_states(&bed, &DIRECTORS, ALL_DOWN)?;
    let detected = Instant::now();
    for director in DIRECTORS {
        ensure!(
            bed.service(director, "web")?.quorum,
            "the service lost its quorum"
        );
    }
    bed.wait_service(&DIRECTORS, "web", "the full pool", |service| {
        service.quorum && weights(service) == [Some(1); 4]
    })?;
    report_latency("pool below min_up is restored", detected.elapsed());
    bed.ensure_keeps_vip("lb1", detected)
}

/// TCP servers on one host. They never call `accept`: the kernel completes the handshake, which
/// passes a TCP check.
struct ServerPool {
    host: Host,
    listeners: BTreeMap<u16, Socket>,
}

impl ServerPool {
    /// Holds every connection of a test.
    const BACKLOG: i32 = 4096;

    fn start(&mut self, ports: &[u16]) -> Result<()> {
        for &port in ports {
            let socket = self
                .host
                .netns()
                .run(|| Ok(Socket::new(Domain::IPV4, Type::STREAM, None)?))?;
            socket.set_reuse_address(true)?;
            let address = SocketAddr::from(([10, 77, 0, 15], port));
            socket
                .bind(&address.into())
                .with_context(|| format!("binding {address}"))?;
            socket.listen(Self::BACKLOG)?;
            self.listeners.insert(port, socket);
        }
        Ok(())
    }

    fn stop(&mut self, ports: &[u16]) {
        self.listeners.retain(|port, _| !ports.contains(port));
    }
}

fn config() -> String {
    base_config(VrrpVariant::V3) + SERVICE
}

/// Starts the servers and the cluster, and waits until every director reports every server as up.
fn start(dir: &Path) -> Result<(Testbed, ServerPool)> {
    let topology = network(dir)?;
    let mut pool = ServerPool {
        host: topology.peer.clone(),
        listeners: BTreeMap::new(),
    };
    pool.start(&PORTS)?;
    let bed = Testbed::form_without_ipvs(topology, &config())?;
    wait_states(&bed, &DIRECTORS, ALL_UP)?;
    Ok((bed, pool))
}

fn cut_from_servers(bed: &Testbed, director: usize) -> Fault {
    bed.topology.lan.cut(
        &[bed.topology.directors[director].lan],
        &[bed.topology.peer_lan],
        FrameFilter::Any,
    )
}

fn states(service: &ServiceStatus) -> Vec<String> {
    service
        .servers
        .iter()
        .map(|server| server.state.to_string())
        .collect()
}

/// The IPVS weight of each server, or `None` if it is not in the pool.
fn weights(service: &ServiceStatus) -> Vec<Option<u32>> {
    service
        .servers
        .iter()
        .map(|server| server.effective_weight)
        .collect()
}

fn wait_states(bed: &Testbed, directors: &[usize], expected: [&str; 4]) -> Result<()> {
    bed.wait_service(
        directors,
        "web",
        &format!("server states {expected:?}"),
        |service| states(service) == expected,
    )
}

/// Waits until every director has written exactly `expected` to its FIFO since the previous call.
fn wait_fifo_events(bed: &Testbed, expected: &str) -> Result<()> {
    DIRECTORS.into_iter().try_for_each(|director| {
        let mut fifo = FifoReader::open(&bed.host(director).dir().join("events.fifo"))?;
        wait_for(
            &format!("{expected:?} from {}", bed.cluster.name(director)),
            || {
                let events = fifo.read()?;
                ensure!(events == expected, "received {events:?}");
                Ok(())
            },
        )
    })
}
