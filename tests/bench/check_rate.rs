//! Finds the highest health check rate that both hamesh and keepalived sustain with the same keepalived.conf, and the
//! CPU time per check at that rate. The servers count the checks.

use crate::single_node::{self, EXIT_TIMEOUT};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Host, Netns, Process};
use hamesh_lab::keepalived;
use nix::sys::signal::Signal;
use std::fmt::Write;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Each server is checked once per second, so a rate is also a number of servers. The search doubles this rate until a
/// program falls behind, and then bisects.
const INITIAL_RATE: u32 = 100;
/// The search ends when its bounds differ by at most this, or by at most a third of the lower bound.
const RATE_RESOLUTION: u32 = 25;
/// The fraction of the configured rate that counts as sustained. keepalived starts each interval only after the
/// previous reply.
const SUSTAINED_FRACTION: f64 = 0.9;
/// Excludes the first results, which build the IPVS table.
const WARM_UP: Duration = Duration::from_secs(8);
const MEASUREMENT_TIME: Duration = Duration::from_secs(10);
const VIP: &str = "10.5.0.100";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckKind {
    /// No checks, for the baseline.
    None,
    Tcp,
    Http,
}

#[derive(Clone, Copy)]
struct Measurement {
    /// Checks per second.
    rate: f64,
    /// As a fraction of one core.
    cpu: f64,
}

#[derive(Clone, Copy)]
struct Comparison {
    hamesh: Measurement,
    keepalived: Measurement,
}

/// The director, and one host with the addresses of all servers.
struct Network {
    director: Host,
    _servers: Host,
    checks: Arc<AtomicU64>,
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
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 32, 0, 1).to_bits() + n);
        writeln!(text, "  real_server {address} 80 {{\n    weight 1\n    {check}\n  }}")?;
    }
    text += "}\n";
    Ok(text)
}

/// Serves HTTP on one thread, and counts the connections.
fn serve(netns: Netns, checks: Arc<AtomicU64>) -> Result<()> {
    let listener = netns.run(|| {
        let listener = TcpListener::bind("0.0.0.0:80")?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    })?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    thread::spawn(move || {
        runtime.block_on(async move {
            let Ok(listener) = tokio::net::TcpListener::from_std(listener) else { return };
            loop {
                let Ok((mut stream, _)) = listener.accept().await else { continue };
                checks.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(async move {
                    let mut request = [0; 512];
                    if stream.read(&mut request).await.is_ok_and(|read| read > 0) {
                        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.ok();
                    }
                });
            }
        });
    });
    Ok(())
}

impl Network {
    fn new(dir: &Path) -> Result<Self> {
        let (director, servers) = (Host::new("director", dir)?, Host::new("servers", dir)?);
        let netns = format!("/proc/{}/fd/{}", std::process::id(), servers.netns().as_raw_fd());
        director.bash(&format!(
            "ip link add eth0 type veth peer name eth0 netns {netns}; ip link set eth0 up; \
                 ip addr add 10.5.0.1/24 dev eth0; ip route add 10.32.0.0/16 via 10.5.0.2; \
                 sysctl -qw net.ipv4.ip_local_port_range='1024 65000' net.ipv4.tcp_tw_reuse=1"
        ))?;
        servers.bash(
            "ip link set lo up; ip link set eth0 up; ip addr add 10.5.0.2/24 dev eth0; \
             ip route add local 10.32.0.0/16 dev lo; sysctl -qw net.core.somaxconn=8192",
        )?;
        let checks = Arc::new(AtomicU64::new(0));
        serve(servers.netns().clone(), checks.clone())?;
        Ok(Self { director, _servers: servers, checks })
    }

    /// Measures keepalived and then hamesh.
    fn compare(&self, kind: CheckKind, servers: u32) -> Result<Comparison> {
        let program = keepalived::program()?;
        fs::write(keepalived::config_path(&self.director), keepalived_conf(kind, servers)?)?;
        let keepalived = self.measure(keepalived::run_with_lvs(&self.director, &program)?).context("keepalived")?;
        let hamesh = self.measure(single_node::start(&self.director)?).context("hamesh")?;
        let describe = |result: Measurement| format!("{:.0}/s with {:.1} % of a core", result.rate, result.cpu * 100.0);
        println!("check {kind:?}, {servers} servers: hamesh {}, keepalived {}", describe(hamesh), describe(keepalived));
        Ok(Comparison { hamesh, keepalived })
    }

    /// Returns the highest rate that both programs sustain, and the measurements at that rate.
    fn find_highest_rate(&self, kind: CheckKind) -> Result<(u32, Comparison)> {
        let (mut highest, mut missed, mut rate) = (None, None, INITIAL_RATE);
        loop {
            let comparison = self.compare(kind, rate)?;
            if [comparison.hamesh, comparison.keepalived]
                .iter()
                .all(|result| result.rate >= f64::from(rate) * SUSTAINED_FRACTION)
            {
                highest = Some((rate, comparison));
            } else {
                missed = Some(rate);
            }
            let sustained = highest.map_or(0, |(rate, _)| rate);
            rate = match missed {
                None => sustained * 2,
                Some(missed) if missed - sustained > RATE_RESOLUTION.max(sustained / 3) => sustained.midpoint(missed),
                Some(_) => {
                    return highest.with_context(|| {
                        format!("{kind:?}: a program does not sustain even {rate} checks per second")
                    });
                }
            };
        }
    }

    fn measure(&self, mut program: Process) -> Result<Measurement> {
        sleep(WARM_UP);
        let (started, checks, cpu) = (Instant::now(), self.checks.load(Ordering::Relaxed), program.cpu_time());
        sleep(MEASUREMENT_TIME);
        let elapsed = started.elapsed().as_secs_f64();
        let checks = self.checks.load(Ordering::Relaxed) - checks;
        let cpu = program.cpu_time().saturating_sub(cpu);
        ensure!(matches!(program.state(), Some('S' | 'R' | 'D')), "the daemon has exited");
        program.signal(Signal::SIGTERM)?;
        program.wait(EXIT_TIMEOUT)?.context("the daemon did not exit after SIGTERM")?;
        Ok(Measurement { rate: f64::from(u32::try_from(checks)?) / elapsed, cpu: cpu.as_secs_f64() / elapsed })
    }
}

pub fn run(dir: &Path) -> Result<()> {
    let network = Network::new(dir)?;
    fs::write(keepalived::config_path(&network.director), keepalived_conf(CheckKind::None, 1)?)?;
    single_node::init(&network.director)?;
    // The cost of leases and gossip does not depend on the checks, and is subtracted below.
    let idle = network.compare(CheckKind::None, INITIAL_RATE)?;
    let mut text = "CPU time per check, at the highest rate that both programs sustain\n".to_owned();
    writeln!(text, "{:12} {:>12} {:>12} {:>18}", "", "hamesh", "keepalived", "hamesh/keepalived")?;
    for kind in [CheckKind::Tcp, CheckKind::Http] {
        let (rate, comparison) = network.find_highest_rate(kind)?;
        let micros_per_check = |busy: Measurement, idle: Measurement| (busy.cpu - idle.cpu) * 1e6 / busy.rate;
        let (hamesh, keepalived) = (
            micros_per_check(comparison.hamesh, idle.hamesh),
            micros_per_check(comparison.keepalived, idle.keepalived),
        );
        let name = format!("{kind:?} {rate}/s").to_lowercase();
        writeln!(text, "{name:12} {hamesh:>9.0} us {keepalived:>9.0} us {:>18.2}", hamesh / keepalived)?;
    }
    let percent = |result: Measurement| result.cpu * 100.0;
    println!(
        "{text}without checks: hamesh {:.1} %, keepalived {:.1} % of a core",
        percent(idle.hamesh),
        percent(idle.keepalived)
    );
    Ok(())
}
