//! Tests against the running kernel, each in its own network namespaces.

use super::address::{Addresses, AssignedAddress};
use super::link::{LinkChange, LinkMonitor, Links, connect};
use super::ownership::Origin;
use super::routing::Routes;
use super::sysctl::{explain_alternative_name, promote_secondaries};
use hamesh_model::address::{AddressAttributes, Interface, Label, Vip};
use hamesh_model::route::{
    Bounds, MAIN_TABLE, METRICS, MarkSelector, NextHop, Realms, Route, RouteAction, Routing, Rule,
};
use hamesh_state::address::Family;
use hamesh_testing::veth::{LONG_LIFETIME, ip, ip_output, with_veth_pair};
use hamesh_testing::wait_until;
use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};
use tokio::time::timeout;

const LOCAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);

fn vip(last: u8) -> Vip {
    Vip::new(Ipv4Addr::new(10, 9, 0, last).into(), 24)
}

async fn eth0() -> (Links, Addresses, Interface) {
    let (links, addresses) = connect().unwrap();
    let interface = links.get("eth0", &[]).await.unwrap().unwrap().interface;
    (links, addresses, interface)
}

async fn ipv4_addresses(addresses: &Addresses, interface: &Interface) -> Vec<Vip> {
    addresses
        .list(interface)
        .await
        .unwrap()
        .iter()
        .filter(|assigned| assigned.vip.address.is_ipv4())
        .map(|assigned| assigned.vip)
        .collect()
}

#[test]
#[ignore = "needs network namespaces"]
fn remove_everywhere_removes_only_listed_vips() {
    with_veth_pair(async |_| {
        let (links, addresses, eth0) = eth0().await;
        let lo = links.get("lo", &[]).await.unwrap().unwrap().interface;
        addresses
            .set(&eth0, &[vip(10), vip(11)], LONG_LIFETIME)
            .await
            .unwrap();
        addresses.set(&lo, &[vip(12)], LONG_LIFETIME).await.unwrap();
        addresses
            .remove_everywhere(&[vip(1).address, vip(11).address, vip(12).address])
            .await
            .unwrap();
        let remaining = async |on, last| {
            addresses
                .list(on)
                .await
                .unwrap()
                .iter()
                .any(|p| p.vip == vip(last))
        };
        assert!(remaining(&eth0, 1).await, "the host's own address stays");
        assert!(remaining(&eth0, 10).await, "an unlisted VIP stays");
        assert!(!remaining(&eth0, 11).await && !remaining(&lo, 12).await);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn foreign_address_is_neither_changed_nor_removed() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        ip("addr add 10.9.0.5/24 dev eth0 valid_lft 3600 preferred_lft 3600");
        ip("addr add fd00::5/48 dev eth0 nodad");
        let vips = [
            vip(1),
            vip(5),
            Vip::new("fd00::5".parse().unwrap(), 64),
            vip(10),
        ];
        addresses.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();

        // A second client stands for the process that follows a crash.
        let (_, successor) = connect().unwrap();
        successor
            .set(&eth0, &vips, LONG_LIFETIME * 2)
            .await
            .unwrap();
        let assigned = addresses.list(&eth0).await.unwrap();
        let own: Vec<_> = assigned
            .iter()
            .filter(|found| found.origin == Origin::Vip)
            .collect();
        assert_matches!(own[..], [found] if found.vip == vip(10) && found.lifetime > Some(LONG_LIFETIME * 3 / 2)
        );

        connect().unwrap().1.remove(&eth0, &vips).await.unwrap();
        assert_eq!(ipv4_addresses(&addresses, &eth0).await, [vip(1), vip(5)]);
        addresses.remove(&eth0, &vips).await.unwrap();
        addresses
            .remove_everywhere(&vips.map(|vip| vip.address))
            .await
            .unwrap();
        assert_eq!(ipv4_addresses(&addresses, &eth0).await, [vip(1), vip(5)]);
        assert!(ip_output("addr show dev eth0").contains("fd00::5/48"));
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn foreign_local_route_survives() {
    with_veth_pair(async |_| {
        let routes = Routes::new(eth0().await.0);
        let addresses: [IpAddr; 2] =
            ["10.9.0.50", "fd00::50"].map(|address| address.parse().unwrap());
        for address in addresses {
            ip(&format!("route add local {address} dev lo"));
        }
        routes.set_local(&addresses).await.unwrap();
        routes.set_local(&[]).await.unwrap();
        let shown = ip_output("route show table all");
        assert!(
            addresses
                .iter()
                .all(|address| shown.contains(&format!("local {address} "))),
            "{shown}"
        );
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn address_without_refresh_is_removed_after_its_lifetime() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let mut remaining = vec![vip(10), Vip::new("fd00::10".parse().unwrap(), 64)];
        let start = Instant::now();
        addresses
            .set(&eth0, &remaining, Duration::ZERO)
            .await
            .unwrap();
        while !remaining.is_empty() {
            let present = addresses.list(&eth0).await.unwrap();
            for vip in remaining.extract_if(.., |vip| {
                !present.iter().any(|found| found.vip.is_same_address(vip))
            }) {
                assert!(
                    start.elapsed() > Duration::from_millis(900),
                    "{vip} lived for {:?}",
                    start.elapsed()
                );
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn vip_lifetime_is_rounded_up_ttl_plus_one_second() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let ipv6 = Vip::new("fd00::10".parse().unwrap(), 64);
        let vips = [vip(10), Vip::new("203.0.113.10".parse().unwrap(), 32), ipv6];
        for (ttl, seconds) in [
            (Duration::from_millis(600_300), 602),
            (Duration::from_secs(601), 602),
            (Duration::from_millis(602_100), 604),
        ] {
            let start = Instant::now();
            addresses.set(&eth0, &vips, ttl).await.unwrap();
            let all = addresses.list(&eth0).await.unwrap();
            for vip in vips {
                let assigned = all.iter().find(|assigned| assigned.vip == vip).unwrap();
                // The kernel reports the remaining lifetime, and counts it in jiffies.
                let age = (start.elapsed() + Duration::from_millis(20)).as_secs();
                assert!(
                    assigned.origin == Origin::Vip
                        && (seconds - age..=seconds)
                            .contains(&assigned.lifetime.unwrap().as_secs()),
                    "{assigned:?} for {ttl:?}"
                );
            }
            let own = all.iter().find(|assigned| assigned.vip == vip(1)).unwrap();
            assert_eq!((own.origin, own.lifetime), (Origin::Foreign, None));
        }
        let shown = ip_output("-6 addr show dev eth0 to fd00::10");
        let as_expected =
            shown.contains("nodad") && shown.contains("deprecated") && !shown.contains("tentative");
        assert!(
            as_expected,
            "an IPv6 VIP must skip DAD and be deprecated: {shown}"
        );
        addresses.remove(&eth0, &vips).await.unwrap();
        assert_eq!(ipv4_addresses(&addresses, &eth0).await, [vip(1)]);
        addresses.remove(&eth0, &vips).await.unwrap();
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn address_attributes_are_applied_and_do_not_block_removal() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let attributes = AddressAttributes {
            label: Label::new("eth0:vip"),
            scope: 253,
            broadcast: Some([10, 9, 7, 255].into()),
            ..AddressAttributes::default()
        };
        let ipv4 = Vip {
            attributes,
            ..Vip::new("10.9.7.10".parse().unwrap(), 24)
        };
        let attributes = AddressAttributes {
            flags: 0x200,
            preferred: Some(true),
            ..AddressAttributes::default()
        };
        let ipv6 = Vip {
            attributes,
            ..Vip::new("fd00::10".parse().unwrap(), 64)
        };
        let shown = || ip_output("addr show dev eth0");
        for ttl in [600, 601] {
            addresses
                .set(&eth0, &[ipv4, ipv6], Duration::from_secs(ttl))
                .await
                .unwrap();
            assert!(
                shown().contains("10.9.7.10/24 brd 10.9.7.255 scope link"),
                "{}",
                shown()
            );
            assert!(shown().contains("eth0:vip\n"), "{}", shown());
        }
        let line = shown()
            .lines()
            .find(|line| line.contains("fd00::10/64"))
            .unwrap()
            .to_owned();
        assert!(
            line.contains("noprefixroute") && !line.contains("deprecated"),
            "{line}"
        );
        addresses.remove(&eth0, &[ipv4, ipv6]).await.unwrap();
        assert!(
            !shown().contains("10.9.7.10") && !shown().contains("fd00::10"),
            "{}",
            shown()
        );
        addresses.add_static(&eth0, &[ipv4, ipv6]).await.unwrap();
        assert!(
            shown().contains("eth0:vip\n") && shown().contains("fd00::10/64"),
            "{}",
            shown()
        );
        addresses
            .remove_static(&eth0, &[Vip::new(ipv4.address, 24), ipv6])
            .await
            .unwrap();
        assert!(
            !shown().contains("10.9.7.10") && !shown().contains("fd00::10"),
            "{}",
            shown()
        );
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn point_to_point_addresses_are_distinguished_by_peer() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let end = |own: &str, peer: &str| {
            let attributes = AddressAttributes {
                peer: Some(peer.parse().unwrap()),
                ..AddressAttributes::default()
            };
            Vip {
                attributes,
                ..Vip::new(
                    own.parse().unwrap(),
                    if own.contains(':') { 128 } else { 32 },
                )
            }
        };
        let ends = [
            end("10.8.0.1", "10.8.0.2"),
            end("10.8.0.1", "10.8.0.3"),
            end("fd08::1", "fd08::2"),
        ];
        let assigned = async || {
            addresses
                .list(&eth0)
                .await
                .unwrap()
                .into_iter()
                .map(|assigned| assigned.vip)
                .collect::<Vec<_>>()
        };
        for _ in 0..2 {
            addresses.set(&eth0, &ends, LONG_LIFETIME).await.unwrap();
        }
        assert!(
            ip_output("route get 10.8.0.2").contains("dev eth0 src 10.8.0.1"),
            "the peer has a route"
        );
        let now = assigned().await;
        assert!(
            ends.iter()
                .all(|end| now.iter().any(|assigned| assigned.is_same_address(end))),
            "{now:?}"
        );
        addresses.remove(&eth0, &ends[..1]).await.unwrap();
        let now = assigned().await;
        assert_eq!(
            ends.map(|end| now.iter().any(|assigned| assigned.is_same_address(&end))),
            [false, true, true],
            "{now:?}"
        );
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn ipv6_source_excludes_vips_and_tentative_addresses() {
    with_veth_pair(async |_| {
        let (links, addresses, eth0) = eth0().await;
        ip("link set eth0 addrgenmode none");
        ip("addr flush dev eth0");
        let own = |link: hamesh_model::link::Link| link.link_local_v6.map(|own| own.to_string());
        let router = Vip::new("fe80::51".parse().unwrap(), 64);
        addresses
            .set(&eth0, &[router], LONG_LIFETIME)
            .await
            .unwrap();
        ip("addr add fe80::52/64 dev eth0 nodad");
        ip("addr add 2001:db8::1/64 dev eth0 nodad");
        let vips = [router.address, "fe80::52".parse().unwrap()];
        assert_eq!(own(links.get("eth0", &vips).await.unwrap().unwrap()), None);
        let mut monitor = LinkMonitor::start().unwrap();
        let set_dad_probes =
            |count| std::fs::write("/proc/sys/net/ipv6/conf/eth0/dad_transmits", count).unwrap();
        set_dad_probes("200");
        ip("addr add fe80::1/64 dev eth0");
        assert_eq!(
            own(links.get("eth0", &vips).await.unwrap().unwrap()),
            None,
            "the address is tentative"
        );
        ip("addr del fe80::1/64 dev eth0");
        set_dad_probes("1");
        ip("addr add fe80::1/64 dev eth0");
        while own(links.get("eth0", &vips).await.unwrap().unwrap()).as_deref() != Some("fe80::1") {
            monitor.next().await.unwrap();
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn only_assigned_addresses_are_local_despite_nonlocal_bind() {
    with_veth_pair(async |_| {
        for family in ["ipv4", "ipv6"] {
            std::fs::write(format!("/proc/sys/net/{family}/ip_nonlocal_bind"), "1").unwrap();
        }
        ip("addr add 10.8.0.1/24 dev eth0");
        ip("addr add 10.8.0.2/24 dev eth0");
        ip("addr add fd08::1/64 dev eth0 nodad");
        ip("addr add fd08::2/64 dev eth0 nodad");

        let is_local = |text: &str| crate::address::is_local(text.parse().unwrap());
        for address in ["10.8.0.1", "10.8.0.2", "fd08::1", "fd08::2"] {
            assert!(is_local(address), "{address}");
        }
        for address in ["10.8.0.3", "192.0.2.1", "fd08::3", "2001:db8::1"] {
            assert!(!is_local(address), "{address}");
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn refreshed_address_outlives_its_first_lifetime() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        addresses
            .set(&eth0, &[vip(10), vip(11)], Duration::ZERO)
            .await
            .unwrap();
        addresses
            .set(&eth0, &[vip(10)], LONG_LIFETIME)
            .await
            .unwrap();
        wait_until("the other address expires", async || {
            !ipv4_addresses(&addresses, &eth0).await.contains(&vip(11))
        })
        .await;
        assert_eq!(ipv4_addresses(&addresses, &eth0).await, [vip(1), vip(10)]);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn macvlan_is_reused_or_replaced_but_other_interfaces_are_kept() {
    with_veth_pair(async |_| {
        let (links, addresses, eth0) = eth0().await;
        let mac = [0, 0, 0x5e, 0, 1, 51];
        let setting = |name| {
            std::fs::read_to_string(format!("/proc/sys/net/{name}"))
                .unwrap()
                .trim()
                .to_owned()
        };
        for family in ["ipv4", "ipv6"] {
            std::fs::write(format!("/proc/sys/net/{family}/conf/eth0/forwarding"), "1").unwrap();
        }
        let device = links.ensure_macvlan("vrrp.51", &eth0, mac).await.unwrap();
        assert_eq!(
            links.ensure_macvlan("vrrp.51", &eth0, mac).await.unwrap(),
            device
        );
        links.set_up(&device).await.unwrap();
        let link = links.get("vrrp.51", &[]).await.unwrap().unwrap();
        assert_eq!(
            (link.interface.index, link.mac, link.up),
            (device.index, Some(mac), true)
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
        let assigned = addresses.list(&device).await.unwrap();
        let is_own = |assigned: &AssignedAddress| {
            assigned.vip.address.to_string().starts_with("fe80::") && assigned.vip.prefix_len == 64
        };
        assert!(
            assigned.len() == 1 && assigned.iter().all(is_own),
            "{assigned:?}"
        );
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
        let renumbered = links
            .ensure_macvlan("vrrp.51", &eth0, [0, 0, 0x5e, 0, 1, 52])
            .await
            .unwrap();
        assert_ne!(
            renumbered.index, device.index,
            "a new VRID replaces the macvlan"
        );
        let device = links.ensure_macvlan("vrrp.51", &eth0, mac).await.unwrap();
        ip("link add other link eth0 type macvlan mode bridge");
        ip("link add frr link eth0 address 00:00:5e:00:01:07 type macvlan mode bridge");
        for name in ["other", "frr", "lo", "eth0"] {
            let error = links
                .ensure_macvlan(name, &eth0, mac)
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains("another interface has this name"), "{error}");
            links.remove(name).await.unwrap();
            assert!(
                links.is_name_taken(name, "eth0", mac).await.unwrap(),
                "{name} was deleted"
            );
        }
        ip("link add eth1 type veth peer name eth2");
        let eth1 = links.get("eth1", &[]).await.unwrap().unwrap().interface;
        let moved = links.ensure_macvlan("vrrp.51", &eth1, mac).await.unwrap();
        assert_ne!(
            moved.index, device.index,
            "a new parent replaces the macvlan"
        );
        links.remove("vrrp.51").await.unwrap();
        ip("link add vrrp.51 link eth0 address 00:00:5e:00:01:33 type macvlan mode private");
        let remaining = links.get("vrrp.51", &[]).await.unwrap().unwrap().interface;
        let recreated = links.ensure_macvlan("vrrp.51", &eth0, mac).await.unwrap();
        assert_ne!(
            recreated.index, remaining.index,
            "keepalived's private macvlan is replaced"
        );
        links.remove("vrrp.51").await.unwrap();
        links.remove("vrrp.51").await.unwrap();
        assert_eq!(links.get("vrrp.51", &[]).await.unwrap(), None);
    });
}

/// Neighbour discovery for such a client, or for a router, needs a link-local source address on the
/// macvlan.
#[test]
#[ignore = "needs network namespaces"]
fn ipv6_vip_on_macvlan_reaches_link_local_client() {
    with_veth_pair(async |veth| {
        let (links, addresses, eth0) = eth0().await;
        let device = links
            .ensure_macvlan("vrrp6.51", &eth0, [0, 0, 0x5e, 0, 2, 51])
            .await
            .unwrap();
        links.set_up(&device).await.unwrap();
        let vip = IpAddr::from([0x2001, 0xdb8, 9, 0, 0, 0, 0, 0x100]);
        addresses
            .set(&device, &[Vip::new(vip, 64)], LONG_LIFETIME)
            .await
            .unwrap();
        // The link-local address must not be derived from the virtual MAC (RFC 9568 section 7.4).
        let own: Vec<IpAddr> = addresses
            .list(&device)
            .await
            .unwrap()
            .iter()
            .map(|own| own.vip.address)
            .collect();
        assert!(
            own.len() > 1 && !own.contains(&"fe80::200:5eff:fe00:233".parse().unwrap()),
            "{own:?}"
        );
        let server = tokio::net::UdpSocket::bind((vip, 0)).await.unwrap();
        let client = veth.on_peer(|| {
            ip("-6 route add 2001:db8:9::/64 dev eth0");
            let client = std::net::UdpSocket::bind("[::]:0").unwrap();
            client.set_nonblocking(true).unwrap();
            tokio::net::UdpSocket::from_std(client).unwrap()
        });
        let retry_interval = Duration::from_millis(500);
        // Retry until the client's address has passed duplicate address detection.
        loop {
            client
                .send_to(b"?", server.local_addr().unwrap())
                .await
                .ok();
            let Ok(request) = timeout(retry_interval, server.recv_from(&mut [0])).await else {
                continue;
            };
            server.send_to(b"!", request.unwrap().1).await.unwrap();
            if let Ok(reply) = timeout(retry_interval, client.recv_from(&mut [0])).await {
                return assert_eq!(reply.unwrap().1.ip(), vip);
            }
        }
    });
}

/// Replacing an IPv6 address keeps its original prefix length, which a deletion must then match.
#[test]
#[ignore = "needs network namespaces"]
fn ipv6_address_is_removed_despite_different_prefix_length() {
    with_veth_pair(async |_| {
        let (_, addresses, eth0) = eth0().await;
        let vip = Vip::new("2001:db8:9::9".parse().unwrap(), 128);
        addresses
            .set(&eth0, &[Vip::new(vip.address, 64)], LONG_LIFETIME)
            .await
            .unwrap();
        addresses.set(&eth0, &[vip], LONG_LIFETIME).await.unwrap();
        let assigned = async || {
            addresses
                .list(&eth0)
                .await
                .unwrap()
                .iter()
                .any(|assigned| assigned.vip.address == vip.address)
        };
        assert!(assigned().await);
        addresses.remove(&eth0, &[vip]).await.unwrap();
        assert!(!assigned().await);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn error_names_address_and_interface() {
    with_veth_pair(async |_| {
        let (_, addresses, _) = eth0().await;
        let gone = Interface {
            index: 99,
            name: "eth9".into(),
        };
        let error = addresses
            .set(&gone, &[vip(10)], Duration::ZERO)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.starts_with("add 10.9.0.10/24 to eth9: "), "{error}");
        addresses.remove(&gone, &[vip(10)]).await.unwrap();
        let error = promote_secondaries("eth9").unwrap_err().to_string();
        assert!(
            error.contains("/proc/sys/net/ipv4/conf/eth9/promote_secondaries"),
            "{error}"
        );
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
        assert_eq!(
            ipv4_addresses(&addresses, &eth0).await,
            [vip(1)],
            "by default the kernel removes both"
        );
        promote_secondaries("eth0").unwrap();
        promote_secondaries("eth0").unwrap();
        addresses.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();
        addresses.remove(&eth0, &vips[..1]).await.unwrap();
        assert_eq!(ipv4_addresses(&addresses, &eth0).await, [vip(1), vips[1]]);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn link_follows_carrier_and_primary_address_excludes_vips() {
    with_veth_pair(async |veth| {
        let (links, addresses, eth0) = eth0().await;
        let mut monitor = LinkMonitor::start().unwrap();
        ip("link set eth0 address 02:00:00:00:00:01");
        addresses
            .set(&eth0, &[vip(10)], LONG_LIFETIME)
            .await
            .unwrap();
        ip("addr add 203.0.113.9/32 dev eth0");
        let vips = [IpAddr::from([203, 0, 113, 9])];
        let link = links.get("eth0", &vips).await.unwrap().unwrap();
        assert_eq!(
            (link.mac, link.up, link.primary_v4),
            (Some([2, 0, 0, 0, 0, 1]), true, Some(LOCAL_ADDRESS))
        );
        ip("addr del 10.9.0.1/24 dev eth0");
        assert_eq!(
            links.get("eth0", &vips).await.unwrap().unwrap().primary_v4,
            None
        );
        veth.on_peer(|| ip("link set eth0 down"));
        while monitor.next().await.unwrap() != LinkChange::Address(eth0.index) {}
        // The kernel reports carrier changes with a delay.
        while links.get("eth0", &vips).await.unwrap().unwrap().up {
            while monitor.next().await.unwrap() != LinkChange::Link(eth0.index) {}
        }
    });
}

fn prefix(text: &str) -> ipnet::IpNet {
    text.parse().unwrap()
}

fn route(to: &str, via: Option<&str>, table: u32) -> Route {
    let via = via.map(|via| via.parse().unwrap());
    Route {
        via,
        device: Some("eth0".to_owned()),
        table,
        ..Route::new(prefix(to))
    }
}

/// Adds or deletes far more routes of another program than a netlink socket has room for.
fn change_foreign_routes(verb: &str) {
    let mut commands = String::new();
    for number in 0..5000 {
        let (high, low) = (number / 256, number % 256);
        commands += &format!("route {verb} 20.{high}.{low}.0/24 dev eth0 proto bgp\n");
        commands += &format!("route {verb} 2001:db8:{number}::/48 dev eth0 proto bgp\n");
    }
    let batch = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&batch, commands).unwrap();
    ip(&format!("-batch {}", batch.path().display()));
}

#[test]
#[ignore = "needs network namespaces"]
fn foreign_routes_do_not_reach_the_monitor() {
    with_veth_pair(async |_| {
        let mut monitor = LinkMonitor::start().unwrap();
        ip("route add 10.20.0.0/16 dev eth0 proto 112");

        // The monitor shares this thread, so every notification that passes the filter stays in its
        // socket.
        change_foreign_routes("add");
        change_foreign_routes("del");
        ip("route del 10.20.0.0/16");

        loop {
            let change = monitor.next().await.unwrap();
            assert_ne!(change, LinkChange::Overrun);
            if change == LinkChange::RoutingRemoved {
                break;
            }
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn kernel_omits_foreign_routes_from_the_dump() {
    with_veth_pair(async |_| {
        change_foreign_routes("add");
        ip("route add 10.20.0.0/16 dev eth0 proto 112 table 1000");
        ip("route add fd20::/64 dev eth0 proto 112");

        let routes = Routes::new(connect().unwrap().0);
        for family in [Family::V4, Family::V6] {
            let dumped = routes.dump(family, |_| true).await.unwrap();
            assert_eq!(dumped.len(), 1, "{family:?}");
        }
    });
}

fn metric(keyword: &str) -> usize {
    METRICS
        .iter()
        .position(|metric| metric.keyword == keyword)
        .unwrap()
}

fn hop(via: &str, weight: u16) -> NextHop {
    let realms = (weight > 1).then_some(Realms { from: 0, to: 9 });
    NextHop {
        via: Some(via.parse().unwrap()),
        device: Some("eth0".to_owned()),
        weight,
        onlink: false,
        realms,
    }
}

#[test]
#[ignore = "needs root"] // A user namespace does not map the rule's range of user IDs.
fn routes_and_rules_are_added_and_removed_without_touching_others_as_root() {
    with_veth_pair(async |_| {
        let (links, _, _) = eth0().await;
        ip("addr add fd09::1/64 dev eth0 nodad");
        let routes = Routes::new(links);
        let rule = |family, from: &str, priority| {
            let (iif, mark) = (
                Some("eth0".to_owned()),
                Some(MarkSelector { mark: 5, mask: 7 }),
            );
            let (from, action) = (Some(prefix(from)), RouteAction::Forward);
            Rule {
                from,
                mark,
                iif,
                action,
                table: 1000,
                priority,
                ..Rule::new(family)
            }
        };
        let routing = Routing {
            routes: vec![
                route("10.20.0.0/16", None, MAIN_TABLE),
                route("0.0.0.0/0", Some("10.9.0.2"), 1000),
                route("fd20::/16", Some("fd09::2"), MAIN_TABLE),
                Route {
                    action: RouteAction::Blackhole,
                    device: None,
                    metric: Some(9),
                    ..route("10.30.0.0/16", None, 7)
                },
                Route {
                    action: RouteAction::Throw,
                    device: None,
                    ..route("10.31.0.0/16", None, 7)
                },
                Route {
                    device: None,
                    hops: vec![hop("10.9.0.2", 1), hop("10.9.0.3", 3)],
                    metrics: [(0, 1400), (6, 9)].into(),
                    ..route("10.32.0.0/16", None, 8)
                },
                Route {
                    preference: Some(1),
                    tos: 0,
                    ..route("fd21::/16", Some("fd09::2"), MAIN_TABLE)
                },
                Route {
                    metrics: [
                        (metric("mtu"), 1300),
                        (metric("rtt"), 800),
                        (metric("features"), 1),
                    ]
                    .into(),
                    locked: [metric("mtu")].into(),
                    congestion: Some("reno".to_owned()),
                    congestion_locked: true,
                    realms: Some(Realms { from: 0, to: 9 }),
                    ..route("10.33.0.0/16", None, 8)
                },
                Route {
                    action: RouteAction::Local,
                    device: Some("lo".to_owned()),
                    ..route("0.0.0.0/0", None, 9)
                },
            ],
            rules: vec![
                rule(Family::V4, "10.9.0.0/24", 500),
                rule(Family::V6, "fd09::/64", 501),
                Rule {
                    protocol: Some(6),
                    destination_ports: Some(Bounds { start: 80, end: 90 }),
                    users: Some(Bounds { start: 0, end: 9 }),
                    suppress_length: Some(0),
                    realms: Some(Realms { from: 7, to: 9 }),
                    tos: 16,
                    ..rule(Family::V4, "10.9.1.0/24", 502)
                },
                Rule {
                    action: RouteAction::Goto(600),
                    table: 0,
                    priority: 503,
                    ..Rule::new(Family::V4)
                },
                Rule {
                    l3mdev: true,
                    priority: 600,
                    ..Rule::new(Family::V4)
                },
            ],
        };
        ip("route add 10.40.0.0/16 dev eth0");
        ip("-6 route add fd40::/16 dev eth0");
        let before = ["route", "-6 route", "rule", "-6 rule"].map(ip_output);
        for _ in 0..2 {
            routes.set(&routing).await.unwrap();
        }
        assert_eq!(
            ip_output("route show 10.20.0.0/16"),
            "10.20.0.0/16 dev eth0 proto 112 scope link"
        );
        assert_eq!(
            ip_output("route show table 1000"),
            "default via 10.9.0.2 dev eth0 proto 112"
        );
        assert_eq!(
            ip_output("-6 route show fd20::/16"),
            "fd20::/16 via fd09::2 dev eth0 proto 112 metric 1024 pref medium"
        );
        assert_eq!(
            ip_output("route show table 7"),
            "blackhole 10.30.0.0/16 proto 112 metric 9 \nthrow 10.31.0.0/16 proto 112"
        );
        assert_eq!(
            ip_output("route show table 8 10.32.0.0/16"),
            "10.32.0.0/16 proto 112 mtu 1400 hoplimit 9 \n\tnexthop via 10.9.0.2 dev eth0 weight 1 \n\tnexthop via \
             10.9.0.3 realm 9 dev eth0 weight 3"
        );
        assert_eq!(
            ip_output("route show table 8 10.33.0.0/16"),
            "10.33.0.0/16 dev eth0 proto 112 scope link realm 9 mtu lock 1300 rtt 100ms features ecn congctl lock reno"
        );
        assert_eq!(
            ip_output("route show table 9"),
            "local default dev lo proto 112 scope host"
        );
        assert!(ip_output("-6 route show fd21::/16").contains("proto 112 metric 1024 pref high"));
        let rule = ip_output("rule show priority 502");
        let selectors = "tos 0x10 fwmark 0x5/0x7 iif eth0 uidrange 0-9 ipproto tcp dport 80-90 lookup 1000 suppress_prefixlength 0";
        assert!(rule.contains(selectors), "{rule}");
        assert!(ip_output("rule show priority 503").contains("from all goto 600 proto 112"));
        assert!(
            ip_output("rule show priority 600")
                .contains("from all lookup [l3mdev-table] proto 112")
        );
        let rule = ip_output("rule show priority 500");
        assert!(
            rule.contains("from 10.9.0.0/24 fwmark 0x5/0x7 iif eth0 lookup 1000 proto 112"),
            "{rule}"
        );
        assert!(ip_output("-6 rule show priority 501").contains("from fd09::/64"));

        // A foreign route to the same network is kept. For IPv6 the conflict is an error.
        let conflicting = |to| Routing {
            routes: vec![route(to, None, MAIN_TABLE)],
            rules: Vec::new(),
        };
        for _ in 0..2 {
            routes.set(&conflicting("10.40.0.0/16")).await.unwrap();
        }
        let both = "10.40.0.0/16 dev eth0 proto 112 scope link \n10.40.0.0/16 dev eth0 scope link";
        assert_eq!(ip_output("route show 10.40.0.0/16"), both);
        routes.remove(&conflicting("10.40.0.0/16")).await.unwrap();
        assert_eq!(
            ip_output("route show 10.40.0.0/16"),
            "10.40.0.0/16 dev eth0 scope link"
        );
        let error = routes.set(&conflicting("fd40::/16")).await.unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("add the route unicast fd40::/16 dev eth0: File exists"),
            "{error}"
        );
        routes.remove(&conflicting("fd40::/16")).await.unwrap();

        // A different gateway makes a different route, but renaming the interface does not.
        let via_gateway = |via| Routing {
            routes: vec![route("fd22::/16", Some(via), MAIN_TABLE)],
            rules: Vec::new(),
        };
        routes.set(&via_gateway("fd09::2")).await.unwrap();
        routes
            .remove_all_except(&Routing {
                routes: [routing.routes.clone(), via_gateway("fd09::3").routes].concat(),
                ..routing.clone()
            })
            .await
            .unwrap();
        routes.set(&via_gateway("fd09::3")).await.unwrap();
        assert!(ip_output("-6 route show fd22::/16").starts_with("fd22::/16 via fd09::3 dev eth0"));
        ip("link set eth0 name eth5");
        routes.remove(&via_gateway("fd09::3")).await.unwrap();
        ip("link set eth5 name eth0");
        assert_eq!(ip_output("-6 route show fd22::/16"), "");

        // Stale routes and rules are removed, except the listed ones.
        let kept = Routing {
            routes: routing.routes[..1].to_vec(),
            rules: routing.rules[..1].to_vec(),
        };
        routes.remove_all_except(&kept).await.unwrap();
        assert_eq!(
            ip_output("route show table 1000") + &ip_output("-6 rule show priority 501"),
            ""
        );
        assert!(
            ip_output("route").contains("10.20.0.0/16")
                && ip_output("rule").contains("lookup 1000")
        );
        for _ in 0..2 {
            routes.remove(&routing).await.unwrap();
        }
        assert_eq!(
            ["route", "-6 route", "rule", "-6 rule"].map(ip_output),
            before
        );
    });
}

/// Requires Linux 5.18, which stores the protocol of an address.
#[test]
#[ignore = "needs network namespaces"]
fn static_addresses_are_restored_and_foreign_ones_are_kept() {
    with_veth_pair(async |_| {
        let (links, addresses, interface) = eth0().await;
        ip("addr add 10.9.0.8/24 dev eth0");
        let statics = [vip(7), vip(8)];
        for _ in 0..2 {
            addresses.add_static(&interface, &statics).await.unwrap();
        }
        assert!(
            ipv4_addresses(&addresses, &interface)
                .await
                .contains(&vip(7))
        );
        let ipv6 = Vip::new("fd09::7".parse().unwrap(), 64);
        addresses.add_static(&interface, &[ipv6]).await.unwrap();
        let shown = ip_output("-6 addr show dev eth0 to fd09::7");
        assert!(
            shown.contains("nodad") && !shown.contains("tentative"),
            "{shown}"
        );
        let own = links.get("eth0", &[]).await.unwrap().unwrap().own_addresses;
        assert!(
            own.contains(&vip(7).address),
            "a static address is not a VIP: {own:?}"
        );
        ip("addr del 10.9.0.7/24 dev eth0");
        addresses.add_static(&interface, &statics).await.unwrap();
        assert!(
            ipv4_addresses(&addresses, &interface)
                .await
                .contains(&vip(7)),
            "the deleted address is restored"
        );
        addresses.remove_static(&interface, &statics).await.unwrap();
        let remaining = ipv4_addresses(&addresses, &interface).await;
        assert!(
            remaining.contains(&vip(8)) && !remaining.contains(&vip(7)),
            "{remaining:?}"
        );
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn removing_vip_keeps_prefix_route_of_slaac_address() {
    with_veth_pair(async |_| {
        ip("address add 2001:db8::1/64 dev eth0 nodad valid_lft 3600 preferred_lft 3600");
        let (links, addresses) = connect().unwrap();
        let vip = Vip::new("2001:db8::10".parse().unwrap(), 64);
        let link = links.get("eth0", &[vip.address]).await.unwrap().unwrap();
        let lifetime = LONG_LIFETIME;
        addresses
            .set(
                &link.interface,
                &[link.without_duplicate_route(vip)],
                lifetime,
            )
            .await
            .unwrap();
        addresses
            .set(
                &link.interface,
                &[link.without_duplicate_route(vip)],
                lifetime,
            )
            .await
            .unwrap();
        addresses.remove(&link.interface, &[vip]).await.unwrap();
        let shown = ip_output("-6 route show 2001:db8::/64");
        let remaining = shown
            .split("expires ")
            .nth(1)
            .and_then(|rest| rest.split("sec").next()?.parse::<u32>().ok());
        assert!(
            remaining.is_some_and(|remaining| remaining > 3000),
            "{shown}"
        );
        // A /128 address, as assigned by DHCPv6, has no prefix route to share.
        ip("address del 2001:db8::1/64 dev eth0");
        ip("address add 2001:db8::1/128 dev eth0 nodad");
        let link = links.get("eth0", &[vip.address]).await.unwrap().unwrap();
        assert_eq!(link.without_duplicate_route(vip), vip);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn link_with_a_latin_1_alias_is_looked_up_and_monitored() {
    use std::os::unix::ffi::OsStrExt;

    with_veth_pair(async |_| {
        let mut monitor = LinkMonitor::start().unwrap();
        let mut command = std::process::Command::new("ip");
        command.args(["link", "set", "eth0", "alias"]);
        let status = command
            .arg(std::ffi::OsStr::from_bytes(b"B\xfcro"))
            .status();
        assert!(status.unwrap().success());

        let (links, _) = connect().unwrap();
        let eth0 = links.get("eth0", &[]).await.unwrap().unwrap();
        assert!(eth0.up && eth0.mac.is_some());

        let tables = crate::neighbour::NeighbourTables::read(&links)
            .await
            .unwrap();
        assert_eq!(tables.devices[&eth0.interface.index].name, "eth0");

        ip("link set eth0 down");
        while monitor.next().await.unwrap() != LinkChange::Link(eth0.interface.index) {}
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn dormant_link_is_down() {
    with_veth_pair(async |_| {
        ip("link set eth0 mode dormant state dormant");
        let (links, _) = connect().unwrap();
        assert!(!links.get("eth0", &[]).await.unwrap().unwrap().up);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn alternative_name_is_explained() {
    with_veth_pair(async |_| {
        ip("link property add dev eth0 altname uplink");
        let explanation = explain_alternative_name("uplink").unwrap();
        assert!(explanation.ends_with("configure eth0 instead"));
        assert_eq!(explain_alternative_name("eth0"), None);
        assert_eq!(explain_alternative_name("eth9"), None);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn list_of_addresses_is_complete_while_others_are_deleted() {
    with_veth_pair(async |_| {
        let (links, addresses) = connect().unwrap();
        let eth0 = links.get("eth0", &[]).await.unwrap().unwrap().interface;
        let vip = |host| Vip::new([0xfd09, 0, 0, 0, 0, 0, 0, host].into(), 128);
        let vips: Vec<_> = (1..=1200).map(vip).collect();
        addresses.set(&eth0, &vips, LONG_LIFETIME).await.unwrap();

        // The kernel lists the newest address first, so each deletion shifts the kept ones.
        let (kept, deleted) = vips.split_at(1100);
        let (_, other_client) = connect().unwrap();
        other_client.adopt(&eth0, deleted.iter().copied());
        let delete = async {
            for vip in deleted {
                other_client.remove(&eth0, &[*vip]).await.unwrap();
            }
        };

        let (listed, ()) = tokio::join!(addresses.list(&eth0), delete);
        let listed: Vec<_> = listed.unwrap().iter().map(|it| it.vip.address).collect();
        assert!(kept.iter().all(|vip| listed.contains(&vip.address)));
    });
}
