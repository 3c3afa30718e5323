//! What operators see: events, status, the HTTP API, the dashboard, metrics and logs.

mod browser;
mod dashboard;
pub mod demo;
mod events;
mod logs;
mod prometheus;

use crate::harness::TestCase;

pub fn cases() -> Vec<TestCase> {
    let topics = [
        dashboard::cases(),
        demo::cases(),
        events::cases(),
        logs::cases(),
        prometheus::cases(),
        // One line per topic.
    ];
    topics.into_iter().flatten().collect()
}
