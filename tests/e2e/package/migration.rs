//! `hamesh migrate` on a pair of hosts that run keepalived and HAProxy.

use super::fixture::{Fixture, case, serve_host_name};
use super::setup::{ensure_exit, next_command};
use crate::harness::{TestCase, report_latency};
use crate::host_checks::{NetworkState, ensure_sole_owner};
use crate::testbed::{ensure_contains, ip};
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::{PREFIX, VIP};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

/// The client sends 50 requests per second. Skew_Time is below 1 s, and every VRRP timeout is above
/// it.
pub const MAX_UNANSWERED_REQUESTS: u64 = 50;
pub const KEEPALIVED_CONF: &str = "/etc/keepalived/keepalived.conf";
const ROLLBACK: &str = "hamesh migrate --rollback";

pub fn cases() -> Vec<TestCase> {
    let cases = [
        case(
            "pair_with_witness_is_migrated_backup_first",
            pair_with_witness_is_migrated_backup_first,
        ),
        case(
            "pair_with_nopreempt_is_migrated_master_first",
            pair_with_nopreempt_is_migrated_master_first,
        ),
        case(
            "pair_on_a_direct_cable_gets_a_failover",
            pair_on_a_direct_cable_gets_a_failover,
        ),
        case(
            "lease_for_slow_timers_is_adopted_and_kept",
            lease_for_slow_timers_is_adopted_and_kept,
        ),
        case(
            "failed_migration_leaves_keepalived_running",
            failed_migration_leaves_keepalived_running,
        ),
        case(
            "interrupted_migration_and_crash_are_recovered",
            interrupted_migration_and_crash_are_recovered,
        ),
        case(
            "rebuilt_host_is_a_keepalived_peer_until_it_is_migrated",
            rebuilt_host_is_a_keepalived_peer_until_it_is_migrated,
        ),
    ];
    cases
        .map(|case| case.needs(&["keepalived", "haproxy", "nft"]))
        .into()
}

pub fn keepalived_conf(election: &str) -> String {
    format!(
        r#"vrrp_script chk_haproxy {{
    script "/usr/local/bin/check-haproxy"
    interval 1
}}
vrrp_instance VI_1 {{
    interface eth0
    virtual_router_id 51
    advert_int 1
    {election}
    authentication {{
        auth_type PASS
        auth_pass 1111
    }}
    virtual_ipaddress {{
        {VIP}/{PREFIX}
    }}
    track_script {{
        chk_haproxy
    }}
}}
"#
    )
}

pub fn write_check(node: &Container, body: &str) -> Result<()> {
    node.write(
        "/usr/local/bin/check-haproxy",
        format!("#!/bin/sh\n{body}\n"),
    )?;
    node.bash("chmod 755 /usr/local/bin/check-haproxy")
        .map(drop)
}

/// Starts HAProxy, which responds with the host's name, and keepalived.
fn start_services(node: &Container) -> Result<()> {
    serve_host_name(node)?;
    write_check(node, "pidof haproxy > /dev/null")?;
    node.bash("SYSTEMCTL_SKIP_SYSV=1 systemctl enable --now keepalived")
        .map(drop)
}

/// Starts a pair in which lb1 is MASTER, and a client.
pub fn start_pair(lab: &Fixture, pair: [(&Container, &str); 2]) -> Result<TcpClient> {
    start_pair_with(lab, VIP.into(), pair)
}

/// As [`start_pair`], for files with another `vip`.
pub fn start_pair_with(
    lab: &Fixture,
    vip: IpAddr,
    pair: [(&Container, &str); 2],
) -> Result<TcpClient> {
    let client = TcpClient::http(lab.client(), (vip, 80).into(), "/")?;
    for (node, conf) in pair {
        node.write(KEEPALIVED_CONF, conf)?;
        start_services(node)?;
        client.wait_reply_from("lb1")?;
    }
    pair[1]
        .0
        .bash("until journalctl --unit keepalived | grep 'Entering BACKUP'; do sleep 0.2; done")?;
    Ok(client)
}

/// Runs `step`, and requires that requests succeed throughout and that `server` answers them
/// afterwards.
pub fn under_traffic<T>(
    client: &TcpClient,
    label: &str,
    server: &str,
    step: impl FnOnce() -> Result<T>,
) -> Result<T> {
    under_traffic_within(client, MAX_UNANSWERED_REQUESTS, label, server, step)
}

/// As [`under_traffic`], with at most `limit` unanswered requests in a row.
pub fn under_traffic_within<T>(
    client: &TcpClient,
    limit: u64,
    label: &str,
    server: &str,
    step: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let since = Instant::now();
    let result = step()?;
    client.wait_reply_from(server)?;
    report_latency(label, client.longest_gap(since));
    let unanswered = client.most_requests_between_replies(since);
    ensure!(
        unanswered <= limit,
        "{label}: {unanswered} requests in a row got no reply"
    );
    Ok(result)
}

/// Requires the state of `unit` and its enablement, such as `active enabled`.
pub fn ensure_unit(node: &Container, unit: &str, expected: &str) -> Result<()> {
    let state = node.bash(&format!(
        "echo $(systemctl is-active {unit}) $(systemctl show {unit} -P UnitFileState)"
    ))?;
    ensure!(
        state.trim() == expected,
        "{unit} on {} is {state}, expected {expected}",
        node.name()
    );
    Ok(())
}

fn ensure_only_keepalived(node: &Container, enablement: &str) -> Result<()> {
    ensure_unit(node, "keepalived", &format!("active {enablement}"))?;
    let remains = node.bash(
        "nft list tables | grep hamesh || true; ip address | grep 'proto 0x70' || true; ls /etc/hamesh
         find /etc/systemd/system -name zz-hamesh.conf -o -name keepalived.conf
         find /var/lib -path /var/lib/hamesh/node.toml -maxdepth 2
         systemctl is-active --quiet hamesh && echo active; systemctl is-enabled --quiet hamesh && echo enabled; true",
    )?;
    ensure!(
        remains.is_empty(),
        "hamesh has left this on {}: {remains}",
        node.name()
    );
    Ok(())
}

/// Adds two real servers on `node` itself to its `conf`, for a dry run.
fn ensure_local_servers_are_reported(node: &Container, conf: &str) -> Result<()> {
    let own = node.address();
    let service = |port, method| {
        format!(
            "virtual_server {VIP} {port} {{\nprotocol TCP\nlb_kind {method}\n\
             real_server {own} {port} {{\nweight 1\n}}\n}}\n"
        )
    };

    node.write(
        KEEPALIVED_CONF,
        [conf, &service(81, "DR"), &service(82, "TUN")].concat(),
    )?;
    let phrases = [
        &format!("`localnode` applies to {VIP}"),
        "While a keepalived host is MASTER",
        "instead of a tunnel",
    ];
    ensure_exit(node, "hamesh migrate --dry-run", 7, &phrases)?;
    node.write(KEEPALIVED_CONF, conf)
}

/// VRRP runs on a veth pair between the hosts, and the VIP is on the LAN.
fn pair_on_a_direct_cable_gets_a_failover(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, witness] = lab.install(["lb1", "lb2", "witness"])?;
    let cable = format!(
        "link add cable type veth peer name cable netns {}",
        lb2.pid()?
    );
    ip(lb1.host()?, &cable)?;
    for (node, number) in [(&lb1, 1), (&lb2, 2)] {
        node.bash(&format!(
            "ip address add 192.168.9.{number}/24 dev cable; ip link set cable up"
        ))?;
    }

    let vip = format!("{VIP}/{PREFIX}");
    let on_cable = |election: &str| {
        keepalived_conf(election)
            .replace("interface eth0", "interface cable")
            .replace(&vip, &format!("{vip} dev eth0"))
    };

    lb1.write(KEEPALIVED_CONF, on_cable("priority 101"))?;
    write_check(&lb1, "true")?;
    let phrases = ["No tie-breaker qualifies", "`dont_track_primary`"];
    ensure_exit(&lb1, "hamesh migrate --dry-run", 0, &phrases)?;
    let dry_run = "hamesh migrate --dry-run --pair tie-breaker";
    ensure_exit(&lb1, dry_run, 7, &["has no gateway"])?;

    let [master, backup] =
        [101, 100].map(|priority| on_cable(&format!("priority {priority}\ndont_track_primary")));
    let client = start_pair(lab, [(&lb1, &master), (&lb2, &backup)])?;
    for node in [&lb1, &lb2] {
        node.bash("ip route add default via 10.77.0.250")?;
    }
    ensure_exit(&lb1, dry_run, 0, &["would try 10.77.0.250 on eth0"])?;

    let migrate = next_command(&lb2, "hamesh migrate")?;
    lb1.bash(&format!("{migrate} --pair tie-breaker"))?;
    for node in [&lb1, &lb2] {
        node.bash("hamesh status --wait --check")?;
        let links = format!("listen = [\"{}:7112\", \"192.168.9.", node.address());
        ensure_contains(&node.bash("cat /etc/hamesh/hamesh.toml")?, &[&links])?;
    }

    lb1.bash("ip link set cable down; ip link set eth0 down")?;
    client.wait_reply_from("lb2")?;
    lb1.bash("ip link set cable up; ip link set eth0 up")?;
    client.wait_reply_from("lb1")?;

    lb1.bash("hamesh status --wait --check")?;
    witness.bash(&next_command(&lb1, "hamesh pair witness")?)?;
    witness.bash("hamesh status --wait --check").map(drop)
}

fn pair_with_witness_is_migrated_backup_first(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, witness] = lab.install(["lb1", "lb2", "witness"])?;
    let [master, backup] =
        ["state MASTER\npriority 101", "state BACKUP\npriority 100"].map(keepalived_conf);
    let client = start_pair(lab, [(&lb1, &master), (&lb2, &backup)])?;
    let before = [NetworkState::record(&lb1)?, NetworkState::record(&lb2)?];

    ensure_exit(
        &lb1,
        "hamesh migrate --dry-run",
        0,
        &["VI_1", "(MASTER)", "witness", "nothing was changed"],
    )?;
    ensure_local_servers_are_reported(&lb1, &master)?;
    ensure_only_keepalived(&lb1, "enabled")?;
    let migrate = under_traffic(&client, "migrate the BACKUP", "lb1", || {
        next_command(&lb2, "hamesh migrate")
    })?;
    ensure_exit(
        &lb1,
        &migrate,
        7,
        &["witness", "tie-breaker", "power-fencing", "--pair none"],
    )?;
    ensure_only_keepalived(&lb1, "enabled")?;
    let output = under_traffic(&client, "migrate the MASTER last", "lb1", || {
        lb1.bash(&format!("{migrate} --pair witness"))
    })?;
    let join = output
        .lines()
        .find(|line| line.contains("hamesh join "))
        .context("no command for the witness")?;
    under_traffic(&client, "add a witness", "lb1", || {
        witness.bash(join)?;
        ensure_exit(&lb1, &migrate, 0, &["has been migrated"])
    })?;
    for node in [&lb1, &lb2] {
        ensure_unit(node, "keepalived", "active enabled")?;
        ensure_unit(node, "hamesh", "active enabled")?;
    }

    lb1.write(KEEPALIVED_CONF, master.replace("virtual_router_id 51", ""))?;
    ensure_exit(
        &lb1,
        ROLLBACK,
        7,
        &["virtual_router_id", "nothing was changed"],
    )?;
    ensure_unit(&lb1, "hamesh", "active enabled")?;
    lb1.write(KEEPALIVED_CONF, &master)?;

    under_traffic(&client, "roll back the holder", "lb1", || {
        ensure_exit(&lb1, ROLLBACK, 0, &["lb1 has left"])
    })?;
    let status = lb2.status()?;
    ensure!(
        status.cluster.quorum && status.nodes.len() == 2,
        "lb1 has not left cleanly: {status:?}"
    );
    lab.wait_owner("lb1")?;
    under_traffic(&client, "roll back the last standby", "lb1", || {
        ensure_exit(&lb2, ROLLBACK, 0, &["on witness"])
    })?;
    ensure_exit(&lb2, ROLLBACK, 0, &["nothing to roll back"])?;

    for (node, before) in [&lb1, &lb2].into_iter().zip(before) {
        ensure_only_keepalived(node, "enabled")?;
        before.ensure_restored(node)?;
    }
    ensure_sole_owner(lab.client(), &[&lb1, &lb2], "lb1", (VIP, 80).into())
}

/// The site's old role rebuilds a failed host with keepalived.
fn rebuilt_host_is_a_keepalived_peer_until_it_is_migrated(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, gateway] = lab.install(["lb1", "lb2", "gateway"])?;
    let [master, backup] =
        ["state MASTER\npriority 101", "state BACKUP\npriority 100"].map(keepalived_conf);
    let client = start_pair(lab, [(&lb1, &master), (&lb2, &backup)])?;
    let migrate = next_command(&lb1, "hamesh migrate")?;
    lb2.bash(&format!(
        "{migrate} --pair tie-breaker={}",
        gateway.address()
    ))?;

    for starts_keepalived in [true, false] {
        lb2.bash("hamesh status --wait=50s --check")?;
        lab.wait_owner("lb1")?;
        lb1.set_plugged(false);
        lb1.bash("dpkg --purge hamesh")?;
        lab.install_package(&lb1)?;
        client.wait_reply_from("lb2")?;
        lb1.set_plugged(true);

        if starts_keepalived {
            lb1.bash("systemctl start keepalived")?;
            lab.wait_owner("lb1")?;
            ensure_sole_owner(lab.client(), &[&lb1, &lb2], "lb1", (VIP, 80).into())?;
            let status = lb2.try_bash("hamesh status")?.stdout;
            ensure_contains(
                &status,
                &["DEGRADED", "the host of lb1", "`hamesh migrate TOKEN`"],
            )?;
        }

        let token = next_command(&lb2, "hamesh token")?;
        ensure_exit(
            &lb1,
            &format!("hamesh join {token}"),
            1,
            &["hamesh migrate TOKEN"],
        )?;
        lb1.bash(&format!("hamesh migrate {token}"))?;
        client.wait_reply_from("lb1")?;
    }
    lb2.bash("hamesh status --wait=50s --check").map(drop)
}

fn pair_with_nopreempt_is_migrated_master_first(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = lab.install(["lb1", "lb2"])?;
    let conf =
        keepalived_conf("state BACKUP\nnopreempt\n@first priority 150\n@^first priority 100");
    lb1.write(
        "/etc/default/keepalived",
        "DAEMON_ARGS=\"-D -f /etc/keepalived/edge.conf -i first\"\n",
    )?;
    lb1.write("/etc/keepalived/edge.conf", &conf)?;
    let client = start_pair(
        lab,
        [(&lb1, "# The unit requires this file.\n"), (&lb2, &conf)],
    )?;
    lb2.bash("SYSTEMCTL_SKIP_SYSV=1 systemctl disable keepalived")?;

    let migrate = under_traffic(&client, "migrate the MASTER first", "lb2", || {
        next_command(&lb1, "hamesh migrate")
    })?;
    let gateway = Ipv4Addr::from_bits(VIP.to_bits() + 100);
    ensure_exit(
        &lb2,
        &format!("{migrate} --pair tie-breaker={gateway}"),
        7,
        &["does not answer", "nothing was changed"],
    )?;
    lab.client().add_address("eth0", gateway, PREFIX)?;
    under_traffic(&client, "migrate the new MASTER", "lb1", || {
        lb2.bash(&format!("{migrate} --pair tie-breaker={gateway}"))
    })?;
    ensure_exit(
        &lb1,
        "hamesh status --verbose --wait=50s --check",
        0,
        &["lb1 150", "lb2 100", "guarantee: tie-breaker"],
    )?;

    under_traffic(&client, "roll back the only voter", "lb2", || {
        ensure_exit(&lb1, ROLLBACK, 0, &["lb1 has left"])
    })?;
    under_traffic(&client, "roll back the last holder", "lb1", || {
        lb2.bash(ROLLBACK)
    })?;
    ensure_only_keepalived(&lb1, "enabled")?;
    ensure_only_keepalived(&lb2, "disabled")
}

fn lease_for_slow_timers_is_adopted_and_kept(lab: &Fixture) -> Result<()> {
    const WAIT_OK: &str = "hamesh status --wait=50s --check";
    const SLOW_LEASE: &str = "The lease is 3.4s";

    let [lb1, lb2] = lab.install(["lb1", "lb2"])?;
    let conf = |election: &str, timer: &str| keepalived_conf(&format!("{election}\n{timer}"));
    let master = conf("state MASTER\npriority 150", "");
    let backup = |timer| conf("state BACKUP\npriority 100", timer);
    let _client = start_pair(
        lab,
        [(&lb1, &master), (&lb2, &backup("down_timer_adverts 4"))],
    )?;
    let ensure_slow_lease = |node: &Container| {
        let check = "hamesh config check /etc/hamesh/hamesh.toml";
        ensure_exit(node, check, 0, &[SLOW_LEASE, "up to 3s"])?;
        ensure_exit(node, WAIT_OK, 0, &[])
    };

    // Only the founder has slow timers.
    let gateway = Ipv4Addr::from_bits(VIP.to_bits() + 100);
    lab.client().add_address("eth0", gateway, PREFIX)?;
    ensure_exit(&lb2, "hamesh migrate --dry-run", 0, &[SLOW_LEASE])?;
    let migrate = next_command(&lb2, "hamesh migrate")?;
    ensure_exit(
        &lb1,
        &format!("{migrate} --pair tie-breaker={gateway}"),
        0,
        &[SLOW_LEASE],
    )?;
    ensure_slow_lease(&lb1)?;

    lb2.write(KEEPALIVED_CONF, backup(""))?;
    lb2.bash("systemctl restart hamesh")?;
    ensure_slow_lease(&lb2)?;

    lb2.bash("sed -i '/^ttl/s/=.*/= \"3s\"/' /etc/hamesh/hamesh.toml; systemctl restart hamesh")?;
    for node in [&lb1, &lb2] {
        node.bash("until grep 'lease.ttl is' <(hamesh status --json); do sleep 0.2; done")?;
        node.bash("if hamesh status --check; then exit 1; fi")?;
    }
    Ok(())
}

fn failed_migration_leaves_keepalived_running(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = lab.install(["lb1", "lb2"])?;
    let [master, backup] =
        ["state MASTER\npriority 150", "state BACKUP\npriority 100"].map(keepalived_conf);
    let client = start_pair(lab, [(&lb1, &master), (&lb2, &backup)])?;
    let migrate = next_command(&lb2, "hamesh migrate")? + " --pair none";

    let keepalived_pid = || lb1.bash("systemctl show keepalived --property MainPID");
    let before = keepalived_pid()?;
    write_check(&lb1, "pidof keepalived > /dev/null || /usr/sbin/keepalived")?;
    ensure_exit(
        &lb1,
        &migrate,
        7,
        &["runs keepalived itself", "nothing was changed"],
    )?;
    // This check succeeds only under keepalived.
    write_check(&lb1, "grep -q keepalived /proc/self/cgroup")?;
    ensure_exit(
        &lb1,
        &format!("{migrate} --node-name lb2"),
        7,
        &["the name lb2 belongs to"],
    )?;
    ensure!(
        keepalived_pid()? == before,
        "a refused migration restarted keepalived"
    );

    under_traffic(&client, "return from a failed migration", "lb1", || {
        ensure_exit(
            &lb1,
            &migrate,
            1,
            &[
                "vip.VI_1 is in FAULT",
                "chk_haproxy",
                "returned to keepalived",
            ],
        )
    })?;
    ensure_only_keepalived(&lb1, "enabled")?;
    lab.wait_owner("lb1")?;

    write_check(&lb1, "true")?;
    lb1.write(KEEPALIVED_CONF, master.replace("VI_1", "VI_2"))?;
    let migrate = next_command(&lb2, "hamesh migrate")? + " --pair none";
    ensure_exit(
        &lb1,
        &migrate,
        1,
        &["under the name VI_1", "returned to keepalived"],
    )?;

    lb1.write(KEEPALIVED_CONF, &master)?;
    let migrate = next_command(&lb2, "hamesh migrate")? + " --pair none";
    under_traffic(&client, "migrate after a failure", "lb1", || {
        lb1.bash(&migrate)
    })
    .map(drop)
}

fn interrupted_migration_and_crash_are_recovered(lab: &Fixture) -> Result<()> {
    let [lb1, lb2] = lab.install(["lb1", "lb2"])?;
    let [master, backup] =
        ["state MASTER\npriority 150", "state BACKUP\npriority 100"].map(keepalived_conf);
    let client = start_pair(lab, [(&lb1, &master), (&lb2, &backup)])?;

    under_traffic(&client, "complete an interrupted migration", "lb1", || {
        lb1.bash("hamesh migrate & while systemctl is-active --quiet keepalived; do sleep 0.1; done; kill -KILL $!")?;
        ensure_exit(&lb1, "systemctl is-enabled hamesh", 1, &["disabled"])?;
        lb1.bash("while pidof keepalived; do sleep 0.1; done")?;
        ensure_exit(
            &lb1,
            "hamesh migrate",
            0,
            &["already a member", "lb1 is ready"],
        )
    })?;
    ensure_unit(&lb1, "keepalived", "active enabled")?;

    lb1.write(
        "/run/systemd/system/hamesh.service.d/crash.conf",
        "[Service]\nRestart=no\n",
    )?;
    lb1.bash("systemctl daemon-reload; systemctl kill --signal KILL hamesh")?;
    client.wait_reply_from("lb2")?;
    under_traffic(&client, "roll back after a crash", "lb1", || {
        ensure_exit(&lb1, ROLLBACK, 0, &["hamesh node remove lb1"])
    })?;
    ensure_only_keepalived(&lb1, "enabled")
}
