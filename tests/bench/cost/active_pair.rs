//! A pair whose directors each hold one of two VIPs. The gate then has a closed entry beside the
//! open one.

use super::line::Line;
use crate::HAMESH;
use crate::program::Program;
use crate::routers::{host_addresses, lan, vip_count};
use anyhow::Result;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use hamesh_lab::wait::wait_until;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

/// The VIPs of lb1 and of lb2.
pub const VIPS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 100, 1, 1), Ipv4Addr::new(10, 100, 1, 2)];
const PEER: Ipv4Addr = Ipv4Addr::new(10, 100, 0, 3);
const TIE_BREAKER: Ipv4Addr = Ipv4Addr::new(10, 100, 0, 254);

/// The daemons run until this is dropped.
pub struct ActivePair {
    _cluster: Option<Cluster>,
    _keepalived: Vec<Process>,
    _hosts: [Host; 2],
}

impl ActivePair {
    /// Adds lb2 to the clients' LAN of `line`, and returns when each director has its VIP.
    pub fn start(program: Program, line: &Line, dir: &Path) -> Result<Self> {
        let peer = add_host(line, "lb2", PEER, dir)?;
        let gateway = add_host(line, "gateway", TIE_BREAKER, dir)?;
        let directors = [&line.director, &peer];

        let (cluster, keepalived) = match program {
            Program::Hamesh => (Some(start_hamesh(directors)?), Vec::new()),
            Program::Keepalived => (None, start_keepalived(directors)?),
        };
        wait_until("each director to have one VIP", || {
            directors.iter().all(|host| vip_count(host).ok() == Some(1))
        })?;

        Ok(Self {
            _cluster: cluster,
            _keepalived: keepalived,
            _hosts: [peer, gateway],
        })
    }
}

/// A bridge on the LAN would add its own cost to each packet, so the host gets a MACVLAN device.
fn add_host(line: &Line, name: &str, address: Ipv4Addr, dir: &Path) -> Result<Host> {
    let host = Host::new(name, dir)?;
    line.client.share_interface(&lan(0), &host)?;
    host.add_address(&lan(0), address, 16)?;
    Ok(host)
}

fn priority(director: usize, vip: usize) -> u8 {
    if director == vip { 200 } else { 100 }
}

fn start_hamesh(directors: [&Host; 2]) -> Result<Cluster> {
    let section = |vip: usize| {
        format!(
            "[vip.v{vip}]
interface = {:?}
vrid = {}
addresses = [\"{}/32\"]
priority = {{ lb1 = {}, lb2 = {} }}
",
            lan(0),
            vip + 1,
            VIPS[vip],
            priority(0, vip),
            priority(1, vip),
        )
    };
    let hosts = [
        (directors[0].clone(), host_addresses(0)[0]),
        (directors[1].clone(), PEER),
    ];

    let cluster_toml = [0, 1].map(section).concat();
    let mut cluster = Cluster::configure_hosts(&hosts, Path::new(HAMESH), &cluster_toml)?;
    cluster.init_and_join(&mut |_| {})?;
    cluster.command(0, &["pair", "tie-breaker", &TIE_BREAKER.to_string()])?;
    cluster.status_text(0, &["--wait=60s", "--check"])?;
    Ok(cluster)
}

fn start_keepalived(directors: [&Host; 2]) -> Result<Vec<Process>> {
    let mut processes = Vec::new();
    for (director, host) in directors.into_iter().enumerate() {
        let instance = |vip: usize| {
            format!(
                "vrrp_instance v{vip} {{
  interface {}
  virtual_router_id {}
  priority {}
  virtual_ipaddress {{
    {}/32
  }}
}}
",
                lan(0),
                vip + 1,
                priority(director, vip),
                VIPS[vip],
            )
        };

        fs::write(keepalived::config_path(host), [0, 1].map(instance).concat())?;
        processes.push(keepalived::run_vrrp_only(host, &keepalived::program()?)?);
    }
    Ok(processes)
}
