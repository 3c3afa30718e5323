//! Less common keepalived.conf files, which must have the same effect as under keepalived.

use crate::harness::{TestCase, hamesh};
use crate::testbed::{
    LB1, LB2, Testbed, UPLINK_PEER, add_uplink, ensure_contains, ensure_fails, ip, network,
};
use crate::vrrp::{ensure_owned_since, run_on};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use hamesh_lab::topology::Topology;
use hamesh_lab::wait::{wait_for, wait_until};
use std::fs;
use std::path::Path;
use std::time::Instant;

/// Each effect is due within seconds. With the counted retries, it would outlast the test.
const SLOW_CHECKS: &str = r#"
vrrp_script alive {
    script "/bin/true"
    interval 600
    rise 3
    init_fail
}
vrrp_instance shop/web {
    interface eth0
    virtual_router_id 7
    virtual_ipaddress {
        10.77.0.100/24
    }
    track_script {
        alive
    }
    notify "/bin/sh -c 'echo $1 $2 >>/run/calls'"
    virtual_rules {
        from all lookup 20 priority 40000
    }
}
"#;
/// The directors run without IPVS, which keepalived cannot, so this part is for hamesh only.
const DEAD_SERVER: &str = r#"
virtual_server 10.77.0.100 80 {
    lb_kind NAT
    protocol TCP
    real_server 10.77.0.15 81 {
        notify_down "/bin/sh -c 'echo lost >>/run/calls'"
        TCP_CHECK {
            warmup 0
            retry 3
            delay_before_retry 600
        }
    }
}
"#;
const UNICAST_AND_ROUTES: &str = r#"
vrrp_script grouped {
    script "/bin/sh -c 'id -Gn >/run/groups/seen'"
    user nobody :daemon
}
vrrp_instance web {
    virtual_router_id 7
    unicast_src_ip 10.77.0.11
    unicast_peer {
        10.77.0.12
    }
    virtual_ipaddress {
        10.77.0.100/24 dev eth0
    }
    track_script {
        grouped
    }
}
vrrp_instance mail {
    interface eth0
    virtual_router_id 7
    priority 50
    unicast_src_ip 10.77.0.11
    unicast_peer {
        10.77.0.15
    }
    virtual_ipaddress {
        10.77.0.101/24
    }
}
vrrp_instance six {
    interface eth0
    virtual_router_id 8
    virtual_ipaddress {
        fd77::100/64
    }
    virtual_routes {
        default from 2001:db8:1::/48 via fe80::2 dev eth0
    }
}
"#;
/// The peer of the instance `mail` above.
const MAIL_PEER: &str = "
vrrp_instance mail {
    interface eth0
    virtual_router_id 7
    priority 200
    unicast_peer {
        10.77.0.11
    }
    virtual_ipaddress {
        10.77.0.101/24
    }
}
";
const MINIMAL: &str = "
vrrp_instance web {
    interface eth0
    virtual_router_id 7
    virtual_ipaddress {
        10.77.0.100/24
    }
}
";
const GATEWAYS: &str = r#"
[lease]
profile = "wan"

[vip.web]
interface = "eth0"
vrid = 51
addresses = ["10.77.0.100/24"]
priority = { lb1 = 200, lb2 = 150, lb3 = 100 }

[vip.office]
interface = "eth0"
vrid = 7
addresses = ["fe80::1/64"]
priority = { lb1 = 200, lb2 = 100 }

[vip.guests]
interface = "eth1"
vrid = 8
addresses = ["fe80::1/64"]
priority = { lb1 = 100, lb2 = 200 }
track = [{ interface = "uplink" }]
"#;

pub fn cases() -> Vec<TestCase> {
    let cases = [
        TestCase::new(
            "interop::first_results_count_at_once_as_in_keepalived",
            first_results_count_at_once,
        ),
        TestCase::new(
            "interop::unicast_pairs_share_a_vrid_and_need_no_interface",
            unicast_pairs_share_a_vrid,
        ),
        TestCase::new(
            "interop::link_local_gateway_is_fenced_on_each_lan",
            link_local_gateway_is_fenced_on_each_lan,
        ),
        TestCase::new(
            "interop::reload_accepts_typo_and_rejects_truncation",
            reload_accepts_typo_and_rejects_truncation,
        ),
        TestCase::new(
            "interop::run_beside_keepalived_is_refused",
            run_beside_keepalived_is_refused,
        ),
    ];
    let programs = ["ip", "keepalived", "busybox"];
    cases
        .map(|case| case.full().needs(&programs).needs_root())
        .into()
}

/// Runs a cluster of only lb1, with `conf` as its keepalived.conf.
pub fn start_alone(topology: &Topology, conf: &str) -> Result<Cluster> {
    let mut cluster = Cluster::configure(topology, hamesh(), "")?.without_ipvs();
    let node_file = fs::read_to_string(cluster.config_file(LB1))?
        .replace("cluster = ", "keepalived_config = ")
        .replace("cluster.toml", "keepalived.conf");
    fs::write(cluster.config_file(LB1), node_file)?;
    fs::write(keepalived::config_path(cluster.host(LB1)), conf)?;

    cluster.init(&mut |_| {})?;
    Ok(cluster)
}

fn start_keepalived(host: &Host, conf: &str) -> Result<Process> {
    fs::write(keepalived::config_path(host), conf)?;
    keepalived::run_vrrp_only(host, &keepalived::program()?)
}

/// Waits until `script` prints all of `phrases` on `host`.
fn wait_output(host: &Host, script: &str, phrases: &[&str]) -> Result<()> {
    wait_for(&format!("`{script}` on {}", host.name()), || {
        ensure_contains(&host.bash(script)?, phrases)
    })
}

fn first_results_count_at_once(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let effects = ["shop/web MASTER", "40000:\tfrom all lookup 20"];
    let observe = "cat /run/calls; ip rule";

    let reference = start_keepalived(&topology.peer, SLOW_CHECKS)?;
    wait_output(&topology.peer, observe, &effects)?;
    drop(reference);
    ip(&topology.peer, "address del 10.77.0.100/24 dev eth0")?;

    let cluster = start_alone(&topology, &[SLOW_CHECKS, DEAD_SERVER].concat())?;
    wait_output(cluster.host(LB1), observe, &effects)?;
    wait_output(cluster.host(LB1), observe, &["lost"])
}

fn unicast_pairs_share_a_vrid(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let lb1 = &topology.directors[LB1].host;
    lb1.bash("mkdir -m 777 /run/groups")?;

    let peer = start_keepalived(&topology.peer, MAIL_PEER)?;
    wait_output(&topology.peer, "ip address", &["10.77.0.101"])?;
    let cluster = start_alone(&topology, UNICAST_AND_ROUTES)?;

    topology.wait_owner("lb1")?;
    wait_output(lb1, "cat /run/groups/seen", &["daemon"])?;
    wait_output(
        lb1,
        "ip -6 route",
        &["default from 2001:db8:1::/48 via fe80::2"],
    )?;
    let status = cluster.status(LB1)?;
    let mail = status.vips.iter().find(|vip| vip.name == "mail");
    ensure!(
        mail.is_some_and(|vip| vip.state == "BACKUP"),
        "mail has not followed its peer: {status:?}"
    );

    drop(peer);
    wait_output(lb1, "ip address", &["10.77.0.100", "10.77.0.101"])
}

fn reload_accepts_typo_and_rejects_truncation(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let cluster = start_alone(&topology, MINIMAL)?;
    topology.wait_owner("lb1")?;
    let from = Instant::now();

    let lb1 = cluster.host(LB1);
    let file = keepalived::config_path(lb1);
    let check = |options: &[&str]| {
        let path = file.to_string_lossy();
        let arguments = [&["config", "check", &path], options].concat();
        run_on(lb1, &hamesh().to_string_lossy(), &arguments)
    };
    check(&["--strict"])?;

    fs::write(&file, format!("{MINIMAL}stray text\n"))?;
    cluster.command(LB1, &["reload"])?;
    ensure_contains(&check(&[])?, &["unknown keyword `stray`"])?;
    ensure_fails(check(&["--strict"]), &["--strict treats as errors"])?;

    fs::write(&file, MINIMAL.trim_end().trim_end_matches('}'))?;
    check(&[])?;
    ensure_fails(cluster.command(LB1, &["reload"]), &["may be truncated"])?;
    ensure_owned_since(&topology.observer, "lb1", from)
}

fn run_beside_keepalived_is_refused(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let lb1 = &topology.directors[LB1].host;
    let mut cluster = start_alone(&topology, MINIMAL)?;
    topology.wait_owner("lb1")?;
    cluster.kill(LB1)?;

    // keepalived becomes MASTER behind the leftover gate. Unlike hamesh, it sets no lifetime.
    let _keepalived = start_keepalived(lb1, MINIMAL)?;
    let list_permanent = "ip address show permanent";
    wait_output(lb1, list_permanent, &["10.77.0.100"])?;

    ensure_fails(cluster.command(LB1, &["run"]), &["Stop keepalived first"])?;
    ensure_contains(&lb1.bash(list_permanent)?, &["10.77.0.100"])?;

    let from = Instant::now();
    cluster.command(LB1, &["remove-gate"])?;
    wait_until("keepalived's VIP to answer", || {
        let reply = topology.observer.first_reply(from, |host| host == "lb1");
        reply.is_some()
    })
}

/// Pings `fe80::1` on `interface`, and returns the neighbour entry of the host that has answered.
fn find_gateway(host: &Host, interface: &str) -> Result<String> {
    host.bash(&format!(
        "ip -6 neighbour flush dev {interface}
         busybox ping6 -q -c 1 -W 1 fe80::1%{interface} && ip -6 neighbour show fe80::1"
    ))
}

fn wait_gateway(host: &Host, interface: &str, mac: &str) -> Result<()> {
    wait_for(&format!("the gateway {mac}"), || {
        ensure_contains(&find_gateway(host, interface)?, &[mac])
    })
}

/// The mesh network serves as the second LAN, and the witness as its client.
fn link_local_gateway_is_fenced_on_each_lan(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    add_uplink(&topology.directors[LB2].host)?;
    let mut bed = Testbed::form(topology, GATEWAYS)?;
    let office = bed.topology.peer.clone();
    let guest = bed.topology.witness.clone();
    wait_gateway(&office, "eth0", "02:00:0a:4d:00:0b")?;
    wait_gateway(&guest, "eth1", "02:00:0a:4e:00:0c")?;

    // The lease for one LAN must not open the gate on the other.
    bed.host(LB2).set_link_up(UPLINK_PEER, false)?;
    bed.cluster.wait(LB1, "no holder of guests", |status| {
        let mut vips = status.vips.iter();
        vips.any(|vip| vip.name == "guests" && vip.holder.is_none())
    })?;
    ip(bed.host(LB1), "address add fe80::1/64 dev eth1 nodad")?;
    let answer = find_gateway(&guest, "eth1");
    ensure!(answer.is_err(), "lb1 answers without a lease: {answer:?}");
    wait_gateway(&office, "eth0", "02:00:0a:4d:00:0b")?;
    ip(bed.host(LB1), "address del fe80::1/64 dev eth1")?;

    // One director can also have the address on both.
    bed.host(LB2).set_link_up(UPLINK_PEER, true)?;
    bed.cluster.stop(LB1)?;
    wait_gateway(&office, "eth0", "02:00:0a:4d:00:0c")?;
    wait_gateway(&guest, "eth1", "02:00:0a:4e:00:0c")?;

    // So can one group.
    let (without_guests, _) = GATEWAYS.split_once("[vip.guests]").context("no group")?;
    bed.cluster.start(LB1, &[])?;
    wait_gateway(&office, "eth0", "02:00:0a:4d:00:0b")?;
    bed.reload_all(&without_guests.replace(
        r#"["fe80::1/64"]"#,
        r#"["fe80::1/64", "fe80::1/64 dev eth1"]"#,
    ))?;
    wait_gateway(&office, "eth0", "02:00:0a:4d:00:0b")?;
    wait_gateway(&guest, "eth1", "02:00:0a:4e:00:0b")?;

    bed.cluster.freeze(LB1)?;
    wait_gateway(&office, "eth0", "02:00:0a:4d:00:0c")?;
    wait_gateway(&guest, "eth1", "02:00:0a:4e:00:0c")
}
