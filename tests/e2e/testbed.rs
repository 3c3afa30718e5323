//! A test network with a running cluster, and the steps that the health, members, notify and track
//! tests share.

use crate::harness::{hamesh, report_latency};
use crate::vrrp::{ensure_owned_since, run_on};
use anyhow::{Context, Result, bail, ensure};
use hamesh_balancer::health::ServiceStatus;
use hamesh_lab::VIP;
use hamesh_lab::cluster::{Cluster, cluster_toml, edit};
use hamesh_lab::host::Host;
use hamesh_lab::topology::{PRIORITIES, Topology};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{holds_for, wait_for, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

pub const LB1: usize = 0;
pub const LB2: usize = 1;
pub const LB3: usize = 2;
/// In order of decreasing priority.
pub const DIRECTORS: [usize; 3] = [LB1, LB2, LB3];

/// The interface that [`add_uplink`] creates.
pub const UPLINK: &str = "uplink";
/// The other end of [`UPLINK`]. Setting it down removes the carrier.
pub const UPLINK_PEER: &str = "provider";

/// Longer than a lease and than VRRP's master down interval, so that an unwanted failover has time
/// to happen.
pub const FAILOVER_WINDOW: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

pub struct Testbed {
    pub cluster: Cluster,
    pub topology: Topology,
    started: Instant,
}

impl Testbed {
    /// Starts a cluster with `start`, and waits until `owner` has the VIP.
    pub fn new(
        topology: Topology,
        owner: &str,
        start: impl FnOnce(&Topology) -> Result<Cluster>,
    ) -> Result<Self> {
        let started = Instant::now();
        let cluster = start(&topology)?;
        topology.wait_owner(owner)?;
        Ok(Self {
            cluster,
            topology,
            started,
        })
    }

    /// Three directors and a witness, with the VIP on lb1.
    pub fn form(topology: Topology, config: &str) -> Result<Self> {
        Self::new(topology, "lb1", |topology| {
            Cluster::form(topology, hamesh(), config, |_| {})
        })
    }

    /// As [`Self::form`], for a configuration with services.
    pub fn form_without_ipvs(topology: Topology, config: &str) -> Result<Self> {
        Self::new(topology, "lb1", |topology| {
            Cluster::form_without_ipvs(topology, hamesh(), config)
        })
    }

    pub fn host(&self, director: usize) -> &Host {
        &self.topology.directors[director].host
    }

    /// Deletes the runtime directory of the stopped `node`, as a reboot does.
    pub fn remove_runtime_dir(&self, node: usize) -> Result<()> {
        let runtime_dir = self.cluster.host(node).dir().join("hamesh.state");
        if runtime_dir.exists() {
            fs::remove_dir_all(runtime_dir)?;
        }
        Ok(())
    }

    pub fn reload(&self, director: usize, config: &str) -> Result<()> {
        fs::write(self.cluster.cluster_file(director), config)?;
        self.cluster.command(director, &["reload"]).map(drop)
    }

    pub fn reload_all(&self, config: &str) -> Result<()> {
        DIRECTORS
            .into_iter()
            .try_for_each(|director| self.reload(director, config))
    }

    /// The complete status, for the fields that [`Cluster::status`] omits.
    pub fn status_json(&self, node: usize) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.cluster.status_text(node, &["--json"])?,
        )?)
    }

    pub fn service(&self, director: usize, name: &str) -> Result<ServiceStatus> {
        let output = self
            .cluster
            .command(director, &["service", "show", name, "--json"])?;
        serde_json::from_str(&output).with_context(|| format!("parsing {output}"))
    }

    /// Waits until the service `name` satisfies `condition` on each of `directors`.
    pub fn wait_service(
        &self,
        directors: &[usize],
        name: &str,
        expected: &str,
        condition: impl Fn(&ServiceStatus) -> bool,
    ) -> Result<()> {
        directors.iter().try_for_each(|&director| {
            wait_for(
                &format!("{expected} on {}", self.cluster.name(director)),
                || {
                    let service = self.service(director, name)?;
                    ensure!(condition(&service), "last status: {service:?}");
                    Ok(())
                },
            )
        })
    }

    /// Waits until a director is in the VRRP state `state` and the verbose status has all of
    /// `reasons`.
    pub fn wait_state(&self, director: usize, state: &str, reasons: &[&str]) -> Result<()> {
        self.cluster.wait(director, state, |status| {
            status.vip().is_some_and(|vip| vip.state == state)
        })?;
        wait_for("the reason in the status", || {
            ensure_contains(
                &self.cluster.status_text(director, &["--verbose"])?,
                reasons,
            )
        })
    }

    /// Waits until `owner` has the VIP, and reports the time from this call to its first reply.
    pub fn wait_failover(&self, owner: &str, label: &str) -> Result<()> {
        let start = Instant::now();
        self.topology.wait_owner(owner)?;
        let first_reply = self
            .topology
            .observer
            .first_reply(start, |host| host == owner)
            .unwrap_or(start);
        report_latency(label, first_reply - start);
        Ok(())
    }

    /// Asserts that only `owner` has the VIP, without an outage, from `since` until
    /// [`FAILOVER_WINDOW`] from now.
    pub fn ensure_keeps_vip(&self, owner: &str, since: Instant) -> Result<()> {
        holds_for(FAILOVER_WINDOW, || {
            ensure_owned_since(&self.topology.observer, owner, since)
        })
    }

    pub fn ensure_never_two_owners(&self) -> Result<()> {
        let overlap = self
            .topology
            .observer
            .overlap(self.started, Instant::now(), |_| true);
        ensure!(overlap.is_zero(), "the VIP had two owners for {overlap:?}");
        Ok(())
    }
}

pub fn network(dir: &Path) -> Result<Topology> {
    Topology::with_vip(dir, 1, VIP.into(), PROBE_INTERVAL)
}

/// A `cluster.toml` that ends inside the VIP group's table. Its 3 s lease outlasts the stalls of an
/// overloaded machine.
pub fn base_config(variant: VrrpVariant) -> String {
    cluster_toml(variant, &PRIORITIES).replace(r#"profile = "default""#, r#"profile = "wan""#)
}

/// Like [`base_config`], with a 1 s lease for tests that wait for many leases to expire.
pub fn short_lease_config(variant: VrrpVariant) -> String {
    let config = cluster_toml(variant, &PRIORITIES);
    edit(&config, r#"profile = "default""#, r#"ttl = "1s""#)
}

/// Runs `ip` with space-separated arguments and returns its output.
pub fn ip(host: &Host, arguments: &str) -> Result<String> {
    let arguments: Vec<&str> = arguments.split(' ').collect();
    run_on(host, "ip", &arguments)
}

/// Creates an interface that carries no traffic.
pub fn add_uplink(host: &Host) -> Result<()> {
    ip(
        host,
        &format!("link add {UPLINK} type veth peer name {UPLINK_PEER}"),
    )?;
    host.set_link_up(UPLINK, true)?;
    host.set_link_up(UPLINK_PEER, true)?;
    wait_until("carrier", || {
        ip(host, &format!("link show {UPLINK}")).is_ok_and(|link| link.contains("state UP"))
    })
}

pub fn ensure_contains(text: &str, phrases: &[&str]) -> Result<()> {
    for phrase in phrases {
        ensure!(text.contains(phrase), "`{phrase}` is missing from:\n{text}");
    }
    Ok(())
}

/// Collects the output of a notify FIFO.
pub struct FifoReader {
    file: File,
    text: String,
}

impl FifoReader {
    pub fn open(path: &Path) -> Result<Self> {
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path);
        Ok(Self {
            file: file.with_context(|| format!("opening {}", path.display()))?,
            text: String::new(),
        })
    }

    /// Everything received so far.
    pub fn read(&mut self) -> Result<&str> {
        match self.file.read_to_string(&mut self.text) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error.into()),
            _ => Ok(&self.text),
        }
    }

    pub fn clear(&mut self) -> Result<()> {
        self.read()?;
        self.text.clear();
        Ok(())
    }
}

/// Asserts that a command failed with an error that contains all of `phrases`.
pub fn ensure_fails(result: Result<String>, phrases: &[&str]) -> Result<()> {
    match result {
        Ok(output) => {
            bail!("expected an error with {phrases:?}, but the command succeeded: {output}")
        }
        Err(error) => ensure_contains(&format!("{error:#}"), phrases),
    }
}
