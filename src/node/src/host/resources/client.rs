//! The daemon's requests about the resources of its own node.

use crate::host::privsep::{self, Reply, Request, ResourceRequest};
use hamesh_director::ResourceReport;
use hamesh_model::InstanceName;
use hamesh_model::resource_status::{Statuses, longest_stop};
use std::io;
use std::pin::pin;
use tokio::sync::watch;
use tokio::time::timeout;

/// Receives the statuses from the supervisor, and passes each change to `report` for the director.
pub async fn follow_resources(
    report: impl Fn(InstanceName, ResourceReport) + Send + 'static,
) -> io::Result<watch::Receiver<Statuses>> {
    let mut connection = privsep::connect().await?;
    let request = |updates| Request::Resources(ResourceRequest::Follow(updates));
    let updates = connection.subscribe(request).await?;

    let (sender, receiver) = watch::channel(Statuses::new());
    tokio::spawn(async move {
        while let Ok(statuses) = connection.receive_update(&updates).await {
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
        priority_limit: status.priority_limit,
        stopped_token: status.stopped_token,
        stop_limit: status.stop_limit,
    }
}

/// Stops all resources, before this node hands over its VIPs at a stop.
pub async fn stop_resources(statuses: &watch::Receiver<Statuses>) {
    request_stop(statuses, ResourceRequest::Stop, privsep::report_stopping).await;
}

/// Stops the resources that the files on disk have changed or removed, before a restart in place.
/// The next supervisor would not know their commands.
pub async fn stop_changed_resources(statuses: &watch::Receiver<Statuses>) {
    request_stop(statuses, ResourceRequest::StopChanged, || {}).await;
}

/// Sends `request`, and waits for the reply for as long as the resources may take to stop. Sends
/// nothing if there are no resources. Calls `on_extension` whenever a resource prolongs the wait.
async fn request_stop(
    statuses: &watch::Receiver<Statuses>,
    request: fn(Reply<()>) -> ResourceRequest,
    on_extension: fn(),
) {
    let limit = longest_stop(&statuses.borrow());
    if limit.is_zero() {
        return;
    }

    let mut reply = pin!(privsep::call(|reply| Request::Resources(request(reply))));
    loop {
        if let Ok(result) = timeout(limit, &mut reply).await {
            if let Err(error) = result {
                tracing::warn!(%error, "cannot stop the resources");
            }
            return;
        }

        let is_extended = statuses.borrow().values().any(|it| it.may_extend_stop);
        if !is_extended || !privsep::is_supervisor_responsive() {
            tracing::warn!(?limit, "continuing although resources are still stopping");
            return;
        }

        on_extension();
    }
}
