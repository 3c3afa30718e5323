//! Incarnations, the numbers that identify the starts of a node.
//!
//! The high 32 bits count the starts. The next 16 are random, so that two copies of a disk choose
//! different numbers. The low 16 are a MAC of the others under the node's key. A node can therefore
//! verify a peer's claim that it has seen a later start, although a reverted disk has no trace of
//! that start.

use super::authority::PrivateKey;

/// The position of the start count.
const COUNT_SHIFT: u32 = 32;
/// The width of the MAC, which is also the position of the random bits.
const TAG_BITS: u32 = 16;

/// Returns an incarnation that follows `previous`, which is 0 before the first start. `nonce` must
/// be random.
pub fn next(key: &PrivateKey, previous: u64, nonce: u16) -> u64 {
    let count = (previous >> COUNT_SHIFT) + 1;
    with_tag(key, count << COUNT_SHIFT | u64::from(nonce) << TAG_BITS)
}

/// Whether [`next`] has returned `incarnation` for this key. One guess in 65,536 is also accepted.
pub fn is_authentic(key: &PrivateKey, incarnation: u64) -> bool {
    let untagged = (incarnation >> TAG_BITS) << TAG_BITS;
    with_tag(key, untagged) == incarnation
}

/// Whether a process with `incarnation` has started from a disk that predates the start `known`.
pub fn is_stale(incarnation: u64, known: u64) -> bool {
    let count = incarnation >> COUNT_SHIFT;
    // Two starts from copies of the same disk have the same count, but different random bits.
    let is_sibling = incarnation != known && count == known >> COUNT_SHIFT && count > 0;
    incarnation < known || is_sibling
}

/// Fills the low bits of `untagged`, which must be zero, with its MAC.
fn with_tag(key: &PrivateKey, untagged: u64) -> u64 {
    let mac = ring::hmac::sign(&key.derive("incarnation"), &untagged.to_be_bytes());
    let tag = u16::from_be_bytes([mac.as_ref()[0], mac.as_ref()[1]]);
    untagged | u64::from(tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_start_and_copy_of_same_start_are_stale() {
        let key = PrivateKey::generate().unwrap();
        let first = next(&key, 0, u16::MAX);
        let second = next(&key, first, 1);
        let copy = next(&key, first, 2);

        assert!(!is_stale(second, first) && !is_stale(second, second));
        assert!(is_stale(first, second));
        assert!(is_stale(second, copy) && is_stale(copy, second));
        assert!(!is_stale(next(&key, copy, 0), second));
    }

    #[test]
    fn altered_tag_is_not_authentic() {
        let key = PrivateKey::generate().unwrap();
        let incarnation = next(&key, 0, 7);
        assert!(is_authentic(&key, incarnation));
        assert!(!is_authentic(&key, incarnation ^ 1));
    }
}
