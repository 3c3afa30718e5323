//! Tests against the running kernel, each in its own network namespaces.

use super::*;
use crate::kernel::tests::{LONG_LIFETIME, ip, with_veth_pair};
use crate::testing::wait_until;
use std::thread;

const S: Duration = Duration::from_secs(1);

fn vips(count: u32) -> Vec<Vip> {
    let address = |number: u32| IpAddr::from((0x0a09_0100 + number).to_be_bytes());
    (0..count).map(|number| Vip::new(address(number), 32)).collect()
}

async fn eth0() -> (Interfaces, Interface, Addresses, mpsc::Receiver<Occurred>) {
    let (tell, told) = mpsc::channel(8);
    let interfaces = Interfaces::start(sight("eth0"), tell).await.unwrap();
    let (links, addresses) = link::connect().unwrap();
    (interfaces, links.get("eth0", &[]).await.unwrap().unwrap().interface, addresses, told)
}

async fn present(addresses: &Addresses, interface: &Interface) -> Vec<Vip> {
    addresses.list(interface).await.unwrap().into_iter().map(|present| present.vip).collect()
}

#[test]
#[ignore = "needs network namespaces"]
fn externally_removed_address_is_reported_and_restored() {
    with_veth_pair(async |_| {
        // The end of duplicate address detection would be another event.
        std::fs::write("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", "1").unwrap();
        let (links, addresses) = link::connect().unwrap();
        let vips = vips(3);
        addresses.set(&links.get("eth0", &[]).await.unwrap().unwrap().interface, &vips, LONG_LIFETIME).await.unwrap();
        let (interfaces, eth0, addresses, mut told) = eth0().await;
        interfaces.live_until(LeaseInstant::now() + LONG_LIFETIME);
        told.recv().await.expect("the initial state");
        // A refresh causes no event.
        assert!(interfaces.refresh(vec![(eth0.clone(), vips.clone())], LONG_LIFETIME));
        assert!(tokio::time::timeout(S / 10, told.recv()).await.is_err());

        ip("addr del 10.9.1.1/32 dev eth0");
        assert!(matches!(told.recv().await, Some(Occurred::Link(link)) if link.interface == eth0));
        interfaces.restore(&eth0, &vips, LONG_LIFETIME);
        wait_until("the address is restored", async || present(&addresses, &eth0).await.contains(&vips[1])).await;
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn what_comes_too_late_is_not_done_and_a_removal_is_the_last() {
    with_veth_pair(async |_| {
        let (interfaces, eth0, addresses, _told) = eth0().await;
        let vips = vips(200);
        assert!(interfaces.refresh(vec![(eth0.clone(), vips[..1].to_vec())], LONG_LIFETIME));
        interfaces.restore(&eth0, &vips[..1], LONG_LIFETIME);
        interfaces.clear(&eth0, &[]).await.unwrap().unwrap();
        assert!(!present(&addresses, &eth0).await.contains(&vips[0]), "it was over before its turn");
        interfaces.live_until(LeaseInstant::now() + LONG_LIFETIME);
        for _ in 0..5 {
            assert!(interfaces.refresh(vec![(eth0.clone(), vips.clone())], LONG_LIFETIME));
        }
        interfaces.clear(&eth0, &vips).await.unwrap().unwrap();
        assert!(!present(&addresses, &eth0).await.iter().any(|there| vips.contains(there)));
    });
}

/// Obeys beside `check`, in one thread: the one of its own has a higher priority, and can be done before anybody looks.
fn beside(check: impl AsyncFnOnce(Interfaces, Interface) + Send + 'static) {
    with_veth_pair(async |_| {
        let (links, addresses) = link::connect().unwrap();
        let eth0 = links.get("eth0", &[]).await.unwrap().unwrap().interface;
        let ((orders, queue), (deadline, lease)) = (mpsc::channel(QUEUE), watch::channel(LeaseInstant::default()));
        let (looked_at, _look) = watch::channel(Sight::default());
        tokio::select! {
            () = obey(queue, addresses, links, looked_at, lease) => panic!("nobody obeys any more"),
            () = check(Interfaces { orders, deadline }, eth0) => {}
        }
    });
}

/// Counts the addresses whose lifetime was doubled. The margin allows for lifetimes being rounded up.
/// Blocks the calling thread, so that a refresh on that thread cannot advance during the count.
fn refreshed(interface: &Interface) -> usize {
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let list = || runtime().block_on(async { link::connect().unwrap().1.list(interface).await.unwrap() });
    let there = thread::scope(|scope| scope.spawn(list).join().unwrap());
    there.into_iter().filter(|there| there.lifetime.is_some_and(|left| left > LONG_LIFETIME * 3 / 2)).count()
}

/// Each group was an order once, and those beyond the 256th were never refreshed. Then a refresh ended with the lease that it was
/// begun in, whose renewal did not count: what came last, always the same, was never refreshed, and then gone.
#[test]
#[ignore = "needs network namespaces"]
fn thousands_of_groups_are_refreshed_at_once_however_often_the_lease_is_renewed_meanwhile() {
    beside(async |interfaces, eth0| {
        let vips = vips(4000);
        interfaces.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();
        let first = LeaseInstant::now() + S;
        interfaces.live_until(first);
        assert!(interfaces.refresh(vips.iter().map(|vip| (eth0.clone(), vec![*vip])).collect(), 2 * LONG_LIFETIME));
        // Commands run in order, so the refresh has begun when this one completes.
        interfaces.clear(&eth0, &[]).await.unwrap().unwrap();
        interfaces.live_until(LeaseInstant::now() + LONG_LIFETIME);
        // In which nobody obeys.
        thread::sleep(LeaseInstant::now().until(first) + S / 100);
        wait_until("all addresses are refreshed", async || refreshed(&eth0) == 4000).await;
    });
}

/// A claim once waited 0.8 s for the refresh of 4,000 addresses, and its lease was over by then.
#[test]
#[ignore = "needs network namespaces"]
fn a_removal_waits_for_no_refresh_and_is_not_undone_by_one() {
    beside(async |interfaces, eth0| {
        let vips = vips(1000);
        interfaces.live_until(LeaseInstant::now() + LONG_LIFETIME);
        interfaces.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();
        assert!(interfaces.refresh(vips.iter().map(|vip| (eth0.clone(), vec![*vip])).collect(), 2 * LONG_LIFETIME));
        interfaces.clear(&eth0, &vips[..1]).await.unwrap().unwrap();
        assert!(refreshed(&eth0) < 999, "it waited for all of them");
        wait_until("the other addresses are refreshed", async || refreshed(&eth0) == 999).await;
        assert!(!present(&link::connect().unwrap().1, &eth0).await.contains(&vips[0]));
    });
}

/// A netlink connection that has ended.
fn deaf() -> Links {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { link::connect().unwrap().0 })
}

fn sight(name: &str) -> Sight {
    Sight { names: vec![name.to_owned()], ..Sight::default() }
}

#[test]
#[ignore = "needs network namespaces"]
fn an_interface_that_cannot_be_asked_for_is_not_taken_for_lost() {
    // Its runtime ends with the thread, and so the connection.
    let links = thread::spawn(deaf).join().unwrap();
    with_veth_pair(async |_| {
        let (tell, mut told) = mpsc::channel(8);
        let (_look, looked_at) = watch::channel(sight("eth0"));
        let watching = watch_links(LinkMonitor::start().unwrap(), links, looked_at, tell);
        tokio::spawn(watching);
        ip("link set eth0 mtu 1400");
        let nothing = tokio::time::timeout(AGAIN * 3, told.recv()).await;
        assert!(nothing.is_err(), "{nothing:?}");
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn an_interface_that_is_made_anew_is_told_to_be_gone_first() {
    with_veth_pair(async |_| {
        ip("link add cable0 index 77 type veth peer name cable1");
        let (tell, mut told) = mpsc::channel(8);
        let _interfaces = Interfaces::start(sight("cable0"), tell).await.unwrap();
        assert!(matches!(told.recv().await, Some(Occurred::Link(link)) if link.interface.index == 77));
        // In one go, so that it is never seen to be away.
        let script = tempfile::NamedTempFile::new().unwrap();
        let lines = "link del cable0\nlink add cable0 index 77 type veth peer name cable1\n";
        std::fs::write(script.path(), lines).unwrap();
        ip(&format!("-batch {}", script.path().display()));
        let mut gone = false;
        loop {
            let occurred = told.recv().await.unwrap();
            gone |= matches!(occurred, Occurred::LinkGone(_));
            if gone && matches!(occurred, Occurred::Link(_)) {
                break;
            }
        }
        ip("link set cable0 name cable9");
        while !matches!(told.recv().await, Some(Occurred::LinkGone(name)) if name == "cable0") {}
    });
}

#[test]
fn whoever_was_not_refreshed_when_the_next_time_comes_is_the_first() {
    let eth0 = Interface { index: 1, name: "eth0".to_owned() };
    let all: Places = vips(4).into_iter().map(|vip| (eth0.clone(), vec![vip])).collect();
    let mut refresh = Refresh::default();
    refresh.begin(all.clone(), S);
    assert_eq!(refresh.rest, all);
    refresh.rest.truncate(2);
    refresh.begin(all.clone(), S);
    assert_eq!(refresh.rest, [&all[2..], &all[..2]].concat());
}
