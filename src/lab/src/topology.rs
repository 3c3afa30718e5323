//! The standard test network: a LAN (10.77.0.0/24 and fd77::/64) and a mesh network (10.78.0.0/24).

use super::client::{Client, EchoServer};
use super::host::Host;
use super::observer::{Observer, PROBE_INTERVAL, observer};
use super::switch::{Port, Switch};
use super::wait::wait_for;
use super::{LAN_NIC, MESH_NIC, PREFIX, PREFIX6, SECOND_NIC, VIP};
use anyhow::{Context, Result, bail, ensure};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// The time between two requests of a client. Short overlaps are detected by the observer, which
/// may probe faster.
const CLIENT_INTERVAL: Duration = Duration::from_millis(10);

/// Ownership that has not changed for this long is stable.
const STABLE_WINDOW: Duration = Duration::from_millis(500);

/// The VRRP priorities of lb1, lb2 and lb3.
pub const PRIORITIES: [u8; 3] = [200, 150, 100];

/// A host that can hold the VIP. It runs an echo server.
#[derive(Debug)]
pub struct Director {
    /// The machine.
    pub host: Host,
    /// Its port in the LAN's switch.
    pub lan: Port,
    /// The port of its second NIC in the LAN's switch, unplugged at first.
    pub second_lan: Port,
    /// Its port in the mesh network's switch.
    pub mesh: Port,
    /// VRRP priority.
    pub priority: u8,
    /// `None` while a test has stopped it.
    pub echo_server: Option<EchoServer>,
}

/// Three directors on both networks, two clients and a VRRP peer on the LAN, and a witness on the
/// mesh network.
#[derive(Debug)]
pub struct Topology {
    /// The parent of the hosts' directories.
    pub dir: PathBuf,
    /// The LAN's switch.
    pub lan: Switch,
    /// The mesh network's switch.
    pub mesh: Switch,
    /// lb1 to lb3.
    pub directors: Vec<Director>,
    /// The machine of the witness.
    pub witness: Host,
    /// Its port in the mesh network's switch.
    pub witness_mesh: Port,
    /// The machine for another VRRP implementation, such as keepalived or FRR.
    pub peer: Host,
    /// Its port in the LAN's switch.
    pub peer_lan: Port,
    /// Two machines that use the VIP, with their ports in the LAN's switch. A LAN partition puts
    /// one on each side.
    pub clients: Vec<(Client, Port)>,
    vip: IpAddr,
    /// Records which hosts answer for the VIP.
    pub observer: Observer,
    #[expect(dead_code, reason = "held for its drop")]
    peer_echo_server: EchoServer,
}

// Host numbers: the last byte of a host's IP and MAC addresses.
const FIRST_DIRECTOR: u8 = 11;
const WITNESS: u8 = 14;
const PEER: u8 = 15;
const FIRST_CLIENT: u8 = 31;
const SECOND_NIC_OFFSET: u8 = 100;

fn lan_ipv4(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

fn lan_ipv6(number: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, number.into())
}

/// The LAN addresses of the VRRP routers.
#[derive(Clone, Copy, Debug)]
pub struct RouterAddresses {
    /// The address of [`Topology::peer`].
    pub peer: IpAddr,
    /// The addresses of lb1, lb2 and lb3.
    pub directors: [IpAddr; 3],
}

/// Returns the routers' IPv4 or IPv6 addresses.
#[must_use]
pub fn router_addresses(ipv6: bool) -> RouterAddresses {
    let address = |number| {
        if ipv6 {
            IpAddr::V6(lan_ipv6(number))
        } else {
            IpAddr::V4(lan_ipv4(number))
        }
    };
    RouterAddresses {
        peer: address(PEER),
        directors: [0, 1, 2].map(|index| address(FIRST_DIRECTOR + index)),
    }
}

fn mesh_ipv4(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, 0, number)
}

impl Topology {
    /// Creates the network, with the hosts' files below `dir`. `seed` determines which frames
    /// random faults affect.
    ///
    /// # Errors
    /// A namespace, interface or socket cannot be created.
    pub fn new(dir: &Path, seed: u64) -> Result<Self> {
        Self::with_vip(dir, seed, IpAddr::V4(VIP), PROBE_INTERVAL)
    }

    /// Like [`Topology::new`], with another VIP and probe interval. Longer intervals save much CPU
    /// time.
    ///
    /// # Errors
    /// As [`Topology::new`].
    pub fn with_vip(dir: &Path, seed: u64, vip: IpAddr, probe_interval: Duration) -> Result<Self> {
        let (observer, tap) = observer(vip, probe_interval);
        let lan = Switch::new("lan", seed, Some(tap)).context("creating the LAN")?;
        let mesh =
            Switch::new("mesh", seed.wrapping_add(1), None).context("creating the mesh network")?;
        let join_lan = |host: &Host, number: u8| -> Result<Port> {
            let port = lan.attach(host, LAN_NIC, [2, 0, 10, 77, 0, number])?;
            host.add_address(LAN_NIC, lan_ipv4(number), PREFIX)?;
            if vip.is_ipv6() {
                host.add_address(LAN_NIC, lan_ipv6(number), PREFIX6)?;
            }
            Ok(port)
        };
        let join_mesh = |host: &Host, number: u8| -> Result<Port> {
            let port = mesh.attach(host, MESH_NIC, [2, 0, 10, 78, 0, number])?;
            host.add_address(MESH_NIC, mesh_ipv4(number), PREFIX)?;
            Ok(port)
        };
        let mut directors = Vec::new();
        for (number, priority) in (FIRST_DIRECTOR..).zip(PRIORITIES) {
            let host = Host::new(&format!("lb{}", number - FIRST_DIRECTOR + 1), dir)?;
            let port = join_lan(&host, number)?;
            let second_lan = lan.attach(&host, SECOND_NIC, [2, 0, 10, 77, 1, number])?;
            // A /32 avoids a second route to the LAN, which would make the outgoing interface
            // ambiguous.
            host.add_address(SECOND_NIC, lan_ipv4(number + SECOND_NIC_OFFSET), 32)?;
            lan.set_plugged(second_lan, false);
            let mesh = join_mesh(&host, number)?;
            let echo_server = Some(EchoServer::start(&host, vip)?);
            directors.push(Director {
                host,
                lan: port,
                second_lan,
                mesh,
                priority,
                echo_server,
            });
        }
        let witness = Host::new("witness", dir)?;
        let witness_mesh = join_mesh(&witness, WITNESS)?;
        let peer = Host::new("legacy", dir)?;
        let peer_lan = join_lan(&peer, PEER)?;
        let peer_echo_server = EchoServer::start(&peer, vip)?;
        let mut clients = Vec::new();
        for number in FIRST_CLIENT..FIRST_CLIENT + 2 {
            let host = Host::new(&format!("client{}", number - FIRST_CLIENT + 1), dir)?;
            let port = join_lan(&host, number)?;
            clients.push((Client::start(&host, vip, CLIENT_INTERVAL)?, port));
        }
        Ok(Self {
            dir: dir.to_owned(),
            lan,
            mesh,
            directors,
            witness,
            witness_mesh,
            peer,
            peer_lan,
            clients,
            vip,
            observer,
            peer_echo_server,
        })
    }

    /// The address that the observer and the clients use.
    #[must_use]
    pub fn vip(&self) -> IpAddr {
        self.vip
    }

    /// The members' ports on the mesh network.
    #[must_use]
    pub fn mesh_ports(&self) -> Vec<Port> {
        (0..=self.directors.len())
            .map(|node| self.mesh_port(node))
            .collect()
    }

    /// The mesh address of a node: 0 to 2 are the directors, and 3 is the witness.
    #[must_use]
    pub fn mesh_address(&self, node: usize) -> Ipv4Addr {
        let number = u8::try_from(node).map_or(WITNESS, |node| FIRST_DIRECTOR + node);
        mesh_ipv4(if node < self.directors.len() {
            number
        } else {
            WITNESS
        })
    }

    /// The index of the director with this name.
    #[must_use]
    pub fn director_index(&self, name: &str) -> Option<usize> {
        self.directors
            .iter()
            .position(|director| director.host.name() == name)
    }

    /// All LAN ports except those of `director` and those in `excluded`.
    #[must_use]
    pub fn lan_ports_except(&self, director: usize, excluded: &[Port]) -> Vec<Port> {
        let others = self
            .directors
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != director);
        let others = others.flat_map(|(_, other)| [other.lan, other.second_lan]);
        let all = others
            .chain([self.peer_lan])
            .chain(self.clients.iter().map(|(_, port)| *port));
        all.filter(|port| !excluded.contains(port)).collect()
    }

    /// All mesh ports except that of `node`.
    #[must_use]
    pub fn mesh_ports_except(&self, node: usize) -> Vec<Port> {
        let all = (0..=self.directors.len()).filter(|other| *other != node);
        all.map(|other| self.mesh_port(other)).collect()
    }

    /// The mesh port of a node, indexed as in [`Topology::mesh_address`].
    #[must_use]
    pub fn mesh_port(&self, node: usize) -> Port {
        self.directors
            .get(node)
            .map_or(self.witness_mesh, |director| director.mesh)
    }

    /// The longest scheduling delay of the observer and the clients in `[from, to]`.
    #[must_use]
    pub fn lateness(&self, from: Instant, to: Instant) -> Duration {
        let clients = self
            .clients
            .iter()
            .map(|(client, _)| client.lateness(from, to));
        let delays = clients.chain([self.observer.lateness(from, to)]);
        delays.max().unwrap_or_default()
    }

    /// Waits until the host `name` is the only, stable owner of the VIP and both clients receive
    /// its replies.
    ///
    /// # Errors
    /// That does not happen within [`super::wait::TIMEOUT`].
    pub fn wait_owner(&self, name: &str) -> Result<()> {
        wait_for(&format!("{name} to own the VIP"), || {
            let owner = self.wait_stable_service(STABLE_WINDOW, Duration::ZERO)?;
            ensure!(owner == name, "the owner is {owner}");
            Ok(())
        })
    }

    /// Waits until one host has been the only owner of the VIP for `window` and serves both
    /// clients. Returns its name.
    ///
    /// # Errors
    /// That does not happen within `timeout`.
    pub fn wait_stable_service(&self, window: Duration, timeout: Duration) -> Result<String> {
        let is_served = |client: &Client| {
            let (at, server) = client.last_reply();
            at.elapsed() < Duration::from_millis(50) && self.observer.owners().contains(&server)
        };
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(owner) = self.observer.stable_owner(window)
                && self.clients.iter().all(|(client, _)| is_served(client))
            {
                return Ok(owner);
            }
            if Instant::now() >= deadline {
                bail!(
                    "no single owner of {} for {window:?} within {timeout:?}; answering now: [{}]",
                    self.vip,
                    self.observer.owners().join(", ")
                );
            }
            thread::sleep(Duration::from_millis(5));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameFilter;
    use crate::wait::wait_until;

    /// A network in which lb1 has the VIP as a static address.
    fn network() -> (tempfile::TempDir, Topology) {
        let dir = tempfile::tempdir().unwrap();
        let topology = Topology::new(dir.path(), 7).unwrap();
        topology.directors[0]
            .host
            .add_address(LAN_NIC, VIP, 32)
            .unwrap();
        topology.wait_owner("lb1").unwrap();
        (dir, topology)
    }

    fn replies(topology: &Topology, client: usize) -> u64 {
        topology.clients[client].0.reply_counts().values().sum()
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn observer_detects_two_owners_across_a_partition() {
        let start = Instant::now();
        let (_dir, topology) = network();
        let overlap = |from| topology.observer.overlap(from, Instant::now(), |_| true);
        assert_eq!(overlap(start), Duration::ZERO);
        let _cut = topology.lan.cut(
            &[topology.directors[0].lan],
            &topology.lan_ports_except(0, &[]),
            FrameFilter::Any,
        );
        topology.directors[1]
            .host
            .add_address(LAN_NIC, VIP, 32)
            .unwrap();
        wait_until("an overlap", || overlap(start) > Duration::from_millis(200)).unwrap();
        topology.directors[0]
            .host
            .remove_address(LAN_NIC, VIP)
            .unwrap();
        let removed = Instant::now();
        wait_until("one owner", || topology.observer.owners() == ["lb2"]).unwrap();
        assert_eq!(overlap(removed), Duration::ZERO);
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn one_way_cut_affects_only_the_client_behind_it() {
        let (_dir, topology) = network();
        let cut = topology.lan.cut_one_way(
            &[topology.directors[0].lan],
            &[topology.clients[1].1],
            FrameFilter::Any,
        );
        let (start, before) = (Instant::now(), replies(&topology, 0));
        wait_until("lost replies", || {
            cut.affected_frames() > 200 && replies(&topology, 0) > before + 200
        })
        .unwrap();
        assert!(
            topology.clients[1]
                .0
                .unanswered(start, Instant::now())
                .len()
                > 100
        );
        drop(cut);
        topology.wait_owner("lb1").unwrap();
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn lossy_link_drops_the_configured_share() {
        let (_dir, topology) = network();
        let _loss = topology
            .lan
            .lossy(&[topology.directors[0].lan, topology.clients[0].1], 300);
        let (start, before) = (Instant::now(), replies(&topology, 0));
        wait_until("400 replies", || replies(&topology, 0) > before + 400).unwrap();
        let answered = usize::try_from(replies(&topology, 0) - before).unwrap();
        let lost = topology.clients[0]
            .0
            .unanswered(start, Instant::now())
            .len();
        // Request and reply each survive with 70 %, which gives 49 % with a standard deviation of
        // under 2 %.
        assert!(
            (39..59).contains(&(answered * 100 / (answered + lost))),
            "{answered} answered, {lost} lost"
        );
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn second_interface_answers_for_its_host_only_when_plugged() {
        let (_dir, topology) = network();
        topology.lan.set_plugged(topology.directors[0].lan, false);
        wait_until("no owner", || topology.observer.owners().is_empty()).unwrap();
        topology
            .lan
            .set_plugged(topology.directors[0].second_lan, true);
        wait_until("lb1 to answer", || topology.observer.owners() == ["lb1"]).unwrap();
    }
}
