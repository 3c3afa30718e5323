//! A pair of the previous release upgrades to this build. See `tests/formats/README.md`.

use super::random_pair::play_rounds;
use super::reunion::SERVICE;
use super::tie_breaker::Pair;
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, base_config, ensure_contains, short_lease_config};
use anyhow::Result;
use hamesh_lab::disk::{Flush, set_flush};
use hamesh_lab::variant::VrrpVariant;
use hamesh_state::codec::LEVELS;
use std::path::Path;
use std::time::Instant;

/// The result of `tests/formats/build-previous`.
const PREVIOUS_BUILD: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/previous/debug/hamesh");
const ROUNDS: u32 = 3;

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, config: fn(VrrpVariant) -> String, body: fn(Pair) -> Result<()>| {
        let test = move |dir: &Path| {
            let config = config(VrrpVariant::V3) + SERVICE;
            let build = Path::new(PREVIOUS_BUILD);
            body(Pair::with_build(dir, VrrpVariant::V3, &config, build)?)
        };
        let case = TestCase::new(format!("members::previous_release::{name}"), test);
        case.full().needs(&["cc", PREVIOUS_BUILD])
    };
    vec![
        case(
            "pair_upgrades_and_returns_without_a_move",
            base_config,
            upgrade_and_return,
        ),
        case(
            "new_voter_survives_random_faults",
            short_lease_config,
            |pair| play_mixed(pair, LB1),
        ),
        case(
            "new_standby_survives_random_faults",
            short_lease_config,
            |pair| play_mixed(pair, LB2),
        ),
        case(
            "finalization_survives_random_faults",
            short_lease_config,
            finalize_under_faults,
        ),
    ]
}

/// Restarts `node` in place with `build`.
fn install(pair: &mut Pair, node: usize, build: &Path) -> Result<()> {
    pair.bed.cluster.install(node, build)?;
    pair.run(node, "upgrade")?;
    pair.wait_protected()
}

fn upgrade_and_return(mut pair: Pair) -> Result<()> {
    let start = Instant::now();
    for build in [hamesh(), Path::new(PREVIOUS_BUILD), hamesh()] {
        for node in [LB2, LB1] {
            install(&mut pair, node, build)?;
        }
    }

    pair.run(LB2, "upgrade --finalize")?;
    for node in [LB1, LB2] {
        let status = pair.bed.cluster.status_text(node, &["--verbose"])?;
        ensure_contains(&status, &[&format!("level {}:", LEVELS.newest)])?;
    }
    pair.bed.ensure_keeps_vip("lb1", start)?;

    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;
    pair.bed.ensure_never_two_owners()
}

fn play_mixed(mut pair: Pair, upgraded: usize) -> Result<()> {
    install(&mut pair, upgraded, hamesh())?;
    play_rounds(pair, ROUNDS)
}

/// The voter raises the level alone, and then fails. The rounds raise it again.
fn finalize_under_faults(mut pair: Pair) -> Result<()> {
    for node in [LB2, LB1] {
        install(&mut pair, node, hamesh())?;
    }
    pair.preload_flush_library()?;

    set_flush(pair.bed.host(LB2), Flush::Hung)?;
    println!("{:?}", pair.run(LB1, "upgrade --finalize"));
    pair.cut_power(LB1)?;
    pair.wait_serving(LB2)?;

    set_flush(pair.bed.host(LB2), Flush::Normal)?;
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_protected()?;
    play_rounds(pair, ROUNDS)
}
