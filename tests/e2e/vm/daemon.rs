//! A hamesh daemon on a host of the guest's [`Network`](super::network::Network).

use super::network::{
    DIRECTOR, EXTRA_VIPS, PORT, SERVERS, V4, V6, VIP, parse_ip, service_addr, socket_addr,
};
use super::table::{mark, open_ipvs, tcp_key};
use crate::harness::hamesh;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::MESH_PORT;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::metrics::{METRICS_ADDRESS, http_get};
use hamesh_lab::status::Status;
use hamesh_lab::wait::{TIMEOUT, wait_for, wait_until};
use hamesh_model::ipvs::{Scope, ServiceKey};
use hamesh_state::address::Family;
use nix::sys::signal::Signal;
use serde::de::DeserializeOwned;
use std::ffi::OsString;
use std::fs;
use std::os::unix::net::UnixStream;
use std::process::ExitStatus;
use std::thread::sleep;
use std::time::Duration;

/// An idle guest follows the host's clock. This lease survives a host that does not schedule QEMU
/// for three seconds.
pub const LEASE: Duration = Duration::from_secs(5);
/// The VIP of a service whose real servers are the directors themselves.
pub const LOCALNODE_VIP: &str = "10.5.0.104";
/// The firewall mark of a service.
pub const FWMARK: u32 = 7;
/// The name of the VIP group, and of its service, for each family.
pub const GROUPS: [&str; 2] = ["web", "web6"];

pub fn lease_toml() -> String {
    format!(
        "[lease]\nttl = \"{}s\"\ndamping = \"0s\"\n",
        LEASE.as_secs()
    )
}

/// A `[vip]` section. `priority` is a TOML value.
pub fn group_toml(name: &str, interface: &str, vrid: usize, vip: &str, priority: &str) -> String {
    let prefix = if parse_ip(vip).is_ipv4() { 24 } else { 64 };
    format!(
        "[vip.{name}]\ninterface = \"{interface}\"\nvrid = {vrid}\naddresses = [\"{vip}/{prefix}\"]\n\
         priority = {priority}\n"
    )
}

/// The lease and a VIP group for each family.
pub fn vips_toml(priority: &str) -> String {
    lease_toml()
        + &[V4, V6]
            .map(|family| group_toml(GROUPS[family], "eth0", 51 + family, VIP[family], priority))
            .concat()
}

/// A round-robin, direct-routing service with both real servers.
pub fn service_toml(family: usize) -> String {
    let [first, second] = SERVERS.map(|server| socket_addr(server[family], PORT));
    format!(
        "[service.{name}]\nvip = \"{name}\"\nlisten = \"{listen}\"\nscheduler = \"rr\"\nforwarding = \"direct\"\n\
         server = [{{ address = \"{first}\" }}, {{ address = \"{second}\" }}]\n",
        name = GROUPS[family],
        listen = service_addr(family),
    )
}

/// The size of the part of an IPVS table that belongs to hamesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableSize {
    pub services: usize,
    pub servers: usize,
}

pub const EMPTY_TABLE: TableSize = TableSize {
    services: 0,
    servers: 0,
};

pub struct Daemon {
    pub host: Host,
    process: Option<Process>,
}

impl Daemon {
    /// Writes `hamesh.toml`. `node_options` are additional lines of its `[node]` section.
    pub fn configure(host: &Host, address: &str, node_options: &str) -> Result<Self> {
        let (name, dir) = (host.name(), host.dir().display());
        let config = format!(
            "[node]\nname = \"{name}\"\nlisten = \"{address}:{MESH_PORT}\"\ndata_dir = \"{dir}/data\"\n\
             cluster = \"{dir}/cluster.toml\"\n{node_options}\n\
             [admin]\nsocket = \"{dir}/run/hamesh.sock\"\nlisten = \"{METRICS_ADDRESS}\"\n"
        );
        fs::write(host.dir().join("hamesh.toml"), config)?;
        Ok(Self {
            host: host.clone(),
            process: None,
        })
    }

    /// Creates and starts a cluster of one node on the network's director.
    pub fn bootstrap(director: &Host, node_options: &str, cluster_toml: &str) -> Result<Self> {
        let mut daemon = Self::configure(director, DIRECTOR[V4], node_options)?;
        daemon.write_cluster_toml(cluster_toml)?;
        daemon.command(&["init", "--force"])?;
        daemon.start()?;
        Ok(daemon)
    }

    /// Joins and starts two more nodes, and waits until any two of the three are a quorum.
    pub fn admit(&self, director: &mut Self, witness: &mut Self) -> Result<()> {
        self.wait_status("a quorum", |status| status.cluster.quorum)?;
        self.join(director, "director")?;
        self.join(witness, "witness")?;

        // A joint membership has three voters too, but still needs this node for a quorum.
        for daemon in [self, director, witness] {
            daemon.wait_status("a voter to spare", |status| {
                status.cluster.failure_margin == Some(1)
            })?;
        }
        Ok(())
    }

    /// Joins `daemon` to this node's cluster, and starts it.
    pub fn join(&self, daemon: &mut Self, role: &str) -> Result<()> {
        let output = self.command(&["token", "--role", role])?;
        daemon.command(&[
            "join",
            output
                .trim()
                .lines()
                .last()
                .context("hamesh token printed nothing")?,
        ])?;
        daemon.start()?;
        daemon.wait_status("a quorum", |status| status.cluster.quorum)
    }

    /// Drops this node's mesh traffic, so that it could neither renew nor acquire a lease.
    pub fn partition(&self) -> Result<()> {
        let script = "nft 'add table inet partition
            add chain inet partition in { type filter hook input priority 0; }
            add rule inet partition in udp dport 7112-7113 drop
            add rule inet partition in udp sport 7112-7113 drop
            add chain inet partition out { type filter hook output priority 0; }
            add rule inet partition out udp dport 7112-7113 drop'";
        self.host.bash(script).map(drop)
    }

    pub fn heal_partition(&self) -> Result<()> {
        self.host.bash("nft delete table inet partition").map(drop)
    }

    pub fn write_cluster_toml(&self, text: &str) -> Result<()> {
        Ok(fs::write(self.host.dir().join("cluster.toml"), text)?)
    }

    pub fn reload(&self, cluster_toml: &str) -> Result<()> {
        self.write_cluster_toml(cluster_toml)?;
        self.command(&["reload"]).map(drop)
    }

    /// Runs a CLI command with this node's configuration.
    pub fn command(&self, words: &[&str]) -> Result<String> {
        self.host.output(hamesh(), &self.arguments(words), TIMEOUT)
    }

    fn arguments(&self, words: &[&str]) -> Vec<OsString> {
        let config = [
            "--config".into(),
            self.host.dir().join("hamesh.toml").into(),
        ];
        words.iter().map(OsString::from).chain(config).collect()
    }

    pub fn start(&mut self) -> Result<()> {
        self.process = Some(
            self.host
                .start("hamesh", hamesh(), &self.arguments(&["run"]), &[])?,
        );
        Ok(())
    }

    pub fn process(&mut self) -> Result<&mut Process> {
        self.process.as_mut().context("hamesh was not started")
    }

    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        let process = self.process()?;
        // The supervisor forwards the other signals.
        if matches!(signal, Signal::SIGSTOP | Signal::SIGCONT) {
            process.signal_hamesh(signal)
        } else {
            process.signal(signal)
        }
    }

    /// Stops the daemon with SIGSTOP, and returns when its lease has certainly expired.
    pub fn freeze_past_lease(&mut self) -> Result<()> {
        let process = self.process()?;
        process.signal_hamesh(Signal::SIGSTOP)?;
        wait_until("hamesh to stop after SIGSTOP", || {
            process.state() == Some('T')
        })?;
        sleep(LEASE);
        Ok(())
    }

    pub fn kill(&mut self) -> Result<()> {
        self.process()?.kill()
    }

    /// Sends SIGTERM and expects a successful exit.
    pub fn stop(&mut self) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        let status = self.wait_exit()?;
        ensure!(status.success(), "hamesh ended with {status} after SIGTERM");
        Ok(())
    }

    pub fn wait_exit(&mut self) -> Result<ExitStatus> {
        self.process()?
            .wait(TIMEOUT)?
            .context("hamesh did not exit")
    }

    pub fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.host.dir().join("hamesh.log"))?)
    }

    /// The result of `hamesh status --json`, without the cost of starting a process.
    pub fn status<T: DeserializeOwned>(&self) -> Result<T> {
        self.get("/v1/status")
    }

    /// Requests `path` from the API.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let mut stream = UnixStream::connect(self.host.dir().join("run/hamesh.sock"))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(serde_json::from_str(&http_get(&mut stream, path)?)?)
    }

    pub fn wait_status(&self, expected: &str, condition: impl Fn(&Status) -> bool) -> Result<()> {
        wait_for(&format!("{expected} on {}", self.host.name()), || {
            let status = self.status()?;
            ensure!(condition(&status), "last status: {status:?}");
            Ok(())
        })
    }

    pub fn wait_warning(&self, text: &str) -> Result<()> {
        self.wait_status(&format!("the warning `{text}`"), |status| {
            status.warnings.iter().any(|line| line.contains(text))
        })
    }

    /// Waits until the gate is open for every VIP group.
    pub fn wait_gate_open(&self) -> Result<()> {
        let is_open = |status: &Status| {
            !status.vips.is_empty() && status.vips.iter().all(|vip| vip.gate == "open")
        };
        self.wait_status("an open gate", is_open)
    }

    pub fn check_table(&self, expected: TableSize) -> Result<()> {
        let addresses = VIP
            .into_iter()
            .chain(EXTRA_VIPS)
            .chain([LOCALNODE_VIP])
            .map(parse_ip)
            .collect();
        let keys = [ServiceKey::Mark(mark(FWMARK), Family::V4)].into();
        let table = open_ipvs(&self.host)?.table(&Scope { addresses, keys })?;
        let servers = table.values().map(|service| service.servers.len()).sum();
        let size = TableSize {
            services: table.len(),
            servers,
        };
        ensure!(
            size == expected,
            "{} has {size:?}, expected {expected:?}",
            self.host.name()
        );
        Ok(())
    }

    pub fn wait_table(&self, expected: TableSize) -> Result<()> {
        wait_for("the IPVS table", || self.check_table(expected))
    }

    /// Checks the address and weight of each real server of the main IPv4 service. `expected` is
    /// sorted by address.
    pub fn check_weights(&self, expected: &[(&str, u32)]) -> Result<()> {
        let servers = open_ipvs(&self.host)?.servers(&tcp_key(service_addr(V4)))?;
        let mut weights: Vec<_> = servers
            .iter()
            .map(|entry| (entry.endpoint.ip, entry.server.weight))
            .collect();
        weights.sort_unstable();
        let expected: Vec<_> = expected
            .iter()
            .map(|&(address, weight)| (parse_ip(address), weight))
            .collect();
        ensure!(
            weights == expected,
            "the weights are {weights:?}, expected {expected:?}"
        );
        Ok(())
    }
}
