//! The states of the targets in one bucket, and their text.
//!
//! A target has two bits: 0 for no result, 1 for up, 2 for down and 3 for unreachable. Three
//! targets form a digit, with the first in the lowest bits. Facts are strings, so digit `n` is
//! written as the ASCII character `'0' + n`.

use super::layout::{Bucket, format_targets};
use super::values::{TARGET_DIGITS, TargetId, TargetState};
use std::sync::Arc;

const STATE_BITS: usize = 2;
const STATE_MASK: u8 = 0b11;
const UP: u8 = 1;
const DOWN: u8 = 2;
const UNREACHABLE: u8 = 3;
const STATES_PER_DIGIT: usize = 3;
const FIRST_CHARACTER: u8 = b'0';
const LAST_CHARACTER: u8 = FIRST_CHARACTER + 63;

/// A state or none for each target of a list.
#[derive(Debug, Default)]
pub(super) struct Bitmap {
    /// In ascending order.
    targets: Arc<[TargetId]>,
    digits: Vec<u8>,
}

impl Bitmap {
    /// Creates a bitmap without results. `targets` must be in ascending order.
    pub(super) fn new(targets: Arc<[TargetId]>) -> Self {
        Self {
            digits: vec![0; targets.len().div_ceil(STATES_PER_DIGIT)],
            targets,
        }
    }

    /// Returns `None` unless `text` consists of as many digits as `targets` need.
    pub(super) fn parse(text: &str, targets: Arc<[TargetId]>) -> Option<Self> {
        let is_digit = |character| (FIRST_CHARACTER..=LAST_CHARACTER).contains(&character);
        if text.len() != targets.len().div_ceil(STATES_PER_DIGIT) || !text.bytes().all(is_digit) {
            return None;
        }

        let digits = text.bytes().map(|character| character - FIRST_CHARACTER);
        Some(Self {
            targets,
            digits: digits.collect(),
        })
    }

    /// Formats the fact for readers whose layout has the same `digest`.
    pub(super) fn format_indexed(&self, digest: u64) -> String {
        let characters = self.digits.iter().map(|digit| FIRST_CHARACTER + digit);
        let text: String = characters.map(char::from).collect();
        format!("{digest:016x} {text}")
    }

    /// Formats the fact for readers with any layout.
    pub(super) fn format_listed(&self, digest: u64) -> String {
        let listed = self.copy_for(self.results().map(|(target, _)| target).collect());
        let targets = format_targets(&listed.targets);
        format!("{} {targets}", listed.format_indexed(digest))
    }

    /// Returns a bitmap of other `targets`, in which the common ones keep their states.
    pub(super) fn copy_for(&self, targets: Arc<[TargetId]>) -> Self {
        let mut copy = Self::new(targets);
        for (target, state) in self.results() {
            copy.set(target, Some(state));
        }
        copy
    }

    pub(super) fn targets(&self) -> &Arc<[TargetId]> {
        &self.targets
    }

    pub(super) fn contains(&self, target: TargetId) -> bool {
        self.targets.binary_search(&target).is_ok()
    }

    pub(super) fn get(&self, target: TargetId) -> Option<TargetState> {
        self.state_at(self.targets.binary_search(&target).ok()?)
    }

    /// Has no effect if `target` is not in the list.
    pub(super) fn set(&mut self, target: TargetId, state: Option<TargetState>) {
        let Ok(index) = self.targets.binary_search(&target) else {
            return;
        };

        let bits = match state {
            Some(TargetState::Up) => UP,
            Some(TargetState::Down) => DOWN,
            Some(TargetState::Unreachable) => UNREACHABLE,
            None => 0,
        };
        let digit = &mut self.digits[index / STATES_PER_DIGIT];
        *digit = (*digit & !(STATE_MASK << shift(index))) | (bits << shift(index));
    }

    /// The targets that have a state, in ascending order.
    pub(super) fn results(&self) -> impl Iterator<Item = (TargetId, TargetState)> {
        let targets = self.targets.iter().enumerate();
        targets.filter_map(|(index, target)| Some((*target, self.state_at(index)?)))
    }

    /// Returns the targets whose state differs in `other`, possibly with repetitions.
    pub(super) fn differences(&self, other: &Self) -> Vec<TargetId> {
        if self.targets != other.targets {
            let results = self.results().chain(other.results());
            return results
                .map(|(target, _)| target)
                .filter(|target| self.get(*target) != other.get(*target))
                .collect();
        }

        let mut targets = Vec::new();
        for (position, (own, others)) in self.digits.iter().zip(&other.digits).enumerate() {
            if own == others {
                continue;
            }

            let first = position * STATES_PER_DIGIT;
            for index in first..self.targets.len().min(first + STATES_PER_DIGIT) {
                if self.state_at(index) != other.state_at(index) {
                    targets.push(self.targets[index]);
                }
            }
        }
        targets
    }

    fn state_at(&self, index: usize) -> Option<TargetState> {
        match (self.digits[index / STATES_PER_DIGIT] >> shift(index)) & STATE_MASK {
            UP => Some(TargetState::Up),
            DOWN => Some(TargetState::Down),
            UNREACHABLE => Some(TargetState::Unreachable),
            _ => None,
        }
    }
}

/// The position of the bits of the target at `index` within their digit.
fn shift(index: usize) -> usize {
    index % STATES_PER_DIGIT * STATE_BITS
}

/// The fields of a bucket of states.
pub(super) struct StateFact<'a> {
    /// Identifies the publisher's layout of the bucket.
    pub(super) digest: u64,
    pub(super) bitmap: &'a str,
    /// The targets of the bitmap, if the fact has the listed form.
    pub(super) list: Option<Arc<[TargetId]>>,
}

impl<'a> StateFact<'a> {
    pub(super) fn parse(bucket: Bucket, text: &'a str) -> Option<Self> {
        let mut fields = text.splitn(3, ' ');
        let digest = u64::from_str_radix(fields.next()?, 16).ok()?;
        let bitmap = fields.next()?;
        let list = match fields.next() {
            Some(list) => Some(parse_targets(bucket, list)?),
            None => None,
        };

        Some(Self {
            digest,
            bitmap,
            list,
        })
    }
}

/// Returns `None` unless all targets belong to `bucket` and are in ascending order.
fn parse_targets(bucket: Bucket, text: &str) -> Option<Arc<[TargetId]>> {
    let mut targets = Vec::new();
    for start in (0..text.len()).step_by(TARGET_DIGITS) {
        let target = TargetId::parse(text.get(start..start + TARGET_DIGITS)?)?;
        if Bucket::of(target) != bucket || targets.last().is_some_and(|last| *last >= target) {
            return None;
        }
        targets.push(target);
    }

    Some(targets.into())
}
