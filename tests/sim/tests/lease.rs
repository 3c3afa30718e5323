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
fn manual_names_each_limit_of_a_pair() {
    let pages = concat!(
        include_str!("../../../deploy/docs/how-to/pairs.md"),
        include_str!("../../../deploy/docs/explanation/pairs.md"),
    );

    let limits = [
        Limit::TieBreakerFails,
        Limit::MeshBlocked,
        Limit::BothHold,
        Limit::PartialFault,
        Limit::PlannedMove,
        Limit::Restart,
        Limit::PowerFencing,
    ];
    for case in limits.map(Limit::case) {
        assert!(pages.contains(case), "the manual lacks: {case}");
    }
}
