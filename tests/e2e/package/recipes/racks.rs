//! The recipe "BGP across racks", with two directors in the first rack and one in each other.
//!
//! The containers' LAN is a management network, which `init` and `join` make the second mesh link.

use super::{Fixture, run_section};
use crate::harness::report_latency;
use crate::recipe;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::client::EchoServer;
use hamesh_lab::container::Container;
use hamesh_lab::racks::{ANYCAST_VIPS, Fabric, Probe, ROUTED_VIPS, ROUTER_ID, Recipe};
use hamesh_lab::wait::{holds_for, wait_for};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const RECIPE: &str = "bgp";
const DIRECTORS: [&str; 4] = ["lb1", "lb2", "lb3", "lb4"];
/// The index of each director's rack, and the host part of its addresses.
const PLACES: [(usize, u8); 4] = [(0, 11), (0, 12), (1, 11), (2, 11)];
const FLOWS: usize = 97;
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Longer than a lease, and than BFD, the scripts and `preempt_delay` together.
const REACTION_WINDOW: Duration = Duration::from_secs(6);
const DROP_EVERYTHING: &str = "nft 'table inet cut {
    chain from_racks { type filter hook prerouting priority 0; policy drop; }
    chain to_racks { type filter hook postrouting priority 0; policy drop; }
}'";
/// Traffic during a fault leaves some IPv6 neighbours in this state.
const FAIL_NEIGHBOURS: &str = "ip -6 neighbour | while read -r address _ device _; do
    ip neighbour replace $address dev $device nud failed
done";

/// `section` is the heading of the commands that install the routing daemon.
pub fn survive_their_faults(lab: &Fixture, section: &str) -> Result<()> {
    let mut site = Site::set_up(lab, section)?;
    site.lose_uplink()?;
    site.lose_upstream_route_everywhere()?;
    site.lose_one_of_two_spines()?;
    site.lose_power()
}

struct Site {
    routed: Vec<Probe>,
    anycast: Vec<Probe>,
    #[expect(dead_code, reason = "held for its drop")]
    servers: Vec<EchoServer>,
    nodes: [Container; 4],
    fabric: Fabric,
    recipe: Recipe,
    dir: PathBuf,
}

impl Site {
    fn set_up(lab: &Fixture, section: &str) -> Result<Self> {
        let nodes = lab.install(DIRECTORS)?;
        let dir = lab.client().dir().with_file_name("fabric");
        let recipe = Recipe::new(Path::new(env!("CARGO_MANIFEST_DIR")));
        let fabric = Fabric::new(&dir, &recipe)?;
        // With the hash of the spine, whose kernel it shares, this router would use one director.
        fabric.routers[0].bash("sysctl net.ipv{4,6}.fib_multipath_hash_{fields=16,policy=3}")?;

        let mut servers = Vec::new();
        for (node, (rack, id)) in nodes.iter().zip(PLACES) {
            fabric.attach(rack, node.host()?, "eth1", id, ROUTER_ID)?;
            run_section(
                node,
                RECIPE,
                section,
                &format!("RACK={} HOST={id}", rack + 1),
            )?;
            run_section(node, RECIPE, "Install hamesh's files", "")?;
            for vip in ROUTED_VIPS {
                servers.push(EchoServer::start(node.host()?, vip)?);
            }
        }

        let output = nodes[0].bash(&recipe::commands(RECIPE, "Create the cluster")?)?;
        let token = output.split_whitespace().last().context("no token")?;
        for node in &nodes[1..] {
            run_section(node, RECIPE, "Join the others", &format!("TOKEN={token}"))?;
        }

        let probe = |vip| Probe::start(&fabric.client, vip, FLOWS, PROBE_INTERVAL);
        let site = Self {
            routed: ROUTED_VIPS.into_iter().map(probe).collect::<Result<_>>()?,
            anycast: ANYCAST_VIPS.into_iter().map(probe).collect::<Result<_>>()?,
            servers,
            nodes,
            fabric,
            recipe,
            dir,
        };
        site.wait_healthy(1)?;
        Ok(site)
    }

    fn lose_uplink(&self) -> Result<()> {
        let start = Instant::now();
        self.fabric.cut_uplink(0)?;
        self.wait_failover("a lost uplink", start)?;
        ensure!(
            self.nodes[0].status()?.cluster.quorum,
            "the mesh has no second link"
        );

        self.fabric.heal()?;
        self.wait_healthy(1)
    }

    fn lose_upstream_route_everywhere(&self) -> Result<()> {
        let originate = |negation| {
            self.fabric.spine.bash(&format!(
                "vtysh -c configure -c 'router bgp' -c 'address-family ipv4' \
                 -c '{negation} neighbor RACKS-IPV4 default-originate'"
            ))
        };

        let tokens = self.tokens()?;
        originate("no")?;
        for node in &self.nodes {
            wait_for("the route to disappear", || {
                node.bash("! bgp-upstream ipv4")
            })?;
        }
        self.ensure_no_transition(&tokens)?;
        self.wait_served_by(&DIRECTORS)?;

        originate("")?;
        self.wait_healthy(1)
    }

    /// Each spine fails in turn, so that every flow of the mesh is hit.
    fn lose_one_of_two_spines(&mut self) -> Result<()> {
        let second = self.fabric.add_second_spine(&self.dir, &self.recipe)?;
        self.wait_healthy(2)?;

        let tokens = self.tokens()?;
        for spine in [&self.fabric.spine, &second] {
            self.set_management_plugged(false);
            spine.bash(DROP_EVERYTHING)?;
            self.ensure_no_transition(&tokens)?;

            spine.bash(FAIL_NEIGHBOURS)?;
            spine.bash("nft flush ruleset")?;
            self.set_management_plugged(true);
            self.wait_healthy(2)?;
        }
        Ok(())
    }

    fn lose_power(&mut self) -> Result<()> {
        let start = Instant::now();
        self.fabric.routers[0].bash(DROP_EVERYTHING)?;
        for node in &mut self.nodes[..2] {
            node.power_off()?;
        }
        self.wait_failover("a power cut", start)
    }

    fn set_management_plugged(&self, plugged: bool) {
        for node in &self.nodes {
            node.set_plugged(plugged);
        }
    }

    /// Each director's fencing tokens, one of which changes with any transition.
    fn tokens(&self) -> Result<Vec<Option<u64>>> {
        let mut tokens = Vec::new();
        for node in &self.nodes {
            tokens.extend(node.status()?.vips.iter().map(|vip| vip.token));
        }
        Ok(tokens)
    }

    fn ensure_no_transition(&self, tokens: &[Option<u64>]) -> Result<()> {
        holds_for(REACTION_WINDOW, || {
            let current = self.tokens()?;
            ensure!(current == tokens, "{tokens:?} became {current:?}");
            Ok(())
        })
    }

    fn wait_healthy(&self, spines: usize) -> Result<()> {
        for (rack, directors) in [2, 1, 1].into_iter().enumerate() {
            self.fabric.wait_converged(rack, directors, spines)?;
        }
        self.wait_served_by(&DIRECTORS)?;

        let command = recipe::commands(RECIPE, "Test the loss of a rack")?;
        let expected = [": OK", "subnet 10.0.1.0/24", "loss of a rack: survived"];
        wait_for("a healthy status", || {
            ensure_contains(&self.nodes[2].bash(&command)?, &expected)
        })
    }

    fn wait_failover(&self, fault: &str, start: Instant) -> Result<()> {
        self.wait_served_by(&DIRECTORS[2..])?;
        let outage = self.routed[0].outage(&(start..Instant::now()));
        report_latency(&format!("outage of db after {fault}"), outage);
        Ok(())
    }

    /// Waits until the first of `directors` serves the routed VIP, and all serve the anycast VIP.
    fn wait_served_by(&self, directors: &[&str]) -> Result<()> {
        let since = Instant::now();
        let routes = || self.fabric.describe_routes();
        for (routed, anycast) in self.routed.iter().zip(&self.anycast) {
            routed
                .wait_served_by(&directors[..1], since)
                .with_context(routes)?;
            anycast
                .wait_served_by(directors, since)
                .with_context(routes)?;
        }
        Ok(())
    }
}
