//! Divides the changes of many groups among log entries.

use crate::codec::{LEVELS, LOG};
use serde::Serialize;

/// The maximum encoded size of a batch of several items, in bytes.
///
/// Raft cannot split an entry, so a follower must receive a whole batch within the timeout of one
/// append. This size takes 66 ms at 1 Mbit/s, and holds about 250 candidacies.
pub const MAX_BATCH_BYTES: usize = 8 << 10;

/// Whether [`split_into_batches`] could have returned `items` as a batch.
pub fn fits_one_batch<T: Serialize>(items: &[T]) -> bool {
    let mut bytes = 0;
    for item in items {
        bytes += encoded_len(item);
        if bytes > MAX_BATCH_BYTES {
            return items.len() == 1;
        }
    }

    true
}

fn encoded_len<T: Serialize>(item: &T) -> usize {
    LOG.encode(LEVELS.newest, item).len()
}

/// Splits `items` into batches of at most [`MAX_BATCH_BYTES`], in order. No batch is empty.
///
/// A larger item forms a batch of its own, so that its refusal does not affect the others.
pub fn split_into_batches<T: Serialize>(items: Vec<T>) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut batch_bytes = 0;
    for item in items {
        let item_bytes = encoded_len(&item);
        batch_bytes += item_bytes;

        match batches.last_mut() {
            Some(batch) if batch_bytes <= MAX_BATCH_BYTES => batch.push(item),
            Some(_) | None => {
                batches.push(vec![item]);
                batch_bytes = item_bytes;
            }
        }
    }

    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_bounded_and_an_oversized_item_is_alone() {
        let small = "s".repeat(MAX_BATCH_BYTES / 3);
        let oversized = "o".repeat(MAX_BATCH_BYTES);
        let items = vec![&small, &small, &small, &oversized, &small, &small];

        let batches = split_into_batches(items.clone());
        assert!(batches.iter().map(Vec::len).eq([2, 1, 1, 2]));
        assert_eq!(batches.concat(), items);
        assert!(split_into_batches::<u8>(Vec::new()).is_empty());
    }

    #[test]
    fn exactly_the_results_of_splitting_fit_one_batch() {
        let sizes = [
            10,
            MAX_BATCH_BYTES / 2,
            MAX_BATCH_BYTES / 2,
            2 * MAX_BATCH_BYTES,
        ];
        let items = sizes.map(|size| "x".repeat(size));
        assert!(!fits_one_batch(&items[..3]));

        let batches = split_into_batches(items.into());
        assert!(batches.iter().all(|batch| fits_one_batch(batch)));
    }
}
