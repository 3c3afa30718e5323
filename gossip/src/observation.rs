//! Encodes a director's health check results as gossip facts.
//!
//! Targets are spread over 64 buckets of one fact each, so a change resends only one bucket. With
//! 1,250 targets a bucket has about 350 bytes. Weights and failure reasons have separate buckets,
//! because most targets have neither.
//!
//! | Key | Entry for one target |
//! |---|---|
//! | `seen/BUCKET` | `TARGET`, then `u` for up or `d` for down |
//! | `weight/BUCKET` | `TARGET[=N, +N or -N]%PERCENT;` |
//! | `why/BUCKET` | `TARGET`, then the reason and a newline |
//!
//! [`Encoder`] and [`Decoder`] are incremental: a changed result causes no other result to be
//! formatted or parsed.

use crate::Facts;
use derive_more::Display;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::{mem, ptr};

const STATE_PREFIX: &str = "seen/";
const WEIGHT_PREFIX: &str = "weight/";
const REASON_PREFIX: &str = "why/";
/// The number of leading bits of a [`TargetId`] that select its bucket.
const BUCKET_BITS: u32 = 6;
/// A target is written as this many hexadecimal digits.
const TARGET_DIGITS: usize = 16;
/// The length of one entry in a bucket of states, which is sorted by target.
const STATE_ENTRY_BYTES: usize = TARGET_DIGITS + 1;
/// Longer failure reasons are truncated.
const MAX_REASON_BYTES: usize = 100;
/// Limits a bucket of reasons, because a fact must fit into one gossip message.
const MAX_REASON_BUCKET_BYTES: usize = 8 * 1024;
/// The [`ObservedWeight::percent`] of a server that is not slow.
const FULL_PERCENT: u8 = 100;

/// Identifies an address and a check. Nodes with the same configuration derive the same ID.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[display("{_0:016x}")]
pub struct TargetId(pub u64);

impl TargetId {
    /// Hashes `description` with FNV-1a. Nodes compare the result, so it must not change between
    /// versions.
    ///
    /// Colliding targets would share their observations. Among 10,000 targets the odds are 1 in 370
    /// billion.
    pub fn from_description(description: &str) -> Self {
        const FNV_OFFSET_BASIS: u64 = 0xCBF2_9CE4_8422_2325;
        const FNV_PRIME: u64 = 0x0000_0100_0000_01B3;
        const MIX_MULTIPLIER: u64 = 0xBF58_476D_1CE4_E5B9;
        const MIX_SHIFT: u32 = 29;

        let mut hash = FNV_OFFSET_BASIS;
        for byte in description.bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
        }

        // Mix the result, because its leading bits select the bucket. FNV barely changes them for
        // texts that differ only at the end.
        Self((hash ^ (hash >> MIX_SHIFT)).wrapping_mul(MIX_MULTIPLIER))
    }
}

/// The state of a target, after the check's rise and fall thresholds are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetState {
    /// The check passes.
    Up,
    /// The check fails.
    Down,
}

/// How a check result changes the configured weight of a real server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WeightAdjustment {
    /// No change.
    #[default]
    Configured,
    /// Replaces the weight.
    Absolute(u32),
    /// Is added to the weight.
    Relative(i64),
}

/// The weight that one director derives from its checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedWeight {
    /// The change that the check result requests.
    pub adjustment: WeightAdjustment,
    /// Scales the adjusted weight of a slow server; 1 to 100.
    pub percent: u8,
}

/// One director's result for one target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Whether the target is up.
    pub state: TargetState,
    /// Applies only while the target is up.
    pub weight: ObservedWeight,
}

impl Default for ObservedWeight {
    fn default() -> Self {
        Self {
            adjustment: WeightAdjustment::Configured,
            percent: FULL_PERCENT,
        }
    }
}

impl From<TargetState> for Observation {
    fn from(state: TargetState) -> Self {
        Self {
            state,
            weight: ObservedWeight::default(),
        }
    }
}

/// The targets that share a fact, identified by the leading bits of their [`TargetId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Bucket(u64);

impl Bucket {
    fn of(target: TargetId) -> Self {
        Self(target.0 >> (u64::BITS - BUCKET_BITS))
    }

    fn key(self, prefix: &str) -> String {
        format!("{prefix}{:02x}", self.0)
    }

    fn targets(self) -> RangeInclusive<TargetId> {
        let first = self.0 << (u64::BITS - BUCKET_BITS);
        TargetId(first)..=TargetId(first | (u64::MAX >> BUCKET_BITS))
    }
}

/// Keeps this director's results, and yields the facts that have changed.
#[derive(Debug, Default)]
pub struct Encoder {
    /// The text of each bucket of states. Every target has a state, so the text is edited in place
    /// instead of being formatted again.
    states: BTreeMap<Bucket, String>,
    weights: BTreeMap<TargetId, ObservedWeight>,
    reasons: BTreeMap<TargetId, String>,
    /// The buckets to include in the next [`Self::take_changes`], for each kind of fact.
    changed_states: BTreeSet<Bucket>,
    changed_weights: BTreeSet<Bucket>,
    changed_reasons: BTreeSet<Bucket>,
}

impl Encoder {
    /// Sets or withdraws the observation of `target`, and the reason why it is down.
    ///
    /// A long reason is truncated, and a full bucket omits further ones.
    pub fn set(
        &mut self,
        target: TargetId,
        observation: Option<Observation>,
        reason: Option<&str>,
    ) {
        let bucket = Bucket::of(target);

        let state = observation.map(|observation| observation.state);
        let state_changed = self.set_state(target, state);
        if state_changed {
            self.changed_states.insert(bucket);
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
        if weight_changed {
            self.changed_weights.insert(bucket);
        }

        let line = reason.map(|text| {
            text[..text.floor_char_boundary(MAX_REASON_BYTES)].replace(char::is_control, " ")
        });
        let reason_changed = set_entry(&mut self.reasons, target, line);
        if reason_changed {
            self.changed_reasons.insert(bucket);
        }
    }

    /// Returns the key and value of each fact that has changed since the last call.
    ///
    /// The value is `None` if the bucket is now empty, and its key must be deleted.
    pub fn take_changes(&mut self) -> Vec<(String, Option<String>)> {
        let mut facts = Vec::new();
        let mut add = |key, fact: String| {
            let value = if fact.is_empty() { None } else { Some(fact) };
            facts.push((key, value));
        };

        for bucket in mem::take(&mut self.changed_states) {
            let states = self.states.get(&bucket).cloned().unwrap_or_default();
            add(bucket.key(STATE_PREFIX), states);
        }
        for bucket in mem::take(&mut self.changed_weights) {
            add(bucket.key(WEIGHT_PREFIX), self.format_weights(bucket));
        }
        for bucket in mem::take(&mut self.changed_reasons) {
            add(bucket.key(REASON_PREFIX), self.format_reasons(bucket));
        }

        facts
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

    /// Sets or removes the entry of `target` in its bucket of states. Returns whether
    /// that changed it.
    fn set_state(&mut self, target: TargetId, state: Option<TargetState>) -> bool {
        let entry = match state {
            Some(TargetState::Up) => format!("{target}u"),
            Some(TargetState::Down) => format!("{target}d"),
            None => String::new(),
        };

        let fact = self.states.entry(Bucket::of(target)).or_default();
        let digits = target.to_string();
        let position = state_entries(fact)
            .binary_search_by(|stored| stored[..TARGET_DIGITS].cmp(digits.as_bytes()));

        // The bytes of the existing entry, or the empty range at which it belongs.
        let range = match position {
            Ok(index) => index * STATE_ENTRY_BYTES..(index + 1) * STATE_ENTRY_BYTES,
            Err(index) => index * STATE_ENTRY_BYTES..index * STATE_ENTRY_BYTES,
        };

        let changed = fact[range.clone()] != entry;
        fact.replace_range(range, &entry);
        changed
    }
}

/// Keeps the observations in another director's facts.
///
/// Malformed entries are skipped, because a later version may have written them.
#[derive(Debug, Default)]
pub struct Decoder {
    facts: Arc<Facts>,
    states: BTreeMap<TargetId, TargetState>,
    weights: BTreeMap<TargetId, ObservedWeight>,
}

impl Decoder {
    /// Switches to `facts`. Returns the targets whose observation has changed, each with its
    /// previous one.
    pub fn update(&mut self, facts: Arc<Facts>) -> BTreeMap<TargetId, Option<Observation>> {
        let mut states = EntryChanges::new();
        for BucketChange { old, new } in changed_buckets(STATE_PREFIX, &self.facts, &facts) {
            let (old, new) = trim_common_ends(state_entries(old), state_entries(new));
            states.removed.extend(old.iter().filter_map(parse_state));
            states.added.extend(new.iter().filter_map(parse_state));
        }

        let mut weights = EntryChanges::new();
        for BucketChange { old, new } in changed_buckets(WEIGHT_PREFIX, &self.facts, &facts) {
            weights
                .removed
                .extend(old.split(';').filter_map(parse_weight));
            weights
                .added
                .extend(new.split(';').filter_map(parse_weight));
        }

        let mut previous = BTreeMap::new();
        for target in states.targets().chain(weights.targets()) {
            previous.insert(target, self.get(target));
        }

        states.apply_to(&mut self.states);
        weights.apply_to(&mut self.weights);
        self.facts = facts;

        previous.retain(|target, observation| *observation != self.get(*target));
        previous
    }

    /// The director's observation of `target`.
    pub fn get(&self, target: TargetId) -> Option<Observation> {
        let state = *self.states.get(&target)?;
        // The state and the weight of a target can arrive in different rounds.
        let weight = match state {
            TargetState::Up => self.weights.get(&target).copied().unwrap_or_default(),
            TargetState::Down => ObservedWeight::default(),
        };

        Some(Observation { state, weight })
    }

    /// All observations, ordered by target.
    pub fn observations(&self) -> impl Iterator<Item = (TargetId, Observation)> {
        self.states
            .keys()
            .filter_map(|target| Some((*target, self.get(*target)?)))
    }

    /// The reason why `target` is down. This searches a bucket of up to 8 KiB.
    pub fn reason(&self, target: TargetId) -> Option<&str> {
        let digits = target.to_string();
        let fact = self.facts.get(&Bucket::of(target).key(REASON_PREFIX))?;
        fact.lines().find_map(|line| line.strip_prefix(&digits))
    }
}

/// Encodes a complete set of observations. Empty buckets are omitted.
pub fn encode(observations: &BTreeMap<TargetId, Observation>) -> Facts {
    let mut encoder = Encoder::default();
    for (target, observation) in observations {
        encoder.set(*target, Some(*observation), None);
    }

    encoder
        .take_changes()
        .into_iter()
        .filter_map(|(key, fact)| Some((key, fact?.into())))
        .collect()
}

/// Decodes all observations in a director's facts.
pub fn decode(facts: &Facts) -> BTreeMap<TargetId, Observation> {
    let mut decoder = Decoder::default();
    decoder.update(Arc::new(facts.clone()));
    decoder.observations().collect()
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

/// The entries that differ between two versions of a director's facts. A target whose value has
/// changed is in both lists.
struct EntryChanges<T> {
    removed: Vec<(TargetId, T)>,
    added: Vec<(TargetId, T)>,
}

impl<T> EntryChanges<T> {
    fn new() -> Self {
        Self {
            removed: Vec::new(),
            added: Vec::new(),
        }
    }

    fn targets(&self) -> impl Iterator<Item = TargetId> {
        let entries = self.removed.iter().chain(&self.added);
        entries.map(|(target, _)| *target)
    }

    fn apply_to(self, map: &mut BTreeMap<TargetId, T>) {
        for (target, _) in &self.removed {
            map.remove(target);
        }
        map.extend(self.added);
    }
}

/// The text of a bucket before and after a change. A missing bucket is empty.
struct BucketChange<'a> {
    old: &'a str,
    new: &'a str,
}

/// Finds the buckets with this key `prefix` that differ between `old` and `new`.
fn changed_buckets<'a>(prefix: &str, old: &'a Facts, new: &'a Facts) -> Vec<BucketChange<'a>> {
    let buckets = |facts: &'a Facts| {
        facts
            .range(prefix.to_owned()..)
            .take_while(|(key, _)| key.starts_with(prefix))
    };

    let mut changes = Vec::new();
    for (key, fact) in buckets(new) {
        let previous = old.get(key).map_or("", |text| &**text);
        changes.push(BucketChange {
            old: previous,
            new: fact,
        });
    }
    for (key, fact) in buckets(old) {
        if !new.contains_key(key) {
            changes.push(BucketChange { old: fact, new: "" });
        }
    }

    // Unchanged values are usually shared, which saves comparing their text.
    changes.retain(|change| !ptr::eq(change.old, change.new) && change.old != change.new);
    changes
}

/// Removes the elements with which both slices begin, and those with which both end.
fn trim_common_ends<'a, T: PartialEq>(old: &'a [T], new: &'a [T]) -> (&'a [T], &'a [T]) {
    let start = old
        .iter()
        .zip(new)
        .take_while(|(old, new)| old == new)
        .count();
    let old = &old[start..];
    let new = &new[start..];

    let end = old
        .iter()
        .rev()
        .zip(new.iter().rev())
        .take_while(|(old, new)| old == new)
        .count();

    (&old[..old.len() - end], &new[..new.len() - end])
}

/// Splits a bucket of states into its entries.
fn state_entries(fact: &str) -> &[[u8; STATE_ENTRY_BYTES]] {
    fact.as_bytes().as_chunks().0
}

fn parse_state([digits @ .., state]: &[u8; STATE_ENTRY_BYTES]) -> Option<(TargetId, TargetState)> {
    let state = match state {
        b'u' => TargetState::Up,
        b'd' => TargetState::Down,
        _ => return None,
    };
    let target = parse_target(str::from_utf8(digits).ok()?)?;

    Some((target, state))
}

fn parse_target(digits: &str) -> Option<TargetId> {
    u64::from_str_radix(digits, 16).ok().map(TargetId)
}

fn format_weight(target: TargetId, weight: ObservedWeight) -> String {
    let ObservedWeight {
        adjustment,
        percent,
    } = weight;

    match adjustment {
        WeightAdjustment::Configured => format!("{target}%{percent};"),
        WeightAdjustment::Absolute(weight) => format!("{target}={weight}%{percent};"),
        WeightAdjustment::Relative(delta) => format!("{target}{delta:+}%{percent};"),
    }
}

/// Parses `TARGET[=N|+N|-N]%PERCENT`.
fn parse_weight(entry: &str) -> Option<(TargetId, ObservedWeight)> {
    let (id, rest) = entry.split_at_checked(TARGET_DIGITS)?;
    let (adjustment, percent) = rest.split_once('%')?;

    let adjustment = match adjustment.as_bytes() {
        [] => WeightAdjustment::Configured,
        [b'=', ..] => WeightAdjustment::Absolute(adjustment[1..].parse().ok()?),
        [b'+' | b'-', ..] => WeightAdjustment::Relative(adjustment.parse().ok()?),
        _ => return None,
    };

    let percent = percent.parse().ok()?;
    if !(1..=FULL_PERCENT).contains(&percent) {
        return None;
    }

    let weight = ObservedWeight {
        adjustment,
        percent,
    };
    Some((parse_target(id)?, weight))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy_targets() -> BTreeMap<TargetId, Observation> {
        (0..1_250)
            .map(|n| {
                (
                    TargetId::from_description(&format!("10.0.0.1:{n} tcp")),
                    TargetState::Up.into(),
                )
            })
            .collect()
    }

    fn publish(encoder: &mut Encoder, facts: &mut Facts) {
        for (key, fact) in encoder.take_changes() {
            match fact {
                Some(fact) => facts.insert(key, fact.into()),
                None => facts.remove(&key),
            };
        }
    }

    fn decode_reasons(facts: Facts, targets: std::ops::Range<u64>) -> BTreeMap<TargetId, String> {
        let mut decoder = Decoder::default();
        decoder.update(Arc::new(facts));
        targets
            .map(TargetId)
            .filter_map(|target| Some((target, decoder.reason(target)?.to_owned())))
            .collect()
    }

    fn up(adjustment: WeightAdjustment, percent: u8) -> Option<Observation> {
        Some(Observation {
            state: TargetState::Up,
            weight: ObservedWeight {
                adjustment,
                percent,
            },
        })
    }

    /// A change to these expected values stops the sharing of results with earlier versions.
    #[test]
    fn facts_match_golden_values() {
        let (mut encoder, mut facts) = (Encoder::default(), Facts::new());
        encoder.set(
            TargetId(u64::MAX),
            Some(TargetState::Down.into()),
            Some("refused"),
        );
        encoder.set(TargetId(0xB), up(WeightAdjustment::Relative(7), 100), None);
        encoder.set(TargetId(1), up(WeightAdjustment::Configured, 40), None);
        encoder.set(TargetId(2), up(WeightAdjustment::Absolute(3), 100), None);
        publish(&mut encoder, &mut facts);
        let expected = [
            (
                "seen/00",
                "0000000000000001u0000000000000002u000000000000000bu",
            ),
            ("seen/3f", "ffffffffffffffffd"),
            (
                "weight/00",
                "0000000000000001%40;0000000000000002=3%100;000000000000000b+7%100;",
            ),
            ("why/3f", "ffffffffffffffffrefused\n"),
        ];
        assert_eq!(
            facts,
            expected
                .map(|(key, fact)| (key.to_owned(), fact.into()))
                .into()
        );
    }

    #[test]
    fn incremental_updates_equal_a_complete_encoding() {
        let choices = [
            None,
            Some(TargetState::Down.into()),
            Some(TargetState::Up.into()),
            up(WeightAdjustment::Absolute(3), 50),
        ];
        let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
        let (mut facts, mut observations) = (Facts::new(), BTreeMap::new());
        for round in 0..2_000 {
            let before = observations.clone();
            for change in 0..round % 5 {
                let random = TargetId::from_description(&format!("{round} {change}")).0;
                // Two buckets of eight targets each, and one that is often empty.
                let number = (random >> 32) % 17;
                let target = TargetId(((number / 8) << 62) | number);
                let observation = choices[usize::try_from(random >> 62).unwrap()];
                encoder.set(target, observation, None);
                set_entry(&mut observations, target, observation);
            }
            publish(&mut encoder, &mut facts);
            assert_eq!(facts, encode(&observations));
            let changed = before
                .keys()
                .chain(observations.keys())
                .filter(|id| before.get(id) != observations.get(id));
            let expected: BTreeMap<_, _> =
                changed.map(|id| (*id, before.get(id).copied())).collect();
            assert_eq!(decoder.update(Arc::new(facts.clone())), expected);
            assert_eq!(
                decoder.observations().collect::<BTreeMap<_, _>>(),
                observations
            );
        }
    }

    #[test]
    fn observations_round_trip() {
        let mut observations = healthy_targets();
        assert!(
            encode(&observations)
                .keys()
                .all(|key| key.starts_with(STATE_PREFIX)),
            "default weights were encoded"
        );
        observations.insert(TargetId(0), TargetState::Down.into());
        observations.insert(TargetId(u64::MAX), TargetState::Down.into());
        let weights = [
            (WeightAdjustment::Absolute(0), 100),
            (WeightAdjustment::Absolute(u32::MAX), 100),
            (WeightAdjustment::Relative(7), 40),
            (WeightAdjustment::Relative(0), 100),
            (WeightAdjustment::Relative(i64::MIN), 1),
            (WeightAdjustment::Configured, 99),
        ];
        for (id, (adjustment, percent)) in (1..).zip(weights) {
            observations.insert(
                TargetId(id),
                Observation {
                    state: TargetState::Up,
                    weight: ObservedWeight {
                        adjustment,
                        percent,
                    },
                },
            );
        }
        assert_eq!(decode(&encode(&observations)), observations);
        let weight = ObservedWeight {
            adjustment: WeightAdjustment::Absolute(3),
            percent: 100,
        };
        let down = BTreeMap::from([(
            TargetId(1),
            Observation {
                state: TargetState::Down,
                weight,
            },
        )]);
        assert_eq!(
            decode(&encode(&down)),
            BTreeMap::from([(TargetId(1), TargetState::Down.into())]),
            "a down target has a weight"
        );
    }

    #[test]
    fn one_change_affects_one_small_fact() {
        let mut observations = healthy_targets();
        let before = encode(&observations);
        let first = *observations.keys().next().unwrap();
        observations.insert(first, TargetState::Down.into());
        let after = encode(&observations);
        let changed: Vec<&crate::FactValue> = after
            .iter()
            .filter(|(key, fact)| before[*key] != **fact)
            .map(|(_, f)| f)
            .collect();
        assert_eq!(changed.len(), 1);
        assert!(
            after.len() == 64
                && after
                    .values()
                    .all(|fact| (100..1_000).contains(&fact.len())),
            "uneven buckets"
        );
    }

    #[test]
    fn malformed_entries_are_skipped() {
        let facts = [
            (
                "seen/00",
                "0000000000000001d000000000000000xu0000000000000002?0000000000000003ushort",
            ),
            ("segment", "zz"),
            (
                "weight/00",
                "0000000000000003=x%100;0000000000000003=1%0;0000000000000003;x;0000000000000009=1%100;;\u{fc}",
            ),
            (
                "why/00",
                "short\n0000000000000001no\n\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}",
            ),
        ];
        let facts: Facts = facts
            .map(|(key, fact)| (key.to_owned(), fact.into()))
            .into();
        let expected = BTreeMap::from([
            (TargetId(1), TargetState::Down.into()),
            (TargetId(3), TargetState::Up.into()),
        ]);
        assert_eq!(decode(&facts), expected);
        assert_eq!(
            decode_reasons(facts, 0..10),
            BTreeMap::from([(TargetId(1), "no".to_owned())])
        );
    }

    #[test]
    fn reasons_are_single_lines_of_bounded_size() {
        let long = "\u{fc}".repeat(80);
        let (mut encoder, mut facts) = (Encoder::default(), Facts::new());
        (0..1_000).for_each(|n| {
            encoder.set(TargetId(n), None, Some(if n == 0 { "a\nb" } else { &long }));
        });
        publish(&mut encoder, &mut facts);
        let decoded = decode_reasons(facts.clone(), 0..1_000);
        assert_eq!(
            (&*decoded[&TargetId(0)], &*decoded[&TargetId(1)]),
            ("a b", "\u{fc}".repeat(50).as_str())
        );
        assert!(
            facts["why/00"].len() <= MAX_REASON_BUCKET_BYTES + MAX_REASON_BYTES
                && decoded.len() > 50,
            "{}",
            decoded.len()
        );
    }
}
