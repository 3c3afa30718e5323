//! The daemon's side of resources.

use super::status::Statuses;
use crate::host::privsep::{self, Request};
use hamesh_config::{Config, InstanceConfig};
use hamesh_director::ResourceReport;
use hamesh_model::InstanceName;
use std::io;
use tokio::sync::watch;
use tokio::time::timeout;

/// Receives the statuses from the supervisor, and passes each change to `report` for the director.
pub async fn follow_resources(
    report: impl Fn(InstanceName, ResourceReport) + Send + 'static,
) -> io::Result<watch::Receiver<Statuses>> {
    let mut connection = privsep::connect().await?;
    connection.send(&Request::Resources).await?;

    let (sender, receiver) = watch::channel(Statuses::new());
    tokio::spawn(async move {
        while let Ok(statuses) = connection.receive::<Statuses>().await {
            let previous = sender.send_replace(statuses.clone());
            for instance in previous.keys().chain(statuses.keys()) {
                let current = summarize(&statuses, instance);
                if current != summarize(&previous, instance) {
                    report(instance.clone(), current);
                }
            }
        }
    });

    Ok(receiver)
}

fn summarize(statuses: &Statuses, instance: &str) -> ResourceReport {
    let Some(status) = statuses.get(instance) else {
        return ResourceReport::default();
    };

    ResourceReport {
        has_failed: status.yields_for.is_some(),
        stopped_token: status.stopped_token,
    }
}

/// Stops all resources, before this node hands over its VIPs at a stop.
pub async fn stop_resources(config: &Config) {
    request_stop(config, &Request::StopResources).await;
}

/// Stops the resources that the files on disk have changed or removed, before a restart in place.
/// The next supervisor would not know their commands.
pub async fn stop_changed_resources(config: &Config) {
    request_stop(config, &Request::StopChangedResources).await;
}

/// Sends `request`, and waits for the reply for as long as the resources of `config` may take to
/// stop. Sends nothing if there are no resources.
async fn request_stop(config: &Config, request: &Request) {
    let instances = config.instances.values();
    let limit = instances.map(InstanceConfig::resource_stop_limit).max();
    let Some(limit) = limit.filter(|limit| !limit.is_zero()) else {
        return;
    };

    if timeout(limit, privsep::call::<()>(request)).await.is_err() {
        tracing::warn!(?limit, "continuing although resources are still stopping");
    }
}
