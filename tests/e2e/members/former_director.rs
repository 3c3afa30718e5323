//! A replaced director of a pair returns, and must not serve beside the members.

use super::other_lans::start_on_a_cable;
use super::repairs::{read_log, wait_protected_by, wait_status};
use super::tie_breaker::Pair;
use crate::harness::TestCase;
use crate::testbed::{FAILOVER_WINDOW, LB1, LB2, LB3, ensure_contains};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{WITNESS, edit};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const FORMER_DIRECTOR: &str = "replaced or removed still runs";

type Body = fn(&mut Pair) -> Result<()>;

/// With the first, VRRP's own election cannot hide a second owner. With the default, the members
/// take a former director for an external router.
const LEGACY_PEERS: [(&str, &str); 2] = [("no_peers", "legacy_peers = []\n"), ("default", "")];

const PAIR_TESTS: [(&str, Body); 7] = [
    ("stops_if_it_reaches_a_member", stops_if_it_reaches_a_member),
    ("loses_after_a_reboot", loses_after_a_reboot),
    ("loses_without_a_restart", loses_without_a_restart),
    ("loses_to_a_larger_cluster", loses_to_a_larger_cluster),
    ("gives_way_to_one_member", gives_way_to_one_member),
    ("gives_way_to_the_pair", gives_way_to_the_pair),
    ("ties_with_its_successor", ties_with_its_successor),
];

/// In these, the members return when they are no longer a pair, and so need no wait.
const QUORUM_TESTS: [(&str, Body); 2] = [
    ("gives_way_to_a_single_node", gives_way_to_a_single_node),
    ("gives_way_to_a_quorum", gives_way_to_a_quorum),
];

pub(super) fn cases() -> Vec<TestCase> {
    let mut cases = Vec::new();
    for (setting, keys) in LEGACY_PEERS {
        let name_of = |test| format!("members::former_director::{setting}::{test}");

        for (test, body) in PAIR_TESTS {
            let run = move |dir: &Path| run_on_pair(dir, keys, body);
            cases.push(TestCase::new(name_of(test), run).full());
        }
        for (test, body) in QUORUM_TESTS {
            let run = move |dir: &Path| run_without_preemption(dir, keys, body);
            cases.push(TestCase::new(name_of(test), run).full());
        }

        let run = move |dir: &Path| gives_way_on_another_lan(dir, keys);
        cases.push(TestCase::new(name_of("gives_way_on_another_lan"), run).full());
    }
    cases
}

fn run_on_pair(dir: &Path, keys: &str, body: Body) -> Result<()> {
    let mut pair = Pair::start(dir, VrrpVariant::V3, keys)?;
    body(&mut pair)?;
    pair.bed.ensure_never_two_owners()
}

/// By default, the members then leave the VIP to the former director until that has resigned.
/// Otherwise they serve beside it for a moment, which the manual lists as a limit.
fn run_without_preemption(dir: &Path, keys: &str, body: Body) -> Result<()> {
    let mut pair = Pair::start(dir, VrrpVariant::V3, &format!("nopreempt = true\n{keys}"))?;
    body(&mut pair)?;

    if keys.is_empty() {
        pair.bed.ensure_never_two_owners()?;
    }
    Ok(())
}

/// Joins the third host under the name lb2.
fn join_successor(pair: &mut Pair) -> Result<()> {
    let file = pair.bed.cluster.config_file(LB3);
    let text = fs::read_to_string(&file)?;
    fs::write(&file, edit(&text, "name = \"lb3\"", "name = \"lb2\""))?;

    wait_for("the replacement", || {
        pair.bed.cluster.join(LB3, &mut |_| {})
    })?;
    wait_protected_by(pair, LB3)
}

fn set_plugged(pair: &Pair, is_plugged: bool) {
    let topology = &pair.bed.topology;
    let director = &topology.directors[LB2];
    topology.lan.set_plugged(director.lan, is_plugged);
    topology.mesh.set_plugged(director.mesh, is_plugged);
}

/// Unplugs lb2, and replaces it. After the rotation, it cannot learn of that on the mesh.
fn replace_running_standby(pair: &mut Pair) -> Result<()> {
    set_plugged(pair, false);
    join_successor(pair)?;
    pair.run(LB1, "ca rotate")?;
    wait_protected_by(pair, LB3)
}

fn return_former_director(pair: &Pair) -> Result<()> {
    set_plugged(pair, true);
    wait_status(pair, LB1, &["DEGRADED", FORMER_DIRECTOR])
}

/// Cuts the holder's power. The successor must serve, and keep the VIP.
fn ensure_successor_takes_over(pair: &mut Pair) -> Result<()> {
    pair.cut_power(LB1)?;
    pair.wait_serving(LB3)?;
    pair.bed.ensure_keeps_vip("lb3", Instant::now())
}

fn stops_if_it_reaches_a_member(pair: &mut Pair) -> Result<()> {
    pair.cut_power(LB2)?;
    join_successor(pair)?;

    pair.bed.cluster.start(LB2, &[])?;
    let exit = pair.bed.cluster.process_mut(LB2)?.wait(TIMEOUT)?;
    let exit = exit.context("the former lb2 keeps running")?;
    ensure!(exit.code() == Some(7), "{exit}");
    ensure_contains(&read_log(pair, LB2)?, &["is revoked", "`hamesh join`"])?;

    ensure_successor_takes_over(pair)
}

fn loses_after_a_reboot(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    pair.cut_power(LB2)?;
    pair.bed.cluster.start(LB2, &[])?;
    return_former_director(pair)?;
    ensure_successor_takes_over(pair)
}

fn loses_without_a_restart(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    return_former_director(pair)?;
    ensure_successor_takes_over(pair)
}

fn loses_to_a_larger_cluster(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    pair.bed.cluster.join(WITNESS, &mut |_| {})?;
    wait_status(pair, LB1, &[": OK", "witness"])?;

    return_former_director(pair)?;
    ensure_successor_takes_over(pair)
}

/// Cuts the power of all `members`, until the former director serves.
fn leave_former_director_alone(pair: &mut Pair, members: &[usize]) -> Result<()> {
    for &node in members {
        pair.cut_power(node)?;
    }
    set_plugged(pair, true);
    pair.wait_serving(LB2)
}

fn gives_way_to_one_member(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    return_former_director(pair)?;
    leave_former_director_alone(pair, &[LB3, LB1])?;

    pair.bed.cluster.start(LB3, &[])?;
    pair.bed.topology.wait_owner("lb3")?;
    pair.bed.ensure_keeps_vip("lb3", Instant::now())
}

/// The former director has never received a beacon of the pair.
fn gives_way_to_the_pair(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    leave_former_director_alone(pair, &[LB3, LB1])?;

    for node in [LB1, LB3] {
        pair.bed.cluster.start(node, &[])?;
    }
    pair.bed.topology.wait_owner("lb1")?;
    wait_status(pair, LB3, &["DEGRADED", FORMER_DIRECTOR])?;
    holds_for(FAILOVER_WINDOW * 2, || {
        let owners = pair.bed.topology.observer.owners();
        ensure!(owners.iter().all(|name| name != "lb2"), "{owners:?}");
        Ok(())
    })
}

/// The members open their sockets on the tie-breaker's LAN only after a scan.
fn gives_way_on_another_lan(dir: &Path, keys: &str) -> Result<()> {
    let (mut pair, _cable) = start_on_a_cable(dir, keys)?;
    gives_way_to_the_pair(&mut pair)?;
    pair.bed.ensure_never_two_owners()
}

fn gives_way_to_a_single_node(pair: &mut Pair) -> Result<()> {
    set_plugged(pair, false);
    wait_for("the removal", || pair.run(LB1, "node remove lb2 --force"))?;
    pair.run(LB1, "ca rotate")?;

    ensure_members_prevail(pair, &[LB1])
}

fn gives_way_to_a_quorum(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    pair.bed.cluster.join(WITNESS, &mut |_| {})?;
    wait_status(pair, LB1, &[": OK", "witness"])?;

    ensure_members_prevail(pair, &[WITNESS, LB3, LB1])
}

/// Cuts the power of `members` until the former director serves. One of them must then replace it.
fn ensure_members_prevail(pair: &mut Pair, members: &[usize]) -> Result<()> {
    leave_former_director_alone(pair, members)?;
    for &node in members {
        pair.bed.cluster.start(node, &[])?;
    }

    let owner = wait_for("a member to serve", || {
        let topology = &pair.bed.topology;
        let owner = topology.wait_stable_service(FAILOVER_WINDOW, Duration::ZERO)?;
        ensure!(owner != "lb2", "the former director serves");
        Ok(owner)
    })?;
    pair.bed.ensure_keeps_vip(&owner, Instant::now())?;
    wait_status(pair, LB1, &["DEGRADED", FORMER_DIRECTOR])
}

/// The two begin to wait together, with equal beacons.
fn ties_with_its_successor(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    pair.set_tie_breaker_alive(false);
    pair.cut_power(LB1)?;
    set_plugged(pair, true);
    pair.set_tie_breaker_alive(true);

    let owner = pair
        .bed
        .topology
        .wait_stable_service(FAILOVER_WINDOW, TIMEOUT)?;
    pair.bed.ensure_keeps_vip(&owner, Instant::now())
}
