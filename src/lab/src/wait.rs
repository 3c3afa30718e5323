//! Waiting for a condition instead of sleeping for a guessed time.

use anyhow::{Context, Result, ensure};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The limit for anything that must eventually happen. It is far above every expected latency, so
/// that only a hang reaches it, even on an overloaded machine.
pub const TIMEOUT: Duration = Duration::from_mins(1);

const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Many conditions start a process, so long waits poll slowly.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Polls `check` until it succeeds, and returns its value. `check` only observes; it must not
/// repeat the action under test. `expected` completes the phrase "waiting for ...".
///
/// # Errors
/// The last error of `check`, after [`TIMEOUT`].
pub fn wait_for<T>(expected: &str, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    let mut interval = FIRST_POLL_INTERVAL;
    loop {
        let expired = Instant::now() >= deadline;
        let result = check();
        if result.is_ok() || expired {
            return result
                .with_context(|| format!("timed out after {TIMEOUT:?} waiting for {expected}"));
        }
        sleep(interval);
        interval = MAX_POLL_INTERVAL.min(interval * 3 / 2);
    }
}

/// Polls `condition` until it is true.
///
/// # Errors
/// It is still false after [`TIMEOUT`].
pub fn wait_until(expected: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    wait_for(expected, || {
        ensure!(condition(), "the condition is still false");
        Ok(())
    })
}

/// Polls `invariant` throughout `window`, to show that something does not happen. A slow machine
/// makes this check less sensitive but cannot make it fail.
///
/// # Errors
/// The first error of `invariant`.
pub fn holds_for(window: Duration, mut invariant: impl FnMut() -> Result<()>) -> Result<()> {
    let end = Instant::now() + window;
    while Instant::now() < end {
        invariant()?;
        sleep(MAX_POLL_INTERVAL.min(window / 10));
    }
    invariant()
}
