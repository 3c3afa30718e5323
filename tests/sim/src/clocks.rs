//! A machine's clocks, as functions of true time.

use hamesh_fencing::clock::LeaseInstant;
use std::ops::Range;
use std::time::Duration;

/// True time since the start of the schedule. No node can read it.
pub type Time = Duration;

pub const MILLION: u32 = 1_000_000;
/// Large enough for the wall clock to be set back by decades.
const INITIAL_WALL_TIME: Duration = Duration::from_hours(56 * 365 * 24);
/// The largest NTP slew in either direction.
const MAX_SLEW_PPM: u32 = 80_000;

/// The clocks of one machine since its last boot. Rates are in millionths of true time.
#[derive(Clone, Debug)]
pub struct Clocks {
    raw_rate: u32,
    /// The rate of kernel timers and the wall clock. NTP does not affect `CLOCK_MONOTONIC_RAW`.
    slewed_rate: u32,
    /// The time awake and the value of [`Self::jiffies`] when the slew last changed.
    slewed_since: (Duration, Duration),
    wall_offset: Duration,
    /// How many times the wall clock was set back.
    backward_steps: u32,
    boot_offset: Duration,
    raw_offset: Duration,
    past_suspend_time: Duration,
    suspended_since: Option<Time>,
    /// The pauses in which a hypervisor has stopped all clocks. The last one may still last.
    stops: Vec<Range<Time>>,
}

impl Clocks {
    /// Random clocks that drift by at most `drift` ppm.
    pub fn random(rng: &mut fastrand::Rng, drift: u32) -> Self {
        // Favour the extremes, where the safety margins are smallest.
        let raw_rate = match rng.u8(0..4) {
            0 => MILLION - drift,
            1 => MILLION + drift,
            _ => rng.u32(MILLION - drift..=MILLION + drift),
        };
        Self {
            raw_rate,
            slewed_rate: raw_rate + random_slew(rng) - MAX_SLEW_PPM,
            slewed_since: (Duration::ZERO, Duration::ZERO),
            wall_offset: INITIAL_WALL_TIME,
            backward_steps: 0,
            boot_offset: Duration::from_millis(rng.u64(0..1_000_000)),
            raw_offset: Duration::from_millis(rng.u64(0..1_000_000)),
            past_suspend_time: Duration::ZERO,
            suspended_since: None,
            stops: Vec::new(),
        }
    }

    pub fn read(&self, now: Time) -> LeaseInstant {
        let raw = scaled(self.awake(now), self.raw_rate);
        LeaseInstant::from_parts(
            self.boot_offset + raw + self.suspend_time(now),
            self.raw_offset + raw,
        )
    }

    /// The clock of kernel timers. It is slewed, and stops during suspend.
    pub fn jiffies(&self, now: Time) -> Duration {
        let (awake, counted) = self.slewed_since;
        counted + scaled(self.awake(now).saturating_sub(awake), self.slewed_rate)
    }

    /// The clock of the nftables `meta time` match. It is slewed, and runs during suspend.
    pub fn wall(&self, now: Time) -> Duration {
        self.wall_offset + self.jiffies(now) + self.suspend_time(now)
    }

    pub fn step_wall(&mut self, forward: bool, by: Duration) {
        self.backward_steps += u32::from(!forward);
        self.wall_offset = if forward {
            self.wall_offset + by
        } else {
            self.wall_offset.saturating_sub(by)
        };
    }

    pub fn backward_steps(&self) -> u32 {
        self.backward_steps
    }

    /// Changes the NTP slew to a random value.
    pub fn slew(&mut self, rng: &mut fastrand::Rng, now: Time) {
        self.slewed_since = (self.awake(now), self.jiffies(now));
        self.slewed_rate = self.raw_rate + random_slew(rng) - MAX_SLEW_PPM;
    }

    /// The error of the hardware clock, in ppm.
    pub fn drift(&self) -> u32 {
        self.raw_rate.abs_diff(MILLION)
    }

    pub fn is_slewed(&self) -> bool {
        self.slewed_rate != self.raw_rate
    }

    pub fn suspend(&mut self, now: Time) {
        self.suspended_since.get_or_insert(now);
    }

    pub fn resume(&mut self, now: Time) {
        self.past_suspend_time = self.suspend_time(now);
        self.suspended_since = None;
    }

    pub fn is_suspended(&self) -> bool {
        self.suspended_since.is_some()
    }

    pub fn suspend_time(&self, now: Time) -> Duration {
        self.past_suspend_time
            + self
                .suspended_since
                .map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    /// Stops all clocks for `period`. Unlike a suspend, that leaves no trace on the machine.
    pub fn stop(&mut self, period: Range<Time>) {
        self.stops.push(period);
    }

    pub fn is_stopped(&self, now: Time) -> bool {
        self.stops.iter().any(|stop| stop.contains(&now))
    }

    /// When the clocks have last continued after a stop, or are going to.
    pub fn resumed_at(&self) -> Option<Time> {
        Some(self.stops.last()?.end)
    }

    fn awake(&self, now: Time) -> Duration {
        let stops = self.stops.iter();
        let stopped: Duration = stops
            .map(|stop| now.min(stop.end).saturating_sub(stop.start))
            .sum();
        now.saturating_sub(self.suspend_time(now) + stopped)
    }
}

fn random_slew(rng: &mut fastrand::Rng) -> u32 {
    match rng.u8(0..8) {
        0 | 1 => 0,
        2 => rng.u32(0..2 * MAX_SLEW_PPM),
        _ => MAX_SLEW_PPM,
    }
}

fn scaled(span: Duration, rate: u32) -> Duration {
    // This overflows only after five hours of simulated time.
    let nanos = u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(nanos * u64::from(rate) / u64::from(MILLION))
}
