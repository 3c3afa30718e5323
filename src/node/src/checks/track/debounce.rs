//! Delays up and down transitions, so that short flaps are ignored.
//!
//! This implements keepalived's `interface_up_down_delays`.

use hamesh_config::UpDownDelays;
use hamesh_fencing::clock::LeaseInstant;
use std::collections::BTreeMap;

/// Debounces the states of objects that have a key `K`, such as the name of an interface.
#[derive(Debug)]
pub struct Debounce<K> {
    delays: BTreeMap<K, UpDownDelays>,
    objects: BTreeMap<K, ObjectState>,
}

#[derive(Debug)]
struct ObjectState {
    /// The debounced state.
    up: bool,
    /// When the opposite state takes effect, if it persists.
    pending_until: Option<LeaseInstant>,
}

impl<K: Clone + Ord> Default for Debounce<K> {
    fn default() -> Self {
        Self::new(&BTreeMap::new())
    }
}

impl<K: Clone + Ord> Debounce<K> {
    /// Creates a debouncer. Objects without an entry in `delays` change state immediately.
    pub fn new(delays: &BTreeMap<K, UpDownDelays>) -> Self {
        Self {
            delays: delays.clone(),
            objects: BTreeMap::new(),
        }
    }

    /// Takes over the states and running delays of `previous`, for a reload.
    pub fn with_state_of(mut self, previous: Self) -> Self {
        self.objects = previous
            .objects
            .into_iter()
            .filter(|(key, _)| self.delays.contains_key(key))
            .collect();
        self
    }

    /// Records the observed state of an object, and returns the debounced one.
    ///
    /// The first observation takes effect immediately.
    pub fn update(&mut self, now: LeaseInstant, key: &K, up: bool) -> bool {
        let Some(delays) = self.delays.get(key) else {
            return up;
        };

        let object = self.objects.entry(key.clone()).or_insert(ObjectState {
            up,
            pending_until: None,
        });
        if object.up == up {
            object.pending_until = None;
            return up;
        }

        let delay = if up { delays.up } else { delays.down };
        let deadline = *object.pending_until.get_or_insert(now + delay);
        if now.reached(deadline) {
            *object = ObjectState {
                up,
                pending_until: None,
            };
        }

        object.up
    }

    /// Forgets an object that no longer exists.
    pub fn remove(&mut self, key: &K) {
        self.objects.remove(key);
    }

    /// The earliest time at which a delay ends. The caller must then call [`Self::update`] again.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        self.objects
            .values()
            .filter_map(|object| object.pending_until)
            .reduce(LeaseInstant::earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn change_takes_effect_after_its_delay() {
        let seconds = Duration::from_secs;
        let delays = UpDownDelays {
            down: seconds(2),
            up: seconds(3),
        };
        let mut debounce = Debounce::new(&BTreeMap::from([("eth0", delays)]));
        let mut at = |second, name, up| {
            let debounced = debounce.update(LeaseInstant::default() + seconds(second), &name, up);
            (
                debounced,
                debounce
                    .next_deadline()
                    .map(|deadline| deadline.since(LeaseInstant::default()).as_secs()),
            )
        };
        assert_eq!(at(0, "eth0", true), (true, None), "first observation");
        assert_eq!(at(1, "eth0", false), (true, Some(3)));
        assert_eq!(
            at(2, "eth0", true),
            (true, None),
            "recovered within the delay"
        );
        assert_eq!(at(4, "eth0", false), (true, Some(6)));
        assert_eq!(
            at(5, "eth0", false),
            (true, Some(6)),
            "a repeated observation keeps the deadline"
        );
        assert_eq!(at(6, "eth0", false), (false, None));
        assert_eq!(at(7, "eth0", true), (false, Some(10)));
        assert_eq!(at(10, "eth0", true), (true, None));
        assert_eq!(at(11, "eth1", false), (false, None), "no delay configured");
        debounce.remove(&"eth0");
        assert!(
            !debounce.update(LeaseInstant::default() + seconds(12), &"eth0", false),
            "re-created without carrier"
        );
    }
}
