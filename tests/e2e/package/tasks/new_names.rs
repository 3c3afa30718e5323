//! The manual's replacement of a pair under new names, in both orders.

use super::page::Task;
use super::site::Site;
use crate::package::fixture::Fixture;
use anyhow::{Context, Result, ensure};
use std::time::Instant;

const PAGE: &str = include_str!("../../../../deploy/docs/how-to/provisioning.md");
const WRITE_SECRET: &str = "umask 077; echo 5d0c1a7e9b3f4c62a8e07d915f2b6c34 >/root/secret";

/// Follows the subsection `heading`, and then cuts the power of the new pair's holder.
pub fn replacement_is_followed(lab: &Fixture, heading: &str) -> Result<()> {
    let (_, section) = PAGE
        .split_once(&format!("\n### {heading}\n"))
        .context("the manual lacks the section")?;
    let task = Task::parse(section.split("\n#").next().unwrap_or_default())?;

    let mut site = Site::new(lab)?;
    for name in ["lb3", "lb4"] {
        site.add_host(name)?;
        lab.install_package(site.host(name)?)?;
        site.host(name)?.bash(WRITE_SECRET)?;
    }
    for name in ["lb1", "lb2"] {
        site.host(name)?.bash(&format!(
            "{WRITE_SECRET}
             hamesh join --secret-file /root/secret --peers 10.77.0.11,10.77.0.12 --pair tie-breaker"
        ))?;
    }

    let start = Instant::now();
    site.follow(&task)?;

    let status = site.host("lb4")?.status()?;
    ensure!(status.nodes.iter().map(|it| &it.name).eq(["lb3", "lb4"]));
    let holder = status.vips[0].holder.as_deref().context("no holder")?;
    site.destroy_host(holder);
    site.client
        .wait_reply_from(if holder == "lb3" { "lb4" } else { "lb3" })?;

    let overlap = lab.observer().overlap(start, Instant::now(), |_| true);
    ensure!(overlap.is_zero(), "the VIP had two owners for {overlap:?}");
    Ok(())
}
