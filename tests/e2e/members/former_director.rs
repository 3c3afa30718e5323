//! A replaced director of a pair returns, and must not serve beside the members.

use super::repairs::{read_log, wait_protected_by, wait_status};
use super::tie_breaker::Pair;
use crate::harness::TestCase;
use crate::testbed::{FAILOVER_WINDOW, LB1, LB2, LB3, ensure_contains, short_lease_config};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{WITNESS, edit};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for};
use std::fs;
use std::path::Path;
use std::time::Instant;

const FORMER_DIRECTOR: &str = "replaced or removed still runs";

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&mut Pair) -> Result<()>| {
        let test = move |dir: &Path| {
            // VRRP's own election would hide a second owner.
            let config = short_lease_config(VrrpVariant::V3);
            let config = edit(&config, "[vip.web]\n", "[vip.web]\nlegacy_peers = []\n");

            let mut pair = Pair::with_config(dir, VrrpVariant::V3, &config)?;
            body(&mut pair)?;
            pair.bed.ensure_never_two_owners()
        };
        TestCase::new(format!("members::former_director::{name}"), test).full()
    };
    vec![
        case("stops_if_it_reaches_a_member", stops_if_it_reaches_a_member),
        case("loses_after_a_reboot", loses_after_a_reboot),
        case("loses_without_a_restart", loses_without_a_restart),
        case("loses_to_a_larger_cluster", loses_to_a_larger_cluster),
        case("gives_way_to_one_member", gives_way_to_one_member),
        case("gives_way_to_the_pair", gives_way_to_the_pair),
        case("ties_with_its_successor", ties_with_its_successor),
    ]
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

/// Cuts the power of both members, until the former director serves.
fn leave_former_director_alone(pair: &mut Pair) -> Result<()> {
    for node in [LB3, LB1] {
        pair.cut_power(node)?;
    }
    set_plugged(pair, true);
    pair.wait_serving(LB2)
}

fn gives_way_to_one_member(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    return_former_director(pair)?;
    leave_former_director_alone(pair)?;

    pair.bed.cluster.start(LB3, &[])?;
    pair.bed.topology.wait_owner("lb3")?;
    pair.bed.ensure_keeps_vip("lb3", Instant::now())
}

/// The former director has never received a beacon of the pair.
fn gives_way_to_the_pair(pair: &mut Pair) -> Result<()> {
    replace_running_standby(pair)?;
    leave_former_director_alone(pair)?;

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
