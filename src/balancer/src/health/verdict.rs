//! Combines check results across directors, and across the checks of one server.
//!
//! A director's own result always wins, because its own path to the server is the one that carries
//! the traffic. It uses the results of its peers only while it has none, as after a failover
//! or while its attempts cannot run. After a restart or a reload, the servers of a service that it
//! forwards keep their state instead.
//!
//! Anycast services are the exception. Their directors should select the same servers, so the
//! majority decides about replies. A server that gives no answer is down only on that director.

use hamesh_gossip::observation::{Observation, ObservedWeight, TargetState, WeightAdjustment};
use hamesh_model::ipvs::MAX_WEIGHT;
use hamesh_state::command::NodeId;
use std::collections::BTreeMap;

/// Orders the reported weights of a target, whose configured weight differs between services.
const NOMINAL_WEIGHT: u32 = 100;

/// A summary of several directors' observations of one target.
///
/// `min_agreement`, a parameter of some methods, is the number of directors that must agree on a
/// result. If fewer directors report at all, they must be unanimous.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// The number of directors that report the target up.
    pub(super) up: usize,
    /// The number of directors that report the target down or unreachable.
    pub(super) down: usize,
    /// The number of directors that get an answer, and report the target down.
    pub(super) rejected: usize,
    /// The reported weights that differ from the configured one, by director.
    weights: BTreeMap<NodeId, ObservedWeight>,
}

impl Tally {
    /// Counts the observation of `node`, which must not be in the tally yet.
    pub(super) fn add(&mut self, node: NodeId, observation: Observation) {
        self.up += usize::from(observation.state == TargetState::Up);
        self.down += usize::from(observation.state != TargetState::Up);
        self.rejected += usize::from(observation.state == TargetState::Down);
        if observation.weight != ObservedWeight::default() {
            self.weights.insert(node, observation.weight);
        }
    }

    /// Reverts an earlier [`Self::add`].
    pub(super) fn remove(&mut self, node: NodeId, observation: Observation) {
        self.up -= usize::from(observation.state == TargetState::Up);
        self.down -= usize::from(observation.state != TargetState::Up);
        self.rejected -= usize::from(observation.state == TargetState::Down);
        self.weights.remove(&node);
    }

    /// The state on which the directors agree, or `None` if none has a result.
    pub(super) fn agreed_state(&self, min_agreement: usize) -> Option<TargetState> {
        match self.total() {
            0 => None,
            total if self.down >= min_agreement.min(total) => Some(TargetState::Down),
            _ => Some(TargetState::Up),
        }
    }

    /// The state and the weight on which the directors agree, or `None` if none has a result.
    pub(super) fn agreed_result(&self, min_agreement: usize) -> Option<Observation> {
        let state = self.agreed_state(min_agreement)?;
        if state != TargetState::Up {
            return Some(state.into());
        }

        let weight = self.agreed_weight(NOMINAL_WEIGHT, min_agreement);
        Some(Observation { state, weight })
    }

    /// Decides the state of an anycast target. The tally must include the `local` result.
    ///
    /// The target is down if it is unreachable from here, or if it fails on more than half of the
    /// directors that get an answer. The others describe only their own paths.
    pub(super) fn majority_state(&self, local: Option<TargetState>) -> Option<TargetState> {
        let is_down =
            local == Some(TargetState::Unreachable) || self.up == 0 || self.up < self.rejected;
        match self.total() {
            0 => None,
            _ if is_down => Some(TargetState::Down),
            _ => Some(TargetState::Up),
        }
    }

    /// Returns the median of the weights from the directors that report the target up. A tie
    /// selects the higher one.
    pub(super) fn majority_weight(&self, configured: u32) -> ObservedWeight {
        self.agreed_weight(configured, self.up / 2 + 1)
    }

    /// Whether there are reports, and all have the target up with its configured weight.
    pub(super) fn is_unanimously_up(&self) -> bool {
        self.up > 0 && self.down == 0 && self.weights.is_empty()
    }

    /// The number of directors that report a result.
    pub(super) fn total(&self) -> usize {
        self.up + self.down
    }

    /// Returns the n-th lowest reported weight, where n is `min_agreement`.
    pub(super) fn agreed_weight(&self, configured: u32, min_agreement: usize) -> ObservedWeight {
        if self.weights.is_empty() {
            return ObservedWeight::default();
        }

        let unadjusted = self.up.saturating_sub(self.weights.len());
        let mut weights: Vec<_> = self.weights.values().copied().collect();
        weights.extend(std::iter::repeat_n(ObservedWeight::default(), unadjusted));
        weights.sort_by_key(|weight| combine_weights(configured, &[*weight]));

        let index = min_agreement.min(weights.len()).saturating_sub(1);
        weights.get(index).copied().unwrap_or_default()
    }
}

impl FromIterator<(NodeId, Observation)> for Tally {
    fn from_iter<I: IntoIterator<Item = (NodeId, Observation)>>(observations: I) -> Self {
        let mut tally = Self::default();
        for (node, observation) in observations {
            tally.add(node, observation);
        }
        tally
    }
}

/// Combines the states of a server's checks, where `None` means that there is no result.
///
/// The server is down if any check is down, and up if it has checks and all are up.
pub(super) fn combine_states(
    states: impl Iterator<Item = Option<TargetState>>,
) -> Option<TargetState> {
    let rank = |state: &Option<TargetState>| match state {
        Some(TargetState::Down | TargetState::Unreachable) => 0,
        None => 1,
        Some(TargetState::Up) => 2,
    };
    states.min_by_key(rank).flatten()
}

/// Returns the weight of a server, given the weights that its checks have observed.
///
/// The adjustments of all checks are added to the configured weight, as in keepalived. The sum is
/// then scaled by the lowest slow-response percentage, which never reduces a weight to 0.
pub(super) fn combine_weights(configured: u32, weights: &[ObservedWeight]) -> u32 {
    let deltas = weights.iter().map(|weight| match weight.adjustment {
        WeightAdjustment::Relative(delta) => delta,
        WeightAdjustment::Absolute(weight) => i64::from(weight) - i64::from(configured),
        WeightAdjustment::Configured => 0,
    });

    // The sum saturates, because peers can send arbitrary values.
    let sum = deltas.fold(i64::from(configured), i64::saturating_add);
    let weight = u32::try_from(sum.max(0))
        .unwrap_or(u32::MAX)
        .min(MAX_WEIGHT);

    let percent = weights
        .iter()
        .map(|weight| weight.percent)
        .min()
        .unwrap_or(100);
    let scaled = u64::from(weight) * u64::from(percent) / 100;
    u32::try_from(scaled).unwrap_or(weight).max(1).min(weight)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_needs_agreement() {
        use TargetState::{Down, Up};

        let agreed = |states: &[TargetState]| {
            let mut tally = Tally::default();
            for (node, state) in (1..).map(NodeId).zip(states) {
                tally.add(node, (*state).into());
                tally.remove(node, (*state).into());
                tally.add(node, (*state).into());
            }
            tally.agreed_state(2)
        };

        assert_eq!(agreed(&[]), None);
        assert_eq!(agreed(&[Up]), Some(Up));
        assert_eq!(agreed(&[Down]), Some(Down), "a single peer decides");
        assert_eq!(agreed(&[Down, Up]), Some(Up), "one of two is not enough");
        assert_eq!(agreed(&[Down, Down, Up]), Some(Down));
    }

    #[test]
    fn reduced_weight_needs_agreement() {
        let agreed = |weights: &[Option<u32>]| {
            let mut tally = Tally::default();
            for (node, weight) in (1..).map(NodeId).zip(weights) {
                let adjustment =
                    weight.map_or(WeightAdjustment::Configured, WeightAdjustment::Absolute);
                let weight = ObservedWeight {
                    adjustment,
                    percent: 100,
                };
                tally.add(
                    node,
                    Observation {
                        state: TargetState::Up,
                        weight,
                    },
                );
            }
            tally.add(NodeId(9), TargetState::Down.into());
            combine_weights(10, &[tally.agreed_weight(10, 2)])
        };
        assert_eq!(agreed(&[]), 10);
        assert_eq!(agreed(&[Some(3)]), 3, "a single peer decides");
        assert_eq!(agreed(&[Some(3), Some(5)]), 5);
        assert_eq!(
            agreed(&[Some(0), Some(5), Some(90)]),
            5,
            "a single low weight is ignored"
        );
        assert_eq!(agreed(&[Some(3), None, None]), 10);
        assert_eq!(agreed(&[Some(90), Some(80), None]), 80);
        let mut tally = Tally::default();
        let weight = ObservedWeight {
            adjustment: WeightAdjustment::Absolute(3),
            percent: 100,
        };
        tally.add(
            NodeId(1),
            Observation {
                state: TargetState::Up,
                weight,
            },
        );
        tally.remove(
            NodeId(1),
            Observation {
                state: TargetState::Up,
                weight,
            },
        );
        assert_eq!(tally, Tally::default());
    }
}
