//! Clients that misuse the daemon's local interfaces.

use super::admin::AdminConnection;
use super::fixture::{Fixture, LB1, harmless_scenario};
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_lab::metrics::{METRICS_ADDRESS, metrics};
use hamesh_lab::wait::wait_until;
use nix::sys::signal::Signal;
use rustix::process::{Resource, getrlimit, setrlimit};
use std::fs;
use std::net::TcpStream;

const IDLE_CONNECTIONS: usize = 1500;
/// The listener keeps 1,024 idle connections, and enforces that limit in batches.
const MAX_NEW_DESCRIPTORS: usize = 1150;

pub fn cases() -> Vec<TestCase> {
    vec![
        harmless_scenario("invalid_admin_requests_are_rejected", invalid_requests),
        harmless_scenario(
            "idle_metrics_clients_do_not_exhaust_descriptors",
            idle_metrics_clients,
        )
        .full(),
        harmless_scenario("sigusr1_is_logged_and_ignored", send_sigusr1).full(),
    ]
}

fn idle_metrics_clients(fixture: &mut Fixture) -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    let descriptors = format!("/proc/{}/fd", fixture.cluster.process(LB1)?.daemon_id()?);
    let before = fs::read_dir(&descriptors)?.count();
    let connect = || {
        (0..IDLE_CONNECTIONS)
            .map(|_| Ok(TcpStream::connect(METRICS_ADDRESS)?))
            .collect()
    };
    let _idle: Vec<TcpStream> = fixture.host(LB1).netns().run(connect)?;
    fixture.cluster.command(LB1, &["token"])?;
    // This scrape is accepted after all idle connections.
    ensure!(
        metrics(fixture.host(LB1))?.contains_key("hamesh_quorum"),
        "the page is incomplete"
    );
    let after = fs::read_dir(&descriptors)?.count();
    ensure!(
        after < before + MAX_NEW_DESCRIPTORS,
        "open descriptors rose from {before} to {after}"
    );
    Ok(())
}

fn invalid_requests(fixture: &mut Fixture) -> Result<()> {
    let token = |secs: u64, nanos: u32| {
        format!(
            r#"{{"create_token":{{"role":"witness","ttl":{{"secs":{secs},"nanos":{nanos}}}}}}}"#
        )
    };
    let weight = |weight: i64| {
        format!(
            r#"{{"override_server":{{"service":"s","server":"10.0.0.1:80","setting":{{"weight":{weight}}}}}}}"#
        )
    };
    for (body, expected, reason) in [
        (token(u64::MAX, 0), 422, "out of range"),
        (token(u64::MAX, u32::MAX), 422, "overflow"),
        (token(0, 0), 422, "out of range"),
        (
            format!(r#"{{"create_token":{{"x":{}"#, "[".repeat(60_000)),
            422,
            "unknown field",
        ),
        (weight(1 << 31), 422, "out of range"),
        (weight(-1), 422, "expected u32"),
        (
            r#"{"move_vip":{"vip":"\u0000","to":"lb1"}}"#.to_owned(),
            404,
            "no VIP group",
        ),
        (r#"{"remove_node":{"node":""}}"#.to_owned(), 404, "no node"),
        (" ".repeat((256 << 10) + 1), 413, "256 KiB"),
    ] {
        let mut connection = AdminConnection::open(&fixture.cluster.socket(LB1))?;
        let (code, text) = connection.request("POST", "/v1/commands", &body)?;
        ensure!(
            code == expected && text.contains(reason),
            "the response to {body:.100} was {code}: {text}"
        );
    }
    fixture
        .cluster
        .command(LB1, &["token", "--ttl", "8760h"])
        .map(drop)
}

fn send_sigusr1(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.process(LB1)?.signal(Signal::SIGUSR1)?;
    wait_until("the log line", || {
        fixture.log(LB1).contains("SIGUSR1 ignored")
    })?;
    fixture.wait_healthy()
}
