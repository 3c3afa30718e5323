//! Fencing of IPv4 and ARP traffic.

use super::*;
use std::assert_matches;

/// A VRRPv3 advertisement.
fn advert(vrid: u8, priority: u8) -> Vec<u8> {
    [&[0x31, vrid, priority, 1, 0, 100, 0, 0], &VIP.octets()[..]].concat()
}

fn authenticated(vrid: u8, priority: u8) -> Vec<u8> {
    let header = [
        &[112, 4, 0, 0][..],
        &DIRECTOR.octets(),
        &[0, 0, 0, 1],
        &[7; 12],
    ]
    .concat();
    [header, advert(vrid, priority)].concat()
}

/// Sends advertisements from a raw socket and from a packet socket. Returns those of each that
/// reach the client.
pub(super) fn adverts_that_pass(lan: &Lan) -> (Adverts, Adverts) {
    let capture = lan.client.packet_socket("p0", ETH_P_ALL);
    let raw = lan.director.run(|| {
        use socket2::{Domain, Protocol, Socket, Type};
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(112))).unwrap();
        socket.bind_device(Some(b"eth0")).unwrap();
        socket
    });
    let packet = lan.director.packet_socket("eth0", ETH_P_ALL);
    let adverts_in = |frames: Vec<Frame>| {
        let parse = |frame: &Frame| match frame.bytes.get(23) {
            Some(112) => Some((frame.bytes[35], frame.bytes[36])),
            Some(51) => Some((frame.bytes[34 + 25], frame.bytes[34 + 26])),
            _ => None,
        };
        frames
            .iter()
            .filter(|frame| is_ip_from(frame, DIRECTOR))
            .filter_map(parse)
            .collect::<Vec<_>>()
    };
    let router =
        socket2::SockAddr::from(std::net::SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 18), 0));
    for (vrid, priority) in [(WEB, 150), (WEB, 0), (API, 150)] {
        // A closed gate causes EPERM.
        drop(raw.send_to(&advert(vrid, priority), &router));
    }
    let by_raw = adverts_in(capture.frames_within(SECOND / 20));
    for (vrid, priority) in [(WEB, 150), (WEB, 0), (API, 150)] {
        for payload in [
            (112, advert(vrid, priority)),
            (51, authenticated(vrid, priority)),
        ] {
            packet.send(&ip_frame(packet.mac, DIRECTOR, payload.0, &payload.1));
        }
    }
    (by_raw, adverts_in(capture.frames_within(SECOND / 20)))
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_blocks_vips() {
    let lan = Lan::new();
    assert_eq!(
        lan.arp_replies(VIP),
        3,
        "control: the VIP answers without a gate"
    );
    assert!(lan.echoes(VIP));
    let _gate = installed(&lan);
    assert_eq!(lan.arp_replies(VIP), 0);
    assert!(!lan.echoes(VIP));
    assert_eq!(
        lan.arp_replies(DIRECTOR),
        3,
        "the director's own address is not guarded"
    );
    assert!(lan.echoes(DIRECTOR));
}

#[test]
#[ignore = "needs network namespaces"]
fn localnode_accepts_only_packets_forwarded_by_directors() {
    let lan = Lan::new();
    let member = lan.client.packet_socket("br0", ETH_P_ALL).mac;
    let client = format_mac(member);
    lan.director.ip(&format!(
        "neigh replace {CLIENT} lladdr {client} dev eth0 nud permanent"
    ));
    let mut gate = installed(&lan);
    set_localnode(&mut gate, &[VIP.into()], &[member]);
    assert_eq!(
        (lan.echoes(VIP), lan.arp_replies(VIP)),
        (true, 0),
        "IP passes but ARP does not"
    );
    assert!(!lan.echoes(OTHER_VIP), "not a localnode address");
    set_localnode(&mut gate, &[VIP.into()], &[[2, 0, 0, 0, 0, 1]]);
    assert!(!lan.echoes(VIP), "the sender is not a director");
    set_localnode(&mut gate, &[], &[member]);
    assert!(!lan.echoes(VIP));
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_blocks_vips_on_other_interfaces() {
    let lan = Lan::new();
    lan.client.ip("link set p0 down");
    assert!(
        eventually(|| lan.arp_replies(VIP) == 3),
        "without a gate eth1 answers for the address of eth0"
    );
    let _gate = installed(&lan);
    assert_eq!(lan.arp_replies(VIP), 0);
}

#[test]
#[ignore = "needs network namespaces"]
fn vip_answers_only_while_held_and_armed() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!(lan.arp_replies(VIP), 0, "armed but not held");
    gate.hold(&web()).unwrap();
    assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (3, 0));
    assert_eq!((lan.echoes(VIP), lan.echoes(OTHER_VIP)), (true, false));
    gate.close().unwrap();
    assert_eq!((lan.arp_replies(VIP), lan.echoes(VIP)), (0, false));
    gate.hold(&web()).unwrap();
    assert_eq!(lan.arp_replies(VIP), 0, "held but not armed");
}

#[test]
#[ignore = "needs network namespaces"]
fn releasing_one_group_leaves_the_other_open() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&groups()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (3, 3));
    gate.release(&web()).unwrap();
    assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (0, 3));
    assert_eq!(adverts_that_pass(&lan).0, [(WEB, 0), (API, 150)]);
}

#[test]
#[ignore = "needs network namespaces"]
fn shared_vrid_stays_open_until_both_groups_are_released() {
    let lan = Lan::new();
    let both = vec![group(WEB, VIP), group(WEB, OTHER_VIP)];
    let mut gate = lan.director.run({
        let both = both.clone();
        move || acquire().install(ID, &both, &config()).unwrap()
    });
    gate.hold(&both).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate.release(&both[..1]).unwrap();
    assert!(adverts_that_pass(&lan).0.contains(&(WEB, 150)));
    gate.release(&both[1..]).unwrap();
    assert!(!adverts_that_pass(&lan).0.contains(&(WEB, 150)));
}

#[test]
#[ignore = "needs network namespaces"]
fn amend_replaces_held_addresses() {
    let lan = Lan::new();
    let [one, other] = [VIP, OTHER_VIP].map(|vip| group(WEB, vip));
    let mut addresses = [one.addresses.clone(), other.addresses.clone()].concat();
    addresses.sort_unstable();
    let both = GroupDefinition {
        addresses,
        ..one.clone()
    };
    let mut gate = lan.director.run({
        let both = vec![both.clone()];
        move || acquire().install(ID, &both, &config()).unwrap()
    });
    gate.hold(std::slice::from_ref(&one)).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (3, 0));
    for (before, after, arp_replies) in [
        (&one, &both, (3, 3)),
        (&both, &other, (0, 3)),
        (&other, &one, (3, 0)),
    ] {
        gate.amend(std::slice::from_ref(before), std::slice::from_ref(after))
            .unwrap();
        assert_eq!(
            (lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)),
            arp_replies
        );
        assert_eq!(gate.held(), std::slice::from_ref(after));
    }
    let stray = group(WEB, CLIENT);
    assert_matches!(
        gate.amend(std::slice::from_ref(&one), &[stray]),
        Err(GateError::Unguarded(_))
    );
    assert_eq!((lan.arp_replies(VIP), gate.held()), (3, &[one][..]));
    gate.release(&[both]).unwrap();
    assert_eq!(
        lan.arp_replies(VIP),
        0,
        "releasing a superset releases the group"
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_passes_only_priority_zero_advertisements() {
    let lan = Lan::new();
    let all = vec![(WEB, 150), (WEB, 0), (API, 150)];
    let twice: Vec<_> = all.iter().flat_map(|advert| [*advert; 2]).collect();
    assert_eq!(adverts_that_pass(&lan), (all, twice));
    let mut gate = installed(&lan);
    assert_eq!(adverts_that_pass(&lan), (vec![(WEB, 0)], vec![(WEB, 0); 2]));
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!(
        adverts_that_pass(&lan),
        (
            vec![(WEB, 150), (WEB, 0)],
            [[(WEB, 150); 2], [(WEB, 0); 2]].concat()
        )
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_blocks_packet_sockets() {
    let lan = Lan::new();
    let (client, director) = (
        lan.client.packet_socket("p0", ETH_P_ALL),
        lan.director.packet_socket("eth0", ARP),
    );
    let ip = lan.director.packet_socket("eth0", 0x0800);
    let announce = || {
        director.send(&arp(1, director.mac, VIP, VIP));
        director.send(&arp(1, director.mac, DIRECTOR, VIP));
        ip.send(&ip_frame(ip.mac, VIP, 17, &[0; 8]));
        let frames = client.frames_within(SECOND / 20);
        [
            frames.iter().any(|frame| is_arp_from(frame, VIP)),
            frames.iter().any(|frame| is_arp_from(frame, DIRECTOR)),
            frames.iter().any(|frame| is_ip_from(frame, VIP)),
        ]
    };
    assert_eq!(announce(), [true, true, true]);
    let mut gate = installed(&lan);
    assert!(gate.fences_packet_sockets());
    assert_eq!(
        announce(),
        [false, true, false],
        "a probe from the director's address passes"
    );
    gate.reconfigure(&groups(), &GateConfig::default()).unwrap();
    assert_eq!(
        announce(),
        [true, true, true],
        "the egress chain has no interfaces"
    );
    gate.reconfigure(
        &groups(),
        &GateConfig {
            vrrp_interfaces: vec!["eth1".into(), "eth0".into()],
            ..GateConfig::default()
        },
    )
    .unwrap();
    assert_eq!(announce(), [false, true, false]);
}

/// Linux 6.16 attaches the chain automatically. Older kernels need [`Gate::interfaces_changed`].
#[test]
#[ignore = "needs network namespaces"]
fn packet_sockets_are_fenced_on_interface_created_later() {
    for auto_attach in [true, false] {
        let lan = Lan::new();
        let config = || GateConfig {
            vrrp_interfaces: vec!["eth0".into(), "late0".into()],
            ..GateConfig::default()
        };
        let mut gate = lan.director.run(move || {
            let build = |mut features: KernelFeatures, devices: &Devices, usage: &Usage| {
                features.missing_interfaces = auto_attach;
                let mut devices = devices.clone();
                if !auto_attach {
                    devices.egress = vec!["eth0".to_owned()];
                }
                requests::create_gate(ID, features, &devices, usage)
            };
            let mut gate = acquire()
                .into_gate(
                    ID,
                    KernelFeatures::all(true),
                    &groups(),
                    &config(),
                    Adopted::default(),
                    build,
                )
                .unwrap();
            gate.features.missing_interfaces = auto_attach;
            gate
        });
        for _ in 0..2 {
            lan.director.ip(&format!(
                "link add late0 type veth peer name far0 netns {}",
                lan.client.thread_id()
            ));
            lan.client.ip("link set far0 up");
            lan.director.ip("link set late0 up");
            let (client, director) = (
                lan.client.packet_socket("far0", ETH_P_ALL),
                lan.director.packet_socket("late0", ARP),
            );
            let announce = || {
                director.send(&arp(1, director.mac, VIP, VIP));
                director.send(&arp(1, director.mac, DIRECTOR, VIP));
                let frames = client.frames_within(SECOND / 20);
                [VIP, DIRECTOR].map(|sender| frames.iter().any(|frame| is_arp_from(frame, sender)))
            };
            assert!(eventually(|| announce()[1]), "the link does not come up");
            assert_eq!(announce(), [!auto_attach, true]);
            gate.interfaces_changed().unwrap();
            assert_eq!(announce(), [false, true]);
            lan.director.ip("link del late0");
            gate.interfaces_changed().unwrap();
        }
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn backup_can_exchange_traffic_with_master() {
    let lan = Lan::new();
    let _gate = installed(&lan);
    // The client acts as the MASTER, and the director as a BACKUP.
    for vip in [VIP, OTHER_VIP] {
        lan.director.ip(&format!("addr del {vip}/24 dev eth0"));
        lan.client.ip(&format!("addr add {vip}/24 dev br0"));
    }
    let server = lan.client.run(|| EchoServer::bind((VIP, 9)));
    let socket = lan.director.run(|| {
        let socket = UdpSocket::bind((DIRECTOR, 9)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.send_to(b"to a VIP", (VIP, 9)).unwrap();
        socket
    });
    server.echo_once();
    assert!(
        socket.recv_from(&mut [0; 16]).is_ok(),
        "no reply from the MASTER's VIP"
    );
    // The MASTER's gratuitous ARP must update the BACKUP's cache.
    let capture = lan.client.packet_socket("br0", ARP);
    let new = [2, 0, 0, 0, 0, 9];
    let mut announcement = arp(1, new, VIP, VIP);
    announcement[6..12].copy_from_slice(&capture.mac);
    capture.send(&announcement);
    let neighbours =
        || String::from_utf8(lan.director.command("ip", "neigh show 10.9.0.10").stdout).unwrap();
    assert!(
        eventually(|| neighbours().contains("02:00:00:00:00:09")),
        "announcement not received: {}",
        neighbours()
    );
}

struct EchoServer(UdpSocket);

impl EchoServer {
    fn bind(address: (Ipv4Addr, u16)) -> Self {
        let socket = UdpSocket::bind(address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(socket)
    }

    fn echo_once(&self) {
        let mut bytes = [0; 16];
        let (length, from) = self.0.recv_from(&mut bytes).unwrap();
        self.0.send_to(&bytes[..length], from).unwrap();
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_passes_routed_traffic_but_blocks_source_nat() {
    let lan = Lan::new();
    // The director is this host's router.
    let remote = Host::new();
    remote.ip(&format!(
        "link add eth0 type veth peer name eth2 netns {}",
        lan.director.thread_id()
    ));
    remote.ip("link set eth0 up");
    remote.ip("addr add 10.8.0.2/24 dev eth0");
    remote.ip("route add default via 10.8.0.1");
    lan.director.ip("link set eth2 up");
    lan.director.ip("addr add 10.8.0.1/24 dev eth2");
    lan.director.command("sysctl", "-w net.ipv4.ip_forward=1");
    lan.client.ip("route add 10.8.0.0/24 via 10.9.0.1");
    let mut gate = installed(&lan);

    let passes = |source: Ipv4Addr| {
        let server = lan.client.run(|| EchoServer::bind((CLIENT, 9)));
        let socket = remote.run(move || UdpSocket::bind((source, 9)).unwrap());
        socket.send_to(b"through", (CLIENT, 9)).unwrap();
        server.0.set_read_timeout(Some(SECOND / 5)).unwrap();
        server.0.recv_from(&mut [0; 16]).is_ok()
    };
    assert!(passes(Ipv4Addr::new(10, 8, 0, 2)));
    // Source NAT to the VIP, as on a NAT gateway or for the replies of an IPVS service.
    let nat = "add table ip t; add chain ip t p { type nat hook postrouting priority 100; }; \
               add rule ip t p ip saddr 10.8.0.2 snat to 10.9.0.10";
    let translate = lan
        .director
        .run(move || std::process::Command::new("nft").arg(nat).status().unwrap());
    assert!(translate.success());
    assert!(
        !passes(Ipv4Addr::new(10, 8, 0, 2)),
        "source NAT to a VIP needs the lease"
    );
    set_localnode(&mut gate, &[VIP.into()], &[]);
    assert!(
        passes(Ipv4Addr::new(10, 8, 0, 2)),
        "a local real server may reply from the VIP"
    );
    set_localnode(&mut gate, &[], &[]);
    // The remote host becomes the MASTER, and its packets are routed through the BACKUP.
    lan.director.ip("addr del 10.9.0.10/24 dev eth0");
    remote.ip("addr add 10.9.0.10/32 dev lo");
    lan.director.ip("route add 10.9.0.10/32 via 10.8.0.2");
    lan.director.ip("route flush cache");
    assert!(passes(VIP), "the MASTER's traffic must be routed");
}

/// Each reconfiguration replaces the rules and the address sets while packets pass through them.
#[test]
#[ignore = "needs network namespaces"]
fn reconfiguration_neither_drops_held_nor_passes_fenced_traffic() {
    const ROUNDS: u8 = 100;
    let lan = Lan::new();
    let [client, held, fenced] = [
        (&lan.client, CLIENT),
        (&lan.director, VIP),
        (&lan.director, OTHER_VIP),
    ]
    .map(|(host, address)| host.run(move || UdpSocket::bind((address, 9)).unwrap()));
    let deliver = |server: &UdpSocket| {
        client
            .send_to(b"hello", server.local_addr().unwrap())
            .unwrap();
        server.recv(&mut [0; 8]).is_ok()
    };
    // Without the gate, both addresses are reachable. This also fills the client's neighbour table.
    for server in [&held, &fenced] {
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert!(deliver(server));
    }
    fenced.set_nonblocking(true).unwrap();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();

    thread::scope(|scope| {
        let reconfiguration = scope.spawn(|| {
            for round in 0..ROUNDS {
                let added =
                    (0..round).map(|number| group(100 + number, Ipv4Addr::new(10, 9, 1, number)));
                gate.reconfigure(
                    &groups().into_iter().chain(added).collect::<Vec<_>>(),
                    &config(),
                )
                .unwrap();
            }
        });
        while !reconfiguration.is_finished() {
            assert!(deliver(&held), "a packet to the held address was dropped");
            assert!(!deliver(&fenced), "a packet to the fenced address passed");
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn open_gate_can_be_reconfigured() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&groups()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate.reconfigure(&[group(WEB, VIP), group(54, OTHER_VIP)], &config())
        .unwrap();
    assert_eq!(
        (lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)),
        (3, 0),
        "another VRID is another group"
    );
    gate.reconfigure(&web(), &config()).unwrap();
    assert_eq!(
        (lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)),
        (3, 3),
        "the removed address is no longer guarded"
    );
    assert_matches!(
        gate.hold(&[group(API, OTHER_VIP)]),
        Err(GateError::Unguarded(_))
    );
}
