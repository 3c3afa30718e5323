//! `hamesh config apply`, its automatic rollback, and the warnings about drift.

use super::fixture::{
    FAULT_DURATION, Fixture, LB1, LB2, LB3, NODES, default_config, extra_group, handover_scenario,
    long_lease_config, scenario,
};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{DIRECTORS, ensure_contains, ensure_fails};
use anyhow::{Context, Result, ensure};
use hamesh_config::diff::LEASE_ADVICE;
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::{WITNESS, edit};
use hamesh_lab::neighbours::NeighbourFeatures;
use hamesh_lab::wait::{holds_for, wait_for};
use std::fs;
use std::net::TcpListener;
use std::process::Command;
use std::thread;

const FIRST: &str = "10.77.0.100/24";
const SECOND: &str = "10.77.0.101/24";
const FAILED: i32 = 1;
const NOT_PERMITTED: i32 = 5;
pub const REFUSED: i32 = 7;

pub fn cases() -> Vec<TestCase> {
    vec![
        scenario("applied_typo_is_refused_or_rolled_back", typos),
        scenario("applied_change_is_unaffected_by_reloads", repeated_reloads).full(),
        handover_scenario("applied_change_reaches_node_that_was_down", catch_up).full(),
        scenario(
            "applied_change_survives_the_return_of_the_holder",
            returning_holder,
        )
        .full(),
        handover_scenario("applied_change_needs_requested_confirmation", confirmation).full(),
        scenario(
            "applied_change_is_undone_after_its_node_is_killed",
            killed_author,
        )
        .full(),
        handover_scenario(
            "applied_change_is_undone_after_the_leader_is_killed",
            killed_leader,
        )
        .full(),
        scenario(
            "applied_change_is_retried_by_node_that_rejects_it",
            rejecting_node,
        )
        .full(),
        scenario(
            "applied_change_is_undone_by_isolated_node",
            isolated_director,
        )
        .full(),
        scenario(
            "applied_address_of_another_host_is_refused_or_rolled_back",
            used_address,
        )
        .full(),
        scenario(
            "applied_address_is_refused_for_its_user_but_not_for_a_proxy",
            proxy,
        )
        .full(),
        scenario(
            "applied_failing_checks_are_refused_or_rolled_back",
            failing_checks,
        )
        .full(),
        handover_scenario(
            "applied_tracker_and_priorities_lose_no_request",
            added_tracker,
        )
        .full(),
        scenario(
            "applied_removal_is_not_undone_by_a_returning_director",
            removed_vip,
        )
        .full(),
        handover_scenario("applied_script_needs_root_on_each_director", new_script).full(),
        scenario("applied_change_ends_reported_drift", drift).full(),
        handover_scenario("changed_lease_survives_a_rollback", changed_lease).full(),
    ]
}

/// Runs `hamesh config` on `node`, and checks its exit code and its output.
pub fn config(
    fixture: &Fixture,
    node: usize,
    args: &[&str],
    code: i32,
    phrases: &[&str],
) -> Result<String> {
    let output = Command::new(hamesh())
        .arg("config")
        .args(args)
        .arg("--socket")
        .arg(fixture.cluster.socket(node))
        .output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        output.status.code() == Some(code),
        "`config {}` ended with {}:\n{text}",
        args.join(" "),
        output.status
    );
    ensure_contains(&text, phrases)?;
    Ok(text)
}

pub fn apply(
    fixture: &Fixture,
    node: usize,
    text: &str,
    options: &[&str],
    code: i32,
    phrases: &[&str],
) -> Result<()> {
    let file = fixture
        .cluster
        .cluster_file(node)
        .with_file_name("new.toml");
    fs::write(&file, text)?;
    let args = [
        &["apply", file.to_str().context("the path is not UTF-8")?][..],
        options,
    ]
    .concat();
    config(fixture, node, &args, code, phrases).map(drop)
}

/// Runs `hamesh config allow` for `text` on each of `directors`.
fn allow(fixture: &Fixture, directors: &[usize], text: &str) -> Result<()> {
    for &director in directors {
        let file = fixture.host(director).dir().join("new.toml");
        fs::write(&file, text)?;
        let words = ["config", "allow", &file.to_string_lossy()];
        fixture.cluster.command(director, &words)?;
    }
    Ok(())
}

/// Waits until `nodes` run `text`, and the directors among them also have it in their files.
pub fn wait_running(fixture: &Fixture, nodes: &[usize], text: &str) -> Result<()> {
    for &node in nodes {
        let name = fixture.cluster.name(node);
        wait_for(&format!("the configuration on {name}"), || {
            ensure_running(fixture, node, text)
        })?;
    }
    Ok(())
}

fn ensure_running(fixture: &Fixture, node: usize, text: &str) -> Result<()> {
    let running = fixture.cluster.command(node, &["config", "show"])?;
    ensure!(running == text, "it runs:\n{running}");

    let file = fs::read_to_string(fixture.cluster.cluster_file(node))?;
    ensure!(node == WITNESS || file == text, "its file has:\n{file}");
    Ok(())
}

fn wait_history(fixture: &Fixture, phrase: &str) -> Result<()> {
    wait_for(phrase, || {
        config(fixture, LB1, &["history"], 0, &[phrase]).map(drop)
    })
}

pub fn with_second_address(config: &str) -> String {
    edit(
        config,
        &format!("{:?}", [FIRST]),
        &format!("{:?}", [FIRST, SECOND]),
    )
}

/// Reloads that change nothing run during dry runs, trials and rollbacks.
fn repeated_reloads(fixture: &mut Fixture) -> Result<()> {
    let fixture = &*fixture;
    let valid = with_second_address(&default_config());
    let invalid = format!("{valid}track = [{{ process = \"haprxy\" }}]\n");

    let change = || {
        for _ in 0..10 {
            apply(fixture, LB1, &valid, &["--dry-run"], 0, &[])?;
        }
        apply(fixture, LB1, &valid, &[], 0, &["is confirmed"])?;

        for _ in 0..3 {
            let phrases = ["was rolled back: no director can serve"];
            apply(fixture, LB1, &invalid, &["--force"], FAILED, &phrases)?;
            for node in [LB1, LB2, LB3] {
                ensure_running(fixture, node, &valid)?;
            }
            fixture.wait_owner(LB1)?;
        }
        Ok(())
    };

    thread::scope(|scope| {
        let changes = scope.spawn(change);
        while !changes.is_finished() {
            for node in [LB1, LB2] {
                fixture.cluster.command(node, &["reload"])?;
            }
        }
        changes.join().ok().context("the thread has panicked")?
    })
}

fn typos(fixture: &mut Fixture) -> Result<()> {
    let valid = default_config();
    let no_holder = "vip.web would be left without a holder";
    fixture.expect_undisturbed(|fixture| {
        for (text, phrases) in [
            (
                edit(&valid, LAN_NIC, "eht0"),
                ["FAULT on lb3: interface eht0 does not exist", no_holder],
            ),
            (
                format!("{valid}track = [{{ process = \"haprxy\" }}]\n"),
                ["process haprxy is not running", no_holder],
            ),
            (
                edit(&valid, "lb2 =", "lb22 ="),
                [
                    "+priority = { lb1 = 200, lb22",
                    "not a member. lb2 would lose its priority",
                ],
            ),
            (
                edit(&valid, FIRST, SECOND),
                ["risk: 10.77.0.100 would no longer be served", "--force"],
            ),
            (
                edit(&valid, "vip.web", "vip.www"),
                ["risk: 10.77.0.100 would be down for about 3 s", "--force"],
            ),
            (
                edit(&edit(&valid, ", lb2 = 150", ""), ", lb3 = 100", ""),
                ["risk: vip.web would be left without a standby", "--force"],
            ),
            (
                edit(&valid, FIRST, "10.77.0.100/4"),
                ["risk: lb1: 10.77.0.100/4", "Check the prefix length"],
            ),
            (edit(&valid, "vrid", "vird"), ["error: lb3: ", "vird"]),
            (
                edit(&valid, "ttl = \"1s\"", "ttl = \"3s\""),
                ["error: lb1: ", "[lease] cannot change in a revision"],
            ),
        ] {
            apply(fixture, LB2, &text, &[], REFUSED, &phrases)?;
        }
        let moved = edit(&valid, "lb1 = 200", "lb1 = 50");
        apply(
            fixture,
            LB2,
            &moved,
            &["--dry-run"],
            0,
            &["vip.web would move from lb1 to lb2"],
        )?;
        apply(fixture, WITNESS, &moved, &[], NOT_PERMITTED, &["witness"])?;
        config(
            fixture,
            LB1,
            &["history"],
            0,
            &["no configuration has been applied"],
        )
        .map(drop)
    })?;

    // The witness leads, so it decides on the rollback.
    let failing = format!(
        "{valid}track = [{{ script = \"up\" }}]\n[track_script.up]\ncommand = [\"/bin/false\"]\n"
    );
    allow(fixture, &[LB1, LB2, LB3], &failing)?;
    apply(
        fixture,
        LB2,
        &failing,
        &[],
        REFUSED,
        &["FAULT on lb1: script up fails", no_holder],
    )?;
    apply(
        fixture,
        LB2,
        &failing,
        &["--force"],
        FAILED,
        &["revision 2 was rolled back: no director can serve vip.web"],
    )?;
    wait_running(fixture, &NODES, &valid)?;
    ensure!(
        fixture.cluster.command(LB3, &["config", "show", "2"])? == failing,
        "the rejected text was not kept"
    );
    wait_for("the event", || {
        ensure_contains(
            &fixture.cluster.command(LB3, &["events"])?,
            &["revision 2 was rolled back"],
        )
    })
}

fn proxy(fixture: &mut Fixture) -> Result<()> {
    let new = with_second_address(&default_config());
    fixture
        .topology
        .lan
        .set_neighbour_features(NeighbourFeatures {
            has_proxy: true,
            ..NeighbourFeatures::default()
        });
    apply(fixture, LB2, &new, &["--dry-run"], 0, &[])?;

    let user = &fixture.topology.peer;
    user.add_address(LAN_NIC, [10, 77, 0, 101], 24)?;
    let risk = "10.77.0.101 is in use by the host with the MAC address 02:00:0a:4d:00:0f";
    apply(fixture, LB2, &new, &[], REFUSED, &[risk])
}

fn used_address(fixture: &mut Fixture) -> Result<()> {
    let new = with_second_address(&default_config());
    fixture
        .topology
        .peer
        .add_address(LAN_NIC, [10, 77, 0, 101], 24)?;
    fixture.expect_undisturbed(|fixture| {
        let routed =
            default_config() + "[vip.api]\nmode = \"routed\"\naddresses = [\"10.77.0.101\"]\n";
        let fixed = default_config()
            + &format!("[static.lb2]\naddresses = [\"10.77.0.101/24 dev {LAN_NIC}\"]\n");
        for text in [&new, &routed, &fixed] {
            apply(
                fixture,
                LB2,
                text,
                &[],
                REFUSED,
                &["risk: 10.77.0.101 is in use by the host with the MAC"],
            )?;
        }
        apply(
            fixture,
            LB2,
            &new,
            &["--force"],
            FAILED,
            &["rolled back: lb1 reported that", "also uses 10.77.0.101"],
        )?;
        fixture.wait_address(LB1, SECOND, false)?;

        // The conflict is still recent, and must not count against the next revision.
        fixture
            .topology
            .peer
            .remove_address(LAN_NIC, [10, 77, 0, 101])?;
        apply(fixture, LB2, &new, &[], 0, &["revision 3 is confirmed"])
    })
}

/// Starts a TCP listener on the loopback interface of each director.
fn listen_on_directors(fixture: &Fixture, port: u16) -> Result<Vec<TcpListener>> {
    let listen = |node| {
        fixture
            .host(node)
            .netns()
            .run(|| Ok(TcpListener::bind(("0.0.0.0", port))?))
    };
    DIRECTORS.into_iter().map(listen).collect()
}

fn with_tracked_port(config: &str, port: u16) -> String {
    format!("{config}track = [{{ check = {{ tcp = {{}}, port = {port}, interval = \"5s\" }} }}]\n")
}

fn failing_checks(fixture: &mut Fixture) -> Result<()> {
    let wrong_port = with_tracked_port(&default_config(), 8440);
    let phrases = [
        "FAULT on lb3: check ",
        "8440",
        "vip.web would be left without a holder",
    ];
    fixture.expect_undisturbed(|fixture| {
        apply(fixture, LB2, &wrong_port, &["--dry-run"], REFUSED, &phrases)
    })?;
    apply(
        fixture,
        LB2,
        &wrong_port,
        &["--force"],
        FAILED,
        &["rolled back: no director can serve vip.web"],
    )?;
    wait_running(fixture, &NODES, &default_config())?;

    for node in NODES {
        fixture.cluster.stop(node)?;
    }
    fixture.cluster.disable_ipvs();
    fixture.recover()?;
    let _servers = listen_on_directors(fixture, 8404)?;
    let service = |port| {
        default_config()
            + "[service.web]\nvip = 'web'\nlisten = '10.77.0.100:81'\nforwarding = 'direct'\n"
            + &format!(
                "server = [{{ address = '127.0.0.1:81' }}]\ncheck = {{ tcp = {{}}, port = {port}, fall = 1 }}\n"
            )
    };
    apply(fixture, LB2, &service(8404), &[], 0, &["is confirmed"])?;
    apply(
        fixture,
        LB2,
        &service(8440),
        &[],
        REFUSED,
        &["risk: service.web would have no healthy server on lb1"],
    )?;
    apply(
        fixture,
        LB2,
        &service(8440),
        &["--force"],
        FAILED,
        &["lb1 reported that service.web has too few healthy"],
    )
}

/// The differences between the quick start and a recipe.
fn added_tracker(fixture: &mut Fixture) -> Result<()> {
    let _servers = listen_on_directors(fixture, 8404)?;
    let new = with_tracked_port(&edit(&long_lease_config(), "lb1 = 200", "lb1 = 210"), 8404);
    fixture.expect_undisturbed(|fixture| {
        apply(fixture, LB2, &new, &[], 0, &["revision 2 is confirmed"])
    })
}

/// lb3 cannot install the revision, so it keeps the removed group in its configuration.
fn removed_vip(fixture: &mut Fixture) -> Result<()> {
    let routed = "[vip.old]\nmode = 'routed'\naddresses = ['203.0.113.10/32']\n";
    apply(
        fixture,
        LB1,
        &(default_config() + routed),
        &[],
        0,
        &["is confirmed"],
    )?;
    fixture.cluster.stop(LB3)?;
    fixture
        .cluster
        .wait(LB1, "lb3 to be unreachable", |status| {
            status.nodes.iter().any(|node| !node.reachable)
        })?;
    fixture.host(LB3).bash("ip link add taken type bridge")?;
    let new =
        default_config() + &extra_group(1, &[SECOND], "lb3 = 100") + "virtual_mac = 'taken'\n";
    apply(
        fixture,
        LB1,
        &new,
        &["--force"],
        0,
        &["203.0.113.10 would no longer be served", "is confirmed"],
    )?;

    let earlier = fixture.log(LB3).len();
    fixture.cluster.start(LB3, &[])?;
    fixture.wait_warning(
        LB1,
        &[
            "lb3",
            "cannot install configuration revision",
            "taken already exists",
        ],
    )?;
    fixture.wait_healthy()?;
    holds_for(FAULT_DURATION, || {
        ensure!(
            !fixture.log(LB3)[earlier..].contains("group claimed"),
            "lb3 has claimed the removed group"
        );
        Ok(())
    })
}

fn catch_up(fixture: &mut Fixture) -> Result<()> {
    let (old, new) = (
        long_lease_config(),
        with_second_address(&long_lease_config()),
    );
    fixture.expect_undisturbed(|fixture| {
        fixture.cluster.stop(LB3)?;
        fixture
            .cluster
            .wait(LB2, "lb3 to be unreachable", |status| {
                status.nodes.iter().any(|node| !node.reachable)
            })?;
        apply(
            fixture,
            LB2,
            &new,
            &[],
            0,
            &[
                "lb3 is unreachable",
                "lb1: vip.web changed",
                "revision 2 is confirmed",
            ],
        )?;
        fixture.wait_address(LB1, SECOND, true)?;
        fixture.cluster.start(LB3, &[])?;
        wait_running(fixture, &NODES, &new)?;
        apply(fixture, LB3, &new, &[], 0, &["revision 2 is confirmed"])?;

        fixture.cluster.command(WITNESS, &["reload"])?;
        wait_running(fixture, &[WITNESS], &new)?;
        // lb3 has never stored revision 1.
        config(
            fixture,
            LB3,
            &["rollback"],
            REFUSED,
            &[
                "+++ revision 1",
                "risk: 10.77.0.101 would no longer be served",
            ],
        )?;
        let forced = ["rollback", "--force"];
        config(fixture, LB3, &forced, 0, &["revision 3 is confirmed"])?;
        wait_running(fixture, &NODES, &old)?;
        fixture.wait_address(LB1, SECOND, false)
    })
}

/// lb1 is not one of the trial's directors, but takes the VIP during the trial.
fn returning_holder(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.stop(LB1)?;
    fixture
        .cluster
        .wait(LB2, "lb1 to be unreachable", |status| {
            status.nodes.iter().any(|node| !node.reachable)
        })?;

    let new = edit(&default_config(), "lb2 = 150", "lb2 = 140");
    let options = ["--confirm-within", "30s"];
    apply(fixture, LB2, &new, &options, 0, &["is in effect"])?;
    fixture.cluster.start(LB1, &[])?;
    wait_history(fixture, "rolled back: it was not confirmed")
}

fn confirmation(fixture: &mut Fixture) -> Result<()> {
    let (old, new) = (
        long_lease_config(),
        with_second_address(&long_lease_config()),
    );
    fixture.expect_undisturbed(|fixture| {
        apply(
            fixture,
            LB1,
            &new,
            &["--confirm-within", "20s"],
            0,
            &["revision 2 is in effect"],
        )?;
        fixture.wait_address(LB1, SECOND, true)?;
        wait_history(fixture, "rolled back: it was not confirmed within 20s")?;
        fixture.wait_address(LB1, SECOND, false)?;
        config(
            fixture,
            LB1,
            &["confirm"],
            FAILED,
            &["revision 2 was rolled back"],
        )?;

        apply(
            fixture,
            LB1,
            &new,
            &["--confirm-within", "1h"],
            0,
            &["revision 3 is in effect"],
        )?;
        apply(
            fixture,
            LB1,
            &old,
            &[],
            REFUSED,
            &["revision 3 is still pending"],
        )?;
        config(
            fixture,
            LB2,
            &["rollback"],
            0,
            &["revision 3 is rolled back"],
        )?;
        wait_running(fixture, &NODES, &old)?;

        apply(
            fixture,
            LB1,
            &new,
            &["--confirm-within", "1h"],
            0,
            &["revision 4 is in effect"],
        )?;
        config(fixture, WITNESS, &["confirm"], NOT_PERMITTED, &["witness"])?;
        config(fixture, LB3, &["confirm"], 0, &["revision 4 is confirmed"])?;
        wait_running(fixture, &NODES, &new)
    })
}

fn killed_author(fixture: &mut Fixture) -> Result<()> {
    let (old, new) = (default_config(), with_second_address(&default_config()));
    fixture.expect_undisturbed(|fixture| {
        // The option keeps the revision pending until the kill.
        apply(
            fixture,
            LB3,
            &new,
            &["--confirm-within", "1h"],
            0,
            &["revision 2 is in effect"],
        )?;
        fixture.cluster.kill(LB3)?;
        wait_history(fixture, "rolled back: lb3 does not respond")?;
        wait_running(fixture, &[LB1, LB2, WITNESS], &old)?;
        fixture.cluster.start(LB3, &[])?;
        wait_running(fixture, &[LB3], &old)?;
        fixture.wait_healthy()?;
        apply(fixture, LB3, &new, &[], 0, &["revision 3 is confirmed"])?;
        wait_running(fixture, &NODES, &new)
    })
}

fn killed_leader(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_undisturbed(|fixture| {
        apply(
            fixture,
            LB2,
            &with_second_address(&long_lease_config()),
            &["--confirm-within", "20s"],
            0,
            &[],
        )?;
        fixture.cluster.kill(WITNESS)?;
        wait_history(fixture, "rolled back: it was not confirmed")?;
        wait_running(fixture, &DIRECTORS, &long_lease_config())?;
        fixture.cluster.start(WITNESS, &[])?;
        wait_running(fixture, &[WITNESS], &long_lease_config())
    })
}

fn new_script(fixture: &mut Fixture) -> Result<()> {
    let text = long_lease_config()
        + "track = [{ script = 'new' }]\n\
           [track_script.new]\ncommand = ['/bin/sh', '-c', 'touch /run/ran', 'hunter2']\n";
    let file = fixture.host(LB1).dir().join("script.toml");
    fs::write(&file, &text)?;
    let file = file.display().to_string();
    let has_run = |fixture: &Fixture, node| fixture.host(node).dir().join("run/ran").exists();

    // A dry run allows nothing, and a refused change leaves nothing allowed.
    let refusal = [
        "root on lb2 has not allowed",
        "touch /run/ran",
        "config allow",
    ];
    let dry_run = ["config", "apply", &file, "--dry-run"];
    ensure_fails(
        fixture.cluster.command(LB1, &dry_run),
        &["nothing was changed"],
    )?;
    ensure!(!has_run(fixture, LB1));
    let forced = ["config", "apply", &file, "--force"];
    ensure_fails(
        fixture.cluster.command(LB1, &forced),
        &["nothing was changed"],
    )?;
    apply(fixture, LB1, &text, &[], REFUSED, &refusal)?;
    ensure!(!fixture.host(LB1).dir().join("allowed.toml").exists());
    ensure!(!has_run(fixture, LB2) && !has_run(fixture, LB3));

    let misspelt = format!("{text}usr = 'nobody'\n");
    ensure!(allow(fixture, &[LB2], &misspelt).is_err());
    allow(fixture, &[LB2], &text)?;
    fixture.cluster.stop(LB3)?;
    fixture
        .cluster
        .wait(LB1, "lb3 to be unreachable", |status| {
            status.nodes.iter().any(|node| !node.reachable)
        })?;
    fixture.cluster.command(LB1, &["config", "apply", &file])?;
    let events = fixture.cluster.command(LB2, &["events"])?;
    ensure!(!events.contains("ran track_script") && !events.contains("installed revision"));
    let events = fixture.cluster.command(LB2, &["events", "--verbose"])?;
    ensure_contains(
        &events,
        &["refused a configuration from lb1", "ran track_script.new"],
    )?;

    // The director that was off serves with its own file.
    fixture.cluster.start(LB3, &[])?;
    fixture.wait_warning(LB1, &["lb3", "config show 2", "config allow"])?;
    fixture.move_vip(LB3)?;
    let status = fixture.cluster.status_text(LB3, &["--json"])?;
    ensure!(!has_run(fixture, LB3) && !(events + &status).contains("hunter2"));

    let shown = fixture.cluster.command(LB3, &["config", "show", "2"])?;
    allow(fixture, &[LB3], &shown)?;
    wait_running(fixture, &NODES, &text)?;
    fixture.unpin_vip()?;

    // A rollback needs no approval, in either direction.
    fixture.cluster.command(LB2, &["config", "rollback"])?;
    fixture.cluster.command(LB3, &["config", "rollback", "2"])?;
    wait_running(fixture, &NODES, &text)
}

fn rejecting_node(fixture: &mut Fixture) -> Result<()> {
    // A relative path is in each node's own directory.
    let new = edit(&default_config(), "version = 3", "version = 2")
        + "authentication = { pass_file = \"new.pass\" }\n";
    let provide = |fixture: &Fixture, node| {
        let file = fixture
            .cluster
            .cluster_file(node)
            .with_file_name("new.pass");
        fs::copy(file.with_file_name("vrrp.pass"), &file)
    };
    for node in NODES {
        provide(fixture, node)?;
    }
    allow(fixture, &[LB1, LB2, LB3], &new)?;
    fs::remove_file(fixture.host(LB3).dir().join("new.pass"))?;
    apply(
        fixture,
        LB1,
        &new,
        &["--force"],
        REFUSED,
        &["error: lb3: ", "cannot read the password"],
    )?;
    fixture.cluster.stop(LB3)?;
    fixture
        .cluster
        .wait(LB1, "lb3 to be unreachable", |status| {
            status.nodes.iter().any(|node| !node.reachable)
        })?;
    apply(fixture, LB1, &new, &[], 0, &["revision 2 is confirmed"])?;
    fixture.cluster.start(LB3, &[])?;
    fixture.wait_warning(
        LB1,
        &[
            "lb3",
            "cannot install configuration revision 2",
            "cannot read the password",
        ],
    )?;
    wait_running(fixture, &[LB3], &default_config())?;
    provide(fixture, LB3)?;
    wait_running(fixture, &NODES, &new)
}

/// The revision itself could have cut the node off, for example with a static route.
fn isolated_director(fixture: &mut Fixture) -> Result<()> {
    let new = with_second_address(&default_config());
    apply(
        fixture,
        LB1,
        &new,
        &["--confirm-within", "1h"],
        0,
        &["revision 2 is in effect"],
    )?;
    let _fault = fixture.isolate(LB3);
    wait_running(fixture, &NODES, &default_config())
}

fn drift(fixture: &mut Fixture) -> Result<()> {
    let shared = default_config();
    let (edited, reloaded) = (
        format!("{shared}# not reloaded\n"),
        format!("{shared}down_timer_adverts = 4\n"),
    );
    fixture.write_config(LB2, &edited)?;
    fixture.reload(LB3, &reloaded)?;
    fixture.wait_warning(LB1, &["lb2", "edited but not reloaded"])?;
    fixture.wait_warning(
        WITNESS,
        &["differs in vip.web.down_timer_adverts: one version is on lb1, lb2; another on lb3"],
    )?;

    // A rollback restores each director's own text.
    let new = with_second_address(&shared);
    apply(
        fixture,
        LB1,
        &new,
        &["--confirm-within", "1h"],
        0,
        &["is in effect"],
    )?;
    config(fixture, LB1, &["rollback"], 0, &[])?;
    wait_running(fixture, &[LB1, LB2], &shared)?;
    wait_running(fixture, &[LB3], &reloaded)?;

    apply(fixture, LB1, &new, &[], 0, &["is confirmed"])?;
    wait_running(fixture, &DIRECTORS, &new)?;
    fixture.cluster.wait(LB1, "no drift", |status| {
        !status.warnings.concat().contains("cluster.toml")
    })?;
    for (node, text) in [(LB2, edited), (LB3, reloaded)] {
        let directory = fs::read_dir(fixture.host(node).dir())?;
        let mut copies = directory
            .flatten()
            .filter(|entry| entry.file_name().to_string_lossy().contains(".replaced-"));
        ensure!(
            copies.any(|copy| fs::read_to_string(copy.path()).is_ok_and(|kept| kept == text)),
            "an edit was lost"
        );
    }
    Ok(())
}

fn changed_lease(fixture: &mut Fixture) -> Result<()> {
    let with_new_lease = |text: &str| edit(text, "ttl = \"10s\"", "ttl = \"12s\"");
    let first = long_lease_config();
    let second = edit(&first, "lb3 = 100", "lb3 = 90");
    apply(fixture, LB1, &second, &[], 0, &["is confirmed"])?;

    let edited = with_new_lease(&second);
    apply(fixture, LB1, &edited, &[], REFUSED, &[LEASE_ADVICE])?;
    fixture.write_config(LB1, &edited)?;
    ensure_fails(fixture.cluster.command(LB1, &["reload"]), &[LEASE_ADVICE])?;

    for node in NODES {
        wait_for("the advice for the lease, and no other", || {
            let status = fixture.cluster.command(LB1, &["status", "--json"])?;
            let has_other = status.contains("hamesh reload") || status.contains("config apply");
            ensure!(status.contains(LEASE_ADVICE) && !has_other, "{status}");
            Ok(())
        })?;
        fixture.write_config(node, &edited)?;
        fixture.cluster.stop(node)?;
        fixture.recover()?;
    }

    config(fixture, LB1, &["rollback"], 0, &["is kept", "is confirmed"])?;
    for node in [WITNESS, LB2] {
        fixture.cluster.stop(node)?;
        fixture.recover()?;
    }
    wait_running(fixture, &NODES, &with_new_lease(&first))
}
