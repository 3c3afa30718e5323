//! A cluster that shares its LAN with a peer, and the checks that most interoperability cases need.

use crate::harness::{hamesh, report_latency};
use crate::vrrp::{
    self, TAKEOVER_ADVERTS, advert_int, count_adverts, ensure_no_director_overlap,
    ensure_owned_since, is_director, unicast_options, wait_adverts,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::host::{Process, local_output};
use hamesh_lab::keepalived;
use hamesh_lab::observer::Observer;
use hamesh_lab::topology::{PRIORITIES, Topology, router_addresses};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use hamesh_lab::{ADVERT_SECONDS, VRID};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// The name of the peer's host.
pub const PEER: &str = "legacy";
/// Below the priority of every director.
pub const LOW_PRIORITY: u8 = 50;
/// Above the priority of every director.
pub const HIGH_PRIORITY: u8 = 250;
pub const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// Ownership that has not changed for this long is stable.
const STABLE_WINDOW: Duration = Duration::from_millis(500);
/// Advertisements that a MASTER may send after it is preempted, however slowly it runs: one that
/// crosses the winner's, and one whose timer expires before the MASTER reads its socket.
const MAX_ADVERTS_AFTER_PREEMPTION: usize = 2;

/// The settings that hamesh and the peer must agree on.
#[derive(Clone, Copy)]
pub struct Protocol {
    pub variant: VrrpVariant,
    pub interval: Duration,
}

impl Protocol {
    pub fn fast(variant: VrrpVariant) -> Self {
        Self {
            variant,
            interval: vrrp::shortest_interval(variant),
        }
    }

    pub fn with_default_interval(variant: VrrpVariant) -> Self {
        Self {
            variant,
            interval: vrrp::DEFAULT_INTERVAL,
        }
    }

    /// A `cluster.toml` in which `options` follow the keys of the VIP's table.
    pub fn cluster_toml(self, priorities: &[u8], options: &str) -> String {
        let default = format!("advertisement_interval = \"{ADVERT_SECONDS}s\"");
        let interval = format!(
            "advertisement_interval = \"{}ms\"",
            self.interval.as_millis()
        );
        cluster_toml(self.variant, priorities).replace(&default, &interval) + options
    }
}

pub struct Fixture {
    // Declared first, so that the daemons stop before their network is removed.
    pub cluster: Cluster,
    pub topology: Topology,
    pub protocol: Protocol,
    pub started: Instant,
}

impl Fixture {
    /// Forms a cluster with extra VIP `options`, and waits until lb1 owns the VIP.
    pub fn start(dir: &Path, protocol: Protocol, options: &str) -> Result<Self> {
        Self::start_on(
            new_topology(dir, protocol)?,
            protocol,
            &protocol.cluster_toml(&PRIORITIES, options),
        )
    }

    /// As [`Self::start`], with a prepared network and a complete `cluster.toml`.
    pub fn start_on(topology: Topology, protocol: Protocol, toml: &str) -> Result<Self> {
        let started = Instant::now();
        let cluster = Cluster::form(&topology, hamesh(), toml, |_| {})?;
        topology.wait_owner("lb1")?;
        Ok(Self {
            cluster,
            topology,
            protocol,
            started,
        })
    }

    /// The last check of every case.
    pub fn finish(self) -> Result<()> {
        ensure_no_director_overlap(&self.topology.observer, self.started)
    }

    pub fn stop_directors(&mut self) -> Result<()> {
        (0..PRIORITIES.len()).try_for_each(|node| self.cluster.stop(node))
    }

    pub fn start_directors(&mut self) -> Result<()> {
        (0..PRIORITIES.len()).try_for_each(|node| self.cluster.start(node, &[]))?;
        self.cluster.wait_all_connected()
    }

    pub fn reload_director(&self, node: usize, toml: &str) -> Result<()> {
        fs::write(self.cluster.cluster_file(node), toml)?;
        self.cluster.command(node, &["reload"]).map(drop)
    }

    pub fn reload_directors(&self, toml: &str) -> Result<()> {
        (0..PRIORITIES.len()).try_for_each(|node| self.reload_director(node, toml))
    }

    /// Writes the peer's `keepalived.conf`, with extra instance `options`.
    pub fn configure_keepalived(&self, priority: u8, options: &str) -> Result<()> {
        let Protocol { variant, interval } = self.protocol;
        let unicast = if variant.unicast {
            unicast_options(router_addresses(variant.ipv6).peer)
        } else {
            String::new()
        };
        keepalived::write_config(
            &self.topology.peer,
            variant,
            priority,
            &advert_int(interval),
            "",
            &(unicast + options),
        )
    }

    pub fn start_keepalived(&self, priority: u8, options: &str) -> Result<Process> {
        self.configure_keepalived(priority, options)?;
        vrrp::start_keepalived(&self.topology.peer)
    }

    /// Waits until the status of lb1 has a warning that contains `phrase`.
    pub fn wait_warning(&self, phrase: &str) -> Result<()> {
        let from = Instant::now();
        self.cluster
            .wait(0, &format!("the warning `{phrase}`"), |status| {
                status
                    .warnings
                    .iter()
                    .any(|warning| warning.contains(phrase))
            })?;
        report_latency(&format!("status warning `{phrase}`"), from.elapsed());
        Ok(())
    }

    /// Checks that `master` stays the only owner and the only advertiser for longer than a takeover
    /// would take.
    pub fn ensure_stable_master(&self, master: &str, priority: u8) -> Result<()> {
        self.ensure_stable_master_for(master, priority, TAKEOVER_ADVERTS)
    }

    /// As [`Self::ensure_stable_master`], for a number of advertisements.
    pub fn ensure_stable_master_for(
        &self,
        master: &str,
        priority: u8,
        adverts: usize,
    ) -> Result<()> {
        let (observer, from) = (&self.topology.observer, Instant::now());
        wait_adverts(observer, master, adverts)?;
        ensure_owned_since(observer, master, from)?;
        for advert in observer.adverts(from, Instant::now()) {
            let actual = (
                advert.host.as_str(),
                advert.header.version,
                advert.header.vrid,
                advert.header.priority,
            );
            let expected = (master, self.protocol.variant.version, VRID, priority);
            ensure!(
                actual == expected,
                "unexpected advertisement while {master} is MASTER: {advert:?}"
            );
        }
        Ok(())
    }

    /// Waits until `winner` has preempted `loser`, and checks that `loser` yielded to the first
    /// advertisement. `from` precedes the start of the winner.
    pub fn wait_preemption(&self, winner: &str, loser: &str, from: Instant) -> Result<()> {
        self.topology.wait_owner(winner)?;
        let observer = &self.topology.observer;
        let first = wait_for(&format!("an advertisement from {winner}"), || {
            let mut adverts = observer.adverts(from, Instant::now()).into_iter();
            adverts
                .find(|advert| advert.host == winner && advert.header.priority > 0)
                .context("none was sent")
        })?;
        let late = count_adverts(observer, loser, first.at);
        // Only the directors have `higher_prio_send_advert`.
        let final_adverts = usize::from(is_director(loser));
        ensure!(
            late <= MAX_ADVERTS_AFTER_PREEMPTION + final_adverts,
            "{loser} sent {late} advertisements after {winner} preempted it"
        );
        let label = if is_director(winner) {
            "overlap when hamesh preempts"
        } else {
            "overlap when the peer preempts"
        };
        report_latency(label, observer.overlap(from, Instant::now(), |_| true));
        Ok(())
    }
}

pub fn new_topology(dir: &Path, protocol: Protocol) -> Result<Topology> {
    Topology::with_vip(dir, 1, protocol.variant.vip(), PROBE_INTERVAL)
}

/// Waits until exactly one host answers ARP or neighbour discovery for the VIP, and that host is
/// `expected`. Unlike [`Topology::wait_owner`], it does not require that clients are served.
pub fn wait_sole_responder(observer: &Observer, expected: impl Fn(&str) -> bool) -> Result<()> {
    wait_for("the expected owner of the VIP", || {
        let owner = observer.stable_owner(STABLE_WINDOW);
        ensure!(
            owner.is_some_and(|owner| expected(&owner)),
            "the owners are {:?}",
            observer.owners()
        );
        Ok(())
    })
}

/// Checks with tshark that `capture` has at least `minimum` packets that match the display filter
/// `required`, and no packet that matches `forbidden`.
pub fn check_capture(
    capture: &Path,
    required: &str,
    minimum: usize,
    forbidden: &str,
) -> Result<()> {
    let count = decode(capture, required)?.lines().count();
    ensure!(count >= minimum, "only {count} packets match `{required}`");
    let packets = decode(capture, forbidden)?;
    ensure!(
        packets.is_empty(),
        "packets match `{forbidden}`:\n{packets}"
    );
    Ok(())
}

fn decode(capture: &Path, filter: &str) -> Result<String> {
    let args = [
        "-n",
        "-r",
        &capture.display().to_string(),
        "-o",
        "ip.check_checksum:TRUE",
        "-Y",
        filter,
    ];
    let (status, packets, error) = local_output(Path::new("tshark"), &args, TIMEOUT)?;
    ensure!(status.success(), "tshark failed: {error}");
    Ok(packets)
}
