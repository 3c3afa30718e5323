//! `hamesh config apply`, its automatic rollback, and the warnings about drift.

use super::fixture::{
    Fixture, LB1, LB2, LB3, NODES, default_config, edit, handover_scenario, long_lease_config, scenario,
};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{DIRECTORS, ensure_contains};
use anyhow::{Context, Result, ensure};
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::wait::wait_for;
use std::fs;
use std::process::Command;

const FIRST: &str = "10.77.0.100/24";
const SECOND: &str = "10.77.0.101/24";
const FAILED: i32 = 1;
const NOT_PERMITTED: i32 = 5;
const REFUSED: i32 = 7;

pub fn cases() -> Vec<TestCase> {
    vec![
        scenario("applied_typo_is_refused_or_rolled_back", typos),
        handover_scenario("applied_change_reaches_node_that_was_down", catch_up).full(),
        handover_scenario("applied_change_needs_requested_confirmation", confirmation).full(),
        scenario("applied_change_is_undone_after_its_node_is_killed", killed_author).full(),
        handover_scenario("applied_change_is_undone_after_the_leader_is_killed", killed_leader).full(),
        scenario("applied_change_is_retried_by_node_that_rejects_it", rejecting_node).full(),
        scenario("applied_change_is_undone_by_isolated_node", isolated_director).full(),
        scenario("applied_change_ends_reported_drift", drift).full(),
    ]
}

/// Runs `hamesh config` on `node`, and checks its exit code and its output.
pub fn config(fixture: &Fixture, node: usize, args: &[&str], code: i32, phrases: &[&str]) -> Result<String> {
    let output =
        Command::new(hamesh()).arg("config").args(args).arg("--socket").arg(fixture.cluster.socket(node)).output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.code() == Some(code), "`config {}` ended with {}:\n{text}", args.join(" "), output.status);
    ensure_contains(&text, phrases)?;
    Ok(text)
}

pub fn apply(fixture: &Fixture, node: usize, text: &str, options: &[&str], code: i32, phrases: &[&str]) -> Result<()> {
    let file = fixture.cluster.cluster_file(node).with_file_name("new.toml");
    fs::write(&file, text)?;
    let args = [&["apply", file.to_str().context("the path is not UTF-8")?][..], options].concat();
    config(fixture, node, &args, code, phrases).map(drop)
}

/// Waits until `nodes` run `text`, and the directors among them also have it in their files.
pub fn wait_running(fixture: &Fixture, nodes: &[usize], text: &str) -> Result<()> {
    nodes.iter().try_for_each(|&node| {
        wait_for(&format!("the configuration on {}", fixture.cluster.name(node)), || {
            let running = config(fixture, node, &["show"], 0, &[])?;
            ensure!(running == text, "it runs:\n{running}");
            let file = fs::read_to_string(fixture.cluster.cluster_file(node))?;
            ensure!(node == WITNESS || file == text, "its file has:\n{file}");
            Ok(())
        })
    })
}

fn wait_history(fixture: &Fixture, phrase: &str) -> Result<()> {
    wait_for(phrase, || config(fixture, LB1, &["history"], 0, &[phrase]).map(drop))
}

pub fn with_second_address(config: &str) -> String {
    edit(config, &format!("{:?}", [FIRST]), &format!("{:?}", [FIRST, SECOND]))
}

fn typos(fixture: &mut Fixture) -> Result<()> {
    let valid = default_config();
    let no_holder = "vip.web would be left without a holder";
    fixture.expect_undisturbed(|fixture| {
        for (text, phrases) in [
            (edit(&valid, LAN_NIC, "eht0"), ["FAULT on lb3: interface eht0 does not exist", no_holder]),
            (format!("{valid}track = [{{ process = \"haprxy\" }}]\n"), ["process haprxy is not running", no_holder]),
            (
                edit(&valid, "lb2 =", "lb22 ="),
                ["+priority = { lb1 = 200, lb22", "not a member. lb2 would lose its priority"],
            ),
            (edit(&valid, "vrid", "vird"), ["error: lb3: ", "vird"]),
            (edit(&valid, "profile = \"default\"", "ttl = \"3s\""), ["error: lb1: ", "cannot be reloaded"]),
        ] {
            apply(fixture, LB2, &text, &[], REFUSED, &phrases)?;
        }
        let moved = edit(&valid, "lb1 = 200", "lb1 = 50");
        apply(fixture, LB2, &moved, &["--dry-run"], 0, &["vip.web would move from lb1 to lb2"])?;
        apply(fixture, WITNESS, &moved, &[], NOT_PERMITTED, &["witness"])?;
        config(fixture, LB1, &["history"], 0, &["no configuration has been applied"]).map(drop)
    })?;

    // Only running the script reveals this mistake. The witness leads, so it decides.
    let failing = format!("{valid}track = [{{ script = \"up\" }}]\n[track_script.up]\ncommand = [\"/bin/false\"]\n");
    apply(fixture, LB2, &failing, &[], FAILED, &["revision 2 was rolled back: vip.web has no holder"])?;
    wait_running(fixture, &NODES, &valid)?;
    ensure!(config(fixture, LB3, &["show", "2"], 0, &[])? == failing, "the rejected text was not kept");
    wait_for("the event", || {
        ensure_contains(&fixture.cluster.command(LB3, &["events"])?, &["revision 2 was rolled back"])
    })
}

fn catch_up(fixture: &mut Fixture) -> Result<()> {
    let (old, new) = (long_lease_config(), with_second_address(&long_lease_config()));
    fixture.expect_undisturbed(|fixture| {
        fixture.cluster.stop(LB3)?;
        fixture.cluster.wait(LB2, "lb3 to be unreachable", |status| status.nodes.iter().any(|node| !node.reachable))?;
        apply(fixture, LB2, &new, &[], 0, &["lb3 is unreachable", "lb1: vip.web changed", "revision 2 is confirmed"])?;
        fixture.wait_address(LB1, SECOND, true)?;
        fixture.cluster.start(LB3, &[])?;
        wait_running(fixture, &NODES, &new)?;
        apply(fixture, LB3, &new, &[], 0, &["revision 2 is confirmed"])?;

        fixture.cluster.command(WITNESS, &["reload"])?;
        wait_running(fixture, &[WITNESS], &new)?;
        // lb3 has never stored revision 1.
        config(fixture, LB3, &["rollback"], 0, &["+++ revision 1", "revision 3 is confirmed"])?;
        wait_running(fixture, &NODES, &old)?;
        fixture.wait_address(LB1, SECOND, false)
    })
}

fn confirmation(fixture: &mut Fixture) -> Result<()> {
    let (old, new) = (long_lease_config(), with_second_address(&long_lease_config()));
    fixture.expect_undisturbed(|fixture| {
        apply(fixture, LB1, &new, &["--confirm-within", "20s"], 0, &["revision 2 is in effect"])?;
        fixture.wait_address(LB1, SECOND, true)?;
        wait_history(fixture, "rolled back: it was not confirmed within 20s")?;
        fixture.wait_address(LB1, SECOND, false)?;
        config(fixture, LB1, &["confirm"], FAILED, &["revision 2 was rolled back"])?;

        apply(fixture, LB1, &new, &["--confirm-within", "1h"], 0, &["revision 3 is in effect"])?;
        apply(fixture, LB1, &old, &[], REFUSED, &["revision 3 is still pending"])?;
        config(fixture, LB2, &["rollback"], 0, &["revision 3 is rolled back"])?;
        wait_running(fixture, &NODES, &old)?;

        apply(fixture, LB1, &new, &["--confirm-within", "1h"], 0, &["revision 4 is in effect"])?;
        config(fixture, WITNESS, &["confirm"], NOT_PERMITTED, &["witness"])?;
        config(fixture, LB3, &["confirm"], 0, &["revision 4 is confirmed"])?;
        wait_running(fixture, &NODES, &new)
    })
}

fn killed_author(fixture: &mut Fixture) -> Result<()> {
    let (old, new) = (default_config(), with_second_address(&default_config()));
    fixture.expect_undisturbed(|fixture| {
        // The option keeps the revision pending until the kill.
        apply(fixture, LB3, &new, &["--confirm-within", "1h"], 0, &["revision 2 is in effect"])?;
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
        apply(fixture, LB2, &with_second_address(&long_lease_config()), &["--confirm-within", "20s"], 0, &[])?;
        fixture.cluster.kill(WITNESS)?;
        wait_history(fixture, "rolled back: it was not confirmed")?;
        wait_running(fixture, &DIRECTORS, &long_lease_config())?;
        fixture.cluster.start(WITNESS, &[])?;
        wait_running(fixture, &[WITNESS], &long_lease_config())
    })
}

fn rejecting_node(fixture: &mut Fixture) -> Result<()> {
    // A relative path is in each node's own directory.
    let new = edit(&default_config(), "version = 3", "version = 2") + "authentication = { pass_file = \"new.pass\" }\n";
    let provide = |fixture: &Fixture, node| {
        let file = fixture.cluster.cluster_file(node).with_file_name("new.pass");
        fs::copy(file.with_file_name("vrrp.pass"), &file)
    };
    for node in [LB1, LB2, WITNESS] {
        provide(fixture, node)?;
    }
    apply(fixture, LB1, &new, &["--force"], REFUSED, &["error: lb3: ", "cannot read the password"])?;
    fixture.cluster.stop(LB3)?;
    fixture.cluster.wait(LB1, "lb3 to be unreachable", |status| status.nodes.iter().any(|node| !node.reachable))?;
    apply(fixture, LB1, &new, &[], 0, &["revision 2 is confirmed"])?;
    fixture.cluster.start(LB3, &[])?;
    fixture.wait_warning(LB1, &["lb3", "cannot install configuration revision 2", "cannot read the password"])?;
    wait_running(fixture, &[LB3], &default_config())?;
    provide(fixture, LB3)?;
    wait_running(fixture, &NODES, &new)
}

/// The revision itself could have cut the node off, for example with a static route.
fn isolated_director(fixture: &mut Fixture) -> Result<()> {
    let new = with_second_address(&default_config());
    apply(fixture, LB1, &new, &["--confirm-within", "1h"], 0, &["revision 2 is in effect"])?;
    let _fault = fixture.isolate(LB3);
    wait_running(fixture, &NODES, &default_config())
}

fn drift(fixture: &mut Fixture) -> Result<()> {
    let shared = default_config();
    let (edited, reloaded) = (format!("{shared}# not reloaded\n"), format!("{shared}quorum_loss = \"vrrp\"\n"));
    fixture.write_config(LB2, &edited)?;
    fixture.reload(LB3, &reloaded)?;
    fixture.wait_warning(LB1, &["lb2", "edited but not reloaded"])?;
    fixture.wait_warning(WITNESS, &["differs in vip.web.quorum_loss: one version is on lb1, lb2; another on lb3"])?;

    // A rollback restores each director's own text.
    let new = with_second_address(&shared);
    apply(fixture, LB1, &new, &["--confirm-within", "1h"], 0, &["is in effect"])?;
    config(fixture, LB1, &["rollback"], 0, &[])?;
    wait_running(fixture, &[LB1, LB2], &shared)?;
    wait_running(fixture, &[LB3], &reloaded)?;

    apply(fixture, LB1, &new, &[], 0, &["is confirmed"])?;
    wait_running(fixture, &DIRECTORS, &new)?;
    fixture.cluster.wait(LB1, "no drift", |status| !status.warnings.concat().contains("cluster.toml"))?;
    for (node, text) in [(LB2, edited), (LB3, reloaded)] {
        let directory = fs::read_dir(fixture.host(node).dir())?;
        let mut copies = directory.flatten().filter(|entry| entry.file_name().to_string_lossy().contains(".replaced-"));
        ensure!(copies.any(|copy| fs::read_to_string(copy.path()).is_ok_and(|kept| kept == text)), "an edit was lost");
    }
    Ok(())
}
