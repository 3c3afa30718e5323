//! `net_namespace`: hamesh starts on a host without interfaces, and serves the VIP in the namespace
//! of a director.

use crate::harness::{TestCase, hamesh};
use crate::testbed::{ensure_contains, network};
use crate::vrrp::{V3, wait_logged};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::status::Status;
use hamesh_lab::topology::Topology;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use hamesh_lab::{VIP, keepalived};
use nix::sys::signal::Signal;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::{fs, os, process};

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "interop::vip_is_served_in_net_namespace",
            serve_in_namespace,
        )
        .needs(&["ip", "nft"]),
    ]
}

fn serve_in_namespace(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let (first, second) = (Node::new(&topology, 0)?, Node::new(&topology, 1)?);
    first.command(&["init"])?;
    first.ensure_fails(&["run"], "the network namespace `edge` does not exist")?;

    first.name_namespace()?;
    let arguments = ["run".into(), "--config".into(), first.config_file().into()];
    let mut daemon = first.outside.start("hamesh", hamesh(), &arguments, &[])?;
    topology.wait_owner("lb1")?;
    ensure!(
        first.outside.bash("nft list tables")?.is_empty(),
        "the gate is outside the namespace"
    );

    // The mesh network is reachable only from the namespace.
    second.name_namespace()?;
    let token = first.command(&["token"])?;
    second.command(&["join", token.split_whitespace().last().context("no token")?])?;

    first.configure_namespace("other")?;
    first.ensure_fails(&["reload"], "net_namespace cannot change while hamesh runs")?;
    first.configure_namespace("edge")?;

    // The next process would not find the namespace.
    fs::remove_file(first.namespace_file())?;
    wait_logged(
        &first.outside,
        "hamesh",
        "has been deleted or replaced",
        || daemon.signal(Signal::SIGUSR2),
    )?;
    first.name_namespace()?;
    let before = first.incarnation()?;
    daemon.signal(Signal::SIGUSR2)?;
    wait_for("a restart in place", || {
        ensure!(
            first.incarnation()? > before,
            "the incarnation is unchanged"
        );
        Ok(())
    })?;
    topology.wait_owner("lb1")?;

    daemon.kill()?;
    ensure_contains(&first.inside.bash("nft list tables")?, &["hamesh"])?;
    first.command(&["remove-gate"])?;
    let remains = first.inside.bash("nft list tables; ip address")?;
    ensure!(
        !remains.contains("hamesh") && !remains.contains(&VIP.to_string()),
        "not cleaned up:\n{remains}"
    );
    Ok(())
}

struct Node {
    /// Runs the commands.
    outside: Host,
    /// Has the interfaces.
    inside: Host,
}

impl Node {
    fn new(topology: &Topology, director: usize) -> Result<Self> {
        let inside = topology.directors[director].host.clone();
        let node = Self {
            outside: Host::new(&format!("outside-{}", inside.name()), &topology.dir)?,
            inside,
        };
        let (name, address) = (node.inside.name(), topology.mesh_address(director));
        let config = format!(
            "[node]\nname = '{name}'\nlisten = '{address}:7112'\ndata_dir = 'data'\nkeepalived_config = 'keepalived.conf'\n"
        );
        fs::write(node.config_file(), config)?;
        node.configure_namespace("edge")?;
        Ok(node)
    }

    fn config_file(&self) -> PathBuf {
        self.outside.dir().join("hamesh.toml")
    }

    fn namespace_file(&self) -> PathBuf {
        self.outside.dir().join("run/netns/edge")
    }

    fn configure_namespace(&self, name: &str) -> Result<()> {
        keepalived::write_config(
            &self.outside,
            V3,
            100,
            "0.2",
            &format!("net_namespace {name}\n"),
            "",
        )
    }

    /// Uses a link instead of the mount of `ip netns attach`, because each command has its own
    /// mount namespace.
    fn name_namespace(&self) -> Result<()> {
        fs::create_dir_all(self.outside.dir().join("run/netns"))?;
        let target = format!(
            "/proc/{}/fd/{}",
            process::id(),
            self.inside.netns().as_raw_fd()
        );
        Ok(os::unix::fs::symlink(target, self.namespace_file())?)
    }

    fn command(&self, words: &[&str]) -> Result<String> {
        let config = self.config_file().display().to_string();
        self.outside
            .output(hamesh(), &[words, &["--config", &config]].concat(), TIMEOUT)
    }

    fn ensure_fails(&self, words: &[&str], message: &str) -> Result<()> {
        let error = self
            .command(words)
            .err()
            .with_context(|| format!("{words:?} succeeded"))?;
        ensure_contains(&format!("{error:#}"), &[message])
    }

    fn incarnation(&self) -> Result<u64> {
        serde_json::from_str::<Status>(&self.command(&["status", "--json", "--wait=50s"])?)?
            .incarnation(self.inside.name())
    }
}
