//! Orders the types whose fields lack `Ord`, so that a tracked check can be the key of a map.

/// Implements `Ord` by the method `sort_key`, which must cover all fields that `Eq` compares.
macro_rules! order_by_sort_key {
    ($type:ty) => {
        impl Ord for $type {
            fn cmp(&self, other: &Self) -> std::cmp::Ordering {
                self.sort_key().cmp(&other.sort_key())
            }
        }

        impl PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
                Some(self.cmp(other))
            }
        }
    };
}
pub(super) use order_by_sort_key;
