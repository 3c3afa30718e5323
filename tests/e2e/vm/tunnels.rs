//! VIPs on layer 3 tunnels, which have no MAC address.

use super::daemon::{Daemon, group_toml, lease_toml};
use super::network::{DIRECTOR, Network, ROUTER, V4, VIP, ip};
use anyhow::{Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::wait::wait_for;
use nix::sys::signal::Signal;
use std::path::Path;

/// The VIPs of the instances on wg0, and those that the group "lan" has on wg0 and on gre1.
const TUNNEL_VIPS: [&str; 5] = [
    "10.7.0.100",
    "fd07::100",
    "10.7.0.101",
    "fd07::101",
    "10.8.0.100",
];

fn cluster_toml() -> String {
    let secondary =
        r#"["10.7.0.101/32 dev wg0", "fd07::101/128 dev wg0", "10.8.0.100/32 dev gre1"]"#;
    [
        lease_toml(),
        group_toml("lan", "eth0", 51, VIP[V4], "100"),
        format!("excluded_addresses = {secondary}\n"),
        group_toml("wg4", "wg0", 52, TUNNEL_VIPS[0], "100"),
        group_toml("wg6", "wg0", 53, TUNNEL_VIPS[1], "100"),
    ]
    .concat()
}

/// Creates the end of both tunnels that has the host number `own`, and the underlay address `local`.
fn create_tunnels(host: &Host, own: u8, local: &str, remote: &str) -> Result<()> {
    let commands = format!(
        "link add wg0 up type wireguard; addr add 10.7.0.{own}/24 dev wg0; \
         addr add fd07::{own}/64 dev wg0; addr add fe80::{own}/64 dev wg0; \
         link add gre1 up type gre local {local} remote {remote}; addr add 10.8.0.{own}/24 dev gre1"
    );
    ip(host, &commands)?;

    let keys = host.dir().join("..");
    host.bash(&format!(
        "cd {}; for end in {local} {remote}; do [ -e $end.key ] || (umask 077; wg genkey >$end.key); done
         wg set wg0 listen-port 51820 private-key {local}.key \
             peer $(wg pubkey <{remote}.key) endpoint {remote}:51820 allowed-ips 0.0.0.0/0,::/0",
        keys.display()
    ))
    .map(drop)
}

fn check_reachable_vips(network: &Network, expected: usize) -> Result<()> {
    let ping = |vip| format!("busybox ping -c 1 -W 1 {vip} >/dev/null 2>&1 && echo {vip} & ");
    let output = network
        .router
        .bash(&(TUNNEL_VIPS.map(ping).concat() + "wait"))?;

    let reachable: Vec<&str> = output.lines().collect();
    ensure!(
        reachable.len() == expected,
        "expected {expected} VIPs, reached {reachable:?}"
    );
    Ok(())
}

pub fn vips_on_wireguard_and_gre_are_served_and_fenced(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    let mut daemon = Daemon::bootstrap(&network.director, "", &cluster_toml())?;
    daemon.wait_warning("interface wg0 does not exist")?;

    create_tunnels(&network.director, 1, DIRECTOR[V4], ROUTER[V4])?;
    create_tunnels(&network.router, 2, ROUTER[V4], DIRECTOR[V4])?;
    let all_reachable = || check_reachable_vips(&network, TUNNEL_VIPS.len());
    wait_for("the VIPs on new tunnels", all_reachable)?;

    daemon.stop()?;
    daemon.start()?;
    wait_for("the VIPs on existing tunnels", all_reachable)?;

    daemon.freeze_past_lease()?;
    check_reachable_vips(&network, 0)?;
    daemon.signal(Signal::SIGCONT)?;
    wait_for("the VIPs after the freeze", all_reachable)
}
