//! Measures the CPU and memory use of health checks against servers in another process, over loopback.
//!
//! The daemon's health state machine and probes run on one thread, as they do in the daemon. Each server has its own
//! address, and one listener accepts for all of them.

use anyhow::{Context, Result};
use hamesh::config::{Check, ConnectOptions, HttpProbe, HttpVersion, Probe};
use hamesh::config::{HealthConfig, RealServerConfig, ServiceConfig};
use hamesh::health::{Action, CheckResult, Event, HealthMonitor};
use hamesh::model::ipvs::{Forwarding, Protocol, SchedulerFlags, ServiceKey};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::NodeId;
use rustix::process::{Resource, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use socket2::{Domain, Socket, Type};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

#[derive(clap::Args, Debug)]
pub struct Options {
    /// Checks per second
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 10_000])]
    rates: Vec<u32>,
    /// Duration of each measurement
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

const PORT: u16 = 80;

/// The server process. It answers each request with status 200 and closes the connection.
pub fn serve() -> Result<()> {
    raise_file_limit()?;
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)).into())?;
    socket.listen(65_535)?;
    println!("listening");
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async move {
        let listener = tokio::net::TcpListener::from_std(socket.into())?;
        loop {
            let Ok((mut stream, _)) = listener.accept().await else { continue };
            tokio::spawn(async move {
                let mut request = [0; 512];
                if stream.read(&mut request).await.is_ok_and(|read| read > 0) {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.ok();
                }
            });
        }
    })
}

fn raise_file_limit() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    Ok(setrlimit(Resource::Nofile, limit)?)
}

pub fn run(options: &Options) -> Result<()> {
    raise_file_limit()?;
    hamesh_lab::host::Netns::new().context("creating a network namespace")?.run(|| {
        let mut servers = Command::new(std::env::current_exe()?);
        let mut servers = servers.arg("check-servers").stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(servers.stdout.take().context("the server process has no output pipe")?).read_line(&mut line)?;
        let measured = measure_all(options);
        servers.kill()?;
        servers.wait()?;
        measured
    })
}

fn measure_all(options: &Options) -> Result<()> {
    for rate in &options.rates {
        for (name, probe) in [("tcp", Probe::Tcp), ("http", http_probe())] {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let Measurement { completed, failed, cpu, elapsed } =
                runtime.block_on(measure(*rate, probe, options.seconds));
            let achieved = completed as f64 / elapsed.as_secs_f64();
            println!(
                "{name} {rate}/s: {achieved:.0}/s completed, {failed} failed, {:.1} % of a core, {:.1} us per check, {} MiB",
                cpu.as_secs_f64() / elapsed.as_secs_f64() * 100.0,
                cpu.as_secs_f64() * 1e6 / (completed.max(1) as f64),
                resident_kib()? >> 10
            );
        }
    }
    Ok(())
}

struct Measurement {
    completed: u64,
    failed: u64,
    cpu: Duration,
    elapsed: Duration,
}

async fn measure(rate: u32, probe: Probe, seconds: u64) -> Measurement {
    let services = [("bench".to_owned(), service(rate, &probe))].into();
    let mut health = HealthMonitor::new(LeaseInstant::now(), NodeId(1), HealthConfig::default(), &services);
    let mut probes = JoinSet::new();
    // The first results build the service table, and are not measured.
    let warm_up_end = Instant::now() + Duration::from_secs(3);
    let (mut started, mut completed, mut failed) = (None, 0, 0);
    let mut event = Event::Tick;
    loop {
        for action in health.handle(LeaseInstant::now(), event) {
            if let Action::RunCheck(id, target) = action {
                probes.spawn(async move { (id, hamesh::health::probe::run(target.address, &target.check).await) });
            }
        }
        let now = Instant::now();
        match started {
            None if now >= warm_up_end => (started, completed, failed) = (Some((now, process_cpu_time())), 0, 0),
            Some((at, before)) if now >= at + Duration::from_secs(seconds) => {
                return Measurement { completed, failed, cpu: process_cpu_time() - before, elapsed: now - at };
            }
            None | Some(_) => {}
        }
        let pause = health.next_deadline().map_or(Duration::MAX, |deadline| LeaseInstant::now().until(deadline));
        event = tokio::select! {
            Some(Ok((id, report))) = probes.join_next(), if !probes.is_empty() => {
                completed += 1;
                failed += u64::from(!matches!(report.result, CheckResult::Up(_)));
                Event::CheckCompleted(id, report)
            }
            () = tokio::time::sleep(pause) => Event::Tick,
        };
    }
}

pub fn process_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.try_into().unwrap_or(0), time.tv_nsec.try_into().unwrap_or(0))
}

fn resident_kib() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("VmRSS")?;
    Ok(line.trim().trim_end_matches("kB").trim().parse()?)
}

fn http_probe() -> Probe {
    let (path, status, version) = ("/".to_owned(), vec![200..=200], HttpVersion::Http11);
    Probe::Http(HttpProbe { path, host: None, version, status, digest: None, regex: None, no_regex: None, tls: None })
}

/// A service whose servers are each checked once per second.
pub fn service(servers: u32, probe: &Probe) -> ServiceConfig {
    let second = Duration::from_secs(1);
    let check = Check {
        probe: probe.clone(),
        connect: ConnectOptions::default(),
        interval: second,
        retry_interval: second,
        timeout: second,
        warmup: second,
        fall: 2,
        rise: 1,
        slow: None,
        loss: None,
    };
    let server = |n: u32| RealServerConfig {
        address: (Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 0).to_bits() + n), PORT).into(),
        weight: 1,
        forwarding: Forwarding::Nat,
        checks: vec![check.clone()],
        inhibit_on_failure: false,
        upper_threshold: 0,
        lower_threshold: 0,
        alpha: false,
        notify_up: None,
        notify_down: None,
        mail: false,
    };
    ServiceConfig {
        vip: Some("web".to_owned()),
        anycast: false,
        listen: vec![ServiceKey::Address(Protocol::Tcp, SocketAddr::from(([203, 0, 113, 10], PORT)).into())],
        protocol: Protocol::Tcp,
        scheduler: "rr",
        flags: SchedulerFlags::default(),
        one_packet: false,
        servers: (0..servers).map(server).collect(),
        persistence: None,
        granularity: None,
        engine: None,
        drain: None,
        slow_start: Duration::ZERO,
        quorum_up: None,
        quorum_down: None,
        mail: false,
        sorry_server: None,
        sorry_server_inhibit: false,
        omega: false,
        ha_suspend: false,
        quorum: 1,
        hysteresis: 0,
        min_up: 0,
    }
}

/// A configuration of one service with TCP checks.
pub fn services(servers: u32) -> BTreeMap<String, ServiceConfig> {
    [("bench".to_owned(), service(servers, &Probe::Tcp))].into()
}
