//! Observes keepalived's advertisements in guard mode.
//!
//! An advertisement shows that keepalived is running, is MASTER, and with which priority. A
//! configured address does not, because it outlives a killed keepalived. A packet socket would miss
//! the advertisements that a closed gate drops, so a rule records them in a dynamic set first.

use super::sets::{IFNAMSIZ, device_name};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::advertisement::ObservedAdvertisement;
use hamesh_state::command::Family;
use netlink_packet_netfilter::nftables::{DataAttribute, SetElementAttribute};
use std::collections::BTreeMap;
use std::time::Duration;

/// The timeout of the set elements. An advertisement's age follows from the remaining time.
pub(super) const RETENTION: Duration = Duration::from_secs(600);

/// A copy of the kernel's sets, so that a flush of the ruleset does not make keepalived appear
/// silent.
#[derive(Default)]
pub(super) struct AdvertisementLog {
    /// When the kernel's element for each advertisement times out. The `age` of a key is always
    /// zero, so that a repeated advertisement has the same key.
    expiry_times: BTreeMap<ObservedAdvertisement, LeaseInstant>,
}

impl AdvertisementLog {
    /// Merges the `elements` of the kernel's set for `family`, and drops the expired entries.
    pub(super) fn update(
        &mut self,
        now: LeaseInstant,
        family: Family,
        elements: &[Vec<SetElementAttribute>],
    ) {
        for element in elements {
            if let Some((advertisement, remaining)) = parse_element(family, element) {
                self.expiry_times.insert(advertisement, now + remaining);
            }
        }

        self.expiry_times.retain(|_, expiry| !now.reached(*expiry));
    }

    /// The recorded advertisements, each with its age at `now`.
    pub(super) fn list(&self, now: LeaseInstant) -> Vec<ObservedAdvertisement> {
        self.expiry_times
            .iter()
            .map(|(key, expiry)| ObservedAdvertisement {
                age: RETENTION.saturating_sub(now.until(*expiry)),
                ..key.clone()
            })
            .collect()
    }
}

/// Returns the element's key and its remaining lifetime.
fn parse_element(
    family: Family,
    element: &[SetElementAttribute],
) -> Option<(ObservedAdvertisement, Duration)> {
    let mut key = None;
    let mut remaining = None;
    for attribute in element {
        if let SetElementAttribute::Key(DataAttribute::Value(bytes)) = attribute {
            key = Some(bytes);
        } else if let SetElementAttribute::Expiration(millis) = attribute {
            remaining = Some(Duration::from_millis(*millis).min(RETENTION));
        }
    }

    // The key is the device name, followed by the VRID and the priority.
    let (name, &[vrid, priority, ..]) = key?.split_at_checked(IFNAMSIZ)? else {
        return None;
    };
    let advertisement = ObservedAdvertisement {
        device: device_name(name)?,
        family,
        vrid,
        priority,
        age: Duration::ZERO,
    };

    Some((advertisement, remaining?))
}
