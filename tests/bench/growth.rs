//! Grows a cluster with one VIP by joins, and measures its idle cost and its failover at each size.

use crate::lan::count_sent_datagrams;
use anyhow::{Context, Result};
use hamesh_lab::bridge::Bridge;
use hamesh_lab::client::EchoServer;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::racks::Probe;
use hamesh_lab::workdir::with_fresh_dir;
use hamesh_lab::{GROUP, LAN_NIC, PREFIX, VIP, VRID};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SIZES: [u8; 3] = [3, 9, 17];
/// Lets the leadership settle, and the leader become idle.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Ends before an absent voter is replaced.
const WINDOW: Duration = Duration::from_secs(15);
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const HOLDER: usize = 0;

/// The cost of the leader, and the packets of all nodes.
struct Usage {
    /// In percent of a core.
    cpu: f64,
    /// In MiB.
    memory: f64,
    /// Sent per second.
    packets: f64,
    all_packets: f64,
}

pub fn run() -> Result<()> {
    println!(
        "| Nodes | Leader: CPU | Memory | Packets/s | With one node absent | All nodes: packets/s \
         | Failover | Leader changes in joins |\n|---|---|---|---|---|---|---|---|"
    );
    with_fresh_dir("growth", |dir| {
        let mut site = Site::new(dir)?;
        for size in SIZES {
            let terms = site.grow_to(size.into())?;
            let Usage {
                cpu,
                memory,
                packets,
                all_packets,
            } = site.measure_idle()?;
            let outage = site.crash_holder()?.as_secs_f64();
            let with_absent = site.measure_idle()?.packets;
            site.restart_holder()?;

            println!(
                "| {size} | {cpu:.1} % | {memory:.0} MiB | {packets:.0} | {with_absent:.0} \
                 | {all_packets:.0} | {outage:.1} s | {terms} |"
            );
        }
        Ok(())
    })
}

struct Site {
    cluster: Cluster,
    bridge: Bridge,
    /// The number of nodes that have joined.
    size: usize,
}

impl Site {
    fn new(dir: &Path) -> Result<Self> {
        let largest = SIZES[SIZES.len() - 1];
        let mut config = format!(
            "[vip.{GROUP}]\ninterface = '{LAN_NIC}'\nvrid = {VRID}\naddresses = ['{VIP}/{PREFIX}']\n"
        );
        for number in 1..=largest {
            config += &format!("priority.lb{number} = {}\n", 200 - number);
        }

        let bridge = Bridge::new(dir, largest)?;
        let mut cluster =
            Cluster::configure_hosts(&bridge.hosts, Path::new(crate::HAMESH), &config)?;
        cluster.init(&mut |_| {})?;
        Ok(Self {
            cluster,
            bridge,
            size: 1,
        })
    }

    /// Returns the number of Raft terms that have begun meanwhile.
    fn grow_to(&mut self, size: usize) -> Result<u64> {
        let first_term = self.cluster.status(HOLDER)?.cluster.term;
        for node in self.size..size {
            self.cluster.join(node, &mut |_| {})?;
        }
        self.size = size;

        sleep(SETTLE_TIME);
        Ok(self.cluster.status(HOLDER)?.cluster.term - first_term)
    }

    fn measure_idle(&self) -> Result<Usage> {
        sleep(SETTLE_TIME);
        let leader = self.cluster.leader().context("there is no leader")?;
        let process = self.cluster.process(leader)?;

        let start = Instant::now();
        let cpu_before = process.cpu_time();
        let before = self.sent_packets()?;
        sleep(WINDOW);
        let seconds = start.elapsed().as_secs_f64();
        let cpu = process.cpu_time().saturating_sub(cpu_before);
        let after = self.sent_packets()?;

        let rate = |node: usize| (after[node] - before[node]) / seconds;
        Ok(Usage {
            cpu: 100.0 * cpu.as_secs_f64() / seconds,
            memory: process.memory()?.total_mib(),
            packets: rate(leader),
            all_packets: (0..self.size).map(rate).sum(),
        })
    }

    /// The UDP datagrams that each node has sent.
    fn sent_packets(&self) -> Result<Vec<f64>> {
        let mut counts = Vec::new();
        for (host, _) in &self.bridge.hosts[..self.size] {
            counts.push(count_sent_datagrams(host)? as f64);
        }
        Ok(counts)
    }

    /// Returns the client's outage.
    fn crash_holder(&mut self) -> Result<Duration> {
        let _servers = [
            EchoServer::start(self.cluster.host(HOLDER), VIP.into())?,
            EchoServer::start(self.cluster.host(HOLDER + 1), VIP.into())?,
        ];
        let probe = Probe::start(&self.bridge.client, VIP.into(), 1, PROBE_INTERVAL)?;
        probe.wait_served_by(&["lb1"], Instant::now())?;

        let start = Instant::now();
        self.bridge.set_plugged(HOLDER, false)?;
        self.cluster.kill(HOLDER)?;
        probe.wait_served_by(&["lb2"], start)?;
        Ok(probe.outage(&(start..Instant::now())))
    }

    fn restart_holder(&mut self) -> Result<()> {
        self.bridge.set_plugged(HOLDER, true)?;
        self.cluster.start(HOLDER, &[])?;
        self.cluster.wait(HOLDER, "the VIP to return", |status| {
            status.vip().is_some_and(|vip| vip.gate == "open")
        })?;
        sleep(SETTLE_TIME);
        Ok(())
    }
}
