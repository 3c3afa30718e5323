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

/// The values of the counters. One that is absent is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statistics(BTreeMap<Counter, u64>);

impl Statistics {
    /// The value of `counter`.
    pub fn get(&self, counter: Counter) -> u64 {
        self.0.get(&counter).copied().unwrap_or(0)
    }

    /// Adds one to `counter`.
    pub fn count(&mut self, counter: Counter) {
        *self.0.entry(counter).or_default() += 1;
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
        let mut increase = self.clone();
        for (counter, value) in &mut increase.0 {
            *value = value.saturating_sub(earlier.get(*counter));
        }
        increase
    }
}
