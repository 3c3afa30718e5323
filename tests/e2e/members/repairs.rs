//! A pair with a tie-breaker still fails over after a recovery or a change of its members.

use super::tie_breaker::Pair;
use super::voters;
use crate::harness::TestCase;
use crate::testbed::{LB1, LB2, LB3, ensure_contains, ensure_fails};
use anyhow::{Result, ensure};
use hamesh_lab::disk::{Flush, set_flush};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use std::fs;
use std::path::Path;
use std::time::Instant;

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&mut Pair) -> Result<()>| {
        let test = move |dir: &Path| {
            let mut pair = Pair::start(dir, VrrpVariant::V3, "")?;
            body(&mut pair)
        };
        TestCase::new(format!("members::repairs::{name}"), test).full()
    };
    vec![
        case("tie_breaker_returns_after_a_recovery", tie_breaker_returns),
        case("new_name_needs_a_removal_first", new_name_needs_a_removal),
        case("third_member_needs_both_disks", join_needs_both_disks).needs(&["cc"]),
    ]
}

pub(super) fn read_log(pair: &Pair, node: usize) -> Result<String> {
    Ok(fs::read_to_string(pair.bed.cluster.log(node))?)
}

pub(super) fn wait_status(pair: &Pair, node: usize, phrases: &[&str]) -> Result<()> {
    wait_for("the status", || {
        ensure_contains(&pair.bed.cluster.status_text(node, &[])?, phrases)
    })
}

/// Waits until `standby` and lb1 are healthy.
pub(super) fn wait_protected_by(pair: &Pair, standby: usize) -> Result<()> {
    for node in [LB1, standby] {
        wait_status(pair, node, &[": OK", "guarantee: tie-breaker"])?;
    }
    Ok(())
}

fn tie_breaker_returns(pair: &mut Pair) -> Result<()> {
    pair.set_tie_breaker_alive(false);
    pair.cut_power(LB1)?;
    pair.wait_warning(LB2, "`hamesh recover`")?;
    ensure_contains(&pair.run(LB2, "recover --yes --force")?, &["is suspended"])?;
    pair.wait_serving(LB2)?;

    // A tie-breaker that fails its test stays suspended.
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_serving(LB1)?;
    wait_for("a failed test", || {
        let logs = read_log(pair, LB1)? + &read_log(pair, LB2)?;
        ensure_contains(&logs, &["the tie-breaker is not in force yet"])
    })?;
    wait_status(pair, LB1, &["DEGRADED", "degraded", "is suspended"])?;

    pair.set_tie_breaker_alive(true);
    pair.wait_protected()?;
    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;
    pair.bed.ensure_never_two_owners()
}

fn new_name_needs_a_removal(pair: &mut Pair) -> Result<()> {
    pair.cut_power(LB2)?;
    pair.wait_warning(LB1, "unreachable")?;
    let token = pair.run(LB1, "token")?;
    let join = format!(
        "join {}",
        token.split_whitespace().last().unwrap_or_default()
    );
    ensure_fails(pair.run(LB3, &join), &["`hamesh node remove lb2`"])?;

    pair.run(LB1, "node remove lb2 --force")?;
    pair.bed.cluster.join(LB3, &mut |_| {})?;
    wait_protected_by(pair, LB3)?;
    pair.cut_power(LB1)?;
    pair.wait_serving(LB3)?;
    pair.bed.ensure_never_two_owners()
}

fn join_needs_both_disks(pair: &mut Pair) -> Result<()> {
    pair.preload_flush_library()?;
    let start = Instant::now();
    let token = pair.run(LB1, "token")?;
    let join = format!(
        "join {}",
        token.split_whitespace().last().unwrap_or_default()
    );

    set_flush(pair.bed.host(LB2), Flush::Hung)?;
    pair.run(LB1, "vip move web --to lb1")?;
    ensure_fails(pair.run(LB3, &join), &["lb2 must store the join"])?;
    wait_status(pair, LB1, &["guarantee: tie-breaker"])?;

    set_flush(pair.bed.host(LB2), Flush::Normal)?;
    pair.wait_protected()?;
    let output = pair.run(LB3, &join)?;
    ensure!(!output.contains("tie-breaker"), "{output}");

    pair.bed.cluster.start(LB3, &[])?;
    let has_three_voters = |status: &_| voters(status).len() == 3;
    pair.bed.cluster.wait(LB1, "3 voters", has_three_voters)?;
    pair.bed.ensure_keeps_vip("lb1", start)
}
