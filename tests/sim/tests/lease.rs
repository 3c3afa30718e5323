//! The lease protocol in the simulator. Seeds are fixed, so every machine gets the same result.

use hamesh_fencing::clock::MAX_DRIFT_PPM;
use hamesh_sim::{Limit, simulator};

#[test]
fn same_seed_produces_same_trace() {
    for seed in 1..=24 {
        assert!(
            simulator::is_deterministic(seed, MAX_DRIFT_PPM),
            "seed {seed}"
        );
    }
}

#[test]
fn short_simulation_finds_no_violation() {
    let report = simulator::explore(1..1001, MAX_DRIFT_PPM, |_| false);
    assert!(report.violations.is_empty(), "{report}");
}

#[test]
fn manual_lists_exactly_the_limits_of_a_pair() {
    let page = include_str!("../../../deploy/docs/reference/limits.md");
    let (_, section) = page.split_once("# Outages of a pair\n").unwrap();
    let lines = section.lines().skip_while(|line| !line.starts_with("|---"));
    let cases: Vec<_> = lines
        .skip(1)
        .map_while(|row| Some(row.split('|').nth(1)?.trim()))
        .collect();

    let limits = [
        Limit::TieBreakerFails,
        Limit::MeshBlocked,
        Limit::BothHold,
        Limit::PartialFault,
        Limit::PlannedMove,
        Limit::Restart,
        Limit::PowerFencing,
    ];
    assert_eq!(cases, limits.map(Limit::case));
}
