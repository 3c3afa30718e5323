//! The wall clock, for invitations and new epochs.

use hamesh_state::command::WallTime;
use std::time::UNIX_EPOCH;

/// Returns the time since the Unix epoch, or zero if the clock is set before 1970.
pub fn wall_now() -> WallTime {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
