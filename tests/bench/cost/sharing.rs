//! Many daemons that share the checks of many real servers: the time that they need to become
//! stable, their CPU time and memory, and the time that they need to remove a failed server.
//!
//! Only the holder of the VIP programs IPVS. The benchmark therefore observes each director's
//! desired table: its notifications give the time of a removal, and its API confirms the result.

use super::Options;
use super::figure::{Figure, Target, thousands};
use crate::ipvs;
use crate::lan::{Lan, restart_with, with_profile};
use crate::servers::{Listener, Servers, switchable_address};
use crate::services::{ChangeReader, Services};
use crate::statistics::{median, percentile};
use crate::status::{ServerStatus, Snapshot};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::host::Host;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use std::collections::BTreeMap;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const STABLE_TARGET: Target = Target::Value(60.0);
const REMOVAL_TARGET: Target = Target::Value(1.0);
/// The servers that fail. They belong to different services.
const FAILURES: u32 = 10;
/// The defaults of `[health]`.
const OBSERVERS: usize = 3;
const MIN_AGREEMENT: usize = 2;
/// The share of the observers' checks that must reach the servers.
const SUSTAINED_FRACTION: f64 = 0.9;

pub fn measure(dir: &Path, options: &Options) -> Result<Vec<Figure>> {
    let interval = *options.check_interval;
    let services = Services {
        servers: options.shared_servers,
        check_interval: interval,
        switchable: FAILURES,
        switchable_interval: interval,
    };
    let mut figures = Vec::new();
    for &directors in &options.directors {
        let label = format!(
            "{directors} daemons, {} servers",
            thousands(services.servers)
        );
        let mut measure = || {
            let mut testbed = Testbed::start(
                &dir.join(directors.to_string()),
                directors,
                services,
                &options.profile,
            )?;
            figures.push(testbed.measure_start(&label)?);
            figures.extend(testbed.measure_steady_state(&label, options.window())?);
            figures.extend(testbed.measure_removals(&label)?);
            anyhow::Ok(())
        };
        measure().with_context(|| label.clone())?;
    }
    Ok(figures)
}

struct Testbed {
    cluster: Cluster,
    services: Services,
    servers: Servers,
    switchable: Vec<Listener>,
    lan: Lan,
    /// When the restart of the daemons with the services began.
    restarted_at: Instant,
}

impl Testbed {
    /// Forms the cluster, and restarts all daemons with the services.
    fn start(dir: &Path, directors: u8, services: Services, profile: &str) -> Result<Self> {
        let lan = Lan::with_directors(dir, directors.into())?;
        let servers = Servers::connect(dir, lan.hosts(), "backend")?;
        let switchable = (0..FAILURES)
            .map(|number| servers.start_switchable(number))
            .collect::<Result<_>>()?;
        let vip = cluster_toml(
            VrrpVariant::V3,
            &(0..directors)
                .map(|number| 200 - number)
                .collect::<Vec<_>>(),
        );
        let vip = with_profile(&vip, profile);
        let mut cluster = ipvs::use_if_available(lan.configure_cluster(&vip)?);
        cluster.init_and_join(&mut |_| {})?;

        let restarted_at = Instant::now();
        restart_with(
            &mut cluster,
            &(vip + &ChangeReader::cluster_toml() + &services.cluster_toml()),
        )?;
        Ok(Self {
            cluster,
            services,
            servers,
            switchable,
            lan,
            restarted_at,
        })
    }

    /// Measures from the restart until all directors are stable in one pass over them.
    fn measure_start(&self, label: &str) -> Result<Figure> {
        // The checks are reassigned whenever a director appears, and each has its first result
        // within an interval.
        sleep(self.services.check_interval);
        for host in self.lan.hosts() {
            let expected = format!("{} to reach all nodes and servers", host.name());
            wait_for(&expected, || self.ensure_stable(host))?;
        }
        wait_for("all directors to stay stable", || {
            self.lan
                .hosts()
                .try_for_each(|host| self.ensure_stable(host))
        })?;
        let seconds = self.restarted_at.elapsed().as_secs_f64();

        // The holder's results suffice for that, so the observers can still be warming up.
        sleep(self.services.check_interval);
        Ok(Figure::new(format!("{label}: time until stable"), seconds, " s").target(STABLE_TARGET))
    }

    /// Fails unless `host` reports all nodes as reachable, lb1 as the holder and all servers as up.
    fn ensure_stable(&self, host: &Host) -> Result<()> {
        let status = Snapshot::fetch(host)?;
        ensure!(
            status.nodes.iter().all(|node| node.reachable),
            "a node is unreachable"
        );
        ensure!(
            status
                .vips
                .iter()
                .all(|vip| vip.holder.as_deref() == Some("lb1")),
            "lb1 is not the holder"
        );
        ensure!(
            status.servers_up() == self.services.servers,
            "{} servers are up",
            status.servers_up()
        );
        Ok(())
    }

    /// Measures for at least `window`. The checks are not spread evenly, so it measures whole check
    /// intervals.
    fn measure_steady_state(&self, label: &str, window: Duration) -> Result<[Figure; 2]> {
        let interval = self.services.check_interval;
        let intervals = u32::try_from(window.as_millis().div_ceil(interval.as_millis()))?;
        let daemons = (0..self.cluster.size())
            .map(|node| self.cluster.process(node))
            .collect::<Result<Vec<_>>>()?;
        let read_clocks = || {
            daemons
                .iter()
                .map(|daemon| (daemon.cpu_time(), Instant::now()))
                .collect::<Vec<_>>()
        };
        let (before, checks_before) = (read_clocks(), self.servers.checks());
        sleep(interval * intervals);
        let (checks, after) = (self.servers.checks() - checks_before, read_clocks());
        let cpu = before
            .into_iter()
            .zip(after)
            .map(|((cpu_before, start), (cpu_after, end))| {
                cpu_after
                    .saturating_sub(cpu_before)
                    .div_duration_f64(end - start)
                    * 100.0
            })
            .collect::<Vec<_>>();
        let memory = daemons
            .iter()
            .map(|daemon| Ok(daemon.memory()?.total_mib()))
            .collect::<Result<Vec<_>>>()?;
        let checks_per_server =
            checks as f64 / f64::from(intervals * (self.services.servers - FAILURES));
        println!("{label}: {checks_per_server:.2} checks per server in {interval:?}");
        println!("  % of a core, from the holder on: {cpu:.1?}\n  MiB: {memory:.0?}");
        let observers = OBSERVERS.min(daemons.len()) as f64;
        ensure!(
            checks_per_server >= observers * SUSTAINED_FRACTION,
            "checks are late; raise --check-interval"
        );
        let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
        Ok([
            Figure::new(format!("{label}: mean CPU"), mean(&cpu), " %"),
            Figure::new(format!("{label}: mean memory"), mean(&memory), " MiB"),
        ])
    }

    /// Stops the switchable servers, and reports the slowest of their removals.
    fn measure_removals(&mut self, label: &str) -> Result<Vec<Figure>> {
        let removals = self.fail_servers()?;
        let (mut from_first, mut from_agreement) = (Vec::new(), Vec::new());
        for (number, times) in (0..).zip(removals) {
            let (mut checking, mut following) = (Vec::new(), Vec::new());
            for (host, time) in self.lan.hosts().zip(times) {
                let server = ServerStatus::fetch(
                    host,
                    &self.services.service_of(number),
                    switchable_address(number),
                )?;
                ensure!(
                    server.effective_weight.is_none(),
                    "{} still has a failed server in its table",
                    host.name()
                );
                let is_checking = server
                    .observations
                    .iter()
                    .any(|observation| observation.director == host.name());
                if is_checking {
                    &mut checking
                } else {
                    &mut following
                }
                .push(time);
            }
            checking.sort_unstable();
            let delay = |from: Option<&Instant>, to: Option<&Instant>| {
                Some(to?.duration_since(*from?).as_secs_f64())
            };
            let all = || checking.iter().chain(&following);
            from_first.extend(delay(all().min(), all().max()));
            from_agreement.extend(delay(
                checking.get(MIN_AGREEMENT - 1),
                following.iter().max(),
            ));
        }
        let figure = |(work, delays): (&str, Vec<f64>)| {
            println!(
                "  seconds from the {work}: median {:.2} of {delays:.2?}",
                median(delays.iter().copied())
            );
            Figure::new(format!("{label}: {work}"), percentile(delays, 100), " s")
                .target(REMOVAL_TARGET)
        };
        let delays = [
            ("first to last removal", from_first),
            ("agreed failure to removal by the others", from_agreement),
        ];
        Ok(delays
            .into_iter()
            .filter(|(_, delays)| !delays.is_empty())
            .map(figure)
            .collect())
    }

    /// Returns for each failed server the time at which each director removed it.
    fn fail_servers(&mut self) -> Result<Vec<Vec<Instant>>> {
        let mut changes = ChangeReader::open(self.lan.hosts())?;
        self.switchable.clear();
        let mut removals = (0..FAILURES)
            .map(|number| (switchable_address(number), BTreeMap::new()))
            .collect::<BTreeMap<_, _>>();
        while removals
            .values()
            .any(|times| times.len() < self.cluster.size())
        {
            let change = changes.next_change()?;
            let times = removals.get_mut(&change.server).filter(|_| !change.up);
            times
                .with_context(|| format!("unexpected {change:?}"))?
                .insert(change.director, change.time);
        }
        Ok(removals
            .into_values()
            .map(|times| times.into_values().collect())
            .collect())
    }
}
