//! Reads the results of another director from its facts.

use super::layout::{Bucket, Layout, REASON_PREFIX, STATE_PREFIX, WEIGHT_PREFIX};
use super::states::{Bitmap, StateFact};
use super::values::{Observation, ObservedWeight, TargetId, TargetState};
use super::weights::parse_weight;
use crate::value::{FactValue, Facts};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Keeps the observations in another director's facts.
///
/// Each `layout` parameter is that of the reading director. Malformed facts and entries are
/// skipped, because a later version may have written them.
#[derive(Debug, Default)]
pub struct Decoder {
    facts: Arc<Facts>,
    states: BTreeMap<Bucket, PeerBucket>,
    weights: BTreeMap<TargetId, ObservedWeight>,
    /// The buckets in which both directors have targets, but not the same ones.
    differing: BTreeSet<Bucket>,
}

/// A decoded bucket of states.
#[derive(Debug)]
struct PeerBucket {
    /// Identifies the peer's layout of the bucket.
    digest: u64,
    form: Form,
    bitmap: Bitmap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// The bitmap covers the peer's layout.
    Indexed,
    /// The bitmap covers the targets that the fact lists.
    Listed,
    /// The fact has no list, and the peer's layout is unknown. The bitmap is empty.
    Unreadable,
}

impl Decoder {
    /// Switches to `facts`, and parses only the buckets that have changed. Returns the targets
    /// whose observation has changed, each with its previous one.
    pub fn update(
        &mut self,
        layout: &Layout,
        facts: Arc<Facts>,
    ) -> BTreeMap<TargetId, Option<Observation>> {
        // The targets whose observation may change.
        let mut affected = Vec::new();

        let mut new_states = Vec::new();
        let empty = Bitmap::default();
        for BucketChange { bucket, new, .. } in changed_buckets(STATE_PREFIX, &self.facts, &facts) {
            let decoded = self.decode_bucket(layout, bucket, new);
            let old = self.states.get(&bucket).map_or(&empty, |old| &old.bitmap);
            let new = decoded.as_ref().map_or(&empty, |new| &new.bitmap);
            affected.extend(old.differences(new));
            new_states.push((bucket, decoded));
        }

        let mut old_weights = Vec::new();
        let mut new_weights = Vec::new();
        for BucketChange { old, new, .. } in changed_buckets(WEIGHT_PREFIX, &self.facts, &facts) {
            old_weights.extend(old.split(';').filter_map(parse_weight));
            new_weights.extend(new.split(';').filter_map(parse_weight));
        }
        affected.extend(old_weights.iter().chain(&new_weights).map(|(id, _)| *id));

        // An observation combines a state and a weight, so it is read before either is replaced.
        let mut previous: BTreeMap<_, _> = affected.iter().map(|id| (*id, self.get(*id))).collect();

        for (bucket, decoded) in new_states {
            self.store_bucket(layout, bucket, decoded);
        }
        for (target, _) in &old_weights {
            self.weights.remove(target);
        }
        self.weights.extend(new_weights);
        self.facts = facts;

        previous.retain(|target, observation| *observation != self.get(*target));
        previous
    }

    /// Decodes the states again after a change of the `layout`. This can add observations.
    pub fn set_layout(&mut self, layout: &Layout) {
        let facts = self.facts.clone();
        let none = Facts::new();
        for BucketChange { bucket, new, .. } in changed_buckets(STATE_PREFIX, &none, &facts) {
            let decoded = self.decode_bucket(layout, bucket, new);
            self.store_bucket(layout, bucket, decoded);
        }
    }

    /// The director's observation of `target`.
    pub fn get(&self, target: TargetId) -> Option<Observation> {
        let state = self.states.get(&Bucket::of(target))?.bitmap.get(target)?;
        // The state and the weight of a target can arrive in different rounds.
        let weight = match state {
            TargetState::Up => self.weights.get(&target).copied().unwrap_or_default(),
            TargetState::Down | TargetState::Unreachable => ObservedWeight::default(),
        };

        Some(Observation { state, weight })
    }

    /// All observations, ordered by target.
    pub fn observations(&self) -> impl Iterator<Item = (TargetId, Observation)> {
        self.states
            .values()
            .flat_map(|bucket| bucket.bitmap.results())
            .filter_map(|(target, _)| Some((target, self.get(target)?)))
    }

    /// The reason why `target` is down. This searches a bucket of up to 8 KiB.
    pub fn reason(&self, target: TargetId) -> Option<&str> {
        let digits = target.to_string();
        let fact = self.facts.get(&Bucket::of(target).key(REASON_PREFIX))?;
        fact.lines().find_map(|line| line.strip_prefix(&digits))
    }

    /// Whether all buckets of the director have arrived, and none of them still needs a list.
    ///
    /// `bucket_count` is the [`Layout::bucket_count`] of that director.
    pub fn is_complete(&self, bucket_count: usize) -> bool {
        let mut differing = self.differing.iter().filter_map(|id| self.states.get(id));
        with_prefix(&self.facts, STATE_PREFIX).count() >= bucket_count
            && differing.all(|bucket| bucket.form != Form::Unreadable)
    }

    pub(super) fn differing_buckets(&self) -> impl Iterator<Item = Bucket> {
        self.differing.iter().copied()
    }

    /// Returns `None` if `text` is empty or malformed.
    fn decode_bucket(&self, layout: &Layout, bucket: Bucket, text: &str) -> Option<PeerBucket> {
        let fact = StateFact::parse(bucket, text)?;

        let (form, bitmap) = if let Some(list) = fact.list {
            (Form::Listed, Bitmap::parse(fact.bitmap, list)?)
        } else if let Some(targets) = self.find_targets(layout, bucket, fact.digest) {
            (Form::Indexed, Bitmap::parse(fact.bitmap, targets)?)
        } else {
            (Form::Unreadable, Bitmap::default())
        };

        Some(PeerBucket {
            digest: fact.digest,
            form,
            bitmap,
        })
    }

    /// Returns the list of targets that has this `digest`, if it is known.
    fn find_targets(
        &self,
        layout: &Layout,
        bucket: Bucket,
        digest: u64,
    ) -> Option<Arc<[TargetId]>> {
        if let Some(own) = layout.get(bucket)
            && own.digest == digest
        {
            return Some(own.targets.clone());
        }

        // After a reload here, the peer's facts match the previous layout until it sends a list.
        let known = self.states.get(&bucket)?;
        let is_match = known.form == Form::Indexed && known.digest == digest;
        is_match.then(|| known.bitmap.targets().clone())
    }

    fn store_bucket(&mut self, layout: &Layout, bucket: Bucket, decoded: Option<PeerBucket>) {
        self.differing.remove(&bucket);
        let Some(decoded) = decoded else {
            self.states.remove(&bucket);
            return;
        };

        if let Some(own) = layout.get(bucket)
            && own.digest != decoded.digest
        {
            self.differing.insert(bucket);
        }
        self.states.insert(bucket, decoded);
    }
}

/// Decodes all observations in a director's facts, for a reader with this `layout`.
pub fn decode(layout: &Layout, facts: &Facts) -> BTreeMap<TargetId, Observation> {
    let mut decoder = Decoder::default();
    decoder.update(layout, Arc::new(facts.clone()));
    decoder.observations().collect()
}

/// The text of a bucket before and after a change. A missing bucket is empty.
struct BucketChange<'a> {
    bucket: Bucket,
    old: &'a str,
    new: &'a str,
}

/// Finds the buckets with this key `prefix` that differ between `old` and `new`.
fn changed_buckets<'a>(prefix: &str, old: &'a Facts, new: &'a Facts) -> Vec<BucketChange<'a>> {
    let mut changes = Vec::new();
    let mut add = |key: &str, old: &'a str, new: &'a str| {
        if let Some(bucket) = Bucket::from_key(prefix, key) {
            changes.push(BucketChange { bucket, old, new });
        }
    };

    for (key, fact) in with_prefix(new, prefix) {
        match old.get(key) {
            Some(previous) if previous == fact => {}
            Some(previous) => add(key, previous, fact),
            None => add(key, "", fact),
        }
    }
    for (key, fact) in with_prefix(old, prefix) {
        if !new.contains_key(key) {
            add(key, fact, "");
        }
    }

    changes
}

fn with_prefix<'a>(
    facts: &'a Facts,
    prefix: &str,
) -> impl Iterator<Item = (&'a String, &'a FactValue)> {
    facts
        .range(prefix.to_owned()..)
        .take_while(move |(key, _)| key.starts_with(prefix))
}
