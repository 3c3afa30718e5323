//! Three directors with many VIPs, services and real servers.
//!
//! The directors run with `--no-ipvs`. Each checks every server over TCP. The servers' addresses
//! are local to each director, where one thread accepts all connections, so that the checks do not
//! load the user-space switch.

use crate::HAMESH;
use crate::lan::restart_with;
use crate::servers::{self, Servers};
use crate::status::Snapshot;
use anyhow::{Result, ensure};
use clap::value_parser;
use derive_more::Display;
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::host::{Host, Process};
use hamesh_lab::observer::Observer;
use hamesh_lab::switch::Switch;
use hamesh_lab::topology::{PRIORITIES, Topology};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{GROUP, VIP};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

const NODES: usize = 3;
const LB1: usize = 0;
/// A VRID has eight bits, so more VIPs need more LANs.
const VIPS_PER_LAN: u32 = 250;
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// The size of the configuration.
#[derive(clap::Args, Clone, Copy, Debug, Display)]
#[display(
    "{vips} VIPs, {services} services, {servers} real servers checked every {check_interval}"
)]
pub struct Size {
    /// Number of VIP groups
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(10..=10_000))]
    vips: u32,
    /// Number of services
    #[arg(long, default_value_t = 2_277, value_parser = value_parser!(u32).range(1..=50_000))]
    services: u32,
    /// Number of real servers, divided among the services
    #[arg(long, default_value_t = 37_205, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub servers: u32,
    /// Time between two checks of a server by one director
    #[arg(long, default_value = "20s")]
    check_interval: humantime::Duration,
}

impl Size {
    /// The name of a VIP group. Any number is valid.
    pub fn vip_name(self, number: u32) -> String {
        match number % self.vips {
            0 => GROUP.to_owned(),
            number => format!("vip{number}"),
        }
    }

    /// The name of a service. Any number is valid.
    pub fn service_name(self, number: u32) -> String {
        format!("service{}", number % self.services)
    }

    /// VIP 0 is the lab's standard VIP, which the observer probes. The others are on additional
    /// LANs.
    fn cluster_toml(self) -> Result<String> {
        let mut toml = cluster_toml(VrrpVariant::V3, &PRIORITIES);
        for vip in 1..self.vips {
            let mut priorities = PRIORITIES;
            priorities.rotate_right(preferred_node(vip));
            let [lb1, lb2, lb3] = priorities;
            writeln!(
                toml,
                "[vip.{}]\ninterface = \"lan{}\"\nvrid = {}\naddresses = [\"{}/32\"]\n\
                 priority = {{ lb1 = {lb1}, lb2 = {lb2}, lb3 = {lb3} }}",
                self.vip_name(vip),
                vip / VIPS_PER_LAN,
                vip % VIPS_PER_LAN + 1,
                vip_address(vip),
            )?;
        }
        for service in 0..self.services {
            let addresses = (service..self.servers).step_by(self.services.try_into()?);
            let addresses = addresses.map(servers::address);
            writeln!(
                toml,
                "[service.{}]\nvip = \"{}\"\nlisten = \"{}:{}\"\nforwarding = \"nat\"\nserver = [{}]\n\
                 check = {{ tcp = {{}}, interval = \"{}\", timeout = \"5s\", rise = 1 }}",
                self.service_name(service),
                self.vip_name(service),
                vip_address(service % self.vips),
                1000 + service / self.vips,
                addresses
                    .map(|address| format!("{{ address = \"{address}\" }}"))
                    .collect::<Vec<_>>()
                    .join(", "),
                self.check_interval,
            )?;
        }
        Ok(toml)
    }
}

/// The director with the fewest leases becomes the Raft leader. lb1 therefore receives only a fifth
/// of the VIPs.
fn preferred_node(vip: u32) -> usize {
    match vip % 5 {
        0 => LB1,
        1 | 3 => 1,
        _ => 2,
    }
}

/// An address in the /16 of an additional LAN.
fn lan_address(lan: u32, host: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 100, 0, 0).to_bits() + (lan << 16) + host)
}

fn vip_address(vip: u32) -> Ipv4Addr {
    if vip == 0 {
        VIP
    } else {
        lan_address(vip / VIPS_PER_LAN, 257 + vip % VIPS_PER_LAN)
    }
}

pub struct Testbed {
    cluster: Cluster,
    topology: Topology,
    _servers: Vec<Servers>,
    _lans: Vec<Switch>,
}

impl Testbed {
    /// Returns when every VIP is on its preferred node, lb1 is the leader, and every server is up.
    pub fn start(dir: &Path, size: Size) -> Result<Self> {
        ensure!(
            size.services <= size.servers,
            "--services must not exceed --servers"
        );
        let topology = Topology::with_vip(dir, 1, VIP.into(), PROBE_INTERVAL)?;
        let hosts = topology
            .directors
            .iter()
            .map(|director| &director.host)
            .collect::<Vec<_>>();
        let lans = (0..size.vips.div_ceil(VIPS_PER_LAN))
            .map(|lan| add_lan(&hosts, lan))
            .collect::<Result<_>>()?;
        let servers = hosts
            .iter()
            .map(|&host| Servers::on_host(host.clone()))
            .collect::<Result<_>>()?;
        let cluster = form_cluster(&topology, size)?;
        let testbed = Self {
            cluster,
            topology,
            _servers: servers,
            _lans: lans,
        };
        testbed.wait_ready(size)?;
        Ok(testbed)
    }

    fn wait_ready(&self, size: Size) -> Result<()> {
        let wait = |expected: &str, condition: &dyn Fn(&Snapshot) -> bool| {
            wait_for(expected, || {
                ensure!(condition(&self.snapshot()?), "the condition is still false");
                Ok(())
            })
        };
        wait("three reachable voters", &|status| {
            status.cluster.leader.is_some()
                && status
                    .nodes
                    .iter()
                    .filter(|node| node.voter && node.reachable)
                    .count()
                    == NODES
        })?;
        wait("every server to be up", &|status| {
            status.servers_up() == size.servers
        })?;
        wait("every VIP to be on its preferred node", &|status| {
            let holders: BTreeMap<_, _> = status
                .vips
                .iter()
                .map(|vip| (&vip.name, vip.holder.as_deref()))
                .collect();
            let preferred = |vip| Some(self.cluster.name(preferred_node(vip)));
            (0..size.vips).all(|vip| holders.get(&size.vip_name(vip)) == Some(&preferred(vip)))
        })?;
        wait("lb1 to lead", &|status| {
            status.cluster.leader.as_deref() == Some("lb1")
        })?;
        self.topology.wait_owner("lb1")
    }

    /// The host of lb1.
    pub fn host(&self) -> &Host {
        &self.topology.directors[LB1].host
    }

    /// The daemon of lb1.
    pub fn daemon(&self) -> Result<&Process> {
        self.cluster.process(LB1)
    }

    pub fn observer(&self) -> &Observer {
        &self.topology.observer
    }

    /// The status of lb1, without the servers.
    pub fn snapshot(&self) -> Result<Snapshot> {
        Snapshot::fetch(self.host())
    }
}

fn add_lan(hosts: &[&Host], lan: u32) -> Result<Switch> {
    let name = format!("lan{lan}");
    let switch = Switch::new(&name, 1, None)?;
    for (number, host) in (1..).zip(hosts) {
        let address = lan_address(lan, number);
        let [a, b, c, d] = address.octets();
        switch.attach(host, &name, [2, 0, a, b, c, d])?;
        host.add_address(&name, address, 16)?;
    }
    Ok(switch)
}

fn form_cluster(topology: &Topology, size: Size) -> Result<Cluster> {
    let mut cluster = Cluster::configure(
        topology,
        Path::new(HAMESH),
        &cluster_toml(VrrpVariant::V3, &PRIORITIES),
    )?
    .without_ipvs();
    cluster.init(&mut |_| {})?;
    (1..NODES).try_for_each(|node| cluster.join(node, &mut |_| {}))?;
    cluster.wait(LB1, "three voters", |status| {
        status.nodes.iter().filter(|node| node.voter).count() == NODES
    })?;
    restart_with(&mut cluster, &size.cluster_toml()?)?;
    Ok(cluster)
}
