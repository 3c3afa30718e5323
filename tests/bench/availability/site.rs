//! One program in a network of its own, and the steps that situations are made of.
//!
//! A step that has no counterpart in keepalived, such as any step on the witness, does nothing
//! there.

use super::config::{Config, LAN_ADDRESSES, Mesh, SCRIPT};
use super::daemons::{Daemons, power_file, reload_keepalived};
use super::rating::{Disruption, Measurement, Wait};
use super::situations::Situation;
use crate::program::Program;
use crate::tracked_process;
use anyhow::{Context, Result, ensure};
use hamesh_lab::busy_connection::BusyConnection;
use hamesh_lab::client::EchoServer;
use hamesh_lab::cluster::{self, Cluster};
use hamesh_lab::disk::{LoopDisk, SmallDisk};
use hamesh_lab::guest::Guest;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::idle_connections::IdleConnections;
use hamesh_lab::push_stream::PushStream;
use hamesh_lab::switch::Port;
use hamesh_lab::topology::Topology;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{ADVERT_SECONDS, LAN_NIC, PREFIX, VIP};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The preferred director.
pub const LB1: usize = 0;
pub const LB2: usize = 1;
pub const WITNESS: usize = 2;
pub const NODES: [usize; 3] = [LB1, LB2, WITNESS];

const WITNESS_MAC: [u8; 6] = [2, 0, 10, 77, 0, 14];

const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const ADVERT_INTERVAL: Duration = Duration::from_secs(ADVERT_SECONDS as u64);
/// An outage or a second owner within this time before the end of a fault has lasted until that end.
const FAULT_END_WINDOW: Duration = Duration::from_millis(120);
/// The measurement continues at least this long after the last step. Both programs have detected
/// any fault by then.
const AFTERMATH: Duration = Duration::from_secs(6);
/// It then continues until one director has served the VIP for this long.
const STABLE_TIME: Duration = Duration::from_secs(1);
/// If lb1 is running, the measurement waits this long after the last step for the VIP to return
/// there.
const FAILBACK_TIMEOUT: Duration = Duration::from_secs(10);
/// The measurement ends this long after the last step at the latest.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// `RestartSec` and `RestartPreventExitStatus` of hamesh.service. keepalived is restarted in the
/// same way.
const RESTART_DELAY: Duration = Duration::from_millis(100);
const FINAL_EXIT_CODES: [i32; 2] = [7, 78];
/// A daemon that takes longer to stop is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Two directors and a witness. The topology's other hosts are bystanders on the LAN.
pub struct Site {
    daemons: Daemons,
    pub topology: Topology,
    program: Program,
    witness_lan: Port,
    /// For each node, whether its daemon is restarted when it exits.
    supervised: [bool; 3],
    incidents: Vec<String>,
    /// The end of the latest fault.
    fault_end: Option<Instant>,
    /// Open with [`Config::measures_disruption`].
    connection: Option<BusyConnection>,
    /// Open with [`Situation::move_kind`].
    stream: Option<PushStream>,
    /// lb1, with [`Config::holder_is_guest`].
    guest: Option<Guest>,
    /// Open to that guest.
    idle_connections: Option<IdleConnections>,
    /// One for each director with [`Config::tracks_process`].
    tracked: Vec<Process>,
}

impl Site {
    /// Returns when lb1 serves the VIP.
    pub fn new(dir: &Path, program: Program, config: Config) -> Result<Self> {
        let topology = Topology::with_vip(dir, 1, VIP.into(), PROBE_INTERVAL)?;
        let witness_lan = topology
            .lan
            .attach(&topology.witness, LAN_NIC, WITNESS_MAC)?;
        topology
            .witness
            .add_address(LAN_NIC, LAN_ADDRESSES[WITNESS], PREFIX)?;

        let hosts = NODES.map(|node| {
            let address = match config.mesh {
                Mesh::Lan => LAN_ADDRESSES[node],
                Mesh::Separate | Mesh::Both => topology.mesh_address(topology_index(node)),
            };
            (host(&topology, node).clone(), address)
        });
        install_script(&topology, config)?;
        let daemons = Daemons::launch(program, &hosts, config, dir)?;

        topology.wait_owner(hosts[LB1].0.name())?;
        let mut site = Self {
            daemons,
            topology,
            program,
            witness_lan,
            supervised: [true; 3],
            incidents: Vec::new(),
            fault_end: None,
            connection: None,
            stream: None,
            guest: None,
            idle_connections: None,
            tracked: Vec::new(),
        };
        if config.tracks_process {
            site.track_processes(config)?;
        }
        if config.measures_disruption {
            site.prepare_disruption()?;
        }
        if config.holder_is_guest {
            site.move_holder_into_guest()?;
        }
        Ok(site)
    }

    fn move_holder_into_guest(&mut self) -> Result<()> {
        self.guest = Some(self.daemons.move_into_guest(LB1)?);
        self.topology.wait_owner(self.host(LB1).name())?;
        if let Some(cluster) = self.cluster() {
            cluster.status_text(LB2, &["--wait=30s", "--check"])?;
        }

        let client = self.topology.clients[0].0.host();
        self.idle_connections = Some(IdleConnections::open(client, VIP.into())?);
        Ok(())
    }

    /// The directors' files differ from here on, which `hamesh join` would not accept.
    fn track_processes(&mut self, config: Config) -> Result<()> {
        for node in [LB1, LB2] {
            let process = tracked_process::start(self.host(node))?;
            self.tracked.push(process);

            if let Some(cluster) = self.cluster() {
                let text = config.to_cluster_toml() + &tracked_process::track_toml(self.host(node));
                fs::write(cluster.cluster_file(node), text)?;
                cluster.command(node, &["reload"])?;
            }
        }
        self.wait(STABLE_TIME)
    }

    /// Discards the transitions of the start, and opens the connection.
    fn prepare_disruption(&mut self) -> Result<()> {
        for (node, state) in [(LB1, "MASTER"), (LB2, "BACKUP")] {
            let file = self.run_file(node, "transitions");
            wait_for(&format!("the notify script for {state}"), || {
                let states = fs::read_to_string(&file)?;
                ensure!(
                    states.lines().any(|line| line == state),
                    "it ran for {states:?}"
                );
                Ok(())
            })?;
        }

        // keepalived starts its scripts concurrently, so an earlier one may finish last.
        self.wait(STABLE_TIME)?;
        for node in [LB1, LB2] {
            fs::write(self.run_file(node, "transitions"), "")?;
        }

        let client = self.topology.clients[0].0.host();
        self.connection = Some(BusyConnection::open(client, self.host(LB1), VIP.into())?);
        Ok(())
    }

    fn disruption(&self) -> Result<Option<Disruption>> {
        let Some(connection) = &self.connection else {
            return Ok(None);
        };

        let mut transitions = 0;
        for node in [LB1, LB2] {
            let states = fs::read_to_string(self.run_file(node, "transitions"))?;
            transitions += states.lines().count();
        }
        Ok(Some(Disruption {
            transitions,
            is_reset: connection.was_reset()?,
        }))
    }

    /// Plays a situation, and waits for the service to return.
    pub fn measure(&mut self, situation: &Situation) -> Result<Measurement> {
        if situation.move_kind.is_some() {
            let client = self.topology.clients[0].0.host();
            let directors = [LB1, LB2].map(|node| self.host(node));
            self.stream = Some(PushStream::open(client, &directors, VIP.into())?);
            self.wait(STABLE_TIME)?;
        }

        self.wait_until_between_adverts()?;
        let from = Instant::now();
        (situation.play)(self)
            .with_context(|| format!("playing the situation on {}", self.program))?;
        if self.guest.is_some() {
            // The idle connections end in the guest, so they are tested once it has the VIP again.
            self.wait(STABLE_TIME)?;
            self.topology.wait_owner(self.host(LB1).name())?;
        }
        let is_served = self.wait_for_recovery()?;
        let to = Instant::now();

        Ok(Measurement {
            outage: self.outage(from, to),
            still_down: !is_served,
            outage_after_fault: self.outage_after_fault(to),
            two_owners: self.topology.observer.overlap(from, to, |_| true),
            two_owners_until_fault_end: self.had_two_owners_at_fault_end(),
            disruption: self.disruption()?,
            wait: self.stream.as_ref().map(|stream| Wait {
                longest: stream.longest_wait(),
                has_ended: !stream.is_waiting(),
            }),
            working_connections: self
                .idle_connections
                .as_ref()
                .map(IdleConnections::count_working),
            takeovers: self.count_takeovers(from, to),
            incidents: self.incidents.clone(),
        })
    }

    /// Returns whether the VIP is served.
    fn wait_for_recovery(&mut self) -> Result<bool> {
        let start = Instant::now();
        self.wait(AFTERMATH)?;
        while start.elapsed() < RECOVERY_TIMEOUT {
            if let Ok(owner) = self
                .topology
                .wait_stable_service(STABLE_TIME, Duration::ZERO)
            {
                let expects_failback = self.supervised[LB1] && owner != self.host(LB1).name();
                if !expects_failback || start.elapsed() > FAILBACK_TIMEOUT {
                    return Ok(true);
                }
            }
            self.wait(RESTART_DELAY)?;
        }
        Ok(false)
    }

    fn count_takeovers(&self, from: Instant, to: Instant) -> usize {
        // The first holder may have answered its last probe just before the first step.
        let mut spans = self.topology.observer.spans(from - 10 * PROBE_INTERVAL, to);
        spans.dedup_by_key(|span| span.host);
        spans.len().saturating_sub(1)
    }

    fn outage(&self, from: Instant, to: Instant) -> Duration {
        let clients = self.topology.clients.iter();
        let totals = clients.map(|(client, _)| {
            client
                .outages(from, to)
                .iter()
                .map(|(start, end)| *end - *start)
                .sum()
        });
        totals.max().unwrap_or_default()
    }

    fn outage_after_fault(&self, to: Instant) -> Option<Duration> {
        let end = self.fault_end?;
        if self.outage(end - FAULT_END_WINDOW, end).is_zero() {
            return None;
        }
        Some(self.outage(end, to))
    }

    fn had_two_owners_at_fault_end(&self) -> bool {
        let Some(end) = self.fault_end else {
            return false;
        };
        let overlap = self
            .topology
            .observer
            .overlap(end - FAULT_END_WINDOW, end, |_| true);
        !overlap.is_zero()
    }

    pub fn host(&self, node: usize) -> &Host {
        host(&self.topology, node)
    }

    /// The file that the node's processes see as `/run/NAME`.
    pub fn run_file(&self, node: usize, name: &str) -> PathBuf {
        self.host(node).dir().join("run").join(name)
    }

    pub fn lan_port(&self, node: usize) -> Port {
        if node == WITNESS {
            self.witness_lan
        } else {
            self.topology.directors[node].lan
        }
    }

    pub fn mesh_port(&self, node: usize) -> Port {
        self.topology.mesh_port(topology_index(node))
    }

    pub fn guest(&mut self) -> Result<&mut Guest> {
        self.guest.as_mut().context("the holder is not a guest")
    }

    /// `None` for keepalived.
    pub fn cluster(&self) -> Option<&Cluster> {
        match &self.daemons {
            Daemons::Hamesh { cluster, .. } => Some(cluster),
            Daemons::Keepalived(_) => None,
        }
    }

    /// The disks of [`super::config::Storage::Faulty`]. keepalived has none.
    pub fn disks(&self) -> &[SmallDisk] {
        match &self.daemons {
            Daemons::Hamesh { disks, .. } => disks,
            Daemons::Keepalived(_) => &[],
        }
    }

    /// The disk of `node` with [`super::config::Storage::Ext4`]. keepalived has none.
    pub fn loop_disk(&self, node: usize) -> Option<&LoopDisk> {
        match &self.daemons {
            Daemons::Hamesh { loop_disks, .. } => loop_disks.get(node),
            Daemons::Keepalived(_) => None,
        }
    }

    fn record(&mut self, incident: String) {
        if !self.incidents.contains(&incident) {
            self.incidents.push(incident);
        }
    }
}

/// Time, and the service manager.
impl Site {
    /// Lets time pass, and restarts daemons that exit.
    pub fn wait(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while let Some(remaining) = end.checked_duration_since(Instant::now()) {
            sleep(remaining.min(RESTART_DELAY));
            for node in NODES {
                self.supervise(node)?;
            }
        }
        Ok(())
    }

    /// Like [`Site::wait`], for a fault that the caller ends next.
    pub fn keep_fault(&mut self, time: Duration) -> Result<()> {
        self.wait(time)?;
        self.record_fault_end();
        Ok(())
    }

    pub fn record_fault_end(&mut self) {
        self.fault_end = Some(Instant::now());
    }

    fn supervise(&mut self, node: usize) -> Result<()> {
        if !self.supervised[node] {
            return Ok(());
        }
        let Some(process) = self.daemons.process(node) else {
            return Ok(());
        };
        let Some(status) = process.wait(Duration::ZERO)? else {
            return Ok(());
        };

        let cause = status
            .code()
            .map_or_else(|| status.to_string(), |code| code.to_string());
        self.record(format!(
            "{} on {} exited with {cause}",
            self.program,
            self.host(node).name()
        ));
        if status
            .code()
            .is_some_and(|code| FINAL_EXIT_CODES.contains(&code))
        {
            self.supervised[node] = false;
            return Ok(());
        }
        self.daemons.start(node)
    }

    /// VRRP's timeout runs from the last advertisement, so a fault midway between two gives
    /// keepalived's mean failover time.
    fn wait_until_between_adverts(&mut self) -> Result<()> {
        let now = Instant::now();
        let adverts = self
            .topology
            .observer
            .adverts(now - ADVERT_INTERVAL * 3 / 2, now);
        let Some(last) = adverts.last() else {
            return Ok(());
        };

        let mut midpoint = last.at + ADVERT_INTERVAL / 2;
        if midpoint < now {
            midpoint += ADVERT_INTERVAL;
        }
        self.wait(midpoint - now)
    }

    /// Does nothing if the daemon is running.
    pub fn start(&mut self, node: usize) -> Result<()> {
        self.supervised[node] = true;
        if self.daemons.running_process(node)?.is_some() {
            return Ok(());
        }
        self.daemons.start(node)
    }

    /// Sends SIGTERM, and waits for the exit.
    pub fn stop(&mut self, node: usize) -> Result<()> {
        if let Some(process) = self.daemons.running_process(node)? {
            process.signal(Signal::SIGTERM)?;
            if process.wait(STOP_TIMEOUT)?.is_none() {
                self.record(format!(
                    "{} on {} did not stop",
                    self.program,
                    self.host(node).name()
                ));
            }
        }
        self.kill(node)
    }

    pub fn restart(&mut self, node: usize) -> Result<()> {
        self.stop(node)?;
        self.start(node)
    }
}

/// Faults.
impl Site {
    /// Kills all processes. They are not restarted.
    pub fn kill(&mut self, node: usize) -> Result<()> {
        self.supervised[node] = false;
        self.daemons
            .process(node)
            .map_or(Ok(()), |process| process.kill())
    }

    /// Kills the process that runs VRRP. In both programs, its parent restarts it.
    pub fn kill_child(&mut self, node: usize) -> Result<()> {
        let id = match self.cluster() {
            Some(cluster) => cluster.process(node)?.daemon_id()?.try_into()?,
            None => fs::read_to_string(self.run_file(node, "vrrp.pid"))?
                .trim()
                .parse()?,
        };
        Ok(kill(Pid::from_raw(id), Signal::SIGKILL)?)
    }

    /// Ends the tracked process of a director, whose clients then get no replies.
    pub fn kill_tracked_process(&mut self, node: usize) -> Result<()> {
        self.topology.directors[node].echo_server = None;
        self.tracked[node].kill()
    }

    pub fn start_tracked_process(&mut self, node: usize) -> Result<()> {
        let echo_server = EchoServer::start(self.host(node), VIP.into())?;
        self.topology.directors[node].echo_server = Some(echo_server);
        self.tracked[node] = tracked_process::start(self.host(node))?;
        Ok(())
    }

    pub fn freeze(&mut self, node: usize) -> Result<()> {
        self.daemons
            .running_process(node)?
            .map_or(Ok(()), |process| process.signal_all(Signal::SIGSTOP))
    }

    pub fn thaw(&mut self, node: usize) -> Result<()> {
        self.daemons
            .running_process(node)?
            .map_or(Ok(()), |process| process.signal_all(Signal::SIGCONT))
    }

    /// Affects the LAN and the mesh.
    pub fn set_carrier(&self, node: usize, carrier: bool) -> Result<()> {
        self.topology
            .lan
            .set_carrier(self.lan_port(node), carrier)?;
        self.topology
            .mesh
            .set_carrier(self.mesh_port(node), carrier)
    }

    /// Affects the LAN and the mesh.
    pub fn set_plugged(&self, node: usize, plugged: bool) {
        self.topology.lan.set_plugged(self.lan_port(node), plugged);
        self.topology
            .mesh
            .set_plugged(self.mesh_port(node), plugged);
    }

    pub fn power_off(&mut self, node: usize) -> Result<()> {
        self.set_plugged(node, false);
        self.kill(node)?;

        // These do not survive a reboot.
        let host = self.host(node);
        if let Some(stream) = &self.stream {
            stream.forget_connections(host);
        }
        host.remove_address(LAN_NIC, VIP)?;
        host.bash("nft flush ruleset; rm -f /run/*.pid")?;
        if let Some(cluster) = self.cluster().filter(|cluster| node < cluster.size()) {
            // The directory is missing if the node has never had a lease.
            fs::remove_dir_all(cluster.socket(node).with_file_name("hamesh.state")).ok();
            forget_boot(&cluster.data_dir(node).join("power-fencing.json"))?;
        }
        Ok(())
    }

    /// The machine boots in no time.
    pub fn power_on(&mut self, node: usize) -> Result<()> {
        fs::write(power_file(self.host(node)), "on")?;
        self.set_plugged(node, true);
        self.start(node)
    }

    /// Powers off the director that serves the VIP, if any, to show whether an earlier fault has
    /// cost the redundancy.
    pub fn crash_holder(&mut self) -> Result<()> {
        self.wait_until_between_adverts()?;
        let holder = self
            .topology
            .observer
            .owners()
            .first()
            .and_then(|name| self.topology.director_index(name));
        holder.map_or(Ok(()), |node| self.power_off(node))
    }
}

/// Commands.
impl Site {
    /// Runs a command of hamesh, and returns whether it succeeded.
    pub fn run_command(&mut self, node: usize, words: &[&str]) -> bool {
        let Some(cluster) = self.cluster() else {
            return true;
        };
        let Err(error) = cluster.command(node, words) else {
            return true;
        };
        println!("{error:#}");

        let name = words
            .iter()
            .copied()
            .take_while(|word| !word.starts_with(['-', '/']))
            .collect::<Vec<_>>()
            .join(" ");
        let outcome = if error.to_string().contains("exit status: 7:") {
            "was refused"
        } else {
            "failed"
        };
        self.record(format!(
            "`hamesh {name}` on {} {outcome}",
            self.host(node).name()
        ));
        false
    }

    /// Replaces the running binary in the least disruptive way that the program has.
    pub fn upgrade(&mut self, node: usize) -> Result<()> {
        if self.program == Program::Keepalived {
            return self.restart(node);
        }
        self.run_command(node, &["upgrade"]);
        Ok(())
    }

    /// Changes the configuration of all nodes, and returns whether the change stays in effect.
    pub fn apply(&mut self, config: Config) -> Result<bool> {
        self.apply_with(config, &[])
    }

    /// Like [`Site::apply`], for an operator who accepts any risk.
    pub fn force_apply(&mut self, config: Config) -> Result<()> {
        self.apply_with(config, &["--force"]).map(drop)
    }

    fn apply_with(&mut self, config: Config, options: &[&str]) -> Result<bool> {
        install_script(&self.topology, config)?;
        if self.program == Program::Hamesh {
            fs::write(self.run_file(LB1, "new.toml"), config.to_cluster_toml())?;
            return Ok(self.run_command(
                LB1,
                &[&["config", "apply", "/run/new.toml"], options].concat(),
            ));
        }

        for director in [LB2, LB1] {
            let host = self.host(director).clone();
            let process = self
                .daemons
                .running_process(director)?
                .context("keepalived is not running")?;
            if !reload_keepalived(&host, process, director, config)? {
                self.record(format!("keepalived on {} refused the reload", host.name()));
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// All hosts share one kernel, so this changes the boot ID in the record of power fencing, if there
/// is one.
fn forget_boot(record: &Path) -> Result<()> {
    let Ok(text) = fs::read_to_string(record) else {
        return Ok(());
    };
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(fs::write(
        record,
        text.replace(boot_id.trim(), "an earlier boot"),
    )?)
}

/// The topology has a third director before its witness.
fn topology_index(node: usize) -> usize {
    if node == WITNESS {
        cluster::WITNESS
    } else {
        node
    }
}

fn host(topology: &Topology, node: usize) -> &Host {
    if node == WITNESS {
        &topology.witness
    } else {
        &topology.directors[node].host
    }
}

fn install_script(topology: &Topology, config: Config) -> Result<()> {
    let Some(text) = config.script else {
        return Ok(());
    };
    for node in NODES {
        let file = host(topology, node)
            .dir()
            .join(SCRIPT.trim_start_matches('/'));
        fs::write(&file, text)?;
        fs::set_permissions(&file, Permissions::from_mode(0o755))?;
    }
    Ok(())
}
