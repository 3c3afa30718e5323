//! Turns netlink notifications into debounced interface states, for the director and the trackers.

use crate::checks::track::debounce::Debounce;
use futures_util::FutureExt;
use hamesh_director::LinkWatchSet;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::link::{LinkChange, LinkMonitor, Links};
use hamesh_model::link::Link;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Notifications within this time cause a single lookup.
const EVENT_BATCH_WINDOW: Duration = Duration::from_millis(5);
/// The time until a failed lookup is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Calls `report` for each watched interface that may have changed, with `None` if it does not
/// exist.
///
/// An interface that is deleted and created again is always reported as missing first, even if its
/// index is the same.
pub(super) async fn run(
    mut monitor: LinkMonitor,
    links: Links,
    mut watched: watch::Receiver<LinkWatchSet>,
    report: impl Fn(String, Option<Link>),
) {
    let mut tracker = LinkTracker {
        links,
        debounce: Debounce::default(),
        indices: BTreeMap::new(),
        report,
    };
    let mut affected = Affected::All;

    loop {
        let set = watched.borrow().clone();
        let lookup = tracker.look_up(set, affected).await;

        let timeout = tracker.timeout(&lookup);
        let wakeup = tokio::select! {
            biased;
            changed = watched.changed() => changed.map_or(Wakeup::Closed, |()| Wakeup::Refresh),
            () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => Wakeup::Refresh,
            change = monitor.next() => change.map_or(Wakeup::Unsubscribed, Wakeup::Notification),
        };

        let mut changes = Vec::new();
        let mut needs_all = lookup.is_err();
        match wakeup {
            Wakeup::Notification(change) => changes.push(change),
            Wakeup::Refresh => needs_all = true,
            Wakeup::Unsubscribed => {
                sleep(RETRY_INTERVAL).await;
                needs_all = true;
            }
            Wakeup::Closed => {
                tracing::debug!("link monitor stopped");
                return;
            }
        }

        sleep(EVENT_BATCH_WINDOW).await;
        while let Some(change) = monitor.next().now_or_never().flatten() {
            changes.push(change);
        }

        tracker.report_removals(&changes);
        affected = if needs_all {
            Affected::All
        } else {
            tracker.affected_by(&changes)
        };
    }
}

/// The reason for which [`run`] stops waiting.
enum Wakeup {
    Notification(LinkChange),
    /// The watch set has changed, or a debounce delay or the retry interval has ended.
    Refresh,
    /// The netlink subscription has failed. Polling replaces it until it is renewed.
    Unsubscribed,
    /// The channel of the watch set has closed.
    Closed,
}

/// The interfaces to look up.
enum Affected {
    All,
    Only(BTreeSet<String>),
}

/// At least one interface could not be looked up. The cause has been logged.
struct LookupFailed;

/// Looks up interfaces, and passes their debounced states to `report`.
struct LinkTracker<F> {
    links: Links,
    debounce: Debounce<String>,
    /// The last reported index of each interface, or `None` if it was reported as missing.
    indices: BTreeMap<String, Option<u32>>,
    report: F,
}

impl<F: Fn(String, Option<Link>)> LinkTracker<F> {
    /// Reports the `affected` interfaces of `set`, and continues after a failure.
    async fn look_up(&mut self, set: LinkWatchSet, affected: Affected) -> Result<(), LookupFailed> {
        self.debounce =
            Debounce::new(&set.delays).with_state_of(std::mem::take(&mut self.debounce));
        self.indices.retain(|name, _| set.names.contains(name));

        let vips: Vec<_> = set.vips.into_iter().collect();
        let names = match affected {
            Affected::All => set.names,
            Affected::Only(names) => names,
        };

        let mut result = Ok(());
        for name in names {
            match self.links.get(&name, &vips).await {
                Ok(Some(link)) => self.report_present(name, link),
                Ok(None) => self.report_missing(name),
                Err(error) => {
                    tracing::warn!(%error, "interface lookup failed; retrying");
                    result = Err(LookupFailed);
                }
            }
        }
        result
    }

    fn report_present(&mut self, name: String, link: Link) {
        self.indices
            .insert(name.clone(), Some(link.interface.index));
        let up = self.debounce.update(lease_now(), &name, link.up);
        (self.report)(name, Some(Link { up, ..link }));
    }

    fn report_missing(&mut self, name: String) {
        let was_missing = self.indices.get(&name).is_some_and(Option::is_none);
        if !was_missing {
            tracing::warn!(interface = name, "interface does not exist");
        }

        self.indices.insert(name.clone(), None);
        self.debounce.remove(&name);
        (self.report)(name, None);
    }

    /// Reports the interfaces that `changes` delete as missing, and forgets their state.
    fn report_removals(&mut self, changes: &[LinkChange]) {
        let was_removed = |index| changes.contains(&LinkChange::Removed(index));
        let removed = self
            .indices
            .extract_if(.., |_, index| index.is_some_and(was_removed));

        for (name, _) in removed {
            self.debounce.remove(&name);
            (self.report)(name, None);
        }
    }

    /// The time until all interfaces are looked up again, even without a notification.
    fn timeout(&self, last_lookup: &Result<(), LookupFailed>) -> Option<Duration> {
        let debounce = self
            .debounce
            .next_deadline()
            .map(|deadline| lease_now().until(deadline));
        let retry = last_lookup.is_err().then_some(RETRY_INTERVAL);
        debounce.into_iter().chain(retry).min()
    }

    /// The interfaces that must be looked up after `changes`.
    ///
    /// An address change on a known interface affects only that one. Any other change
    /// may affect all.
    fn affected_by(&self, changes: &[LinkChange]) -> Affected {
        let mut names = BTreeSet::new();
        for change in changes {
            let LinkChange::Address(changed) = *change else {
                return Affected::All;
            };
            let known = self
                .indices
                .iter()
                .find(|(_, index)| **index == Some(changed));
            let Some((name, _)) = known else {
                return Affected::All;
            };
            names.insert(name.clone());
        }
        Affected::Only(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_kernel::link;
    use hamesh_model::address::Vip;
    use hamesh_testing::veth::{LONG_LIFETIME, ip, with_veth_pair};
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    fn watch_interface(name: &str, links: Links) -> mpsc::UnboundedReceiver<Option<Link>> {
        let watched = watch::Sender::new(LinkWatchSet {
            names: [name.to_owned()].into(),
            ..LinkWatchSet::default()
        });
        let (monitor, (sender, reports)) =
            (LinkMonitor::start().unwrap(), mpsc::unbounded_channel());
        tokio::spawn(async move {
            run(monitor, links, watched.subscribe(), move |_, link| {
                drop(sender.send(link));
            })
            .await;
        });
        reports
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn deleted_address_is_reported_but_a_refresh_is_not() {
        with_veth_pair(async |_| {
            // The end of duplicate address detection would be another event.
            std::fs::write("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", "1").unwrap();
            let (links, addresses) = link::connect().unwrap();
            let eth0 = links.get("eth0", &[]).await.unwrap().unwrap().interface;
            let vips = [Vip::new([10, 9, 1, 1].into(), 32)];
            addresses.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();
            let mut reports = watch_interface("eth0", links);
            reports.recv().await.expect("the initial state");
            addresses.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();
            assert!(
                timeout(EVENT_BATCH_WINDOW * 20, reports.recv())
                    .await
                    .is_err()
            );
            ip("addr del 10.9.1.1/32 dev eth0");
            assert_eq!(reports.recv().await.unwrap().unwrap().interface, eth0);
        });
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn lookup_replaces_a_failed_connection() {
        // The connection ends with its runtime.
        let closed = tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(async { link::connect().unwrap().0 });
        with_veth_pair(async |_| {
            let mut reports = watch_interface("eth0", closed);
            assert!(reports.recv().await.unwrap().is_some());
        });
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn recreated_or_renamed_interface_is_reported_as_missing() {
        with_veth_pair(async |_| {
            let create = "link add veth0 index 77 type veth peer name veth1";
            ip(create);
            let mut reports = watch_interface("veth0", link::connect().unwrap().0);
            assert_eq!(reports.recv().await.unwrap().unwrap().interface.index, 77);
            // The monitor shares this thread, so it cannot look up the interface between the two
            // commands.
            ip("link del veth0");
            ip(create);
            while reports.recv().await.unwrap().is_some() {}
            while reports.recv().await.unwrap().is_none() {}
            ip("link set veth0 name veth9");
            while reports.recv().await.unwrap().is_some() {}
        });
    }
}
