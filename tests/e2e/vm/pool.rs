//! A pool that follows DNS, with a persistent client and its open connections.

use super::daemon::{Daemon, group_toml, lease_toml};
use super::network::{
    Connection, Network, PORT, ROUTER, SERVER_NAMES, SERVERS, V4, VIP, service_addr, socket_addr,
};
use crate::health::pools::{start_dns, use_name_server};
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::wait::wait_for;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

/// No host has this address.
const DEAD_SERVER: &str = "10.5.0.99";
const SHORT_DRAIN_TIME: Duration = Duration::from_secs(2);

fn cluster_toml(drain_time: Duration, further_server: &str) -> String {
    let service = format!(
        r#"
        [service.web]
        listen = "{listen}"
        forwarding = "direct"
        persistence = "5m"
        alpha = true
        drain_timeout = "{seconds}s"
        check = {{ tcp = {{}}, interval = "1s", timeout = "2s", fall = 2, rise = 1 }}
        server = [{{ address = "web.test:80" }}, {further_server}]
        "#,
        listen = service_addr(V4),
        seconds = drain_time.as_secs(),
    );
    lease_toml() + &group_toml("web", "eth0", 51, VIP[V4], "100") + &service
}

/// Waits until new connections reach `server`, and returns one.
fn connect_to(network: &Network, server: usize) -> Result<Connection> {
    let expected = SERVER_NAMES[server];
    wait_for(&format!("a connection to {expected}"), || {
        let reply = network.probe(service_addr(V4))?;
        ensure!(reply == expected, "{reply} replied");
        Ok(())
    })?;

    let connection = network.connect(service_addr(V4))?;
    ensure!(connection.server == expected, "the client left {expected}");
    Ok(connection)
}

pub fn healthy_servers_are_never_traded_for_none(dir: &Path) -> Result<()> {
    let [first, second] = SERVERS.map(|server| socket_addr(server[V4], PORT));
    let network = Network::for_direct_routing(dir)?;
    let point_name_at =
        |ip: &str| start_dns(&network.router, &format!("--host-record=web.test,{ip}"));

    use_name_server(dir, ROUTER[V4])?;
    let dns = point_name_at(SERVERS[0][V4])?;
    let daemon = Daemon::bootstrap(&network.director, "", &cluster_toml(SHORT_DRAIN_TIME, ""))?;
    let mut to_first = connect_to(&network, 0)?;

    // The only healthy server stays in use, even after its drain would have ended.
    drop(dns);
    let dns = point_name_at(DEAD_SERVER)?;
    wait_for("the server to be dropped", || {
        let service = daemon.get::<serde_json::Value>("/v1/services/web")?;
        ensure_contains(&service.to_string(), &["dropped by DNS (in use)"])
    })?;
    sleep(3 * SHORT_DRAIN_TIME);
    connect_to(&network, 0)?;
    to_first.ping().context("after DNS dropped the server")?;

    // A backup comes before a dropped server, and a listed server before a backup.
    let backup = format!("{{ address = \"{second}\", backup = true }}");
    daemon.reload(&cluster_toml(Duration::from_mins(5), &backup))?;
    let mut to_second = connect_to(&network, 1)?;
    to_first.ping().context("after the backup took over")?;

    drop(dns);
    let _dns = point_name_at(SERVERS[0][V4])?;
    connect_to(&network, 0)?;
    to_second.ping().context("after the primary returned")?;

    // A removed server loses its persistent client, and is no fallback.
    daemon.command(&["service", "remove", "web", &first.to_string()])?;
    connect_to(&network, 1)?;
    daemon.command(&["service", "disable", "web", &second.to_string(), "--force"])?;
    daemon.wait_warning("too few healthy real servers")?;
    wait_for("new connections to fail", || {
        let reply = network.probe(service_addr(V4));
        ensure!(reply.is_err(), "{reply:?}");
        Ok(())
    })?;
    to_first.ping().context("after the server was removed")
}
