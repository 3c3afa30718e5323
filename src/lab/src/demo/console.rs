//! The progress output of the demo.

use std::time::{Duration, Instant};

/// Prints progress with the elapsed time.
pub(super) struct Console {
    start: Instant,
}

impl Console {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    pub(super) fn print(&self, line: &str) {
        println!("{:6.1} s  {line}", self.start.elapsed().as_secs_f64());
    }
}

pub(super) fn milliseconds(time: Duration) -> String {
    format!("{} ms", time.as_millis())
}
