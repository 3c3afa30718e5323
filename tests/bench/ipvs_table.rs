//! Loads, changes and removes 2,277 services with 37,205 real servers, first with keepalived and then with hamesh, from
//! the same keepalived.conf. The kernel's whole table is verified after each step.

use crate::single_node::{self, EXIT_TIMEOUT, STEP_TIMEOUT};
use anyhow::{Context, Result, ensure};
use hamesh::kernel::ipvs::Ipvs;
use hamesh::model::ipvs::{Endpoint, Forwarding, Protocol, RealServer, Scope, Service, ServiceKey, Settings, Table};
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use nix::sys::signal::Signal;
use std::fmt::Write;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

const SERVICES: u16 = 2_277;
const SERVERS: u32 = 37_205;
const VIPS: u8 = 20;
/// Limits the wait for the services to be removed after SIGTERM.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of one-line reloads, of which the median is reported.
const SMALL_RELOADS: u32 = 3;

/// `one` is the weight of the first server of the middle service, and `all` that of every other server.
#[derive(Clone, Copy)]
struct Weights {
    all: u32,
    one: u32,
}

fn vip(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, 0, 1 + number)
}

/// The service addresses, in the order in which both programs add them.
fn service_endpoints() -> Vec<Endpoint> {
    let per_vip = SERVICES.div_ceil(VIPS.into());
    let endpoint = |n: u16| {
        let number = u8::try_from(n / per_vip).expect("fewer than VIPS");
        Endpoint { ip: IpAddr::V4(vip(number)), port: 1000 + n % per_vip }
    };
    (0..SERVICES).map(endpoint).collect()
}

/// No two services share a server.
fn expected_table(weights: Weights) -> Table {
    let mut table = Table::new();
    let mut next = Ipv4Addr::new(10, 32, 0, 1).to_bits();
    for (n, endpoint) in (0..).zip(service_endpoints()) {
        let count = SERVERS / u32::from(SERVICES) + u32::from(n < SERVERS % u32::from(SERVICES));
        let server = |k: u32| {
            let address = Endpoint { ip: Ipv4Addr::from_bits(next + k).into(), port: 80 };
            let weight = if n == u32::from(SERVICES / 2) && k == 0 { weights.one } else { weights.all };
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
        let ServiceKey::Address(_, endpoint) = key else { continue };
        writeln!(
            text,
            "virtual_server {} {} {{\n  lvs_sched wrr\n  lvs_method NAT\n  protocol TCP",
            endpoint.ip, endpoint.port
        )?;
        for (address, server) in service.servers {
            writeln!(text, "  real_server {} {} {{\n    weight {}\n  }}", address.ip, address.port, server.weight)?;
        }
        text += "}\n";
    }
    Ok(text)
}

struct Director {
    host: Host,
    ipvs: Ipvs,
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
    fn new(name: &str, dir: &Path) -> Result<Self> {
        let host = Host::new(name, dir)?;
        // The kernel accepts a real server only if it has a route to it.
        host.bash(
            "ip link add eth0 type veth peer name eth1; ip link set eth0 up; ip link set eth1 up; \
             ip addr add 10.5.0.1/8 dev eth0",
        )?;
        let ipvs = host.netns().run(|| Ok(Ipvs::open()?))?;
        let scope = Scope { addresses: (0..VIPS).map(|number| vip(number).into()).collect(), ..Scope::default() };
        Ok(Self { host, ipvs, scope })
    }

    fn config_path(&self) -> PathBuf {
        keepalived::config_path(&self.host)
    }

    /// Polls one service, because reading the whole table is slow. Returns when it first matched.
    fn wait_service(&mut self, expected: &Table, key: &ServiceKey, program: &Process) -> Result<Instant> {
        let end = Instant::now() + STEP_TIMEOUT;
        let service = expected.get(key).context("unknown service")?;
        loop {
            if let Ok(servers) = self.ipvs.servers(key)
                && servers.len() == service.servers.len()
                && servers.iter().all(|(endpoint, server, ..)| service.servers.get(endpoint) == Some(server))
            {
                return Ok(Instant::now());
            }
            ensure!(Instant::now() <= end, "timed out waiting for {key}");
            ensure!(matches!(program.state(), Some('S' | 'R' | 'D')), "the daemon has exited");
            sleep(Duration::from_millis(3));
        }
    }

    /// Waits for the last service, and then verifies the whole table. Returns when the table was complete.
    fn wait_table(&mut self, expected: &Table, program: &Process) -> Result<Instant> {
        let (last, _) = expected.last_key_value().context("the expected table is empty")?;
        let end = Instant::now() + STEP_TIMEOUT;
        let mut seen = self.wait_service(expected, last, program)?;
        loop {
            let table = self.ipvs.table(&self.scope)?;
            if table == *expected {
                return Ok(seen);
            }
            ensure!(Instant::now() < end, "timed out waiting for the table, which has {} services", table.len());
            seen = Instant::now();
        }
    }

    fn measure(&mut self, start: impl FnOnce(&Host) -> Result<Process>) -> Result<Measurement> {
        let mut weights = Weights { all: 1, one: 1 };
        let table = expected_table(weights);
        let keys: Vec<ServiceKey> = table.keys().copied().collect();
        let (first, middle) = (keys[0], keys[usize::from(SERVICES / 2)]);
        fs::write(self.config_path(), keepalived_conf(weights)?)?;
        let started = Instant::now();
        let mut program = start(&self.host)?;
        let from = self.wait_service(&table, &first, &program)?;
        let done = self.wait_table(&table, &program)?;
        let mut cpu = vec![program.cpu_time()];

        let mut small_reloads = Vec::new();
        for one in 2..2 + SMALL_RELOADS {
            weights.one = one;
            let table = expected_table(weights);
            fs::write(self.config_path(), keepalived_conf(weights)?)?;
            let signalled = Instant::now();
            program.signal(Signal::SIGHUP)?;
            small_reloads.push(self.wait_service(&table, &middle, &program)? - signalled);
            self.wait_table(&table, &program)?;
        }
        small_reloads.sort_unstable();
        cpu.push(program.cpu_time());

        weights = Weights { all: 7, one: 7 };
        let table = expected_table(weights);
        fs::write(self.config_path(), keepalived_conf(weights)?)?;
        let signalled = Instant::now();
        program.signal(Signal::SIGHUP)?;
        let full_reload = self.wait_table(&table, &program)? - signalled;
        cpu.push(program.cpu_time());
        let memory = program.memory()?.total_mib();

        let signalled = Instant::now();
        program.signal(Signal::SIGTERM)?;
        while !self.ipvs.services()?.is_empty() && signalled.elapsed() < REMOVAL_TIMEOUT {
            sleep(Duration::from_millis(3));
        }
        let removal = signalled.elapsed();
        if program.wait(EXIT_TIMEOUT)?.is_none() {
            println!("{}: still running {:.0?} after SIGTERM, sending SIGKILL", self.host.name(), signalled.elapsed());
            program.kill()?;
        }
        let cpu = [cpu[0], cpu[1].saturating_sub(cpu[0]), cpu[2].saturating_sub(cpu[1])];
        println!(
            "{}: load {:.1?}, reloads {small_reloads:.1?} and {full_reload:.1?}, removal {removal:.1?}",
            self.host.name(),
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
}

pub fn run(dir: &Path) -> Result<()> {
    let program = keepalived::program()?;
    println!("{SERVICES} services with {SERVERS} servers");
    let mut director = Director::new("keepalived", dir)?;
    let keepalived =
        director.measure(|host| keepalived::run_with_lvs(host, &program)).context("measuring keepalived")?;
    let mut director = Director::new("hamesh", dir)?;
    fs::write(director.config_path(), keepalived_conf(Weights { all: 1, one: 1 })?)?;
    single_node::init(&director.host)?;
    let hamesh = director.measure(single_node::start).context("measuring hamesh")?;

    println!("{:44} {:>10} {:>10} {:>18}", "", "hamesh", "keepalived", "hamesh/keepalived");
    let print_row = |label: &str, field: fn(&Measurement) -> Duration| {
        let (hamesh, keepalived) = (field(&hamesh).as_secs_f64(), field(&keepalived).as_secs_f64());
        println!("{label:44} {hamesh:>8.2} s {keepalived:>8.2} s {:>18.2}", hamesh / keepalived.max(0.001));
    };
    print_row("exec to complete table", |result| result.load[0]);
    print_row("first service to complete table", |result| result.load[1]);
    print_row("reload, one weight changed", |result| result.small_reload);
    print_row("reload, all weights changed", |result| result.full_reload);
    print_row(&format!("SIGTERM to empty table (capped at {REMOVAL_TIMEOUT:?})"), |result| result.removal);
    print_row("CPU time, start", |result| result.cpu[0]);
    print_row(&format!("CPU time, {SMALL_RELOADS} reloads of one weight"), |result| result.cpu[1]);
    print_row("CPU time, reload of all weights", |result| result.cpu[2]);
    println!("{:44} {:>6.0} MiB {:>6.0} MiB", "memory", hamesh.memory, keepalived.memory);
    Ok(())
}
