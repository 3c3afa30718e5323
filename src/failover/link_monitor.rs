//! Turns netlink notifications into debounced interface states, for the director and the trackers.

use crate::director::LinkWatchSet;
use crate::kernel::link::{LinkChange, LinkMonitor, Links};
use crate::model::link::Link;
use crate::track::debounce::Debounce;
use futures_util::FutureExt;
use hamesh_fencing::clock::LeaseInstant;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Notifications within this time cause a single lookup.
const EVENT_BATCH_WINDOW: Duration = Duration::from_millis(5);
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
    let mut debounce = Debounce::default();
    // The last reported index of each interface, or `None` if it was reported as missing.
    let mut indices: BTreeMap<String, Option<u32>> = BTreeMap::new();
    // The interfaces to look up, or `None` for all.
    let mut affected: Option<BTreeSet<String>> = None;
    loop {
        let LinkWatchSet {
            names,
            vips,
            delays,
        } = watched.borrow().clone();
        let (vips, mut failed) = (Vec::from_iter(vips), false);
        debounce = Debounce::new(&delays).with_state_of(debounce);
        indices.retain(|name, _| names.contains(name));
        for name in affected.unwrap_or(names) {
            match links.get(&name, &vips).await {
                Ok(Some(link)) => {
                    indices.insert(name.clone(), Some(link.interface.index));
                    let up = debounce.update(LeaseInstant::now(), &name, link.up);
                    report(name, Some(Link { up, ..link }));
                }
                Ok(None) => {
                    if indices.insert(name.clone(), None) != Some(None) {
                        tracing::warn!(interface = name, "interface does not exist");
                    }
                    debounce.remove(&name);
                    report(name, None);
                }
                Err(error) => {
                    tracing::warn!(%error, "interface lookup failed; retrying");
                    failed = true;
                }
            }
        }
        let debounce_ends = debounce
            .next_deadline()
            .map(|deadline| LeaseInstant::now().until(deadline));
        let timeout = debounce_ends
            .into_iter()
            .chain(failed.then_some(RETRY_INTERVAL))
            .min();
        let first = tokio::select! {
            biased;
            changed = watched.changed() => changed.ok().map(|()| LinkChange::Overrun),
            () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => Some(LinkChange::Overrun),
            change = monitor.next() => change,
        };
        let Some(first) = first else {
            return tracing::debug!("link monitor stopped");
        };
        sleep(EVENT_BATCH_WINDOW).await;
        let changes: Vec<_> =
            std::iter::successors(Some(first), |_| monitor.next().now_or_never()?).collect();
        let was_removed = |index| changes.contains(&LinkChange::Removed(index));
        for (name, _) in indices.extract_if(.., |_, index| index.is_some_and(was_removed)) {
            debounce.remove(&name);
            report(name, None);
        }
        // Only an address change on a known interface is certain not to affect the others.
        let interface_of = |change: &LinkChange| {
            indices
                .iter()
                .find(|(_, index)| index.map(LinkChange::Address) == Some(*change))
                .map(|(name, _)| name.clone())
        };
        affected = if failed {
            None
        } else {
            changes.iter().map(interface_of).collect()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::link;
    use crate::kernel::tests::{LONG_LIFETIME, ip, with_veth_pair};
    use crate::model::address::Vip;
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
                drop(sender.send(link))
            })
            .await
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
    fn failed_lookup_is_not_reported_as_a_missing_interface() {
        // The connection ends with its runtime.
        let closed = tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(async { link::connect().unwrap().0 });
        with_veth_pair(async |_| {
            let mut reports = watch_interface("eth0", closed);
            ip("link set eth0 mtu 1400");
            let report = timeout(RETRY_INTERVAL * 3, reports.recv()).await;
            assert!(report.is_err(), "{report:?}");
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
