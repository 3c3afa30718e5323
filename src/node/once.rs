//! `notify.startup` and `notify.shutdown`: what is run once, before a director begins and after it has ended.

use super::restart;
use crate::config::Config;
use crate::config::LifecycleScript;
use crate::kernel::process;
use hamesh_fencing::record::RecordFile;

/// Whether a run begins anew: one that goes on with what another had is not to wait, for a lease does not.
pub(super) fn begins(config: &Config) -> bool {
    let record = config.admin.socket.parent().map(|directory| RecordFile::in_directory(directory).read());
    !restart::is_restarted_in_place() && !matches!(record, Some(Ok(Some(_))))
}

/// Runs it, if there is one. Whatever comes of it, the run goes on.
pub(super) async fn run(what: &str, once: Option<&LifecycleScript>) {
    let Some(LifecycleScript { command, timeout }) = once else { return };
    tracing::info!(what, command = command.argv.join(" "), "running");
    let failed = match process::status(&command.argv, command.user.as_deref(), *timeout).await {
        Ok(status) if status.success() => return,
        Ok(status) => status.to_string(),
        Err(why) => why.to_string(),
    };
    tracing::error!(what, "failed: {failed}");
}
