//! Tests against the running kernel, each in its own network namespaces.

use super::address::{Addresses, AssignedAddress}; use crate::model::address::{AddressAttributes, Interface, Label, Vip};
use super::link::{LinkChange, Links, LinkMonitor, connect};
use super::routing::Routes; use crate::model::route::{MAIN_TABLE, METRICS, NextHop, Realms, Route, RouteAction, Routing, Rule};
use super::sysctl::promote_secondaries;
use crate::testing::{TIMEOUT, wait_until};
use hamesh_raft::command::Family;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Two hosts on one cable: `here`, with `eth0` at 10.9.0.1/24, and `there`, with `eth0` at 10.9.0.2/24.
pub(crate) struct VethPair {
    here: File,
    there: File,
}

impl VethPair {
    /// What is opened or run in `action` is there, and stays there.
    pub(crate) fn on_peer<T>(&self, action: impl FnOnce() -> T) -> T {
        setns(&self.there, CloneFlags::CLONE_NEWNET).unwrap();
        let result = action();
        setns(&self.here, CloneFlags::CLONE_NEWNET).unwrap();
        result
    }
}

/// Runs a test on a thread that is `here`, with a tokio runtime of its own. The namespaces have no names and end with it.
pub(crate) fn with_veth_pair(test: impl AsyncFnOnce(VethPair) + Send + 'static) {
    let namespace = || {
        unshare(CloneFlags::CLONE_NEWNET)
            .expect("cannot create a network namespace: run as root or in `unshare -Urnm`");
        ip("link set lo up");
        File::open("/proc/thread-self/ns/net").unwrap()
    };
    let run = move || {
        let (there, here) = (namespace(), namespace());
        let cable = VethPair { here, there };
        let (process, descriptor) = (std::process::id(), cable.there.as_raw_fd());
        ip(&format!("link add eth0 type veth peer name eth0 netns /proc/{process}/fd/{descriptor}"));
        let number = |last: u8| {
            ip("link set eth0 up");
            ip(&format!("addr add 10.9.0.{last}/24 dev eth0"));
        };
        number(1);
        cable.on_peer(|| number(2));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let is_up = || listed("link show eth0").contains("state UP");
            wait_until("both ends have carrier", async || is_up() && cable.on_peer(is_up)).await;
            timeout(TIMEOUT * 2, test(cable)).await.unwrap();
        });
    };
    if let Err(panic) = thread::spawn(run).join() {
        std::panic::resume_unwind(panic);
    }
}

pub(crate) fn ip(arguments: &str) {
    let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

/// An address lifetime that outlasts every test.
pub(crate) const LONG_LIFETIME: Duration = Duration::from_secs(600);
const OWN: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);

fn vip(last: u8) -> Vip {
    Vip::new(Ipv4Addr::new(10, 9, 0, last).into(), 24)
}

async fn eth0() -> (Links, Addresses, Interface) {
    let (links, addresses) = connect().unwrap();
    let interface = links.get("eth0", &[]).await.unwrap().unwrap().interface;
    (links, addresses, interface)
}

async fn present(addresses: &Addresses, interface: &Interface) -> Vec<Vip> {
    addresses.list(interface).await.unwrap().iter().filter(|is| is.vip.address.is_ipv4()).map(|is| is.vip).collect()
}

#[test]
#[ignore = "needs network namespaces"]
fn what_hamesh_put_on_any_interface_is_found_by_its_address_and_nothing_else_goes() {
    with_veth_pair(async |_| {
        let (links, addresses) = connect().unwrap();
        let eth0 = links.get("eth0", &[]).await.unwrap().unwrap().interface;
        let lo = links.get("lo", &[]).await.unwrap().unwrap().interface;
        let vip = |last| Vip::new(IpAddr::V4(Ipv4Addr::new(10, 9, 0, last)), 24);
        addresses.set(&eth0, &[vip(10), vip(11)], LONG_LIFETIME).await.unwrap();
        addresses.set(&lo, &[vip(12)], LONG_LIFETIME).await.unwrap();
        addresses.remove_everywhere(&[vip(1).address, vip(11).address, vip(12).address]).await.unwrap();
        let left = async |on, last| addresses.list(on).await.unwrap().iter().any(|p| p.vip == vip(last));
        assert!(left(&eth0, 1).await, "it is the host's own");
        assert!(left(&eth0, 10).await, "not asked for");
        assert!(!left(&eth0, 11).await && !left(&lo, 12).await);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn address_without_refresh_is_removed_after_its_lifetime() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let mut remaining = vec![vip(10), Vip::new("fd00::10".parse().unwrap(), 64)];
        let start = Instant::now();
        addresses.set(&eth0, &remaining, Duration::ZERO).await.unwrap();
        while !remaining.is_empty() {
            let present = addresses.list(&eth0).await.unwrap();
            for vip in remaining.extract_if(.., |vip| !present.iter().any(|found| found.vip.is_same_address(vip))) {
                assert!(start.elapsed() > Duration::from_millis(900), "{vip} lived for {:?}", start.elapsed());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn a_vip_lives_for_its_lease_in_whole_seconds_and_one_more() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let six = Vip::new("fd00::10".parse().unwrap(), 64);
        let vips = [vip(10), Vip::new("203.0.113.10".parse().unwrap(), 32), six];
        for (ttl, seconds) in [
            (Duration::from_millis(600_300), 602),
            (Duration::from_secs(601), 602),
            (Duration::from_millis(602_100), 604),
        ] {
            let start = Instant::now();
            addresses.set(&eth0, &vips, ttl).await.unwrap();
            let all = addresses.list(&eth0).await.unwrap();
            for vip in vips {
                let is = all.iter().find(|is| is.vip == vip).unwrap();
                // The kernel reports the remaining lifetime, and counts it in jiffies.
                let age = (start.elapsed() + Duration::from_millis(20)).as_secs();
                assert!(
                    is.added_by_hamesh && (seconds - age..=seconds).contains(&is.lifetime.unwrap().as_secs()),
                    "{is:?} for {ttl:?}"
                );
            }
            let own = all.iter().find(|is| is.vip == vip(1)).unwrap();
            assert_eq!((own.added_by_hamesh, own.lifetime), (false, None));
        }
        let shown = Command::new("ip").args(["-6", "addr", "show", "dev", "eth0", "to", "fd00::10"]).output().unwrap();
        let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
        let held = shown.contains("nodad") && shown.contains("deprecated") && !shown.contains("tentative");
        assert!(held, "proven from the first moment, and no source that the kernel chooses: {shown}");
        addresses.remove(&eth0, &vips).await.unwrap();
        assert_eq!(present(&addresses, &eth0).await, [vip(1)]);
        addresses.remove(&eth0, &vips).await.unwrap();
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn what_is_said_of_an_address_beside_is_there_and_goes_with_it() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let look = AddressAttributes {
            label: Label::new("eth0:vip"),
            scope: 253,
            broadcast: Some([10, 9, 7, 255].into()),
            ..AddressAttributes::default()
        };
        let four = Vip { attributes: look, ..Vip::new("10.9.7.10".parse().unwrap(), 24) };
        let look = AddressAttributes { flags: 0x200, preferred: Some(true), ..AddressAttributes::default() };
        let six = Vip { attributes: look, ..Vip::new("fd00::10".parse().unwrap(), 64) };
        let shown = || {
            String::from_utf8(Command::new("ip").args(["addr", "show", "dev", "eth0"]).output().unwrap().stdout)
                .unwrap()
        };
        for ttl in [600, 601] {
            addresses.set(&eth0, &[four, six], Duration::from_secs(ttl)).await.unwrap();
            assert!(shown().contains("10.9.7.10/24 brd 10.9.7.255 scope link"), "{}", shown());
            assert!(shown().contains("eth0:vip\n"), "{}", shown());
        }
        let line = shown().lines().find(|line| line.contains("fd00::10/64")).unwrap().to_owned();
        assert!(line.contains("noprefixroute") && !line.contains("deprecated"), "{line}");
        addresses.remove(&eth0, &[four, six]).await.unwrap();
        assert!(!shown().contains("10.9.7.10") && !shown().contains("fd00::10"), "{}", shown());
        addresses.add_static(&eth0, &[four, six]).await.unwrap();
        assert!(shown().contains("eth0:vip\n") && shown().contains("fd00::10/64"), "{}", shown());
        addresses.remove_static(&eth0, &[Vip::new(four.address, 24), six]).await.unwrap();
        assert!(!shown().contains("10.9.7.10") && !shown().contains("fd00::10"), "{}", shown());
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn an_address_at_one_end_of_a_link_is_known_by_its_peer() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let end = |own: &str, peer: &str| {
            let look = AddressAttributes { peer: Some(peer.parse().unwrap()), ..AddressAttributes::default() };
            Vip { attributes: look, ..Vip::new(own.parse().unwrap(), if own.contains(':') { 128 } else { 32 }) }
        };
        let ends = [end("10.8.0.1", "10.8.0.2"), end("10.8.0.1", "10.8.0.3"), end("fd08::1", "fd08::2")];
        let there = async || addresses.list(&eth0).await.unwrap().into_iter().map(|is| is.vip).collect::<Vec<_>>();
        for _ in 0..2 {
            addresses.set(&eth0, &ends, LONG_LIFETIME).await.unwrap();
        }
        assert!(listed("route get 10.8.0.2").contains("dev eth0 src 10.8.0.1"), "a way to the other end");
        let now = there().await;
        assert!(ends.iter().all(|end| now.iter().any(|there| there.is_same_address(end))), "{now:?}");
        addresses.remove(&eth0, &ends[..1]).await.unwrap();
        let now = there().await;
        assert_eq!(ends.map(|end| now.iter().any(|there| there.is_same_address(&end))), [false, true, true], "{now:?}");
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn the_source_of_ipv6_adverts_is_a_proven_link_local_address_that_is_no_vip() {
    with_veth_pair(async |_| {
        let (links, addresses, eth0) = eth0().await;
        ip("link set eth0 addrgenmode none");
        ip("addr flush dev eth0");
        let own = |link: crate::model::link::Link| link.link_local_v6.map(|own| own.to_string());
        let router = Vip::new("fe80::51".parse().unwrap(), 64);
        addresses.set(&eth0, &[router], LONG_LIFETIME).await.unwrap();
        ip("addr add fe80::52/64 dev eth0 nodad");
        ip("addr add 2001:db8::1/64 dev eth0 nodad");
        let vips = [router.address, "fe80::52".parse().unwrap()];
        assert_eq!(own(links.get("eth0", &vips).await.unwrap().unwrap()), None);
        let mut watch = LinkMonitor::start().unwrap();
        let set_dad_probes = |count| std::fs::write("/proc/sys/net/ipv6/conf/eth0/dad_transmits", count).unwrap();
        set_dad_probes("200");
        ip("addr add fe80::1/64 dev eth0");
        assert_eq!(own(links.get("eth0", &vips).await.unwrap().unwrap()), None, "it may be a duplicate");
        ip("addr del fe80::1/64 dev eth0");
        set_dad_probes("1");
        ip("addr add fe80::1/64 dev eth0");
        while own(links.get("eth0", &vips).await.unwrap().unwrap()).as_deref() != Some("fe80::1") {
            watch.next().await.unwrap();
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn refreshed_address_outlives_its_first_lifetime() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        addresses.set(&eth0, &[vip(10), vip(11)], Duration::ZERO).await.unwrap();
        addresses.set(&eth0, &[vip(10)], LONG_LIFETIME).await.unwrap();
        wait_until("the other address expires", async || !present(&addresses, &eth0).await.contains(&vip(11))).await;
        assert_eq!(present(&addresses, &eth0).await, [vip(1), vip(10)]);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn a_virtual_mac_is_made_once_silent_and_never_out_of_something_else() {
    with_veth_pair(async |_| {
        let (links, addresses, eth0) = eth0().await;
        let mac = [0, 0, 0x5e, 0, 1, 51];
        let setting = |name| std::fs::read_to_string(format!("/proc/sys/net/{name}")).unwrap().trim().to_owned();
        for family in ["ipv4", "ipv6"] {
            std::fs::write(format!("/proc/sys/net/{family}/conf/eth0/forwarding"), "1").unwrap();
        }
        let device = links.ensure_macvlan("vrrp.51", &eth0, mac).await.unwrap();
        assert_eq!(links.ensure_macvlan("vrrp.51", &eth0, mac).await.unwrap(), device);
        links.set_up(&device).await.unwrap();
        let link = links.get("vrrp.51", &[]).await.unwrap().unwrap();
        assert_eq!((link.interface.index, link.mac, link.up), (device.index, Some(mac), true));
        tokio::time::sleep(Duration::from_millis(50)).await;
        let given = addresses.list(&device).await.unwrap();
        let is_own = |given: &AssignedAddress| given.vip.address.to_string().starts_with("fe80::") && given.vip.prefix_len == 64;
        assert!(given.len() == 1 && given.iter().all(is_own), "{given:?}");
        for (name, value) in [
            ("ipv4/conf/vrrp.51/arp_ignore", "1"),
            ("ipv4/conf/eth0/arp_ignore", "1"),
            ("ipv4/conf/eth0/arp_announce", "2"),
            ("ipv4/conf/vrrp.51/rp_filter", "2"),
            ("ipv4/conf/vrrp.51/forwarding", "1"),
            ("ipv6/conf/vrrp.51/forwarding", "1"),
        ] {
            assert_eq!(setting(name), value, "{name}");
        }
        let renumbered = links.ensure_macvlan("vrrp.51", &eth0, [0, 0, 0x5e, 0, 1, 52]).await.unwrap();
        assert_ne!(renumbered.index, device.index, "its virtual router has another number now");
        let device = links.ensure_macvlan("vrrp.51", &eth0, mac).await.unwrap();
        ip("link add other link eth0 type macvlan mode bridge");
        for name in ["other", "lo", "eth0"] {
            let error = links.ensure_macvlan(name, &eth0, mac).await.unwrap_err().to_string();
            assert!(error.contains("there is another interface of that name"), "{error}");
        }
        ip("link add eth1 type veth peer name eth2");
        let eth1 = links.get("eth1", &[]).await.unwrap().unwrap().interface;
        let moved = links.ensure_macvlan("vrrp.51", &eth1, mac).await.unwrap();
        assert_ne!(
            moved.index, device.index,
            "its parent has another name now: it is made anew on the one that has it"
        );
        links.remove("vrrp.51").await.unwrap();
        ip("link add vrrp.51 link eth0 address 00:00:5e:00:01:33 type macvlan mode private");
        let left = links.get("vrrp.51", &[]).await.unwrap().unwrap().interface;
        let anew = links.ensure_macvlan("vrrp.51", &eth0, mac).await.unwrap();
        assert_ne!(anew.index, left.index, "a killed keepalived's keeps adverts of that MAC from eth0");
        links.remove("vrrp.51").await.unwrap();
        links.remove("vrrp.51").await.unwrap();
        assert_eq!(links.get("vrrp.51", &[]).await.unwrap(), None);
    });
}

/// Who is asked has to be asked from somewhere: hosts behind a router, and those that have no other address.
#[test]
#[ignore = "needs network namespaces"]
fn a_vip_of_ipv6_with_a_virtual_mac_reaches_who_has_a_link_local_address_alone() {
    with_veth_pair(async |cable| {
        let (links, addresses, eth0) = eth0().await;
        let device = links.ensure_macvlan("vrrp6.51", &eth0, [0, 0, 0x5e, 0, 2, 51]).await.unwrap();
        links.set_up(&device).await.unwrap();
        let vip = IpAddr::from([0x2001, 0xdb8, 9, 0, 0, 0, 0, 0x100]);
        addresses.set(&device, &[Vip::new(vip, 64)], LONG_LIFETIME).await.unwrap();
        // RFC 9568 section 7.4: every router would have the address that is made of that MAC.
        let own: Vec<IpAddr> = addresses.list(&device).await.unwrap().iter().map(|own| own.vip.address).collect();
        assert!(own.len() > 1 && !own.contains(&"fe80::200:5eff:fe00:233".parse().unwrap()), "{own:?}");
        let server = tokio::net::UdpSocket::bind((vip, 0)).await.unwrap();
        let client = cable.on_peer(|| {
            ip("-6 route add 2001:db8:9::/64 dev eth0");
            let client = std::net::UdpSocket::bind("[::]:0").unwrap();
            client.set_nonblocking(true).unwrap();
            tokio::net::UdpSocket::from_std(client).unwrap()
        });
        let soon = Duration::from_millis(500);
        // Not before the client's own address is known to be nobody else's.
        loop {
            client.send_to(b"?", server.local_addr().unwrap()).await.ok();
            let Ok(asked) = timeout(soon, server.recv_from(&mut [0])).await else { continue };
            server.send_to(b"!", asked.unwrap().1).await.unwrap();
            if let Ok(answered) = timeout(soon, client.recv_from(&mut [0])).await {
                return assert_eq!(answered.unwrap().1.ip(), vip);
            }
        }
    });
}

/// The kernel keeps the prefix of the one that was there, and removes none by another.
#[test]
#[ignore = "needs network namespaces"]
fn an_address_of_ipv6_is_removed_whatever_its_prefix() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        ip("addr add 2001:db8:9::9/64 dev eth0 nodad");
        let vip = Vip::new("2001:db8:9::9".parse().unwrap(), 128);
        addresses.set(&eth0, &[vip], LONG_LIFETIME).await.unwrap();
        let there = async || addresses.list(&eth0).await.unwrap().iter().any(|there| there.vip.address == vip.address);
        assert!(there().await);
        addresses.remove(&eth0, &[vip]).await.unwrap();
        assert!(!there().await);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn an_error_names_the_address_and_the_interface() {
    with_veth_pair(async |_| {
        let (_, addresses, _) = eth0().await;
        let gone = Interface { index: 99, name: "eth9".into() };
        let error = addresses.set(&gone, &[vip(10)], Duration::ZERO).await.unwrap_err().to_string();
        assert!(error.starts_with("add 10.9.0.10/24 to eth9: "), "{error}");
        addresses.remove(&gone, &[vip(10)]).await.unwrap();
        let error = promote_secondaries("eth9").unwrap_err().to_string();
        assert!(error.contains("/proc/sys/net/ipv4/conf/eth9/promote_secondaries"), "{error}");
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn removing_one_vip_leaves_the_others_of_its_network() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let vips = [20, 21].map(|last| Vip::new(Ipv4Addr::new(203, 0, 113, last).into(), 24));
        addresses.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();
        addresses.remove(&eth0, &vips[..1]).await.unwrap();
        assert_eq!(present(&addresses, &eth0).await, [vip(1)], "both gone, or this test shows nothing");
        promote_secondaries("eth0").unwrap();
        promote_secondaries("eth0").unwrap();
        addresses.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();
        addresses.remove(&eth0, &vips[..1]).await.unwrap();
        assert_eq!(present(&addresses, &eth0).await, [vip(1), vips[1]]);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn a_link_is_up_while_it_has_carrier_and_its_address_is_no_vip() {
    with_veth_pair(async |cable| {
        let (links, addresses, eth0) = eth0().await;
        let mut watch = LinkMonitor::start().unwrap();
        ip("link set eth0 address 02:00:00:00:00:01");
        addresses.set(&eth0, &[vip(10)], LONG_LIFETIME).await.unwrap();
        ip("addr add 203.0.113.9/32 dev eth0");
        let vips = [IpAddr::from([203, 0, 113, 9])];
        let link = links.get("eth0", &vips).await.unwrap().unwrap();
        assert_eq!((link.mac, link.up, link.primary_v4), (Some([2, 0, 0, 0, 0, 1]), true, Some(OWN)));
        ip("addr del 10.9.0.1/24 dev eth0");
        assert_eq!(links.get("eth0", &vips).await.unwrap().unwrap().primary_v4, None);
        cable.on_peer(|| ip("link set eth0 down"));
        while watch.next().await.unwrap() != LinkChange::Address(eth0.index) {}
        // Carrier is told with the delay of the kernel's link watch.
        while links.get("eth0", &vips).await.unwrap().unwrap().up {
            while watch.next().await.unwrap() != LinkChange::Link(eth0.index) {}
        }
    });
}

fn prefix(text: &str) -> ipnet::IpNet {

text.parse().unwrap()
}

fn route(to: &str, via: Option<&str>, table: u32) -> Route {
    let via = via.map(|via| via.parse().unwrap());
    Route { via, device: Some("eth0".to_owned()), table, ..Route::new(prefix(to)) }
}

fn metric(word: &str) -> usize {
    METRICS.iter().position(|(known, _)| *known == word).unwrap()
}

fn hop(via: &str, weight: u16) -> NextHop {
    let realms = (weight > 1).then_some(Realms { from: 0, to: 9 });
    NextHop { via: Some(via.parse().unwrap()), device: Some("eth0".to_owned()), weight, onlink: false, realms }
}

fn listed(arguments: &str) -> String {
    let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().replace("  ", " ")
}

#[test]
#[ignore = "needs root"] // A user namespace does not map the rule's range of user IDs.
fn routes_and_rules_are_added_and_removed_without_touching_others_as_root() {
    with_veth_pair(async |_| {
        let (links, _, _) = eth0().await;
        ip("addr add fd09::1/64 dev eth0 nodad");
        let routes = Routes::new(links);
        let rule = |family, from: &str, priority| {
            let (iif, mark) = (Some("eth0".to_owned()), Some((5, 7)));
            let (from, fate) = (Some(prefix(from)), RouteAction::Forward);
            Rule { from, mark, iif, action: fate, table: 1000, priority, ..Rule::new(family) }
        };
        let routing = Routing {
            routes: vec![
                route("10.20.0.0/16", None, MAIN_TABLE),
                route("0.0.0.0/0", Some("10.9.0.2"), 1000),
                route("fd20::/16", Some("fd09::2"), MAIN_TABLE),
                Route { action: RouteAction::Blackhole, device: None, metric: Some(9), ..route("10.30.0.0/16", None, 7) },
                Route { action: RouteAction::Throw, device: None, ..route("10.31.0.0/16", None, 7) },
                Route {
                    device: None,
                    hops: vec![hop("10.9.0.2", 1), hop("10.9.0.3", 3)],
                    metrics: [(0, 1400), (6, 9)].into(),
                    ..route("10.32.0.0/16", None, 8)
                },
                Route { preference: Some(1), tos: 0, ..route("fd21::/16", Some("fd09::2"), MAIN_TABLE) },
                Route {
                    metrics: [(metric("mtu"), 1300), (metric("rtt"), 800), (metric("features"), 1)].into(),
                    locked: [metric("mtu")].into(),
                    congestion: Some("reno".to_owned()),
                    congestion_locked: true,
                    realms: Some(Realms { from: 0, to: 9 }),
                    ..route("10.33.0.0/16", None, 8)
                },
                Route { action: RouteAction::Local, device: Some("lo".to_owned()), ..route("0.0.0.0/0", None, 9) },
            ],
            rules: vec![
                rule(Family::V4, "10.9.0.0/24", 500),
                rule(Family::V6, "fd09::/64", 501),
                Rule {
                    protocol: Some(6),
                    destination_ports: Some((80, 90)),
                    users: Some((0, 9)),
                    suppress_length: Some(0),
                    realms: Some(Realms { from: 7, to: 9 }),
                    tos: 16,
                    ..rule(Family::V4, "10.9.1.0/24", 502)
                },
                Rule { action: RouteAction::Goto(600), table: 0, priority: 503, ..Rule::new(Family::V4) },
                Rule { l3mdev: true, priority: 600, ..Rule::new(Family::V4) },
            ],
        };
        ip("route add 10.40.0.0/16 dev eth0");
        ip("-6 route add fd40::/16 dev eth0");
        let before = ["route", "-6 route", "rule", "-6 rule"].map(listed);
        for _ in 0..2 {
            routes.set(&routing).await.unwrap();
        }
        assert_eq!(listed("route show 10.20.0.0/16"), "10.20.0.0/16 dev eth0 proto 112 scope link");
        assert_eq!(listed("route show table 1000"), "default via 10.9.0.2 dev eth0 proto 112");
        assert_eq!(
            listed("-6 route show fd20::/16"),
            "fd20::/16 via fd09::2 dev eth0 proto 112 metric 1024 pref medium"
        );
        assert_eq!(
            listed("route show table 7"),
            "blackhole 10.30.0.0/16 proto 112 metric 9 \nthrow 10.31.0.0/16 proto 112"
        );
        assert_eq!(
            listed("route show table 8 10.32.0.0/16"),
            "10.32.0.0/16 proto 112 mtu 1400 hoplimit 9 \n\tnexthop via 10.9.0.2 dev eth0 weight 1 \n\tnexthop via \
             10.9.0.3 realm 9 dev eth0 weight 3"
        );
        assert_eq!(
            listed("route show table 8 10.33.0.0/16"),
            "10.33.0.0/16 dev eth0 proto 112 scope link realm 9 mtu lock 1300 rtt 100ms features ecn congctl lock reno"
        );
        assert_eq!(listed("route show table 9"), "local default dev lo proto 112 scope host");
        assert!(listed("-6 route show fd21::/16").contains("proto 112 metric 1024 pref high"));
        let rule = listed("rule show priority 502");
        let words =
            "tos 0x10 fwmark 0x5/0x7 iif eth0 uidrange 0-9 ipproto tcp dport 80-90 lookup 1000 suppress_prefixlength 0";
        assert!(rule.contains(words), "{rule}");
        assert!(listed("rule show priority 503").contains("from all goto 600 proto 112"));
        assert!(listed("rule show priority 600").contains("from all lookup [l3mdev-table] proto 112"));
        let rule = listed("rule show priority 500");
        assert!(rule.contains("from 10.9.0.0/24 fwmark 0x5/0x7 iif eth0 lookup 1000 proto 112"), "{rule}");
        assert!(listed("-6 rule show priority 501").contains("from fd09::/64"));

        // Somebody else's route to the same network stays, behind ours; of IPv6 it is said.
        let taken = |to| Routing { routes: vec![route(to, None, MAIN_TABLE)], rules: Vec::new() };
        for _ in 0..2 {
            routes.set(&taken("10.40.0.0/16")).await.unwrap();
        }
        let both = "10.40.0.0/16 dev eth0 proto 112 scope link \n10.40.0.0/16 dev eth0 scope link";
        assert_eq!(listed("route show 10.40.0.0/16"), both);
        routes.remove(&taken("10.40.0.0/16")).await.unwrap();
        assert_eq!(listed("route show 10.40.0.0/16"), "10.40.0.0/16 dev eth0 scope link");
        let error = routes.set(&taken("fd40::/16")).await.unwrap_err();
        assert!(error.to_string().starts_with("add the route unicast fd40::/16 dev eth0: File exists"), "{error}");
        routes.remove(&taken("fd40::/16")).await.unwrap();

        // By another router it is another route; by an interface that has another name now, the same.
        let by = |via| Routing { routes: vec![route("fd22::/16", Some(via), MAIN_TABLE)], rules: Vec::new() };
        routes.set(&by("fd09::2")).await.unwrap();
        routes
            .remove_all_except(&Routing { routes: [routing.routes.clone(), by("fd09::3").routes].concat(), ..routing.clone() })
            .await
            .unwrap();
        routes.set(&by("fd09::3")).await.unwrap();
        assert!(listed("-6 route show fd22::/16").starts_with("fd22::/16 via fd09::3 dev eth0"));
        ip("link set eth0 name eth5");
        routes.remove(&by("fd09::3")).await.unwrap();
        ip("link set eth5 name eth0");
        assert_eq!(listed("-6 route show fd22::/16"), "");

        // What an earlier run left goes, but for what is kept.
        let kept = Routing { routes: routing.routes[..1].to_vec(), rules: routing.rules[..1].to_vec() };
        routes.remove_all_except(&kept).await.unwrap();
        assert_eq!(listed("route show table 1000") + &listed("-6 rule show priority 501"), "");
        assert!(listed("route").contains("10.20.0.0/16") && listed("rule").contains("lookup 1000"));
        for _ in 0..2 {
            routes.remove(&routing).await.unwrap();
        }
        assert_eq!(["route", "-6 route", "rule", "-6 rule"].map(listed), before);
    });
}

/// Kernels before 5.18 keep no mark: this one is newer.
#[test]
#[ignore = "needs network namespaces"]
fn what_is_static_is_kept_and_of_it_only_our_own_is_taken_away() {
    with_veth_pair(async |_cable| {
        let (links, addresses, interface) = eth0().await;
        ip("addr add 10.9.0.8/24 dev eth0");
        let wanted = [vip(7), vip(8)];
        for _ in 0..2 {
            addresses.add_static(&interface, &wanted).await.unwrap();
        }
        assert!(present(&addresses, &interface).await.contains(&vip(7)));
        let six = Vip::new("fd09::7".parse().unwrap(), 64);
        addresses.add_static(&interface, &[six]).await.unwrap();
        let shown = listed("-6 addr show dev eth0 to fd09::7");
        assert!(shown.contains("nodad") && !shown.contains("tentative"), "{shown}");
        let own = links.get("eth0", &[]).await.unwrap().unwrap().own_addresses;
        assert!(own.contains(&vip(7).address), "it may be the interface's own: {own:?}");
        ip("addr del 10.9.0.7/24 dev eth0");
        addresses.add_static(&interface, &wanted).await.unwrap();
        assert!(present(&addresses, &interface).await.contains(&vip(7)), "put back");
        addresses.remove_static(&interface, &wanted).await.unwrap();
        let left = present(&addresses, &interface).await;
        assert!(left.contains(&vip(8)) && !left.contains(&vip(7)), "{left:?}");
    });
}

/// As a router's announcement gives it one.
#[test]
#[ignore = "needs network namespaces"]
fn a_vip_that_goes_leaves_the_network_of_an_address_that_has_an_end() {
    with_veth_pair(async |_| {
        ip("address add 2001:db8::1/64 dev eth0 nodad valid_lft 3600 preferred_lft 3600");
        let (links, addresses) = connect().unwrap();
        let vip = Vip::new("2001:db8::10".parse().unwrap(), 64);
        let link = links.get("eth0", &[vip.address]).await.unwrap().unwrap();
        let life = LONG_LIFETIME;
        addresses.set(&link.interface, &[link.without_duplicate_route(vip)], life).await.unwrap();
        addresses.set(&link.interface, &[link.without_duplicate_route(vip)], life).await.unwrap();
        addresses.remove(&link.interface, &[vip]).await.unwrap();
        let shown = Command::new("ip").args(["-6", "route", "show", "2001:db8::/64"]).output().unwrap().stdout;
        let shown = String::from_utf8(shown).unwrap();
        let left = shown.split("expires ").nth(1).and_then(|rest| rest.split("sec").next()?.parse::<u32>().ok());
        assert!(left.is_some_and(|left| left > 3000), "{shown}");
        // As DHCP gives it one, which leads nowhere.
        ip("address del 2001:db8::1/64 dev eth0");
        ip("address add 2001:db8::1/128 dev eth0 nodad");
        let link = links.get("eth0", &[vip.address]).await.unwrap().unwrap();
        assert_eq!(link.without_duplicate_route(vip), vip);
    });
}
