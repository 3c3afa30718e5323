//! `hamesh demo --interactive`: a running cluster, and commands that inject faults into it.

use super::console::Console;
use super::outages::report_outages;
use super::port_forward::PortForward;
use super::web_service::{SERVICE, WebService};
use crate::GROUP;
use crate::cluster::{Cluster, WITNESS};
use crate::frame::FrameFilter;
use crate::metrics::METRICS_ADDRESS;
use crate::switch::Fault;
use crate::topology::Topology;
use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::TcpListener;
use std::process::Child;
use std::sync::mpsc::channel;
use std::thread;
use std::time::SystemTime;

/// The nodes that are preferred for queries. lb3 has the lowest priority, so it is the least likely
/// target of a fault.
const QUERY_ORDER: [usize; 4] = [2, 1, 0, WITNESS];

const HELP: &str = "\
kill NODE                   send SIGKILL to hamesh
stop NODE|SERVER            send SIGTERM to hamesh, or stop a web server
start NODE|SERVER           undo kill or stop
freeze NODE                 send SIGSTOP to hamesh
thaw NODE                   undo freeze
partition NODE [lan|mesh]   disconnect one network, or both
heal NODE                   undo partition
status [NODE]               run `hamesh status`
events [NODE]               run `hamesh events`
explain [NODE]              run `hamesh explain` for the VIP
servers [NODE]              run `hamesh service show` for the web servers
requests                    send HTTP requests to the VIP, and count the replies of each web server
quit                        stop the cluster and exit, as Ctrl-D and Ctrl-C do

NODE is lb1, lb2, lb3 or witness. SERVER is web1, web2 or web3.
";

/// A line of input.
#[derive(Parser)]
#[command(multicall = true, override_help = HELP)]
enum Command {
    Kill {
        node: String,
    },
    Stop {
        host: String,
    },
    Start {
        host: String,
    },
    Freeze {
        node: String,
    },
    Thaw {
        node: String,
    },
    Partition {
        node: String,
        network: Option<Network>,
    },
    Heal {
        node: String,
    },
    Status {
        node: Option<String>,
    },
    Events {
        node: Option<String>,
    },
    Explain {
        node: Option<String>,
    },
    Servers {
        node: Option<String>,
    },
    Requests,
    #[command(alias = "exit")]
    Quit,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Network {
    Lan,
    Mesh,
}

/// Executes the commands on standard input until `quit` or the end of the input.
///
/// Each of `listeners` serves the dashboard of one director. `token` authorises commands in the
/// dashboards.
pub(super) fn run(
    console: &Console,
    topology: &Topology,
    cluster: Cluster,
    service: WebService,
    listeners: Vec<TcpListener>,
    token: &str,
) -> Result<()> {
    console.print(&service.send_requests(topology)?);
    println!();
    let mut forwards = Vec::new();
    for (director, listener) in topology.directors.iter().zip(listeners) {
        println!(
            "Dashboard of {}: http://{}/",
            director.host.name(),
            listener.local_addr()?
        );
        forwards.push(PortForward::start(
            listener,
            &director.host,
            METRICS_ADDRESS,
        )?);
    }
    println!("API token, to move and drain in the dashboard: {token}");
    let (frozen, partitions) = Default::default();
    let mut session = Session {
        console,
        topology,
        cluster,
        service,
        frozen,
        partitions,
        follower: None,
    };
    session.follow_events(None)?;
    println!("\nOpen the dashboard of lb3, then type `kill lb1`. `help` lists the commands.\n");
    thread::scope(|scope| {
        let (_running, stop) = channel();
        // client2 is on the majority side of every partition.
        scope.spawn(move || report_outages(console, &topology.clients[1].0, &stop));
        session.read_commands()
    })
}

struct Session<'a> {
    console: &'a Console,
    topology: &'a Topology,
    /// Dropped before the cluster, or it would report the loss of its daemon.
    follower: Option<EventFollower>,
    cluster: Cluster,
    service: WebService,
    frozen: BTreeSet<usize>,
    /// The cuts around each partitioned node.
    partitions: BTreeMap<usize, Vec<Fault>>,
}

/// `hamesh events --follow` on one node, which prints to the demo's standard output.
struct EventFollower {
    node: usize,
    process: Child,
}

impl Drop for EventFollower {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).ok();
    }
}

impl Session<'_> {
    fn read_commands(&mut self) -> Result<()> {
        for line in io::stdin().lines() {
            let line = match line {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    println!("error: the input is not UTF-8");
                    continue;
                }
                line => line.context("reading standard input")?,
            };
            if line.trim().is_empty() {
                continue;
            }
            match Command::try_parse_from(line.split_whitespace()) {
                Ok(Command::Quit) => break,
                Ok(command) => {
                    if let Err(error) = self.execute(command) {
                        println!("error: {error:#}");
                    }
                    self.follow_events(None)?;
                }
                // This includes the output of `help`.
                Err(error) => print!("{error}"),
            }
        }
        Ok(())
    }

    fn execute(&mut self, command: Command) -> Result<()> {
        match command {
            Command::Kill { node } => {
                let node = self.running_node(&node)?;
                self.announce_fault(node, "is killed (kill -9)")?;
                self.frozen.remove(&node);
                self.cluster.kill(node)
            }
            Command::Stop { host } => self.stop(&host),
            Command::Start { host } => self.start(&host),
            Command::Freeze { node } => {
                let node = self.responsive_node(&node)?;
                self.announce_fault(node, "is frozen (SIGSTOP)")?;
                self.frozen.insert(node);
                self.cluster.freeze(node)
            }
            Command::Thaw { node: name } => {
                let node = self.node(&name)?;
                ensure!(self.frozen.remove(&node), "{name} is not frozen");
                self.console.print(&format!("{name} continues (SIGCONT)"));
                self.cluster.thaw(node)
            }
            Command::Partition { node, network } => self.partition(&node, network),
            Command::Heal { node: name } => {
                self.partitions
                    .remove(&self.node(&name)?)
                    .with_context(|| format!("{name} is not partitioned"))?;
                self.console.print(&format!("{name} is connected again"));
                Ok(())
            }
            Command::Status { node } => self.query(node, &["status"]),
            Command::Events { node } => self.query(node, &["events"]),
            Command::Explain { node } => self.query(node, &["explain", GROUP]),
            Command::Servers { node } => self.query(node, &["service", "show", SERVICE]),
            Command::Requests => self
                .service
                .send_requests(self.topology)
                .map(|line| self.console.print(&line)),
            Command::Quit => Ok(()),
        }
    }

    fn stop(&mut self, name: &str) -> Result<()> {
        if let Some(server) = self
            .service
            .servers
            .iter_mut()
            .find(|server| server.name() == name)
        {
            server.stop()?;
            self.console
                .print(&format!("{name} ({}) is stopped", server.address));
            return Ok(());
        }
        let node = self.responsive_node(name)?;
        self.announce_fault(node, "is stopped (SIGTERM)")?;
        self.cluster.stop(node)
    }

    fn start(&mut self, name: &str) -> Result<()> {
        if let Some(server) = self
            .service
            .servers
            .iter_mut()
            .find(|server| server.name() == name)
        {
            server.start()?;
            self.console
                .print(&format!("{name} ({}) is started", server.address));
            return Ok(());
        }
        let node = self.node(name)?;
        ensure!(!self.cluster.is_running(node), "{name} is already running");
        self.console.print(&format!("{name} is started"));
        self.cluster.start(node, &[])?;
        self.cluster
            .wait(node, "the admin socket", |_| true)
            .map(drop)
    }

    fn partition(&mut self, name: &str, network: Option<Network>) -> Result<()> {
        let (node, topology) = (self.node(name)?, self.topology);
        ensure!(
            !self.partitions.contains_key(&node),
            "{name} is already partitioned; type `heal {name}` first"
        );
        let director = topology.directors.get(node);
        ensure!(
            director.is_some() || network != Some(Network::Lan),
            "{name} is only on the mesh network"
        );
        let lost = match network {
            Some(Network::Lan) => "the LAN",
            None if director.is_some() => "the LAN and the mesh network",
            Some(Network::Mesh) | None => "the mesh network",
        };
        self.announce_fault(node, &format!("loses {lost}"))?;
        let mut cuts = Vec::new();
        if network != Some(Network::Lan) {
            cuts.push(topology.mesh.cut(
                &[topology.mesh_port(node)],
                &topology.mesh_ports(),
                FrameFilter::Any,
            ));
        }
        if let Some(director) = director.filter(|_| network != Some(Network::Mesh)) {
            let mut others = topology.lan_ports_except(node, &[]);
            others.extend(self.service.lan_ports());
            cuts.push(topology.lan.cut(&[director.lan], &others, FrameFilter::Any));
        }
        self.partitions.insert(node, cuts);
        Ok(())
    }

    /// Runs a hamesh command on the named node, or by default on the node whose events are shown.
    fn query(&self, node: Option<String>, words: &[&str]) -> Result<()> {
        let node = match (node, &self.follower) {
            (Some(name), _) => self.responsive_node(&name)?,
            (None, Some(follower)) => follower.node,
            (None, None) => bail!("every node is stopped or frozen; use `start` or `thaw` first"),
        };
        println!("{}$ hamesh {}", self.cluster.name(node), words.join(" "));
        // The command reports its own errors.
        self.cluster
            .client_command(node, words)
            .status()
            .context("starting hamesh")
            .map(drop)
    }

    /// Prints a fault that is about to be injected. The events that it causes must come from
    /// another node.
    fn announce_fault(&mut self, node: usize, fault: &str) -> Result<()> {
        self.follow_events(Some(node))?;
        self.console
            .print(&format!("{} {fault}", self.cluster.name(node)));
        Ok(())
    }

    /// Shows the events of a responsive node other than `excluded`, if possible of a node that is
    /// not partitioned.
    fn follow_events(&mut self, excluded: Option<usize>) -> Result<()> {
        let current = self.follower.as_ref().map(|follower| follower.node);
        let candidates = QUERY_ORDER.into_iter().filter(|node| {
            Some(*node) != excluded && self.cluster.is_running(*node) && !self.frozen.contains(node)
        });
        // The witness has no services to show.
        let best = candidates.min_by_key(|node| {
            (
                self.partitions.contains_key(node),
                *node == WITNESS,
                Some(*node) != current,
            )
        });
        if best != current {
            self.follower = None;
            if let Some(node) = best {
                let now = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
                let mut command = self
                    .cluster
                    .client_command(node, &["events", "--follow", "--since", &now]);
                self.follower = Some(EventFollower {
                    node,
                    process: command.spawn().context("starting hamesh")?,
                });
            }
        }
        Ok(())
    }

    fn node(&self, name: &str) -> Result<usize> {
        self.cluster
            .index_of(name)
            .with_context(|| format!("{name} is not a node; `help` lists the names"))
    }

    fn running_node(&self, name: &str) -> Result<usize> {
        let node = self.node(name)?;
        ensure!(
            self.cluster.is_running(node),
            "{name} is not running; type `start {name}` first"
        );
        Ok(node)
    }

    fn responsive_node(&self, name: &str) -> Result<usize> {
        let node = self.running_node(name)?;
        ensure!(
            !self.frozen.contains(&node),
            "{name} is frozen; type `thaw {name}` first"
        );
        Ok(node)
    }
}
