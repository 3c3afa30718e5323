//! The steps of the manual's "The VIP is down", for a pair and for a cluster with a witness.

use super::page::{Step, Task};
use super::site::{GATEWAY, Site};
use super::wait_status;
use crate::package::fixture::Fixture;
use anyhow::{Context, Result, bail, ensure};
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX};
use std::time::Instant;

const PAGE: &str = include_str!("../../../../deploy/docs/how-to/troubleshooting.md");
/// The commands that only read. They fail during an outage, and a reader repeats them.
const QUERIES: [&str; 2] = ["hamesh status", "hamesh explain"];

/// lb1 and the gateway are off. lb2 is drained, and runs neither hamesh nor HAProxy.
pub fn steps_restore_the_vip_of_a_pair(lab: &Fixture) -> Result<()> {
    let task = read_section("Two hosts")?;
    let [diagnosis, repair] = &task.blocks[..] else {
        bail!("expected two blocks of commands");
    };
    let mut site = Site::new(lab)?;
    let start = Instant::now();

    site.host("lb2")?
        .bash("hamesh node drain lb2 --force; systemctl stop hamesh haproxy")?;
    site.host_mut("lb1")?.power_off()?;
    lab.client().remove_address(LAN_NIC, GATEWAY)?;
    follow_steps(&site, diagnosis)?;

    // The headline no longer has `NO QUORUM` between these parts.
    lab.client().add_address(LAN_NIC, GATEWAY, PREFIX)?;
    wait_status(site.host("lb2")?, &["main is DOWN   seen from lb2"])?;
    follow_steps(&site, repair)?;
    site.client.wait_reply_from("lb2")?;

    lab.client().remove_address(LAN_NIC, GATEWAY)?;
    follow_last_resort(&site)?;

    lab.client().add_address(LAN_NIC, GATEWAY, PREFIX)?;
    site.host_mut("lb1")?.power_on()?;
    site.wait_healthy()?;
    ensure_single_owner(lab, start)
}

/// lb1 and the witness are off. The witness returns, and then fails again.
pub fn steps_restore_the_vip_of_three_hosts(lab: &Fixture) -> Result<()> {
    let task = read_section("Three or more hosts")?;
    let [diagnosis] = &task.blocks[..] else {
        bail!("expected one block of commands");
    };
    let mut site = Site::new(lab)?;
    site.add_host("witness")?;
    site.follow(&Task::read("Adding a witness")?)?;
    let start = Instant::now();

    site.host_mut("witness")?.power_off()?;
    site.host_mut("lb1")?.power_off()?;
    follow_steps(&site, diagnosis)?;

    site.host_mut("witness")?.power_on()?;
    site.client.wait_reply_from("lb2")?;

    site.host_mut("witness")?.power_off()?;
    follow_last_resort(&site)?;

    site.host_mut("witness")?.power_on()?;
    site.host_mut("lb1")?.power_on()?;
    site.wait_healthy()?;
    ensure_single_owner(lab, start)
}

fn read_section(heading: &str) -> Result<Task> {
    let (_, rest) = PAGE
        .split_once(&format!("\n### {heading}\n"))
        .with_context(|| format!("the manual lacks the section `{heading}`"))?;
    let section = rest.split("\n#").next().unwrap_or_default();

    // The code blocks of a numbered list are indented.
    Task::parse(&section.replace("\n   ", "\n"))
}

fn follow_steps(site: &Site<'_>, steps: &[Step]) -> Result<()> {
    for step in steps {
        let host = site.host(&step.host)?;
        let script = format!("exec 2>&1; {}", step.command);

        if QUERIES.iter().any(|query| step.command.starts_with(query)) {
            wait_for(&step.command, || {
                let printed = host.try_bash(&script)?.stdout;
                step.check_output(&printed).context(printed)
            })?;
        } else {
            step.check_output(&host.bash(&script)?)?;
        }
    }
    Ok(())
}

/// Recovers lb2 once it has lost the quorum. All other hosts must be off.
fn follow_last_resort(site: &Site<'_>) -> Result<()> {
    let task = read_section("Last resort")?;
    let mut steps = task.blocks.iter().flatten();
    let step = steps.next().context("the section has no command")?;
    let host = site.host(&step.host)?;
    wait_status(host, &["NO QUORUM"])?;

    // Without the gateway, the refusal depends on which other hosts the node happens to know.
    let script = format!("exec 2>&1; {} <<<yes", step.command);
    let mut printed = host.try_bash(&script)?.stdout;
    if printed.contains("no known host responds") {
        printed = host.bash(&format!("{script} --force"))?;
    }

    step.check_output(&printed).context(printed)?;
    site.client.wait_reply_from("lb2")
}

fn ensure_single_owner(lab: &Fixture, since: Instant) -> Result<()> {
    let overlap = lab.observer().overlap(since, Instant::now(), |_| true);
    ensure!(overlap.is_zero(), "the VIP had two owners for {overlap:?}");
    Ok(())
}
