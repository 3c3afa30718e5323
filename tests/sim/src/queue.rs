//! The event queue.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Events ordered by time, then by insertion.
pub struct EventQueue<T> {
    /// The time in nanoseconds, and a key made of a sequence number and a slot. Events are too
    /// large for the heap.
    heap: BinaryHeap<Reverse<(u64, u64)>>,
    slots: Vec<Option<T>>,
    free: Vec<u64>,
    seq: u64,
}

/// The low bits of a key are the slot.
const SLOT_BITS: u32 = 20;

impl<T> EventQueue<T> {
    pub fn new() -> Self {
        Self {
            heap: BinaryHeap::new(),
            slots: Vec::new(),
            free: Vec::new(),
            seq: 0,
        }
    }

    pub fn push(&mut self, at: u64, event: T) {
        let slot = self.free.pop().unwrap_or(self.slots.len() as u64);
        assert!(slot < 1 << SLOT_BITS, "too many pending events");
        let index = usize::try_from(slot).unwrap_or(usize::MAX);
        if index == self.slots.len() {
            self.slots.push(Some(event));
        } else {
            self.slots[index] = Some(event);
        }
        self.seq += 1;
        self.heap.push(Reverse((at, self.seq << SLOT_BITS | slot)));
    }

    /// Removes the next event that is due by `end`, and returns it after its time and sequence
    /// number.
    pub fn pop(&mut self, end: u64) -> Option<(u64, u64, T)> {
        if self.heap.peek().is_none_or(|Reverse((at, _))| *at > end) {
            return None;
        }
        let Reverse((at, key)) = self.heap.pop()?;
        Some((at, key >> SLOT_BITS, self.take(key)?))
    }

    pub fn retain(&mut self, keep: impl Fn(u64, &T) -> bool) {
        let mut heap = std::mem::take(&mut self.heap).into_vec();
        heap.retain(|Reverse((at, key))| {
            let kept = self.slots[index(*key)]
                .as_ref()
                .is_some_and(|event| keep(*at, event));
            if !kept {
                self.take(*key);
            }
            kept
        });
        self.heap = heap.into();
    }

    fn take(&mut self, key: u64) -> Option<T> {
        self.free.push(key & ((1 << SLOT_BITS) - 1));
        self.slots[index(key)].take()
    }
}

fn index(key: u64) -> usize {
    usize::try_from(key & ((1 << SLOT_BITS) - 1)).unwrap_or(usize::MAX)
}
