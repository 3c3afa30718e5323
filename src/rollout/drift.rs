//! Publishes the digests of a director's running settings, and detects edits that have not been reloaded.

use super::context::Rollout;
use super::store::read_cluster_file;
use crate::cluster::facts::publish_digests;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// This also gives an installation or an operator time to complete the file and the reload.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(rollout: &Rollout) {
    if !rollout.is_director(rollout.inputs.node) {
        return;
    }
    let mut configs = rollout.inputs.config.clone();
    loop {
        let config = configs.borrow_and_update().clone();
        rollout.inputs.status.send_modify(|status| status.is_edited = false);
        let (gossip, published) = (rollout.inputs.gossip.clone(), config.clone());
        spawn_blocking(move || publish_digests(&gossip, &published)).await.ok();
        let watch_file = async {
            loop {
                sleep(FILE_POLL_INTERVAL).await;
                let config = config.clone();
                let differs =
                    move || config.cluster_file.as_ref().is_some_and(|file| read_cluster_file(file).ok() != file.text);
                let is_edited = spawn_blocking(differs).await.unwrap_or(false);
                rollout.inputs.status.send_modify(|status| status.is_edited = is_edited);
            }
        };
        tokio::select! {
            () = watch_file => {}
            changed = configs.changed() => if changed.is_err() { return },
        }
    }
}
