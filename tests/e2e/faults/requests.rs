//! Clients that misuse the daemon's local interfaces.

use super::fixture::{Fixture, LB1, harmless_scenario};
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_lab::metrics::{METRICS, metrics};
use std::fs;
use std::net::TcpStream;

const IDLE_CONNECTIONS: usize = 180;

pub fn cases() -> Vec<TestCase> {
    vec![harmless_scenario("idle_metrics_clients_do_not_exhaust_descriptors", idle_metrics_clients).full()]
}

fn idle_metrics_clients(fixture: &mut Fixture) -> Result<()> {
    let descriptors = format!("/proc/{}/fd", fixture.cluster.running(LB1)?.id());
    let before = fs::read_dir(&descriptors)?.count();
    let connect = || (0..IDLE_CONNECTIONS).map(|_| Ok(TcpStream::connect(METRICS)?)).collect();
    let _idle: Vec<TcpStream> = fixture.host(LB1).netns().run(connect)?;
    fixture.cluster.command(LB1, &["token"])?;
    // This scrape is accepted after all idle connections.
    ensure!(metrics(fixture.host(LB1))?.contains_key("hamesh_quorum"), "the page is incomplete");
    let after = fs::read_dir(&descriptors)?.count();
    ensure!(after < before + IDLE_CONNECTIONS / 2, "open descriptors rose from {before} to {after}");
    Ok(())
}
