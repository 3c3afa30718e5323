//! The highest rate of checks that hamesh and keepalived both hold, out of one keepalived.conf, and what it costs each of them.
//! The servers count what they are asked.

use crate::vm::big::{found, hamesh};
use crate::vm::stage::sh;
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Host, Netns, Process};
use hamesh_lab::legacy;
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

/// Servers, each asked every second: the first try. It is doubled while both hold it.
const FIRST: u32 = 100;
/// A rate that fewer than both hold is no nearer to the highest than this; below it nothing is tried.
const NEAR: u32 = 25;
/// Less of a rate than this is not held. keepalived's second begins when it has its answer.
const HELD: f64 = 0.9;
/// First answers make a table, and are not what goes on.
const WARM: Duration = Duration::from_secs(8);
const MEASURED: Duration = Duration::from_secs(10);
const VIP: &str = "10.5.0.100";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Servers that nobody asks.
    None,
    Tcp,
    Http,
}

/// What a program did in the time that was measured.
#[derive(Clone, Copy)]
struct Figure {
    /// Checks a second.
    rate: f64,
    /// Of a core.
    cpu: f64,
}

/// Both programs, one after the other.
#[derive(Clone, Copy)]
struct Pair {
    ours: Figure,
    theirs: Figure,
}

/// Two hosts, the director and all of the servers.
struct Machines {
    director: Host,
    _servers: Host,
    asked: Arc<AtomicU64>,
}

fn keepalived_conf(kind: Kind, servers: u32) -> Result<String> {
    let check = match kind {
        Kind::None => "",
        Kind::Tcp => "TCP_CHECK {\n      connect_timeout 2\n    }",
        Kind::Http => {
            "HTTP_GET {\n      url {\n        path /\n        status_code 200\n      }\n      connect_timeout 2\n    }"
        }
    };
    let mut text = format!(
        "vrrp_instance rate {{\n  interface eth0\n  virtual_router_id 51\n  priority 255\n  virtual_ipaddress {{\n    {VIP}/32\n  }}\n}}\n\
         virtual_server {VIP} 80 {{\n  delay_loop 1\n  lvs_sched rr\n  lvs_method NAT\n  protocol TCP\n"
    );
    for n in 0..servers {
        let at = Ipv4Addr::from_bits(Ipv4Addr::new(10, 32, 0, 1).to_bits() + n);
        writeln!(text, "  real_server {at} 80 {{\n    weight 1\n    {check}\n  }}")?;
    }
    text += "}\n";
    Ok(text)
}

/// Answers whoever asks, on one thread, and counts.
fn serve(netns: Netns, asked: Arc<AtomicU64>) -> Result<()> {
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
                asked.fetch_add(1, Ordering::Relaxed);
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

impl Machines {
    fn set() -> Result<Self> {
        let dir = Path::new("/tmp/rate");
        let (director, servers) = (Host::new("director", dir)?, Host::new("servers", dir)?);
        let netns = format!("/proc/{}/fd/{}", std::process::id(), servers.netns().as_raw_fd());
        sh(
            &director,
            &format!(
                "ip link add eth0 type veth peer name eth0 netns {netns}; ip link set eth0 up; \
                 ip addr add 10.5.0.1/24 dev eth0; ip route add 10.32.0.0/16 via 10.5.0.2; \
                 sysctl -qw net.ipv4.ip_local_port_range='1024 65000' net.ipv4.tcp_tw_reuse=1"
            ),
        )?;
        sh(
            &servers,
            "ip link set lo up; ip link set eth0 up; ip addr add 10.5.0.2/24 dev eth0; \
             ip route add local 10.32.0.0/16 dev lo; sysctl -qw net.core.somaxconn=8192",
        )?;
        let asked = Arc::new(AtomicU64::new(0));
        serve(servers.netns().clone(), asked.clone())?;
        Ok(Self { director, _servers: servers, asked })
    }

    /// What both do with so many servers.
    fn beside(&self, kind: Kind, servers: u32) -> Result<Pair> {
        let keepalived = legacy::keepalived().context("keepalived is not installed")?;
        fs::write(legacy::configuration_of(&self.director), keepalived_conf(kind, servers)?)?;
        let theirs = self.measure(legacy::run_whole(&self.director, &keepalived)?).context("keepalived")?;
        let ours = self.measure(hamesh(&self.director)?).context("hamesh")?;
        let share = |figure: Figure| format!("{:.0}/s with {:.1} % of a core", figure.rate, figure.cpu * 100.0);
        println!("rate: {kind:?} of {servers} servers: hamesh {}, keepalived {}", share(ours), share(theirs));
        Ok(Pair { ours, theirs })
    }

    /// The highest rate that both hold, and what they do then.
    fn highest(&self, kind: Kind) -> Result<(u32, Pair)> {
        let (mut highest, mut missed, mut rate) = (None, None, FIRST);
        loop {
            let pair = self.beside(kind, rate)?;
            if [pair.ours, pair.theirs].iter().all(|figure| figure.rate >= f64::from(rate) * HELD) {
                highest = Some((rate, pair));
            } else {
                missed = Some(rate);
            }
            let held = highest.map_or(0, |(rate, _)| rate);
            rate = match missed {
                None => held * 2,
                Some(missed) if missed - held > NEAR.max(held / 3) => held.midpoint(missed),
                Some(_) => {
                    return highest.with_context(|| format!("{kind:?}: not even {rate} a second are held by both"));
                }
            };
        }
    }

    /// What a program does once it is warm.
    fn measure(&self, mut program: Process) -> Result<Figure> {
        sleep(WARM);
        let (begun, asked, cpu) = (Instant::now(), self.asked.load(Ordering::Relaxed), program.cpu());
        sleep(MEASURED);
        let took = begun.elapsed().as_secs_f64();
        let asked = self.asked.load(Ordering::Relaxed) - asked;
        let cpu = program.cpu().saturating_sub(cpu);
        ensure!(matches!(program.state(), Some('S' | 'R' | 'D')), "it does not run any more");
        program.signal(Signal::SIGTERM)?;
        program.wait(crate::vm::stage::PATIENCE)?.context("it does not end")?;
        Ok(Figure { rate: f64::from(u32::try_from(asked)?) / took, cpu: cpu.as_secs_f64() / took })
    }
}

pub fn beside_keepalived(_: &mut ()) -> Result<String> {
    let machines = Machines::set()?;
    fs::write(legacy::configuration_of(&machines.director), keepalived_conf(Kind::None, 1)?)?;
    found(&machines.director)?;
    // hamesh's mesh costs the same however much is checked.
    let idle = machines.beside(Kind::None, FIRST)?;
    let mut text = "the highest rate of checks that both hold, and the processor time of each check\n".to_owned();
    writeln!(text, "{:12} {:>12} {:>12} {:>8}", "", "hamesh", "keepalived", "ratio")?;
    for kind in [Kind::Tcp, Kind::Http] {
        let (rate, pair) = machines.highest(kind)?;
        let each = |busy: Figure, idle: Figure| (busy.cpu - idle.cpu) * 1e6 / busy.rate;
        let (ours, theirs) = (each(pair.ours, idle.ours), each(pair.theirs, idle.theirs));
        let name = format!("{kind:?} {rate}/s").to_lowercase();
        writeln!(text, "{name:12} {ours:>9.0} us {theirs:>9.0} us {:>8.2}", ours / theirs)?;
    }
    let percent = |figure: Figure| figure.cpu * 100.0;
    write!(text, "without a check {:.1} and {:.1} % of a core", percent(idle.ours), percent(idle.theirs))?;
    Ok(text)
}
