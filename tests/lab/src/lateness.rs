//! How late the laboratory itself was: what it measured then may be its machine's, not the system's under test.

use super::{lock, sys};
use anyhow::{Context, Result};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// Between two looks at a processor.
const TICK: Duration = Duration::from_millis(5);
/// Above hamesh's own threads: that they keep a processor busy is no excuse.
const PRIORITY: i32 = 30;

/// Whatever came too late: when, and by how much.
#[derive(Debug, Default)]
pub(super) struct Lateness(Vec<(Instant, Duration)>);

impl Lateness {
    /// What was due happens `now`. Up to a `tick` late is in time.
    pub(super) fn note(&mut self, due: Instant, now: Instant, tick: Duration) {
        let late = now.saturating_duration_since(due);
        if late > tick {
            self.0.push((now, late));
        }
    }

    /// The worst in `[from, to]`.
    pub(super) fn worst(&self, from: Instant, to: Instant) -> Duration {
        let inside = self.0.iter().filter(|(at, _)| *at >= from && *at <= to);
        inside.map(|(_, late)| *late).max().unwrap_or_default()
    }
}

/// Watches each processor by itself. A virtual machine may lose one and keep the others: whoever answers on that one is silent, and
/// whoever asks on another is in time.
#[derive(Debug)]
pub struct Processors(Arc<Mutex<Lateness>>);

impl Processors {
    /// Watches those that this process may use, until it is dropped.
    ///
    /// # Errors
    /// No thread is to be had for one.
    pub fn watch() -> Result<Self> {
        let record = Arc::<Mutex<Lateness>>::default();
        let ours = sched_getaffinity(Pid::from_raw(0)).context("the processors of this process")?;
        for processor in (0..CpuSet::count()).filter(|processor| ours.is_set(*processor) == Ok(true)) {
            let mut only = CpuSet::new();
            only.set(processor)?;
            let record = Arc::downgrade(&record);
            thread::Builder::new().name(format!("processor {processor}")).spawn(move || {
                // An ordinary thread is late for others' work: without the privilege nothing is said.
                if sys::run_in_real_time(PRIORITY).is_err() || sched_setaffinity(Pid::from_raw(0), &only).is_err() {
                    return;
                }
                while let Some(record) = record.upgrade() {
                    let due = Instant::now() + TICK;
                    thread::sleep(TICK);
                    lock(&record).note(due, Instant::now(), TICK);
                }
            })?;
        }
        Ok(Self(record))
    }

    /// How long one of them was away in `[from, to]`, at worst.
    #[must_use]
    pub fn lateness(&self, from: Instant, to: Instant) -> Duration {
        lock(&self.0).worst(from, to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_processor_that_was_away_is_noticed_and_only_then() {
        let processors = Processors::watch().unwrap();
        // Those who watch are to be in their places.
        thread::sleep(TICK * 20);
        let taken = thread::spawn(|| {
            let mut first = CpuSet::new();
            let ours = sched_getaffinity(Pid::from_raw(0)).unwrap();
            first.set((0..CpuSet::count()).find(|processor| ours.is_set(*processor) == Ok(true)).unwrap()).unwrap();
            sched_setaffinity(Pid::from_raw(0), &first).unwrap();
            sys::run_in_real_time(PRIORITY + 1).expect("needs root, or CAP_SYS_NICE");
            let from = Instant::now();
            while from.elapsed() < TICK * 20 {}
            (from, Instant::now())
        });
        let (from, to) = taken.join().unwrap();
        thread::sleep(TICK * 4);
        let away = processors.lateness(from, Instant::now());
        assert!(away > TICK * 15 && away < to - from + TICK * 15, "{away:?}");
        assert_eq!(processors.lateness(from - TICK * 9, from - TICK * 8), Duration::ZERO);
    }
}
