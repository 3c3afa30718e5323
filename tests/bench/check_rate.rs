//! Finds the highest health check rate that both hamesh and keepalived sustain with the same
//! keepalived.conf, and the CPU time per check at that rate. The servers count the checks.

use crate::program::Program;
use crate::routers::vip_count;
use crate::servers::{self, Servers};
use crate::single_node::{self, EXIT_TIMEOUT};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::keepalived;
use hamesh_lab::wait::wait_until;
use nix::sys::signal::Signal;
use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Each server is checked once per second, so a rate is also a number of servers. The search
/// doubles this rate until a program falls behind, and then bisects.
const INITIAL_RATE: u32 = 100;
/// The search ends when its bounds differ by at most this, or by at most a third of the lower
/// bound.
const RATE_RESOLUTION: u32 = 25;
/// The fraction of the configured rate that counts as sustained. keepalived starts each interval
/// only after the previous reply.
const SUSTAINED_FRACTION: f64 = 0.9;
/// Excludes the first results, which build the IPVS table.
const WARM_UP: Duration = Duration::from_secs(8);
const MEASUREMENT_TIME: Duration = Duration::from_secs(10);
const VIP: &str = "10.5.0.100";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckKind {
    /// No checks, for the baseline.
    None,
    Tcp,
    Http,
}

#[derive(Clone, Copy)]
pub struct Measurement {
    /// Checks per second.
    rate: f64,
    /// As a fraction of one core.
    cpu: f64,
    /// In MiB.
    pub memory: f64,
}

impl Measurement {
    pub fn sustains(self, rate: u32) -> bool {
        self.rate >= f64::from(rate) * SUSTAINED_FRACTION
    }

    /// Subtracts the CPU time of an `idle` run, because leases and VRRP do not depend on the
    /// checks.
    pub fn micros_per_check(self, idle: Self) -> f64 {
        (self.cpu - idle.cpu) * 1e6 / self.rate
    }
}

#[derive(Clone, Copy)]
struct Comparison {
    hamesh: Measurement,
    keepalived: Measurement,
}

/// The director, and one host with the addresses of all servers.
pub struct Network {
    director: Host,
    servers: Servers,
    /// The duration of each measurement.
    window: Duration,
}

fn keepalived_conf(kind: CheckKind, servers: u32) -> Result<String> {
    let check = match kind {
        CheckKind::None => "",
        CheckKind::Tcp => "TCP_CHECK {\n      connect_timeout 2\n    }",
        CheckKind::Http => {
            "HTTP_GET {\n      url {\n        path /\n        status_code 200\n      }\n      connect_timeout 2\n    }"
        }
    };
    let mut text = format!(
        "vrrp_instance rate {{\n  interface eth0\n  virtual_router_id 51\n  priority 255\n  virtual_ipaddress {{\n    {VIP}/32\n  }}\n}}\n\
         virtual_server {VIP} 80 {{\n  delay_loop 1\n  lvs_sched rr\n  lvs_method NAT\n  protocol TCP\n"
    );
    for n in 0..servers {
        let address = *servers::address(n).ip();
        writeln!(
            text,
            "  real_server {address} 80 {{\n    weight 1\n    {check}\n  }}"
        )?;
    }
    text += "}\n";
    Ok(text)
}

impl Network {
    pub fn new(dir: &Path, window: Duration) -> Result<Self> {
        let director = Host::new("director", dir)?;
        let servers = Servers::connect(dir, [&director], "eth0")?;
        fs::write(
            keepalived::config_path(&director),
            keepalived_conf(CheckKind::None, 1)?,
        )?;
        single_node::init(&director)?;
        Ok(Self {
            director,
            servers,
            window,
        })
    }

    /// Runs a program that checks each of `servers` once per second.
    pub fn measure(&self, program: Program, kind: CheckKind, servers: u32) -> Result<Measurement> {
        fs::write(
            keepalived::config_path(&self.director),
            keepalived_conf(kind, servers)?,
        )?;
        let mut process = single_node::start(program, &self.director)?;
        wait_until("the VIP", || {
            vip_count(&self.director).is_ok_and(|count| count > 0)
        })?;
        sleep(WARM_UP);
        let (started, checks, cpu) = (Instant::now(), self.servers.checks(), process.cpu_time());
        sleep(self.window);
        let (elapsed, checks) = (started.elapsed(), self.servers.checks() - checks);
        let cpu = process
            .cpu_time()
            .saturating_sub(cpu)
            .div_duration_f64(elapsed);
        ensure!(
            matches!(process.state(), Some('S' | 'R' | 'D')),
            "{program} has exited"
        );
        let (rate, memory) = (checks as f64 / elapsed.as_secs_f64(), process.memory()?);
        println!(
            "{program}, check {kind:?}, {servers} servers: {rate:.0}/s, {:.1} % of a core, {memory}",
            cpu * 100.0
        );
        process.signal(Signal::SIGTERM)?;
        process
            .wait(EXIT_TIMEOUT)?
            .with_context(|| format!("{program} did not exit after SIGTERM"))?;
        Ok(Measurement {
            rate,
            cpu,
            memory: memory.total_mib(),
        })
    }

    fn compare(&self, kind: CheckKind, servers: u32) -> Result<Comparison> {
        let keepalived = self.measure(Program::Keepalived, kind, servers)?;
        Ok(Comparison {
            hamesh: self.measure(Program::Hamesh, kind, servers)?,
            keepalived,
        })
    }

    /// Returns the highest rate that both programs sustain, and the measurements at that rate.
    fn find_highest_rate(&self, kind: CheckKind) -> Result<(u32, Comparison)> {
        let (mut highest, mut missed, mut rate) = (None, None, INITIAL_RATE);
        loop {
            let comparison = self.compare(kind, rate)?;
            if comparison.hamesh.sustains(rate) && comparison.keepalived.sustains(rate) {
                highest = Some((rate, comparison));
            } else {
                missed = Some(rate);
            }
            let sustained = highest.map_or(0, |(rate, _)| rate);
            rate = match missed {
                None => sustained * 2,
                Some(missed) if missed - sustained > RATE_RESOLUTION.max(sustained / 3) => {
                    sustained.midpoint(missed)
                }
                Some(_) => {
                    return highest.with_context(|| {
                        format!(
                            "{kind:?}: a program does not sustain even {rate} checks per second"
                        )
                    });
                }
            };
        }
    }
}

pub fn run(dir: &Path) -> Result<()> {
    let network = Network::new(dir, MEASUREMENT_TIME)?;
    let idle = network.compare(CheckKind::None, INITIAL_RATE)?;
    let mut text =
        "CPU time per check, at the highest rate that both programs sustain\n".to_owned();
    writeln!(
        text,
        "{:12} {:>12} {:>12} {:>18}",
        "", "hamesh", "keepalived", "hamesh/keepalived"
    )?;
    for kind in [CheckKind::Tcp, CheckKind::Http] {
        let (rate, comparison) = network.find_highest_rate(kind)?;
        let hamesh = comparison.hamesh.micros_per_check(idle.hamesh);
        let keepalived = comparison.keepalived.micros_per_check(idle.keepalived);
        let name = format!("{kind:?} {rate}/s").to_lowercase();
        writeln!(
            text,
            "{name:12} {hamesh:>9.0} us {keepalived:>9.0} us {:>18.2}",
            hamesh / keepalived
        )?;
    }
    let percent = |result: Measurement| result.cpu * 100.0;
    println!(
        "{text}without checks: hamesh {:.1} %, keepalived {:.1} % of a core",
        percent(idle.hamesh),
        percent(idle.keepalived)
    );
    Ok(())
}
