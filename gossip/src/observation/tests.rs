use super::encoder::{MAX_REASON_BUCKET_BYTES, MAX_REASON_BYTES};
use super::*;
use crate::value::Facts;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const UP: Option<Observation> = up(WeightAdjustment::Configured, 100);
const DOWN: Option<Observation> = Some(Observation {
    state: TargetState::Down,
    weight: ObservedWeight {
        adjustment: WeightAdjustment::Configured,
        percent: 100,
    },
});

const fn up(adjustment: WeightAdjustment, percent: u8) -> Option<Observation> {
    Some(Observation {
        state: TargetState::Up,
        weight: ObservedWeight {
            adjustment,
            percent,
        },
    })
}

/// A director with one peer.
#[derive(Default)]
struct Director {
    targets: BTreeSet<TargetId>,
    layout: Layout,
    encoder: Encoder,
    results: BTreeMap<TargetId, Observation>,
    facts: Facts,
    peer: Decoder,
}

impl Director {
    fn new(targets: impl IntoIterator<Item = u64>) -> Self {
        let mut director = Self::default();
        director.configure(targets);
        director
    }

    fn configure(&mut self, targets: impl IntoIterator<Item = u64>) {
        self.targets = targets.into_iter().map(TargetId).collect();
        self.results.retain(|id, _| self.targets.contains(id));
        self.layout = self.targets.iter().copied().collect();
        self.encoder.set_layout(&self.layout);
        self.peer.set_layout(&self.layout);
        self.encoder.set_readers([&self.peer]);
        self.publish();
    }

    fn set(&mut self, target: u64, observation: Option<Observation>) {
        self.encoder.set(TargetId(target), observation, None);
        match observation {
            Some(observation) => self.results.insert(TargetId(target), observation),
            None => self.results.remove(&TargetId(target)),
        };
    }

    fn publish(&mut self) {
        for (key, fact) in self.encoder.take_changes() {
            match fact {
                Some(fact) => self.facts.insert(key, fact.into()),
                None => self.facts.remove(&key),
            };
        }
    }

    /// Also checks that the decoder reports exactly the observations that have changed.
    fn receive(&mut self, from: &Self) {
        let before = self.received();
        let changes = self.peer.update(&self.layout, Arc::new(from.facts.clone()));
        let after = self.received();

        let targets = before.keys().chain(after.keys());
        let expected = targets
            .filter(|id| before.get(id) != after.get(id))
            .map(|id| (*id, before.get(id).copied()));
        assert_eq!(changes, expected.collect());

        self.encoder.set_readers([&self.peer]);
        self.publish();
    }

    fn received(&self) -> BTreeMap<TargetId, Observation> {
        self.peer.observations().collect()
    }

    fn take_urgent_keys(&mut self) -> Vec<String> {
        let changes = self.encoder.take_urgent_changes();
        changes.into_iter().map(|(key, _)| key).collect()
    }
}

fn facts_of(entries: &[(&str, &str)]) -> Facts {
    let entries = entries.iter();
    entries
        .map(|&(key, fact)| (key.to_owned(), fact.into()))
        .collect()
}

fn many_targets() -> impl Iterator<Item = u64> {
    (0..10_000).map(|n| TargetId::from_description(&format!("10.0.0.1:{n} tcp")).0)
}

/// A change to these expected values stops the sharing of results with earlier versions.
#[test]
fn facts_match_golden_values() {
    let mut director = Director::new([1, 2, 3, 0xB, u64::MAX]);
    let encoder = &mut director.encoder;
    encoder.set(TargetId(u64::MAX), DOWN, Some("refused"));
    encoder.set(TargetId(0xB), up(WeightAdjustment::Relative(7), 100), None);
    encoder.set(TargetId(1), up(WeightAdjustment::Configured, 40), None);
    encoder.set(TargetId(2), up(WeightAdjustment::Absolute(3), 100), None);
    director.publish();

    let expected = facts_of(&[
        ("seen/00", "7c7848c7e266bc09 51"),
        ("seen/3f", "597b376c461f001e 2"),
        (
            "weight/00",
            "0000000000000001%40;0000000000000002=3%100;000000000000000b+7%100;",
        ),
        ("why/3f", "ffffffffffffffffrefused\n"),
    ]);
    assert_eq!(director.facts, expected);

    director.receive(&Director::new([1]));
    assert_eq!(
        &*director.facts["seen/00"],
        "7c7848c7e266bc09 E 00000000000000010000000000000002000000000000000b"
    );
}

#[test]
fn observations_round_trip_in_both_forms() {
    let mut director = Director::new(many_targets().chain(0..7).chain([u64::MAX]));
    for target in many_targets() {
        director.set(target, UP);
    }
    director.publish();
    assert!(
        director.facts.keys().all(|key| key.starts_with("seen/")),
        "default weights were encoded"
    );

    director.set(0, DOWN);
    director.set(u64::MAX, DOWN);
    director.set(1, up(WeightAdjustment::Absolute(0), 100));
    director.set(2, up(WeightAdjustment::Absolute(u32::MAX), 100));
    director.set(3, up(WeightAdjustment::Relative(7), 40));
    director.set(4, up(WeightAdjustment::Relative(0), 100));
    director.set(5, up(WeightAdjustment::Relative(i64::MIN), 1));
    director.set(6, up(WeightAdjustment::Configured, 99));
    director.publish();

    let results = &director.results;
    assert_eq!(&decode(&director.layout, &director.facts), results);
    assert_eq!(&decode(&Layout::default(), &encode(results)), results);
}

#[test]
fn unreachable_target_has_both_bits_set() {
    let observations = [(TargetId(1), TargetState::Unreachable.into())].into();
    let facts = encode(&observations);

    assert!(facts["seen/00"].ends_with(" 3 0000000000000001"));
    assert_eq!(decode(&Layout::default(), &facts), observations);
}

#[test]
fn down_target_has_no_weight() {
    let down = Observation {
        state: TargetState::Down,
        ..up(WeightAdjustment::Absolute(3), 100).unwrap()
    };
    let facts = encode(&[(TargetId(1), down)].into());
    assert_eq!(
        decode(&Layout::default(), &facts),
        [(TargetId(1), DOWN.unwrap())].into()
    );
}

#[test]
fn target_takes_two_bits_and_one_change_affects_one_small_fact() {
    let mut director = Director::new(many_targets());
    for target in many_targets() {
        director.set(target, UP);
    }
    director.publish();

    let sizes: Vec<_> = director.facts.values().map(|fact| fact.len()).collect();
    assert_eq!(sizes.len(), 64);
    assert!(sizes.iter().all(|size| *size < 100), "{sizes:?}");

    director.set(many_targets().next().unwrap(), DOWN);
    assert_eq!(director.encoder.take_changes().len(), 1);
}

#[test]
fn only_first_successes_and_their_withdrawals_can_wait() {
    let slow = up(WeightAdjustment::Configured, 50);
    for (old, new, is_urgent) in [
        (None, UP, false),
        (None, slow, false),
        (UP, None, false),
        (None, DOWN, true),
        (DOWN, None, true),
        (UP, DOWN, true),
        (DOWN, UP, true),
        (UP, slow, true),
    ] {
        let mut director = Director::new([1, u64::MAX]);
        director.set(1, old);
        director.publish();

        director.set(u64::MAX, UP);
        director.set(1, new);
        let keys = director.take_urgent_keys();
        assert_eq!(keys.len(), usize::from(is_urgent), "{old:?} to {new:?}");
        assert!(director.encoder.has_changes(), "the other bucket waits");
    }
}

#[test]
fn different_layout_yields_no_results_until_the_list_arrives() {
    // The layouts have the same length, so only the digest distinguishes them.
    let mut one = Director::new([1, 2, u64::MAX]);
    let mut two = Director::new([2, 3, u64::MAX]);
    one.set(1, DOWN);
    one.set(2, UP);
    one.set(u64::MAX, UP);
    one.publish();

    two.receive(&one);
    assert_eq!(two.received(), [(TargetId(u64::MAX), UP.unwrap())].into());
    assert!(!two.peer.is_complete(2));

    one.peer.update(&one.layout, Arc::new(two.facts.clone()));
    one.encoder.set_readers([&one.peer]);
    let (key, fact) = one.encoder.take_urgent_changes().pop().unwrap();
    assert_eq!(key, "seen/00");
    assert!(!one.encoder.has_changes(), "the equal bucket has no list");

    one.facts.insert(key, fact.unwrap().into());
    two.receive(&one);
    assert_eq!(two.received(), one.results);
    assert!(two.peer.is_complete(2));
    assert!(!two.peer.is_complete(3), "a bucket has not arrived");
}

#[test]
fn reload_keeps_results_of_a_peer_and_lists_end_with_the_rollout() {
    let mut one = Director::new([2, 3]);
    let mut two = Director::new([2, 3]);
    one.set(2, UP);
    one.publish();
    two.receive(&one);

    two.configure([1, 2, 3]);
    assert_eq!(two.received(), one.results);
    one.set(3, DOWN);
    one.publish();
    two.receive(&one);
    assert_eq!(two.received(), one.results);

    let fields = |director: &Director| director.facts["seen/00"].split(' ').count();
    one.receive(&two);
    assert_eq!([fields(&one), fields(&two)], [3, 3]);
    one.configure([3, 2, 1]);
    two.receive(&one);
    assert_eq!([fields(&one), fields(&two)], [2, 2]);
    assert_eq!(two.received(), one.results);
}

#[test]
fn random_reloads_misattribute_no_result_and_lose_none() {
    let choices = [None, DOWN, UP, up(WeightAdjustment::Absolute(3), 50)];
    let mut random = fastrand::Rng::with_seed(1);
    let mut directors = [Director::default(), Director::default()];

    for _ in 0..5_000 {
        directors.swap(0, random.usize(..2));
        let [one, two] = &mut directors;
        match random.u8(..10) {
            0 => {
                // Two buckets of eight targets each, and one that is often empty.
                let omitted = random.choice([0, 5, 9, 16, 16, 17]).unwrap();
                let numbers = (0..17).filter(|number| *number != omitted);
                one.configure(numbers.map(|number| ((number / 8) << 62) | number));
            }
            1..7 => {
                if let Some(target) = random.choice(&one.targets).copied() {
                    one.set(target.0, random.choice(choices).unwrap());
                    one.publish();
                }
            }
            7..9 => {
                two.receive(one);
                for (target, observation) in two.received() {
                    assert_eq!(one.results.get(&target), Some(&observation));
                }
            }
            _ => {
                one.receive(two);
                two.receive(one);
                assert!(two.peer.is_complete(one.layout.bucket_count()));
                for target in &two.targets {
                    assert_eq!(two.peer.get(*target), one.results.get(target).copied());
                }
            }
        }
    }
}

#[test]
fn removed_targets_leave_no_facts() {
    let mut director = Director::new([1, 2]);
    director.set(1, up(WeightAdjustment::Absolute(3), 100));
    director.encoder.set(TargetId(2), DOWN, Some("refused"));
    director.publish();
    assert_eq!(director.facts.len(), 3);

    director.configure([]);
    assert_eq!(director.facts, Facts::new());
}

#[test]
fn malformed_states_are_skipped() {
    let decode_states = |key, fact| decode(&Layout::default(), &facts_of(&[(key, fact)])).len();
    assert_eq!(decode_states("seen/00", "0 1 0000000000000001"), 1);

    for (key, fact) in [
        ("seen/0", "0 1 0000000000000001"),
        ("seen/01", "0 1 0000000000000001"),
        ("seen/00", "x 1 0000000000000001"),
        ("seen/00", "0 q 0000000000000001"),
        ("seen/00", "0 11 0000000000000001"),
        ("seen/00", "0  0000000000000001"),
        ("seen/00", "0 1 000000000000001"),
        ("seen/00", "0 1 000000000000000\u{fc}"),
        ("seen/00", "0 5 00000000000000020000000000000001"),
        ("seen/00", "0 5 00000000000000010000000000000001"),
    ] {
        assert_eq!(decode_states(key, fact), 0, "{key}: {fact}");
    }
}

#[test]
fn malformed_weights_and_reasons_are_skipped() {
    let facts = facts_of(&[
        ("seen/00", "0 6 00000000000000010000000000000003"),
        (
            "weight/00",
            "0000000000000003=x%100;0000000000000003=1%0;0000000000000003;x;0000000000000009=1%100;;\u{fc}",
        ),
        (
            "why/00",
            "short\n0000000000000001no\n\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}\u{fc}",
        ),
    ]);
    let mut decoder = Decoder::default();
    decoder.update(&Layout::default(), Arc::new(facts));

    let targets = [1, 3, 9].map(TargetId);
    assert_eq!(targets.map(|id| decoder.get(id)), [DOWN, UP, None]);
    assert_eq!(
        targets.map(|id| decoder.reason(id)),
        [Some("no"), None, None]
    );
}

#[test]
fn reasons_are_single_lines_of_bounded_size() {
    let long = "\u{fc}".repeat(80);
    let mut director = Director::new(0..1_000);
    for n in 0..1_000 {
        let reason = if n == 0 { "a\nb" } else { &long };
        director.encoder.set(TargetId(n), DOWN, Some(reason));
    }
    director.publish();
    assert!(director.facts["why/00"].len() <= MAX_REASON_BUCKET_BYTES + MAX_REASON_BYTES);

    let mut reader = Director::new(0..1_000);
    reader.receive(&director);
    let reason = |n| reader.peer.reason(TargetId(n));
    assert_eq!(reason(0), Some("a b"));
    assert_eq!(reason(50), Some("\u{fc}".repeat(50).as_str()));
}
