//! Random overlapping faults on a pair with a tie-breaker, with an operator's changes between them.
//!
//! Throughout, the VIP has one owner and its tokens increase. After each round the pair must become
//! healthy by itself, must have kept or reported each confirmed change, and must survive a failure.

use super::reunion::SERVICE;
use super::tie_breaker::Pair;
use crate::harness::{TestCase, seed};
use crate::testbed::{LB1, LB2};
use anyhow::{Context, Result, ensure};
use hamesh_lab::disk::{Flush, set_flush};
use hamesh_lab::switch::Fault;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

const ROUNDS: u32 = 5;
const STEPS_PER_ROUND: u32 = 8;
/// The tie-breaker assumes that a director which misses beacons also misses answers for a while.
const MIN_UNPLUGGED_TIME: Duration = Duration::from_millis(800);

pub(super) fn cases() -> Vec<TestCase> {
    let name = "members::pair_survives_random_faults_and_keeps_its_changes";
    vec![TestCase::new(name, play).full().needs(&["cc"])]
}

/// A step begins its fault, or ends it if it is present.
#[derive(Clone, Copy, Debug)]
enum Step {
    CutPower,
    Kill,
    Freeze,
    Unplug,
    BlockMesh,
    StopTieBreaker,
    HangDisk,
    SlowDisk,
}

const STEPS: [Step; 10] = [
    Step::CutPower,
    Step::CutPower,
    Step::CutPower,
    Step::Kill,
    Step::Freeze,
    Step::Unplug,
    Step::BlockMesh,
    Step::StopTieBreaker,
    Step::HangDisk,
    Step::SlowDisk,
];

/// The present faults of one director.
#[derive(Default)]
struct NodeFaults {
    is_frozen: bool,
    has_bad_disk: bool,
    unplugged: Option<(Fault, Fault)>,
}

/// The values that the operator has given one setting. Each is greater than the previous one.
struct Values {
    confirmed: u32,
    /// A command that has failed may still take effect.
    attempted: u32,
}

impl Values {
    fn new(value: u32) -> Self {
        Self {
            confirmed: value,
            attempted: value,
        }
    }

    /// Runs `change` with the next value.
    fn change(&mut self, change: impl FnOnce(u32) -> Result<String>) {
        self.attempted += 1;
        let result = change(self.attempted);
        println!("  value {}: {:?}", self.attempted, result.as_ref().err());

        if result.is_ok() {
            self.confirmed = self.attempted;
        }
    }
}

struct Game {
    pair: Pair,
    random: fastrand::Rng,
    nodes: [NodeFaults; 2],
    blocked_mesh: Option<Fault>,
    is_tie_breaker_stopped: bool,
    weight: Values,
    priority: Values,
}

fn play(dir: &Path) -> Result<()> {
    play_rounds(Pair::start(dir, VrrpVariant::V3, SERVICE)?, ROUNDS)
}

/// `pair` must have the [`SERVICE`].
pub(super) fn play_rounds(mut pair: Pair, rounds: u32) -> Result<()> {
    pair.preload_flush_library()?;
    pair.apply_priority(LB1, 100)?;

    let mut game = Game {
        pair,
        random: fastrand::Rng::with_seed(seed()?),
        nodes: Default::default(),
        blocked_mesh: None,
        is_tie_breaker_stopped: false,
        weight: Values::new(1),
        priority: Values::new(100),
    };
    for round in 0..rounds {
        println!("round {round}");
        game.play_round()
            .with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

impl Game {
    fn play_round(&mut self) -> Result<()> {
        for _ in 0..STEPS_PER_ROUND {
            let step = STEPS[self.random.usize(..STEPS.len())];
            let node = self.random.usize(LB1..=LB2);
            println!("  {step:?} on {}", self.pair.bed.cluster.name(node));
            self.toggle(step, node)?;

            sleep(Duration::from_millis(self.random.u64(0..3500)));
            for node in [LB1, LB2] {
                self.visit(node)?;
            }
        }

        if self.random.bool() {
            self.serve_in_turn()?;
        }

        self.end_faults()?;
        self.check_changes()?;
        self.pair.wait_protected()?;

        // OK means that the next failure is survived.
        self.pair.cut_power(LB1)?;
        self.pair.wait_serving(LB2)?;
        self.pair.bed.cluster.start(LB1, &[])?;
        self.pair.wait_protected()?;
        self.pair.bed.ensure_never_two_owners()
    }

    fn toggle(&mut self, step: Step, node: usize) -> Result<()> {
        let Self { pair, nodes, .. } = self;
        let faults = &mut nodes[node];

        match step {
            Step::CutPower | Step::Kill | Step::Freeze if !pair.bed.cluster.is_running(node) => {
                faults.is_frozen = false;
                pair.bed.cluster.start(node, &[])?;
            }
            Step::CutPower => pair.cut_power(node)?,
            Step::Kill => pair.bed.cluster.kill(node)?,
            Step::Freeze if faults.is_frozen => {
                faults.is_frozen = false;
                pair.bed.cluster.thaw(node)?;
            }
            Step::Freeze => {
                faults.is_frozen = true;
                pair.bed.cluster.freeze(node)?;
            }

            Step::Unplug if faults.unplugged.is_some() => faults.unplugged = None,
            Step::Unplug => {
                faults.unplugged = Some((pair.split_lan(node, &[]), pair.block_mesh()));
                sleep(MIN_UNPLUGGED_TIME);
            }
            Step::BlockMesh if self.blocked_mesh.is_some() => self.blocked_mesh = None,
            Step::BlockMesh => self.blocked_mesh = Some(pair.block_mesh()),
            Step::StopTieBreaker => {
                pair.set_tie_breaker_alive(self.is_tie_breaker_stopped);
                self.is_tie_breaker_stopped = !self.is_tie_breaker_stopped;
            }

            Step::HangDisk | Step::SlowDisk => {
                let flush = if faults.has_bad_disk {
                    Flush::Normal
                } else if matches!(step, Step::HangDisk) {
                    Flush::Hung
                } else {
                    Flush::Delayed(Duration::from_millis(300))
                };
                faults.has_bad_disk = !faults.has_bad_disk;
                set_flush(pair.bed.host(node), flush)?;
            }
        }
        Ok(())
    }

    /// Checks the token of `node`, and often makes a change there, if it is able to respond.
    fn visit(&mut self, node: usize) -> Result<()> {
        let pair = &mut self.pair;
        if !pair.bed.cluster.is_running(node) || self.nodes[node].is_frozen {
            return Ok(());
        }
        let Ok(status) = pair.bed.cluster.status(node) else {
            return Ok(());
        };

        if let Some(vip) = status.vip()
            && vip.gate == "open"
            && let Some(token) = vip.token
        {
            ensure!(token >= pair.token, "token {token} follows {}", pair.token);
            pair.token = token;
        }

        // The commands would only wait for their timeouts.
        if !status.cluster.quorum || self.nodes.iter().any(|faults| faults.has_bad_disk) {
            return Ok(());
        }

        match self.random.u8(..6) {
            0..3 => self.weight.change(|weight| set_weight(pair, node, weight)),
            3 => self
                .priority
                .change(|priority| pair.apply_priority(node, priority)),
            4 => println!("  key: {:?}", pair.run(node, "cert rotate")),
            _ => println!("  level: {:?}", pair.run(node, "upgrade --finalize")),
        }
        Ok(())
    }

    /// Lets each director serve and accept changes alone, in a random order. Single steps rarely
    /// lead there.
    fn serve_in_turn(&mut self) -> Result<()> {
        self.end_faults()?;
        let first = self.random.usize(LB1..=LB2);
        let second = LB1 + LB2 - first;
        println!("  in turn, from {}", self.pair.bed.cluster.name(first));

        self.pair.cut_power(second)?;
        for (node, next) in [(first, second), (second, first)] {
            self.pair.wait_serving(node)?;
            self.visit(node)?;
            self.visit(node)?;

            self.pair.cut_power(node)?;
            self.pair.bed.cluster.start(next, &[])?;
        }
        Ok(())
    }

    fn end_faults(&mut self) -> Result<()> {
        self.blocked_mesh = None;
        self.is_tie_breaker_stopped = false;
        self.pair.set_tie_breaker_alive(true);

        for node in [LB1, LB2] {
            let faults = std::mem::take(&mut self.nodes[node]);
            set_flush(self.pair.bed.host(node), Flush::Normal)?;

            let cluster = &mut self.pair.bed.cluster;
            if !cluster.is_running(node) {
                cluster.start(node, &[])?;
            } else if faults.is_frozen {
                cluster.thaw(node)?;
            }
        }
        Ok(())
    }

    /// Waits until each setting has its last confirmed value or a later one, unless a warning names
    /// the setting. Then ends those warnings as an operator would.
    fn check_changes(&mut self) -> Result<()> {
        let pair = &self.pair;
        let warnings = wait_for("the reunion to keep or report each change", || {
            let status = pair.bed.cluster.status(LB1)?;
            let warnings = status.warnings.concat();
            let is_united = status.cluster.quorum
                && status.nodes.iter().all(|node| node.reachable)
                && status.vip().is_some_and(|vip| vip.candidates.len() == 2)
                && !warnings.contains("does not serve");
            ensure!(is_united, "the directors are apart: {status:?}");

            for node in [LB1, LB2] {
                let weight = pair.weights(node)?[0].unwrap_or(0);
                ensure!(
                    weight >= self.weight.confirmed || warnings.contains("service.shop with"),
                    "weight {} was replaced with {weight}",
                    self.weight.confirmed
                );

                let priority = pair.priority(node)?;
                ensure!(
                    priority >= self.priority.confirmed || warnings.contains("of cluster.toml"),
                    "priority {} was replaced with {priority}",
                    self.priority.confirmed
                );
            }
            Ok(warnings)
        })?;
        pair.wait_keys_registered()?;
        println!("  warnings: {warnings}");

        if warnings.contains("service.shop with") {
            self.weight.change(|weight| set_weight(pair, LB1, weight));
        }
        if warnings.contains("of cluster.toml") {
            self.priority
                .change(|priority| pair.apply_priority(LB1, priority));
        }
        Ok(())
    }
}

fn set_weight(pair: &Pair, node: usize, weight: u32) -> Result<String> {
    pair.run(node, &format!("service weight shop 10.9.0.1:80 {weight}"))
}
