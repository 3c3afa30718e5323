//! The exits of a holder that is also a real server.
//!
//! lb1 and lb2 are the servers of one port of the VIP. lb3 stands in for a director's IPVS, by
//! sending packets to a server's MAC address.

use crate::harness::TestCase;
use crate::host_checks::{NetworkState, ensure_sole_owner, request, request_at};
use crate::testbed::{LB1, LB2, LB3, Testbed, base_config, ensure_contains, network};
use crate::vm::network::TcpServer;
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::Host;
use hamesh_lab::topology::router_addresses;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{PREFIX, VIP};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

const BALANCED: SocketAddr = SocketAddr::new(IpAddr::V4(VIP), 8080);
const OTHER_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(VIP), 5432);
/// A second address of the same group.
const OTHER_VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 201);

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&mut Site) -> Result<()>| {
        let test = move |dir: &Path| body(&mut Site::start(dir)?);
        TestCase::new(format!("host::{name}"), test)
            .needs(&["ip", "nft"])
            .full()
    };
    vec![
        case("stopped_real_server_is_no_second_owner", |site| {
            site.replace_lb1(|cluster| cluster.stop(LB1).map(drop))?;
            let log = fs::read_to_string(site.bed.cluster.log(LB1))?;
            ensure_contains(&log, &["`hamesh remove-gate` before starting keepalived"])?;
            site.remove_gate()
        }),
        case("killed_real_server_is_no_second_owner", |site| {
            site.replace_lb1(|cluster| cluster.kill(LB1))?;
            site.remove_gate()
        }),
        case("frozen_real_server_is_no_second_owner", |site| {
            site.replace_lb1(|cluster| cluster.freeze(LB1))
        }),
        case(
            "real_server_keeps_its_share_when_it_starts_without_gossip",
            start_without_gossip,
        ),
    ]
}

struct Site {
    bed: Testbed,
    lb1_before: NetworkState,
    _servers: Vec<TcpServer>,
}

impl Site {
    fn start(dir: &Path) -> Result<Self> {
        let topology = network(dir)?;
        let lb1_before = NetworkState::record(&topology.directors[LB1].host)?;

        let more_addresses = format!("addresses = ['{OTHER_VIP}/{PREFIX}', ");
        let mut config = base_config(VrrpVariant::V3).replace("addresses = [", &more_addresses);
        config += &format!("[service.web]\nlisten = '{BALANCED}'\nforwarding = 'direct'\n");

        let mut servers = Vec::new();
        for (node, name) in [(LB1, "lb1"), (LB2, "lb2")] {
            let address = SocketAddr::new(router_addresses(false).directors[node], BALANCED.port());
            config += &format!("[[service.web.server]]\naddress = '{address}'\n");
            for service in [BALANCED, OTHER_PORT] {
                servers.push(TcpServer::start_on(
                    &topology.directors[node].host,
                    name,
                    service.port(),
                )?);
            }
        }

        let site = Self {
            bed: Testbed::form_without_ipvs(topology, &config)?,
            lb1_before,
            _servers: servers,
        };
        wait_for("the standby to be a server", || site.ensure_gets_share(LB2))?;
        site.wait_other_vip(LB2, "lb1")?;
        Ok(site)
    }

    fn client(&self) -> &Host {
        &self.bed.topology.peer
    }

    fn ensure_gets_share(&self, node: usize) -> Result<()> {
        let host = self.bed.host(node);
        let server = request_at(self.bed.host(LB3), host, BALANCED)?;
        ensure!(
            server.as_deref() == Some(host.name()),
            "the server is {server:?}"
        );
        Ok(())
    }

    /// Waits until the programs of `node` reach `holder` at the address that is not balanced.
    fn wait_other_vip(&self, node: usize, holder: &str) -> Result<()> {
        wait_for("an answer from the other VIP", || {
            let server = request(self.bed.host(node), (OTHER_VIP, OTHER_PORT.port()).into())?;
            ensure!(
                server.as_deref() == Some(holder),
                "the server is {server:?}"
            );
            Ok(())
        })
    }

    fn replace_lb1(&mut self, exit: fn(&mut Cluster) -> Result<()>) -> Result<()> {
        exit(&mut self.bed.cluster)?;
        self.bed.topology.wait_owner("lb2")?;

        let directors = [LB1, LB2].map(|node| self.bed.host(node));
        ensure_sole_owner(self.client(), &directors, "lb2", BALANCED)?;
        ensure_sole_owner(self.bed.host(LB3), &directors, "lb2", OTHER_PORT)?;
        self.ensure_gets_share(LB1)?;
        self.bed.ensure_never_two_owners()
    }

    fn remove_gate(&self) -> Result<()> {
        self.bed.cluster.command(LB1, &["remove-gate"])?;
        self.lb1_before.ensure_restored(self.bed.host(LB1))
    }
}

fn start_without_gossip(site: &mut Site) -> Result<()> {
    site.bed.cluster.stop(LB2)?;
    site.wait_other_vip(LB2, "lb1")?;

    let topology = &site.bed.topology;
    let others = [LB1, LB3, WITNESS].map(|node| topology.mesh_port(node));
    let _cut = topology
        .mesh
        .cut(&[topology.mesh_port(LB2)], &others, FrameFilter::Any);
    site.bed.cluster.start(LB2, &[])?;
    site.bed
        .cluster
        .wait(LB2, "the report of lb1's advertisements", |status| {
            status.warnings.concat().contains("advertises priority")
        })?;

    site.ensure_gets_share(LB2)
}
