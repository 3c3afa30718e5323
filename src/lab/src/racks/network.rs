//! One director and its routing daemon in each of the three racks.

use super::fabric::{Fabric, ROUTER_ID};
use super::recipe::{Recipe, RoutingDaemon};
use crate::host::{Host, Process};
use crate::wait::wait_for;
use anyhow::Result;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

/// The host parts of the addresses in each rack.
const DIRECTOR_ID: u8 = 11;
const NEIGHBOUR_ID: u8 = 21;

/// A rack router and the two hosts on its bridge.
#[derive(Debug)]
pub struct Rack {
    /// The machine for hamesh.
    pub director: Host,
    /// A host whose default gateway is the director.
    pub neighbour: Host,
    /// The gateway of the rack's subnet.
    pub router: Host,
    /// 1 to 3.
    number: u8,
    director_daemons: Vec<Process>,
}

/// The racks, the spine and the client, without hamesh. Methods identify a rack by its index, 0 to 2.
#[derive(Debug)]
pub struct Network {
    /// The racks of lb1, lb2 and lb3.
    pub racks: Vec<Rack>,
    /// The routers and the client.
    pub fabric: Fabric,
    recipe: Recipe,
    daemon: RoutingDaemon,
}

impl Network {
    /// Creates the network with the hosts' files below `dir`, and waits until routing has
    /// converged.
    ///
    /// # Errors
    /// A host, link or daemon cannot be created, or a BGP or BFD session does not come up.
    pub fn new(dir: &Path, recipe: &Recipe, daemon: RoutingDaemon) -> Result<Self> {
        let fabric = Fabric::new(dir, recipe)?;
        let racks = (1..=3)
            .map(|number| Rack::new(dir, recipe, &fabric, number))
            .collect::<Result<_>>()?;
        let mut network = Self {
            racks,
            fabric,
            recipe: recipe.clone(),
            daemon,
        };
        (0..network.racks.len()).try_for_each(|rack| network.start_routing_daemon(rack))?;
        network.wait_converged()?;
        Ok(network)
    }

    /// Waits until all BGP and BFD sessions are up, and each rack has routes to the client and the
    /// other racks.
    ///
    /// # Errors
    /// That does not happen within [`crate::wait::TIMEOUT`].
    pub fn wait_converged(&self) -> Result<()> {
        for (index, rack) in self.racks.iter().enumerate() {
            self.fabric.wait_converged(index, 1, 1)?;
            wait_for("the director's sessions", || {
                self.recipe.check_sessions(&rack.director)
            })?;
        }
        Ok(())
    }

    /// Starts FRR or BIRD on a director.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start_routing_daemon(&mut self, rack: usize) -> Result<()> {
        let rack = &mut self.racks[rack];
        rack.director_daemons =
            self.recipe
                .start_director(&rack.director, rack.number, self.daemon)?;
        Ok(())
    }

    /// Kills FRR or BIRD on a director with SIGKILL.
    pub fn kill_routing_daemon(&mut self, rack: usize) {
        // bgpd is last in the list, and must not have time to react to the loss of the others.
        self.racks[rack]
            .director_daemons
            .drain(..)
            .rev()
            .for_each(drop);
    }

    /// Connects a director to its rack's bridge, or disconnects it. No interface loses its carrier.
    ///
    /// # Errors
    /// The bridge cannot be changed.
    pub fn set_director_connected(&self, rack: usize, connected: bool) -> Result<()> {
        let Rack {
            router, director, ..
        } = &self.racks[rack];
        let master = if connected { "master lan" } else { "nomaster" };
        router
            .bash(&format!("ip link set dev {} {master}", director.name()))
            .map(drop)
    }

    /// Whether a rack's router forwards `vip` to the director in that rack.
    ///
    /// # Errors
    /// The routes cannot be listed.
    pub fn is_announced(&self, rack: usize, vip: IpAddr) -> Result<bool> {
        let family = if vip.is_ipv6() { "-6" } else { "-4" };
        Ok(self.racks[rack]
            .router
            .bash(&format!("ip {family} route show {vip}"))?
            .contains("dev lan"))
    }
}

impl Rack {
    fn new(dir: &Path, recipe: &Recipe, fabric: &Fabric, number: u8) -> Result<Self> {
        let index = usize::from(number) - 1;
        let director = Host::new(&format!("lb{number}"), dir)?;
        let neighbour = Host::new(&format!("neighbour{number}"), dir)?;
        recipe.apply_sysctls(&director, "60-director.conf")?;
        fabric.attach(index, &director, "eth0", DIRECTOR_ID, ROUTER_ID)?;
        fabric.attach(index, &neighbour, "eth0", NEIGHBOUR_ID, DIRECTOR_ID)?;

        // A new namespace inherits IPv4 forwarding. A director must not pass its neighbour's
        // requests to another rack.
        director.bash("sysctl net.ipv4.ip_forward=0")?;
        Ok(Self {
            director,
            neighbour,
            router: fabric.routers[index].clone(),
            number,
            director_daemons: Vec::new(),
        })
    }

    /// The director's own IPv4 address.
    #[must_use]
    pub fn director_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, self.number, DIRECTOR_ID)
    }
}
