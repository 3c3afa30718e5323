//! Collects the problems of one diagnosis.

use super::occurrence::Occurrence;
use hamesh_model::InstanceName;
use hamesh_node::problem::Problem;
use std::collections::{BTreeMap, BTreeSet};

/// Problems with the VIPs that they affect. Those that read the same for several VIPs are merged.
#[derive(Default)]
pub(crate) struct ProblemSet(BTreeMap<ProblemKey, ProblemEntry>);

/// The properties in which two problems must agree to be merged.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ProblemKey {
    message: String,
    node: Option<String>,
    is_fault: bool,
    is_consequence: bool,
}

struct ProblemEntry {
    occurrence: Occurrence,
    vips: BTreeSet<InstanceName>,
}

impl ProblemSet {
    /// Adds a problem that concerns no particular VIP.
    pub(crate) fn add(&mut self, occurrence: Occurrence) {
        self.add_for([], occurrence);
    }

    /// Adds a problem that affects `vips`. A merged problem keeps the advice for its first VIP.
    pub(crate) fn add_for(
        &mut self,
        vips: impl IntoIterator<Item = InstanceName>,
        occurrence: Occurrence,
    ) {
        let problem = &occurrence.problem;
        let key = ProblemKey {
            message: problem.message.clone(),
            node: problem.node.clone(),
            is_fault: problem.fault,
            is_consequence: problem.consequence,
        };
        let entry = self.0.entry(key).or_insert(ProblemEntry {
            occurrence,
            vips: BTreeSet::new(),
        });
        entry.vips.extend(vips);
    }

    /// Returns the merged problems with their VIPs.
    pub(crate) fn occurrences(&self) -> impl Iterator<Item = Occurrence> {
        self.0.values().map(|entry| {
            let mut occurrence = entry.occurrence.clone();
            occurrence.problem.vips = entry.vips.iter().cloned().collect();
            occurrence
        })
    }

    /// Returns the problems as those of `node`, or as those of the cluster if it is `None`.
    pub(crate) fn problems(&self, node: Option<&str>) -> impl Iterator<Item = Problem> {
        self.occurrences()
            .map(move |Occurrence { problem, .. }| Problem {
                node: problem.node.or_else(|| node.map(str::to_owned)),
                ..problem
            })
    }
}

impl Extend<Occurrence> for ProblemSet {
    fn extend<I: IntoIterator<Item = Occurrence>>(&mut self, occurrences: I) {
        for occurrence in occurrences {
            self.add(occurrence);
        }
    }
}
