//! Adds routes and rules, and publishes those that the kernel keeps rejecting.
//!
//! A rejection causes no FAULT. The other directors would probably reject the entry too, and leave
//! the VIP unserved.

use hamesh_config::{Disk, FileSource, find_interface};
use hamesh_kernel::link::Links;
use hamesh_kernel::routing::Routes;
use hamesh_model::route::{Route, Routing};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A shorter rejection is normal, for example while the address that a route needs is tentative.
const TOLERATED_REJECTION: Duration = Duration::from_secs(1);

/// A route or a rule that the kernel keeps rejecting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedEntry {
    /// Has exactly one route or rule.
    pub entry: Routing,
    /// Names the entry and the cause.
    pub error: String,
}

struct Rejection {
    rejected: RejectedEntry,
    since: Instant,
    is_reported: bool,
}

/// Remembers the entries that it has failed to add, until they are added or forgotten.
pub(super) struct RouteInstaller {
    links: Links,
    rejections: Vec<Rejection>,
    reported: watch::Sender<Vec<RejectedEntry>>,
}

impl RouteInstaller {
    pub(super) fn new(links: Links, reported: watch::Sender<Vec<RejectedEntry>>) -> Self {
        Self {
            links,
            rejections: Vec::new(),
            reported,
        }
    }

    pub(super) fn has_rejections(&self) -> bool {
        !self.rejections.is_empty()
    }

    /// Adds the missing entries of `routing`.
    pub(super) async fn add(&mut self, routing: &Routing) {
        for entry in routing.split() {
            self.add_entry(entry).await;
        }
        self.publish();
    }

    /// Tries to add the rejected entries again.
    pub(super) async fn retry(&mut self) {
        let rejections = self.rejections.iter();
        let entries: Vec<_> = rejections.map(|it| it.rejected.entry.clone()).collect();
        for entry in entries {
            self.add_entry(entry).await;
        }
        self.publish();
    }

    /// Stops retrying and reporting the entries of `routing`.
    pub(super) fn forget(&mut self, routing: &Routing) {
        self.rejections
            .retain(|it| !routing.includes(&it.rejected.entry));
        self.publish();
    }

    async fn add_entry(&mut self, entry: Routing) {
        let result = Routes::new(self.links.clone()).set(&entry).await;
        let known = self
            .rejections
            .iter()
            .position(|it| it.rejected.entry == entry);

        match (result, known) {
            (Ok(()), None) => {}
            (Ok(()), Some(index)) => drop(self.rejections.remove(index)),
            (Err(error), None) => {
                tracing::error!(%error, "route or rule not added; retrying");
                let error = error.to_string();
                self.rejections.push(Rejection {
                    rejected: RejectedEntry { entry, error },
                    since: Instant::now(),
                    is_reported: false,
                });
            }
            (Err(error), Some(index)) => {
                let is_expected = match entry.routes.first() {
                    Some(route) => route.untracked && self.has_link_down(route).await,
                    None => false,
                };

                let rejection = &mut self.rejections[index];
                rejection.rejected.error = error.to_string();
                rejection.is_reported =
                    !is_expected && rejection.since.elapsed() >= TOLERATED_REJECTION;
            }
        }
    }

    /// Whether an interface that `route` names, or reaches a gateway through, is down or missing.
    async fn has_link_down(&self, route: &Route) -> bool {
        let addresses = Disk.interface_addresses();
        let hops = route.hops.iter().map(|hop| (&hop.device, hop.via));

        for (device, gateway) in hops.chain([(&route.device, route.via)]) {
            let by_gateway = || find_interface(&addresses, gateway.as_slice());
            if let Some(name) = device.as_deref().or_else(by_gateway)
                && let Ok(link) = self.links.get(name, &[]).await
                && link.is_none_or(|link| !link.up)
            {
                return true;
            }
        }
        false
    }

    fn publish(&self) {
        let reported = self.rejections.iter().filter(|it| it.is_reported);
        self.reported
            .send_replace(reported.map(|it| it.rejected.clone()).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_kernel::link;
    use hamesh_model::route::MAIN_TABLE;
    use hamesh_testing::veth::{ip, with_veth_pair};

    fn route_via(gateway: &str, device: Option<&str>, untracked: bool) -> Routing {
        let route = Route {
            to: "10.40.0.0/16".parse().unwrap(),
            via: Some(gateway.parse().unwrap()),
            device: device.map(str::to_owned),
            table: MAIN_TABLE,
            untracked,
            ..Route::default()
        };
        Routing {
            routes: vec![route],
            rules: Vec::new(),
        }
    }

    /// Returns an installer that has been failing to add `routing` for some time.
    async fn keep_adding(routing: &Routing) -> RouteInstaller {
        let (links, _) = link::connect().unwrap();
        let mut installer = RouteInstaller::new(links, watch::Sender::default());
        installer.add(routing).await;
        assert_eq!(count_reported(&installer), 0);

        installer.rejections[0].since -= TOLERATED_REJECTION;
        installer.retry().await;
        installer
    }

    fn count_reported(installer: &RouteInstaller) -> usize {
        installer.reported.borrow().len()
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn rejected_route_is_reported_until_it_is_added_or_forgotten() {
        with_veth_pair(async |_| {
            let routing = route_via("10.78.0.1", None, false);

            let mut released = keep_adding(&routing).await;
            assert_eq!(count_reported(&released), 1);
            released.forget(&routing);
            assert_eq!(count_reported(&released), 0);

            let mut repaired = keep_adding(&routing).await;
            ip("addr add 10.78.0.2/24 dev eth0");
            repaired.retry().await;
            assert_eq!(count_reported(&repaired), 0);
            assert!(!repaired.has_rejections());
        });
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn untracked_route_is_reported_only_if_its_link_is_up() {
        with_veth_pair(async |_| {
            ip("link add spare0 type veth peer name spare1");
            ip("addr add 10.78.0.2/24 dev spare0");

            for (gateway, device, expected) in [
                ("10.78.0.1", Some("spare0"), 0),
                ("10.78.0.1", None, 0),
                ("10.78.0.1", Some("missing0"), 0),
                ("10.79.0.1", Some("eth0"), 1),
                ("10.79.0.1", None, 1),
            ] {
                let installer = keep_adding(&route_via(gateway, device, true)).await;
                assert_eq!(count_reported(&installer), expected, "{gateway} {device:?}");
            }
        });
    }
}
