//! Compares hamesh with Pacemaker and Corosync, on two directors and a third node that only votes.
//!
//! Pacemaker is meant to run with a fence device, and has none here.

use crate::{HAMESH, report};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS, cluster_toml};
use hamesh_lab::host::{Host, Process, local_output};
use hamesh_lab::topology::{PRIORITIES, Topology};
use hamesh_lab::usage::mib;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::TIMEOUT;
use hamesh_lab::workdir::with_fresh_dir;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long the idle cost is measured, and how long each fault lasts.
const WINDOW: Duration = Duration::from_secs(20);

/// Gives a node its own host name, files and IPC objects. The arguments are the name and the
/// directory with `corosync.conf` and `cib.xml`.
const START_SCRIPT: &str = r#"
    hostname "$1"
    for dir in /run /dev/shm /var/lib/corosync /var/lib/pacemaker /var/log; do mount -t tmpfs tmpfs $dir; done
    mkdir /run/resource-agents
    install -d -o hacluster -g haclient /var/lib/pacemaker/cib /var/lib/pacemaker/pengine \
        /var/lib/pacemaker/cores /var/log/pacemaker
    install -o hacluster -g haclient -m 600 "$2/cib.xml" /var/lib/pacemaker/cib/

    corosync -f -c "$2/corosync.conf" &
    exec pacemakerd
"#;

#[derive(Clone, Copy)]
enum Program {
    Hamesh,
    /// With these lines in Corosync's section `totem`.
    Pacemaker(&'static str),
}

const PROGRAMS: [(&str, Program); 3] = [
    ("hamesh", Program::Hamesh),
    ("Pacemaker, defaults", Program::Pacemaker("")),
    (
        "Pacemaker, token of 1 s",
        Program::Pacemaker("token: 1000\ntoken_coefficient: 0"),
    ),
];

const HEADER: [&str; 6] = [
    "Program",
    "Power loss: outage",
    "Freeze: outage",
    "Two owners",
    "Idle holder: CPU",
    "Memory",
];

pub fn run() -> Result<()> {
    let (_, version, _) = local_output(Path::new("/usr/sbin/pacemakerd"), &["--version"], TIMEOUT)?;
    println!("{}", version.lines().next().unwrap_or_default());

    let mut rows = Vec::new();
    for (name, program) in PROGRAMS {
        let row = with_fresh_dir("pacemaker", |dir| measure(name, program, dir));
        rows.push(row.context(name)?);
    }

    println!("\n{}", report::markdown_table(HEADER, rows.into_iter()));
    Ok(())
}

/// Each fault has a new cluster, because Pacemaker does not recover from a freeze without fencing.
fn measure(name: &str, program: Program, dir: &Path) -> Result<[String; 6]> {
    let site = Site::start(program, &dir.join("power"))?;
    let (cpu_percent, memory) = site.measure_idle()?;
    let power_loss = site.observe(Site::cut_power)?;
    ensure!(
        power_loss.two_owners.is_zero(),
        "a host without power has answered"
    );
    drop(site);

    let site = Site::start(program, &dir.join("freeze"))?;
    let freeze = site.observe(|site| site.holder()?.signal_all(Signal::SIGSTOP))?;
    if let Program::Hamesh = program {
        ensure!(freeze.two_owners.is_zero(), "hamesh had two owners");
    }

    let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
    let two_owners = match freeze.final_owners {
        2.. => "Until the end".to_owned(),
        _ => seconds(freeze.two_owners),
    };
    Ok([
        name.to_owned(),
        seconds(power_loss.outage),
        seconds(freeze.outage),
        two_owners,
        format!("{cpu_percent:.1} %"),
        format!("{:.0} MiB", mib(memory)),
    ])
}

/// The effect of a fault within [`WINDOW`].
struct Outcome {
    outage: Duration,
    two_owners: Duration,
    /// The number of hosts that answer for the VIP at the end.
    final_owners: usize,
}

enum Nodes {
    Hamesh(Cluster),
    Pacemaker(Vec<Process>),
}

/// A cluster in which lb1 serves the VIP.
struct Site {
    nodes: Nodes,
    topology: Topology,
}

impl Site {
    fn start(program: Program, dir: &Path) -> Result<Self> {
        fs::create_dir(dir)?;
        let topology = Topology::new(dir, 1)?;
        let hosts = [
            (topology.directors[0].host.clone(), topology.mesh_address(0)),
            (topology.directors[1].host.clone(), topology.mesh_address(1)),
            (topology.witness.clone(), topology.mesh_address(WITNESS)),
        ];

        let nodes = match program {
            Program::Hamesh => Nodes::Hamesh(start_hamesh(&hosts)?),
            Program::Pacemaker(totem) => Nodes::Pacemaker(start_pacemaker(&hosts, totem, dir)?),
        };
        topology.wait_owner("lb1")?;
        sleep(SETTLE_TIME);
        Ok(Self { nodes, topology })
    }

    /// The process whose descendants are all daemons of lb1.
    fn holder(&self) -> Result<&Process> {
        match &self.nodes {
            Nodes::Hamesh(cluster) => cluster.process(0),
            Nodes::Pacemaker(processes) => Ok(&processes[0]),
        }
    }

    /// Returns the holder's CPU use in percent of a core, and its memory in bytes.
    fn measure_idle(&self) -> Result<(f64, u64)> {
        let holder = self.holder()?;
        self.topology.observer.set_paused(true);
        let before = holder.cpu_time();
        sleep(WINDOW);
        let used = holder.cpu_time().saturating_sub(before);

        self.topology.observer.set_paused(false);
        self.topology.wait_owner("lb1")?;
        Ok((
            used.div_duration_f64(WINDOW) * 100.0,
            holder.memory_with_libraries(),
        ))
    }

    fn cut_power(&self) -> Result<()> {
        let lb1 = &self.topology.directors[0];
        self.topology.lan.set_plugged(lb1.lan, false);
        self.topology.mesh.set_plugged(lb1.mesh, false);
        self.holder()?.signal_all(Signal::SIGSTOP)
    }

    fn observe(&self, inject: impl FnOnce(&Self) -> Result<()>) -> Result<Outcome> {
        let from = Instant::now();
        inject(self)?;
        sleep(WINDOW);

        let observer = &self.topology.observer;
        let owners = observer.owners();
        ensure!(owners.iter().any(|owner| owner == "lb2"), "no failover");
        let to = Instant::now();
        Ok(Outcome {
            outage: observer.longest_gap(from, to),
            two_owners: observer.overlap(from, to, |_| true),
            final_owners: owners.len(),
        })
    }
}

fn start_hamesh(hosts: &[(Host, Ipv4Addr)]) -> Result<Cluster> {
    let config = cluster_toml(VrrpVariant::V3, &PRIORITIES[..2]);
    let mut cluster = Cluster::configure_hosts(hosts, Path::new(HAMESH), &config)?;
    cluster.init_and_join(&mut |_| {})?;
    Ok(cluster)
}

fn start_pacemaker(hosts: &[(Host, Ipv4Addr)], totem: &str, dir: &Path) -> Result<Vec<Process>> {
    fs::write(dir.join("corosync.conf"), corosync_conf(hosts, totem))?;
    fs::write(dir.join("cib.xml"), cib())?;

    let start = |(host, _): &(Host, Ipv4Addr)| {
        let namespaces = ["--mount", "--uts", "--ipc"];
        let shell = ["sh", "-ec", START_SCRIPT, "sh", host.name()];
        let mut args: Vec<OsString> = namespaces.iter().chain(&shell).map(Into::into).collect();
        args.push(dir.into());
        host.start("pacemaker", Path::new("/usr/bin/unshare"), &args, &[])
    };
    hosts.iter().map(start).collect()
}

fn corosync_conf(hosts: &[(Host, Ipv4Addr)], totem: &str) -> String {
    let node = |(id, (host, address)): (u32, &(Host, Ipv4Addr))| {
        let name = host.name();
        format!("node {{\nnodeid: {id}\nname: {name}\nring0_addr: {address}\n}}\n")
    };
    let nodes: String = (1..).zip(hosts).map(node).collect();

    format!(
        "totem {{\nversion: 2\ncluster_name: bench\n{totem}\n}}\n\
         quorum {{\nprovider: corosync_votequorum\n}}\n\
         system {{\nmove_to_root_cgroup: no\n}}\n\
         nodelist {{\n{nodes}}}\n"
    )
}

/// One address that prefers lb1, with the monitor interval that its agent suggests.
fn cib() -> String {
    format!(
        r#"<cib validate-with="pacemaker-3.0" admin_epoch="0" epoch="1" num_updates="0">
  <configuration>
    <crm_config>
      <cluster_property_set id="cib-bootstrap-options">
        <nvpair id="stonith" name="stonith-enabled" value="false"/>
      </cluster_property_set>
    </crm_config>
    <nodes/>
    <resources>
      <primitive id="vip" class="ocf" provider="heartbeat" type="IPaddr2">
        <instance_attributes id="vip-attributes">
          <nvpair id="vip-ip" name="ip" value="{VIP}"/>
          <nvpair id="vip-prefix" name="cidr_netmask" value="{PREFIX}"/>
          <nvpair id="vip-nic" name="nic" value="{LAN_NIC}"/>
        </instance_attributes>
        <operations>
          <op id="vip-monitor" name="monitor" interval="10s"/>
        </operations>
      </primitive>
    </resources>
    <constraints>
      <rsc_location id="preferred" rsc="vip" node="lb1" score="100"/>
      <rsc_location id="voter" rsc="vip" node="witness" score="-INFINITY" resource-discovery="never"/>
    </constraints>
  </configuration>
  <status/>
</cib>
"#
    )
}
