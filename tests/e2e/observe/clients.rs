//! The status, the commands and the history show what a client of the VIP gets.

use super::shell::{command_line, ensure_result, run, wait_result};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{DIRECTORS, LB1, LB2, LB3, Testbed, base_config, ensure_contains, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS, cluster_toml};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::{Host, Process, find_program};
use hamesh_lab::topology::{PRIORITIES, Topology};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{wait_for, wait_until};
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const HTTP_CHECK: &str =
    "client_check = [{ http = { path = '/' }, port = 80, interval = '300ms' }]\n";
const PING_CHECK: &str = "client_check = [{ ping = {}, interval = '200ms', timeout = '500ms' }]\n";
const HAPROXY_CONFIG: &str = "defaults
  mode http
  timeout client 5s
frontend web
  bind :::80 v4v6
  http-request return status 200
";

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&Path) -> Result<()>| {
        TestCase::new(format!("observe::clients::{name}"), body).needs(&["nft"])
    };
    let with_haproxy = |name, body| case(name, body).full().needs(&["nft", "haproxy"]);
    vec![
        case("move_to_a_blocked_standby_fails", move_to_blocked_standby),
        case("every_move_in_a_pair_is_verified", moves_in_a_pair).full(),
        case("commands_without_a_move_name_the_holder", no_return).full(),
        with_haproxy("frozen_proxy_is_critical", |dir| {
            frozen_proxy(dir, VrrpVariant::V3)
        }),
        with_haproxy("frozen_proxy_is_critical_with_ipv6_and_vmac", |dir| {
            let variant = VrrpVariant {
                ipv6: true,
                vmac: true,
                ..VrrpVariant::V3
            };
            frozen_proxy(dir, variant)
        }),
        with_haproxy("revision_is_judged_by_the_check", revision_is_judged),
        case(
            "stopped_process_and_failed_script_are_problems",
            silent_faults,
        )
        .full(),
        case("brief_loss_of_the_quorum_is_an_outage", brief_outage).full(),
    ]
}

fn start_haproxy(host: &Host) -> Result<Process> {
    let config = host.dir().join("haproxy.cfg");
    fs::write(&config, HAPROXY_CONFIG)?;
    let program = find_program("haproxy").context("haproxy is missing")?;
    host.start("haproxy", &program, &["-f".into(), config.into()], &[])
}

fn start_proxies(topology: &Topology) -> Result<Vec<Process>> {
    let directors = topology.directors.iter();
    directors.map(|it| start_haproxy(&it.host)).collect()
}

/// Makes the firewall of `host` drop the packets that match `condition`.
pub(super) fn drop_packets(host: &Host, condition: &str) -> Result<()> {
    let script = format!(
        "nft add table inet filter
        nft add chain inet filter input '{{ type filter hook input priority 0; }}'
        nft add rule inet filter input {condition} drop"
    );
    host.bash(&script).map(drop)
}

fn move_to_blocked_standby(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &(base_config(VrrpVariant::V3) + PING_CHECK))?;
    let host = bed.host(LB3);
    wait_result(host, "status --check", 0, &[])?;
    wait_result(host, "status", 0, &["ok from lb2, lb3"])?;

    drop_packets(bed.host(LB2), "icmp type echo-request")?;
    let undo = "hamesh vip move web --to lb1 && hamesh vip unpin web";
    let phrases = ["client check ping 10.77.0.100 fails from lb1, lb3", undo];
    ensure_result(host, "vip move web --to lb2", 1, &phrases)?;
    ensure_result(host, "status", 1, &["CRITICAL", "lb2 (pinned)", "FAILING"])?;

    ensure_result(host, "vip move web --to lb2", 1, &["Repair the holder"])?;
    ensure_result(host, "vip move web --to lb1", 0, &["client checks pass"])?;
    ensure_result(host, "vip unpin web", 0, &[])?;
    wait_result(host, "status", 0, &["ok from lb2, lb3"])?;

    let phrases = ["fails from lb1, lb3", "hamesh node undrain lb1 && "];
    ensure_result(host, "node drain lb1 --force", 1, &phrases)?;
    bed.ensure_never_two_owners()
}

fn form_pair(dir: &Path, keys: &str) -> Result<Testbed> {
    let config = base_config(VrrpVariant::V3) + keys;
    let mut bed = Testbed::new(network(dir)?, "lb1", |topology| {
        let mut cluster = Cluster::configure(topology, hamesh(), &config)?;
        cluster.init(&mut |_| {})?;
        Ok(cluster)
    })?;

    bed.cluster.join(LB2, &mut |_| {})?;
    wait_result(bed.host(LB1), "status", 0, &["ok from lb2"])?;
    Ok(bed)
}

fn moves_in_a_pair(dir: &Path) -> Result<()> {
    let bed = form_pair(dir, PING_CHECK)?;
    let lb1 = bed.host(LB1);
    let lb2 = bed.host(LB2);

    // lb1 has never run the check.
    drop_packets(lb2, "icmp type echo-request")?;
    ensure_result(lb1, "vip move web --to lb2", 1, &["fails from lb1"])?;
    let phrases = ["CRITICAL", "web is FAILING", "Only lb1 tests it"];
    wait_result(lb1, "status", 1, &phrases)?;
    ensure_result(lb1, "vip unpin web", 0, &["lb1 holds web", "checks pass"])?;
    lb2.bash("nft delete table inet filter")?;

    ensure_result(lb2, "vip move web --to lb2", 0, &["checks pass"])?;
    drop_packets(lb1, "icmp type echo-request")?;
    let phrases = ["fails from lb2", "`hamesh vip move web --to lb2`"];
    ensure_result(lb2, "vip unpin web", 1, &phrases)?;

    let phrases = ["no standby for vip.web", "checks pass"];
    ensure_result(lb1, "node drain lb1", 0, &phrases)?;
    ensure_result(lb1, "node drain lb2", 7, &["--force"])?;
    let phrases = ["fails from lb2", "`hamesh node drain lb1`"];
    ensure_result(lb1, "node undrain lb1", 1, &phrases)?;
    bed.ensure_never_two_owners()
}

fn no_return(dir: &Path) -> Result<()> {
    let bed = form_pair(dir, &format!("{PING_CHECK}nopreempt = true\n"))?;
    let host = bed.host(LB1);
    drop_packets(host, "icmp type echo-request")?;

    ensure_result(host, "vip move web --to lb2", 0, &["checks pass"])?;
    ensure_result(host, "vip unpin web", 0, &["lb2 holds web"])?;
    ensure_result(host, "node drain lb1", 0, &["no standby for vip.web"])?;
    ensure_result(host, "node undrain lb1", 0, &["lb2 holds web"]).map(drop)
}

fn frozen_proxy(dir: &Path, variant: VrrpVariant) -> Result<()> {
    let topology = Topology::with_vip(dir, 1, variant.vip(), Duration::from_millis(10))?;
    let proxies = start_proxies(&topology)?;
    let bed = Testbed::form(topology, &(base_config(variant) + HTTP_CHECK))?;
    let witness = &bed.topology.witness;
    wait_result(witness, "status", 0, &["ok from lb2, lb3"])?;

    // A fault that only one director sees is a warning.
    let since = Instant::now();
    drop_packets(bed.host(LB3), "tcp sport 80")?;
    wait_result(
        witness,
        "status --check",
        1,
        &["DEGRADED", "fails from lb3"],
    )?;

    proxies[LB1].signal(Signal::SIGSTOP)?;
    wait_result(witness, "status --check", 1, &["CRITICAL", "from lb2, lb3"])?;
    let status = bed.status_json(WITNESS)?;
    ensure!(status["vips"][0]["served"] == true, "{status}");
    wait_result(witness, "events", 0, &["fails from lb2, lb3"])?;

    proxies[LB1].signal(Signal::SIGCONT)?;
    bed.host(LB3).bash("nft delete table inet filter")?;
    wait_result(witness, "events", 0, &["checks of vip.web pass again"])?;
    bed.ensure_keeps_vip("lb1", since)?;

    // A drained director tests too.
    ensure_result(bed.host(LB3), "node drain lb1", 0, &["client checks pass"])?;
    wait_result(witness, "status", 0, &["ok from lb1, lb3"]).map(drop)
}

fn revision_is_judged(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let _proxies = start_proxies(&topology)?;
    let config = base_config(VrrpVariant::V3);
    let bed = Testbed::form(topology, &config)?;
    let host = bed.host(LB1);
    wait_result(host, "status --check", 0, &[])?;
    ensure_result(host, "status", 0, &["not tested"])?;

    let apply = |keys: &str, code, phrases: &[&str]| {
        let file = dir.join("new.toml");
        fs::write(&file, format!("{config}{keys}"))?;
        let command = format!("config apply {}", file.display());
        ensure_result(host, &command, code, phrases)
    };

    let wrong_port = HTTP_CHECK.replace("80", "81");
    apply(&wrong_port, 7, &["new client check http 10.77.0.100:81/"])?;
    apply(HTTP_CHECK, 0, &[])?;

    // The holder would keep the VIP, but accept no packet for it.
    let phrases = ["rolled back", "client check http 10.77.0.100:80/"];
    apply(&format!("{HTTP_CHECK}accept = false\n"), 1, &phrases)?;
    wait_result(host, "status", 0, &["ok from lb2, lb3"]).map(drop)
}

fn silent_faults(dir: &Path) -> Result<()> {
    const NAME: &str = "hamesh-frozen";
    let topology = network(dir)?;
    let program = dir.join(NAME);
    fs::copy("/bin/sleep", &program)?;
    let host = &topology.directors[LB1].host;
    let process = host.start(NAME, &program, &["600".into()], &[])?;

    // All hosts share one PID namespace.
    let config = base_config(VrrpVariant::V3)
        + &format!("track = [{{ process = '{NAME}' }}]\n")
        + "notify.master = { command = ['sh', '-c', 'test ! -e /run/fail'] }\n";
    let bed = Testbed::form(topology, &config)?;
    let observer = bed.host(LB3);
    wait_result(observer, "status --check", 0, &[])?;

    let since = Instant::now();
    process.signal(Signal::SIGSTOP)?;
    let phrases = ["lb1 holds web, but may not", "is stopped by a signal"];
    wait_result(observer, "status", 0, &phrases)?;
    process.signal(Signal::SIGCONT)?;
    wait_result(observer, "status --check", 0, &[])?;
    bed.ensure_keeps_vip("lb1", since)?;

    bed.host(LB2).bash("touch /run/fail")?;
    for ending in ["reload", "vip move web --to lb1"] {
        ensure_result(observer, "vip move web --to lb1", 0, &[])?;
        ensure_result(observer, "vip move web --to lb2", 0, &[])?;
        let phrases = ["lb2", "has failed for MASTER: exit status: 1"];
        wait_result(observer, "status --check", 1, &phrases)?;

        ensure_result(bed.host(LB2), ending, 0, &[])?;
        wait_result(observer, "status --check", 0, &[])?;
    }
    Ok(())
}

/// The mesh fails until the holder's gate has been closed for a moment.
fn brief_outage(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &cluster_toml(VrrpVariant::V3, &PRIORITIES))?;
    let topology = &bed.topology;

    for (round, extra_ms) in [250, 600, 1000].into_iter().enumerate() {
        for director in DIRECTORS {
            wait_result(bed.host(director), "status --check", 0, &[])?;
        }

        let start = Instant::now();
        let ports = topology.mesh_ports();
        let cut = topology.mesh.cut(&ports, &ports, FrameFilter::Any);
        wait_until("the gate to close", || {
            topology.observer.owners().is_empty()
        })?;
        sleep(Duration::from_millis(extra_ms));
        drop(cut);
        topology.wait_owner("lb1")?;

        let events = wait_for("the outage in the history", || {
            let command = command_line(bed.host(LB2), "events --vip web --verbose");
            let (_, events) = run(bed.host(LB2), &command)?;
            let count = events.matches("lb1 stopped serving").count();
            ensure!(count == round + 1, "the events are:\n{events}");
            ensure_contains(&events, &["lb1 -> none"]).map(|()| events)
        })?;
        let seen = topology.observer.longest_gap(start, Instant::now());
        println!("the wire had a gap of {seen:?}, and the history has:\n{events}");
    }
    bed.ensure_never_two_owners()
}
