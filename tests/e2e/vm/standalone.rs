//! Two directors and a witness with a `keepalived.conf` that has a virtual server and no VRRP
//! instance.

use super::daemon::{Daemon, EMPTY_TABLE, TableSize, lease_toml};
use super::network::{
    DualStack, Network, SECOND_DIRECTOR, SERVERS, V4, VIP, accept_vips, service_addr,
};
use anyhow::{Context, Result, ensure};
use hamesh_balancer::health::{ServerState, ServiceStatus};
use hamesh_lab::host::Host;
use hamesh_lab::keepalived;
use hamesh_lab::wait::wait_for;
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;

const WITNESS: DualStack = ["10.5.0.14", "fd05::14"];
const FULL_TABLE: TableSize = TableSize {
    services: 1,
    servers: 2,
};

/// Gives a director the service's address, and returns the `[node]` option that loads its
/// `keepalived.conf`.
fn configure_director(host: &Host) -> Result<String> {
    accept_vips(host)?;
    let check = "TCP_CHECK {\n connect_timeout 2\n retry 0\n }";
    let servers = SERVERS
        .map(|server| format!(" real_server {} 80 {{\n {check}\n }}\n", server[V4]))
        .concat();
    let options = " protocol TCP\n lb_algo rr\n lb_kind DR\n delay_loop 2\n";
    let file = keepalived::config_path(host);
    fs::write(
        &file,
        format!("virtual_server {} 80 {{\n{options}{servers}}}\n", VIP[V4]),
    )?;
    Ok(format!("keepalived_config = \"{}\"", file.display()))
}

pub fn every_director_with_a_lease_serves(dir: &Path) -> Result<()> {
    let mut network = Network::for_direct_routing(dir)?;
    let (lb2_host, witness_host) = (
        network.add_host("lb2", SECOND_DIRECTOR)?,
        network.add_host("witness", WITNESS)?,
    );
    let lb1 = Daemon::bootstrap(
        &network.director,
        &configure_director(&network.director)?,
        &lease_toml(),
    )?;
    let mut lb2 = Daemon::configure(
        &lb2_host,
        SECOND_DIRECTOR[V4],
        &configure_director(&lb2_host)?,
    )?;
    let mut witness = Daemon::configure(&witness_host, WITNESS[V4], "role = \"witness\"")?;
    lb1.admit(&mut lb2, &mut witness)?;

    let serves = |daemon: &Daemon| network.serves_at_mac(&daemon.host, VIP[V4]);
    let wait_serving = |daemon: &Daemon| {
        wait_for(&format!("{} to serve", daemon.host.name()), || {
            ensure!(serves(daemon)?, "no reply");
            daemon.check_table(FULL_TABLE)
        })
    };
    wait_serving(&lb1)?;
    wait_serving(&lb2)?;

    lb2.signal(Signal::SIGUSR2)?;
    wait_for("the restarted director to resume its session", || {
        ensure!(
            lb2.log()?.contains("resuming the session"),
            "not in its log"
        );
        Ok(())
    })?;
    wait_serving(&lb2)?;

    let mut established =
        network.with_static_arp(&lb2.host, VIP[V4], || network.connect(service_addr(V4)))?;
    lb2.freeze_past_lease()?;
    lb2.check_table(FULL_TABLE).context("while frozen")?;
    ensure!(!serves(&lb2)?, "a frozen director serves without a lease");
    wait_serving(&lb1)?;
    lb2.signal(Signal::SIGCONT)?;
    wait_serving(&lb2)?;
    network
        .with_static_arp(&lb2.host, VIP[V4], || established.ping())
        .context("after a new lease")?;

    lb2.partition()?;
    lb2.wait_table(EMPTY_TABLE)?;
    wait_serving(&lb1)?;
    lb2.heal_partition()?;
    wait_serving(&lb2)?;

    network.stop_server(1);
    for daemon in [&lb1, &lb2] {
        wait_for("both directors' results for the stopped server", || {
            let services: Vec<ServiceStatus> =
                serde_json::from_str(&daemon.command(&["service", "list", "--json"])?)?;
            let results = &services[0].servers[1].observations;
            ensure!(
                results
                    .iter()
                    .filter(|result| result.state == ServerState::Down)
                    .count()
                    == 2,
                "{results:?}"
            );
            daemon.check_weights(&[(SERVERS[0][V4], 1)])
        })?;
    }

    lb2.stop()?;
    lb2.check_table(EMPTY_TABLE).context("after a clean stop")
}
