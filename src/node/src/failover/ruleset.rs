//! Obtains exclusive access to the gate's tables.

use hamesh_gate::{Gate, GateError, LockedRuleset, OwnerSocket};
use std::time::Duration;

/// How many times to retry. A child of a killed daemon still holds the lock between its fork and
/// its exec, and systemd closes its copy of the socket just after the unit has stopped.
const LOCK_RETRIES: u32 = 20;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// Acquires the gate's lock, and retries briefly while another process holds it or the tables.
pub(super) async fn lock_ruleset(owner: Option<&OwnerSocket>) -> Result<LockedRuleset, GateError> {
    for _ in 0..LOCK_RETRIES {
        match try_lock_ruleset(owner) {
            Err(GateError::Locked | GateError::Owned(_)) => {
                tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
    try_lock_ruleset(owner)
}

/// Acquires the gate's lock. Without `owner`, the tables are accessed through a new socket.
pub(super) fn try_lock_ruleset(owner: Option<&OwnerSocket>) -> Result<LockedRuleset, GateError> {
    match owner {
        Some(owner) => Gate::acquire_with(owner),
        None => Gate::acquire(),
    }
}
