//! Service options that turn check results into weights, quorum and notifications.

use super::{ServerPool, config, metrics, start, states, weights};
use crate::harness::TestCase;
use crate::testbed::{DIRECTORS, LB1, LB3, Testbed};
use anyhow::{Result, ensure};
use hamesh_balancer::health::ServiceStatus;
use hamesh_lab::wait::{holds_for, wait_for};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// The service under test. A reload adds it next to `web`.
const SERVICE: &str = "app";
const PORTS: [u16; 5] = [8011, 8012, 8013, 8014, 8015];
const WEIGHT: u32 = 100;
const FULL: Option<u32> = Some(WEIGHT);
const SLOW_START: Duration = Duration::from_secs(20);
/// Several check intervals.
const HYSTERESIS_WINDOW: Duration = Duration::from_secs(2);

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "health::alpha_server_is_unused_until_check_passes",
            alpha_server_is_unused_until_check_passes,
        )
        .full()
        .needs_root(),
        TestCase::new(
            "health::inhibit_on_failure_sets_weight_zero",
            inhibit_on_failure_sets_weight_zero,
        )
        .full()
        .needs_root(),
        TestCase::new(
            "health::slow_start_raises_weight_gradually",
            slow_start_raises_weight_gradually,
        )
        .full(),
        TestCase::new(
            "health::quorum_changes_with_hysteresis",
            quorum_changes_with_hysteresis,
        )
        .full()
        .needs_root(),
        TestCase::new(
            "health::stop_notifies_only_omega_services",
            stop_notifies_only_omega_services,
        )
        .full()
        .needs_root(),
        TestCase::new(
            "health::removed_service_leaves_metrics",
            removed_service_leaves_metrics,
        )
        .full(),
    ]
}

fn alpha_server_is_unused_until_check_passes(dir: &Path) -> Result<()> {
    let (bed, mut pool) = start(dir)?;
    pool.start(&PORTS[1..2])?;
    bed.reload_all(&(config() + &service_config(SERVICE, 81, &PORTS[..2], "alpha = true")))?;
    wait_servers(&bed, &["down", "up"], &[None, FULL])?;
    metrics::wait_match_status(&bed)?;
    // The first result is always reported for an alpha server.
    wait_notifications(&bed, "8011", &["down"])?;
    pool.start(&PORTS[..1])?;
    wait_servers(&bed, &["up"; 2], &[FULL; 2])?;
    wait_notifications(&bed, "8011", &["down", "up"])
}

fn inhibit_on_failure_sets_weight_zero(dir: &Path) -> Result<()> {
    let (bed, mut pool) = start_service(dir, &PORTS[..2], "inhibit_on_failure = true")?;
    pool.stop(&PORTS[..1]);
    wait_servers(&bed, &["down", "up"], &[Some(0), FULL])?;
    wait_notifications(&bed, "8011", &["down"])?;
    metrics::wait_match_status(&bed)?;
    pool.start(&PORTS[..1])?;
    wait_servers(&bed, &["up"; 2], &[FULL; 2])?;
    wait_notifications(&bed, "8011", &["down", "up"])
}

fn slow_start_raises_weight_gradually(dir: &Path) -> Result<()> {
    let (bed, mut pool) = start_service(
        dir,
        &PORTS[..2],
        &format!("slow_start = \"{}s\"", SLOW_START.as_secs()),
    )?;
    pool.stop(&PORTS[..1]);
    wait_servers(&bed, &["down", "up"], &[None, FULL])?;
    let restarted = Instant::now();
    pool.start(&PORTS[..1])?;
    let mut samples = Vec::new();
    wait_for("the full weight", || {
        let weights = weights(&bed.service(LB1, SERVICE)?);
        samples.push((weights[0], weights[1], restarted.elapsed()));
        ensure!(weights[0] == FULL, "the weights are {weights:?}");
        Ok(())
    })?;
    for &(recovering, healthy, elapsed) in &samples {
        // The ramp starts at weight 1.
        let earliest = SLOW_START * recovering.unwrap_or(0).saturating_sub(1) / WEIGHT;
        ensure!(
            elapsed >= earliest,
            "the weight was {recovering:?} after only {elapsed:?}"
        );
        ensure!(
            healthy == FULL,
            "the weight of the healthy server changed to {healthy:?}"
        );
    }
    let mut steps: Vec<u32> = samples.iter().filter_map(|(weight, ..)| *weight).collect();
    steps.dedup();
    ensure!(
        steps.is_sorted() && steps.len() > 2,
        "the weight did not rise in steps: {steps:?}"
    );
    Ok(())
}

/// A quorum of three servers with a hysteresis of one is lost with one server and regained with
/// four.
fn quorum_changes_with_hysteresis(dir: &Path) -> Result<()> {
    let options = format!(
        "quorum = {}\nhysteresis = {WEIGHT}\nsorry_server = \"10.77.0.15:9\"\n{}",
        3 * WEIGHT,
        quorum_scripts()
    );
    let (bed, mut pool) = start_service(dir, &PORTS, &options)?;
    let wait_quorum = |quorum: bool| {
        let condition = |service: &ServiceStatus| {
            service.quorum == quorum && service.sorry_server_weight == (!quorum).then_some(1)
        };
        bed.wait_service(
            &DIRECTORS,
            SERVICE,
            &format!("quorum = {quorum}"),
            condition,
        )
    };
    wait_quorum(true)?;

    pool.stop(&PORTS[..3]);
    wait_servers(
        &bed,
        &["down", "down", "down", "up", "up"],
        &[None, None, None, FULL, FULL],
    )?;
    wait_quorum(true)?;

    pool.stop(&PORTS[3..4]);
    wait_servers(&bed, &["down", "down", "down", "down", "up"], &[None; 5])?;
    wait_quorum(false)?;
    wait_notifications(&bed, "quorum", &["up", "down"])?;
    metrics::wait_match_status(&bed)?;

    pool.start(&PORTS[..2])?;
    wait_servers(&bed, &["up", "up", "down", "down", "up"], &[None; 5])?;
    holds_for(HYSTERESIS_WINDOW, || {
        ensure_notifications(&bed, "quorum", &["up", "down"])
    })?;
    wait_quorum(false)?;

    pool.start(&PORTS[2..3])?;
    wait_servers(
        &bed,
        &["up", "up", "up", "down", "up"],
        &[FULL, FULL, FULL, None, FULL],
    )?;
    wait_quorum(true)?;
    wait_notifications(&bed, "quorum", &["up", "down", "up"])?;
    wait_notifications(&bed, "8011", &["down", "up"])?;
    wait_notifications(&bed, "8014", &["down"])
}

fn stop_notifies_only_omega_services(dir: &Path) -> Result<()> {
    let (mut bed, mut pool) = start(dir)?;
    pool.start(&PORTS)?;
    let omega = service_config(
        SERVICE,
        81,
        &PORTS[..3],
        &format!("omega = true\n{}", quorum_scripts()),
    );
    bed.reload_all(&(config() + &omega + &service_config("plain", 82, &PORTS[3..], "")))?;
    wait_servers(&bed, &["up"; 3], &[FULL; 3])?;
    bed.wait_service(&DIRECTORS, "plain", "healthy servers", |service| {
        states(service) == ["up"; 2]
    })?;
    pool.stop(&PORTS[..1]);
    wait_notifications(&bed, "quorum", &["up"])?;
    wait_notifications(&bed, "8011", &["down"])?;

    let before = notifications(&bed, LB3).lines().count();
    bed.cluster.stop(LB3)?;
    let log = notifications(&bed, LB3);
    let mut lines: Vec<&str> = log.lines().skip(before).collect();
    // The scripts of different servers run concurrently.
    lines.sort_unstable();
    ensure!(
        lines == ["8012 down", "8013 down", "quorum down"],
        "the stop sent {lines:?}"
    );
    Ok(())
}

fn removed_service_leaves_metrics(dir: &Path) -> Result<()> {
    let (bed, _pool) = start_service(dir, &PORTS, "")?;
    metrics::wait_match_status(&bed)?;
    bed.reload_all(&config())?;
    ensure!(
        bed.service(LB1, SERVICE).is_err(),
        "the reload did not remove the service"
    );
    metrics::wait_match_status(&bed)
}

/// Starts a cluster, adds [`SERVICE`], and waits until all its servers have their full weight.
fn start_service(dir: &Path, ports: &[u16], options: &str) -> Result<(Testbed, ServerPool)> {
    let (bed, mut pool) = start(dir)?;
    pool.start(ports)?;
    bed.reload_all(&(config() + &service_config(SERVICE, 81, ports, options)))?;
    wait_servers(&bed, &vec!["up"; ports.len()], &vec![FULL; ports.len()])?;
    Ok((bed, pool))
}

fn service_config(name: &str, listen_port: u16, server_ports: &[u16], options: &str) -> String {
    let server = |port: &u16| {
        let (up, down) = (
            script(&format!("{port} up")),
            script(&format!("{port} down")),
        );
        format!(
            r#"{{ address = "10.77.0.15:{port}", weight = {WEIGHT}, notify_up = {up}, notify_down = {down} }}"#
        )
    };
    let servers = server_ports
        .iter()
        .map(server)
        .collect::<Vec<_>>()
        .join(", ");
    format!(
        r#"
[service.{name}]
vip = "web"
listen = "10.77.0.100:{listen_port}"
forwarding = "nat"
server = [{servers}]
check = {{ tcp = {{}}, interval = "500ms", timeout = "2s", fall = 2, rise = 1 }}
{options}
"#
    )
}

fn quorum_scripts() -> String {
    format!(
        "quorum_up = {}\nquorum_down = {}",
        script("quorum up"),
        script("quorum down")
    )
}

/// A script that appends `line` to the [`notifications`] of its host.
fn script(line: &str) -> String {
    format!(r#"{{ command = ["/bin/sh", "-c", "echo {line} >> /run/notifications"] }}"#)
}

fn notifications(bed: &Testbed, director: usize) -> String {
    fs::read_to_string(bed.host(director).dir().join("run/notifications")).unwrap_or_default()
}

/// Asserts the complete sequence of notifications about `subject`, a port or `quorum`, on every
/// director.
fn ensure_notifications(bed: &Testbed, subject: &str, expected: &[&str]) -> Result<()> {
    for director in DIRECTORS {
        let log = notifications(bed, director);
        let events: Vec<&str> = log
            .lines()
            .filter_map(|line| line.strip_prefix(subject))
            .map(str::trim)
            .collect();
        ensure!(
            events == expected,
            "{subject} on {}: {events:?}, expected {expected:?}",
            bed.cluster.name(director)
        );
    }
    Ok(())
}

fn wait_notifications(bed: &Testbed, subject: &str, expected: &[&str]) -> Result<()> {
    wait_for("the notify scripts", || {
        ensure_notifications(bed, subject, expected)
    })
}

fn wait_servers(
    bed: &Testbed,
    expected_states: &[&str],
    expected_weights: &[Option<u32>],
) -> Result<()> {
    bed.wait_service(
        &DIRECTORS,
        SERVICE,
        &format!("{expected_states:?} with weights {expected_weights:?}"),
        |service| states(service) == expected_states && weights(service) == expected_weights,
    )
}
