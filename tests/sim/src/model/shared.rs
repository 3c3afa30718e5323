//! Copy-on-write values with a cached digest. Most steps change one node, so only that node is
//! copied and hashed.

use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// A value that states share until one of them changes it.
#[derive(Clone, Debug)]
pub struct Shared<T> {
    value: Arc<T>,
    /// Cleared by every change.
    digest: Option<u128>,
}

impl<T: Hash> Shared<T> {
    pub fn new(value: T) -> Self {
        Self {
            value: Arc::new(value),
            digest: None,
        }
    }

    pub fn digest(&mut self) -> u128 {
        *self.digest.get_or_insert_with(|| digest(&*self.value))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.digest = None;
        Arc::make_mut(&mut self.value)
    }
}

/// A 128-bit hash. Among 10^8 states, the chance of any collision is about 10^-22.
pub fn digest(value: &impl Hash) -> u128 {
    let mut hasher = WideHasher::default();
    value.hash(&mut hasher);
    let mix = |half: u64| (half ^ half >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93);
    u128::from(mix(hasher.0)) << 64 | u128::from(mix(hasher.1))
}

/// The standard hasher yields only 64 bits, and would dominate the search time.
#[derive(Default)]
struct WideHasher(u64, u64);

impl Hasher for WideHasher {
    fn write(&mut self, bytes: &[u8]) {
        for word in bytes.chunks(8) {
            self.write_u64(
                word.iter()
                    .fold(0, |word, byte| word << 8 | u64::from(*byte)),
            );
        }
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.1 = (self.1 ^ word.wrapping_mul(0xd6e8_feb8_6659_fd93))
            .rotate_left(29)
            .wrapping_mul(0xff51_afd7_ed55_8ccd);
    }

    fn write_u8(&mut self, byte: u8) {
        self.write_u64(byte.into());
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(word.into());
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
