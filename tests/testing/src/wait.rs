//! Waits for a condition.

use std::time::{Duration, Instant};

/// Limits the wait for an event that must happen.
pub const TIMEOUT: Duration = Duration::from_mins(1);

/// Polls `condition` until it is true. Panics after [`TIMEOUT`].
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(
            start.elapsed() < TIMEOUT,
            "timed out waiting until {description}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
