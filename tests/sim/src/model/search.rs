//! Depth-first search of all reachable states. It stores the current path and 16 bytes per visited
//! state.

use super::cluster::Cluster;
use super::step::{CoveragePoint, Step};
use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Default)]
pub struct SearchResult {
    pub states: usize,
    pub transitions: u64,
    pub depth: usize,
    pub coverage: BTreeMap<CoveragePoint, u64>,
    /// The steps that lead to a violation, if there is one.
    pub path: Option<Vec<Step>>,
    /// Why the search ended before it had visited all states.
    pub incomplete: Option<String>,
}

/// Visits the states reachable from `start` up to the tick `until`. Ends early at `max_states` or
/// when `stop` is set.
pub fn search(start: &Cluster, until: u32, max_states: usize, stop: &AtomicBool) -> SearchResult {
    let mut result = SearchResult::default();
    let mut seen: HashSet<u128, BuildHasherDefault<DigestHasher>> = HashSet::default();
    seen.insert(start.clone().digest());
    let mut first = start.clone();
    let steps = first.steps(until);
    let mut path: Vec<(Cluster, Vec<Step>, Step)> = vec![(first, steps, Step::Freeze)];
    while let Some((cluster, steps, _)) = path.last_mut() {
        let Some(step) = steps.pop() else {
            path.pop();
            continue;
        };
        let mut next = cluster.after(step);
        let is_new = seen.insert(next.digest());
        if is_new && matches!(step, Step::Freeze | Step::Run(_)) {
            next.check_forged_messages();
        }
        result.transitions += 1;
        for point in &next.coverage {
            *result.coverage.entry(*point).or_default() += 1;
        }
        if next.violation.is_some() {
            let steps = path
                .iter()
                .skip(1)
                .map(|(_, _, step)| *step)
                .chain([step])
                .collect();
            result.path = Some(shorten(start, until, steps));
            break;
        }
        if !is_new {
            continue;
        }
        let steps = next.steps(until);
        path.push((next, steps, step));
        result.depth = result.depth.max(path.len() - 1);
        if seen.len() >= max_states {
            result.incomplete = Some(format!("more than {max_states} states"));
            break;
        }
        if stop.load(Ordering::Relaxed) {
            result.incomplete = Some("stopped".to_owned());
            break;
        }
    }
    result.states = seen.len();
    result
}

/// Removes the steps that the violation does not need.
fn shorten(start: &Cluster, until: u32, mut path: Vec<Step>) -> Vec<Step> {
    loop {
        let without = |at: usize| {
            let mut shorter = path.clone();
            shorter.remove(at);
            replay(start, until, &shorter)
        };
        match (0..path.len()).find_map(without) {
            Some(shorter) => path = shorter,
            None => return path,
        }
    }
}

/// Returns `path` up to its first violation, or `None` if it has none or contains an impossible
/// step.
fn replay(start: &Cluster, until: u32, path: &[Step]) -> Option<Vec<Step>> {
    let mut cluster = start.clone();
    for (at, step) in path.iter().enumerate() {
        if !cluster.steps(until).contains(step) {
            return None;
        }
        cluster = cluster.after(*step);
        cluster.check_forged_messages();
        if cluster.violation.is_some() {
            return Some(path[..=at].to_vec());
        }
    }
    None
}

/// Avoids hashing a digest again.
#[derive(Default)]
struct DigestHasher(u64);

impl Hasher for DigestHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0 << 8 | u64::from(*byte);
        }
    }

    fn write_u128(&mut self, digest: u128) {
        self.0 = u64::try_from(digest >> 64).unwrap_or_default();
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
