//! Fencing of IPv6 traffic and neighbour discovery.

use super::*;
use std::net::{Ipv6Addr, SocketAddrV6};

const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 0x10);
const OTHER6: Ipv6Addr = Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 0x11);
const DIRECTOR6: Ipv6Addr = Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 1);
const CLIENT6: Ipv6Addr = Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 0x100);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);
const IPV6: u16 = 0x86dd;
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;

fn group6(vrid: u8, address: Ipv6Addr) -> GroupDefinition {
    GroupDefinition {
        family: Family::V6,
        vrid,
        addresses: vec![address.into()],
        zones: Vec::new(),
    }
}

fn groups6() -> Vec<GroupDefinition> {
    vec![group6(WEB, VIP6), group6(API, OTHER6)]
}

/// A [`Lan`] with IPv6 addresses. The director has both VIPs.
struct Lan6(Lan);

impl Lan6 {
    fn new() -> Self {
        let lan = Lan::new();
        for address in [DIRECTOR6, VIP6, OTHER6] {
            lan.director
                .ip(&format!("addr add {address}/64 dev eth0 nodad"));
        }
        lan.client
            .ip(&format!("addr add {CLIENT6}/64 dev br0 nodad"));
        let lan = Self(lan);
        assert!(
            eventually(|| [DIRECTOR6, VIP6, OTHER6]
                .into_iter()
                .all(|address| lan.nd_replies(address) > 0)),
            "the LAN does not come up"
        );
        lan
    }

    fn gate(&self, groups: Vec<GroupDefinition>) -> Gate {
        self.0
            .director
            .run(move || acquire().install(ID, &groups, &config()).unwrap())
    }

    /// How many of three neighbour solicitations from the client get a reply.
    fn nd_replies(&self, target: Ipv6Addr) -> usize {
        let capture = self.0.client.packet_socket("br0", IPV6);
        let [.., a, b, c] = target.octets();
        let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c]);
        let solicitation = discovery(SOLICITATION, capture.mac, CLIENT6, group, target);
        capture.count_replies(&solicitation, |frame| is_advertisement_for(frame, target))
    }

    fn echoes(&self, target: Ipv6Addr) -> bool {
        self.0.echoes_from(CLIENT6.into(), target.into())
    }
}

fn frame(from: [u8; 6], source: Ipv6Addr, to: Ipv6Addr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
    let [.., a, b, c, d] = to.octets();
    let ethernet = [&[0x33, 0x33, a, b, c, d], &from[..], &IPV6.to_be_bytes()].concat();
    let header = [
        &[0x60, 0, 0, 0],
        &length[..],
        &[protocol, 255],
        &source.octets(),
        &to.octets(),
    ]
    .concat();
    [ethernet, header, payload.to_vec()].concat()
}

/// A neighbour discovery message with a link-layer address option.
fn discovery(kind: u8, from: [u8; 6], source: Ipv6Addr, to: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let (flags, option) = if kind == ADVERTISEMENT {
        (0x20, 2)
    } else {
        (0, 1)
    };
    let mut message = [
        &[kind, 0, 0, 0, flags, 0, 0, 0],
        &target.octets()[..],
        &[option, 1],
        &from,
    ]
    .concat();
    let length = u8::try_from(message.len()).unwrap();
    let covered = [
        &source.octets()[..],
        &to.octets(),
        &[0, 0, 0, length, 0, 0, 0, ICMPV6],
        &message,
    ]
    .concat();
    let sum = covered
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]))
        .sum::<u32>();
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    frame(from, source, to, ICMPV6, &message)
}

fn is_from(frame: &Frame, source: Ipv6Addr) -> bool {
    frame.bytes.len() >= 54
        && frame.bytes[12..14] == IPV6.to_be_bytes()
        && frame.bytes[22..38] == source.octets()
}

/// Whether the frame is a neighbour advertisement for `target`.
fn is_advertisement_for(frame: &Frame, target: Ipv6Addr) -> bool {
    let bytes = &frame.bytes;
    bytes.len() >= 78
        && bytes[12..14] == IPV6.to_be_bytes()
        && (bytes[20], bytes[54]) == (ICMPV6, ADVERTISEMENT)
        && bytes[62..78] == target.octets()
}

#[test]
#[ignore = "needs network namespaces"]
fn vip_answers_only_while_held_and_armed() {
    let lan = Lan6::new();
    assert_eq!(
        (lan.nd_replies(VIP6), lan.nd_replies(OTHER6)),
        (3, 3),
        "control: the VIP answers without a gate"
    );
    assert!(lan.echoes(VIP6) && lan.echoes(OTHER6));
    let mut gate = lan.gate(groups6());
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!(
        (lan.nd_replies(VIP6), lan.nd_replies(OTHER6)),
        (0, 0),
        "armed but not held"
    );
    assert!(!lan.echoes(VIP6));
    assert!(
        lan.nd_replies(DIRECTOR6) == 3 && lan.echoes(DIRECTOR6),
        "the director's own address is not guarded"
    );
    gate.hold(&[group6(WEB, VIP6)]).unwrap();
    assert_eq!((lan.nd_replies(VIP6), lan.nd_replies(OTHER6)), (3, 0));
    assert_eq!((lan.echoes(VIP6), lan.echoes(OTHER6)), (true, false));
    gate.release(&[group6(WEB, VIP6)]).unwrap();
    assert_eq!((lan.nd_replies(VIP6), lan.echoes(VIP6)), (0, false));

    // The second round has no idle VIP, and so no tagging.
    for held in [vec![group6(WEB, VIP6)], groups6()] {
        gate.hold(&held).unwrap();
        gate.adapt().unwrap();
        sleep_until(arm_briefly(&mut gate, || lan.nd_replies(VIP6) == 3));
        assert_eq!(
            (lan.nd_replies(VIP6), lan.echoes(VIP6)),
            (0, false),
            "the lease has expired"
        );
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_blocks_vips_on_other_interfaces() {
    let lan = Lan6::new();
    // Solicit by unicast, because multicast only reaches interfaces that have joined the address's
    // group.
    let mac = lan.0.director.packet_socket("eth1", IPV6).mac;
    let is_answered = |capture: &PacketSocket| {
        let mut solicitation = discovery(SOLICITATION, capture.mac, CLIENT6, VIP6, VIP6);
        solicitation[..6].copy_from_slice(&mac);
        capture.send(&solicitation);
        capture
            .frames_within(SECOND / 20)
            .iter()
            .any(|frame| is_advertisement_for(frame, VIP6))
    };
    let capture = lan.0.client.packet_socket("br0", IPV6);
    lan.0.client.ip("link set p0 down");
    lan.0
        .director
        .ip(&format!("addr add {VIP6}/64 dev eth1 nodad"));
    assert!(
        eventually(|| is_answered(&capture)),
        "control: eth1 answers without a gate"
    );
    let _gate = lan.gate(groups6());
    assert!(!is_answered(&capture));
}

#[test]
#[ignore = "needs network namespaces"]
fn families_are_fenced_independently() {
    let lan = Lan6::new();
    let mut gate = lan.gate([groups(), groups6()].concat());
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate.hold(&web()).unwrap();
    assert_eq!((lan.0.arp_replies(VIP), lan.nd_replies(VIP6)), (3, 0));
    assert_eq!(
        adverts_that_pass(&lan).0,
        [(WEB, 0)],
        "the VRID is only held for IPv4"
    );
    gate.hold(&[group6(WEB, VIP6)]).unwrap();
    gate.release(&web()).unwrap();
    assert_eq!((lan.0.arp_replies(VIP), lan.nd_replies(VIP6)), (0, 3));
    assert_eq!(adverts_that_pass(&lan).0, [(WEB, 150), (WEB, 0)]);
}

#[test]
#[ignore = "needs network namespaces"]
fn adoption_keeps_held_groups_of_both_families() {
    let lan = Lan6::new();
    let all = || [groups(), groups6()].concat();
    let mut gate = lan.gate(all());
    gate.hold(&[group(WEB, VIP), group6(API, OTHER6)]).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    drop(gate);
    let gate = lan.0.director.run(move || {
        let mut ruleset = acquire();
        assert_eq!(
            ruleset.stale_addresses(&groups()).unwrap(),
            [IpAddr::from(VIP6), OTHER6.into()]
        );
        assert!(
            ruleset
                .holds_only(&[group(WEB, VIP), group6(API, OTHER6)], &config())
                .unwrap()
        );
        assert!(
            !ruleset
                .holds_only(&[group(WEB, VIP), group6(WEB, OTHER6)], &config())
                .unwrap()
        );
        ruleset.adopt(&all(), &config()).unwrap()
    });
    assert_eq!(gate.held(), [group(WEB, VIP), group6(API, OTHER6)]);
    assert_eq!((lan.nd_replies(VIP6), lan.nd_replies(OTHER6)), (0, 3));
}

/// Sends advertisements from a raw socket and from a packet socket. Returns those of each that
/// reach the client.
fn adverts_that_pass(lan: &Lan6) -> (Adverts, Adverts) {
    let lan = &lan.0;
    let capture = lan.client.packet_socket("p0", ETH_P_ALL);
    let index = lan
        .director
        .run(|| nix::net::if_::if_nametoindex("eth0").unwrap());
    let raw = lan.director.run(|| {
        use socket2::{Domain, Protocol, Socket, Type};
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::from(112))).unwrap();
        socket.bind_device(Some(b"eth0")).unwrap();
        socket
            .bind(&SocketAddrV6::new(DIRECTOR6, 0, 0, 0).into())
            .unwrap();
        socket
    });
    let packet = lan.director.packet_socket("eth0", IPV6);
    let adverts_in = |frames: Vec<Frame>| {
        let adverts = frames
            .into_iter()
            .filter(|frame| is_from(frame, DIRECTOR6) && frame.bytes[20] == 112);
        adverts
            .map(|frame| (frame.bytes[55], frame.bytes[56]))
            .collect::<Vec<_>>()
    };
    let adverts = [(WEB, 150), (WEB, 0), (API, 150)].map(|(vrid, priority)| {
        [&[0x31, vrid, priority, 1, 0, 100, 0, 0], &VIP6.octets()[..]].concat()
    });
    for advert in &adverts {
        // A closed gate causes EPERM.
        drop(raw.send_to(advert, &SocketAddrV6::new(ROUTERS, 0, 0, index).into()));
    }
    let by_raw = adverts_in(capture.frames_within(SECOND / 20));
    for advert in &adverts {
        packet.send(&frame(packet.mac, DIRECTOR6, ROUTERS, 112, advert));
    }
    (by_raw, adverts_in(capture.frames_within(SECOND / 20)))
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_passes_only_priority_zero_advertisements() {
    let lan = Lan6::new();
    let all = vec![(WEB, 150), (WEB, 0), (API, 150)];
    assert_eq!(adverts_that_pass(&lan), (all.clone(), all));
    let mut gate = lan.gate(groups6());
    assert_eq!(adverts_that_pass(&lan), (vec![(WEB, 0)], vec![(WEB, 0)]));
    gate.hold(&[group6(WEB, VIP6)]).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    let open = vec![(WEB, 150), (WEB, 0)];
    assert_eq!(adverts_that_pass(&lan), (open.clone(), open));
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_blocks_packet_and_raw_sockets() {
    let lan = Lan6::new();
    let (client, director) = (
        lan.0.client.packet_socket("p0", ETH_P_ALL),
        lan.0.director.packet_socket("eth0", IPV6),
    );
    let index = lan
        .0
        .director
        .run(|| nix::net::if_::if_nametoindex("eth0").unwrap());
    let raw = lan.0.director.run(|| {
        use socket2::{Domain, Protocol, Socket, Type};
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).unwrap();
        socket
            .bind(&SocketAddrV6::new(DIRECTOR6, 0, 0, 0).into())
            .unwrap();
        socket
    });
    // Only the solicitation may pass a closed gate, because a BACKUP must be able to resolve the
    // VIP.
    let announce = || {
        director.send(&discovery(
            ADVERTISEMENT,
            director.mac,
            VIP6,
            ALL_NODES,
            VIP6,
        ));
        let from_vip = client
            .frames_within(SECOND / 20)
            .iter()
            .any(|frame| is_advertisement_for(frame, VIP6));
        director.send(&discovery(
            ADVERTISEMENT,
            director.mac,
            DIRECTOR6,
            ALL_NODES,
            VIP6,
        ));
        let from_own_address = client
            .frames_within(SECOND / 20)
            .iter()
            .any(|frame| is_advertisement_for(frame, VIP6));
        director.send(&discovery(
            SOLICITATION,
            director.mac,
            DIRECTOR6,
            ALL_NODES,
            VIP6,
        ));
        let solicitation = client
            .frames_within(SECOND / 20)
            .iter()
            .any(|frame| is_from(frame, DIRECTOR6));
        director.send(&frame(director.mac, VIP6, ALL_NODES, 17, &[0; 8]));
        let packet = client
            .frames_within(SECOND / 20)
            .iter()
            .any(|frame| is_from(frame, VIP6));
        let message = &discovery(ADVERTISEMENT, director.mac, DIRECTOR6, ALL_NODES, VIP6)[54..];
        drop(raw.send_to(message, &SocketAddrV6::new(ALL_NODES, 0, 0, index).into()));
        let by_raw = client
            .frames_within(SECOND / 20)
            .iter()
            .any(|frame| is_advertisement_for(frame, VIP6));
        [from_vip, from_own_address, solicitation, packet, by_raw]
    };
    assert_eq!(announce(), [true; 5]);
    let mut gate = lan.gate(groups6());
    assert_eq!(announce(), [false, false, true, false, false]);
    gate.hold(&[group6(WEB, VIP6)]).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!(announce(), [true; 5]);
}

#[test]
#[ignore = "needs network namespaces"]
fn backup_can_exchange_traffic_with_master() {
    let lan = Lan6::new();
    let _gate = lan.gate(groups6());
    // The client acts as the MASTER, and the director as a BACKUP.
    for vip in [VIP6, OTHER6] {
        lan.0.director.ip(&format!("addr del {vip}/64 dev eth0"));
        lan.0.client.ip(&format!("addr add {vip}/64 dev br0 nodad"));
    }
    let server = lan.0.client.run(|| UdpSocket::bind((VIP6, 9)).unwrap());
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let socket = lan.0.director.run(|| {
        let socket = UdpSocket::bind((DIRECTOR6, 9)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.send_to(b"to a VIP", (VIP6, 9)).unwrap();
        socket
    });
    let mut bytes = [0; 16];
    let (length, from) = server.recv_from(&mut bytes).unwrap();
    server.send_to(&bytes[..length], from).unwrap();
    assert!(
        socket.recv_from(&mut bytes).is_ok(),
        "no reply from the MASTER's VIP"
    );
    // The MASTER's unsolicited advertisement must update the BACKUP's cache.
    let capture = lan.0.client.packet_socket("br0", IPV6);
    let mut announcement = discovery(ADVERTISEMENT, [2, 0, 0, 0, 0, 9], VIP6, ALL_NODES, VIP6);
    announcement[6..12].copy_from_slice(&capture.mac);
    capture.send(&announcement);
    let neighbours =
        || String::from_utf8(lan.0.director.command("ip", "neigh show fd09::10").stdout).unwrap();
    assert!(
        eventually(|| neighbours().contains("02:00:00:00:00:09")),
        "announcement not received: {}",
        neighbours()
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_passes_routed_traffic() {
    let lan = Lan6::new();
    let lan = &lan;
    // The remote host is the MASTER. The director is a BACKUP and its router.
    let remote = Host::new();
    remote.ip(&format!(
        "link add eth0 type veth peer name eth2 netns {}",
        lan.0.director.thread_id()
    ));
    remote.ip("link set eth0 up");
    remote.ip("addr add fd08::2/64 dev eth0 nodad");
    lan.0.director.ip("link set eth2 up");
    lan.0.director.ip("addr add fd08::1/64 dev eth2 nodad");
    remote.ip("route add default via fd08::1");
    lan.0
        .director
        .command("sysctl", "-w net.ipv6.conf.all.forwarding=1");
    lan.0.director.ip(&format!("addr del {VIP6}/64 dev eth0"));
    lan.0
        .director
        .ip(&format!("route add {VIP6}/128 via fd08::2"));
    remote.ip(&format!("addr add {VIP6}/128 dev eth0 nodad"));
    let _gate = lan.gate(groups6());
    let server = lan.0.client.run(|| UdpSocket::bind((CLIENT6, 9)).unwrap());
    server.set_read_timeout(Some(DROP_WINDOW)).unwrap();
    let socket = remote.run(|| UdpSocket::bind((VIP6, 9)).unwrap());
    // The first packet may be delayed by neighbour discovery.
    let passes = eventually(|| {
        socket.send_to(b"through", (CLIENT6, 9)).unwrap();
        server.recv_from(&mut [0; 16]).is_ok()
    });
    assert!(passes, "the MASTER's traffic must be routed");
}

#[test]
#[ignore = "needs network namespaces"]
fn no_accept_vip_takes_part_in_neighbour_discovery() {
    let lan = Lan6::new();
    let mut gate = lan.gate(groups6());
    gate.hold(&groups6()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate.set_no_accept(&[VIP6.into()]).unwrap();
    assert_eq!((lan.nd_replies(VIP6), lan.echoes(VIP6)), (3, false));
    assert_eq!((lan.nd_replies(OTHER6), lan.echoes(OTHER6)), (3, true));
    // Neighbours confirm a cached address by unicast.
    let capture = lan.0.client.packet_socket("br0", IPV6);
    let mut solicitation = discovery(SOLICITATION, capture.mac, CLIENT6, VIP6, VIP6);
    let director = lan.0.director.packet_socket("eth0", IPV6).mac;
    solicitation[..6].copy_from_slice(&director);
    capture.send(&solicitation);
    capture.receive(|frame| is_advertisement_for(frame, VIP6));
    // The reply to a solicitation from the VIP must be accepted too.
    lan.0.director.ip("neigh flush dev eth0");
    lan.0.director.run(|| {
        UdpSocket::bind((VIP6, 0))
            .unwrap()
            .send_to(b"hello", (CLIENT6, ECHO))
            .unwrap()
    });
    let datagram = |frame: &Frame| is_from(frame, VIP6) && frame.bytes[20] == 17;
    capture.receive(datagram);
}

/// The first configuration has no rules for IPv6, and room for only one IPv4 address.
#[test]
#[ignore = "needs network namespaces"]
fn reconfiguration_fences_more_addresses_and_a_new_family() {
    let lan = Lan6::new();
    let mut gate = lan.gate(web());
    let mentions_ipv6_vips = || {
        let chain = lan
            .0
            .director
            .command("nft", "list chain inet hamesh input")
            .stdout;
        String::from_utf8(chain).unwrap().contains("ip6 daddr")
    };
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert!(
        lan.echoes(VIP6) && lan.0.echoes(OTHER_VIP),
        "control: these addresses are not guarded yet"
    );
    assert!(!mentions_ipv6_vips());

    let all = [groups(), groups6()].concat();
    gate.reconfigure(&all, &config()).unwrap();
    assert!(mentions_ipv6_vips());
    assert_eq!(
        [lan.0.echoes(VIP), lan.0.echoes(OTHER_VIP), lan.echoes(VIP6)],
        [true, false, false]
    );
    gate.hold(&all).unwrap();
    assert_eq!(
        [lan.0.echoes(VIP), lan.0.echoes(OTHER_VIP), lan.echoes(VIP6)],
        [true; 3]
    );
}
