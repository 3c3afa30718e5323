//! The recipe for LVS direct routing, which needs a kernel with IPVS.
//!
//! The real servers run the page's commands and Debian's nginx. The directors load the recipe's
//! `cluster.toml`, with the guest's longer lease. They run the binary under test directly, because
//! the guest has no systemd.

use super::daemon::{Daemon, lease_toml};
use super::network::{attach_host, ip};
use crate::host_checks::NetworkState;
use crate::recipe::{self, HTTP_VIP, WEB_SERVERS};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Host, Process};
use hamesh_lab::metrics::http_get;
use hamesh_lab::wait::wait_for;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

const RECIPE: &str = "lvs-direct-routing";
/// Longer than the three ARP requests that the kernel sends before it gives up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

pub fn direct_routing_balances_and_fails_over(dir: &Path) -> Result<()> {
    let client = Host::new("client", dir)?;
    ip(
        &client,
        "link add lan address 02:00:00:00:00:fe up type bridge; addr add 10.0.0.250/24 dev lan",
    )?;
    let add_host = |name: &str, address: &str| {
        let host = attach_host(dir, name, &client, "lan")?;
        ip(
            &host,
            &format!("link set eth0 up; addr add {address}/24 dev eth0"),
        )
        .map(|_| host)
    };

    let mut web1 = start_real_server(&add_host("web1", WEB_SERVERS[0])?)?;
    let _web2 = start_real_server(&add_host("web2", WEB_SERVERS[1])?)?;
    for address in WEB_SERVERS {
        wait_for("nginx", || get(&client, format!("{address}:80").parse()?))?;
    }
    ensure!(
        get(&client, HTTP_VIP).is_err(),
        "a real server answers ARP requests for the VIP"
    );

    let cluster_toml =
        fs::read_to_string(recipe::source_dir(RECIPE).join("cluster.toml"))? + &lease_toml();
    let add_director = |name, address| {
        let daemon = Daemon::configure(&add_host(name, address)?, address, "")?;
        daemon.write_cluster_toml(&cluster_toml).map(|()| daemon)
    };
    let mut lb1 = add_director("lb1", "10.0.0.11")?;
    let mut lb2 = add_director("lb2", "10.0.0.12")?;
    let mut witness = Daemon::configure(
        &add_host("witness", "10.0.0.13")?,
        "10.0.0.13",
        "role = \"witness\"",
    )?;
    let before = NetworkState::record(&lb1.host)?;
    lb1.command(&["init"])?;
    lb1.start()?;
    lb1.admit(&mut lb2, &mut witness)?;
    lb1.wait_gate_open()?;
    wait_served_by(&client, ["web1", "web2"])?;

    lb1.stop()?;
    before.ensure_restored(&lb1.host)?;
    lb2.wait_gate_open()?;
    wait_served_by(&client, ["web1", "web2"])?;

    web1.kill()?;
    wait_served_by(&client, ["web2", "web2"])
}

/// Starts an nginx that replies with the host's name.
fn start_real_server(host: &Host) -> Result<Process> {
    let commands = recipe::commands(RECIPE, "Set up the real servers")?;
    host.bash(&format!(
        "cd '{}'\n{commands}",
        recipe::source_dir(RECIPE).display()
    ))?;
    let path = host.dir().join("nginx.conf");
    let server = format!(
        "server {{ listen 80; access_log off; return 200 {}; }}",
        host.name()
    );
    fs::write(
        &path,
        format!("daemon off; master_process off; events {{}} http {{ {server} }}"),
    )?;
    host.start(
        "nginx",
        Path::new("nginx"),
        &["-c".into(), path.into()],
        &[],
    )
}

fn get(client: &Host, target: SocketAddr) -> Result<String> {
    let mut stream = client
        .netns()
        .run(|| Ok(TcpStream::connect_timeout(&target, REQUEST_TIMEOUT)?))?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    http_get(&mut stream, "/").with_context(|| format!("requesting {target}"))
}

/// Waits until two consecutive requests to the VIP reach `servers`, a sorted list.
fn wait_served_by(client: &Host, servers: [&str; 2]) -> Result<()> {
    wait_for(&format!("replies from {servers:?}"), || {
        let mut replies = [get(client, HTTP_VIP)?, get(client, HTTP_VIP)?];
        replies.sort();
        ensure!(replies == servers, "the replies are {replies:?}");
        Ok(())
    })
}
