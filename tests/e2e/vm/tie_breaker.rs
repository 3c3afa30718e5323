//! Two directors in front of the real servers, with the router as their tie-breaker.

use super::daemon::{Daemon, EMPTY_TABLE, TableSize, service_toml, vips_toml};
use super::network::{Network, SECOND_DIRECTOR, SERVER_NAMES, V4, V6, VIP};
use anyhow::{Result, ensure};
use hamesh_lab::wait::wait_for;
use nix::sys::signal::Signal;
use std::path::Path;

const FULL_TABLE: TableSize = TableSize {
    services: 2,
    servers: 4,
};

pub fn services_follow_a_takeover(dir: &Path) -> Result<()> {
    let network = Network::for_direct_routing(dir)?;
    let config = vips_toml("{ lb1 = 200, lb2 = 100 }") + &service_toml(V4) + &service_toml(V6);
    let mut lb1 = Daemon::bootstrap(&network.director, "", &config)?;
    let mut lb2 = Daemon::configure(
        &network.add_host("lb2", SECOND_DIRECTOR)?,
        SECOND_DIRECTOR[V4],
        "",
    )?;
    let wait_holder = |director: &Daemon| {
        director.wait_gate_open()?;
        director.wait_table(FULL_TABLE)?;
        network.wait_served_by(SERVER_NAMES)
    };

    wait_holder(&lb1)?;
    lb1.join(&mut lb2, "director")?;
    lb2.command(&["pair", "tie-breaker"])?;
    wait_for("a healthy pair", || lb2.command(&["status", "--check"]))?;
    lb2.check_table(EMPTY_TABLE)?;

    lb1.signal(Signal::SIGSTOP)?;
    wait_holder(&lb2)?;
    ensure!(
        !network.serves_at_mac(&lb1.host, VIP[V4])?,
        "the frozen director still forwards"
    );

    lb1.signal(Signal::SIGCONT)?;
    lb2.wait_table(EMPTY_TABLE)?;
    wait_holder(&lb1)
}
