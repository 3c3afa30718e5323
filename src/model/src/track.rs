//! The effects of tracking and of health checks on a VRRP instance.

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

/// The state of a director's network path to the real servers of a VRRP instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathState {
    /// No fault is confirmed.
    #[default]
    Normal,
    /// The director cannot serve a service whose servers pass on another one, but keeps its priority.
    Degraded,
    /// The director cannot reach its servers, and leaves the instance to the others.
    Yielding,
}
