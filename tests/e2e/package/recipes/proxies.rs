//! The recipes for HAProxy and nginx.

use super::{Fixture, GATEWAY, create_cluster, ensure_clean_removal, renumber, run_section};
use crate::host_checks::NetworkState;
use crate::package::setup::{ensure_exit, next_command};
use crate::recipe::{VIP, WEB_SERVERS};
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use std::net::Ipv4Addr;

const TUTORIAL: &str = include_str!("../../../../deploy/docs/tutorials/two-haproxy-hosts.md");
const SECOND_VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 101);

pub fn haproxy(lab: &Fixture) -> Result<()> {
    let nodes = lab.install(["lb1", "lb2", "lb3"])?;
    let _web = install_on(lab, &nodes, "haproxy")?;
    let [lb1, lb2, _] = &nodes;
    let before = NetworkState::record(lb1)?;
    create_cluster(&nodes, "director")?;
    wait_served_by(lab, VIP, "lb1")?;

    lb1.bash("systemctl stop haproxy")?;
    wait_served_by(lab, VIP, "lb2")?;
    // A hung HAProxy still has a process and accepts connections.
    lb2.bash("systemctl kill --signal STOP haproxy")?;
    wait_served_by(lab, VIP, "lb3")?;
    lb2.bash("systemctl kill --signal CONT haproxy")?;
    lb1.bash("systemctl start haproxy")?;
    wait_served_by(lab, VIP, "lb1")?;

    ensure_clean_removal(lb1, &before)
}

/// The steps of `two-haproxy-hosts.md`.
pub fn haproxy_pair(lab: &Fixture) -> Result<()> {
    let nodes = lab.install(["lb1", "lb2"])?;
    let _web = install_on(lab, &nodes, "haproxy")?;
    let [lb1, lb2] = &nodes;
    lab.client().add_address("eth0", GATEWAY, 24)?;
    for (node, number) in nodes.iter().zip(11..) {
        node.bash(&format!("ip route replace default via {GATEWAY}"))?;
        // A second interface on the same switch stands in for a direct cable.
        node.bash(&format!(
            "ip link add eth1 link eth0 type macvlan mode bridge
             ip address add 192.168.99.{number}/24 dev eth1; ip link set eth1 up"
        ))?;
    }

    // The tutorial replaces the recipe's cluster.toml, and only on the first host.
    lb1.write("/etc/hamesh/cluster.toml", tutorial_cluster_file()?)?;
    lb2.bash("rm /etc/hamesh/cluster.toml")?;
    ensure_exit(lb1, "hamesh init --node-name proxy1", 1, &["names proxy1"])?;

    let before = NetworkState::record(lb1)?;
    let join = next_command(lb1, "hamesh init")?;
    ensure_contains(
        &lb2.bash(&format!("{join} --pair tie-breaker"))?,
        &["10.0.0.1 is the tie-breaker"],
    )?;
    let status =
        lb1.bash("hamesh status --wait=30s --check >/dev/null; hamesh status --verbose")?;
    ensure_contains(
        &status,
        &["guarantee: tie-breaker 10.0.0.1", "192.168.99.12:7112"],
    )?;
    wait_served_by(lab, VIP, "lb1")?;
    let table = lb1.bash("hamesh status | sed -n 1,4p")?;
    ensure_contains(TUTORIAL, &[&table])?;

    ensure_full_proxy_keeps_vip(lab, lb1)?;
    ensure_lost_backends_are_reported(&nodes)?;

    lb1.bash("systemctl stop haproxy")?;
    wait_served_by(lab, VIP, "lb2")?;
    lb1.bash("systemctl start haproxy")?;
    wait_served_by(lab, VIP, "lb1")?;
    lb1.bash("systemctl kill --signal STOP hamesh")?;
    wait_served_by(lab, VIP, "lb2")?;
    lb1.bash("systemctl kill --signal CONT hamesh")?;
    wait_served_by(lab, VIP, "lb1")?;

    ensure_clean_removal(lb1, &before)
}

/// Opens more connections than the HAProxy of `holder` accepts, for longer than its checks need to fail.
fn ensure_full_proxy_keeps_vip(lab: &Fixture, holder: &Container) -> Result<()> {
    let token = holder.status()?.vips.remove(0).token;

    let exit_code = lab.client().bash(&format!(
        "ulimit -n 9000
         for _ in $(seq 8300); do exec {{socket}}<>/dev/tcp/{VIP}/80; done
         bash -c 'curl -s --noproxy \\* -m 8 http://{VIP}/; echo $?'"
    ))?;
    ensure!(
        exit_code == "28\n",
        "a request did not time out: {exit_code}"
    );

    wait_served_by(lab, VIP, holder.name())?;
    let vip = holder.status()?.vips.remove(0);
    ensure!(vip.token == token, "the VIP has moved under load");
    Ok(())
}

/// Cuts each host off from the web servers, which must show in the status and move nothing.
fn ensure_lost_backends_are_reported(nodes: &[Container; 2]) -> Result<()> {
    let [lb1, _] = nodes;
    let token = lb1.status()?.vips.remove(0).token;

    for node in nodes {
        let change_routes = |verb| {
            let routes = WEB_SERVERS.map(|server| format!("ip route {verb} unreachable {server}"));
            node.bash(&routes.join("\n"))
        };

        change_routes("add")?;
        wait_for("the failed tracker in the status", || {
            let status = lb1.try_bash("hamesh status")?.stdout;
            ensure_contains(
                &status,
                &["/backends", &format!("{}: vip.main", node.name())],
            )?;
            // A holder without backends fails the client check, and then has no outlook.
            let outlook = if node.name() == "lb1" {
                "FAILING"
            } else {
                "doubtful"
            };
            ensure_contains(&status, &[outlook])
        })?;

        change_routes("delete")?;
        lb1.bash("hamesh status --wait=50s --check")?;
    }

    let vip = lb1.status()?.vips.remove(0);
    ensure!(vip.token == token, "the weighted tracker has moved the VIP");
    Ok(())
}

/// The commands and the `cluster.toml` of the README.
pub fn quick_start(lab: &Fixture) -> Result<()> {
    const README: &str = include_str!("../../../../README.md");
    let nodes = lab.install(["lb1", "lb2"])?;
    let _web = install_on(lab, &nodes, "haproxy")?;
    let [lb1, lb2] = &nodes;
    lab.client().add_address("eth0", GATEWAY, 24)?;
    for node in &nodes {
        node.bash(&format!(
            "rm /etc/hamesh/cluster.toml; ip route replace default via {GATEWAY}"
        ))?;
    }

    let init = README.lines().find(|line| line.starts_with("hamesh init"));
    let init = init.context("the README has no `hamesh init`")?;
    let misspelt = init.replace("haproxy", "haprox");
    ensure_exit(lb1, &misspelt, 1, &["no process named haprox"])?;
    lb2.bash(&next_command(lb1, init)?)?;
    ensure_exit(lb1, &misspelt, 1, &["does not track"])?;
    lb2.bash("hamesh pair tie-breaker")?;

    let file = lb2.bash("sed -n '/^\\[/,$p' /etc/hamesh/cluster.toml")?;
    let status = lb1.bash("hamesh status --wait=30s --check >/dev/null; hamesh status")?;
    let table = status.split("\n\n").nth(1).context("no table of VIPs")?;
    ensure_contains(README, &[&file, table])?;

    wait_served_by(lab, VIP, "lb1")?;
    lb1.bash("systemctl stop haproxy")?;
    wait_served_by(lab, VIP, "lb2")
}

fn tutorial_cluster_file() -> Result<&'static str> {
    let (_, rest) = TUTORIAL.split_once("```toml\n").context("no TOML block")?;
    let (file, _) = rest.split_once("```").context("an unclosed block")?;
    Ok(file)
}

pub fn nginx(lab: &Fixture) -> Result<()> {
    let nodes = lab.install(["lb1", "lb2", "lb3"])?;
    let _web = install_on(lab, &nodes, "nginx")?;
    let [lb1, _, lb3] = &nodes;
    let before = NetworkState::record(lb1)?;
    create_cluster(&nodes, "director")?;
    let wait_holders = |first, second| {
        wait_served_by(lab, VIP, first).and_then(|()| wait_served_by(lab, SECOND_VIP, second))
    };
    wait_holders("lb1", "lb2")?;

    lb1.bash("systemctl stop nginx")?;
    wait_holders("lb3", "lb2")?;
    lb3.bash("systemctl stop nginx")?;
    wait_holders("lb2", "lb2")?;
    lb1.bash("systemctl start nginx")?;
    wait_holders("lb1", "lb2")?;

    ensure_clean_removal(lb1, &before)
}

/// Installs the recipe's files, and returns the host of the web servers.
fn install_on(lab: &Fixture, nodes: &[Container], recipe: &str) -> Result<Container> {
    renumber(lab, nodes)?;
    let [web] = lab.boot(["web"])?;
    for address in WEB_SERVERS {
        web.bash(&format!("ip address add {address}/24 dev eth0"))?;
    }
    web.write(
        "/etc/nginx/sites-enabled/default",
        "server { listen 80; return 200 $server_addr; }",
    )?;
    web.bash("systemctl start nginx")?;
    for node in nodes {
        run_section(node, recipe, "Install", "")?;
    }
    Ok(web)
}

/// Waits until `node` proxies requests for `vip` to both web servers.
fn wait_served_by(lab: &Fixture, vip: Ipv4Addr, node: &str) -> Result<()> {
    // Requests on one connection reach the same nginx worker, which alternates between the servers.
    let curl = format!(
        "curl -fsS --noproxy '*' -m 2 -w ' %header{{x-served-by}}\\n' http://{vip}/ http://{vip}/ | sort"
    );
    let expected = WEB_SERVERS
        .map(|server| format!("{server} {node}\n"))
        .concat();
    wait_for(&format!("{node} to serve {vip}"), || {
        let replies = lab.client().bash(&curl)?;
        ensure!(replies == expected, "the replies are {replies:?}");
        Ok(())
    })
}
