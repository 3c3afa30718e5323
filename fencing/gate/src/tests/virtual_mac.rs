//! Fencing of virtual MAC devices and other macvlans.

use super::*;

const MAC: &str = "00:00:5e:00:01:33";
pub(super) const MAC_BYTES: [u8; 6] = [0, 0, 0x5e, 0, 1, 0x33];
pub(super) const DEVICE: &str = "vrrp.51";

/// The VIP on a macvlan of the director's `eth0`, and nowhere else.
pub(super) fn lan() -> Lan {
    let lan = Lan::new();
    // By default, eth1 would answer ARP for the VIP with its own MAC.
    lan.director.ip("link set eth1 down");
    lan.director.ip(&format!("addr del {VIP}/24 dev eth0"));
    lan.director.ip(&format!(
        "link add link eth0 name {DEVICE} address {MAC} type macvlan mode bridge"
    ));
    lan.director.ip(&format!("link set {DEVICE} up"));
    lan.director.ip(&format!("addr add {VIP}/32 dev {DEVICE}"));
    for device in ["eth0", DEVICE] {
        // sysctl needs a slash in place of a dot in an interface name.
        let name = device.replace('.', "/");
        lan.director
            .command("sysctl", &format!("-w net.ipv4.conf.{name}.arp_ignore=1"));
        lan.director
            .command("sysctl", &format!("-w net.ipv4.conf.{name}.rp_filter=2"));
    }
    lan
}

fn vmac_config() -> GateConfig {
    GateConfig {
        virtual_macs: vec![VirtualMac {
            instance: group(WEB, VIP),
            device: DEVICE.into(),
        }],
        ..config()
    }
}

pub(super) fn gate(lan: &Lan) -> Gate {
    lan.director
        .run(|| acquire().install(ID, &groups(), &vmac_config()).unwrap())
}

/// Generates several kinds of traffic on the device, and counts the frames that reach the client.
fn frames_from_virtual_mac(lan: &Lan) -> usize {
    let capture = lan.client.packet_socket("p0", ETH_P_ALL);
    let packet = lan.director.packet_socket(DEVICE, ETH_P_ALL);
    // Three frames from a packet socket, then an IGMP report and an ARP request from the kernel.
    packet.send(&arp(1, packet.mac, DIRECTOR, CLIENT));
    packet.send(&arp(2, packet.mac, Ipv4Addr::new(10, 9, 0, 77), CLIENT));
    packet.send(&ip_frame(packet.mac, DIRECTOR, 17, &[0; 8]));
    lan.director.run(|| {
        let socket = socket2::Socket::from(UdpSocket::bind(("0.0.0.0", 0)).unwrap());
        let index = nix::net::if_::if_nametoindex(DEVICE).unwrap();
        let interface = socket2::InterfaceIndexOrAddress::Index(index);
        socket
            .join_multicast_v4_n(&Ipv4Addr::new(224, 0, 0, 99), &interface)
            .unwrap();
        socket.bind_device(Some(DEVICE.as_bytes())).unwrap();
        let unused_address = std::net::SocketAddrV4::new(Ipv4Addr::new(10, 9, 0, 99), 9);
        // A closed gate causes an error.
        drop(socket.send_to(b"?", &unused_address.into()));
    });
    capture
        .frames_within(SECOND / 5)
        .iter()
        .filter(|frame| frame.bytes[6..12] == MAC_BYTES)
        .count()
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_blocks_all_output_of_virtual_mac() {
    let lan = lan();
    assert!(
        eventually(|| frames_from_virtual_mac(&lan) > 4),
        "control: frames pass without a gate"
    );
    let mut gate = gate(&lan);
    assert_eq!(
        (frames_from_virtual_mac(&lan), lan.arp_replies(VIP)),
        (0, 0)
    );
    assert_eq!(
        lan.arp_replies(DIRECTOR),
        3,
        "the parent interface is unaffected"
    );
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert!(frames_from_virtual_mac(&lan) >= 3);
    assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (3, 0));
    let capture = lan.client.packet_socket("br0", ARP);
    capture.send(&arp(1, capture.mac, CLIENT, VIP));
    let reply = capture.receive(|frame| is_arp_reply(frame, VIP));
    assert_eq!(
        (&reply.bytes[6..12], &reply.bytes[22..28]),
        (&MAC_BYTES[..], &MAC_BYTES[..])
    );
    sleep_until(arm_briefly(&mut gate, || lan.arp_replies(VIP) == 3));
    assert_eq!(
        (frames_from_virtual_mac(&lan), lan.arp_replies(VIP)),
        (0, 0),
        "the lease has expired"
    );
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert!(frames_from_virtual_mac(&lan) >= 3);
    gate.release(&web()).unwrap();
    assert_eq!(
        (frames_from_virtual_mac(&lan), lan.arp_replies(VIP)),
        (0, 0)
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_blocks_input_of_virtual_mac() {
    let lan = lan();
    // If a switch floods frames for the virtual MAC, only the holder may forward them.
    lan.use_vip_as_gateway();
    lan.client.ip(&format!(
        "neigh replace {VIP} lladdr {MAC} dev br0 nud permanent"
    ));
    let passes = || lan.forwards(SECOND / 20);
    assert!(passes(), "control: packets are forwarded without a gate");
    let mut gate = gate(&lan);
    assert!(!passes());
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert!(passes());
    // Frames for the parent's own MAC are always forwarded.
    gate.close().unwrap();
    let own_mac = format_mac(lan.director.packet_socket("eth0", ETH_P_ALL).mac);
    lan.client.ip(&format!(
        "neigh replace {VIP} lladdr {own_mac} dev br0 nud permanent"
    ));
    assert!(passes());
}

#[test]
#[ignore = "needs network namespaces"]
fn adoption_keeps_virtual_mac_open() {
    let lan = lan();
    let mut first = gate(&lan);
    first.hold(&web()).unwrap();
    first.arm(lease_now() + LONG_LEASE).unwrap();
    drop(first);
    let gate = lan.director.run(move || {
        let mut ruleset = acquire();
        assert!(ruleset.holds_only(&web(), &vmac_config()).unwrap());
        assert!(
            !ruleset.holds_only(&web(), &config()).unwrap(),
            "the device is no longer configured"
        );
        ruleset.adopt(&groups(), &vmac_config()).unwrap()
    });
    assert_eq!(gate.held(), web());
    assert_eq!(lan.arp_replies(VIP), 3);
    assert!(frames_from_virtual_mac(&lan) >= 3);
}

#[test]
#[ignore = "needs network namespaces"]
fn vips_on_ordinary_macvlan_are_fenced() {
    let lan = Lan::new();
    lan.director.ip(&format!("addr del {VIP}/24 dev eth0"));
    lan.director
        .ip("link add link eth0 name lan0 type macvlan mode bridge");
    lan.director.ip("link set lan0 up");
    lan.director.ip(&format!("addr add {VIP}/32 dev lan0"));
    assert!(eventually(|| lan.arp_replies(VIP) == 3));
    let mut gate = lan.director.run(|| {
        let config = GateConfig {
            vrrp_interfaces: vec!["lan0".into(), "eth0".into()],
            ..GateConfig::default()
        };
        acquire().install(ID, &groups(), &config).unwrap()
    });
    let (client, director) = (
        lan.client.packet_socket("p0", ETH_P_ALL),
        lan.director.packet_socket("lan0", ARP),
    );
    let announce = || {
        director.send(&arp(1, director.mac, VIP, VIP));
        client
            .frames_within(SECOND / 20)
            .iter()
            .any(|frame| is_arp_from(frame, VIP))
    };
    assert_eq!((lan.arp_replies(VIP), announce()), (0, false));
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!((lan.arp_replies(VIP), announce()), (3, true));
}
