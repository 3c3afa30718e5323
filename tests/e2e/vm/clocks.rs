//! The gate of a frozen process closes by its deadline, whatever happens to the machine's clocks.

use anyhow::{Context, Result, ensure};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::clock::lease_now;
use hamesh_lab::VIP;
use hamesh_lab::gate_fixture::GateFixture;
use hamesh_lab::wait::wait_for;
use rustix::time::{ClockId, clock_gettime, clock_settime};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

const LEASE: Duration = Duration::from_secs(3);
const RENEW_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const PROBES_AFTER_DEADLINE: u32 = 100;

const HOUR: i64 = 3600;
const TWENTY_YEARS: i64 = 20 * 365 * 24 * HOUR;
/// The steps of the wall clock that are tested, in seconds.
pub const CLOCK_STEPS: [i64; 4] = [-HOUR, HOUR, -TWENTY_YEARS, TWENTY_YEARS];
/// The gate stays open after this step, because it still has the present slot.
const SMALL_STEP: i64 = -1;

/// Moves the guest's wall clock.
pub fn step_clock(seconds: i64) -> Result<()> {
    let mut time = clock_gettime(ClockId::Realtime);
    time.tv_sec += seconds;
    clock_settime(ClockId::Realtime, time).context("setting the clock")
}

/// Sends an ARP request for the VIP, and returns whether it was answered.
fn probe(gate: &GateFixture) -> Result<bool> {
    gate.send_probe()?;
    sleep(PROBE_INTERVAL);
    Ok(gate.take_last_reply_time()?.is_some())
}

/// Opens the gate for one lease and freezes its process. Returns the deadline.
fn open_gate_and_freeze(gate: &mut GateFixture) -> Result<LeaseInstant> {
    // The gate discards an update that was delayed. Like the daemon, renew until one takes effect.
    wait_for("the gate to open", || {
        gate.thaw()?;
        ensure!(
            gate.arm(lease_now() + LEASE)?,
            "the first update was too slow"
        );

        // The first update may be a transaction. This one adds slots by frames.
        sleep(RENEW_INTERVAL);
        let deadline = lease_now() + LEASE;
        ensure!(gate.arm(deadline)?, "the renewal was too slow");
        gate.freeze()?;
        ensure!(probe(gate)?, "no reply during the lease");
        Ok(deadline)
    })
}

/// Injects `fault` at the start of a lease, and checks that no probe sent after the deadline is
/// answered. Returns the number of replies between the fault and the deadline.
fn check_gate_closes(fault: impl FnOnce() -> Result<()>) -> Result<u32> {
    let mut gate = GateFixture::start(VIP.into())?;
    let deadline = open_gate_and_freeze(&mut gate)?;
    fault()?;
    let mut replies = 0;
    while !lease_now().reached(deadline) {
        replies += u32::from(probe(&gate)?);
    }
    check_gate_is_closed(&mut gate)?;
    Ok(replies)
}

fn check_gate_is_closed(gate: &mut GateFixture) -> Result<()> {
    for _ in 0..PROBES_AFTER_DEADLINE {
        ensure!(!probe(gate)?, "the gate is open after its deadline");
    }
    // Shows that the gate caused the silence, and not a broken link.
    open_gate_and_freeze(gate).map(drop)
}

/// A large step in either direction closes the gate at once. After a small backward step, the
/// timeouts of the slots close it.
pub fn stepped_clock_does_not_extend_a_lease(_: &Path) -> Result<()> {
    for seconds in CLOCK_STEPS.into_iter().chain([SMALL_STEP]) {
        let replies = check_gate_closes(|| step_clock(seconds))
            .with_context(|| format!("step of {seconds} s"))?;
        step_clock(-seconds)?;
        ensure!(
            seconds == SMALL_STEP || replies == 0,
            "{replies} replies after a step of {seconds} s"
        );
    }
    Ok(())
}

/// After the step, the earlier slots lie beyond the deadline, so a running process must remove them.
pub fn small_backward_step_leaves_no_slot_beyond_the_deadline(_: &Path) -> Result<()> {
    let mut gate = GateFixture::start(VIP.into())?;
    open_gate_and_freeze(&mut gate)?;
    step_clock(SMALL_STEP)?;
    open_gate_and_freeze(&mut gate)?;

    // As in a suspend, the wall clock passes the deadline while no timeout advances.
    let lease = LEASE.as_secs().cast_signed();
    step_clock(lease)?;
    check_gate_is_closed(&mut gate)?;
    step_clock(-lease - SMALL_STEP)
}

/// Uses the limits of adjtimex(2): 10% of the tick length, and 500 ppm.
pub fn slewed_clock_does_not_extend_a_lease(_: &Path) -> Result<()> {
    for (tick_micros, ppm) in [(9_000, -500), (11_000, 500)] {
        slew_clock(tick_micros, ppm)?;
        let (start, slewed_start) = (lease_now(), Instant::now());
        let result = check_gate_closes(|| Ok(()));
        let (slewed, raw) = (slewed_start.elapsed(), elapsed_since(start).1);
        slew_clock(10_000, 0)?;
        result.with_context(|| format!("tick of {tick_micros} us"))?;
        ensure!(
            slewed.abs_diff(raw) > raw / 20,
            "the clock was not slewed: {slewed:?} passed in {raw:?}"
        );
    }
    Ok(())
}

/// The kernel's timers stop during suspend, so most of each slot's timeout remains after the
/// resume.
pub fn suspend_does_not_extend_a_lease(_: &Path) -> Result<()> {
    /// The RTC follows the host's clock. The alarm must not fire before a slow guest has finished
    /// suspending.
    const ALARM_DELAY: Duration = Duration::from_secs(15);

    let suspend = || {
        let start = lease_now();
        let alarm = format!("+{}", ALARM_DELAY.as_secs());
        fs::write("/sys/class/rtc/rtc0/wakealarm", alarm).context("setting the wake alarm")?;
        fs::write("/sys/power/state", "mem").context("suspending")?;
        let (with_suspend, raw) = elapsed_since(start);
        let suspended = with_suspend.saturating_sub(raw);
        ensure!(
            suspended > LEASE,
            "the guest was suspended for only {suspended:?}"
        );
        Ok(())
    };
    check_gate_closes(suspend).map(drop)
}

fn slew_clock(tick_micros: u32, ppm: i32) -> Result<()> {
    let arguments = format!("adjtimex -q -t {tick_micros} -f {}", ppm << 16);
    let status = Command::new("busybox")
        .args(arguments.split(' '))
        .status()
        .context("starting busybox")?;
    ensure!(status.success(), "{arguments}: {status}");
    Ok(())
}

/// The elapsed time on the lease clock, which ignores slewing: with and without the time spent
/// suspended.
fn elapsed_since(start: LeaseInstant) -> (Duration, Duration) {
    let (start, now) = (start.to_parts(), lease_now().to_parts());
    (now.0 - start.0, now.1 - start.1)
}
