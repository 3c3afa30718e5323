//! Two directors joined by four LANs, and the configuration of both programs.

use super::capture::{AdvertStats, OwnerTracker};
use crate::HAMESH;
use crate::routers::{self, Routers, list_vips};
use anyhow::Result;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::topology::Topology;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// The advertisement intervals at which hamesh uses the lease profile `fast`.
const FAST_INTERVALS: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(1);
const PRIORITIES: [u8; 2] = [150, 100];

pub struct Network {
    topology: Topology,
}

impl Network {
    pub fn new(dir: &Path) -> Result<Self> {
        let network = Self { topology: Topology::new(dir, 1)? };
        routers::connect(network.host(0), network.host(1))?;
        // lb3 is not a candidate, but shares the configuration and therefore needs the interfaces.
        routers::connect(network.host(2), network.host(3))?;
        Ok(network)
    }

    fn host(&self, number: usize) -> &Host {
        self.topology.directors.get(number).map_or(&self.topology.witness, |director| &director.host)
    }

    pub fn vip_count(&self, number: usize) -> Result<usize> {
        routers::vip_count(self.host(number))
    }

    /// A crashed machine reboots without its VIPs.
    pub fn remove_vips(&self, number: usize) -> Result<()> {
        self.host(number).netns().netlink(|handle| async move {
            for message in list_vips(&handle).await? {
                handle.address().del(message).execute().await?;
            }
            Ok(())
        })
    }

    /// The shortest intervals overload the machine, so the 125 ms lease of the profile `fast` would expire.
    pub fn cluster(&self, size: Routers, profile: Option<&str>) -> Result<Cluster> {
        let default_profile = if FAST_INTERVALS.contains(&size.interval) { "fast" } else { "default" };
        let profile = profile.unwrap_or(default_profile);
        let toml = format!("[lease]\nprofile = \"{profile}\"\n{}", size.cluster_toml(&PRIORITIES));
        Cluster::form(&self.topology, Path::new(HAMESH), &toml, |_| {})
    }

    pub fn keepalived(&self, number: usize, size: Routers) -> Result<Process> {
        size.start_keepalived(self.host(number), PRIORITIES[number])
    }

    pub fn capture_adverts(&self, window: Duration, size: Routers) -> Result<AdvertStats> {
        AdvertStats::capture(self.host(0), self.host(1), window, size.interval)
    }

    pub fn watch_owners(&self) -> Result<OwnerTracker> {
        OwnerTracker::watch([self.host(0), self.host(1)])
    }
}
