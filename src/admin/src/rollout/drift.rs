//! Publishes the digests of a director's running settings, and detects edits that have not been
//! reloaded.

use super::context::Rollout;
use hamesh_kernel::main_thread;
use hamesh_kernel::timer::Timer;
use hamesh_node::cluster::settings::publish_digests;
use hamesh_node::host::privsep::{self, Request};
use std::time::Duration;

/// How often the configuration files are compared with the running configuration. The first wait
/// gives the installer or an operator time to finish writing and reloading.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Publishes the digests after each reload, and polls the files in between. Returns on a witness.
pub async fn run(rollout: &Rollout) {
    if !rollout.is_director(rollout.inputs.cluster.node) {
        return;
    }

    let mut configs = rollout.inputs.config.clone();
    loop {
        let config = configs.borrow_and_update().clone();
        rollout
            .inputs
            .status
            .send_modify(|status| status.edited_file = None);

        let gossip = rollout.inputs.cluster.gossip.clone();
        main_thread::run(move || publish_digests(&gossip, &config))
            .await
            .ok();

        tokio::select! {
            () = watch_files(rollout) => {}
            changed = configs.changed() => if changed.is_err() { return },
        }
    }
}

/// Keeps the status up to date with any configuration file whose last change is not in effect.
async fn watch_files(rollout: &Rollout) {
    let mut timer = Timer::default();
    let mut rejected = rollout.inputs.reload_rejected.clone();
    loop {
        // The advice after a rejected reload depends on the edit.
        tokio::select! {
            () = timer.sleep(FILE_POLL_INTERVAL) => {}
            Ok(()) = rejected.changed() => if !*rejected.borrow() { continue },
        }

        let edited = privsep::call(Request::FindEditedFile)
            .await
            .unwrap_or_default();
        rollout
            .inputs
            .status
            .send_modify(|status| status.edited_file = edited);
    }
}
