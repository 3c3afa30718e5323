//! The routine tasks of the manual, with its commands and its output, under traffic.

mod new_names;
mod outage;
mod page;
pub mod racks;
mod site;
mod terminals;

use super::fixture::{Fixture, case};
use super::upgrade::MAX_UNANSWERED_REQUESTS;
use crate::harness::{TestCase, report_latency};
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, bail, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::wait::wait_for;
use page::Task;
use site::Site;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Instant;

const ADD_GROUP: &str = "Adding a VIP group";
const RESTORE: &str = "Restoring a host from an image";
const UNINSTALL: &str = "Uninstalling";
const ADDED_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 101);
const ADDED_GROUP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 102);

/// Prepares a task, follows it, and verifies its effect.
type Procedure = fn(&Fixture, &mut Site<'_>, &Task) -> Result<()>;

/// Each task leaves a pair for the next one, until the witness is added.
const TASKS: [(&str, Procedure); 12] = [
    ("Adding an address", |lab, site, task| {
        site.follow(task)?;
        wait_served(lab, ADDED_ADDRESS)
    }),
    (ADD_GROUP, |lab, site, task| {
        site.follow(task)?;
        wait_served(lab, ADDED_GROUP)
    }),
    ("Patching and rebooting", |_, site, task| site.follow(task)),
    ("Working on one host", |_, site, task| {
        site.move_vip("lb1")?;
        site.follow(task)?;
        site.client.wait_reply_from("lb2")
    }),
    ("Moving a VIP", |_, site, task| {
        site.move_vip("lb1")?;
        site.follow(task)?;
        site.client.wait_reply_from("lb2")
    }),
    ("Upgrading", |_, site, task| {
        let since = Instant::now();
        site.follow(task)?;
        let replies = site.client.reply_counts(since);
        ensure!(replies.keys().eq(["lb2"]), "the VIP has moved: {replies:?}");
        Ok(())
    }),
    (RESTORE, |_, site, task| restore_twice(site, task)),
    ("Changing a host's address", |_, site, task| {
        site.move_vip("lb2")?;
        site.follow(task)
    }),
    ("Replacing a host", |_, site, task| {
        site.move_vip("lb1")?;
        site.destroy_host("lb2");
        wait_status(site.host("lb1")?, &["lb2: is unreachable"])?;
        site.add_host("lb2")?;
        site.follow(task)?;
        site.move_vip("lb2")
    }),
    ("Adding a third director", |_, site, task| {
        site.add_host("lb3")?;
        site.follow(task)?;
        site.move_vip("lb3")
    }),
    ("Removing a node", |_, site, task| site.follow(task)),
    ("Adding a witness", |_, site, task| {
        site.add_host("witness")?;
        site.follow(task)
    }),
];

pub fn cases() -> Vec<TestCase> {
    vec![
        case("tasks::manual_is_followed", manual_is_followed).needs(&["haproxy"]),
        case(
            "tasks::vip_that_an_outdated_image_lacks_is_critical",
            vip_that_an_outdated_image_lacks_is_critical,
        )
        .needs(&["haproxy"]),
        case("tasks::new_names_are_added_first", |lab| {
            new_names::replacement_is_followed(lab, "New hosts first")
        })
        .needs(&["haproxy"]),
        case("tasks::old_names_are_removed_first", |lab| {
            new_names::replacement_is_followed(lab, "Old host first")
        })
        .needs(&["haproxy"]),
        case(
            "tasks::outage_steps_restore_the_vip_of_a_pair",
            outage::steps_restore_the_vip_of_a_pair,
        )
        .needs(&["haproxy"]),
        case(
            "tasks::outage_steps_restore_the_vip_of_three_hosts",
            outage::steps_restore_the_vip_of_three_hosts,
        )
        .needs(&["haproxy"]),
    ]
}

fn manual_is_followed(lab: &Fixture) -> Result<()> {
    let tested = TASKS.iter().map(|(heading, _)| *heading).chain([UNINSTALL]);
    ensure!(
        page::headings().collect::<BTreeSet<_>>() == tested.collect(),
        "the manual has other tasks than this test"
    );

    let mut site = Site::new(lab)?;
    let start = Instant::now();
    for (heading, procedure) in TASKS {
        let since = Instant::now();
        procedure(lab, &mut site, &Task::read(heading)?).context(heading)?;

        site.client.wait_reply().context(heading)?;
        report_latency(heading, site.client.longest_gap(since));
        let unanswered = site.client.most_requests_between_replies(since);
        ensure!(
            unanswered <= MAX_UNANSWERED_REQUESTS,
            "{heading}: {unanswered} requests in a row had no reply"
        );
    }

    site.follow(&Task::read(UNINSTALL)?)?;
    for name in ["lb1", "lb2"] {
        ensure_uninstalled(site.host(name)?)?;
    }

    let overlap = lab.observer().overlap(start, Instant::now(), |_| true);
    ensure!(overlap.is_zero(), "the VIP had two owners for {overlap:?}");
    Ok(())
}

/// Restores an image that rejoins by itself, and then one from before a rotation of the CA.
fn restore_twice(site: &mut Site<'_>, task: &Task) -> Result<()> {
    let [check, _, repair] = &task.blocks[..] else {
        bail!("expected three blocks of commands");
    };

    site.move_vip("lb1")?;
    site.take_image("lb2")?;
    site.move_vip("lb2")?;
    site.restore_image("lb2")?;
    site.follow_block(task, check)?;

    site.host("lb1")?.bash("hamesh ca rotate")?;
    site.wait_healthy()?;
    restore_outdated_image(site, task)?;
    site.follow_block(task, repair)
}

/// Waits until lb1 reports the restored lb2 as the manual shows.
fn restore_outdated_image(site: &mut Site<'_>, task: &Task) -> Result<()> {
    site.restore_image("lb2")?;
    wait_for("lb1 to name the cause", || {
        site.follow_block(task, &task.blocks[1])
    })
}

/// The image takes over while lb1 is off, and keeps serving its old configuration afterwards.
fn vip_that_an_outdated_image_lacks_is_critical(lab: &Fixture) -> Result<()> {
    let restore = Task::read(RESTORE)?;
    let mut site = Site::new(lab)?;
    site.take_image("lb2")?;
    site.host("lb1")?.bash("hamesh ca rotate")?;
    site.wait_healthy()?;
    site.follow(&Task::read(ADD_GROUP)?)?;

    restore_outdated_image(&mut site, &restore)?;
    let repair = ["different CAs", "hamesh join"];
    wait_status(site.host("lb2")?, &repair)?;

    site.host_mut("lb1")?.power_off()?;
    site.client.wait_reply_from("lb2")?;
    site.host_mut("lb1")?.power_on()?;
    let omission = "api: no holder: lb2 serves alone, and advertises only other VIPs";
    wait_status(site.host("lb1")?, &["CRITICAL", omission])?;
    wait_status(site.host("lb1")?, &repair)?;

    site.host("lb2")?.bash("systemctl stop hamesh")?;
    site.client.wait_reply_from("lb1")?;
    site.follow_block(&restore, &restore.blocks[2])?;
    wait_served(lab, ADDED_GROUP)
}

fn wait_status(host: &Container, parts: &[&str]) -> Result<()> {
    let status = wait_for(&format!("the status of {}", host.name()), || {
        let status = host.try_bash("hamesh status")?.stdout;
        ensure_contains(&status, parts).map(|()| status)
    })?;

    println!("{status}");
    Ok(())
}

fn wait_served(lab: &Fixture, vip: Ipv4Addr) -> Result<()> {
    let client = TcpClient::http(lab.client(), (vip, 80).into(), "/")?;
    client.wait_reply().map(drop)
}

fn ensure_uninstalled(host: &Container) -> Result<()> {
    let left = host.bash(
        "nft list tables
         ip -brief address | grep -F 10.77.0.10 || true
         find /etc/hamesh /var/lib/hamesh 2>/dev/null || true",
    )?;
    ensure!(left.is_empty(), "left on {}:\n{left}", host.name());
    Ok(())
}
