//! Two directors that run the same program on four LANs. The first has the higher priority.
//!
//! hamesh has two more nodes for its quorum.

use super::capture::{AdvertStats, OwnerTracker};
use crate::lan::Lan;
use crate::program::Program;
use crate::routers::{self, Routers, list_vips, vip_count};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::Process;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Limits the wait for one director to own all addresses.
pub const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);
/// The pause between two phases.
const PHASE_PAUSE: Duration = Duration::from_secs(5);
/// A new MASTER repeats its gratuitous ARP after 5 s. During a failback, that would look like
/// another change of owner.
const REPEAT_PAUSE: Duration = Duration::from_secs(7);
const PRIORITIES: [u8; 2] = [150, 100];
const MASTER: usize = 0;
const BACKUP: usize = 1;

pub struct SteadyState {
    /// MASTER and BACKUP, as fractions of one core.
    pub cpu: [f64; 2],
    /// MASTER and BACKUP, in MiB.
    pub memory: [f64; 2],
    pub adverts: AdvertStats,
}

/// A time is `None` if it exceeds [`SETTLE_TIMEOUT`].
pub struct Transitions {
    /// From killing the MASTER until the BACKUP has announced every address.
    pub failover: Option<Duration>,
    /// The time between the first and the last address announcement of the killed director after
    /// its restart. Repeated announcements of an address do not count.
    pub failback: Option<Duration>,
    /// The number of owner changes after that restart, counted in virtual routers.
    pub failback_changes: u64,
}

enum Daemons {
    Hamesh(Cluster),
    Keepalived([Process; 2]),
}

pub struct Testbed {
    daemons: Daemons,
    routers: Routers,
    lan: Lan,
}

impl Testbed {
    /// Returns when the first director has all addresses. `profile` is hamesh's lease profile.
    pub fn start(dir: &Path, program: Program, routers: Routers, profile: &str) -> Result<Self> {
        let lan = Lan::new(dir, &["lb1", "lb2", "lb3", "witness"])?;
        routers::connect(lan.host(MASTER), lan.host(BACKUP))?;
        // lb3 is not a candidate, but shares the configuration and therefore needs the interfaces.
        routers::connect(lan.host(2), lan.host(3))?;
        let daemons = match program {
            Program::Hamesh => {
                let toml = format!(
                    "[lease]\nprofile = \"{profile}\"\n{}",
                    routers.cluster_toml(&PRIORITIES)
                );
                let mut cluster = lan.configure_cluster(&toml)?;
                cluster.init_and_join(&mut |_| {})?;
                Daemons::Hamesh(cluster)
            }
            Program::Keepalived => {
                let start = |node| routers.start_keepalived(lan.host(node), PRIORITIES[node]);
                Daemons::Keepalived([start(MASTER)?, start(BACKUP)?])
            }
        };

        // The count fails if an address is added during its dump.
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let all = routers.addresses();
        while let count = vip_count(lan.host(MASTER))
            && !count.as_ref().is_ok_and(|&count| count >= all)
        {
            ensure!(
                Instant::now() < deadline,
                "expected {all} addresses after {SETTLE_TIMEOUT:?}, counted {count:?}"
            );
            sleep(PHASE_PAUSE / 5);
        }
        sleep(PHASE_PAUSE);
        Ok(Self {
            daemons,
            routers,
            lan,
        })
    }

    pub fn measure_steady_state(&self, window: Duration) -> Result<SteadyState> {
        let processes = match &self.daemons {
            Daemons::Hamesh(cluster) => [cluster.process(MASTER)?, cluster.process(BACKUP)?],
            Daemons::Keepalived(processes) => processes.each_ref(),
        };
        let (start, before) = (Instant::now(), processes.map(Process::cpu_time));
        let adverts = AdvertStats::capture(
            self.lan.host(MASTER),
            self.lan.host(BACKUP),
            window,
            self.routers.interval,
        )?;
        let (elapsed, after) = (start.elapsed(), processes.map(Process::cpu_time));
        Ok(SteadyState {
            cpu: [MASTER, BACKUP].map(|node| {
                after[node]
                    .saturating_sub(before[node])
                    .div_duration_f64(elapsed)
            }),
            memory: [
                processes[MASTER].memory()?.total_mib(),
                processes[BACKUP].memory()?.total_mib(),
            ],
            adverts,
        })
    }

    /// Kills the MASTER, and starts it again.
    pub fn measure_transitions(&mut self) -> Result<Transitions> {
        let owners = OwnerTracker::watch([self.lan.host(MASTER), self.lan.host(BACKUP)])?;
        self.kill_master()?;
        let failover = owners.wait_owns_all(BACKUP, self.routers, SETTLE_TIMEOUT);
        sleep(REPEAT_PAUSE);
        owners.reset();
        self.restart_master()?;
        let has_returned = owners
            .wait_owns_all(MASTER, self.routers, SETTLE_TIMEOUT)
            .is_some();
        sleep(PHASE_PAUSE);
        let failback = owners.takeover_span(MASTER).filter(|_| has_returned);
        Ok(Transitions {
            failover,
            failback,
            failback_changes: owners.changes(),
        })
    }

    fn kill_master(&mut self) -> Result<()> {
        match &mut self.daemons {
            Daemons::Hamesh(cluster) => cluster.kill(MASTER),
            Daemons::Keepalived(processes) => {
                processes[MASTER].kill()?;
                // A crashed machine reboots without its VIPs.
                self.lan.host(MASTER).netns().netlink(|handle| async move {
                    for message in list_vips(&handle).await? {
                        handle.address().del(message).execute().await?;
                    }
                    Ok(())
                })
            }
        }
    }

    fn restart_master(&mut self) -> Result<()> {
        match &mut self.daemons {
            Daemons::Hamesh(cluster) => cluster.start(MASTER, &[])?,
            Daemons::Keepalived(processes) => {
                processes[MASTER] = self
                    .routers
                    .start_keepalived(self.lan.host(MASTER), PRIORITIES[MASTER])?;
            }
        }
        Ok(())
    }
}
