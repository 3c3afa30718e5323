//! Encodes a director's health check results as gossip facts.
//!
//! Targets are spread over 64 buckets of one fact each, so a change resends only one bucket. With 1,250 targets a
//! bucket has about 350 bytes. Weights and failure reasons have separate buckets, because most targets have neither.

use derive_more::Display;
use std::collections::BTreeMap;

const STATE_PREFIX: &str = "seen/";
const WEIGHT_PREFIX: &str = "weight/";
const REASON_PREFIX: &str = "why/";
/// The number of leading bits of a [`TargetId`] that select its bucket.
const BUCKET_BITS: u32 = 6;
const MAX_REASON_BYTES: usize = 100;
/// Limits a bucket of reasons, because a fact must fit into one gossip message.
const MAX_BUCKET_BYTES: usize = 8 * 1024;

/// Identifies an address and a check. Nodes with the same configuration derive the same ID.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[display("{_0:016x}")]
pub struct TargetId(pub u64);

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
        Self { adjustment: WeightAdjustment::Configured, percent: 100 }
    }
}

impl From<TargetState> for Observation {
    fn from(state: TargetState) -> Self {
        Self { state, weight: ObservedWeight::default() }
    }
}

impl TargetId {
    /// Hashes `description` with FNV-1a. Nodes compare the result, so it must not change between versions.
    ///
    /// Colliding targets would share their observations. Among 10,000 targets the odds are 1 in 370 billion.
    pub fn from_description(description: &str) -> Self {
        let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01B3);
        let hash = description.bytes().fold(0xCBF2_9CE4_8422_2325, step);
        // The leading bits select the bucket, and FNV barely changes them for texts that differ only at the end.
        Self((hash ^ (hash >> 29)).wrapping_mul(0xBF58_476D_1CE4_E5B9))
    }
}

/// Encodes observations as facts. Empty buckets are omitted.
pub fn encode(observations: &BTreeMap<TargetId, Observation>) -> BTreeMap<String, String> {
    let mut facts: BTreeMap<String, String> = BTreeMap::new();
    for (target, Observation { state, weight }) in observations {
        let fact = facts.entry(bucket_key(STATE_PREFIX, *target)).or_default();
        fact.push_str(&target.to_string());
        fact.push(match state {
            TargetState::Up => 'u',
            TargetState::Down => 'd',
        });
        if *state == TargetState::Up && *weight != ObservedWeight::default() {
            let ObservedWeight { adjustment, percent } = weight;
            let fact = facts.entry(bucket_key(WEIGHT_PREFIX, *target)).or_default();
            fact.push_str(&match adjustment {
                WeightAdjustment::Configured => format!("{target}%{percent};"),
                WeightAdjustment::Absolute(weight) => format!("{target}={weight}%{percent};"),
                WeightAdjustment::Relative(delta) => format!("{target}{delta:+}%{percent};"),
            });
        }
    }
    facts
}

/// Decodes a director's observations. Malformed entries are skipped, because a later version may have written them.
pub fn decode(facts: &BTreeMap<String, String>) -> BTreeMap<TargetId, Observation> {
    let entries = buckets(STATE_PREFIX, facts).flat_map(|fact| fact.as_bytes().chunks_exact(17));
    let entry = |entry: &[u8]| {
        let target = parse_target(str::from_utf8(&entry[..16]).ok()?)?;
        let state = match entry[16] {
            b'u' => TargetState::Up,
            b'd' => TargetState::Down,
            _ => return None,
        };
        Some((target, state.into()))
    };
    let mut observations: BTreeMap<TargetId, Observation> = entries.filter_map(entry).collect();
    for (id, weight) in buckets(WEIGHT_PREFIX, facts).flat_map(|fact| fact.split(';')).filter_map(parse_weight) {
        // The state and the weight of a target can arrive in different rounds.
        if let Some(observation) = observations.get_mut(&id).filter(|observation| observation.state == TargetState::Up)
        {
            observation.weight = weight;
        }
    }
    observations
}

/// Encodes the reasons why targets are down. Long reasons are truncated, and a full bucket drops further ones.
pub fn encode_reasons<'a>(reasons: impl Iterator<Item = (TargetId, &'a str)>) -> BTreeMap<String, String> {
    let mut facts: BTreeMap<String, String> = BTreeMap::new();
    for (target, reason) in reasons {
        let fact = facts.entry(bucket_key(REASON_PREFIX, target)).or_default();
        let end = reason.floor_char_boundary(MAX_REASON_BYTES);
        if fact.len() + end < MAX_BUCKET_BYTES {
            let line = reason[..end].replace(|c: char| c.is_control(), " ");
            *fact += &format!("{target}{line}\n");
        }
    }
    facts
}

/// Decodes the facts written by [`encode_reasons`].
pub fn decode_reasons(facts: &BTreeMap<String, String>) -> BTreeMap<TargetId, &str> {
    let lines = buckets(REASON_PREFIX, facts).flat_map(str::lines);
    lines
        .filter_map(|line| line.split_at_checked(16))
        .filter_map(|(id, reason)| Some((parse_target(id)?, reason)))
        .collect()
}

fn bucket_key(prefix: &str, target: TargetId) -> String {
    format!("{prefix}{:02x}", target.0 >> (u64::BITS - BUCKET_BITS))
}

fn buckets<'a>(prefix: &'static str, facts: &'a BTreeMap<String, String>) -> impl Iterator<Item = &'a str> {
    let buckets = facts.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix));
    buckets.map(|(_, fact)| fact.as_str())
}

fn parse_target(digits: &str) -> Option<TargetId> {
    u64::from_str_radix(digits, 16).ok().map(TargetId)
}

/// Parses `TARGET[=N|+N|-N]%PERCENT`.
fn parse_weight(entry: &str) -> Option<(TargetId, ObservedWeight)> {
    let (id, rest) = entry.split_at_checked(16)?;
    let (adjustment, percent) = rest.split_once('%')?;
    let adjustment = match adjustment.as_bytes() {
        [] => WeightAdjustment::Configured,
        [b'=', ..] => WeightAdjustment::Absolute(adjustment[1..].parse().ok()?),
        [b'+' | b'-', ..] => WeightAdjustment::Relative(adjustment.parse().ok()?),
        _ => return None,
    };
    let percent = percent.parse().ok().filter(|percent| (1..=100).contains(percent))?;
    Some((parse_target(id)?, ObservedWeight { adjustment, percent }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy_targets() -> BTreeMap<TargetId, Observation> {
        (0..1_250).map(|n| (TargetId::from_description(&format!("10.0.0.1:{n} tcp")), TargetState::Up.into())).collect()
    }

    #[test]
    fn observations_round_trip() {
        let mut observations = healthy_targets();
        assert!(encode(&observations).keys().all(|key| key.starts_with(STATE_PREFIX)), "default weights were encoded");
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
                Observation { state: TargetState::Up, weight: ObservedWeight { adjustment, percent } },
            );
        }
        assert_eq!(decode(&encode(&observations)), observations);
        let weight = ObservedWeight { adjustment: WeightAdjustment::Absolute(3), percent: 100 };
        let down = BTreeMap::from([(TargetId(1), Observation { state: TargetState::Down, weight })]);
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
        let changed: Vec<&String> = after.iter().filter(|(key, fact)| before[*key] != **fact).map(|(_, f)| f).collect();
        assert_eq!(changed.len(), 1);
        assert!(after.len() == 64 && after.values().all(|fact| (100..1_000).contains(&fact.len())), "uneven buckets");
    }

    #[test]
    fn malformed_entries_are_skipped() {
        let facts = [
            ("seen/00", "0000000000000001d000000000000000xu0000000000000002?0000000000000003ushort"),
            ("segment", "zz"),
            (
                "weight/00",
                "0000000000000003=x%100;0000000000000003=1%0;0000000000000003;x;0000000000000009=1%100;;\u{fc}",
            ),
            ("why/00", "short\n0000000000000001no\n\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}"),
        ];
        let facts = facts.map(|(key, fact)| (key.to_owned(), fact.to_owned())).into();
        let expected = BTreeMap::from([(TargetId(1), TargetState::Down.into()), (TargetId(3), TargetState::Up.into())]);
        assert_eq!(decode(&facts), expected);
        assert_eq!(decode_reasons(&facts), BTreeMap::from([(TargetId(1), "no")]));
    }

    #[test]
    fn reasons_are_single_lines_of_bounded_size() {
        let long = "\u{fc}".repeat(80);
        let ids = || (0..1_000).map(TargetId);
        let facts = encode_reasons(ids().map(|id| (id, if id.0 == 0 { "a\nb" } else { long.as_str() })));
        let decoded = decode_reasons(&facts);
        assert_eq!((decoded[&TargetId(0)], decoded[&TargetId(1)]), ("a b", "\u{fc}".repeat(50).as_str()));
        assert!(
            facts["why/00"].len() <= MAX_BUCKET_BYTES + MAX_REASON_BYTES && decoded.len() > 50,
            "{}",
            decoded.len()
        );
    }
}
