//! Network gaps and pauses that the default lease tolerates, with two directors.

use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, Testbed, network};
use crate::vrrp::V3;
use anyhow::{Context, Result, ensure};
use hamesh_lab::busy_connection::BusyConnection;
use hamesh_lab::cluster::{Cluster, WITNESS, cluster_toml};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::switch::{Fault, Port, Switch};
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{GROUP, LAN_NIC, PREFIX, VIP};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The default lease tolerates 0.5 s more, which is the margin for an overloaded machine.
const GAP: Duration = Duration::from_millis(1500);

const DIRECTOR_ADDRESSES: [Ipv4Addr; 2] =
    [Ipv4Addr::new(10, 77, 0, 11), Ipv4Addr::new(10, 77, 0, 12)];
const ARBITER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 14);
const ARBITER_MAC: [u8; 6] = [2, 0, 10, 77, 0, 14];

const NOTIFY_SCRIPT: &str = r#"[vip.web.notify]
any = { command = ["/bin/sh", "-c", "echo $3 >>/run/states", "sh"] }
"#;

/// The role of the third host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Arbiter {
    TieBreaker,
    Witness,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Network {
    Lan,
    Second,
}

pub fn cases() -> Vec<TestCase> {
    let case = |site, arbiter, mesh| {
        let name = format!("faults::gaps::{site}_tolerates_gaps_and_a_pause");
        TestCase::new(name, move |dir| tolerate_gaps(dir, arbiter, mesh)).full()
    };
    vec![
        case("pair_on_one_network", Arbiter::TieBreaker, Network::Lan),
        case("pair_on_two_networks", Arbiter::TieBreaker, Network::Second),
        case("quorum_on_one_network", Arbiter::Witness, Network::Lan),
        case("quorum_on_two_networks", Arbiter::Witness, Network::Second),
    ]
}

fn tolerate_gaps(dir: &Path, arbiter: Arbiter, mesh: Network) -> Result<()> {
    let mut site = Site::start(dir, arbiter, mesh)?;
    let networks = match mesh {
        Network::Lan => vec![Network::Lan],
        Network::Second => vec![Network::Lan, Network::Second],
    };

    for network in networks {
        site.expect_no_transition(|site| keep_gap(site.cut_holder(network)))
            .with_context(|| format!("a gap of the holder's port ({network:?})"))?;
        site.expect_no_transition(|site| keep_gap(site.cut_switch(network)))
            .with_context(|| format!("a gap of the whole switch ({network:?})"))?;
    }
    site.expect_no_transition(Site::pause_holder)
        .context("a pause of the holder")?;

    site.ensure_move_is_detected()?;
    site.bed.ensure_never_two_owners()
}

fn keep_gap(fault: Fault) -> Result<()> {
    sleep(GAP);
    ensure!(fault.affected_frames() > 0, "the gap dropped no frame");
    Ok(())
}

pub(super) struct Site {
    connection: BusyConnection,
    pub(super) bed: Testbed,
    arbiter_lan: Port,
}

impl Site {
    /// `mesh` is the network that carries the mesh.
    pub(super) fn start(dir: &Path, arbiter: Arbiter, mesh: Network) -> Result<Self> {
        let topology = network(dir)?;
        let arbiter_lan = topology
            .lan
            .attach(&topology.witness, LAN_NIC, ARBITER_MAC)?;
        topology
            .witness
            .add_address(LAN_NIC, ARBITER_ADDRESS, PREFIX)?;

        let mesh_address = |node, lan_address| match mesh {
            Network::Lan => lan_address,
            Network::Second => topology.mesh_address(node),
        };
        let mut hosts = Vec::new();
        for node in [LB1, LB2] {
            let address = mesh_address(node, DIRECTOR_ADDRESSES[node]);
            hosts.push((topology.directors[node].host.clone(), address));
        }
        if arbiter == Arbiter::Witness {
            let address = mesh_address(WITNESS, ARBITER_ADDRESS);
            hosts.push((topology.witness.clone(), address));
        }

        let config = cluster_toml(V3, &PRIORITIES[..2]) + NOTIFY_SCRIPT;
        let bed = Testbed::new(topology, "lb1", |_| {
            let mut cluster = Cluster::configure_hosts(&hosts, hamesh(), &config)?;
            cluster.init_and_join(&mut |_| {})?;
            if arbiter == Arbiter::TieBreaker {
                cluster.command(LB1, &["pair", "tie-breaker", &ARBITER_ADDRESS.to_string()])?;
            }
            Ok(cluster)
        })?;

        let client = bed.topology.clients[0].0.host();
        Ok(Self {
            connection: BusyConnection::open(client, bed.host(LB1), VIP.into())?,
            bed,
            arbiter_lan,
        })
    }

    pub(super) fn wait_healthy(&self) -> Result<()> {
        for node in [LB1, LB2] {
            self.bed
                .cluster
                .command(node, &["status", "--wait=50s", "--check"])?;
        }
        Ok(())
    }

    /// Runs `fault` on a healthy cluster, and observes it for longer than a failover would take.
    fn expect_no_transition(&mut self, fault: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.wait_healthy()?;
        self.wait_notified(LB1, "MASTER")?;
        self.wait_notified(LB2, "BACKUP")?;
        let before = [LB1, LB2].map(|node| self.notified_states(node));

        let start = Instant::now();
        fault(self)?;
        self.bed.ensure_keeps_vip("lb1", start)?;

        ensure!(!self.connection.was_reset()?, "the connection was reset");
        let after = [LB1, LB2].map(|node| self.notified_states(node));
        ensure!(
            after == before,
            "notify scripts ran: {before:?} became {after:?}"
        );
        Ok(())
    }

    /// The negative control of [`Self::expect_no_transition`].
    fn ensure_move_is_detected(&self) -> Result<()> {
        self.bed
            .cluster
            .command(LB1, &["vip", "move", GROUP, "--to", "lb2"])?;
        self.wait_notified(LB2, "MASTER")?;
        ensure!(
            self.connection.was_reset()?,
            "the connection survived a move"
        );
        Ok(())
    }

    /// One line for each run of the notify script.
    fn notified_states(&self, director: usize) -> String {
        fs::read_to_string(self.bed.host(director).dir().join("run/states")).unwrap_or_default()
    }

    fn wait_notified(&self, director: usize, state: &str) -> Result<()> {
        wait_for(&format!("the notify script for {state}"), || {
            let states = self.notified_states(director);
            ensure!(
                states.lines().last() == Some(state),
                "it ran for {states:?}"
            );
            Ok(())
        })
    }

    /// Imitates a paused virtual machine whose clocks continue.
    fn pause_holder(&mut self) -> Result<()> {
        let end = Instant::now() + GAP;
        let cuts = [Network::Lan, Network::Second].map(|network| self.cut_holder(network));
        self.bed.cluster.freeze(LB1)?;
        sleep(end.saturating_duration_since(Instant::now()));

        drop(cuts);
        self.bed.cluster.thaw(LB1)
    }

    pub(super) fn cut_holder(&self, network: Network) -> Fault {
        let (switch, ports) = self.switch(network);
        switch.cut(&[ports[LB1]], &ports, FrameFilter::Any)
    }

    pub(super) fn cut_switch(&self, network: Network) -> Fault {
        let (switch, ports) = self.switch(network);
        switch.cut(&ports, &ports, FrameFilter::Any)
    }

    /// The network's switch and its ports, beginning with that of lb1.
    fn switch(&self, network: Network) -> (&Switch, Vec<Port>) {
        let topology = &self.bed.topology;
        match network {
            Network::Lan => {
                let mut ports = vec![topology.directors[LB1].lan, self.arbiter_lan];
                ports.extend(topology.lan_ports_except(LB1, &[]));
                (&topology.lan, ports)
            }
            Network::Second => (&topology.mesh, topology.mesh_ports()),
        }
    }
}
