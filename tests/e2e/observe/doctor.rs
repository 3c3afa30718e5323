//! `hamesh doctor` finds real faults, its fixes repair them, and it reports nothing on a healthy
//! cluster.

use super::shell::{command_line, run};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, LB3, Testbed, base_config, ensure_contains, ip, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS};
use hamesh_lab::host::Host;
use hamesh_lab::switch::Impairment;
use hamesh_lab::topology::Topology;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{VIP, frame::FrameFilter, keepalived};
use serde::Deserialize;
use std::fs;
use std::path::Path;

const ADD_FIREWALL: &str = "nft add table inet filter; nft add chain inet filter input '{ type filter hook input priority 0; }'";
const AS_NOBODY: &str = "setpriv --reuid nobody --regid nogroup --clear-groups";

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&Path) -> Result<()>| {
        TestCase::new(format!("observe::doctor_{name}"), body)
    };
    vec![
        case("passes_a_healthy_cluster", passes_a_healthy_cluster),
        case(
            "repairs_a_host_without_a_daemon",
            repairs_a_host_without_a_daemon,
        )
        .needs(&["ip", "sysctl"]),
        case("finds_blocked_paths", finds_blocked_paths)
            .full()
            .needs(&["nft"]),
        case("finds_lost_advertisements", finds_lost_advertisements)
            .full()
            .needs(&["ip", "nft"]),
        case(
            "finds_conflicts_on_running_nodes",
            finds_conflicts_on_running_nodes,
        )
        .full()
        .needs(&["faketime", "keepalived"]),
        case("finds_what_only_clients_need", finds_what_only_clients_need)
            .full()
            .needs(&["ip", "nft"]),
        case("skips_what_needs_root", skips_what_needs_root)
            .full()
            .needs(&["setpriv"])
            .needs_root(),
    ]
}

#[derive(Debug, Deserialize)]
struct Report {
    passed: bool,
    findings: Vec<Finding>,
}

#[derive(Clone, Debug, Deserialize)]
struct Finding {
    check: String,
    outcome: String,
    message: String,
    fix: Option<String>,
    command: Option<String>,
}

impl Report {
    /// Runs `hamesh doctor` after the shell code `prefix`. Mounts in `prefix` affect only this run.
    fn new(host: &Host, prefix: &str) -> Result<Self> {
        let (code, output) = run(
            host,
            &format!("{prefix} {}", command_line(host, "doctor --json")),
        )?;
        let report: Self = serde_json::from_str(&output).with_context(|| output.clone())?;
        let failed = report
            .findings
            .iter()
            .any(|finding| finding.outcome == "failed");
        ensure!(
            report.passed != failed && code == u8::from(failed),
            "exit code {code} for {output}"
        );
        ensure!(
            report.alarms().all(|finding| finding.fix.is_some()),
            "a fix is missing: {output}"
        );
        Ok(report)
    }

    fn alarms(&self) -> impl Iterator<Item = &Finding> {
        let alarms = self
            .findings
            .iter()
            .filter(|finding| ["warning", "failed"].contains(&&*finding.outcome));
        // The test's directory can be on a tmpfs.
        alarms.filter(|finding| !finding.message.contains("tmpfs"))
    }

    fn find(&self, check: &str, outcome: &str, phrase: &str) -> Result<Finding> {
        let matches = |found: &&Finding| {
            found.check == check && found.outcome == outcome && found.message.contains(phrase)
        };
        let finding = self.findings.iter().find(matches);
        finding
            .cloned()
            .with_context(|| format!("no `{outcome} {check} {phrase}` in {:#?}", self.findings))
    }
}

impl Finding {
    fn apply(&self, host: &Host) -> Result<()> {
        host.bash(
            self.command
                .as_ref()
                .with_context(|| format!("{self:?} has no command"))?,
        )
        .map(drop)
    }
}

/// Waits until a fault or a repair has taken effect.
fn wait_finding(host: &Host, check: &str, outcome: &str, phrase: &str) -> Result<Finding> {
    wait_for("a finding", || {
        Report::new(host, "")?.find(check, outcome, phrase)
    })
}

/// Prints the text form, for a reader of the test's output.
fn show(host: &Host) -> Result<String> {
    let (_, output) = run(host, &command_line(host, "doctor"))?;
    println!("{}# hamesh doctor\n{output}", host.name());
    Ok(output)
}

fn wait_healthy(bed: &Testbed, node: usize) -> Result<()> {
    bed.cluster
        .command(node, &["status", "--wait=50s", "--check"])
        .map(drop)
}

fn finds_what_only_clients_need(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    wait_healthy(&bed, LB2)?;
    wait_finding(bed.host(LB2), "clients", "ok", "no default route on lb1")?;

    for director in [LB2, LB3] {
        ip(bed.host(director), "route add default via 10.77.0.1")?;
    }
    wait_finding(bed.host(LB2), "clients", "warning", "lb1 has no default")?;
    ip(bed.host(LB1), "route add default via 10.77.0.1")?;
    wait_finding(bed.host(LB2), "clients", "ok", "full MTU")?;

    // As a switch port with an MTU of 1300 does, this drops the packets without an error.
    let rule = "nft add rule inet filter input meta length gt 1300 drop";
    bed.host(LB1).bash(&format!("{ADD_FIREWALL}; {rule}"))?;
    wait_finding(bed.host(LB2), "clients", "failed", "path to lb1")?;
    wait_finding(bed.host(LB1), "clients", "failed", "1500 bytes")?;
    show(bed.host(LB1)).map(drop)
}

fn passes_a_healthy_cluster(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    for (node, host) in [(LB2, bed.host(LB2)), (WITNESS, &bed.topology.witness)] {
        wait_healthy(&bed, node)?;
        let report = Report::new(host, "")?;
        ensure!(report.alarms().next().is_none(), "false alarm: {report:#?}");
        for check in ["daemon", "health", "quorum", "network", "clocks", "vrrp"] {
            report.find(check, "ok", "")?;
        }
    }
    ensure_contains(
        &show(bed.host(LB1))?,
        &["ok       vrrp", "skipped: 0", "failed: 0"],
    )
}

/// Configures lb1 with the VIP group's extra `lines`, and starts no daemon.
fn configure_host(topology: &Topology, lines: &str) -> Result<Cluster> {
    let cluster = Cluster::configure(topology, hamesh(), &(base_config(VrrpVariant::V3) + lines))?;
    cluster.command(LB1, &["init", "--force"])?;
    Ok(cluster)
}

fn repairs_a_host_without_a_daemon(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let host = &topology.directors[LB1].host;
    let lines = format!(
        r#"[vip.web.notify]
master = {{ command = ["/run/not-executable"] }}
backup = {{ command = ["/run/dos"] }}
fault = {{ command = ["/run/writable"] }}
stop = {{ command = ["/run/python"] }}
[service.web]
vip = "web"
listen = "{VIP}:80"
forwarding = "nat"
server = [{{ address = "10.77.0.21:80" }}]
"#
    );
    let cluster = configure_host(&topology, &lines)?;
    host.bash(
        r"cd /run; printf '#!/bin/sh\ntouch /run/executed\n' | tee not-executable > writable; printf '#!/bin/sh\r\n' > dos
        echo '#!/usr/bin/env python1' > python; chmod 755 . dos python; chmod 777 writable
        ip link set eth2 down; ip address flush eth2; ip address add 10.77.0.111/24 dev eth2; ip link set eth2 up
        ip route replace 10.77.0.0/24 dev eth2 src 10.77.0.111
        sysctl -qw net.ipv4.ip_forward=0 net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.all.arp_ignore=8",
    )?;
    let proxy = format!(
        "mount -t tmpfs none /etc; mkdir /etc/haproxy; echo 'bind {VIP}:80' > /etc/haproxy/haproxy.cfg;"
    );
    let report = Report::new(host, &proxy)?;
    show(host)?;
    report.find("daemon", "failed", "cannot connect")?;
    report.find("vrrp", "skipped", "needs the daemon")?;
    let has_ipvs = run(host, "test -e /proc/net/ip_vs")?.0 == 0;
    if !has_ipvs && !Path::new("/lib/modules").exists() {
        report.find("kernel", "failed", "no ip_vs")?;
    }
    report
        .find("sysctls", "warning", "haproxy.cfg binds the VIP")?
        .apply(host)?;
    for phrase in [
        "IP forwarding is disabled",
        "strict rp_filter",
        "arp_ignore = 8",
    ] {
        report.find("sysctls", "failed", phrase)?.apply(host)?;
    }
    // In a user namespace, the owner of `/` is not root, so every script is insecure.
    if run(host, "test -O /")?.0 == 0 {
        for phrase in [
            "not-executable: Permission denied",
            "DOS line endings",
            "other users can change /run/writable",
        ] {
            report.find("scripts", "failed", phrase)?.apply(host)?;
        }
        report.find("scripts", "failed", "needs the interpreter python1")?;
        host.bash("sed -i s/python1/sh/ /run/python")?;
        Report::new(host, "")?.find("scripts", "ok", "")?;
    }
    Report::new(host, &proxy)?.find("sysctls", "ok", "")?;
    ensure!(
        !host.dir().join("run/executed").exists(),
        "a notify script was run"
    );

    ip(host, "link set eth0 down")?;
    let data = cluster.data_dir(LB1).display().to_string();
    let report = Report::new(host, &format!("mount -t tmpfs -o size=1m none {data};"))?;
    report.find("disk", "failed", "1 MiB free")?;
    report
        .find("interfaces", "failed", "eth0 is down")?
        .apply(host)?;
    wait_finding(host, "interfaces", "ok", "eth0")?;
    ip(host, &format!("address add {VIP}/32 dev lo"))?;
    let report = Report::new(host, &format!("mount -t tmpfs -o ro none {data};"))?;
    report.find("disk", "failed", "read-only")?;
    report.find("fencing", "warning", "is also on lo")?;

    fs::write(cluster.cluster_file(LB1), "[vip.web]\nvird = 1\n")?;
    let report = Report::new(host, "")?;
    report.find("configuration", "failed", "vird")?;
    report.find("routing", "skipped", "needs the configuration")?;
    report
        .find("scripts", "skipped", "needs the configuration")
        .map(drop)
}

fn finds_blocked_paths(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let [lb1, lb3] = [LB1, LB3].map(|node| bed.host(node).clone());
    lb3.bash(ADD_FIREWALL)?;
    for (rule, phrase) in [
        (
            "ip saddr 10.78.0.12 udp dport 7112",
            "lb2: cannot reach lb3",
        ),
        (
            "udp dport 7113",
            "lb3: cannot reach the lease port of lb1, lb2, witness",
        ),
        ("udp dport 7112", "lb3: is unreachable: its host is up"),
    ] {
        lb3.bash(&format!(
            "nft flush chain inet filter input; nft add rule inet filter input {rule} drop"
        ))?;
        wait_finding(&lb1, "network", "failed", phrase)?.apply(&lb3)?;
        wait_finding(&lb1, "network", "ok", "")?;
    }

    let (near, far) = (
        bed.topology.mesh_ports_except(LB3),
        [bed.topology.mesh_port(LB3)],
    );
    let small_mtu = bed.topology.mesh.impair(
        &near,
        &far,
        FrameFilter::Any,
        Impairment::MaxFrameSize(1100),
    );
    // Established connections send only small packets while they are idle.
    wait_finding(&lb1, "network", "failed", "drops packets of 1228 bytes")?;
    bed.cluster.kill(LB3)?;
    bed.cluster.start(LB3, &[])?;
    wait_finding(
        &lb1,
        "network",
        "failed",
        "the path drops packets of 1228 bytes",
    )?;
    drop(small_mtu);

    let status = bed.cluster.status(LB1)?;
    let voter = [LB2, LB3]
        .into_iter()
        .find(|node| status.nodes[*node].voter)
        .context("no standby is a voter")?;
    bed.cluster.kill(voter)?;
    wait_finding(&lb1, "quorum", "warning", "the quorum ends if")?;
    wait_finding(&lb1, "network", "failed", "nothing listens on its port")?;
    show(&lb1).map(drop)
}

fn finds_lost_advertisements(dir: &Path) -> Result<()> {
    let config =
        base_config(VrrpVariant::V3).replace(r#"interval = "1s""#, r#"interval = "200ms""#);
    let bed = Testbed::form(network(dir)?, &config)?;
    let (lb2, lb3, witness) = (bed.host(LB2), bed.host(LB3), &bed.topology.witness);
    lb2.bash(&format!(
        "{ADD_FIREWALL}; nft add rule inet filter input meta l4proto 112 drop"
    ))?;
    let finding = wait_finding(
        witness,
        "vrrp",
        "failed",
        "lb2 receives no advertisements from lb1 on eth0 (web)",
    )?;
    show(lb3)?;
    finding.apply(lb2)?;
    wait_finding(witness, "vrrp", "ok", "")?;

    bed.reload(LB2, &config.replace("vrid = 51", "vrid = 52"))?;
    let finding = wait_finding(witness, "vrrp", "failed", "it has VRID 52")?;
    ensure!(finding.command.is_none(), "{finding:?} blames a firewall");

    bed.reload(
        LB2,
        &config
            .replace("version = 3", "version = 2")
            .replace("200ms", "1s"),
    )?;
    wait_finding(
        witness,
        "vrrp",
        "failed",
        "lb2 discards the advertisements for web",
    )?;

    let others = bed.topology.lan_ports_except(LB3, &[]);
    let _router = bed.topology.lan.cut(
        &[bed.topology.directors[LB3].lan],
        &others,
        FrameFilter::Any,
    );
    lb3.bash("ip address flush eth0; ip address add 10.77.3.13/24 dev eth0")?;
    wait_finding(
        witness,
        "vrrp",
        "failed",
        "lb1 is in 10.77.0.0/24 and lb3 in 10.77.3.0/24",
    )
    .map(drop)
}

fn finds_conflicts_on_running_nodes(dir: &Path) -> Result<()> {
    let variant = VrrpVariant {
        vmac: true,
        ..VrrpVariant::V3
    };
    let script = "track = [{ script = \"check\", weight = -10 }]\n\
                  [track_script.check]\ncommand = [\"/bin/test\", \"!\", \"-e\", \"/run/fail\"]\ninterval = \"200ms\"\n";
    let mut bed = Testbed::new(network(dir)?, "lb1", |topology| {
        let mut cluster = Cluster::configure(topology, hamesh(), &(base_config(variant) + script))?;
        cluster.init_and_join(&mut |_| {}).map(|()| cluster)
    })?;
    let [lb1, lb2] = [LB1, LB2].map(|node| bed.host(node).clone());
    bed.cluster.stop(LB3)?;
    let faketime = [
        (
            "LD_PRELOAD",
            "/usr/$LIB/faketime/libfaketimeMT.so.1".to_owned(),
        ),
        ("FAKETIME", "+20s".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ];
    bed.cluster.start(LB3, &faketime)?;
    wait_finding(&lb1, "clocks", "warning", "s ahead of that of lb1")?;

    fs::write(lb1.dir().join("run/fail"), "")?;
    wait_finding(
        &lb1,
        "scripts",
        "warning",
        "track_script.check is failing: exit status: 1",
    )?;

    // The filter really breaks the VIP, and the fix restores it. Only a reply makes the entry
    // REACHABLE; an ARP request from the VIP would also complete it.
    let resolves = || {
        run(
            &bed.topology.peer,
            &format!(
                "ip neigh flush all; echo > /dev/udp/{VIP}/9; sleep 0.3; ip neigh show {VIP} | grep REACHABLE"
            ),
        )
    };
    lb1.bash("sysctl -qw net.ipv4.conf.all.arp_filter=1")?;
    ensure!(resolves()?.0 != 0, "the VIP still responds to ARP");
    wait_finding(&lb1, "sysctls", "failed", "arp_filter")?.apply(&lb1)?;
    wait_for("an ARP reply", || {
        resolves().and_then(|(_, output)| ensure_contains(&output, &["lladdr"]))
    })?;

    let _keepalived = keepalived::start(&lb2, &keepalived::program()?, VrrpVariant::V3, 1)?;
    wait_finding(&lb2, "keepalived", "failed", &format!("also manages {VIP}"))?;
    let report = Report::new(&lb1, "")?;
    report.find("kernel", "ok", "macvlan")?;
    report.find("keepalived", "ok", "").map(drop)
}

fn skips_what_needs_root(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let host = &topology.directors[LB1].host;
    let mut cluster = configure_host(
        &topology,
        "notify.master.command = ['/run/private/a']\nnotify.backup.command = ['/run/missing']\n",
    )?;
    cluster.start(LB1, &[])?;
    cluster.command(LB1, &["status", "--wait"])?;
    // The build directory may be private.
    let (root, own) = (dir.display(), host.dir().display());
    host.bash(&format!(
        "mkdir -m 700 /run/private; chmod a+rx {root} {own} /run; touch /run/hamesh-binary"
    ))?;
    let as_nobody = || -> Result<Report> {
        let bind = format!("mount --bind {} /run/hamesh-binary", hamesh().display());
        let command = format!(
            "{bind}; {AS_NOBODY} /run/hamesh-binary doctor --json --config {own}/hamesh.toml"
        );
        let (_, output) = run(host, &command)?;
        serde_json::from_str(&output).with_context(|| output)
    };
    let report = as_nobody()?;
    for check in ["daemon", "quorum", "fencing", "scripts"] {
        report.find(check, "skipped", "")?;
    }

    // As a member of the socket's group.
    host.bash(&format!(
        "chgrp nogroup {0}; chmod g+rw {0}",
        cluster.socket(LB1).display()
    ))?;
    let report = as_nobody()?;
    report.find("quorum", "warning", "the quorum ends if lb1 fails")?;
    report.find("kernel", "ok", "nf_tables")?;
    report.find("fencing", "skipped", "needs root")?;
    report.find("scripts", "skipped", "/run/private/a")?;
    report.find("scripts", "failed", "/run/missing")?;

    host.bash(&format!(
        "chmod 600 {}",
        cluster.cluster_file(LB1).display()
    ))?;
    let report = as_nobody()?;
    report.find("configuration", "skipped", "only root")?;
    report.find("daemon", "ok", "").map(drop)
}
