//! The output and exit codes of `hamesh status` and `hamesh explain` under real faults.

use super::shell::{command_line, ensure_result, run, wait_result};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, LB3, Testbed, base_config, ensure_contains, network};
use anyhow::{Result, ensure};
use hamesh_lab::VIP;
use hamesh_lab::cluster::{Cluster, MESH_PORT};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use serde_json::Value;
use std::fs;
use std::path::Path;

const TERMINAL_COLUMNS: usize = 80;

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "observe::status_names_the_fault_of_dead_standbys",
            status_names_the_fault_of_dead_standbys,
        ),
        TestCase::new(
            "observe::status_fails_while_no_node_serves",
            status_fails_while_no_node_serves,
        )
        .full(),
        TestCase::new(
            "observe::status_names_the_cause_of_an_unreachable_node",
            status_names_the_cause_of_an_unreachable_node,
        )
        .full()
        .needs(&["nft"]),
        TestCase::new(
            "observe::status_of_many_vips_fits_a_terminal",
            status_of_many_vips_fits_a_terminal,
        )
        .full()
        .needs(&["script"]),
    ]
}

fn status_names_the_fault_of_dead_standbys(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3);
    let bed = Testbed::form(network(dir)?, &config)?;
    let lb1 = bed.host(LB1);
    let output = wait_result(
        lb1,
        "status --check",
        0,
        &["cluster hamesh: OK", "lb1        lb2, lb3  survived"],
    )?;
    ensure!(
        output
            .lines()
            .nth(2)
            .is_some_and(|line| line.starts_with("VIP ")),
        "the VIPs do not come first:\n{output}"
    );
    let internals = ["leader lb", "VOTER", "format level", "TOKEN", "GATE"];
    ensure!(
        !internals.iter().any(|term| output.contains(term)),
        "the status shows internals:\n{output}"
    );
    ensure_result(lb1, "status --verbose", 0, &internals[1..])?;

    // All hosts share one PID namespace, so each tracks a process of its own.
    let mut proxies = Vec::new();
    for director in [LB1, LB2, LB3] {
        let name = format!("proxy{}", director + 1);
        fs::copy("/bin/sleep", dir.join(&name))?;
        proxies.push(
            bed.host(director)
                .start(&name, &dir.join(&name), &["600".into()], &[])?,
        );
        bed.reload(
            director,
            &format!("{config}track = [{{ process = \"{name}\" }}]\n"),
        )?;
    }
    wait_result(
        lb1,
        "status --check --verbose",
        1,
        &["differs in vip.web.track", "lb1 200  lb2 150, lb3 100"],
    )?;
    wait_result(
        lb1,
        &format!("explain {VIP}"),
        0,
        &["vip web: OK", "Holder:     lb1", "Successor:  lb2"],
    )?;

    proxies[LB2].kill()?;
    proxies[LB3].kill()?;
    let faults = [
        "lb2: vip.web: FAULT, process proxy2 is down",
        "lb3: vip.web: FAULT, process proxy3 is down",
    ];
    for host in [lb1, &bed.topology.witness] {
        let output = wait_result(
            host,
            "status",
            0,
            &[&faults[..], &["DEGRADED", "outage if lb1 fails"]].concat(),
        )?;
        ensure!(
            !output.contains("eth0") && !output.contains("no standby"),
            "the status lists more than the causes:\n{output}"
        );
    }
    ensure_result(lb1, "status --verbose", 0, &["no standby"])?;
    ensure_result(lb1, "status --check", 1, &["DEGRADED"])?;
    ensure_result(
        lb1,
        "status --check --wait=0s",
        1,
        &["timed out", "proxy2 is down"],
    )?;
    wait_result(
        lb1,
        "explain web",
        0,
        &["Successor:  none", "process proxy2 is down"],
    )?;

    proxies[LB1].kill()?;
    wait_result(
        lb1,
        "status",
        1,
        &[
            "CRITICAL",
            "critical  none",
            "lb1: vip.web: FAULT, process proxy1 is down",
        ],
    )?;
    let explanation: Value =
        serde_json::from_str(&ensure_result(lb1, "explain web --json", 0, &[])?)?;
    ensure!(
        explanation["holder"].is_null() && explanation["health"] == "critical",
        "{explanation}"
    );
    for unknown in ["mail", "192.0.2.1"] {
        ensure_result(lb1, &format!("explain {unknown}"), 6, &[unknown])?;
    }
    Ok(())
}

fn status_fails_while_no_node_serves(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let lb1 = bed.host(LB1).clone();
    let _watch = lb1.start(
        "watch",
        Path::new("/bin/sh"),
        &["-c".into(), command_line(&lb1, "status --watch").into()],
        &[],
    )?;
    let watched = |phrase| {
        wait_for("the output of --watch", || {
            ensure_contains(&fs::read_to_string(lb1.dir().join("watch.log"))?, &[phrase])
        })
    };
    watched("hamesh: OK")?;

    let ports = bed.topology.mesh_ports();
    let cut = bed
        .topology
        .mesh
        .cut(&ports, &ports, FrameFilter::Udp(MESH_PORT + 1));
    wait_result(&lb1, "status", 1, &["CRITICAL", "7113"])?;
    ensure_result(
        &lb1,
        "status --wait=1s",
        1,
        &["timed out after 1s: the cluster is critical", "7113"],
    )?;
    wait_result(&lb1, "status --json", 1, &[r#""served": false"#])?;
    watched("hamesh: CRITICAL")?;
    drop(cut);
    ensure_result(&lb1, "status --wait=50s --check", 0, &["hamesh: OK"])?;
    ensure_result(&lb1, "status --json", 0, &[r#""served": true"#])?;

    let cut = bed.topology.mesh.cut(&ports, &ports, FrameFilter::Any);
    wait_result(
        &lb1,
        "status",
        4,
        &["CRITICAL", "NO QUORUM", "lb2: is unreachable"],
    )?;
    wait_result(&lb1, "status --json", 4, &[r#""served": null"#])?;
    ensure_result(
        &lb1,
        "node remove lb2",
        4,
        &["the command needs a quorum", "`hamesh recover`"],
    )?;
    drop(cut);

    bed.cluster.freeze(LB1)?;
    ensure_result(&lb1, "status", 3, &["did not respond within 5s"])?;
    bed.cluster.kill(LB1)?;
    ensure_result(
        &lb1,
        "status --wait=0s",
        3,
        &["timed out", "cannot connect"],
    )?;
    watched("cannot connect")?;
    bed.cluster.start(LB1, &[])?;
    ensure_result(&lb1, "status --wait=50s", 0, &[])?;
    bed.ensure_never_two_owners()
}

fn status_names_the_cause_of_an_unreachable_node(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let lb1 = bed.host(LB1).clone();
    let lb3 = bed.host(LB3).clone();
    let expect_cause = |cause: &str| {
        wait_for(cause, || {
            let (_, output) = run(&lb1, &command_line(&lb1, "status"))?;
            let warnings = output.lines().filter(|line| line.starts_with("warning"));
            ensure!(warnings.count() == 1, "not one problem:\n{output}");
            ensure_contains(&output, &[&format!("lb3: is unreachable: {cause}")])
        })?;
        wait_result(&lb1, "doctor", 1, &[cause]).map(drop)
    };
    let wait_healthy = || wait_result(&lb1, "status --check", 0, &["survived"]);

    for (rule, cause) in [
        ("udp dport 7112-7113 drop", "its host is up, but a firewall"),
        (
            "udp dport 7112-7113 reject with icmpx admin-prohibited",
            "a firewall rejects the packets",
        ),
        ("iifname eth1 drop", "nothing responds"),
    ] {
        let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}");
        lb3.bash(&format!("nft 'table inet test {{ {chain}; }}'"))?;
        expect_cause(cause)?;
        lb3.bash("nft delete table inet test")?;
        wait_healthy()?;
    }

    bed.cluster.stop(LB3)?;
    expect_cause("nothing listens on its port")?;

    lb3.bash("ip link set eth1 down")?;
    lb1.bash("ip neighbour flush dev eth1")?;
    expect_cause("its host does not answer ARP")
}

fn status_of_many_vips_fits_a_terminal(dir: &Path) -> Result<()> {
    let vip = |number: u8| {
        let interface = if number == 99 { "missing" } else { "eth0" };
        format!(
            "[vip.v{number}]\ninterface = \"{interface}\"\nvrid = {number}\naddresses = [\"10.77.1.{number}/32\"]\n"
        )
    };
    let config = base_config(VrrpVariant::V3) + &(60..=160).map(vip).collect::<String>();
    let topology = network(dir)?;
    let _cluster = Cluster::form(&topology, hamesh(), &config, |_| {})?;
    let lb1 = &topology.directors[LB1].host;
    let output = wait_result(lb1, "status", 1, &["82 more VIPs", "ok 101, critical 1"])?;
    let table = output
        .lines()
        .skip_while(|line| !line.starts_with("VIP "))
        .take_while(|line| !line.is_empty())
        .collect::<Vec<_>>();
    ensure!(
        table[1].starts_with("v99 "),
        "the critical VIP is not the first:\n{output}"
    );
    ensure!(
        table.iter().all(|line| line.len() <= TERMINAL_COLUMNS),
        "the table is too wide:\n{output}"
    );
    ensure_result(lb1, "status --all", 1, &["\nv160 ", "\nv98 "])?;

    let on_terminal = |variables: &str| {
        let script = format!(
            "env -u NO_COLOR TERM=xterm {variables} script -qec '{}' /dev/null",
            command_line(lb1, "status")
        );
        run(lb1, &script).map(|(_, output)| output)
    };
    ensure!(
        !output.contains('\x1b') && !on_terminal("NO_COLOR=1")?.contains('\x1b'),
        "unwanted colour"
    );
    ensure_contains(&on_terminal("")?, &["\x1b[31mCRITICAL"])?;

    // The reader has exited before the command starts.
    for (arguments, code) in [
        ("status", 1),
        ("status --json", 1),
        ("status --watch", 0),
        ("explain web", 0),
    ] {
        let script = format!(
            "exec 3> >(true); wait $! || true; {} >&3",
            command_line(lb1, arguments)
        );
        let result = run(lb1, &script)?;
        ensure!(
            result == (code, String::new()),
            "`{arguments}` into a closed pipe: {result:?}"
        );
    }
    Ok(())
}
