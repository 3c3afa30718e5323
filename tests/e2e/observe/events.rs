//! `hamesh events` and `hamesh explain` name the cause of each fault, on a node that the fault did
//! not affect.

use super::service::two_server_service;
use crate::harness::TestCase;
use crate::testbed::{DIRECTORS, LB1, LB2, LB3, Testbed, base_config, ensure_contains, network};
use anyhow::{Result, bail, ensure};
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, VIP, keepalived};
use socket2::{Domain, Socket, Type};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::Duration;

const NODES: [usize; 4] = [LB1, LB2, LB3, WITNESS];

/// The script fails on a host that has `/run/fail`. The file `penalty` changes the priority.
const TRACKERS: &str = r#"track = [{ script = "app" }, { file = "penalty" }]
[track_script.app]
command = ["/bin/sh", "-c", "if [ -e /run/fail ]; then echo 'port 8080 refused' >&2; exit 7; fi"]
interval = "200ms"
timeout = "20s"
"#;

pub fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&Path) -> Result<()>| {
        TestCase::new(format!("observe::events::{name}"), body)
    };
    vec![
        case("tracker_faults_have_their_cause", tracker_faults),
        case(
            "process_faults_have_their_cause_and_survive_restarts",
            process_faults,
        )
        .full(),
        case("network_faults_have_their_cause", network_faults).full(),
        case("blocked_protocols_are_named", blocked_protocols)
            .full()
            .needs(&["nft"]),
        case(
            "crash_of_all_nodes_is_in_the_history_of_the_vip",
            crash_of_all_nodes,
        )
        .full(),
        case(
            "power_cut_of_all_nodes_is_not_shown_as_service",
            power_cut_of_all_nodes,
        )
        .full(),
        case("operator_actions_have_their_cause", operator_actions).full(),
        case("server_faults_have_their_cause", server_faults).full(),
        case("foreign_hosts_are_named", foreign_hosts)
            .full()
            .needs(&["keepalived"]),
    ]
}

fn config() -> String {
    base_config(VrrpVariant::V3)
}

/// Waits until the history of `node` has a line that contains all of `phrases`.
fn expect_event(bed: &Testbed, node: usize, phrases: &[&str]) -> Result<()> {
    wait_for(
        &format!("an event with {phrases:?} on {}", bed.cluster.name(node)),
        || {
            let events = bed.cluster.command(node, &["events"])?;
            ensure!(
                events
                    .lines()
                    .any(|line| ensure_contains(line, phrases).is_ok()),
                "the events are:\n{events}"
            );
            Ok(())
        },
    )
}

fn expect_explanation(bed: &Testbed, node: usize, phrases: &[&str]) -> Result<()> {
    wait_for("the explanation", || {
        ensure_contains(
            &bed.cluster.command(node, &["explain", "web", "--json"])?,
            phrases,
        )
    })
}

/// The history of the VIP `web` on `node`.
fn vip_events(bed: &Testbed, node: usize) -> Result<String> {
    bed.cluster.command(node, &["events", "--vip", "web"])
}

/// The successive holders in `events`. A time without a holder is skipped.
fn holders(events: &str) -> Vec<&str> {
    events
        .lines()
        .filter_map(new_holder)
        .filter(|holder| *holder != "none")
        .collect()
}

/// Returns `lb2` for an event with `lb1 -> lb2: ` or `lb2 holds it again: `.
fn new_holder(event: &str) -> Option<&str> {
    if let Some((before, _)) = event.split_once(" holds it again: ") {
        return before.rsplit(' ').next();
    }

    let (_, after) = event.split_once(" -> ")?;
    after.split(':').next()
}

/// Waits until each of `nodes` lists exactly these holders, so none is missing, repeated or out of
/// order.
fn expect_holders(bed: &Testbed, nodes: &[usize], expected: &[&str]) -> Result<()> {
    for &node in nodes {
        wait_for(
            &format!("the holders {expected:?} on {}", bed.cluster.name(node)),
            || {
                let events = vip_events(bed, node)?;
                ensure!(
                    holders(&events) == expected,
                    "the events are:\n{}",
                    bed.cluster.command(node, &["events"])?
                );
                Ok(())
            },
        )?;
    }
    Ok(())
}

fn tracker_faults(dir: &Path) -> Result<()> {
    const REASON: &str = "script app is down (exit status: 7, output: port 8080 refused)";
    let bed = Testbed::form(network(dir)?, &(config() + TRACKERS))?;
    expect_explanation(
        &bed,
        WITNESS,
        &[
            r#""successor": "lb2""#,
            "priority 100 is lower than 200",
            "a witness holds no",
        ],
    )?;
    fs::write(bed.host(LB1).dir().join("run/fail"), "")?;
    expect_event(&bed, LB3, &["web lb1 -> ", "lb1 entered FAULT", REASON])?;
    expect_event(&bed, LB3, &["lb1 entered FAULT for web", REASON])?;
    expect_explanation(
        &bed,
        LB3,
        &[
            r#""holder": "lb2""#,
            r#""successor": "lb3""#,
            "FAULT: script app is down (exit status: 7, output: ⟦port 8080 refused⟧)",
        ],
    )?;

    // Neither penalty moves the VIP.
    let wait_status = |phrases: &[&str]| {
        wait_for("the status", || {
            ensure_contains(&bed.cluster.status_text(LB1, &[])?, phrases)
        })
    };
    fs::write(bed.host(LB3).dir().join("penalty"), "-1\n")?;
    wait_status(&["lb2        lb3       doubtful"])?;
    fs::write(bed.host(LB3).dir().join("penalty"), "0\n")?;
    fs::write(bed.host(LB2).dir().join("penalty"), "-1\n")?;
    wait_status(&["lb2 holds web, but may not serve its clients"])?;

    fs::write(bed.host(LB2).dir().join("penalty"), "-60\n")?;
    expect_event(
        &bed,
        LB1,
        &[
            "web lb2 -> lb3: lb3 has priority 100, higher than 90 on lb2",
            "penalty is -60",
        ],
    )?;
    for node in NODES {
        expect_event(&bed, node, &["web lb2 -> lb3: lb3 has priority 100"])?;
    }
    Ok(())
}

fn process_faults(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &config())?;
    expect_explanation(&bed, WITNESS, &[r#""successor": "lb2""#])?;
    bed.cluster.kill(LB1)?;
    expect_event(
        &bed,
        LB3,
        &["web lb1 -> lb2: no renewal from lb1 reached a quorum; down for "],
    )?;
    expect_event(&bed, LB3, &["lb2 cannot reach lb1"])?;
    bed.cluster.start(LB1, &[])?;
    expect_event(&bed, LB3, &["lb1 started after a crash or power loss"])?;
    expect_event(
        &bed,
        LB3,
        &["web lb2 -> lb1: lb1 has priority 200, higher than 150 on lb2"],
    )?;

    bed.cluster.freeze(LB1)?;
    expect_holders(&bed, &[LB3], &["lb1", "lb2", "lb1", "lb2"])?;
    bed.cluster.thaw(LB1)?;
    expect_event(&bed, LB3, &["lb1 was paused", "use a longer lease"])?;
    expect_holders(&bed, &NODES, &["lb1", "lb2", "lb1", "lb2", "lb1"])?;

    bed.cluster.stop(LB1)?;
    expect_event(&bed, LB3, &["web lb1 -> lb2: hamesh was stopped on lb1"])?;

    // Alone and without a quorum, lb3 has only its own disk.
    let before = bed.cluster.command(LB3, &["events"])?;
    for node in [LB2, WITNESS] {
        bed.cluster.kill(node)?;
    }
    expect_event(&bed, LB3, &["lb3 has no quorum"])?;
    bed.cluster.kill(LB3)?;
    bed.cluster.start(LB3, &[])?;
    wait_for("the stored events", || {
        ensure_contains(
            &bed.cluster.command(LB3, &["events"])?,
            &before.lines().collect::<Vec<_>>(),
        )
    })
}

fn network_faults(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &(config() + "legacy_peers = []\n"))?;
    let topology = &bed.topology;
    expect_explanation(&bed, WITNESS, &[r#""successor": "lb2""#])?;
    bed.host(LB1).set_link_up(LAN_NIC, false)?;
    expect_event(
        &bed,
        LB3,
        &["web lb1 -> ", "lb1 entered FAULT: interface eth0 is down"],
    )?;
    bed.host(LB1).set_link_up(LAN_NIC, true)?;
    expect_event(&bed, LB3, &["lb1 interface eth0 is no longer down"])?;
    expect_holders(&bed, &[LB3], &["lb1", "lb2", "lb1"])?;

    let port = topology.lan.cut(
        &[topology.directors[LB1].lan],
        &topology.lan_ports_except(LB1, &[]),
        FrameFilter::Any,
    );
    expect_event(
        &bed,
        LB3,
        &["web lb1 -> lb2: the other directors could not reach lb1 on the LAN"],
    )?;
    expect_explanation(&bed, LB3, &["preempts only once it reaches lb2 on the LAN"])?;
    drop(port);
    expect_holders(&bed, &[LB3], &["lb1", "lb2", "lb1", "lb2", "lb1"])?;

    // The isolated node records its side, and the others receive those events after the partition.
    let partition = topology.mesh.cut(
        &[topology.mesh_port(LB1)],
        &topology.mesh_ports_except(LB1),
        FrameFilter::Any,
    );
    expect_event(
        &bed,
        LB3,
        &["web lb1 -> lb2: no renewal from lb1 reached a quorum"],
    )?;
    expect_event(&bed, LB1, &["lb1 has no quorum"])?;
    expect_event(&bed, LB1, &["web lb1 -> none: lb1 stopped serving"])?;
    drop(partition);
    expect_event(&bed, LB3, &["lb1 has no quorum"])?;
    expect_holders(
        &bed,
        &NODES,
        &["lb1", "lb2", "lb1", "lb2", "lb1", "lb2", "lb1"],
    )
}

fn blocked_protocols(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &config())?;
    let block = |node, rule: &str| {
        let chain = "chain input { type filter hook input priority 0;";
        bed.host(node).bash(&format!(
            "nft 'table inet test {{ {chain} {rule} drop; }}; }}'"
        ))
    };
    expect_explanation(&bed, WITNESS, &["priority 100 is lower than 200"])?;
    block(LB3, "meta l4proto 112")?;
    expect_event(
        &bed,
        WITNESS,
        &["lb3 vip.web: receives no advertisements from the holder lb1"],
    )?;

    block(LB1, "udp dport 7113")?;
    expect_event(
        &bed,
        WITNESS,
        &["lb1 cannot renew leases, because it reaches no quorum on UDP port 7113"],
    )?;
    expect_explanation(
        &bed,
        WITNESS,
        &[
            r#""holder": "lb2""#,
            r#""successor": "lb3""#,
            r#""reason": "cannot renew"#,
        ],
    )
}

fn crash_of_all_nodes(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &config())?;
    expect_holders(&bed, &NODES, &["lb1"])?;
    for node in NODES {
        bed.cluster.kill(node)?;
    }
    bed.cluster.start(LB1, &[])?;
    expect_event(
        &bed,
        LB1,
        &[
            "web lb1 -> none: lb1 restarted and could not renew its lease",
            "its service is unknown for the last",
        ],
    )?;
    for node in [LB2, LB3, WITNESS] {
        bed.cluster.start(node, &[])?;
    }

    // Any director may receive the next grant, including lb1. A move makes the interruption a
    // detail, because it states the whole outage.
    wait_for("the end of the outage", || {
        let events = bed
            .cluster
            .command(LB2, &["events", "--vip", "web", "--verbose"])?;
        ensure_contains(
            &events,
            &["web lb1 -> none: lb1 restarted and could not renew its lease"],
        )?;

        let since_outage = events.rsplit("cannot renew its lease").next();
        let has_ended = since_outage.is_some_and(|text| !holders(text).is_empty());
        ensure!(has_ended, "the events are:\n{events}");
        Ok(())
    })
}

fn power_cut_of_all_nodes(dir: &Path) -> Result<()> {
    const POWER_CUT: Duration = Duration::from_secs(12);

    let mut bed = Testbed::form(network(dir)?, &config())?;
    expect_holders(&bed, &NODES, &["lb1"])?;
    for node in NODES {
        bed.cluster.kill(node)?;
    }
    for node in DIRECTORS {
        bed.remove_runtime_dir(node)?;
    }
    thread::sleep(POWER_CUT);
    for node in NODES {
        bed.cluster.start(node, &[])?;
    }

    wait_for("an event that covers the power cut", || {
        let events = bed.cluster.command(LB2, &["events", "--json"])?;
        for line in events.lines() {
            let event: serde_json::Value = serde_json::from_str(line)?;
            let unknown_ms = event["transfer"]["unknown_ms"].as_u64().unwrap_or(0);
            if Duration::from_millis(unknown_ms) >= POWER_CUT {
                return Ok(());
            }
        }
        bail!("the events are:\n{}", vip_events(&bed, LB2)?)
    })
}

fn operator_actions(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &config())?;
    expect_event(&bed, WITNESS, &["lb3 joined as a director"])?;
    expect_explanation(&bed, WITNESS, &["priority 100 is lower than 200"])?;
    bed.cluster
        .command(LB2, &["vip", "move", "web", "--to", "lb3"])?;
    expect_event(&bed, WITNESS, &["web lb1 -> lb3: an operator moved it"])?;
    expect_explanation(&bed, WITNESS, &["the VIP is pinned to lb3"])?;
    bed.cluster.command(LB2, &["node", "drain", "lb3"])?;
    expect_event(&bed, WITNESS, &["web lb3 -> lb1: an operator drained lb3"])?;

    ensure!(
        bed.reload(LB1, &(config() + "vrdi = 1\n")).is_err(),
        "the reload accepted an unknown key"
    );
    expect_event(&bed, WITNESS, &["lb1 rejected a reload", "vrdi"])?;
    bed.reload(LB1, &config().replace("lb1 = 200, ", ""))?;
    expect_event(
        &bed,
        WITNESS,
        &["lb1 reloaded its configuration", "vip.web"],
    )?;
    expect_event(&bed, WITNESS, &["web lb1 -> ", "a reload on lb1"])?;
    expect_explanation(
        &bed,
        WITNESS,
        &[
            "drained by an operator",
            "gives it no priority",
            "no_standby",
        ],
    )?;
    expect_holders(&bed, &NODES, &["lb1", "lb3", "lb1", "lb2"])
}

fn server_faults(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let listen = |port| {
        let socket = topology
            .peer
            .netns()
            .run(|| Ok(Socket::new(Domain::IPV4, Type::STREAM, None)?))?;
        socket.bind(&SocketAddr::from(([10, 77, 0, 15], port)).into())?;
        socket
            .listen(4096)
            .map(|()| socket)
            .map_err(anyhow::Error::from)
    };
    let first = listen(8001)?;
    let second = listen(8002)?;
    let bed = Testbed::form_without_ipvs(topology, &(config() + &two_server_service("shop")))?;
    bed.wait_service(
        &DIRECTORS,
        "shop",
        "results from all directors",
        |service| {
            service
                .servers
                .iter()
                .all(|server| server.observations.len() == DIRECTORS.len())
        },
    )?;
    let path = bed.topology.lan.cut(
        &[bed.topology.directors[LB1].lan],
        &[bed.topology.peer_lan],
        FrameFilter::Any,
    );
    expect_event(
        &bed,
        WITNESS,
        &["web lb1 -> lb2: lb1 cannot use real servers that other directors can use"],
    )?;
    let warnings = bed.cluster.status(LB1)?.warnings.concat();
    ensure!(
        !warnings.contains("service.shop"),
        "a standby's broken path counts against the service: {warnings}"
    );
    drop(path);
    expect_holders(&bed, &NODES, &["lb1", "lb2", "lb1"])?;

    drop(first);
    expect_event(
        &bed,
        WITNESS,
        &["shop real server 10.77.0.15:8001 is down: connection refused (seen from lb1)"],
    )?;
    drop(second);
    expect_event(
        &bed,
        WITNESS,
        &["shop real server 10.77.0.15:8002 is down: connection refused"],
    )?;
    bed.cluster.wait(LB2, "the failed service", |status| {
        status.warnings.concat().contains("2 of 2 are down")
    })?;
    let events = bed.cluster.command(WITNESS, &["events"])?;
    ensure!(
        events.matches("8001 is down: connection refused").count() == 1,
        "the failure is repeated:\n{events}"
    );
    Ok(())
}

fn foreign_hosts(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &config())?;
    bed.topology.peer.add_address(LAN_NIC, VIP, 32)?;
    expect_event(
        &bed,
        WITNESS,
        &[
            "lb1 vip.web: CONFLICT: the host with MAC",
            "also uses 10.77.0.100",
        ],
    )?;
    bed.topology.peer.remove_address(LAN_NIC, VIP)?;

    let _keepalived = keepalived::start(
        &bed.topology.peer,
        &keepalived::program()?,
        VrrpVariant::V3,
        250,
    )?;
    expect_event(
        &bed,
        WITNESS,
        &[
            "web lb1 -> ",
            "lb1 yielded",
            "10.77.0.15 advertises priority 250",
        ],
    )?;
    expect_explanation(
        &bed,
        WITNESS,
        &[
            r#""reason": "the external router 10.77.0.15"#,
            r#""holder": null"#,
        ],
    )
}
