//! A hamesh cluster on the stage, made and used as a person would: `init`, `token`, `join`, `run`, `status --json`.

use super::host::{Host, Process, local_output};
use super::legacy::{Auth, VrrpVariant};
use super::metrics::METRICS_ADDRESS;
use super::scene::{Topology, router_addresses};
use super::status::Status;
use super::wait::{TIMEOUT, wait_for, wait_until};
use super::{ADVERT_SECONDS, LAN_NIC, VRID};
use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The VIP group's name.
pub const GROUP: &str = "web";

/// The mesh endpoints' UDP port.
pub const MESH_PORT: u16 = 7112;

/// So many groups are shown of a status that is not as it should be.
const SHOWN: usize = 4;

#[derive(Debug)]
struct Node {
    host: Host,
    process: Option<Process>,
}

/// Nodes lb1, lb2, lb3 and the witness, numbered 0 to 3.
#[derive(Debug)]
pub struct Cluster {
    program: PathBuf,
    nodes: Vec<Node>,
    /// Whether its directors are the guards of keepaliveds.
    guards: bool,
    /// Extra options of `hamesh run`.
    run_options: &'static [&'static str],
}

/// Beside every node's `cluster.toml`.
const PASS_FILE: &str = "vrrp.pass";

/// The number of the witness.
pub const WITNESS: usize = 3;

/// The `cluster.toml` of the laboratory. `priorities` as in `PRIORITIES`.
#[must_use]
pub fn cluster_toml(dialect: VrrpVariant, priorities: &[u8]) -> String {
    let priority: Vec<String> =
        (1..).zip(priorities).map(|(number, priority)| format!("lb{number} = {priority}")).collect();
    let mut lines = match dialect.auth {
        Auth::None => String::new(),
        Auth::Pass => format!("authentication = {{ pass_file = \"{PASS_FILE}\" }}\n"),
        Auth::Ah => format!("authentication = {{ ah_file = \"{PASS_FILE}\" }}\n"),
    };
    if dialect.vmac {
        lines += "virtual_mac = true\n";
    }
    if dialect.unicast {
        let (legacy, directors) = router_addresses(dialect.ipv6);
        let peers: Vec<String> = directors.iter().chain([&legacy]).map(|peer| format!("\"{peer}\"")).collect();
        lines += &format!("unicast = {{ peers = [{}] }}\n", peers.join(", "));
    }
    let (vip, prefix) = dialect.vip();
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
        version = dialect.version,
        priority = priority.join(", "),
    )
}

impl Cluster {
    /// Writes the files of every node and forms the cluster; `said` hears each command before it is run.
    ///
    /// # Errors
    /// A command failed or took too long, with what it said.
    pub fn form(scene: &Topology, program: &Path, cluster_toml: &str, mut said: impl FnMut(&str)) -> Result<Self> {
        let mut cluster = Self::bootstrap(scene, program, cluster_toml, &mut said)?;
        cluster.admit_all(&mut said)?;
        Ok(cluster)
    }

    /// Writes the files of every node, and founds a cluster of the first.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn bootstrap(scene: &Topology, program: &Path, cluster_toml: &str, said: &mut impl FnMut(&str)) -> Result<Self> {
        let mut cluster = Self::configure(scene, program, cluster_toml)?;
        cluster.begin(said)?;
        Ok(cluster)
    }

    /// Forms a cluster whose nodes run with `--no-ipvs`, to test health checks on a kernel without IPVS.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn form_without_ipvs(scene: &Topology, program: &Path, cluster_toml: &str) -> Result<Self> {
        let mut cluster = Self { run_options: &["--no-ipvs"], ..Self::configure(scene, program, cluster_toml)? };
        cluster.init_and_join(&mut |_| {})?;
        Ok(cluster)
    }

    /// Writes the files of every node without starting any.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn configure(scene: &Topology, program: &Path, cluster_toml: &str) -> Result<Self> {
        let cluster = Self::of(scene, program, false)?;
        // Only the first has a cluster.toml; the others get theirs by joining.
        let file = cluster.cluster_file(0);
        fs::write(&file, cluster_toml).with_context(|| file.display().to_string())?;
        Ok(cluster)
    }

    /// The nodes of a cluster of guards, on hosts with a `keepalived.conf` each; none is started.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn configure_guards(scene: &Topology, program: &Path) -> Result<Self> {
        Self::of(scene, program, true)
    }

    fn of(scene: &Topology, program: &Path, guards: bool) -> Result<Self> {
        let hosts = scene.directors.iter().map(|director| &director.host).chain([&scene.witness]);
        let nodes = hosts.map(|host| Node { host: host.clone(), process: None }).collect();
        let cluster = Self { program: program.to_owned(), nodes, guards, run_options: &[] };
        for (number, node) in cluster.nodes.iter().enumerate() {
            let file = node.config();
            let text = node_toml(node, guards, &format!("{}:{MESH_PORT}", scene.mesh_address(number)), number);
            fs::write(&file, text).with_context(|| file.display().to_string())?;
            let file = node.host.dir().join(PASS_FILE);
            fs::write(&file, VrrpVariant::PASSWORD).with_context(|| file.display().to_string())?;
        }
        Ok(cluster)
    }

    /// Makes a cluster of the nodes and starts them; `said` hears each command before it is run.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn init_and_join(&mut self, said: &mut impl FnMut(&str)) -> Result<()> {
        self.begin(said)?;
        self.admit_all(said)
    }

    fn begin(&mut self, said: &mut impl FnMut(&str)) -> Result<()> {
        said("lb1: hamesh init");
        self.command(0, &["init"])?;
        self.start(0, &[])?;
        self.wait(0, "a cluster of one", |status| status.cluster.quorum)?;
        Ok(())
    }

    fn admit_all(&mut self, said: &mut impl FnMut(&str)) -> Result<()> {
        (1..self.nodes.len()).try_for_each(|number| self.join(number, said))?;
        self.wait_all_connected()
    }

    /// Lets a node join by the first one's invitation, and starts it.
    ///
    /// # Errors
    /// As [`Cluster::form`].
    pub fn join(&mut self, number: usize, said: &mut impl FnMut(&str)) -> Result<()> {
        let role = if number == WITNESS { "witness" } else { "director" };
        let name = self.nodes[number].host.name().to_owned();
        said(&format!("lb1: hamesh token --role {role}    {name}: hamesh join ..."));
        let printed = self.command(0, &["token", "--role", role])?;
        let invitation = printed.lines().rev().find(|line| !line.trim().is_empty());
        let invitation = invitation.context("hamesh token printed nothing")?.trim().to_owned();
        self.command(number, &["join", &invitation])?;
        self.start(number, &[])?;
        self.wait(number, "the mesh from the new node", |status| status.cluster.quorum)?;
        Ok(())
    }

    /// Waits until every node sees every other, and a leader.
    ///
    /// # Errors
    /// It does not come about.
    pub fn wait_all_connected(&self) -> Result<()> {
        (0..self.nodes.len()).try_for_each(|number| self.wait_connected(number))
    }

    /// Runs a command of the CLI on a node's host, with the node's configuration.
    ///
    /// # Errors
    /// It failed or took too long, with what it said.
    pub fn command(&self, node: usize, words: &[&str]) -> Result<String> {
        let node = &self.nodes[node];
        let mut args: Vec<OsString> = words.iter().map(OsString::from).collect();
        args.extend(["--config".into(), node.config().into_os_string()]);
        node.host.output(&self.program, &args, TIMEOUT)
    }

    /// Starts a node's daemon.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(&mut self, node: usize, environment: &[(&str, String)]) -> Result<()> {
        let command = if self.guards && node != WITNESS { "guard" } else { "run" };
        let node = &mut self.nodes[node];
        let mut args = vec![command.into(), "--config".into(), node.config().into_os_string()];
        args.extend(self.run_options.iter().map(OsString::from));
        node.process = Some(node.host.start("hamesh", &self.program, &args, environment)?);
        Ok(())
    }

    /// The daemon of a node.
    ///
    /// # Errors
    /// It was not started.
    pub fn process_mut(&mut self, node: usize) -> Result<&mut Process> {
        let node = &mut self.nodes[node];
        node.process.as_mut().with_context(|| format!("hamesh does not run on {}", node.host.name()))
    }

    /// The same, to look at.
    ///
    /// # Errors
    /// It was not started.
    pub fn process(&self, node: usize) -> Result<&Process> {
        let node = &self.nodes[node];
        node.process.as_ref().with_context(|| format!("hamesh does not run on {}", node.host.name()))
    }

    /// The planned way: SIGTERM, and its end awaited.
    ///
    /// # Errors
    /// It does not end, or not with exit code 0.
    pub fn stop(&mut self, node: usize) -> Result<()> {
        let process = self.process_mut(node)?;
        process.signal(Signal::SIGTERM)?;
        let status = process.wait(TIMEOUT)?;
        self.nodes[node].process = None;
        match status {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("hamesh on {} ended with {status} after SIGTERM", self.name(node)),
            None => bail!("hamesh on {} did not end within {TIMEOUT:?} of SIGTERM", self.name(node)),
        }
    }

    /// SIGUSR2, a restart in place, and the next start awaited. Returns how long that took.
    ///
    /// # Errors
    /// It does not come back, or as another process.
    pub fn restart(&mut self, node: usize) -> Result<Duration> {
        self.restart_with(node, |cluster| cluster.process_mut(node)?.signal(Signal::SIGUSR2))
    }

    /// Another cause of such a restart, and the next start awaited. Returns how long that took.
    ///
    /// # Errors
    /// The cause's own; it does not come back, or as another process.
    pub fn restart_with(&mut self, node: usize, cause: impl FnOnce(&mut Self) -> Result<()>) -> Result<Duration> {
        let name = self.name(node).to_owned();
        let starts = move |status: &Status| status.nodes.iter().find(|n| n.name == name).map(|n| n.incarnation);
        let before = starts(&self.status(node)?).context("the node is no member")?;
        let begun = Instant::now();
        cause(self)?;
        self.wait(node, "the next start", |status| starts(status) > Some(before))?;
        Ok(begun.elapsed())
    }

    /// `kill -9`.
    ///
    /// # Errors
    /// It was not running.
    pub fn kill(&mut self, node: usize) -> Result<()> {
        self.process_mut(node)?.kill()?;
        self.nodes[node].process = None;
        Ok(())
    }

    /// SIGSTOP, seen to have stopped it.
    ///
    /// # Errors
    /// It was not running, or does not stop.
    pub fn freeze(&mut self, node: usize) -> Result<()> {
        let process = self.process_mut(node)?;
        process.signal(Signal::SIGSTOP)?;
        wait_until("the daemon to stop after SIGSTOP", || process.state() == Some('T'))
    }

    /// SIGCONT.
    ///
    /// # Errors
    /// It was not running.
    pub fn thaw(&mut self, node: usize) -> Result<()> {
        self.process_mut(node)?.signal(Signal::SIGCONT)
    }

    /// A node's name.
    #[must_use]
    pub fn name(&self, node: usize) -> &str {
        self.nodes[node].host.name()
    }

    /// The number of the node with this name.
    #[must_use]
    pub fn index_of(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.host.name() == name)
    }

    /// How many nodes there are.
    #[must_use]
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Whether a node's daemon was started and has not ended.
    #[must_use]
    pub fn is_running(&self, node: usize) -> bool {
        let state = self.nodes[node].process.as_ref().and_then(Process::state);
        state.is_some_and(|state| state != 'Z')
    }

    /// A node's `cluster.toml`.
    #[must_use]
    pub fn cluster_file(&self, node: usize) -> PathBuf {
        self.nodes[node].host.dir().join("cluster.toml")
    }

    /// Where a node's disk is.
    #[must_use]
    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.nodes[node].host.dir().join("data")
    }

    /// What a node's daemons have said.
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
        let args: [OsString; 4] = ["status".into(), "--json".into(), "--socket".into(), self.socket(node).into()];
        let (exit, out, err) = local_output(&self.program, &args, TIMEOUT)?;
        serde_json::from_str(&out)
            .with_context(|| format!("status of {}: {exit}: {} {out}", self.name(node), err.trim()))
    }

    /// The Raft leader, by the word of any running node that sees one.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let running = (0..self.size()).filter(|node| self.is_running(*node));
        running.filter_map(|node| self.status(node).ok()).find_map(|status| self.index_of(&status.cluster.leader?))
    }

    /// Waits until the status of a node satisfies `condition`, and returns that status.
    ///
    /// # Errors
    /// That does not happen within [`TIMEOUT`]. The error includes the last status.
    pub fn wait(&self, node: usize, expected: &str, condition: impl Fn(&Status) -> bool) -> Result<Status> {
        wait_for(&format!("{expected} on {}", self.name(node)), || {
            let mut status = self.status(node)?;
            if condition(&status) {
                return Ok(status);
            }
            status.vips.truncate(SHOWN);
            bail!("last status: {status:?}")
        })
    }

    /// Waits until a node hears all others, sees a leader and as many voters as it should have.
    ///
    /// # Errors
    /// As [`Cluster::wait`].
    pub fn wait_connected(&self, node: usize) -> Result<()> {
        let size = self.size();
        // The largest odd number of nodes votes.
        let voters = size - 1 + size % 2;
        self.wait(node, "the whole mesh", |status| {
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
    fn config(&self) -> PathBuf {
        self.host.dir().join("hamesh.toml")
    }

    fn socket(&self) -> PathBuf {
        self.host.dir().join("hamesh.sock")
    }
}

fn node_toml(node: &Node, guards: bool, listen: &str, number: usize) -> String {
    let dir = node.host.dir().display();
    let role = if number == WITNESS { "witness" } else { "director" };
    let serves = match (role, guards) {
        ("director", true) => format!("guard = true\nkeepalived_config = \"{dir}/keepalived.conf\"\n"),
        (_, true) => String::new(),
        (_, false) => format!("cluster = \"{dir}/cluster.toml\"\n"),
    };
    format!(
        "[node]
name = \"{name}\"
rack = \"r{rack}\"
role = \"{role}\"
listen = \"{listen}\"
data_dir = \"{dir}/data\"
{serves}
[admin]
socket = \"{socket}\"
metrics = \"{METRICS_ADDRESS}\"
",
        name = node.host.name(),
        rack = number + 1,
        socket = node.socket().display(),
    )
}
