//! The reasons for which the daemon ends without an error.

use hamesh_state::command::Leadership;
use hamesh_state::entry::Snapshot;

/// Why the daemon ends, and what follows it.
pub(super) enum Exit {
    /// SIGTERM or SIGINT has arrived. The node releases its VIPs.
    Stop,
    /// Both processes start again, with the binary and the configuration on disk. The VIPs stay up.
    RestartInPlace,
    /// Only the daemon starts again, with the running binary and configuration, so that a broken
    /// file on disk cannot prevent it. The next process resumes the leases.
    RestartDaemon,
    /// As `RestartDaemon`, but the log has become unusable, and so have its leases.
    AbandonLog,
    /// As `AbandonLog`, once this replacement for the unusable log is stored.
    ReplaceLog(Box<ReplacementLog>),
}

/// The log with which a demoted node returns to the cluster.
pub(super) struct ReplacementLog {
    pub snapshot: Snapshot,
    /// The leadership that has committed the demotion.
    pub leadership: Leadership,
}
