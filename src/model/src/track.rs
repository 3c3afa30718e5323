//! The effect of tracking on a VRRP instance.

/// The combined effect of all objects that a VRRP instance tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrackEffect {
    /// The instance has this effective priority.
    Priority(u8),
    /// An estimate of the priority, while a weighted script, check or BFD session has no result
    /// yet. An instance that resumed its lease after a restart ignores it.
    Provisional(u8),
    /// The instance is in FAULT.
    Fault,
}
