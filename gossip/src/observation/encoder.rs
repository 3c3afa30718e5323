//! Turns this director's results into facts.

use super::decoder::Decoder;
use super::layout::{Bucket, Layout, REASON_PREFIX, STATE_PREFIX, WEIGHT_PREFIX};
use super::states::Bitmap;
use super::values::{Observation, ObservedWeight, TargetId, TargetState};
use super::weights::format_weight;
use crate::value::Facts;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

/// Longer failure reasons are truncated.
pub(super) const MAX_REASON_BYTES: usize = 100;
/// Limits a bucket of reasons, because a fact must fit into one gossip message.
pub(super) const MAX_REASON_BUCKET_BYTES: usize = 8 * 1024;

/// Keeps this director's results, and yields the facts that have changed.
///
/// A change is *urgent* unless it only adds or withdraws the result of a target that is up. Those
/// occur by the thousand when directors start or stop, and the caller can collect them.
#[derive(Debug, Default)]
pub struct Encoder {
    /// One entry for each bucket of the layout.
    states: BTreeMap<Bucket, OwnBucket>,
    weights: BTreeMap<TargetId, ObservedWeight>,
    reasons: BTreeMap<TargetId, String>,
    /// The buckets that are published in the listed form.
    listed: BTreeSet<Bucket>,
    /// The buckets whose facts have yet to be returned.
    changed: BTreeMap<Bucket, ChangedFacts>,
    /// The buckets in `changed` that have an urgent change.
    urgent: BTreeSet<Bucket>,
}

#[derive(Debug)]
struct OwnBucket {
    digest: u64,
    bitmap: Bitmap,
}

/// Which facts of a bucket have changed.
#[derive(Clone, Copy, Debug, Default)]
struct ChangedFacts {
    states: bool,
    weights: bool,
    reasons: bool,
}

impl Encoder {
    /// Switches to the targets of `layout`. Those that remain keep their results.
    pub fn set_layout(&mut self, layout: &Layout) {
        let mut old = mem::take(&mut self.states);
        for (bucket, new) in layout.buckets() {
            let previous = old.remove(&bucket);
            if previous.as_ref().is_none_or(|old| old.digest != new.digest) {
                self.mark_states_urgent(bucket);
            }

            let previous = previous.map(|old| old.bitmap).unwrap_or_default();
            let own = OwnBucket {
                digest: new.digest,
                bitmap: previous.copy_for(new.targets.clone()),
            };
            self.states.insert(bucket, own);
        }
        for bucket in old.into_keys() {
            self.mark_states_urgent(bucket);
        }

        let annotated = self.weights.keys().chain(self.reasons.keys()).copied();
        let removed: Vec<_> = annotated.filter(|id| !self.contains(*id)).collect();
        for target in removed {
            self.set(target, None, None);
        }
    }

    /// Selects the listed form for the buckets in which the layout of any of the `peers` differs.
    ///
    /// Call this after the layout or a decoder has changed.
    pub fn set_readers<'a>(&mut self, peers: impl IntoIterator<Item = &'a Decoder>) {
        let listed = peers.into_iter().flat_map(Decoder::differing_buckets);
        self.set_listed(listed.collect());
    }

    /// Sets or withdraws the observation of `target`, and the reason why it is down.
    ///
    /// The target must be in the layout. A long reason is truncated, and a full bucket omits
    /// further ones.
    pub fn set(
        &mut self,
        target: TargetId,
        observation: Option<Observation>,
        reason: Option<&str>,
    ) {
        let bucket = Bucket::of(target);

        let state = observation.map(|observation| observation.state);
        let mut old_state = None;
        if let Some(OwnBucket { bitmap, .. }) = self.states.get_mut(&bucket) {
            old_state = bitmap.get(target);
            bitmap.set(target, state);
        }

        // Only the targets that are up and deviate from the default have a weight entry.
        let weight = match observation {
            Some(Observation {
                state: TargetState::Up,
                weight,
            }) if weight != ObservedWeight::default() => Some(weight),
            Some(_) | None => None,
        };
        let weight_changed = set_entry(&mut self.weights, target, weight);

        let line = reason.map(|text| {
            text[..text.floor_char_boundary(MAX_REASON_BYTES)].replace(char::is_control, " ")
        });
        let reason_changed = set_entry(&mut self.reasons, target, line);

        if old_state == state && !weight_changed && !reason_changed {
            return;
        }

        let changed = self.changed.entry(bucket).or_default();
        changed.states |= old_state != state;
        changed.weights |= weight_changed;
        changed.reasons |= reason_changed;

        let can_wait = matches!(
            (old_state, state),
            (None, Some(TargetState::Up)) | (Some(TargetState::Up), None)
        );
        if !can_wait {
            self.urgent.insert(bucket);
        }
    }

    /// Whether [`Self::take_changes`] would return a fact.
    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Returns the key and value of each fact that has changed since it was last returned.
    ///
    /// The value is `None` if the bucket is now empty, and its key must be deleted.
    pub fn take_changes(&mut self) -> Vec<(String, Option<String>)> {
        self.urgent.extend(self.changed.keys());
        self.take_urgent_changes()
    }

    /// Like [`Self::take_changes`], but only for the buckets that have an urgent change.
    pub fn take_urgent_changes(&mut self) -> Vec<(String, Option<String>)> {
        let mut facts = Vec::new();
        let mut add = |key, fact: String| {
            let value = if fact.is_empty() { None } else { Some(fact) };
            facts.push((key, value));
        };

        for bucket in mem::take(&mut self.urgent) {
            let changed = self.changed.remove(&bucket).unwrap_or_default();
            if changed.states {
                add(bucket.key(STATE_PREFIX), self.format_states(bucket));
            }
            if changed.weights {
                add(bucket.key(WEIGHT_PREFIX), self.format_weights(bucket));
            }
            if changed.reasons {
                add(bucket.key(REASON_PREFIX), self.format_reasons(bucket));
            }
        }

        facts
    }

    fn contains(&self, target: TargetId) -> bool {
        let own = self.states.get(&Bucket::of(target));
        own.is_some_and(|own| own.bitmap.contains(target))
    }

    fn set_listed(&mut self, listed: BTreeSet<Bucket>) {
        for bucket in listed.symmetric_difference(&self.listed) {
            self.changed.entry(*bucket).or_default().states = true;
        }

        // A peer has no results for a bucket until it receives the list.
        self.urgent.extend(listed.difference(&self.listed));
        self.listed = listed;
    }

    fn mark_states_urgent(&mut self, bucket: Bucket) {
        self.changed.entry(bucket).or_default().states = true;
        self.urgent.insert(bucket);
    }

    fn format_states(&self, bucket: Bucket) -> String {
        match self.states.get(&bucket) {
            Some(own) if self.listed.contains(&bucket) => own.bitmap.format_listed(own.digest),
            Some(own) => own.bitmap.format_indexed(own.digest),
            None => String::new(),
        }
    }

    fn format_weights(&self, bucket: Bucket) -> String {
        self.weights
            .range(bucket.targets())
            .map(|(target, weight)| format_weight(*target, *weight))
            .collect()
    }

    fn format_reasons(&self, bucket: Bucket) -> String {
        let mut fact = String::new();
        for (target, reason) in self.reasons.range(bucket.targets()) {
            if fact.len() + reason.len() < MAX_REASON_BUCKET_BYTES {
                fact += &format!("{target}{reason}\n");
            }
        }

        fact
    }
}

/// Encodes a complete set of observations in the listed form, which suits readers with any layout.
pub fn encode(observations: &BTreeMap<TargetId, Observation>) -> Facts {
    let mut encoder = Encoder::default();
    encoder.set_layout(&observations.keys().copied().collect());
    encoder.set_listed(observations.keys().copied().map(Bucket::of).collect());
    for (target, observation) in observations {
        encoder.set(*target, Some(*observation), None);
    }

    encoder
        .take_changes()
        .into_iter()
        .filter_map(|(key, fact)| Some((key, fact?.into())))
        .collect()
}

/// Inserts or removes an entry. Returns whether the map has changed.
fn set_entry<T: PartialEq>(
    map: &mut BTreeMap<TargetId, T>,
    target: TargetId,
    value: Option<T>,
) -> bool {
    let previous = match value {
        Some(value) => map.insert(target, value),
        None => map.remove(&target),
    };
    previous.as_ref() != map.get(&target)
}
