//! A hamesh cluster in the test network, operated through its command line.

use super::guest::Guest;
use super::host::{Host, Process, local_output};
use super::metrics::METRICS_ADDRESS;
use super::status::Status;
use super::topology::{RouterAddresses, Topology, router_addresses};
use super::variant::{Auth, VrrpVariant};
use super::wait::{TIMEOUT, wait_for, wait_until};
use super::{ADVERT_SECONDS, GROUP, LAN_NIC, VRID};
use anyhow::{Context, Result, bail};
use hamesh_state::voters::MAX_VOTERS;
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The UDP port of the mesh.
pub const MESH_PORT: u16 = 7112;

/// VIP groups included in the error message of [`Cluster::wait`].
const MAX_VIPS_IN_ERROR: usize = 4;

#[derive(Debug)]
struct Node {
    host: Host,
    process: Option<Process>,
}

/// In the standard network, the nodes lb1, lb2, lb3 and witness, with the indices 0 to 3.
#[derive(Debug)]
pub struct Cluster {
    program: PathBuf,
    nodes: Vec<Node>,
    /// Extra options of `hamesh run`.
    run_options: &'static [&'static str],
    /// Extra environment variables of every daemon.
    environment: Vec<(&'static str, String)>,
}

/// The VRRP password file in each node's directory.
const PASS_FILE: &str = "vrrp.pass";

/// The index of the witness.
pub const WITNESS: usize = 3;

/// Returns `config` with every occurrence of `old` replaced by `new`.
///
/// # Panics
/// `config` does not contain `old`, so the caller would run with a configuration that it did not
/// intend.
#[must_use]
pub fn edit(config: &str, old: &str, new: &str) -> String {
    assert!(
        config.contains(old),
        "the configuration does not contain `{old}`"
    );
    config.replace(old, new)
}

/// Returns a `cluster.toml` with one VIP group. `priorities` starts with lb1.
#[must_use]
pub fn cluster_toml(variant: VrrpVariant, priorities: &[u8]) -> String {
    let priority: Vec<String> = (1..)
        .zip(priorities)
        .map(|(number, priority)| format!("lb{number} = {priority}"))
        .collect();
    let mut lines = match variant.auth {
        Auth::None => String::new(),
        Auth::Pass => format!("authentication = {{ pass_file = \"{PASS_FILE}\" }}\n"),
        Auth::Ah => format!("authentication = {{ ah_file = \"{PASS_FILE}\" }}\n"),
    };
    if variant.vmac {
        lines += "virtual_mac = true\n";
    }
    if variant.unicast {
        let RouterAddresses { peer, directors } = router_addresses(variant.ipv6);
        let peers: Vec<String> = directors
            .iter()
            .chain([&peer])
            .map(|peer| format!("\"{peer}\""))
            .collect();
        lines += &format!("unicast = {{ peers = [{}] }}\n", peers.join(", "));
    }
    let (vip, prefix) = (variant.vip(), variant.prefix_len());
    format!(
        "[lease]
profile = \"default\"
damping = \"0s\"

[vip.{GROUP}]
interface = \"{LAN_NIC}\"
vrid = {VRID}
version = {version}
advertisement_interval = \"{ADVERT_SECONDS}s\"
addresses = [\"{vip}/{prefix}\"]
priority = {{ {priority} }}
{lines}",
        version = variant.version,
        priority = priority.join(", "),
    )
}

impl Cluster {
    /// Configures and starts all nodes. `on_command` is called with each command before it runs.
    ///
    /// # Errors
    /// A command fails or times out. The error includes its standard error.
    pub fn form(
        topology: &Topology,
        program: &Path,
        cluster_toml: &str,
        mut on_command: impl FnMut(&str),
    ) -> Result<Self> {
        let mut cluster = Self::bootstrap(topology, program, cluster_toml, &mut on_command)?;
        cluster.join_all(&mut on_command)?;
        Ok(cluster)
    }

    /// Configures all nodes and starts a cluster that contains only lb1.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn bootstrap(
        topology: &Topology,
        program: &Path,
        cluster_toml: &str,
        on_command: &mut impl FnMut(&str),
    ) -> Result<Self> {
        let mut cluster = Self::configure(topology, program, cluster_toml)?;
        cluster.init(on_command)?;
        Ok(cluster)
    }

    /// Forms a cluster whose nodes run with `--no-ipvs`, to test health checks on a kernel without
    /// IPVS.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn form_without_ipvs(
        topology: &Topology,
        program: &Path,
        cluster_toml: &str,
    ) -> Result<Self> {
        let mut cluster = Self::configure(topology, program, cluster_toml)?.without_ipvs();
        cluster.init_and_join(&mut |_| {})?;
        Ok(cluster)
    }

    /// Starts daemons with `--no-ipvs` from now on.
    #[must_use]
    pub fn without_ipvs(mut self) -> Self {
        self.disable_ipvs();
        self
    }

    /// As [`Cluster::without_ipvs`], for a cluster that is borrowed.
    pub fn disable_ipvs(&mut self) {
        self.run_options = &["--no-ipvs"];
    }

    /// Starts daemons with this environment variable from now on.
    pub fn set_environment(&mut self, name: &'static str, value: String) {
        self.environment.push((name, value));
    }

    /// Writes the files of every node without starting any.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn configure(topology: &Topology, program: &Path, cluster_toml: &str) -> Result<Self> {
        Self::configure_hosts(&mesh_hosts(topology), program, cluster_toml)
    }

    /// Like [`Cluster::configure`], for any number of hosts with their mesh addresses in any
    /// network. A host named `witness` is a witness, and the others are directors.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn configure_hosts(
        hosts: &[(Host, Ipv4Addr)],
        program: &Path,
        cluster_toml: &str,
    ) -> Result<Self> {
        let cluster = Self::write_node_configs(hosts, program)?;
        // The other nodes receive cluster.toml when they join.
        let file = cluster.cluster_file(0);
        fs::write(&file, cluster_toml).with_context(|| file.display().to_string())?;
        Ok(cluster)
    }

    /// Configures every node to accept commands with this bearer token on its TCP listener, from
    /// its next start.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn set_api_token(&self, token: &str) -> Result<()> {
        for node in &self.nodes {
            let file = node.host.dir().join("api.token");
            File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&file)?
                .write_all(token.as_bytes())?;
            // `[admin]` is the last section.
            writeln!(
                File::options().append(true).open(node.config())?,
                "token_file = \"{}\"",
                file.display()
            )?;
        }
        Ok(())
    }

    /// Configures `node`, whose mesh address is `first`, to use `second` as another link.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn add_link(&self, node: usize, first: Ipv4Addr, second: Ipv4Addr) -> Result<()> {
        let links = [first, second].map(|ip| format!("{ip}:{MESH_PORT}"));
        let file = self.config_file(node);
        let text = edit(
            &fs::read_to_string(&file)?,
            &format!("listen = {:?}", links[0]),
            &format!("listen = {links:?}"),
        );
        fs::write(&file, text).with_context(|| file.display().to_string())
    }

    fn write_node_configs(hosts: &[(Host, Ipv4Addr)], program: &Path) -> Result<Self> {
        let nodes = hosts
            .iter()
            .map(|(host, _)| Node {
                host: host.clone(),
                process: None,
            })
            .collect();
        let cluster = Self {
            program: program.to_owned(),
            nodes,
            run_options: &[],
            environment: Vec::new(),
        };
        for (node, (_, address)) in cluster.nodes.iter().zip(hosts) {
            let file = node.config();
            let text = node_toml(node, &format!("{address}:{MESH_PORT}"));
            fs::write(&file, text).with_context(|| file.display().to_string())?;
            let file = node.host.dir().join(PASS_FILE);
            fs::write(&file, VrrpVariant::PASSWORD).with_context(|| file.display().to_string())?;
        }
        Ok(cluster)
    }

    /// Forms the cluster from configured nodes. `on_command` is called with each command before it
    /// runs.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn init_and_join(&mut self, on_command: &mut impl FnMut(&str)) -> Result<()> {
        self.init(on_command)?;
        self.join_all(on_command)
    }

    /// Starts a cluster that contains only lb1, from configured nodes.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn init(&mut self, on_command: &mut impl FnMut(&str)) -> Result<()> {
        on_command("lb1: hamesh init");
        // keepalived may serve the VIPs, and probing hundreds of them would take minutes.
        self.command(0, &["init", "--force"])?;
        self.start(0, &[])?;
        self.wait(0, "a single-node cluster", |status| status.cluster.quorum)?;
        Ok(())
    }

    fn join_all(&mut self, on_command: &mut impl FnMut(&str)) -> Result<()> {
        (1..self.nodes.len()).try_for_each(|index| self.join(index, on_command))?;
        self.wait_all_connected()
    }

    /// Joins a node with a token from lb1, and starts it.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn join(&mut self, index: usize, on_command: &mut impl FnMut(&str)) -> Result<()> {
        let role = self.nodes[index].role();
        let name = self.nodes[index].host.name().to_owned();
        on_command(&format!(
            "lb1: hamesh token --role {role}    {name}: hamesh join ..."
        ));
        let output = self.command(0, &["token", "--role", role])?;
        let token = output.lines().rev().find(|line| !line.trim().is_empty());
        let token = token
            .context("hamesh token printed nothing")?
            .trim()
            .to_owned();
        self.command(index, &["join", &token])?;
        self.start(index, &[])?;
        self.wait(index, "a quorum", |status| status.cluster.quorum)?;
        Ok(())
    }

    /// Calls [`Cluster::wait_connected`] for every node.
    ///
    /// # Errors
    /// As [`Cluster::wait`].
    pub fn wait_all_connected(&self) -> Result<()> {
        (0..self.nodes.len()).try_for_each(|index| self.wait_connected(index))
    }

    /// Runs a hamesh command on a node and returns its standard output.
    ///
    /// # Errors
    /// The command fails or times out. The error includes its standard error.
    pub fn command(&self, node: usize, words: &[&str]) -> Result<String> {
        let node = &self.nodes[node];
        let mut args: Vec<OsString> = words.iter().map(OsString::from).collect();
        args.extend(["--config".into(), node.config().into_os_string()]);
        node.host
            .output(&node.program(&self.program), &args, TIMEOUT)
    }

    /// Prepares a hamesh command that uses a node's admin socket. It prints to the output of this
    /// process.
    #[must_use]
    pub fn client_command(&self, node: usize, words: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(words)
            .arg("--socket")
            .arg(self.socket(node))
            .stdin(Stdio::null());
        command
    }

    /// Makes `program` the node's binary for commands and later starts. A daemon that was started
    /// after the first call also uses it for a restart in place.
    ///
    /// # Errors
    /// The link cannot be created.
    pub fn install(&self, node: usize, program: &Path) -> Result<()> {
        let link = self.nodes[node].program_link();
        fs::remove_file(&link).ok();
        std::os::unix::fs::symlink(program, &link).with_context(|| link.display().to_string())
    }

    /// Starts a node's daemon.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(&mut self, node: usize, environment: &[(&str, String)]) -> Result<()> {
        let args = self.run_arguments(node);
        let node = &mut self.nodes[node];
        let environment = [&self.environment, environment].concat();
        node.process =
            Some(
                node.host
                    .start("hamesh", &node.program(&self.program), &args, &environment)?,
            );
        Ok(())
    }

    /// Stops a node, and continues it in a virtual machine. Commands and the status are then
    /// available only on the other nodes.
    ///
    /// # Errors
    /// As [`Cluster::stop`] and [`Guest::boot`].
    pub fn move_into_guest(&mut self, node: usize) -> Result<Guest> {
        self.stop(node)?;

        let program = self.nodes[node].program(&self.program);
        Guest::boot(self.host(node), &program, &self.run_arguments(node))
    }

    fn run_arguments(&self, node: usize) -> Vec<OsString> {
        let config = self.config_file(node).into_os_string();
        let mut arguments = vec!["run".into(), "--config".into(), config];
        arguments.extend(self.run_options.iter().map(OsString::from));
        arguments
    }

    /// The daemon of a node.
    ///
    /// # Errors
    /// It was not started.
    pub fn process_mut(&mut self, node: usize) -> Result<&mut Process> {
        let node = &mut self.nodes[node];
        node.process
            .as_mut()
            .with_context(|| format!("hamesh is not running on {}", node.host.name()))
    }

    /// The daemon of a node.
    ///
    /// # Errors
    /// It was not started.
    pub fn process(&self, node: usize) -> Result<&Process> {
        let node = &self.nodes[node];
        node.process
            .as_ref()
            .with_context(|| format!("hamesh is not running on {}", node.host.name()))
    }

    /// Sends SIGTERM and waits for the daemon to exit.
    ///
    /// # Errors
    /// The daemon does not exit with code 0 within [`TIMEOUT`].
    pub fn stop(&mut self, node: usize) -> Result<()> {
        let process = self.process_mut(node)?;
        process.signal(Signal::SIGTERM)?;
        let status = process.wait(TIMEOUT)?;
        self.nodes[node].process = None;
        match status {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!(
                "hamesh on {} failed after SIGTERM: {status}",
                self.name(node)
            ),
            None => bail!(
                "hamesh on {} did not exit within {TIMEOUT:?} of SIGTERM",
                self.name(node)
            ),
        }
    }

    /// Restarts the daemon in place with SIGUSR2, and returns the duration of the restart.
    ///
    /// # Errors
    /// The daemon does not report a new incarnation within [`TIMEOUT`].
    pub fn restart(&mut self, node: usize) -> Result<Duration> {
        self.restart_with(node, |cluster| {
            cluster.process_mut(node)?.signal(Signal::SIGUSR2)
        })
    }

    /// Like [`Cluster::restart`], but calls `trigger` instead of sending SIGUSR2.
    ///
    /// # Errors
    /// The error of `trigger`, or as [`Cluster::restart`].
    pub fn restart_with(
        &mut self,
        node: usize,
        trigger: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Duration> {
        let before = self.incarnation(node)?;
        let start = Instant::now();
        trigger(self)?;
        self.wait(node, "a new incarnation", |status| {
            status.incarnation(self.name(node)).ok() > Some(before)
        })?;
        Ok(start.elapsed())
    }

    /// A node's incarnation, which increases with each start and each restart in place.
    ///
    /// # Errors
    /// The status is unavailable, or the node is not a member.
    pub fn incarnation(&self, node: usize) -> Result<u64> {
        self.status(node)?.incarnation(self.name(node))
    }

    /// Kills the daemon with SIGKILL.
    ///
    /// # Errors
    /// It was not running.
    pub fn kill(&mut self, node: usize) -> Result<()> {
        self.process_mut(node)?.kill()?;
        self.nodes[node].process = None;
        Ok(())
    }

    /// Sends SIGSTOP and waits until the daemon is stopped.
    ///
    /// # Errors
    /// It was not running, or does not stop.
    pub fn freeze(&mut self, node: usize) -> Result<()> {
        let process = self.process_mut(node)?;
        process.signal_hamesh(Signal::SIGSTOP)?;
        wait_until("the daemon to stop after SIGSTOP", || {
            process.state() == Some('T')
        })
    }

    /// Resumes a frozen daemon with SIGCONT.
    ///
    /// # Errors
    /// It was not running.
    pub fn thaw(&mut self, node: usize) -> Result<()> {
        self.process_mut(node)?.signal_hamesh(Signal::SIGCONT)
    }

    /// A node's name.
    #[must_use]
    pub fn name(&self, node: usize) -> &str {
        self.nodes[node].host.name()
    }

    /// A node's machine.
    #[must_use]
    pub fn host(&self, node: usize) -> &Host {
        &self.nodes[node].host
    }

    /// The index of the node with this name.
    #[must_use]
    pub fn index_of(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.host.name() == name)
    }

    /// The number of nodes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Whether a node's daemon was started and has not exited.
    #[must_use]
    pub fn is_running(&self, node: usize) -> bool {
        let state = self.nodes[node].process.as_ref().and_then(Process::state);
        state.is_some_and(|state| state != 'Z')
    }

    /// A node's `hamesh.toml`.
    #[must_use]
    pub fn config_file(&self, node: usize) -> PathBuf {
        self.nodes[node].config()
    }

    /// A node's `cluster.toml`.
    #[must_use]
    pub fn cluster_file(&self, node: usize) -> PathBuf {
        self.nodes[node].host.dir().join("cluster.toml")
    }

    /// A node's data directory.
    #[must_use]
    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.nodes[node].host.dir().join("data")
    }

    /// A node's log file, which is appended to across restarts.
    #[must_use]
    pub fn log(&self, node: usize) -> PathBuf {
        self.nodes[node].host.dir().join("hamesh.log")
    }

    /// A node's admin socket.
    #[must_use]
    pub fn socket(&self, node: usize) -> PathBuf {
        self.nodes[node].socket()
    }

    /// Runs `hamesh status --json` for a node. A node without a quorum returns a status too.
    ///
    /// # Errors
    /// The daemon does not respond within [`TIMEOUT`], or the output cannot be parsed.
    pub fn status(&self, node: usize) -> Result<Status> {
        let out = self.status_text(node, &["--json"])?;
        serde_json::from_str(&out).with_context(|| format!("status of {}: {out}", self.name(node)))
    }

    /// Returns the output of `hamesh status` with `options`, whatever the health of the cluster.
    ///
    /// # Errors
    /// The daemon does not respond.
    pub fn status_text(&self, node: usize, options: &[&str]) -> Result<String> {
        let mut args: Vec<OsString> =
            vec!["status".into(), "--socket".into(), self.socket(node).into()];
        args.extend(options.iter().map(OsString::from));
        let (exit, out, err) = local_output(&self.program, &args, TIMEOUT)?;
        if out.is_empty() {
            bail!("status of {}: {exit}: {}", self.name(node), err.trim());
        }
        Ok(out)
    }

    /// The Raft leader according to the first running node that reports one.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let running = (0..self.size()).filter(|node| self.is_running(*node));
        running
            .filter_map(|node| self.status(node).ok())
            .find_map(|status| self.index_of(&status.cluster.leader?))
    }

    /// Waits until the status of a node satisfies `condition`, and returns that status.
    ///
    /// # Errors
    /// That does not happen within [`TIMEOUT`]. The error includes the last status.
    pub fn wait(
        &self,
        node: usize,
        expected: &str,
        condition: impl Fn(&Status) -> bool,
    ) -> Result<Status> {
        wait_for(&format!("{expected} on {}", self.name(node)), || {
            let mut status = self.status(node)?;
            if condition(&status) {
                return Ok(status);
            }
            status.vips.truncate(MAX_VIPS_IN_ERROR);
            bail!("last status: {status:?}")
        })
    }

    /// Waits until a node reaches all others and reports a leader and the full number of voters.
    ///
    /// # Errors
    /// As [`Cluster::wait`].
    pub fn wait_connected(&self, node: usize) -> Result<()> {
        let size = self.size();
        // The cluster keeps an odd number of voters.
        let voters = (size - 1 + size % 2).min(MAX_VOTERS);
        self.wait(node, "a fully connected mesh", |status| {
            status.cluster.quorum
                && status.cluster.leader.is_some()
                && status.nodes.len() == size
                && status.nodes.iter().all(|node| node.reachable)
                && status.nodes.iter().filter(|node| node.voter).count() == voters
        })?;
        Ok(())
    }
}

impl Node {
    fn role(&self) -> &'static str {
        if self.host.name() == "witness" {
            "witness"
        } else {
            "director"
        }
    }

    fn program_link(&self) -> PathBuf {
        self.host.dir().join("hamesh")
    }

    fn program(&self, default: &Path) -> PathBuf {
        Some(self.program_link())
            .filter(|link| link.is_symlink())
            .unwrap_or_else(|| default.to_owned())
    }

    fn config(&self) -> PathBuf {
        self.host.dir().join("hamesh.toml")
    }

    fn socket(&self) -> PathBuf {
        self.host.dir().join("hamesh.sock")
    }
}

/// The directors and the witness, with their mesh addresses.
fn mesh_hosts(topology: &Topology) -> Vec<(Host, Ipv4Addr)> {
    let hosts = topology
        .directors
        .iter()
        .map(|director| &director.host)
        .chain([&topology.witness]);
    hosts
        .enumerate()
        .map(|(index, host)| (host.clone(), topology.mesh_address(index)))
        .collect()
}

fn node_toml(node: &Node, listen: &str) -> String {
    let dir = node.host.dir().display();
    let role = node.role();
    format!(
        "[node]
name = \"{name}\"
rack = \"r1\"
role = \"{role}\"
listen = \"{listen}\"
data_dir = \"{dir}/data\"
cluster = \"{dir}/cluster.toml\"

[admin]
socket = \"{socket}\"
listen = \"{METRICS_ADDRESS}\"
",
        name = node.host.name(),
        socket = node.socket().display(),
    )
}
