//! The wake-ups, CPU time and memory of the holder of one VIP with the default lease profile: in a
//! four-node cluster, and in the pair that the README teaches.

use super::figure::{Figure, Target};
use crate::lan::Lan;
use crate::tracked_process;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::host::Process;
use hamesh_lab::neighbours::ArpRequester;
use hamesh_lab::status::Status;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::usage::Memory;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX, VIP, keepalived};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const WAKEUP_TARGET: Target = Target::Value(40.0);
const PAIR_WAKEUP_TARGET: Target = Target::Value(25.0);
const CPU_TARGET: Target = Target::Value(0.68);
const MEMORY_TARGET: Target = Target::Value(34.0);
/// Lets the repeated gratuitous ARP of a new MASTER pass, which both programs send after 5 s.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(6);
pub(super) const HOLDER: usize = 0;
/// The status is read from this node, so that rendering it does not add to the holder's memory.
pub(super) const STANDBY: usize = 1;
pub(super) const TIE_BREAKER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

/// The ARP requests per second on a busy LAN.
const ARP_RATE: u32 = 50;

/// The other hosts on the LAN.
#[derive(Clone, Copy)]
enum Neighbours {
    Quiet,
    /// One of them broadcasts ARP requests that concern no director.
    Busy,
}

impl Neighbours {
    /// The requests continue until the result is dropped.
    fn start(self, lan: &Lan, dir: &Path) -> Result<Option<ArpRequester>> {
        if let Self::Quiet = self {
            return Ok(None);
        }

        let host = lan.add_host("neighbour", dir)?;
        let source = Ipv4Addr::new(10, 77, 0, 200);
        let target = Ipv4Addr::new(10, 77, 0, 201);
        host.add_address(LAN_NIC, source, PREFIX)?;
        ArpRequester::start(&host, source, target, ARP_RATE).map(Some)
    }
}

struct Usage {
    /// Per second.
    wakeups: f64,
    /// In percent of a core.
    cpu: f64,
    memory: Memory,
}

pub fn measure(dir: &Path, window: Duration) -> Result<Vec<Figure>> {
    let mut figures = compare_on_quiet_lan(&dir.join("quiet"), window)?;
    figures.extend(compare_on_busy_lan(&dir.join("busy"), window)?);
    Ok(figures)
}

fn compare_on_quiet_lan(dir: &Path, window: Duration) -> Result<Vec<Figure>> {
    let keepalived = measure_keepalived(&dir.join("keepalived"), window, Neighbours::Quiet)?;
    let follower = measure_follower(&dir.join("follower"), window)?;
    let leader = measure_leader(&dir.join("leader"), window)?;
    let pair = measure_pair(&dir.join("pair"), window, Neighbours::Quiet)?;
    let figures = |(holder, usage, wakeup_target): (&str, Usage, Target)| {
        [
            Figure::new(format!("{holder}: wake-ups"), usage.wakeups, "/s")
                .keepalived(keepalived.wakeups)
                .target(wakeup_target),
            Figure::new(format!("{holder}: CPU"), usage.cpu, " %")
                .keepalived(keepalived.cpu)
                .target(CPU_TARGET),
            Figure::new(
                format!("{holder}: memory"),
                usage.memory.total_mib(),
                " MiB",
            )
            .keepalived(keepalived.memory.total_mib())
            .target(MEMORY_TARGET),
        ]
    };
    Ok([
        ("Idle holder", follower, WAKEUP_TARGET),
        ("Idle holder and Raft leader", leader, WAKEUP_TARGET),
        (
            "Idle holder in a pair, with a tracked process",
            pair,
            PAIR_WAKEUP_TARGET,
        ),
    ]
    .into_iter()
    .flat_map(figures)
    .collect())
}

fn compare_on_busy_lan(dir: &Path, window: Duration) -> Result<[Figure; 2]> {
    let keepalived = measure_keepalived(&dir.join("keepalived"), window, Neighbours::Busy)?;
    let pair = measure_pair(&dir.join("pair"), window, Neighbours::Busy)?;

    let holder = format!("The same, with {ARP_RATE} ARP broadcasts/s");
    Ok([
        Figure::new(format!("{holder}: wake-ups"), pair.wakeups, "/s")
            .keepalived(keepalived.wakeups),
        Figure::new(format!("{holder}: CPU"), pair.cpu, " %").keepalived(keepalived.cpu),
    ])
}

fn measure_keepalived(dir: &Path, window: Duration, neighbours: Neighbours) -> Result<Usage> {
    let lan = Lan::with_directors(dir, 1)?;
    let _requester = neighbours.start(&lan, dir)?;
    let process = keepalived::start(
        lan.host(0),
        &keepalived::program()?,
        VrrpVariant::V3,
        PRIORITIES[0],
    )?;
    let has_vip = || {
        lan.host(0)
            .bash(&format!("ip address show dev {LAN_NIC} | grep -F {VIP}/"))
    };
    wait_for("keepalived to add the VIP", has_vip)?;
    let usage = sample("keepalived", &process, window)?;
    has_vip().context("keepalived lost the VIP")?;
    Ok(usage)
}

/// The usual case: hamesh moves the leadership away from a holder.
fn measure_follower(dir: &Path, window: Duration) -> Result<Usage> {
    let lan = Lan::new(dir, &["lb1", "lb2", "lb3", "witness"])?;
    measure_holder(&form_cluster(&lan)?, "witness", window)
}

/// The holder leads only if no other voter is better suited, so the other three nodes are drained
/// directors.
fn measure_leader(dir: &Path, window: Duration) -> Result<Usage> {
    let lan = Lan::with_directors(dir, 4)?;
    let cluster = form_cluster(&lan)?;
    for node in STANDBY..cluster.size() {
        cluster.command(node, &["node", "drain", cluster.name(node), "--force"])?;
    }
    measure_holder(&cluster, cluster.name(HOLDER), window)
}

/// keepalived's figures are without a tracker, because `vrrp_track_process` does not work in a
/// network namespace. It does not poll.
fn measure_pair(dir: &Path, window: Duration, neighbours: Neighbours) -> Result<Usage> {
    let lan = Lan::with_directors(dir, 2)?;
    let _requester = neighbours.start(&lan, dir)?;
    let gateway = lan.add_host("gateway", dir)?;
    gateway.add_address(LAN_NIC, TIE_BREAKER, PREFIX)?;

    let holder = lan.host(HOLDER);
    let _tracked = tracked_process::start(holder)?;
    let config =
        cluster_toml(VrrpVariant::V3, &PRIORITIES[..2]) + &tracked_process::track_toml(holder);
    let mut cluster = lan.configure_cluster(&config)?;
    cluster.init_and_join(&mut |_| {})?;
    cluster.command(HOLDER, &["pair", "tie-breaker", &TIE_BREAKER.to_string()])?;

    cluster.restart(HOLDER)?;
    cluster.status_text(STANDBY, &["--wait=60s", "--check"])?;
    let leader = cluster.leader().context("the pair has no leader")?;
    measure_holder(&cluster, cluster.name(leader), window)
}

/// Restarts the holder at the end, because it has issued the join tokens and has been the first
/// leader. A stop would give its vote to the fourth node.
fn form_cluster(lan: &Lan) -> Result<Cluster> {
    let mut cluster = lan.configure_cluster(&cluster_toml(VrrpVariant::V3, &PRIORITIES))?;
    cluster.init_and_join(&mut |_| {})?;
    cluster.restart(HOLDER)?;
    cluster.wait_connected(STANDBY)?;
    Ok(cluster)
}

fn measure_holder(cluster: &Cluster, leader: &str, window: Duration) -> Result<Usage> {
    let holder = cluster.name(HOLDER);
    let is_placed = |status: &Status| {
        status.cluster.leader.as_deref() == Some(leader)
            && status
                .vip()
                .is_some_and(|vip| vip.holder.as_deref() == Some(holder))
    };
    let before = cluster.wait(
        STANDBY,
        &format!("{holder} to hold the VIP and {leader} to lead"),
        is_placed,
    )?;
    let usage = sample(
        &format!("hamesh on {holder}, while {leader} leads"),
        cluster.process(HOLDER)?,
        window,
    )?;
    let after = cluster.status(HOLDER)?;
    let token = |status: &Status| status.vip().and_then(|vip| vip.token);
    ensure!(
        is_placed(&after) && token(&after) == token(&before),
        "the lease or the leader has changed"
    );
    ensure!(
        after.vip().is_some_and(|vip| vip.gate == "open"),
        "the holder's gate is not open"
    );
    Ok(usage)
}

/// Measures a program for `window`, and prints the share of each thread name.
fn sample(label: &str, process: &Process, window: Duration) -> Result<Usage> {
    sleep(SETTLE_TIME);
    let (start, cpu_before, threads_before) =
        (Instant::now(), process.cpu_time(), process.threads());
    sleep(window);
    let (elapsed, cpu_after, threads_after) =
        (start.elapsed(), process.cpu_time(), process.threads());
    let per_second = |count: u64| count as f64 / elapsed.as_secs_f64();
    let percent = |time: Duration| time.div_duration_f64(elapsed) * 100.0;
    let mut by_name = BTreeMap::<String, (u64, Duration)>::new();
    for (id, thread) in threads_after {
        let before = threads_before.get(&id);
        let (wakeups, cpu_time) = by_name.entry(thread.name).or_default();
        *wakeups += thread.wakeups - before.map_or(0, |before| before.wakeups);
        *cpu_time += thread.cpu_time - before.map_or(Duration::ZERO, |before| before.cpu_time);
    }
    let usage = Usage {
        wakeups: per_second(by_name.values().map(|(wakeups, _)| wakeups).sum()),
        cpu: percent(cpu_after.saturating_sub(cpu_before)),
        memory: process.memory()?,
    };
    println!("{label}: {}", usage.memory);
    println!(
        "  {:16} {:>10} {:>12}",
        "thread", "wake-ups/s", "% of a core"
    );
    for (name, (wakeups, cpu_time)) in by_name {
        println!(
            "  {name:16} {:>10.1} {:>12.3}",
            per_second(wakeups),
            percent(cpu_time)
        );
    }
    println!(
        "  {:16} {:>10.1} {:>12.3}",
        "total", usage.wakeups, usage.cpu
    );
    Ok(usage)
}
