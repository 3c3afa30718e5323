//! A hamesh cluster in the racks, the traffic to its VIPs, and the events that the tests and the
//! benchmark share.

use super::network::Network;
use super::probe::Probe;
use super::recipe::{ANYCAST_VIPS, ROUTED_VIPS, Recipe, RoutingDaemon};
use crate::client::EchoServer;
use crate::cluster::Cluster;
use crate::host::Host;
use anyhow::{Result, ensure};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// The probability that ECMP sends none of this many flows to one of three directors is 2 in 100
/// million.
const CLIENT_FLOWS: usize = 47;
/// The time between two requests, and thus the resolution of outages and overlaps.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The directors of an anycast VIP may overlap, so their neighbours can save CPU time.
const ANYCAST_NEIGHBOUR_INTERVAL: Duration = Duration::from_millis(25);

const LB1: usize = 0;
const LB2: usize = 1;

/// A fault or a planned change. Each affects lb1, which has the highest priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Event {
    /// The machine disappears without a loss of carrier, so that only BFD detects it.
    Crash,
    /// SIGKILL to all hamesh processes. The routing daemon continues.
    Kill,
    /// SIGSTOP to all hamesh processes. The routing daemon continues.
    Freeze,
    /// The rack's uplink drops all packets.
    RackPartition,
    /// The rack's uplink drops only hamesh's packets, so that lb1 loses the quorum and keeps its
    /// BGP path.
    MeshPartition,
    /// SIGKILL to FRR or BIRD. hamesh continues.
    RoutingFailure,
    /// `hamesh node drain`.
    Drain,
    /// `hamesh vip move` of the routed VIP to lb2.
    Move,
    /// SIGTERM to hamesh.
    Stop,
    /// SIGUSR2 to hamesh.
    RestartInPlace,
}

impl Event {
    /// The director that serves the routed VIP after the event, and the directors that serve the
    /// anycast VIP.
    #[must_use]
    pub fn expected_servers(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::RestartInPlace => ("lb1", &Site::DIRECTORS),
            Self::Move => ("lb2", &Site::DIRECTORS),
            Self::Crash
            | Self::Kill
            | Self::Freeze
            | Self::RackPartition
            | Self::MeshPartition
            | Self::RoutingFailure
            | Self::Drain
            | Self::Stop => ("lb2", &["lb2", "lb3"]),
        }
    }
}

/// One address and the requests to it.
#[derive(Debug)]
pub struct Vip {
    /// The destination of the requests.
    pub address: IpAddr,
    /// The requests of the client, which follow the routes.
    pub client: Probe,
    /// The requests of each rack's neighbour, which reach only the director in that rack.
    pub neighbours: Vec<Probe>,
}

impl Vip {
    fn start(network: &Network, address: IpAddr) -> Result<Self> {
        let interval = if ANYCAST_VIPS.contains(&address) {
            ANYCAST_NEIGHBOUR_INTERVAL
        } else {
            PROBE_INTERVAL
        };
        let neighbours = network
            .racks
            .iter()
            .map(|rack| Probe::start(&rack.neighbour, address, 1, interval));
        let neighbours = neighbours.collect::<Result<_>>()?;
        Ok(Self {
            address,
            client: Probe::start(
                &network.fabric.client,
                address,
                CLIENT_FLOWS,
                PROBE_INTERVAL,
            )?,
            neighbours,
        })
    }

    /// The total time for which two directors both served the address.
    #[must_use]
    pub fn overlap(&self) -> Duration {
        // The periods of one director are disjoint, so any intersection involves two directors.
        let periods: Vec<_> = self
            .neighbours
            .iter()
            .flat_map(Probe::served_periods)
            .collect();
        let pairs = periods
            .iter()
            .enumerate()
            .flat_map(|(index, a)| periods[..index].iter().map(move |b| (a, b)));
        pairs
            .map(|(a, b)| {
                a.end
                    .min(b.end)
                    .saturating_duration_since(a.start.max(b.start))
            })
            .sum()
    }
}

/// Three directors that run the recipe's `cluster.toml`, each with a UDP echo server.
#[derive(Debug)]
pub struct Site {
    /// The IPv4 and the IPv6 address of the routed VIP group.
    pub routed: Vec<Vip>,
    /// The IPv4 and the IPv6 address of the anycast VIP group.
    pub anycast: Vec<Vip>,
    /// lb1 to lb3. There is no witness.
    pub cluster: Cluster,
    /// The hosts and routers.
    pub network: Network,
    #[expect(dead_code, reason = "held for its drop")]
    servers: Vec<EchoServer>,
}

impl Site {
    /// The names of the directors, in order of decreasing priority.
    pub const DIRECTORS: [&str; 3] = ["lb1", "lb2", "lb3"];

    /// Starts routing and traffic, and configures hamesh with the lease profile `profile` without
    /// starting it.
    ///
    /// # Errors
    /// As [`Network::new`], or a file or socket cannot be created.
    pub fn new(
        dir: &Path,
        recipe: &Recipe,
        daemon: RoutingDaemon,
        program: &Path,
        profile: &str,
    ) -> Result<Self> {
        let network = Network::new(dir, recipe, daemon)?;
        let lease = format!("\n[lease]\nprofile = \"{profile}\"\ndamping = \"0s\"\n");
        let hosts: Vec<(Host, _)> = network
            .racks
            .iter()
            .map(|rack| (rack.director.clone(), rack.director_address()))
            .collect();
        let cluster = Cluster::configure_hosts(
            &hosts,
            program,
            &(recipe.install_cluster_toml(dir)? + &lease),
        )?;
        // A server listens on all addresses of a family, which includes the anycast VIP.
        let servers = hosts
            .iter()
            .flat_map(|(host, _)| ROUTED_VIPS.map(|vip| EchoServer::start(host, vip)));
        let servers = servers.collect::<Result<_>>()?;
        let start = |vips: [IpAddr; 2]| {
            vips.into_iter()
                .map(|vip| Vip::start(&network, vip))
                .collect::<Result<_>>()
        };
        Ok(Self {
            routed: start(ROUTED_VIPS)?,
            anycast: start(ANYCAST_VIPS)?,
            cluster,
            network,
            servers,
        })
    }

    /// Forms the cluster, and waits until lb1 serves the routed VIP and all directors serve the
    /// anycast VIP.
    ///
    /// # Errors
    /// As [`Cluster::form`] and [`Site::wait_served_by`].
    pub fn form_cluster(&mut self) -> Result<()> {
        self.cluster.init_and_join(&mut |_| {})?;
        self.wait_served_by("lb1", &Self::DIRECTORS)
    }

    /// Waits until the client reaches exactly these directors in both families, and loses no
    /// requests.
    ///
    /// # Errors
    /// That does not happen within [`crate::wait::TIMEOUT`].
    pub fn wait_served_by(&self, routed: &str, anycast: &[&str]) -> Result<()> {
        let since = Instant::now();
        self.routed
            .iter()
            .try_for_each(|vip| vip.client.wait_served_by(&[routed], since))?;
        self.anycast
            .iter()
            .try_for_each(|vip| vip.client.wait_served_by(anycast, since))
    }

    /// Causes the event, and waits until the client reaches its [expected
    /// servers](Event::expected_servers).
    ///
    /// # Errors
    /// A command fails, or as [`Site::wait_served_by`].
    pub fn inject(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Crash => {
                self.network.set_director_connected(LB1, false)?;
                self.cluster.kill(LB1)?;
                self.network.kill_routing_daemon(LB1);
            }
            Event::Kill => self.cluster.kill(LB1)?,
            Event::Freeze => self.cluster.freeze(LB1)?,
            Event::RackPartition => self.network.fabric.cut_uplink(LB1)?,
            Event::MeshPartition => self.network.fabric.cut_mesh(LB1)?,
            Event::RoutingFailure => self.network.kill_routing_daemon(LB1),
            Event::Drain => self.command(&["node", "drain", "lb1"])?,
            Event::Move => self.command(&["vip", "move", "db", "--to", "lb2"])?,
            Event::Stop => self.cluster.stop(LB1)?,
            Event::RestartInPlace => self.cluster.restart(LB1).map(drop)?,
        }
        let (routed, anycast) = event.expected_servers();
        self.wait_served_by(routed, anycast)
    }

    /// Reverts the event, and waits until the site is as after [`Site::form_cluster`].
    ///
    /// # Errors
    /// A command fails, or the site does not recover within [`crate::wait::TIMEOUT`].
    pub fn revert(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Crash => {
                self.network.set_director_connected(LB1, true)?;
                self.network.start_routing_daemon(LB1)?;
                self.cluster.start(LB1, &[])?;
            }
            Event::Kill | Event::Stop => self.cluster.start(LB1, &[])?,
            Event::Freeze => self.cluster.thaw(LB1)?,
            Event::RackPartition | Event::MeshPartition => self.network.fabric.heal()?,
            Event::RoutingFailure => self.network.start_routing_daemon(LB1)?,
            Event::Drain => self.command(&["node", "undrain", "lb1"])?,
            Event::Move => self.command(&["vip", "unpin", "db"])?,
            Event::RestartInPlace => {}
        }
        self.network.wait_converged()?;
        self.cluster.wait_all_connected()?;
        self.wait_served_by("lb1", &Self::DIRECTORS)
    }

    /// Checks that no two directors have ever served an address of the routed VIP at the same time.
    ///
    /// # Errors
    /// The address and the duration of the overlap.
    pub fn ensure_exclusive(&self) -> Result<()> {
        self.routed.iter().try_for_each(|vip| {
            let overlap = vip.overlap();
            ensure!(
                overlap.is_zero(),
                "two directors served {} for {overlap:?}",
                vip.address
            );
            Ok(())
        })
    }

    fn command(&self, words: &[&str]) -> Result<()> {
        self.cluster.command(LB2, words).map(drop)
    }
}
