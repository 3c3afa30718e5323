//! The exception for a director that is also a real server.

use super::*;
use std::net::Ipv6Addr;

const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 0x10);
const CLIENT6: Ipv6Addr = Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 0x100);
/// The client's address and the VIP, for each family.
const PATHS: [(IpAddr, IpAddr); 2] = [
    (IpAddr::V4(CLIENT), IpAddr::V4(VIP)),
    (IpAddr::V6(CLIENT6), IpAddr::V6(VIP6)),
];
const OTHER_PORT: u16 = 5432;
/// The length of a datagram that needs three fragments.
const FRAGMENTED: usize = 4000;

fn dual_stack_groups() -> Vec<GroupDefinition> {
    let mut ipv4 = group(WEB, VIP);
    ipv4.addresses.push(OTHER_VIP.into());
    let ipv6 = GroupDefinition {
        family: Family::V6,
        addresses: vec![VIP6.into()],
        ..group(API, VIP)
    };
    vec![ipv4, ipv6]
}

/// Installs the gate of a real server for the UDP port [`ECHO`].
fn install_on_server(lan: &Lan) -> Gate {
    let config = GateConfig {
        local_services: PATHS.map(|(_, vip)| udp_service(vip, ECHO)).into(),
        ..config()
    };
    lan.director.run(move || {
        acquire()
            .install(ID, &dual_stack_groups(), &config)
            .unwrap()
    })
}

/// A standby whose client acts as the forwarding director.
fn standby() -> (Lan, Gate) {
    let lan = Lan::new();
    lan.director
        .ip(&format!("addr add {VIP6}/64 dev eth0 nodad"));
    lan.client
        .ip(&format!("addr add {CLIENT6}/64 dev br0 nodad"));

    let client_mac = lan.client.packet_socket("br0", ARP).mac;
    let director_mac = lan.director.packet_socket("eth0", ARP).mac;
    let entry = |address, mac| format!("neigh replace {address} lladdr {}", format_mac(mac));
    for (client, vip) in PATHS {
        lan.director.ip(&(entry(client, client_mac) + " dev eth0"));
        lan.client.ip(&(entry(vip, director_mac) + " dev br0"));
    }

    let mut gate = install_on_server(&lan);
    gate.set_director_macs(&[client_mac]).unwrap();
    (lan, gate)
}

fn bind(host: &Host, address: IpAddr, port: u16) -> UdpSocket {
    let socket = host.run(move || UdpSocket::bind((address, port)).unwrap());
    socket.set_read_timeout(Some(DROP_WINDOW)).unwrap();
    socket
}

fn arrives(from: &UdpSocket, to: &UdpSocket, length: usize) -> bool {
    let mut buffer = vec![0; length];
    from.send_to(&buffer, to.local_addr().unwrap()).is_ok() && to.recv(&mut buffer).is_ok()
}

fn assert_only_the_service_passes(lan: &Lan) {
    for (client, vip) in PATHS {
        let client = bind(&lan.client, client, 0);
        for port in [ECHO, OTHER_PORT] {
            let server = bind(&lan.director, vip, port);
            for length in [1, FRAGMENTED] {
                assert_eq!(
                    [
                        arrives(&client, &server, length),
                        arrives(&server, &client, length)
                    ],
                    [port == ECHO; 2],
                    "{length} bytes to and from {vip}, port {port}"
                );
            }
        }
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn other_ports_of_a_standby_need_the_lease() {
    let (lan, _gate) = standby();
    assert_only_the_service_passes(&lan);
}

#[test]
#[ignore = "needs network namespaces"]
fn other_ports_of_a_frozen_holder_need_the_lease() {
    let (lan, mut gate) = standby();
    gate.hold(&dual_stack_groups()).unwrap();
    gate.adapt().unwrap();
    assert_only_the_service_passes(&lan);
}

#[test]
#[ignore = "needs network namespaces"]
fn icmp_errors_of_the_service_pass_in_both_directions() {
    let (lan, _gate) = standby();
    let is_refused = |socket: UdpSocket, address: IpAddr, port| {
        socket.connect((address, port)).unwrap();
        socket.send(b"hello").unwrap();
        socket.recv(&mut [0]).unwrap_err().kind() == io::ErrorKind::ConnectionRefused
    };

    for (client, vip) in PATHS {
        assert!(is_refused(bind(&lan.client, client, 0), vip, ECHO));
        assert!(!is_refused(bind(&lan.client, client, 0), vip, OTHER_PORT));
        assert!(is_refused(
            bind(&lan.director, vip, ECHO),
            client,
            OTHER_PORT
        ));
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn shutdown_leaves_a_closed_gate_for_the_vips_of_local_services() {
    let (lan, mut gate) = standby();
    gate.hold(&dual_stack_groups()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();

    assert_eq!(gate.shut_down().unwrap(), PATHS.map(|(_, vip)| vip).into());
    assert_only_the_service_passes(&lan);
    assert_eq!(lan.arp_replies(VIP), 0);
    assert!(lan.echoes(OTHER_VIP));

    let program = bind(&lan.director, DIRECTOR.into(), 0);
    assert!(!arrives(
        &program,
        &bind(&lan.director, VIP.into(), ECHO),
        1
    ));
}

#[test]
#[ignore = "needs network namespaces"]
fn next_gate_inherits_the_directors() {
    let (lan, gate) = standby();
    gate.shut_down().unwrap();

    install_on_server(&lan)
        .add_director_macs(&[[2; 6]])
        .unwrap();
    assert_only_the_service_passes(&lan);
}
