//! The load of the soak test. Each step moves all VIPs, changes the state of some real servers,
//! reloads every node and scrapes it. A step ends when all of that has taken effect.

use crate::ipvs;
use crate::lan::Lan;
use crate::servers::{Listener, Servers};
use crate::services::Services;
use crate::status::{self, Snapshot};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::metrics::metrics;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, VIP, VRID};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

pub const NODES: usize = 3;
/// Enough to fill the history with transfers within a few minutes.
const VIPS: u8 = 50;
const SERVICES: Services = Services {
    servers: 200,
    check_interval: Duration::from_secs(2),
    switchable: 5,
    switchable_interval: Duration::from_millis(200),
};
const MIN_STEP_TIME: Duration = Duration::from_secs(1);
/// lb1 enters FAULT while this file in its `/run` contains 1.
const FAULT_FILE: &str = "fault";
/// A tracking script fails on lb2, and lowers its priority below that of lb3, while this file
/// exists in its `/run`.
const UNHEALTHY_FILE: &str = "unhealthy";

pub fn describe() -> String {
    let Services {
        servers,
        switchable,
        ..
    } = SERVICES;
    format!(
        "{NODES} directors with {VIPS} VIPs and {servers} real servers{}. In each step, a tracker moves all VIPs, \
         {switchable} servers fail or recover, and each node is reloaded and scraped.",
        ipvs::remark()
    )
}

pub struct Workload {
    cluster: Cluster,
    servers: Servers,
    switchable: Vec<Listener>,
    steps: usize,
    /// The ID of each daemon at the start. A crash would change it, and would hide a leak.
    daemons: Vec<u32>,
    _lan: Lan,
}

impl Workload {
    pub fn start(dir: &Path) -> Result<Self> {
        let lan = Lan::with_directors(dir, NODES)?;
        let servers = Servers::connect(dir, lan.hosts(), "backend")?;
        let mut cluster = ipvs::use_if_available(lan.configure_cluster(&configuration(0))?);
        cluster.init_and_join(&mut |_| {})?;
        let daemons = daemon_ids(&cluster)?;
        Ok(Self {
            cluster,
            servers,
            switchable: Vec::new(),
            steps: 0,
            daemons,
            _lan: lan,
        })
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub fn step(&mut self) -> Result<()> {
        let end = Instant::now() + MIN_STEP_TIME;
        self.steps += 1;
        let holder = self.steps % NODES;
        self.set_trackers(holder)?;
        self.switchable = match self.switchable.is_empty() {
            true => (0..SERVICES.switchable)
                .map(|number| self.servers.start_switchable(number))
                .collect::<Result<_>>()?,
            false => Vec::new(),
        };
        for node in 0..NODES {
            fs::write(self.cluster.cluster_file(node), configuration(self.steps))?;
            self.cluster.command(node, &["reload"])?;
        }
        sleep(end.saturating_duration_since(Instant::now()));
        (0..NODES).try_for_each(|node| self.scrape(node, holder))?;
        ensure!(
            daemon_ids(&self.cluster)? == self.daemons,
            "a daemon has restarted"
        );
        Ok(())
    }

    /// Describes the work that was done.
    pub fn finish(self) -> Result<String> {
        let (steps, entries) = (self.steps, self.cluster.status(0)?.cluster.applied);
        let (transfers, reloads) = (steps * usize::from(VIPS), steps * NODES);
        Ok(format!(
            "{steps} steps: {transfers} VIP transfers, {reloads} reloads, {entries} Raft entries"
        ))
    }

    /// Fails the trackers of the directors whose priority is higher than that of `holder`.
    fn set_trackers(&self, holder: usize) -> Result<()> {
        let file = |node, name| self.cluster.host(node).dir().join("run").join(name);
        fs::write(file(0, FAULT_FILE), if holder > 0 { "1" } else { "0" })?;
        let unhealthy = file(1, UNHEALTHY_FILE);
        if holder > 1 {
            fs::write(unhealthy, "")?;
        } else if unhealthy.exists() {
            fs::remove_file(unhealthy)?;
        }
        Ok(())
    }

    /// Waits until a node reports the effects of the step, and then requests its other pages.
    fn scrape(&self, node: usize, holder: usize) -> Result<()> {
        let (host, holder) = (self.cluster.host(node), self.cluster.name(holder));
        let up = SERVICES.servers
            - if self.switchable.is_empty() {
                SERVICES.switchable
            } else {
                0
            };
        wait_for(
            &format!(
                "{} to report {up} servers and all VIPs on {holder}",
                host.name()
            ),
            || {
                let status = Snapshot::fetch(host)?;
                let held = status
                    .vips
                    .iter()
                    .filter(|vip| vip.holder.as_deref() == Some(holder))
                    .count();
                ensure!(
                    held == usize::from(VIPS) && status.servers_up() == up,
                    "{held} VIPs, {} servers",
                    status.servers_up()
                );
                Ok(())
            },
        )?;
        ensure!(!metrics(host)?.is_empty(), "{} has no metrics", host.name());
        status::get(host, "/v1/events?limit=100")?;
        self.cluster.status(node).map(drop)
    }
}

fn daemon_ids(cluster: &Cluster) -> Result<Vec<u32>> {
    (0..NODES)
        .map(|node| cluster.process(node)?.daemon_id())
        .collect()
}

/// The `cluster.toml` of a step. Each step changes the weight of one server.
fn configuration(step: usize) -> String {
    let [lb1, lb2, lb3] = PRIORITIES;
    let track = format!(
        "track = [{{ file = \"/run/{FAULT_FILE}\", weight = 0 }}, {{ script = \"health\", weight = -100 }}]\n"
    );
    let vip = |number: u8| {
        format!(
            "[vip.vip{number}]\ninterface = \"{LAN_NIC}\"\nvrid = {}\naddresses = [\"{}/32\"]\n\
             priority = {{ lb1 = {lb1}, lb2 = {lb2}, lb3 = {lb3} }}\n{track}",
            VRID + number,
            Ipv4Addr::from_bits(VIP.to_bits() + u32::from(number)),
        )
    };
    let script = format!(
        "[track_script.health]\ncommand = [\"/usr/bin/test\", \"!\", \"-e\", \"/run/{UNHEALTHY_FILE}\"]\n\
         interval = \"200ms\"\ntimeout = \"5s\"\n"
    );
    let services = SERVICES.cluster_toml().replacen(
        "{ address",
        &format!("{{ weight = {}, address", step + 1),
        1,
    );
    cluster_toml(VrrpVariant::V3, &PRIORITIES)
        + &track
        + &(1..VIPS).map(vip).collect::<String>()
        + &script
        + &services
}
