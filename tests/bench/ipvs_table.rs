//! Loads, changes and removes 2,277 services with 37,205 real servers, first with keepalived and
//! then with hamesh, from the same keepalived.conf. The kernel's whole table is verified after each
//! step.

use crate::program::Program;
use crate::single_node::{self, EXIT_TIMEOUT, STEP_TIMEOUT};
use crate::status::{ServerStatus, Snapshot};
use crate::{ipvs, servers};
use anyhow::{Context, Result, ensure};
use hamesh_kernel::ipvs::Ipvs;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use hamesh_model::ipvs::{
    Endpoint, Forwarding, Protocol, RealServer, Scope, Service, ServiceKey, Settings, Table,
};
use nix::sys::signal::Signal;
use std::fmt::Write;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SERVICES: u16 = 2_277;
pub const SERVERS: u32 = 37_205;
const VIPS: u8 = 20;
/// Limits the wait for the services to be removed after SIGTERM.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The number of one-line reloads, of which the median is reported.
const SMALL_RELOADS: u32 = 3;
/// The ceiling for the time of a one-line reload, relative to keepalived's. hamesh parses the file
/// twice.
const MAX_SMALL_RELOAD_RATIO: f64 = 2.1;

/// `one` is the weight of the first server of the middle service, and `all` that of every other
/// server.
#[derive(Clone, Copy)]
pub struct Weights {
    pub all: u32,
    pub one: u32,
}

fn vip(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, 0, 1 + number)
}

/// The service addresses, in the order in which both programs add them.
fn service_endpoints() -> Vec<Endpoint> {
    let per_vip = SERVICES.div_ceil(VIPS.into());
    let endpoint = |n: u16| {
        let number = u8::try_from(n / per_vip).expect("fewer than VIPS");
        Endpoint {
            ip: IpAddr::V4(vip(number)),
            port: 1000 + n % per_vip,
        }
    };
    (0..SERVICES).map(endpoint).collect()
}

/// No two services share a server.
pub fn expected_table(weights: Weights) -> Table {
    let mut table = Table::new();
    let mut next = 0;
    for (n, endpoint) in (0..).zip(service_endpoints()) {
        let count = SERVERS / u32::from(SERVICES) + u32::from(n < SERVERS % u32::from(SERVICES));
        let server = |k: u32| {
            let address = Endpoint::from(SocketAddr::from(servers::address(next + k)));
            let weight = if n == u32::from(SERVICES / 2) && k == 0 {
                weights.one
            } else {
                weights.all
            };
            (address, RealServer::new(Forwarding::Nat, weight))
        };
        let service = Service::new(Settings::new("wrr"), (0..count).map(server).collect());
        next += count;
        table.insert(ServiceKey::Address(Protocol::Tcp, endpoint), service);
    }
    table
}

fn keepalived_conf(weights: Weights) -> Result<String> {
    let mut text = "vrrp_instance big {\n  interface eth0\n  virtual_router_id 51\n  priority 255\n  advert_int 1\n  \
                    virtual_ipaddress {\n"
        .to_owned();
    (0..VIPS).try_for_each(|number| writeln!(text, "    {}/32", vip(number)))?;
    text += "  }\n}\n";
    for (key, service) in expected_table(weights) {
        let ServiceKey::Address(_, endpoint) = key else {
            continue;
        };
        writeln!(
            text,
            "virtual_server {} {} {{\n  lvs_sched wrr\n  lvs_method NAT\n  protocol TCP",
            endpoint.ip, endpoint.port
        )?;
        for (address, server) in service.servers.iter() {
            writeln!(
                text,
                "  real_server {} {} {{\n    weight {}\n  }}",
                address.ip, address.port, server.weight
            )?;
        }
        text += "}\n";
    }
    Ok(text)
}

/// A host on which one program loads the table.
pub struct Director {
    program: Program,
    host: Host,
    /// `None` on a kernel without IPVS. hamesh's desired table is then read through its API.
    ipvs: Option<Ipvs>,
    scope: Scope,
}

struct Measurement {
    /// The time until the table is complete: from exec, and from the first service.
    load: [Duration; 2],
    small_reload: Duration,
    full_reload: Duration,
    removal: Duration,
    /// CPU time of the start, of all one-line reloads, and of the full reload.
    cpu: [Duration; 3],
    /// In MiB.
    memory: f64,
}

impl Director {
    /// Creates and configures the host.
    pub fn new(program: Program, dir: &Path, weights: Weights) -> Result<Self> {
        let host = Host::new(&program.to_string(), dir)?;
        // The kernel accepts a real server only if it has a route to it.
        host.bash(
            "ip link add eth0 type veth peer name eth1; ip link set eth0 up; ip link set eth1 up; \
             ip addr add 10.5.0.1/8 dev eth0",
        )?;
        fs::write(keepalived::config_path(&host), keepalived_conf(weights)?)?;
        if program == Program::Hamesh {
            single_node::init(&host)?;
        }
        let ipvs = ipvs::is_available()
            .then(|| host.netns().run(|| Ok(Ipvs::open()?)))
            .transpose()?;
        let scope = Scope {
            addresses: (0..VIPS).map(|number| vip(number).into()).collect(),
            ..Scope::default()
        };
        Ok(Self {
            program,
            host,
            ipvs,
            scope,
        })
    }

    pub fn start(&self) -> Result<Process> {
        single_node::start(self.program, &self.host)
    }

    /// Writes the configuration and sends SIGHUP. Returns the time of the signal.
    pub fn reload(&self, weights: Weights, process: &Process) -> Result<Instant> {
        fs::write(
            keepalived::config_path(&self.host),
            keepalived_conf(weights)?,
        )?;
        let signalled = Instant::now();
        process.signal(Signal::SIGHUP)?;
        Ok(signalled)
    }

    /// Waits until the server that [`Weights::one`] applies to has its expected weight, and returns
    /// that instant.
    pub fn wait_weight(&mut self, expected: &Table, process: &Process) -> Result<Instant> {
        self.wait_service(expected, SERVICES / 2, process)
    }

    /// Waits for the last service, and then verifies the whole table. Returns when the table was
    /// complete.
    pub fn wait_table(&mut self, expected: &Table, process: &Process) -> Result<Instant> {
        let end = Instant::now() + STEP_TIMEOUT;
        let mut seen = self.wait_service(expected, SERVICES - 1, process)?;
        while self.ipvs.is_some() && !self.has_table(expected)? {
            ensure!(
                Instant::now() < end,
                "timed out waiting for the complete table"
            );
            seen = Instant::now();
        }
        Ok(seen)
    }

    /// Without IPVS, this compares only the number of servers, and the response adds to hamesh's
    /// memory.
    pub fn has_table(&mut self, expected: &Table) -> Result<bool> {
        Ok(match &mut self.ipvs {
            Some(ipvs) => ipvs.table(&self.scope)? == *expected,
            None => Snapshot::fetch(&self.host)?.servers() == SERVERS,
        })
    }

    /// Polls one service, because reading the whole table is slow. Returns when it first matched.
    fn wait_service(&mut self, expected: &Table, index: u16, process: &Process) -> Result<Instant> {
        let end = Instant::now() + STEP_TIMEOUT;
        let (key, service) = expected
            .iter()
            .nth(index.into())
            .context("unknown service")?;
        while !self.has_service(key, service) {
            ensure!(Instant::now() <= end, "timed out waiting for {key}");
            ensure!(
                matches!(process.state(), Some('S' | 'R' | 'D')),
                "the daemon has exited"
            );
            sleep(POLL_INTERVAL);
        }
        Ok(Instant::now())
    }

    fn has_service(&mut self, key: &ServiceKey, expected: &Service) -> bool {
        let Some(ipvs) = &mut self.ipvs else {
            return self.has_first_server(key, expected).unwrap_or(false);
        };
        ipvs.servers(key).is_ok_and(|servers| {
            servers.len() == expected.servers.len()
                && servers
                    .iter()
                    .all(|entry| expected.servers.get(&entry.endpoint) == Some(&entry.server))
        })
    }

    /// Compares the weight of a service's first server with hamesh's API.
    fn has_first_server(&self, key: &ServiceKey, expected: &Service) -> Option<bool> {
        let ServiceKey::Address(_, listen) = key else {
            return None;
        };
        let (
            Endpoint {
                ip: IpAddr::V4(ip),
                port,
            },
            server,
        ) = expected.servers.iter().next()?
        else {
            return None;
        };
        let name = format!("{}:{}/tcp", listen.ip, listen.port);
        let status = ServerStatus::fetch(&self.host, &name, SocketAddrV4::new(*ip, *port)).ok()?;
        Some(status.effective_weight == Some(server.weight))
    }
}

fn measure(program: Program, dir: &Path) -> Result<Measurement> {
    let mut weights = Weights { all: 1, one: 1 };
    let mut director = Director::new(program, dir, weights)?;
    let table = expected_table(weights);
    let started = Instant::now();
    let mut process = director.start()?;
    let from = director.wait_service(&table, 0, &process)?;
    let done = director.wait_table(&table, &process)?;
    let mut cpu = vec![process.cpu_time()];

    let mut small_reloads = Vec::new();
    for one in 2..2 + SMALL_RELOADS {
        weights.one = one;
        let table = expected_table(weights);
        let signalled = director.reload(weights, &process)?;
        small_reloads.push(director.wait_weight(&table, &process)? - signalled);
        director.wait_table(&table, &process)?;
    }
    small_reloads.sort_unstable();
    cpu.push(process.cpu_time());

    weights = Weights { all: 7, one: 7 };
    let table = expected_table(weights);
    let signalled = director.reload(weights, &process)?;
    let full_reload = director.wait_table(&table, &process)? - signalled;
    cpu.push(process.cpu_time());
    let memory = process.memory()?.total_mib();

    let ipvs = director.ipvs.as_mut().context("the kernel has no IPVS")?;
    let signalled = Instant::now();
    process.signal(Signal::SIGTERM)?;
    while !ipvs.services()?.is_empty() && signalled.elapsed() < REMOVAL_TIMEOUT {
        sleep(POLL_INTERVAL);
    }
    let removal = signalled.elapsed();
    if process.wait(EXIT_TIMEOUT)?.is_none() {
        println!(
            "{program}: still running {:.0?} after SIGTERM, sending SIGKILL",
            signalled.elapsed()
        );
        process.kill()?;
    }
    let cpu = [
        cpu[0],
        cpu[1].saturating_sub(cpu[0]),
        cpu[2].saturating_sub(cpu[1]),
    ];
    println!(
        "{program}: load {:.1?}, reloads {small_reloads:.1?} and {full_reload:.1?}, removal {removal:.1?}",
        done - started
    );
    Ok(Measurement {
        load: [done - started, done - from],
        small_reload: small_reloads[small_reloads.len() / 2],
        full_reload,
        removal,
        cpu,
        memory,
    })
}

pub fn run(dir: &Path) -> Result<()> {
    println!("{SERVICES} services with {SERVERS} servers");
    let keepalived = measure(Program::Keepalived, dir).context("measuring keepalived")?;
    let hamesh = measure(Program::Hamesh, dir).context("measuring hamesh")?;

    println!(
        "{:44} {:>10} {:>10} {:>18}",
        "", "hamesh", "keepalived", "hamesh/keepalived"
    );
    let print_row = |label: &str, field: fn(&Measurement) -> Duration| {
        let (hamesh, keepalived) = (
            field(&hamesh).as_secs_f64(),
            field(&keepalived).as_secs_f64(),
        );
        println!(
            "{label:44} {hamesh:>8.2} s {keepalived:>8.2} s {:>18.2}",
            hamesh / keepalived.max(0.001)
        );
    };
    print_row("exec to complete table", |result| result.load[0]);
    print_row("first service to complete table", |result| result.load[1]);
    print_row("reload, one weight changed", |result| result.small_reload);
    print_row("reload, all weights changed", |result| result.full_reload);
    print_row(
        &format!("SIGTERM to empty table (capped at {REMOVAL_TIMEOUT:?})"),
        |result| result.removal,
    );
    print_row("CPU time, start", |result| result.cpu[0]);
    print_row(
        &format!("CPU time, {SMALL_RELOADS} reloads of one weight"),
        |result| result.cpu[1],
    );
    print_row("CPU time, reload of all weights", |result| result.cpu[2]);
    println!(
        "{:44} {:>6.0} MiB {:>6.0} MiB",
        "memory", hamesh.memory, keepalived.memory
    );

    let ratio = hamesh
        .small_reload
        .div_duration_f64(keepalived.small_reload);
    let rating = if ratio <= MAX_SMALL_RELOAD_RATIO {
        "met"
    } else {
        "missed"
    };
    println!("\nTarget for the reload of one weight: ratio ≤ {MAX_SMALL_RELOAD_RATIO}, {rating}");
    Ok(())
}
