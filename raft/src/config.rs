//! The configuration of openraft.

use hamesh_state::Timing;
use hamesh_state::disk::HUNG_WRITE;
use openraft::{Config, ConfigError, SnapshotPolicy};
use std::time::Duration;

/// The number of entries between snapshots.
const SNAPSHOT_INTERVAL: u64 = 1000;
/// The number of entries kept from before a snapshot, for followers that lag slightly.
const RETAINED_ENTRIES: u64 = 500;
/// The time allowed for sending a snapshot.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed for a vote request. The voter may have to finish another write before it
/// flushes its vote.
const VOTE_TIMEOUT: Duration = HUNG_WRITE.saturating_mul(2);

/// Derives openraft's configuration from `timing`, and validates it.
pub(crate) fn openraft_config(timing: &Timing) -> Result<Config, ConfigError> {
    let ms = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);

    Config {
        cluster_name: "hamesh".into(),
        heartbeat_interval: ms(timing.heartbeat),
        // The module `election` replaces openraft's timers, pre-vote and leader lease. The
        // election timeout then only limits vote requests. Its range must not be empty.
        enable_tick: false,
        enable_elect: false,
        election_timeout_min: ms(VOTE_TIMEOUT),
        election_timeout_max: ms(VOTE_TIMEOUT) + 1,
        install_snapshot_timeout: ms(SNAPSHOT_TIMEOUT),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_INTERVAL),
        max_in_snapshot_log_to_keep: RETAINED_ENTRIES,
        // A former leader would campaign at its start, even if its log is unusable.
        enable_leader_restore: Some(false),
        // Kept short: a failed RPC is cheap, but a late retry can cause an election.
        backoff: Some("20ms 20ms 20ms 40ms ..100ms".into()),
        ..Config::default()
    }
    .validate()
}
