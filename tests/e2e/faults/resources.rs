//! A holder that is short of CPU or memory, or whose log is not read.

use super::cgroup::{self, Cgroup};
use super::fixture::{Fixture, LB1, SOAK_DURATION, harmless_scenario, scenario};
use crate::harness::TestCase;
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Process;
use hamesh_lab::wait::wait_until;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::{self, File};
use std::path::Path;
use std::thread::sleep;
use std::time::Instant;

const BUSY_LOOPS: usize = 64;
/// How far the memory limit is above the daemon's current usage.
const MEMORY_HEADROOM_BYTES: u64 = 2 << 20;

pub fn cases() -> Vec<TestCase> {
    vec![
        harmless_scenario("cpu_quota_moves_no_vip", cpu_quota)
            .needs(&[cgroup::CPU])
            .needs_root()
            .full(),
        // The lease depends on real-time priority here, which a user namespace does not grant.
        harmless_scenario("overload_by_busy_loops_moves_no_vip", busy_machine)
            .needs_root()
            .full(),
        scenario("holder_in_frozen_cgroup_is_replaced", frozen_cgroup)
            .needs(&[cgroup::FREEZER])
            .needs_root()
            .full(),
        scenario("memory_pressure_moves_no_vip", memory_pressure)
            .needs(&[cgroup::MEMORY])
            .needs_root()
            .full(),
        scenario("blocked_log_moves_no_vip", blocked_log).full(),
    ]
}

fn start_busy_loop(fixture: &Fixture) -> Result<Process> {
    fixture.host(LB1).start(
        "busy",
        Path::new("sh"),
        &["-c".into(), "while :; do :; done".into()],
        &[],
    )
}

/// The holder shares 5 % of a CPU with a busy loop.
fn cpu_quota(fixture: &mut Fixture) -> Result<()> {
    let group = Cgroup::new(cgroup::CPU)?;
    group.set("cpu.cfs_period_us", "100000")?;
    group.set("cpu.cfs_quota_us", "5000")?;
    // Only kernels with real-time group scheduling have this file. They refuse real-time threads
    // without a budget.
    group.set("cpu.rt_runtime_us", "50000").ok();
    let busy_loop = start_busy_loop(fixture)?;
    group.add(fixture.cluster.process(LB1)?)?;
    group.add(&busy_loop)?;
    sleep(SOAK_DURATION);
    let stat = group.get("cpu.stat")?;
    let throttled = stat
        .lines()
        .find_map(|line| line.strip_prefix("nr_throttled "))
        .context("no nr_throttled")?;
    ensure!(throttled != "0", "the quota was never reached: {stat}");
    Ok(())
}

fn busy_machine(fixture: &mut Fixture) -> Result<()> {
    let _busy_loops = (0..BUSY_LOOPS)
        .map(|_| start_busy_loop(fixture))
        .collect::<Result<Vec<_>>>()?;
    fixture.expect_owner_stays(LB1)
}

fn frozen_cgroup(fixture: &mut Fixture) -> Result<()> {
    let group = Cgroup::new(cgroup::FREEZER)?;
    group.add(fixture.cluster.process(LB1)?)?;
    fixture.expect_failover(|_| group.set("freezer.state", "FROZEN"))?;
    ensure!(
        group.get("freezer.state")? == "FROZEN",
        "the cgroup did not stay frozen"
    );
    group.set("freezer.state", "THAWED")
}

fn memory_pressure(fixture: &mut Fixture) -> Result<()> {
    // Memory is charged to the cgroup in which it was allocated, so the daemon joins right after
    // its start.
    let group = Cgroup::new(cgroup::MEMORY)?;
    fixture.cluster.stop(LB1)?;
    fixture.cluster.start(LB1, &[])?;
    group.add(fixture.cluster.process(LB1)?)?;
    fixture.wait_healthy()?;
    fixture.expect_undisturbed(|fixture| {
        let used: u64 = group.get("memory.usage_in_bytes")?.parse()?;
        group.set(
            "memory.limit_in_bytes",
            &(used + MEMORY_HEADROOM_BYTES).to_string(),
        )?;
        let start = Instant::now();
        while start.elapsed() < SOAK_DURATION {
            group.write_synchronously(&fixture.topology.dir.join("pressure"), 256)?;
        }
        ensure!(
            group.get("memory.failcnt")? != "0",
            "the memory limit was never reached"
        );
        group.set("memory.limit_in_bytes", "-1")
    })
}

/// The holder logs at trace level into a pipe that is never read.
fn blocked_log(fixture: &mut Fixture) -> Result<()> {
    let log = fixture.cluster.log(LB1);
    fixture.cluster.stop(LB1)?;
    fs::remove_file(&log)?;
    mkfifo(&log, Mode::S_IRUSR | Mode::S_IWUSR)?;
    let pipe = File::options().read(true).write(true).open(&log)?;
    fixture
        .cluster
        .start(LB1, &[("HAMESH_LOG", "trace".to_owned())])?;
    fixture.wait_healthy()?;
    fixture.expect_undisturbed(|fixture| {
        let is_full = || {
            poll(
                &mut [PollFd::new(&pipe, PollFlags::OUT)],
                Some(&Timespec::default()),
            ) == Ok(0)
        };
        wait_until("the pipe to fill", is_full)?;
        sleep(SOAK_DURATION);
        fixture.wait_owner(LB1)
    })?;
    fixture.cluster.stop(LB1)?;
    Ok(fs::remove_file(&log)?)
}
