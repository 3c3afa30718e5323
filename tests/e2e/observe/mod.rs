//! What operators see: events, status, the HTTP API, the dashboard, metrics and logs.

mod api;
pub mod browser;
mod bug_report;
mod clients;
mod dashboard;
mod dashboard_nginx;
pub mod demo;
mod doctor;
mod events;
mod host_routes;
mod logs;
pub mod nginx;
mod prometheus;
mod service;
mod shell;
mod status;

use crate::harness::TestCase;

pub fn cases() -> Vec<TestCase> {
    let topics = [
        api::cases(),
        bug_report::cases(),
        clients::cases(),
        dashboard::cases(),
        dashboard_nginx::cases(),
        demo::cases(),
        doctor::cases(),
        events::cases(),
        host_routes::cases(),
        logs::cases(),
        prometheus::cases(),
        status::cases(),
    ];
    topics.into_iter().flatten().collect()
}
