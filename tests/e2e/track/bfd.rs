//! BFD against keepalived and FRR. One session is both tracked by the VIP group and used as a
//! server's health check.

use crate::harness::{TestCase, report_latency};
use crate::testbed::{DIRECTORS, LB1, LB2, LB3, Testbed, base_config, ensure_contains, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::{Host, Process, find_program};
use hamesh_lab::keepalived;
use hamesh_lab::topology::{RouterAddresses, router_addresses};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{wait_for, wait_until};
use hamesh_lab::{LAN_NIC, PREFIX6};
use hamesh_node::checks::bfd::{SessionStatus, State};
use nix::unistd::User;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::time::Instant;

const INTERVAL_MS: u32 = 200;
const MULTIPLIER: u32 = 10;

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "track::bfd_timeout_moves_vip_and_removes_server",
            bfd_timeout_moves_vip_and_removes_server,
        )
        .full()
        .needs(&["keepalived"]),
        TestCase::new(
            "track::bfd_recovers_when_frr_replaces_keepalived",
            bfd_recovers_when_frr_replaces_keepalived,
        )
        .full()
        .needs(&["keepalived", "bfdd"])
        .needs_root(),
        TestCase::new(
            "track::reload_removes_and_adds_bfd_sessions",
            reload_removes_and_adds_bfd_sessions,
        )
        .full()
        .needs(&["keepalived"]),
        TestCase::new(
            "track::bfd_neighbour_is_down_after_stop_but_not_upgrade",
            bfd_neighbour_is_down_after_stop_but_not_upgrade,
        )
        .full(),
    ]
}

fn bfd_timeout_moves_vip_and_removes_server(dir: &Path) -> Result<()> {
    let (bed, _keepalived) = start(dir)?;
    wait_session(&bed, &DIRECTORS, "ipv6", true)?;
    for name in ["lb1", "lb2", "lb3", "lb1-6"] {
        wait_for("keepalived's side of the session", || {
            let log = fs::read_to_string(bed.topology.peer.dir().join("keepalived.log"))?;
            ensure_contains(&log, &[&format!("({name}) Entering Up state")])
        })?;
    }
    // keepalived does not support link-local neighbours, so lb1 and lb2 use each other. lb1 has no
    // session for lb3.
    wait_session(&bed, &[LB1], "lb2", true)?;
    wait_session(&bed, &[LB2], "lb1", true)?;
    wait_session(&bed, &[LB3], "lb1", false)?;
    wait_for("the negotiated detection time", || {
        let session = session(&bed, LB1, "router")?;
        ensure!(
            session.detection_ms == f64::from(INTERVAL_MS * MULTIPLIER),
            "last status: {session:?}"
        );
        Ok(())
    })?;

    let cut = bed.topology.lan.cut(
        &[bed.topology.directors[LB1].lan],
        &[bed.topology.peer_lan],
        FrameFilter::Any,
    );
    wait_router_down(&bed, &[LB1], "a cut")?;
    bed.topology.wait_owner("lb2")?;
    ensure!(cut.affected_frames() > 0, "the cut dropped no frames");
    bed.wait_state(
        LB1,
        "FAULT",
        &["FAULT, bfd router is down (control detection time expired)"],
    )?;
    wait_server(&bed, &[LB2], "up")?;
    drop(cut);
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn bfd_recovers_when_frr_replaces_keepalived(dir: &Path) -> Result<()> {
    let (bed, mut keepalived) = start(dir)?;
    wait_session(&bed, &DIRECTORS, "multihop", false)?;
    keepalived.kill()?;
    wait_router_down(&bed, &DIRECTORS, "a crash of the peer")?;
    wait_until("every director to release the VIP", || {
        bed.topology.observer.owners().is_empty()
    })?;

    let _frr = start_frr(&bed.topology.peer)?;
    wait_session(&bed, &DIRECTORS, "router", true)?;
    wait_session(&bed, &DIRECTORS, "multihop", true)?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn reload_removes_and_adds_bfd_sessions(dir: &Path) -> Result<()> {
    let (bed, mut keepalived) = start(dir)?;
    let incarnation = bed.cluster.incarnation(LB1)?;
    wait_session(&bed, &[LB2], "lb1", true)?;
    bed.reload(LB1, &base_config(VrrpVariant::V3))?;
    wait_for("lb2 to receive AdminDown", || {
        let session = session(&bed, LB2, "lb1")?;
        ensure!(session.has_outdated_result(), "last status: {session:?}");
        Ok(())
    })?;

    bed.reload(LB1, &config())?;
    wait_established(&bed, LB2, "lb1")?;
    wait_session(&bed, &[LB1], "router", true)?;
    bed.topology.wait_owner("lb1")?;
    // The health check and the tracker must follow the new session.
    keepalived.kill()?;
    wait_server(&bed, &[LB1], "down")?;
    bed.wait_state(LB1, "FAULT", &["bfd router is down"])?;
    ensure!(
        bed.cluster.incarnation(LB1)? == incarnation,
        "a reload restarted the daemon"
    );
    bed.ensure_never_two_owners()
}

fn bfd_neighbour_is_down_after_stop_but_not_upgrade(dir: &Path) -> Result<()> {
    let base = base_config(VrrpVariant::V3);
    let [lb1, lb2, _] = router_addresses(false).directors;
    let config = |track: &str, neighbour| {
        format!(
            "{base}{track}\n[bfd.peer]\nneighbour = \"{neighbour}\"\n{}",
            timers()
        )
    };

    let mut bed = Testbed::form_without_ipvs(network(dir)?, &base)?;
    bed.reload(LB2, &config("", lb1))?;
    bed.reload(LB1, &config("", lb2))?;
    wait_established(&bed, LB1, "peer")?;
    bed.reload(LB1, &config(r#"track = [{ bfd = "peer" }]"#, lb2))?;
    bed.topology.wait_owner("lb1")?;

    let since = Instant::now();
    bed.cluster.command(LB2, &["upgrade"])?;
    wait_established(&bed, LB1, "peer")?;
    bed.ensure_keeps_vip("lb1", since)?;

    bed.cluster.stop(LB2)?;
    bed.wait_state(LB1, "FAULT", &["bfd peer is down"])?;
    bed.ensure_never_two_owners()
}

/// Starts the cluster with keepalived as its router, and waits until the tracked session is up.
fn start(dir: &Path) -> Result<(Testbed, Process)> {
    let topology = network(dir)?;
    let RouterAddresses {
        peer: router,
        directors,
    } = router_addresses(true);
    for (director, address) in topology.directors.iter().zip(directors) {
        director.host.add_address(LAN_NIC, address, PREFIX6)?;
    }
    topology.peer.add_address(LAN_NIC, router, PREFIX6)?;
    let keepalived = start_keepalived(&topology.peer)?;
    let bed = Testbed::form_without_ipvs(topology, &config())?;
    wait_session(&bed, &DIRECTORS, "router", true)?;
    wait_server(&bed, &DIRECTORS, "up")?;
    Ok((bed, keepalived))
}

fn timers() -> String {
    format!("min_tx = \"{INTERVAL_MS}ms\"\nmin_rx = \"{INTERVAL_MS}ms\"\nmultiplier = {MULTIPLIER}")
}

fn config() -> String {
    let base = base_config(VrrpVariant::V3);
    let RouterAddresses {
        peer: router,
        directors: [lb1, lb2, lb3],
    } = router_addresses(false);
    let router6 = router_addresses(true).peer;
    let timers = timers();
    format!(
        r#"{base}track = [{{ bfd = "router" }}]
[bfd.router]
neighbour = "{router}"
source = {{ lb1 = "{lb1}", lb2 = "{lb2}", lb3 = "{lb3}" }}
{timers}
[bfd.ipv6]
neighbour = "{router6}"
ttl = 64
{timers}
[bfd.lb1]
neighbour = "fe80::aff:fe4d:b%{LAN_NIC}"
{timers}
[bfd.lb2]
neighbour = "fe80::aff:fe4d:c%{LAN_NIC}"
{timers}
[bfd.multihop]
neighbour = "{router}"
multihop = true
{timers}
[service.web]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "nat"
server = [{{ address = "{router}:80" }}]
check = {{ bfd = "router" }}
"#
    )
}

fn session(bed: &Testbed, director: usize, name: &str) -> Result<SessionStatus> {
    let sessions: Vec<SessionStatus> =
        serde_json::from_value(bed.status_json(director)?["bfd"].take())?;
    sessions
        .into_iter()
        .find(|session| session.name == name)
        .with_context(|| format!("no session is named {name}"))
}

fn wait_session(bed: &Testbed, directors: &[usize], name: &str, up: bool) -> Result<()> {
    directors.iter().try_for_each(|&director| {
        wait_for(
            &format!(
                "session {name} to have up = {up} on {}",
                bed.cluster.name(director)
            ),
            || {
                let session = session(bed, director, name)?;
                ensure!(session.up == Some(up), "last status: {session:?}");
                Ok(())
            },
        )
    })
}

/// Waits for the state Up. After AdminDown, [`wait_session`] would accept the previous result.
fn wait_established(bed: &Testbed, director: usize, name: &str) -> Result<()> {
    wait_for(&format!("session {name} to be Up"), || {
        let session = session(bed, director, name)?;
        ensure!(session.state == State::Up, "last status: {session:?}");
        Ok(())
    })
}

fn wait_server(bed: &Testbed, directors: &[usize], state: &str) -> Result<()> {
    bed.wait_service(
        directors,
        "web",
        &format!("the server to be {state}"),
        |web| web.servers[0].state.to_string() == state,
    )
}

fn wait_router_down(bed: &Testbed, directors: &[usize], cause: &str) -> Result<()> {
    let start = Instant::now();
    wait_session(bed, directors, "router", false)?;
    wait_server(bed, directors, "down")?;
    report_latency(
        &format!("BFD at {MULTIPLIER} x {INTERVAL_MS} ms removes a server after {cause}"),
        start.elapsed(),
    );
    Ok(())
}

fn start_keepalived(host: &Host) -> Result<Process> {
    let mut config = String::new();
    for (ipv6, suffix) in [(false, ""), (true, "-6")] {
        let RouterAddresses {
            peer: source,
            directors,
        } = router_addresses(ipv6);
        for (number, neighbour) in (1..).zip(directors) {
            config += &format!(
                "bfd_instance lb{number}{suffix} {{
    neighbor_ip {neighbour}
    source_ip {source}
    min_rx {INTERVAL_MS}
    min_tx {INTERVAL_MS}
    multiplier {MULTIPLIER}
}}
"
            );
        }
    }
    fs::write(keepalived::config_path(host), config)?;
    keepalived::run_with_lvs(host, &keepalived::program()?)
}

fn start_frr(host: &Host) -> Result<Process> {
    let RouterAddresses {
        peer: source,
        directors,
    } = router_addresses(false);
    let mut config = "bfd\n".to_owned();
    for peer in directors {
        for mode in ["", " multihop"] {
            config += &format!(" peer {peer}{mode} local-address {source}\n");
            config += &format!("  detect-multiplier {MULTIPLIER}\n  no shutdown\n exit\n");
        }
    }
    let run_dir = host.dir().join("run/frr");
    fs::create_dir_all(&run_dir)?;
    let file = run_dir.join("bfdd.conf");
    fs::write(&file, config + "exit\n")?;
    let user = User::from_name("frr")?.context("the user frr does not exist")?;
    for path in [&run_dir, &file] {
        chown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
    }
    let args = "-f /run/frr/bfdd.conf -i /run/frr/bfdd.pid -z /run/frr/zserv.api --vty_socket /run/frr \
                --bfdctl /run/frr/bfdd.sock --log stdout";
    let args: Vec<OsString> = args.split(' ').map(OsString::from).collect();
    host.start(
        "bfdd",
        &find_program("bfdd").context("bfdd is not installed")?,
        &args,
        &[],
    )
}
