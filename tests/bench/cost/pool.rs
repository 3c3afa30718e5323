//! The time from `hamesh service add` until every director uses the new server.

use super::figure::{Figure, Target};
use crate::ipvs;
use crate::lan::Lan;
use crate::statistics::median;
use crate::status::ServerStatus;
use anyhow::{Result, ensure};
use hamesh_lab::VIP;
use hamesh_lab::cluster::cluster_toml;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const TARGET_MS: Target = Target::Value(1000.0);
const ROUNDS: u8 = 15;
/// Lets Raft become idle, as it is before most changes.
const PAUSE: Duration = Duration::from_secs(3);

pub fn measure(dir: &Path) -> Result<Vec<Figure>> {
    let lan = Lan::with_directors(dir, PRIORITIES.len())?;
    let service =
        format!("[service.web]\nvip = 'web'\nlisten = '{VIP}:80'\nforwarding = 'direct'\n");
    let toml = cluster_toml(VrrpVariant::V3, &PRIORITIES) + &service;
    let mut cluster = ipvs::use_if_available(lan.configure_cluster(&toml)?);
    cluster.init_and_join(&mut |_| {})?;

    let mut samples = Vec::new();
    for round in 1..=ROUNDS {
        sleep(PAUSE);
        let server = SocketAddrV4::new(Ipv4Addr::new(10, 9, 0, round), 80);
        let node = usize::from(round) % cluster.size();

        let start = Instant::now();
        cluster.command(node, &["service", "add", "web", &server.to_string()])?;
        for host in lan.hosts() {
            wait_for("the new server", || {
                let weight = ServerStatus::fetch(host, "web", server)?.effective_weight;
                ensure!(weight.is_some(), "it is not in the table");
                Ok(())
            })?;
        }
        samples.push(start.elapsed().as_secs_f64() * 1000.0);
    }

    let slowest = samples.iter().copied().fold(0.0, f64::max);
    let figure = |statistic, value| {
        let work = format!(
            "An added server reaches 3 directors{}: {statistic}",
            ipvs::remark()
        );
        Figure::new(work, value, " ms")
    };
    Ok(vec![
        figure("median", median(samples)),
        figure("slowest of 15", slowest).target(TARGET_MS),
    ])
}
