//! The Ansible role, run by `ansible-playbook` on this machine.

use super::{Fixture, ensure_clean_removal, renumber, wait_three_voters};
use crate::host_checks::NetworkState;
use crate::package::fixture::run;
use crate::recipe;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

/// A file of the package `python3-apt`, which Ansible's `apt` module needs.
pub const PYTHON_APT: &str = "/usr/lib/python3/dist-packages/apt/__init__.py";

/// Replaces ssh, so that the tests need no SSH server. The last two arguments are the host and the
/// command.
const TRANSPORT: &str = r#"#!/bin/bash
exec nsenter --all --target "$(<"$(dirname "$0")/${@: -2:1}.pid")" env -i PATH=/usr/sbin:/usr/bin sh -c "${@: -1}"
"#;

pub fn role(lab: &Fixture) -> Result<()> {
    let nodes = lab.boot(["lb1", "lb2", "lb3"])?;
    let [lb1, lb2, lb3] = &nodes;
    renumber(lab, &nodes)?;
    for node in &nodes {
        // The `apt` module would parse the machine's package lists in every run, which is slow.
        node.bash("rm -f /var/lib/apt/lists/*Packages*")?;
    }
    let before = NetworkState::record(lb1)?;
    let playbook = Playbook::prepare(lab, &nodes)?;

    let error = playbook
        .run("--limit lb2")
        .err()
        .context("a partial run created a cluster")?;
    ensure!(
        format!("{error:#}").contains("No member is in this run"),
        "{error:#}"
    );

    let output = playbook.run("-vvv")?;
    wait_three_voters(lb1)?;
    wait_address(lb1, "10.0.0.100/24")?;
    lb3.bash("hamesh status --verbose | grep 'lb3.*witness *office'")?;
    // All join tokens start with the same format identifier.
    let token = lb1.bash("hamesh token")?;
    let prefix = token
        .split_whitespace()
        .last()
        .and_then(|token| token.split_inclusive('.').next())
        .context("no token was printed")?;
    ensure!(!output.contains(prefix), "Ansible printed a join token");
    for node in &nodes {
        ensure!(
            !node.bash("journalctl --all")?.contains(prefix),
            "the journal of {} has a join token",
            node.name()
        );
    }

    let output = playbook.run("")?;
    ensure!(
        output.matches(" changed=0 ").count() == nodes.len(),
        "the second run changed a node:\n{output}"
    );

    let incarnation = lb1.status()?.incarnation("lb1")?;
    playbook.edit_configuration("10.0.0.100/24\"", "10.0.0.100/24\", \"10.0.0.101/24\"")?;
    playbook.run("")?;
    wait_address(lb1, "10.0.0.101/24")?;
    ensure!(
        lb1.status()?.incarnation("lb1")? == incarnation,
        "the change restarted hamesh"
    );

    playbook.edit_configuration("vrid", "vird")?;
    ensure!(
        playbook.run("--limit lb2").is_err(),
        "an invalid configuration was accepted"
    );
    ensure!(
        !lb2.read("/etc/hamesh/cluster.toml")?.contains("vird"),
        "an invalid configuration was installed"
    );

    ensure_clean_removal(lb1, &before)
}

fn wait_address(node: &Container, address: &str) -> Result<()> {
    wait_for(&format!("{address} on {}", node.name()), || {
        node.bash(&format!("ip address | grep -F {address}"))
            .map(drop)
    })
}

/// A working copy of the recipe.
struct Playbook {
    dir: PathBuf,
}

impl Playbook {
    fn prepare(lab: &Fixture, nodes: &[Container]) -> Result<Self> {
        let dir = lab.deb().with_file_name("ansible");
        run(Command::new("cp")
            .arg("-r")
            .arg(recipe::source_dir("ansible"))
            .arg(&dir))?;
        fs::copy(lab.deb(), dir.join("hamesh.deb"))?;
        fs::write(dir.join("transport"), TRANSPORT)?;
        fs::set_permissions(dir.join("transport"), Permissions::from_mode(0o755))?;
        for node in nodes {
            fs::write(
                dir.join(format!("{}.pid", node.name())),
                node.pid()?.to_string(),
            )?;
        }
        Ok(Self { dir })
    }

    fn edit_configuration(&self, from: &str, to: &str) -> Result<()> {
        let path = self.dir.join("cluster.toml");
        Ok(fs::write(
            &path,
            fs::read_to_string(&path)?.replace(from, to),
        )?)
    }

    /// Runs the page's command with further `options`, and returns its output.
    fn run(&self, options: &str) -> Result<String> {
        let script = format!(
            "{} {options} 2>&1",
            recipe::commands("ansible", "Run")?.trim()
        );
        run(Command::new("bash")
            .args(["-c", &script])
            .current_dir(&self.dir)
            .env("ANSIBLE_HOME", &self.dir)
            .env("ANSIBLE_SSH_EXECUTABLE", self.dir.join("transport"))
            .env("ANSIBLE_SSH_TRANSFER_METHOD", "piped")
            .env("ANSIBLE_REMOTE_USER", "root")
            .env("ANSIBLE_PIPELINING", "true")
            .env("LC_ALL", "C.UTF-8"))
    }
}
