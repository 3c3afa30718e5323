//! The CPU time that one director needs when one real server changes its state, in a small and a
//! large configuration.
//!
//! One server is checked often, and the others only at the start. Periods in which that server
//! flaps alternate with equally long periods in which it does not. The difference is the cost of
//! the changes.

use super::figure::{Figure, Target, thousands};
use crate::ipvs;
use crate::ipvs_table::SERVERS;
use crate::lan::{Lan, with_profile};
use crate::servers::{Listener, Servers, switchable_address};
use crate::services::{ChangeReader, NEVER_AGAIN, Services};
use crate::statistics::median;
use crate::status::{ServerStatus, Snapshot};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::cluster_toml;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{wait_for, wait_until};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const TARGET: Target = Target::Value(2.0);
const SMALL: u32 = 100;
const FLAPPING_SERVER: u32 = 0;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than the time for which hamesh batches changes.
const CHANGE_INTERVAL: Duration = Duration::from_millis(200);
/// An odd number, so that the server is up in one quiet period and down in the next. A failed check
/// is cheaper than a successful one, and both kinds of period must have the same share of each.
const CHANGES_PER_PERIOD: u32 = 5;
/// A change costs less than the variation of one period, so the median needs many rounds. Each
/// lasts 4 s.
const ROUNDS: u32 = 25;

pub fn measure(dir: &Path) -> Result<Vec<Figure>> {
    let small = measure_size(&dir.join("small"), SMALL)?;
    let large = measure_size(&dir.join("large"), SERVERS)?;
    let figure = |work: String, value, unit| {
        Figure::new(
            format!("One server changes{work}{}", ipvs::remark()),
            value,
            unit,
        )
    };
    Ok(vec![
        figure(format!(" among {SMALL}: CPU"), small, " µs"),
        figure(format!(" among {}: CPU", thousands(SERVERS)), large, " µs"),
        figure(
            format!(": CPU among {} relative to {SMALL}", thousands(SERVERS)),
            large / small,
            "×",
        )
        .target(TARGET),
    ])
}

/// Returns the median CPU time per change in microseconds.
fn measure_size(dir: &Path, count: u32) -> Result<f64> {
    let services = Services {
        servers: count,
        check_interval: NEVER_AGAIN,
        switchable: 1,
        switchable_interval: CHECK_INTERVAL,
    };
    let lan = Lan::with_directors(dir, 1)?;
    let servers = Servers::connect(dir, lan.hosts(), "backend")?;
    let listener = Some(servers.start_switchable(FLAPPING_SERVER)?);
    // The slowest profile causes the least background work, whose variation is the noise of this
    // measurement.
    let toml = with_profile(&cluster_toml(VrrpVariant::V3, &PRIORITIES[..1]), "wan")
        + &ChangeReader::cluster_toml()
        + &services.cluster_toml();
    let mut cluster = ipvs::use_if_available(lan.configure_cluster(&toml)?);
    cluster.init(&mut |_| {})?;
    // Polling the status would delay the checks.
    wait_until("the first check of every server", || {
        servers.checks() >= u64::from(count - services.switchable)
    })?;
    wait_for("every server to be up", || {
        let up = Snapshot::fetch(lan.host(0))?.servers_up();
        ensure!(up == count, "{up} of {count} servers are up");
        Ok(())
    })?;
    let mut flapper = Flapper {
        servers: &servers,
        listener,
        changes: ChangeReader::open(lan.hosts())?,
    };
    // Verifies the effect of a change in each direction, and lets the work of the start finish.
    for _ in 0..2 {
        flapper.measure_period(cluster.process(0)?)?;
        flapper.verify_table(lan.host(0), services)?;
    }
    let mut samples = Vec::new();
    for _ in 0..ROUNDS {
        let process = cluster.process(0)?;
        samples.push(f64::midpoint(
            flapper.measure_period(process)?,
            flapper.measure_period(process)?,
        ));
    }
    println!("{count} servers, µs per change in each round: {samples:.0?}");
    let cost = median(samples);
    ensure!(
        cost > 0.0,
        "the cost of a change is below the noise; use a quieter machine"
    );
    Ok(cost)
}

struct Flapper<'a> {
    servers: &'a Servers,
    /// Present while the server is up.
    listener: Option<Listener>,
    changes: ChangeReader,
}

impl Flapper<'_> {
    /// Runs a period with changes and one without. Returns the extra CPU time per change in
    /// microseconds.
    fn measure_period(&mut self, director: &Process) -> Result<f64> {
        let (start, at_start) = (Instant::now(), director.cpu_time());
        (0..CHANGES_PER_PERIOD).try_for_each(|_| self.toggle())?;
        let after_changes = director.cpu_time();
        sleep(start.elapsed());
        let [busy, quiet] = [
            after_changes - at_start,
            director.cpu_time() - after_changes,
        ];
        Ok((busy.as_secs_f64() - quiet.as_secs_f64()) * 1e6 / f64::from(CHANGES_PER_PERIOD))
    }

    /// Stops or starts the server, and waits until the director reports the change.
    fn toggle(&mut self) -> Result<()> {
        let end = Instant::now() + CHANGE_INTERVAL;
        let up = self.listener.is_none();
        self.listener = up
            .then(|| self.servers.start_switchable(FLAPPING_SERVER))
            .transpose()?;
        let change = self.changes.next_change()?;
        ensure!(
            (change.server, change.up) == (switchable_address(FLAPPING_SERVER), up),
            "unexpected {change:?}"
        );
        sleep(end.saturating_duration_since(Instant::now()));
        Ok(())
    }

    fn verify_table(&self, host: &Host, services: Services) -> Result<()> {
        let server = ServerStatus::fetch(
            host,
            &services.service_of(FLAPPING_SERVER),
            switchable_address(FLAPPING_SERVER),
        )?;
        ensure!(
            server.effective_weight.is_some() == self.listener.is_some(),
            "the table does not follow the server"
        );
        Ok(())
    }
}
