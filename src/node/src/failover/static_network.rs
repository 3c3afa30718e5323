//! Maintains the addresses, routes and rules of `[static]`, which do not depend on a lease.

use super::error::FailoverError;
use super::route_installer::{RejectedEntry, RouteInstaller};
use futures_util::FutureExt;
use hamesh_config::StaticConfig;
use hamesh_kernel::address::Addresses;
use hamesh_kernel::link::{self, LinkMonitor, Links};
use hamesh_kernel::routing::Routes;
use hamesh_model::address::Vip;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Netlink events within this time cause a single check.
const EVENT_BATCH_WINDOW: Duration = Duration::from_millis(100);
/// The time until a failed addition is repeated. The link monitor does not report every change that
/// could fix it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Restores static addresses and routes when they are deleted, or when their interface appears.
pub struct StaticNetwork {
    config: StaticConfig,
    /// Runs [`maintain`], unless `config` is empty. Dropping the set stops the task.
    task: JoinSet<()>,
    rejected_routing: watch::Sender<Vec<RejectedEntry>>,
}

impl StaticNetwork {
    /// Starts maintaining `config` on the current runtime. The routes and rules that the kernel keeps
    /// rejecting appear in `rejected_routing`.
    pub fn start(
        config: &StaticConfig,
        rejected_routing: watch::Sender<Vec<RejectedEntry>>,
    ) -> Self {
        let mut task = JoinSet::new();
        if !config.is_empty() {
            let maintain = maintain(config.clone(), rejected_routing.clone());
            task.spawn(async {
                if let Err(error) = maintain.await {
                    tracing::error!(%error, "cannot monitor the static addresses and routes");
                }
            });
        }

        Self {
            config: config.clone(),
            task,
            rejected_routing,
        }
    }

    /// Switches to `config`, and removes the entries that it no longer contains. Failures are
    /// logged.
    pub async fn update(&mut self, config: &StaticConfig) {
        if *config == self.config {
            return;
        }

        self.task.shutdown().await;
        if let Err(error) = remove_obsolete(&self.config, config).await {
            tracing::error!(%error, "cannot remove a static address or route");
        }

        self.rejected_routing.send_replace(Vec::new());
        *self = Self::start(config, self.rejected_routing.clone());
    }

    /// Removes all entries that hamesh has added.
    pub async fn remove(&mut self) {
        self.update(&StaticConfig::default()).await;
    }
}

/// Adds the entries that are missing. A [`StaticNetwork`] later retries and reports the failures.
pub(super) async fn add_missing(config: &StaticConfig, links: &Links, addresses: &Addresses) {
    add_missing_addresses(config, links, addresses).await;
    Routes::new(links.clone()).set(&config.routing).await.ok();
}

/// Adds the addresses that are missing, and returns all failures.
async fn add_missing_addresses(
    config: &StaticConfig,
    links: &Links,
    addresses: &Addresses,
) -> Vec<FailoverError> {
    let mut errors = Vec::new();
    for (name, vips) in &config.addresses {
        if let Err(error) = add_addresses(name, vips, links, addresses).await {
            errors.push(error);
        }
    }
    errors
}

async fn add_addresses(
    interface: &str,
    vips: &[Vip],
    links: &Links,
    addresses: &Addresses,
) -> Result<(), FailoverError> {
    let Some(link) = links.get(interface, &[]).await? else {
        let cause = io::Error::from_raw_os_error(libc::ENODEV);
        return Err(FailoverError::Io(
            format!("find interface {interface}"),
            cause,
        ));
    };
    Ok(addresses.add_static(&link.interface, vips).await?)
}

/// Adds the missing entries after each change of the interfaces, until the link monitor fails. An
/// error that persists is logged only once.
async fn maintain(
    config: StaticConfig,
    rejected_routing: watch::Sender<Vec<RejectedEntry>>,
) -> io::Result<()> {
    let mut monitor = LinkMonitor::start()?;
    let (links, addresses) = link::connect()?;
    let mut routes = RouteInstaller::new(links.clone(), rejected_routing);
    let mut logged = Vec::new();

    loop {
        let errors: Vec<_> = add_missing_addresses(&config, &links, &addresses)
            .await
            .iter()
            .map(ToString::to_string)
            .collect();
        for error in errors.iter().filter(|error| !logged.contains(*error)) {
            tracing::warn!(%error, "static address not added; retrying");
        }
        logged = errors;
        routes.add(&config.routing).await;

        let limit = if logged.is_empty() && !routes.has_rejections() {
            Duration::MAX
        } else {
            RETRY_INTERVAL
        };
        if let Ok(None) = timeout(limit, monitor.next()).await {
            return Err(ErrorKind::BrokenPipe.into());
        }

        sleep(EVENT_BATCH_WINDOW).await;
        // The next pass covers all queued changes, so discard them.
        while monitor.next().now_or_never().flatten().is_some() {}
    }
}

/// Removes the entries of `old` that are not in `new`. Attempts all, and returns the first failure.
async fn remove_obsolete(old: &StaticConfig, new: &StaticConfig) -> Result<(), FailoverError> {
    let (links, addresses) = link::connect().map_err(FailoverError::netlink)?;
    let mut result = Routes::new(links.clone())
        .remove(&old.routing.without(&new.routing))
        .await;

    for (name, vips) in &old.addresses {
        let mut obsolete = vips.clone();
        if let Some(kept) = new.addresses.get(name) {
            obsolete.retain(|vip| !kept.contains(vip));
        }

        let removed = match links.get(name, &[]).await {
            Ok(Some(link)) => addresses.remove_static(&link.interface, &obsolete).await,
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        result = result.and(removed);
    }
    Ok(result?)
}
