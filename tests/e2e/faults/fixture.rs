//! The cluster that every fault scenario starts from, and the checks that follow every scenario.

use super::tokens::{RaftLogs, TokenSampler};
use crate::harness::{TestCase, hamesh, report_latency, seed};
use crate::testbed::short_lease_config;
pub use crate::testbed::{LB1, LB2, LB3};
use crate::vrrp::{ensure_no_director_overlap, ensure_owned_since};
use anyhow::{Context, Result, ensure};
use hamesh_lab::GROUP;
use hamesh_lab::cluster::{Cluster, WITNESS, edit};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::Host;
use hamesh_lab::switch::Fault;
use hamesh_lab::topology::{PRIORITIES, Topology};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for, wait_until};
use hamesh_lab::{LAN_NIC, VRID};
use nix::mount::{MntFlags, umount2};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// All nodes, with the holder last, as in a rolling change.
pub const NODES: [usize; 4] = [WITNESS, LB3, LB2, LB1];

/// The lease duration of [`default_config`].
pub const LEASE: Duration = Duration::from_secs(1);
/// How long a fault is kept in place to see that nothing more happens: several times [`LEASE`].
pub const FAULT_DURATION: Duration = Duration::from_secs(6);
/// The same for faults whose effect is random or builds up.
pub const SOAK_DURATION: Duration = Duration::from_secs(15);
/// The value for [`Fixture::set_tracker`] that causes FAULT.
pub const TRACK_FAULT: i16 = -254;

/// A `cluster.toml` with one VIP group and a lease of [`LEASE`].
pub fn default_config() -> String {
    short_lease_config(VrrpVariant::V3)
}

/// A `cluster.toml` whose lease outlasts a restart of the daemon, even on an overloaded machine.
pub fn long_lease_config() -> String {
    edit(&default_config(), "ttl = \"1s\"", "ttl = \"10s\"")
}

/// The section of the additional VIP group `extraN`. `priorities` is the content of its priority
/// table.
pub fn extra_group(number: u8, addresses: &[&str], priorities: &str) -> String {
    format!(
        "[vip.extra{number}]\ninterface = \"{LAN_NIC}\"\nvrid = {}\naddresses = {addresses:?}\n\
         priority = {{ {priorities} }}\n",
        VRID + number
    )
}

/// Injects a fault and checks its effect. It may leave daemons stopped or frozen.
pub trait Scenario: FnOnce(&mut Fixture) -> Result<()> + 'static {}
impl<F: FnOnce(&mut Fixture) -> Result<()> + 'static> Scenario for F {}

/// A test that runs `body` on a cluster with [`default_config`].
pub fn scenario(name: &str, body: impl Scenario) -> TestCase {
    scenario_with(name, default_config(), body)
}

/// A test that runs `body` on a cluster with the given `cluster.toml`.
pub fn scenario_with(name: &str, config: String, body: impl Scenario) -> TestCase {
    TestCase::new(format!("faults::{name}"), move |dir| {
        Fixture::start(dir, &config)?.run(body)
    })
    .needs(&["ip"])
}

/// Like [`scenario`], but `prepare` changes the network and the nodes' files before the cluster
/// forms. Its result is passed to `body`.
pub fn prepared_scenario<T: 'static>(
    name: &str,
    prepare: fn(&Topology, &Cluster) -> Result<T>,
    body: fn(&mut Fixture, &mut T) -> Result<()>,
) -> TestCase {
    let test = move |dir: &Path| {
        let (fixture, mut prepared) = Fixture::start_prepared(dir, &default_config(), prepare)?;
        fixture.run(|fixture| body(fixture, &mut prepared))
    };
    TestCase::new(format!("faults::{name}"), test).needs(&["ip"])
}

/// A test in which the VIP must stay on [`LB1`], without an outage.
pub fn harmless_scenario(name: &str, body: impl Scenario) -> TestCase {
    scenario(name, |fixture| fixture.expect_undisturbed(body))
}

/// A test in which the VIP must only move by handover, never because a lease expired.
pub fn handover_scenario(name: &str, body: impl Scenario) -> TestCase {
    scenario_with(name, long_lease_config(), |fixture| {
        fixture.expect_lease_expiry(false);
        body(fixture)
    })
}

/// The session and fencing token under which the VIP is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    pub session: u64,
    pub token: u64,
}

/// A cluster on its test network. Initially [`LB1`] holds the VIP and the witness is the Raft
/// leader.
pub struct Fixture {
    pub cluster: Cluster,
    pub topology: Topology,
    created: Instant,
    expiry_expected: Option<bool>,
}

impl Fixture {
    pub fn start(dir: &Path, config: &str) -> Result<Self> {
        Ok(Self::start_prepared(dir, config, |_, _| Ok(()))?.0)
    }

    fn start_prepared<T>(
        dir: &Path,
        config: &str,
        prepare: fn(&Topology, &Cluster) -> Result<T>,
    ) -> Result<(Self, T)> {
        let created = Instant::now();
        let topology = Topology::new(dir, seed()?)?;
        let mut cluster = Cluster::configure(&topology, hamesh(), config)?;
        let prepared = prepare(&topology, &cluster)?;
        cluster
            .init_and_join(&mut |_| {})
            .context("forming the cluster")?;
        let fixture = Self {
            cluster,
            topology,
            created,
            expiry_expected: None,
        };
        fixture.wait_leader(WITNESS)?;
        fixture.wait_healthy()?;
        Ok((fixture, prepared))
    }

    fn run(mut self, scenario: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let sampler = TokenSampler::start(&self.cluster);
        let start = Instant::now();
        let result = scenario(&mut self).and_then(|()| {
            let end = Instant::now();
            let outage = self
                .topology
                .observer
                .longest_gap(start, end)
                .max(self.topology.clients[1].0.longest_outage(start, end));
            report_latency("longest outage", outage);
            self.recover().context("recovering after the fault")
        });
        // A safety violation is reported even if the scenario failed too.
        self.check_single_owner()?;
        result?;
        let false_claims = self.topology.observer.false_claims(start, Instant::now());
        ensure!(
            false_claims.is_empty(),
            "a host advertised the VIP without serving it: {false_claims:?}"
        );
        sampler.check()?;
        self.check_logs()
    }

    /// Fails if two directors have ever answered for the VIP at once.
    pub fn check_single_owner(&self) -> Result<()> {
        ensure_no_director_overlap(&self.topology.observer, self.created)
    }

    fn check_logs(&mut self) -> Result<()> {
        let last_index = self.cluster.status(LB1)?.cluster.applied;
        // One clean stop ensures that one log records every commit. The others are read as a crash
        // leaves them.
        self.cluster.stop(LB1)?;
        [LB2, LB3, WITNESS]
            .into_iter()
            .try_for_each(|node| self.cluster.kill(node))?;
        let logs = RaftLogs::read(&self.cluster)?;
        logs.check_tokens()?;
        let expired = logs.first_expiry().is_some_and(|index| index <= last_index);
        let found = if expired { "an unexpected" } else { "no" };
        ensure!(
            self.expiry_expected
                .is_none_or(|expected| expected == expired),
            "the log has {found} lease expiry"
        );
        Ok(())
    }

    /// Requires that a lease has expired by the end of the test, or that none has.
    pub fn expect_lease_expiry(&mut self, expected: bool) {
        self.expiry_expected = Some(expected);
    }

    /// Starts stopped daemons, resumes frozen ones, and waits until the VIP is back on [`LB1`].
    pub fn recover(&mut self) -> Result<()> {
        for node in NODES {
            if self.cluster.is_running(node) {
                self.cluster.thaw(node)?;
            } else {
                self.cluster.start(node, &[])?;
            }
        }
        self.wait_healthy()
    }

    /// Waits until all nodes are connected, every director could take the VIP, and [`LB1`] serves
    /// it.
    pub fn wait_healthy(&self) -> Result<()> {
        self.cluster.wait_all_connected()?;
        self.cluster
            .wait(LB1, "every director to be a candidate", |status| {
                status
                    .vip()
                    .is_some_and(|vip| vip.candidates.len() == PRIORITIES.len())
            })?;
        self.wait_owner(LB1)?;
        self.cluster.wait(LB1, "its grant", |status| {
            status.vip().and_then(|vip| vip.holder.as_deref()) == Some("lb1")
        })?;
        Ok(())
    }

    pub fn wait_owner(&self, node: usize) -> Result<()> {
        self.topology.wait_owner(self.cluster.name(node))
    }

    /// Checks that no probe sent more than `gate_timeout` from now is answered. The kernel enforces
    /// this bound, so it holds on a slow machine too.
    pub fn expect_silence_after(&self, gate_timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + gate_timeout;
        holds_for(gate_timeout * 2, || {
            let answer = self.topology.observer.first_reply(deadline, |_| true);
            ensure!(
                answer.is_none(),
                "the VIP was answered after the gate's deadline"
            );
            Ok(())
        })
    }

    /// Waits until `address`, with its prefix length, is present or absent on the interfaces of
    /// `director`.
    pub fn wait_address(&self, director: usize, address: &str, present: bool) -> Result<()> {
        wait_for(
            &format!(
                "{address} to be {}",
                if present { "added" } else { "removed" }
            ),
            || {
                let addresses =
                    self.host(director)
                        .output(Path::new("ip"), &["-brief", "address"], TIMEOUT)?;
                ensure!(
                    addresses.contains(address) == present,
                    "the addresses are: {addresses}"
                );
                Ok(())
            },
        )
    }

    pub fn wait_leader(&self, node: usize) -> Result<()> {
        let name = self.cluster.name(node);
        self.cluster
            .wait(node, "Raft leadership", |status| {
                status.cluster.leader.as_deref() == Some(name)
            })
            .map(drop)
    }

    /// Waits until the status of `node` has a warning that contains all of `words`.
    pub fn wait_warning(&self, node: usize, words: &[&str]) -> Result<()> {
        let matches = |warning: &String| words.iter().all(|word| warning.contains(word));
        self.cluster
            .wait(node, &format!("a warning with {words:?}"), |status| {
                status.warnings.iter().any(matches)
            })?;
        Ok(())
    }

    /// Injects a fault and checks that [`LB2`] takes over, announces the VIP and keeps it while the
    /// fault lasts. Returns the value of `inject`, which may be a guard that keeps the fault in
    /// place.
    pub fn expect_failover<T>(&mut self, inject: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let (before, start) = (self.grant(LB1)?, Instant::now());
        let fault = inject(self)?;
        self.wait_owner(LB2)?;
        self.expect_owner_stays(LB2)?;
        let announcements = self.topology.observer.announcements(start, Instant::now());
        ensure!(
            announcements
                .iter()
                .any(|(_, host)| host == self.cluster.name(LB2)),
            "lb2 sent no gratuitous ARP"
        );
        // After a handover the successor serves before its grant is in the log.
        self.cluster.wait(LB2, "a larger token", |status| {
            status.vip().and_then(|vip| vip.token) > Some(before.token)
        })?;
        Ok(fault)
    }

    /// Checks that `node` alone answers for the VIP, continuously, for [`FAULT_DURATION`].
    pub fn expect_owner_stays(&self, node: usize) -> Result<()> {
        let start = Instant::now();
        holds_for(FAULT_DURATION, || self.check_owned_since(node, start))
    }

    /// Runs `fault` and checks that [`LB1`] kept its grant and answered for the VIP throughout.
    pub fn expect_undisturbed(
        &mut self,
        fault: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let (before, start) = (self.grant(LB1)?, Instant::now());
        fault(self)?;
        self.check_owned_since(LB1, start)?;
        let after = self.grant(LB1)?;
        ensure!(
            after == before,
            "the grant changed from {before:?} to {after:?}"
        );
        self.check_requests_answered(start)
    }

    pub fn check_owned_since(&self, node: usize, start: Instant) -> Result<()> {
        ensure_owned_since(&self.topology.observer, self.cluster.name(node), start)
    }

    /// Checks that every client request since `start` gets a reply, however late.
    fn check_requests_answered(&self, start: Instant) -> Result<()> {
        let end = Instant::now();
        wait_until("a reply to every client request", || {
            self.topology
                .clients
                .iter()
                .all(|(client, _)| client.unanswered(start, end).is_empty())
        })
    }

    /// The current grant, according to `node`.
    pub fn grant(&self, node: usize) -> Result<Grant> {
        let status = self.cluster.status(node)?;
        let grant = status.vip().and_then(|vip| {
            Some(Grant {
                session: vip.session?,
                token: vip.token?,
            })
        });
        grant.with_context(|| format!("the VIP has no holder: {status:?}"))
    }

    pub fn host(&self, director: usize) -> &Host {
        &self.topology.directors[director].host
    }

    /// Cuts `node` off the mesh network until the returned fault is dropped.
    pub fn isolate(&self, node: usize) -> Fault {
        self.topology.mesh.cut(
            &[self.topology.mesh_port(node)],
            &self.topology.mesh_ports_except(node),
            FrameFilter::Any,
        )
    }

    /// Blocks one UDP port of `node` on the mesh network, in both directions.
    pub fn block_port(&self, node: usize, port: u16) -> Fault {
        self.topology.mesh.cut(
            &[self.topology.mesh_port(node)],
            &self.topology.mesh_ports_except(node),
            FrameFilter::Udp(port),
        )
    }

    /// Drops all LAN frames to and from `director`. Its carrier stays up.
    pub fn cut_lan(&self, director: usize) -> Fault {
        self.topology.lan.cut(
            &[self.topology.directors[director].lan],
            &self.topology.lan_ports_except(director, &[]),
            FrameFilter::Any,
        )
    }

    /// Reloads each director with [`default_config`] plus a tracked file of its own.
    pub fn add_trackers(&self) -> Result<()> {
        self.add_trackers_to(&default_config())
    }

    /// Like [`Fixture::add_trackers`], for a `config` that ends within the VIP's section.
    pub fn add_trackers_to(&self, config: &str) -> Result<()> {
        for director in [LB3, LB2, LB1] {
            let track = format!(
                "track = [{{ file = \"{}\", weight = 1 }}]\n",
                self.tracked_file(director).display()
            );
            self.reload(director, &format!("{config}{track}"))?;
        }
        self.wait_healthy()
    }

    /// Adds `value` to the priority of `director`. Needs [`Fixture::add_trackers`].
    pub fn set_tracker(&self, director: usize, value: i16) -> Result<()> {
        Ok(fs::write(self.tracked_file(director), value.to_string())?)
    }

    fn tracked_file(&self, director: usize) -> PathBuf {
        self.cluster.data_dir(director).with_extension("track")
    }

    /// Pins the VIP to `node` and waits until it serves.
    pub fn move_vip(&self, node: usize) -> Result<()> {
        self.cluster.command(
            LB3,
            &["vip", "move", GROUP, "--to", self.cluster.name(node)],
        )?;
        self.wait_owner(node)
    }

    pub fn unpin_vip(&self) -> Result<()> {
        self.cluster
            .command(LB3, &["vip", "unpin", GROUP])
            .map(drop)
    }

    pub fn write_config(&self, node: usize, config: &str) -> Result<()> {
        let file = self.cluster.cluster_file(node);
        fs::write(&file, config).with_context(|| format!("writing {}", file.display()))
    }

    /// Replaces the `cluster.toml` of `node` and runs `hamesh reload`.
    pub fn reload(&self, node: usize, config: &str) -> Result<()> {
        self.write_config(node, config)?;
        self.cluster.command(node, &["reload"]).map(drop)
    }

    pub fn reload_all(&self, config: &str) -> Result<()> {
        NODES
            .into_iter()
            .try_for_each(|node| self.reload(node, config))
    }

    /// Everything that the daemon of `node` has logged.
    pub fn log(&self, node: usize) -> String {
        fs::read_to_string(self.cluster.log(node)).unwrap_or_default()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Disk scenarios mount the data directories, which would prevent their removal.
        for node in NODES {
            umount2(&self.cluster.data_dir(node), MntFlags::MNT_DETACH).ok();
        }
    }
}

/// Ends a network fault, once it has affected at least one frame.
pub fn heal(fault: Fault) -> Result<()> {
    wait_until("the fault to affect a frame", || {
        fault.affected_frames() > 0
    })
}
