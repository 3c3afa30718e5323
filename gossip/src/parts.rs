//! Splits the values that exceed a chitchat message into parts, and joins them again.
//!
//! chitchat sends a node's entries in the order of their changes, and never skips one. An entry that
//! fits into no message would therefore block all later facts of its node.
//!
//! The parts of `KEY` are the entries `part/0/KEY`, `part/1/KEY` and so on. They are written before
//! `KEY` itself, whose value is then [`HASH_PREFIX`] and the hash of the whole text.

use crate::observation::hash;
use chitchat::NodeState;

/// The longest value of one entry. A message has 65,507 bytes, which include the key and a digest
/// of about 60 bytes for each node.
pub(crate) const MAX_ENTRY_BYTES: usize = 48 << 10;
/// The longest key of a fact.
pub(crate) const MAX_KEY_BYTES: usize = 4 << 10;
const PART_PREFIX: &str = "part/";
/// No fact begins with a control character.
const HASH_PREFIX: &str = "\0";

/// Sets the fact `key` of this node, or deletes it if `value` is `None`.
pub(crate) fn write(state: &mut NodeState, key: String, mut value: Option<String>) {
    let mut count = 0;
    if let Some(text) = value.take_if(|text| text.len() > MAX_ENTRY_BYTES) {
        let mut remaining = text.as_str();
        while !remaining.is_empty() {
            let (part, rest) = remaining.split_at(remaining.floor_char_boundary(MAX_ENTRY_BYTES));
            state.set(part_key(&key, count), part);
            remaining = rest;
            count += 1;
        }
        value = Some(format_hash(&text));
    }

    while state.contains_key(&part_key(&key, count)) {
        state.delete(&part_key(&key, count));
        count += 1;
    }

    // chitchat ignores an unchanged value, but counts a repeated deletion as a change.
    match value {
        Some(value) => state.set(key, value),
        None if state.contains_key(&key) => state.delete(&key),
        None => {}
    }
}

/// Returns the text of the fact `key`, or `None` while the parts of a change are still arriving.
pub(crate) fn read(state: &NodeState, key: &str) -> Option<String> {
    let value = state.get(key)?;
    if !value.starts_with(HASH_PREFIX) {
        return Some(value.to_owned());
    }

    let parts = (0..).map_while(|index| state.get(&part_key(key, index)));
    let text: String = parts.collect();
    (format_hash(&text) == value).then_some(text)
}

/// Whether `key` names a part instead of a fact.
pub(crate) fn is_part(key: &str) -> bool {
    key.starts_with(PART_PREFIX)
}

fn part_key(key: &str, index: usize) -> String {
    format!("{PART_PREFIX}{index}/{key}")
}

fn format_hash(text: &str) -> String {
    format!("{HASH_PREFIX}{:x}", hash(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "lookups";

    #[test]
    fn long_value_is_read_back_and_leaves_no_part_behind() {
        let mut state = NodeState::for_test();
        for length in [3 * MAX_ENTRY_BYTES, MAX_ENTRY_BYTES, 1] {
            // A character of three bytes crosses the limit.
            let text = format!("x{}", "€".repeat(length / 3));
            write(&mut state, KEY.to_owned(), Some(text.clone()));

            assert_eq!(read(&state, KEY), Some(text));
            let mut entries = state.key_values();
            assert!(entries.all(|(_, value)| value.len() <= MAX_ENTRY_BYTES));
        }

        assert_eq!(state.key_values().count(), 1);
    }

    #[test]
    fn parts_of_two_values_are_not_joined() {
        let mut state = NodeState::for_test();
        write(&mut state, KEY.to_owned(), Some("a".repeat(100_000)));
        state.set(part_key(KEY, 0), "b".repeat(MAX_ENTRY_BYTES));

        assert_eq!(read(&state, KEY), None);
    }
}
