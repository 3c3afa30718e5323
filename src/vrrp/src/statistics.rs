//! The counters of `vrrpRouterStatsTable` (RFC 2787), with the names that keepalived gives them.

use super::advert::Discard;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The highest Auth Type that RFC 2338 section 5.3.6 defines.
const MAX_AUTH_TYPE: u8 = 2;

/// A counter of one virtual router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Counter {
    /// Advertisements that have passed all validation except that of their addresses.
    AdvertRcvd,
    /// Advertisements sent, including those with priority 0.
    AdvertSent,
    /// Transitions to MASTER.
    BecomeMaster,
    /// Transitions from MASTER.
    ReleaseMaster,
    /// Packets with the wrong length.
    PacketLenErr,
    /// Advertisements with the wrong interval.
    AdvertIntervalErr,
    /// Packets with the wrong TTL or hop limit.
    IpTtlErr,
    /// Packets that are not advertisements.
    InvalidTypeRcvd,
    /// Advertisements whose addresses differ from the configured ones.
    AddrListErr,
    /// Packets with an undefined authentication type.
    InvalidAuthtype,
    /// Packets with another authentication type than the configured one.
    AuthtypeMismatch,
    /// Packets that have failed the authentication.
    AuthFailure,
    /// Advertisements received with priority 0.
    PriZeroRcvd,
    /// Advertisements sent with priority 0.
    PriZeroSent,
}

impl Counter {
    /// All counters, in the order of their declaration.
    const ALL: [Self; 14] = [
        Self::AdvertRcvd,
        Self::AdvertSent,
        Self::BecomeMaster,
        Self::ReleaseMaster,
        Self::PacketLenErr,
        Self::AdvertIntervalErr,
        Self::IpTtlErr,
        Self::InvalidTypeRcvd,
        Self::AddrListErr,
        Self::InvalidAuthtype,
        Self::AuthtypeMismatch,
        Self::AuthFailure,
        Self::PriZeroRcvd,
        Self::PriZeroSent,
    ];
}

/// The values of the counters. They are serialised as a map, which omits those that are 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<Counter, u64>", into = "BTreeMap<Counter, u64>")]
pub struct Statistics([u64; Counter::ALL.len()]);

impl Statistics {
    /// The value of `counter`.
    pub fn get(&self, counter: Counter) -> u64 {
        self.0[counter as usize]
    }

    /// Adds one to `counter`.
    pub fn count(&mut self, counter: Counter) {
        self.0[counter as usize] += 1;
    }

    /// Counts a discarded packet, if the table has a counter for `reason`.
    pub fn count_discard(&mut self, reason: Discard) {
        let counter = match reason {
            Discard::Short(_) | Discard::Length { .. } => Counter::PacketLenErr,
            Discard::Interval(_) => Counter::AdvertIntervalErr,
            Discard::Ttl(_) => Counter::IpTtlErr,
            Discard::Type(_) => Counter::InvalidTypeRcvd,
            Discard::Empty => Counter::AddrListErr,
            Discard::DisjointAddresses => {
                self.count(Counter::AdvertRcvd);
                Counter::AddrListErr
            }
            Discard::AuthType(kind) if kind > MAX_AUTH_TYPE => Counter::InvalidAuthtype,
            Discard::AuthType(_) | Discard::Unsigned => Counter::AuthtypeMismatch,
            Discard::Password
            | Discard::AuthHeader
            | Discard::Digest
            | Discard::Replay(_)
            | Discard::Key(_)
            | Discard::Clock(_) => Counter::AuthFailure,
            Discard::Destination
            | Discard::Source
            | Discard::Version(_)
            | Discard::Vrid(_)
            | Discard::Checksum => return,
        };
        self.count(counter);
    }

    /// Returns the increase of each counter since `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self(Counter::ALL.map(|counter| self.get(counter).saturating_sub(earlier.get(counter))))
    }
}

impl From<BTreeMap<Counter, u64>> for Statistics {
    fn from(values: BTreeMap<Counter, u64>) -> Self {
        Self(Counter::ALL.map(|counter| values.get(&counter).copied().unwrap_or(0)))
    }
}

impl From<Statistics> for BTreeMap<Counter, u64> {
    fn from(statistics: Statistics) -> Self {
        let values = Counter::ALL.into_iter().zip(statistics.0);
        values.filter(|(_, value)| *value > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_counter_is_serialised_under_its_own_name() {
        for counter in Counter::ALL {
            let mut statistics = Statistics::default();
            statistics.count(counter);

            let values = BTreeMap::from(statistics.clone());
            assert_eq!(values, BTreeMap::from([(counter, 1)]));
            assert_eq!(Statistics::from(values), statistics);
        }
    }
}
