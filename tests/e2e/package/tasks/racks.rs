//! The tutorial for three racks. It needs IPVS, so its containers run in a virtual machine.

use super::page::Task;
use super::terminals::Terminals;
use crate::package::fixture::{Fixture, run};
use crate::package::migration::KEEPALIVED_CONF;
use anyhow::{Context, Result};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX};
use std::path::Path;
use std::process::Command;

const PAGE: &str = include_str!("../../../../deploy/docs/tutorials/three-racks.md");
/// The commands that only read, which a reader repeats until a change has taken effect.
const QUERIES: [&str; 4] = ["curl", "journalctl", "hamesh status", "hamesh service show"];

pub fn tutorial_is_followed(dir: &Path) -> Result<()> {
    run(Command::new("mount").args(["-t", "cgroup2", "cgroup2", "/sys/fs/cgroup"]))?;
    let lab = Fixture::new(dir)?;
    let mut terminals = boot_hosts(&lab)?;

    for section in PAGE.split("\n## ") {
        let task = Task::parse(section)?;
        if let Some(text) = &task.keepalived_conf {
            terminals.hosts["old"].write(KEEPALIVED_CONF, text)?;
        }

        for step in task.blocks.iter().flatten() {
            if QUERIES.iter().any(|query| step.command.contains(query)) {
                wait_for(&step.command, || terminals.follow(&task, step))?;
            } else {
                terminals.follow(&task, step)?;
            }
        }
    }
    Ok(())
}

/// Boots the hosts of the tutorial, one at a time, because the guest has one CPU.
fn boot_hosts(lab: &Fixture) -> Result<Terminals> {
    let mut terminals = Terminals::default();
    for name in ["lb1", "lb2", "lb3", "old", "web1", "web2", "pc"] {
        let [host] = lab.boot([name]).context(name)?;
        match name {
            "web1" => start_web_server(&host, "10.77.0.21")?,
            "web2" => start_web_server(&host, "10.77.0.22")?,
            "old" | "pc" => {}
            _ => lab.install_package(&host)?,
        }
        terminals.hosts.insert(name.to_owned(), host);
    }
    Ok(terminals)
}

fn start_web_server(host: &Container, address: &str) -> Result<()> {
    host.write("/var/www/html/index.html", format!("{}\n", host.name()))?;
    host.bash(&format!(
        "ip address add {address}/{PREFIX} dev {LAN_NIC}; systemctl start nginx"
    ))
    .map(drop)
}
