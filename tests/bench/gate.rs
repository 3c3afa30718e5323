//! Freezes a process during its lease with SIGSTOP, and measures when its gate lets the last reply
//! through. A reply after the deadline is a safety violation.
//!
//! A client probes the VIP every millisecond by ARP or neighbour discovery, and the kernel
//! timestamps the replies. On Linux 6.9 and later, where the gate must survive it, every tenth
//! trial also flushes the rule set. A trial is inconclusive if the client itself was delayed.

use anyhow::{Context, Result, ensure};
use hamesh_gate::{Gate, GateConfig};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::realtime;
use hamesh_lab::gate_fixture::GateFixture;
use hamesh_lab::host::Netns;
use hamesh_lab::{VIP, VIP6};
use hamesh_state::address::Family;
use hamesh_state::command::{GateId, GroupDefinition};
use rtnetlink::LinkVeth;
use rustix::time::{ClockId, clock_gettime};
use std::net::{IpAddr, Ipv6Addr};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

#[derive(clap::Args, Debug)]
pub struct Options {
    /// Trials per lease length and address family
    #[arg(long, default_value_t = 100)]
    trials: usize,
    /// Number of trials that run in parallel
    #[arg(long, default_value_t = 8)]
    workers: usize,
    /// Lease lengths in milliseconds
    #[arg(long, value_delimiter = ',', default_values_t = [125, 1000, 2000, 3000])]
    leases: Vec<u64>,
}

const PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// How long probing continues after the deadline.
const PROBE_TAIL: Duration = Duration::from_millis(100);
/// A longer gap between two probes could hide a late reply.
const MAX_PROBE_GAP: Duration = Duration::from_millis(5);
/// The gate is programmed to close by this percentage of the lease, minus [`ARMED_MARGIN`].
const ARMED_PERCENT: u32 = 89;
const ARMED_MARGIN: Duration = Duration::from_millis(20);

fn wall_clock() -> Duration {
    let time = clock_gettime(ClockId::Realtime);
    Duration::new(
        u64::try_from(time.tv_sec).unwrap_or(0),
        u32::try_from(time.tv_nsec).unwrap_or(0),
    )
}

/// Times are in microseconds relative to the deadline, and negative before it.
struct Trial {
    /// The arrival of the last reply.
    last: i64,
    /// The latest time for which the gate was programmed.
    nominal: i64,
    inconclusive: bool,
}

/// Returns `None` if the gate stayed closed because opening it took too long.
fn run_trial(gate: &mut GateFixture, lease: Duration, flush: bool) -> Result<Option<Trial>> {
    let end = lease_now() + lease;
    let started = wall_clock();
    let (deadline, nominal) = (
        started + lease,
        started + (lease * ARMED_PERCENT / 100).saturating_sub(ARMED_MARGIN),
    );
    if !gate.arm(end)? {
        return Ok(None);
    }
    gate.freeze()?;
    gate.take_last_reply_time()?;
    if flush {
        let flushed = gate
            .director()
            .run(|| Ok(Command::new("nft").args(["flush", "ruleset"]).status()?))?;
        ensure!(flushed.success(), "nft flush ruleset: {flushed}");
    }
    let (mut last, mut probed, mut longest_gap) = (None, wall_clock(), Duration::ZERO);
    let mut next = Instant::now();
    while probed < deadline + PROBE_TAIL {
        gate.send_probe()?;
        let now = wall_clock();
        // A gap matters only after the gate should have closed.
        if now > nominal {
            longest_gap = longest_gap.max(now.saturating_sub(probed.max(nominal)));
        }
        probed = now;
        next = (next + PROBE_INTERVAL).max(Instant::now());
        thread::sleep(next.saturating_duration_since(Instant::now()));
        last = gate.take_last_reply_time()?.or(last);
    }
    gate.thaw()?;
    let last = last.context("no reply: the gate was never open")?;
    let relative = |at: Duration| {
        let (at, deadline) = (
            at.as_micros().cast_signed(),
            deadline.as_micros().cast_signed(),
        );
        i64::try_from(at - deadline).unwrap_or(i64::MAX)
    };
    Ok(Some(Trial {
        last: relative(last),
        nominal: relative(nominal),
        inconclusive: longest_gap > MAX_PROBE_GAP,
    }))
}

pub fn run(options: &Options) -> Result<()> {
    ensure!(
        options.trials > 0 && options.workers > 0,
        "--trials and --workers must be at least 1"
    );
    println!(
        "Last reply of a frozen process in ms, relative to its deadline and to the gate's programmed timeout"
    );
    println!("({ARMED_PERCENT}% of the lease minus {ARMED_MARGIN:?}). Negative is earlier.\n");
    println!(
        "     lease  trials  flushed  inconclusive  deadline: median    p99.9      max   timeout: median    p99.9      max"
    );
    let mut violations = 0;
    for vip in [VIP.into(), VIP6.into()] {
        for lease in &options.leases {
            violations += measure_lease(options, vip, Duration::from_millis(*lease))?;
        }
    }
    measure_updates()?;
    ensure!(
        violations == 0,
        "safety violation: {violations} trials had a reply after the deadline"
    );
    Ok(())
}

/// Prints one row, and returns the number of trials with a reply after the deadline.
fn measure_lease(options: &Options, vip: IpAddr, lease: Duration) -> Result<usize> {
    let trials_per_worker = options.trials.div_ceil(options.workers);
    let worker = move || -> Result<(Vec<Trial>, usize)> {
        let mut gate = GateFixture::start(vip)?;
        // Keeps the client's scheduling delays out of the results.
        // Without the privilege, the measurement is only less precise.
        realtime::schedule(0, realtime::NETLINK_THREAD_PRIORITY).ok();
        let (mut trials, mut flushed) = (Vec::new(), 0);
        for number in 0..trials_per_worker {
            let flush = gate.is_persistent() && number % 10 == 5;
            flushed += usize::from(flush);
            trials.extend(run_trial(&mut gate, lease, flush)?);
        }
        Ok((trials, flushed))
    };
    let results: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> = (0..options.workers).map(|_| scope.spawn(worker)).collect();
        workers
            .into_iter()
            .map(|worker| {
                worker
                    .join()
                    .map_err(|_| anyhow::anyhow!("a worker thread panicked"))?
            })
            .collect()
    });
    let (mut trials, mut flushed) = (Vec::new(), 0);
    for result in results {
        let (worker_trials, flushes) = result?;
        trials.extend(worker_trials);
        flushed += flushes;
    }
    let inconclusive = trials.iter().filter(|trial| trial.inconclusive).count();
    let sorted = |field: &dyn Fn(&Trial) -> i64| {
        let mut values: Vec<i64> = trials
            .iter()
            .filter(|trial| !trial.inconclusive)
            .map(field)
            .collect();
        values.sort_unstable();
        values
    };
    let (last, late) = (
        sorted(&|trial| trial.last),
        sorted(&|trial| trial.last - trial.nominal),
    );
    ensure!(
        !last.is_empty(),
        "every trial was inconclusive: this machine is too busy"
    );
    let quantile_ms = |values: &[i64], permille: usize| {
        let index = (values.len() * permille)
            .div_ceil(1000)
            .clamp(1, values.len())
            - 1;
        f64::from(i32::try_from(values[index]).unwrap_or(i32::MAX)) / 1000.0
    };
    println!(
        "{:>10}  {:>6}  {flushed:>7}  {inconclusive:>12}  {:>+16.1}  {:>+7.1}  {:>+7.1}   {:>+15.1}  {:>+7.1}  {:>+7.1}",
        format!(
            "v{} {} ms",
            if vip.is_ipv4() { 4 } else { 6 },
            lease.as_millis()
        ),
        trials.len(),
        quantile_ms(&last, 500),
        quantile_ms(&last, 999),
        quantile_ms(&last, 1000),
        quantile_ms(&late, 500),
        quantile_ms(&late, 999),
        quantile_ms(&late, 1000),
    );
    // A late reply is a violation even in an otherwise inconclusive trial.
    Ok(trials.iter().filter(|trial| trial.last >= 0).count())
}

/// Prints the time to renew and to rewrite the gate, by number of VIPs (half of them IPv6) and of
/// interfaces.
fn measure_updates() -> Result<()> {
    const RENEWALS: usize = 100;
    /// Longer than a slot, so that each renewal sends frames.
    const INTERVAL: Duration = Duration::from_millis(40);

    println!("\n  VIPs  interfaces     renewal: median      p99      max       rewrite");
    for (vips, interfaces) in [(2_u32, 1_usize), (200, 1), (2000, 1), (8000, 1), (2000, 8)] {
        let netns = Netns::new()?;
        let names: Vec<String> = (0..interfaces).map(|number| format!("v{number}")).collect();
        for name in &names {
            netns.netlink(|handle| async move {
                handle
                    .link()
                    .add(LinkVeth::new(name, format!("{name}x")).build())
                    .execute()
                    .await?;
                Ok(())
            })?;
        }
        let (mut times, rewrite) = netns.run(|| {
            let v4 = (0..vips / 2).map(|number| IpAddr::from((0x0a09_0100 + number).to_be_bytes()));
            let v6 = (0..vips / 2).map(|number| {
                Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 1, u16::try_from(number).unwrap_or(0))
            });
            let groups = [
                GroupDefinition {
                    family: Family::V4,
                    vrid: 51,
                    addresses: v4.collect(),
                    zones: Vec::new(),
                },
                GroupDefinition {
                    family: Family::V6,
                    vrid: 51,
                    addresses: v6.map(IpAddr::V6).collect(),
                    zones: Vec::new(),
                },
            ];
            let mut gate = Gate::acquire()?.install(
                GateId(1),
                &groups,
                &GateConfig {
                    vrrp_interfaces: names,
                    ..GateConfig::default()
                },
            )?;
            gate.hold(&groups)?;
            let mut times = Vec::new();
            for _ in 0..RENEWALS {
                let start = Instant::now();
                // A renewal that was reverted for being too slow is still a valid sample.
                gate.arm(lease_now() + Duration::from_secs(1)).ok();
                times.push(start.elapsed());
                thread::sleep(INTERVAL);
            }
            let start = Instant::now();
            gate.repair()?;
            Ok((times, start.elapsed()))
        })?;
        times.sort_unstable();
        let [median, p99, worst] =
            [RENEWALS / 2, RENEWALS * 99 / 100, RENEWALS - 1].map(|index| times[index].as_micros());
        println!(
            "{vips:>6}  {interfaces:>10}  {median:>15} us  {p99:>4} us  {worst:>4} us  {:>9} us",
            rewrite.as_micros()
        );
    }
    Ok(())
}
