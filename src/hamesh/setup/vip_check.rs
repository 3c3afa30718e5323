//! Checks that no other cluster serves the VIPs of a new one.
//!
//! One probe is enough for a VIP that has never answered. A VIP that has answered may be silent only
//! for the seconds of a failover, in which a command that is repeated in a loop would pass. Such a
//! VIP is recorded in the data directory, and must then stay silent for [`REQUIRED_SILENCE`].

use super::host::Host;
use super::lan::{self, LanObstacle};
use hamesh_config::Config;
use hamesh_kernel::netns;
use hamesh_kernel::thread::lock;
use hamesh_model::address::Mac;
use hamesh_model::link::LOOPBACK;
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_vrrp::neighbour::format_mac;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Longer than a failover with the default timers of hamesh or keepalived, and a repeated one.
const REQUIRED_SILENCE: Duration = Duration::from_secs(15);
/// The most silence that one round of probes shows. This process may have been paused before it.
const MAX_SILENCE_PER_ROUND: Duration = Duration::from_secs(5);
/// The pause between two rounds of probes.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// A reason not to create the cluster now.
#[derive(Debug, thiserror::Error)]
pub enum VipObstacle {
    #[error("{0} is already assigned to this host")]
    Assigned(IpAddr),
    #[error("{} is in use by the host with the MAC address {}", .0, format_mac(*.1))]
    Answered(IpAddr, Mac),
    #[error(
        "a VIP was in use earlier, and must stay silent for {REQUIRED_SILENCE:?} to rule out a \
         failover"
    )]
    RecentlyUsed,
    #[error(
        "a VIP was in use earlier, and {0}. If that LAN has no other host, delete the file \
         `used-vips` in the data directory, and start again"
    )]
    Disconnected(LanObstacle),
    #[error("{0:#}")]
    Untested(anyhow::Error),
}

/// Returns one of `vips` that is assigned to this host. A real server may have it on `lo`.
pub fn find_assigned(host: &Host, vips: impl IntoIterator<Item = IpAddr>) -> Option<IpAddr> {
    let is_assigned = |vip: &IpAddr| host.interface_with(*vip).is_some_and(|it| it != LOOPBACK);
    vips.into_iter().find(is_assigned)
}

/// Measures an uninterrupted silence of the VIPs.
#[derive(Default)]
struct Silence {
    duration: Duration,
    last_round: Option<Instant>,
}

impl Silence {
    /// Adds a silent round that has ended at `now`. Returns whether the silence is long enough.
    fn extend(&mut self, now: Instant) -> bool {
        if let Some(last_round) = self.last_round.replace(now) {
            self.duration += (now - last_round).min(MAX_SILENCE_PER_ROUND);
        }
        self.duration >= REQUIRED_SILENCE
    }
}

/// The check of one configuration's VRRP VIPs.
pub struct VipCheck {
    config: Config,
    /// Hosts that can show that this one is on the LAN, besides its gateways and cached neighbours.
    peers: Vec<IpAddr>,
    /// The VIPs that have been in use, also in earlier commands.
    used: BTreeSet<IpAddr>,
    silence: Silence,
}

impl VipCheck {
    /// Enters the network namespace of `config`, and reads the record of earlier checks.
    pub fn new(config: Config, peers: Vec<IpAddr>) -> Result<Self, VipObstacle> {
        let prepare = || {
            netns::enter(config.net_namespace.as_deref())?;
            DataDir::enter(&config.node.data_dir, DataDir::used_vips)
        };
        let used = prepare().map_err(VipObstacle::Untested)?;

        Ok(Self {
            config,
            peers,
            used,
            silence: Silence::default(),
        })
    }

    /// Runs rounds until the check has passed, or has found more than [`VipObstacle::RecentlyUsed`].
    pub fn complete(mut self) -> Result<(), VipObstacle> {
        let mut result = self.run_round();
        if let Err(obstacle @ VipObstacle::RecentlyUsed) = &result {
            println!("waiting: {obstacle}");
        }

        while let Err(VipObstacle::RecentlyUsed) = result {
            thread::sleep(ROUND_INTERVAL);
            result = self.run_round();
        }
        result
    }

    /// Probes each VIP. Succeeds if the cluster may be created now.
    pub fn run_round(&mut self) -> Result<(), VipObstacle> {
        if let Err(obstacle) = self.probe() {
            self.silence = Silence::default();
            if let VipObstacle::Assigned(vip) | VipObstacle::Answered(vip, _) = obstacle {
                self.record_use(vip);
            }
            return Err(obstacle);
        }

        if !self.needs_silence() {
            return Ok(());
        }
        if self.silence.extend(Instant::now()) {
            Ok(())
        } else {
            Err(VipObstacle::RecentlyUsed)
        }
    }

    fn probe(&self) -> Result<(), VipObstacle> {
        if let Some((vip, mac)) = lan::find_used_vip(&self.config).map_err(VipObstacle::Untested)? {
            return Err(VipObstacle::Answered(vip, mac));
        }
        if let Some(vip) = find_assigned(&Host::inspect(&[]), self.vips()) {
            return Err(VipObstacle::Assigned(vip));
        }
        if !self.needs_silence() {
            return Ok(());
        }

        // To a host that is cut off, every VIP is silent.
        let disconnection = lan::find_disconnected_lan(&self.config, &self.peers);
        match disconnection.map_err(VipObstacle::Untested)? {
            Some(obstacle) => Err(VipObstacle::Disconnected(obstacle)),
            None => Ok(()),
        }
    }

    fn vips(&self) -> impl Iterator<Item = IpAddr> {
        let instances = self.config.instances.values().filter(|it| it.uses_vrrp());
        instances.flat_map(|instance| instance.definition().addresses)
    }

    fn needs_silence(&self) -> bool {
        self.vips().any(|vip| self.used.contains(&vip))
    }

    fn record_use(&mut self, vip: IpAddr) {
        if !self.used.insert(vip) {
            return;
        }

        let store = |data_dir: &DataDir| data_dir.store_used_vips(&self.used);
        if let Err(error) = DataDir::enter(&self.config.node.data_dir, store) {
            eprintln!("warning: cannot record that {vip} is in use: {error:#}");
        }
    }
}

/// Continues a [`VipCheck`] in a thread, until it is dropped.
pub struct VipWatch {
    /// Describes the obstacle of the last round.
    obstacle: Arc<Mutex<Option<String>>>,
    started: Instant,
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl VipWatch {
    /// `obstacle` is the result of the last round of `check`.
    pub fn start(mut check: VipCheck, obstacle: &VipObstacle) -> Self {
        let obstacle = Arc::new(Mutex::new(Some(obstacle.to_string())));
        let (stop, stopped) = mpsc::channel();

        let latest = obstacle.clone();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(ROUND_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let result = check.run_round();
                *lock(&latest) = result.err().as_ref().map(VipObstacle::to_string);
            }
        });

        Self {
            obstacle,
            started: Instant::now(),
            stop,
            thread: Some(thread),
        }
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Describes why the cluster may not be created now. `None` if it may.
    pub fn obstacle(&self) -> Option<String> {
        lock(&self.obstacle).clone()
    }
}

impl Drop for VipWatch {
    /// Waits for the thread, so that `hamesh run` starts its supervisor without one.
    fn drop(&mut self) {
        self.stop.send(()).ok();
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the silence is long enough after silent rounds at these `seconds`.
    fn is_complete(seconds: impl IntoIterator<Item = u64>) -> bool {
        let start = Instant::now();
        let mut silence = Silence::default();

        let mut is_complete = false;
        for second in seconds {
            is_complete = silence.extend(start + Duration::from_secs(second));
        }
        is_complete
    }

    #[test]
    fn silence_counts_from_the_first_silent_round() {
        assert!(!is_complete(100..=114));
        assert!(is_complete(100..=115));
    }

    #[test]
    fn pause_between_two_failovers_is_no_silence() {
        assert!(!is_complete([0, 1, 600, 601]));
    }

    #[test]
    fn slow_rounds_of_many_vips_complete_the_silence() {
        assert!(is_complete([0, 20, 40, 60]));
    }
}
