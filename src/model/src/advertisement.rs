//! The advertisements of a local keepalived, which the gate observes in guard mode.

use hamesh_state::command::Family;
use std::time::Duration;

/// The latest advertisement with one combination of device, family, VRID and priority.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedAdvertisement {
    /// The outgoing interface.
    pub device: String,
    /// The address family.
    pub family: Family,
    /// The virtual router id.
    pub vrid: u8,
    /// The advertised priority. Zero means that the router is leaving the MASTER state.
    pub priority: u8,
    /// The time since it was sent.
    pub age: Duration,
}
