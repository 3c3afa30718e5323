//! The dashboard's traffic graphs, in a real browser and with the counters of real IPVS.

use super::daemon::{Daemon, group_toml, service_toml};
use super::network::{Network, V4, VIP, service_addr};
use crate::observe::browser::Browser;
use crate::observe::nginx;
use anyhow::{Result, ensure};
use hamesh_lab::cluster::edit;
use hamesh_lab::wait::wait_for;
use std::path::Path;

/// The browser shares the guest's only CPU with the daemon.
const LEASE: &str = "[lease]\nttl = \"15s\"\n";
/// Lists the series whose current value is above zero.
const POSITIVE_SERIES: &str = "\
    [...document.querySelectorAll('.graph [data-field]')]
        .filter((series) => parseFloat(series.querySelector('strong').textContent) > 0)
        .map((series) => series.dataset.field)
        .join(' ')";

pub fn graphs_follow_the_traffic(dir: &Path) -> Result<()> {
    // Only with NAT do the replies pass through the director.
    let network = Network::for_nat(dir)?;
    let config = LEASE.to_owned()
        + &group_toml("web", "eth0", 51, VIP[V4], "100")
        + &edit(&service_toml(V4), "direct", "nat");
    let _daemon = Daemon::bootstrap(&network.director, "", &config)?;
    let service = service_addr(V4);
    wait_for("the service", || network.probe(service))?;

    let _nginx = nginx::start(&network.director)?;
    let browser = Browser::start(&network.director)?;
    browser.open(&format!("{}#/services/web", nginx::URL))?;
    browser.wait_text("#traffic", &["IPVS counters of lb1"])?;
    let ensure_positive = |expected: &str| {
        let positive = browser.evaluate(POSITIVE_SERIES)?;
        ensure!(
            positive == expected,
            "these series are positive: {positive}"
        );
        Ok(())
    };

    let _connections = network.connect_to_each_server(service)?;
    wait_for("traffic in every graph", || {
        network.probe(service)?;
        ensure_positive("connections active packets_in packets_out bytes_in bytes_out")
    })?;
    wait_for("the rates to return to zero", || ensure_positive("active"))?;
    browser.wait_text("[data-field=active]", &["2"])?;

    let lines = browser.count(".graph path:not(.grid)[d*=L]")?;
    ensure!(lines == 6, "the graphs have {lines} lines");
    Ok(())
}
