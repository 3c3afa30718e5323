//! The stage: who stands on the LAN 10.77.0.0/24, which is fd77::/64 too, and on the mesh network 10.78.0.0/24.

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

/// The time between two requests of a client. Short overlaps are detected by the observer, which may probe faster.
const CLIENT_INTERVAL: Duration = Duration::from_millis(10);

/// Ownership that has not changed for this long is stable.
const STABLE_WINDOW: Duration = Duration::from_millis(500);

/// The directors' VRRP priorities, of lb1 and on.
pub const PRIORITIES: [u8; 3] = [200, 150, 100];

/// A machine that can hold the VIP, with a service behind it.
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
    #[expect(dead_code, reason = "held for its drop")]
    service: EchoServer,
}

/// A LAN with three directors, two clients, an observer and a place for a legacy peer; a mesh network with a witness.
#[derive(Debug)]
pub struct Topology {
    /// Where every host keeps its files.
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
    /// The machine of a legacy peer.
    pub peer: Host,
    /// Its port in the LAN's switch.
    pub peer_lan: Port,
    /// Two machines that use the VIP, with their ports in the LAN's switch. A LAN partition puts one on each side.
    pub clients: Vec<(Client, Port)>,
    /// The address it is about.
    vip: IpAddr,
    /// The judge.
    pub observer: Observer,
    #[expect(dead_code, reason = "held for its drop")]
    legacy_service: EchoServer,
}

/// The number of a machine: the last byte of its addresses and MACs.
const DIRECTORS: u8 = 11;
const WITNESS: u8 = 14;
const LEGACY: u8 = 15;
const CLIENTS: u8 = 31;
/// Added for a second NIC.
const SECOND: u8 = 100;

fn on_lan(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

fn on_lan6(number: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, number.into())
}

/// The routers' addresses on the LAN: the legacy peer's, and those of the directors.
#[must_use]
pub fn router_addresses(ipv6: bool) -> (IpAddr, [IpAddr; 3]) {
    let on = |number| if ipv6 { IpAddr::V6(on_lan6(number)) } else { IpAddr::V4(on_lan(number)) };
    (on(LEGACY), [DIRECTORS, DIRECTORS + 1, DIRECTORS + 2].map(on))
}

/// Where a machine with this number is on the mesh network.
fn on_mesh(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, 0, number)
}

impl Topology {
    /// Sets the stage below `dir`. `seed` decides what lossy cables lose.
    ///
    /// # Errors
    /// What the kernel refused.
    pub fn new(dir: &Path, seed: u64) -> Result<Self> {
        Self::with_vip(dir, seed, IpAddr::V4(VIP), PROBE_INTERVAL)
    }

    /// As [`Scene::set`], about another VIP, which is asked for every `tick`: it is half of what a laboratory costs.
    ///
    /// # Errors
    /// What the kernel refused.
    pub fn with_vip(dir: &Path, seed: u64, vip: IpAddr, tick: Duration) -> Result<Self> {
        let (observer, tap) = observer(vip, tick);
        let lan = Switch::new("lan", seed, Some(tap)).context("the LAN")?;
        let mesh = Switch::new("mesh", seed.wrapping_add(1), None).context("the mesh network")?;
        let join_lan = |host: &Host, number: u8| -> Result<Port> {
            let port = lan.attach(host, LAN_NIC, [2, 0, 10, 77, 0, number])?;
            host.add_address(LAN_NIC, on_lan(number), PREFIX)?;
            if vip.is_ipv6() {
                host.add_address(LAN_NIC, on_lan6(number), PREFIX6)?;
            }
            Ok(port)
        };
        let join_mesh = |host: &Host, number: u8| -> Result<Port> {
            let port = mesh.attach(host, MESH_NIC, [2, 0, 10, 78, 0, number])?;
            host.add_address(MESH_NIC, on_mesh(number), PREFIX)?;
            Ok(port)
        };
        let mut directors = Vec::new();
        for (number, priority) in (DIRECTORS..).zip(PRIORITIES) {
            let host = Host::new(&format!("lb{}", number - DIRECTORS + 1), dir)?;
            let port = join_lan(&host, number)?;
            let second = lan.attach(&host, SECOND_NIC, [2, 0, 10, 77, 1, number])?;
            // A /32 brings no second route to the LAN, which would make the way out ambiguous.
            host.add_address(SECOND_NIC, on_lan(number + SECOND), 32)?;
            lan.set_plugged(second, false);
            let mesh = join_mesh(&host, number)?;
            let service = EchoServer::start(&host, vip)?;
            directors.push(Director { host, lan: port, second_lan: second, mesh, priority, service });
        }
        let witness = Host::new("witness", dir)?;
        let witness_mesh = join_mesh(&witness, WITNESS)?;
        let legacy = Host::new("legacy", dir)?;
        let legacy_lan = join_lan(&legacy, LEGACY)?;
        let legacy_service = EchoServer::start(&legacy, vip)?;
        let mut clients = Vec::new();
        for number in CLIENTS..CLIENTS + 2 {
            let host = Host::new(&format!("client{}", number - CLIENTS + 1), dir)?;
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
            peer: legacy,
            peer_lan: legacy_lan,
            clients,
            vip,
            observer,
            legacy_service,
        })
    }

    /// The members' ports on the mesh network.
    #[must_use]
    pub fn mesh_ports(&self) -> Vec<Port> {
        (0..=self.directors.len()).map(|node| self.mesh_port(node)).collect()
    }

    /// Where the mesh endpoint of a director (0 and on) or of the witness (as many as there are directors) listens.
    #[must_use]
    pub fn mesh_address(&self, node: usize) -> Ipv4Addr {
        let number = u8::try_from(node).map_or(WITNESS, |node| DIRECTORS + node);
        on_mesh(if node < self.directors.len() { number } else { WITNESS })
    }

    /// The director with this name.
    #[must_use]
    pub fn director_index(&self, name: &str) -> Option<usize> {
        self.directors.iter().position(|director| director.host.name() == name)
    }

    /// Every port of the LAN but those of `director` and of `with`.
    #[must_use]
    pub fn lan_ports_except(&self, director: usize, with: &[Port]) -> Vec<Port> {
        let others = self.directors.iter().enumerate().filter(|(index, _)| *index != director);
        let others = others.flat_map(|(_, other)| [other.lan, other.second_lan]);
        let all = others.chain([self.peer_lan]).chain(self.clients.iter().map(|(_, port)| *port));
        all.filter(|port| !with.contains(port)).collect()
    }

    /// Every port of the mesh network but that of `node`, counted as in [`Scene::mesh_address`].
    #[must_use]
    pub fn mesh_ports_except(&self, node: usize) -> Vec<Port> {
        let all = (0..=self.directors.len()).filter(|other| *other != node);
        all.map(|other| self.mesh_port(other)).collect()
    }

    /// The port of a node in the mesh network's switch, counted as in [`Scene::mesh_address`].
    #[must_use]
    pub fn mesh_port(&self, node: usize) -> Port {
        self.directors.get(node).map_or(self.witness_mesh, |director| director.mesh)
    }

    /// The laboratory's own worst lateness in `[from, to]`; beyond [`super::observer::NOISE`] its figures are noisy.
    #[must_use]
    pub fn lateness(&self, from: Instant, to: Instant) -> Duration {
        let clients = self.clients.iter().map(|(client, _)| client.lateness(from, to));
        let own = clients.chain([self.observer.lateness(from, to)]);
        own.max().unwrap_or_default()
    }

    /// Waits until the host `name` is the only, stable owner of the VIP and both clients receive its replies.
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

    /// Waits until exactly one host has owned the VIP without a gap for `steady`, and both clients hear it: its name.
    ///
    /// # Errors
    /// That does not come about within `timeout`.
    pub fn wait_stable_service(&self, steady: Duration, timeout: Duration) -> Result<String> {
        let hears = |client: &Client| {
            let (at, by) = client.last_reply();
            at.elapsed() < Duration::from_millis(50) && self.observer.owners().contains(&by)
        };
        self.owned(steady, timeout, || self.clients.iter().all(|(client, _)| hears(client)))
    }

    /// The same on the wire, whatever the clients believe. FRR announces nothing when a cut ends, and keepalived too little after a
    /// flood: clients go on sending to the other one until their neighbour entries have aged.
    ///
    /// # Errors
    /// As [`Self::settled`].
    pub fn wait_stable_owner(&self, steady: Duration, timeout: Duration) -> Result<String> {
        self.owned(steady, timeout, || true)
    }

    fn owned(&self, steady: Duration, timeout: Duration, holds: impl Fn() -> bool) -> Result<String> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(owner) = self.observer.stable_owner(steady)
                && holds()
            {
                return Ok(owner);
            }
            if Instant::now() >= deadline {
                bail!(
                    "no single owner of {} for {steady:?} within {timeout:?}; answering now: [{}]",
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
        let scene = Topology::new(dir.path(), 7).unwrap();
        scene.directors[0].host.add_address(LAN_NIC, VIP, 32).unwrap();
        scene.wait_owner("lb1").unwrap();
        (dir, scene)
    }

    fn replies(scene: &Topology, client: usize) -> u64 {
        scene.clients[client].0.reply_counts().values().sum()
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn observer_detects_two_owners_across_a_partition() {
        let start = Instant::now();
        let (_dir, scene) = network();
        let overlap = |from| scene.observer.overlap(from, Instant::now(), |_| true);
        assert_eq!(overlap(start), Duration::ZERO);
        let _cut = scene.lan.cut(&[scene.directors[0].lan], &scene.lan_ports_except(0, &[]), FrameFilter::Any);
        scene.directors[1].host.add_address(LAN_NIC, VIP, 32).unwrap();
        wait_until("an overlap", || overlap(start) > Duration::from_millis(200)).unwrap();
        scene.directors[0].host.remove_address(LAN_NIC, VIP).unwrap();
        let removed = Instant::now();
        wait_until("one owner", || scene.observer.owners() == ["lb2"]).unwrap();
        assert_eq!(overlap(removed), Duration::ZERO);
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn one_way_cut_affects_only_the_client_behind_it() {
        let (_dir, scene) = network();
        let cut = scene.lan.cut_one_way(&[scene.directors[0].lan], &[scene.clients[1].1], FrameFilter::Any);
        let (start, before) = (Instant::now(), replies(&scene, 0));
        wait_until("lost replies", || cut.affected_frames() > 200 && replies(&scene, 0) > before + 200).unwrap();
        assert!(scene.clients[1].0.unanswered(start, Instant::now()).len() > 100);
        drop(cut);
        scene.wait_owner("lb1").unwrap();
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn lossy_link_drops_the_configured_share() {
        let (_dir, scene) = network();
        let _loss = scene.lan.lossy(&[scene.directors[0].lan, scene.clients[0].1], 300);
        let (start, before) = (Instant::now(), replies(&scene, 0));
        wait_until("400 replies", || replies(&scene, 0) > before + 400).unwrap();
        let answered = usize::try_from(replies(&scene, 0) - before).unwrap();
        let lost = scene.clients[0].0.unanswered(start, Instant::now()).len();
        // Request and reply each survive with 70 %, which gives 49 % with a standard deviation of under 2 %.
        assert!((39..59).contains(&(answered * 100 / (answered + lost))), "{answered} answered, {lost} lost");
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn second_interface_answers_for_its_host_only_when_plugged() {
        let (_dir, scene) = network();
        scene.lan.set_plugged(scene.directors[0].lan, false);
        wait_until("no owner", || scene.observer.owners().is_empty()).unwrap();
        scene.lan.set_plugged(scene.directors[0].second_lan, true);
        wait_until("lb1 to answer", || scene.observer.owners() == ["lb1"]).unwrap();
    }
}
