//! The processes of real proxies: a reload moves nothing, and a crash moves the VIP.

use crate::harness::TestCase;
use crate::testbed::{LB1, Testbed, base_config, network};
use anyhow::{Context, Result};
use hamesh_lab::host::{Process, find_program};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_until;
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::Instant;

const RELOADS: usize = 10;

/// A proxy with a master process and workers.
struct Proxy {
    program: &'static str,
    /// The path of the configuration follows these.
    arguments: &'static [&'static str],
    config: &'static str,
    reload_signal: Signal,
}

const HAPROXY: Proxy = Proxy {
    program: "haproxy",
    arguments: &["-W", "-db", "-f"],
    config: "global\n maxconn 100\nfrontend web\n bind :8080\n timeout client 5s\n",
    reload_signal: Signal::SIGUSR2,
};

const NGINX: Proxy = Proxy {
    program: "nginx",
    arguments: &["-e", "stderr", "-c"],
    config: "daemon off; worker_processes 2; pid /dev/null; events {}\n",
    reload_signal: Signal::SIGHUP,
};

pub fn cases() -> Vec<TestCase> {
    let case = |name, body: fn(&Path) -> Result<()>| TestCase::new(name, body).full().needs_root();
    vec![
        case("track::haproxy_reload_moves_nothing", |dir| {
            reload_and_crash(dir, &HAPROXY)
        })
        .needs(&["haproxy"]),
        case("track::nginx_reload_moves_nothing", |dir| {
            reload_and_crash(dir, &NGINX)
        })
        .needs(&["nginx"]),
    ]
}

fn reload_and_crash(dir: &Path, proxy: &Proxy) -> Result<()> {
    let config = base_config(VrrpVariant::V3);
    let bed = Testbed::form(network(dir)?, &config)?;

    // All hosts and tests share one PID namespace, so only lb1 tracks a copy with its own name.
    let name = format!("tracked-{}", proxy.program);
    let program = dir.join(&name);
    let original = find_program(proxy.program).context("the proxy is not installed")?;
    fs::copy(original, &program)?;

    let file = dir.join("proxy.conf");
    fs::write(&file, proxy.config)?;
    let mut arguments: Vec<_> = proxy.arguments.iter().map(OsString::from).collect();
    arguments.push(file.into());
    let master = bed.host(LB1).start(&name, &program, &arguments, &[])?;
    wait_until("the workers", || !list_workers(&master).is_empty())?;

    let since = Instant::now();
    let track = format!("track = [{{ process = \"{name}\" }}]\n");
    bed.reload(LB1, &(config + &track))?;
    for _ in 0..RELOADS {
        let old = list_workers(&master);
        wait_until("new workers", || {
            // HAProxy ignores the signal until its previous reload is complete.
            let workers = list_workers(&master);
            if workers == old {
                master.signal(proxy.reload_signal).ok();
            }
            !workers.is_empty() && workers.iter().all(|worker| !old.contains(worker))
        })?;
    }
    bed.ensure_keeps_vip("lb1", since)?;

    master.signal_all(Signal::SIGKILL)?;
    bed.wait_failover("lb2", "failover after a proxy crashes")?;
    bed.ensure_never_two_owners()
}

fn list_workers(master: &Process) -> Vec<String> {
    let path = format!("/proc/{0}/task/{0}/children", master.id());
    let children = fs::read_to_string(path).unwrap_or_default();
    children.split_whitespace().map(str::to_owned).collect()
}
